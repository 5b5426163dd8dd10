/* The files of a script as one image, for a machine that joins a run and does not have them. */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "jobs/pack.h"

#define MARK "viaduct-script-1"
#define NO_FILES "viaduct-command-1" /* the whole image of a command that each site installs */

struct packing {
    struct writer to;
    size_t folder; /* length of its path, which names in the image do not have */
    const char *program;
    unsigned files, entries;
};

static int too_large(const struct packing *p, struct err *err)
{
    return err_set(
        err, ERR_USAGE,
        "%s and the .py files in its folder are more than %u files or %u MB: put them on "
        "the machine that joins, and name the script there: viaduct join ... "
        "worker.program=FILE",
        p->program, PACK_FILES_MAX, WORKER_PACK_BYTES >> 20);
}

void pack_put(struct writer *w, const char *name, uint8_t flags, const void *bytes, size_t size)
{
    put_str(w, name);
    put_u8(w, flags);
    put_u32(w, (uint32_t)size);
    put_bytes(w, bytes, size);
}

static int pack_file(struct packing *p, const char *path, struct err *err)
{
    struct stat st;
    void *bytes = NULL;
    size_t size = 0;
    const char *name = path + p->folder;
    if (stat(path, &st) < 0)
        return err_errno(err, errno, "%s", path);
    if (strlen(name) >= PACK_NAME_BYTES)
        return err_set(err, ERR_USAGE, "a path below the script's folder has %u bytes or more: %s",
                       PACK_NAME_BYTES, name);
    if (p->files++ == PACK_FILES_MAX || st.st_size > (off_t)WORKER_PACK_BYTES)
        return too_large(p, err);
    TRY(fs_read_file(&fs_real, path, WORKER_PACK_BYTES, &bytes, &size, err));
    pack_put(&p->to, name, (st.st_mode & 0100) != 0, bytes, size);
    free(bytes);
    return p->to.bad ? too_large(p, err) : 0;
}

static bool is_there(const char *folder, const char *name)
{
    char path[PATH_MAX + 40];
    struct stat st;
    snprintf(path, sizeof path, "%s/%s", folder, name);
    return stat(path, &st) == 0;
}

bool pack_is_foreign(const char *folder, const char *name)
{
    return *name == '.' || strcmp(name, "__pycache__") == 0 || strcmp(name, "site-packages") == 0 ||
           strcmp(name, "node_modules") == 0 || is_there(folder, "pyvenv.cfg") ||
           is_there(folder, "state/job");
}

static int pack_folder(struct packing *p, const char *folder, unsigned depth, struct err *err)
{
    char path[PATH_MAX];
    int rc = 0;
    DIR *d = opendir(folder);
    if (!d)
        return 0; /* what cannot be read, the script cannot import either */
    for (struct dirent *e; rc == 0 && (e = readdir(d));) {
        struct stat st;
        size_t n = strlen(e->d_name);
        if (++p->entries > PACK_ENTRIES_MAX)
            rc = err_set(err, ERR_USAGE,
                         "the folder of %s has more than %u files of all kinds, which are too many "
                         "to search for its modules: move the data or the code to another folder",
                         p->program, PACK_ENTRIES_MAX);
        if (rc < 0 || *e->d_name == '.' ||
            snprintf(path, sizeof path, "%s/%s", folder, e->d_name) >= (int)sizeof path ||
            lstat(path, &st) < 0)
            continue;
        if (S_ISDIR(st.st_mode) && depth < PACK_DEPTH_MAX && !pack_is_foreign(path, e->d_name))
            rc = pack_folder(p, path, depth + 1, err);
        else if (!S_ISDIR(st.st_mode) && n > 3 && strcmp(e->d_name + n - 3, ".py") == 0 &&
                 strcmp(path, p->program) != 0 && stat(path, &st) == 0 && S_ISREG(st.st_mode))
            rc = pack_file(p, path, err);
    }
    closedir(d);
    return rc;
}

/* A copy of a virtual environment's command would lose its packages. */
static bool is_installed(const char *program, const char *folder, bool is_python)
{
    return !strchr(program, '/') ||
           (!is_python && is_there(folder, "../pyvenv.cfg") && is_there(folder, "activate"));
}

