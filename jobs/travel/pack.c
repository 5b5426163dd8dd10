/* The files of a script as one image, for a machine that joins a run and does not have them. */
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "jobs/travel/pack.h"

size_t pack_bytes(const char *name, size_t size)
{
    return sizeof(uint16_t) + strlen(name) + sizeof(uint8_t) + sizeof(uint32_t) + size;
}

void pack_put(struct writer *w, const char *name, uint8_t flags, const void *bytes, size_t size)
{
    put_str(w, name);
    put_u8(w, flags);
    put_u32(w, (uint32_t)size);
    put_bytes(w, bytes, size);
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

/* Nobody knows here who may enter the folders at their origin. */
static int make_folders_above(const char *path, struct err *err)
{
    char folder[PATH_MAX];
    struct stat st;
    const char *slash = strrchr(path, '/');
    snprintf(folder, sizeof folder, "%.*s", slash ? (int)(slash - path) : 0, path);
    if (!*folder || stat(folder, &st) == 0)
        return 0;
    TRY(make_folders_above(folder, err));
    return mkdir(folder, S_IRWXU) == 0 || errno == EEXIST
               ? 0
               : err_errno(err, errno, "cannot create %s", folder);
}

/* Python reuses bytecode if the source file has the same size and the same modification time in
 * whole seconds. A version that fails at once can be replaced within one second. */
int pack_write_file(const char *path, const struct packed_file *f, bool is_executable,
                    struct err *err)
{
    struct stat before, after;
    const bool replaces = stat(path, &before) == 0;
    TRY(make_folders_above(path, err));
    TRY(fs_publish_secret(&fs_real, path, f->bytes, f->size, err));
    if (is_executable && chmod(path, S_IRWXU) < 0)
        return err_errno(err, errno, "cannot make %s executable", path);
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
    return pack_write_file(path, &f, f.flags, err);
}

int worker_unpack(const void *image, size_t size, const char *folder, char *program,
                  struct err *err)
{
    char mark[40], path[PATH_MAX];
    struct reader r = reader_over(image, size);
    get_str(&r, mark, sizeof mark);
    *program = '\0';
    if (reader_done(&r) && strcmp(mark, COMMAND_MARK) == 0)
        return 0;
    if (r.bad || strcmp(mark, SCRIPT_MARK) != 0)
        return err_set(err, ERR_CORRUPT,
                       "the run sent its script in another form; install one release everywhere");
    TRY(unpack_file(&r, folder, program, err));
    while (!reader_done(&r))
        TRY(unpack_file(&r, folder, path, err));
    pack_list_code(reader_over(image, size), folder, stderr);
    return 0;
}