int worker_pack(const char *program, void **out, size_t *size, struct err *err)
{
    const char *slash = strrchr(program, '/');
    size_t n = strlen(program), folder_bytes = slash ? (size_t)(slash - program) : 0;
    char folder[PATH_MAX];
    uint8_t *image = malloc(WORKER_PACK_BYTES);
    CHECK(image != NULL);
    struct packing p = {.to = writer_over(image, WORKER_PACK_BYTES),
                        .folder = folder_bytes + 1,
                        .program = program};
    snprintf(folder, sizeof folder, "%.*s", (int)folder_bytes, program);
    bool is_python = n > 3 && strcmp(program + n - 3, ".py") == 0,
         installed = is_installed(program, folder, is_python);
    put_str(&p.to, installed ? NO_FILES : MARK);
    int rc = installed ? 0 : pack_file(&p, program, err);
    if (rc == 0 && is_python && !installed)
        rc = pack_folder(&p, folder, 0, err);
    if (rc < 0) {
        free(image);
        return rc;
    }
    *out = image;
    *size = p.to.pos;
    return 0;
}

/* ---- on the machine that joins ---- */
/* Names come from another machine: below the folder, and nowhere else. */
bool pack_is_safe(const char *name)
{
    if (!*name || *name == '/' || strlen(name) >= PACK_NAME_BYTES)
        return false;
    for (const char *part = name; *part;) {
        size_t n = strcspn(part, "/");
        if (n == 0 || *part == '.')
            return false;
        part += n + (part[n] == '/');
    }
    return name[strlen(name) - 1] != '/';
}

bool pack_get(struct reader *r, struct packed_file *out)
{
    get_str(r, out->name, sizeof out->name);
    out->flags = get_u8(r);
    out->size = get_count(r, WORKER_PACK_BYTES);
    out->bytes = get_bytes(r, out->size);
    return !r->bad && pack_is_safe(out->name);
}

char *worker_pack_names(const void *image, size_t size)
{
    struct packed_file f;
    struct reader r = reader_over(image, size);
    char *names = calloc(1, size + 1), *end = names;
    CHECK(names != NULL);
    get_str(&r, f.name, sizeof f.name); /* the mark */
    while (pack_get(&r, &f))
        end = stpcpy(end, f.name) + 1;
    return names;
}

/* Python reuses bytecode if the source file has the same size and the same modification time in
 * whole seconds. A version that fails at once can be replaced within one second. */
int pack_write_file(const char *path, const struct packed_file *f, struct err *err)
{
    struct stat before, after;
    const bool replaces = stat(path, &before) == 0;
    TRY(fs_publish_secret(&fs_real, path, f->bytes, f->size, err));
    if (!replaces || (stat(path, &after) == 0 && after.st_mtime > before.st_mtime))
        return 0;
    const struct timespec times[] = {{.tv_nsec = UTIME_OMIT}, {.tv_sec = before.st_mtime + 1}};
    return utimensat(AT_FDCWD, path, times, 0) == 0
               ? 0
               : err_errno(err, errno, "cannot set the time of %s", path);
}

static int unpack_file(struct reader *r, const char *folder, char *path, struct err *err)
{
    struct packed_file f;
    if (!pack_get(r, &f))
        return err_set(err, ERR_CORRUPT, "the run sent a script that is damaged");
    if (snprintf(path, PATH_MAX, "%s/%s", folder, f.name) >= PATH_MAX)
        return err_set(err, ERR_USAGE, "the path %s/%s is too long", folder, f.name);
    char *slash = strrchr(path, '/');
    *slash = '\0';
    TRY(fs_mkdirs(&fs_real, path, err));
    *slash = '/';
    TRY(pack_write_file(path, &f, err));
    return chmod(path, f.flags ? 0700 : 0600) == 0 ? 0 : err_errno(err, errno, "%s", path);
}

int worker_unpack(const void *image, size_t size, const char *folder, char *program,
                  struct err *err)
{
    char mark[40], path[PATH_MAX];
    struct reader r = reader_over(image, size);
    get_str(&r, mark, sizeof mark);
    *program = '\0';
    if (reader_done(&r) && strcmp(mark, NO_FILES) == 0)
        return 0;
    if (r.bad || strcmp(mark, MARK) != 0)
        return err_set(err, ERR_CORRUPT,
                       "the run sent its script in another form; install one release everywhere");
    TRY(unpack_file(&r, folder, program, err));
    while (!reader_done(&r))
        TRY(unpack_file(&r, folder, path, err));
    pack_list_code(reader_over(image, size), folder, stderr);
    return 0;
}
