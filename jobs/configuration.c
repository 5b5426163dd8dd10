/* Chooses the configuration files that a joining site gets. docs/manual/join.md states the rule. */
#include <dirent.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "jobs/git_ignore.h"
#include "jobs/pack.h"

#define FOLDER_ENTRIES_MAX 2000 /* a larger folder holds data */

static const char *const suffixes[] = {".yaml", ".yml", ".json",    ".toml",  ".ini",
                                       ".cfg",  ".gin", ".jsonnet", ".jinja", NULL};
static const char *const folders[] = {"conf", "config", "configs", "cfg", "hparams", "recipes"};
static const char *const python[] = {".py", NULL};
static const char *const no_data[] = {".py", ".sh", ".md", NULL};
static const char *const secret_names[] = {"secret", "credential", "password", NULL};
/* Keys, and job specs, which may hold the secrets of other runs. */
static const char *const secret_texts[] = {"PRIVATE KEY-----",    "AGE-SECRET-KEY-",
                                           "client-key-data",     "viaduct: v1",
                                           "\"viaduct\": \"v1\"", NULL};

struct choice {
    struct writer to;
    char saves[PATH_MAX], registry[PATH_MAX]; /* real paths, or "" */
    size_t root_bytes;                        /* names in the image lack that part of a path */
    unsigned files, entries;
    bool is_full;
};

struct visit {
    const struct git_ignore *ignore; /* of the folder around it */
    unsigned places, depth;
    bool is_certain; /* an argument names it, or it lies in one of `folders` */
};

static bool has_suffix(const char *name, const char *const *list)
{
    const char *dot = strrchr(name, '.');
    while (dot && *list && strcmp(dot, *list) != 0)
        list++;
    return dot && *list;
}

static bool has_word(const char *text, const char *const *list)
{
    while (*list && !strcasestr(text, *list))
        list++;
    return *list != NULL;
}

static bool is_within(const char *path, const char *folder)
{
    const size_t n = strlen(folder);
    return n && strncmp(path, folder, n) == 0 && (path[n] == '/' || !path[n]);
}

static bool join_path(char out[PATH_MAX], const char *folder, const char *name)
{
    return snprintf(out, PATH_MAX, "%s/%s", folder, name) < PATH_MAX;
}

bool configuration_has_suffix(const char *name)
{
    return has_suffix(name, suffixes);
}

bool configuration_is_folder(const char *path)
{
    for (unsigned i = 0; i < ARRAY_LEN(folders); i++)
        if (is_within(path, folders[i]))
            return true;
    return false;
}

static bool is_output(const struct choice *c, const char *path)
{
    char real[PATH_MAX];
    return !realpath(path, real) || is_within(real, c->saves) || is_within(real, c->registry);
}

/* A file that several rules choose travels once. */
static bool add_places(struct choice *c, const char *name, const void *text, size_t size,
                       unsigned places)
{
    struct packed_file f;
    struct reader r = reader_over(c->to.data, c->to.pos);
    get_str(&r, f.name, sizeof f.name);
    for (size_t at = r.pos; pack_get(&r, &f); at = r.pos)
        if (f.size == size && strcmp(f.name, name) == 0 && memcmp(f.bytes, text, size) == 0) {
            struct writer again = writer_over(c->to.data + at, r.pos - at);
            pack_put(&again, name, (uint8_t)(f.flags | places), text, size);
            return true;
        }
    return false;
}

static void take_file(struct choice *c, const char *path, struct visit v)
{
    const char *name = path + c->root_bytes + 1;
    void *text = NULL;
    size_t size = 0;
    if (!configuration_has_suffix(name)) /* the code beside the script has its own image */
        v.places &= v.is_certain && has_suffix(name, python) ? ~(unsigned)BESIDE_SCRIPT : 0;
    if (!v.places || strlen(name) >= PACK_NAME_BYTES || has_word(name, secret_names) ||
        git_ignores(v.ignore, path, false) || is_output(c, path) ||
        fs_read_file(&fs_real, path, CONFIGURATION_FILE_BYTES, &text, &size,
                     &(struct err)ERR_INIT) < 0)
        return;
    if (!has_word(text, secret_texts) && !add_places(c, name, text, size, v.places)) {
        struct writer longer = c->to;
        pack_put(&longer, name, (uint8_t)v.places, text, size);
        c->is_full |= longer.bad || c->files == PACK_FILES_MAX;
        if (!c->is_full)
            c->to = longer, c->files++;
    }
    free(text);
}

struct entry {
    char name[NAME_MAX + 1];
    bool is_folder, is_large;
};

static int files_first(const void *one, const void *other)
{
    const struct entry *a = one, *b = other;
    return a->is_folder != b->is_folder ? a->is_folder - b->is_folder : strcmp(a->name, b->name);
}

/* Leaves out hidden entries, and links to folders. */
static unsigned list_folder(struct choice *c, const char *folder, struct entry *out)
{
    char path[PATH_MAX];
    unsigned count = 0;
    struct stat st;
    DIR *d = opendir(folder);
    if (!d)
        return 0;
    for (struct dirent *e; count < FOLDER_ENTRIES_MAX && (e = readdir(d)); c->entries++) {
        if (*e->d_name == '.' || !join_path(path, folder, e->d_name) || lstat(path, &st) < 0)
            continue;
        const bool is_folder = S_ISDIR(st.st_mode);
        if (is_folder || (stat(path, &st) == 0 && S_ISREG(st.st_mode))) {
            out[count] = (struct entry){.is_folder = is_folder,
                                        .is_large = st.st_size > CONFIGURATION_FILE_BYTES};
            snprintf(out[count++].name, sizeof out->name, "%s", e->d_name);
        }
    }
    closedir(d);
    c->is_full |= count == FOLDER_ENTRIES_MAX || c->entries > PACK_ENTRIES_MAX;
    qsort(out, count, sizeof *out, files_first);
    return count;
}

/* A program that finds only a part of its data may take that for the whole. */
static unsigned places_beside(const struct entry *e, unsigned places)
{
    if (e->is_folder || has_suffix(e->name, no_data))
        return places;
    if (configuration_has_suffix(e->name))
        return e->is_large ? 0 : places;
    return places & ~(unsigned)IN_NEW_SUBFOLDER;
}

static bool may_enter(const struct choice *c, const char *path, const struct git_ignore *ignore)
{
    return !pack_is_foreign(path, strrchr(path, '/') + 1) && !git_ignores(ignore, path, true) &&
           !is_output(c, path);
}

static void take_folder(struct choice *c, const char *folder, struct visit v)
{
    char path[PATH_MAX];
    struct git_ignore ignore;
    struct entry *entries = malloc(FOLDER_ENTRIES_MAX * sizeof *entries);
    CHECK(entries != NULL);
    const unsigned count = list_folder(c, folder, entries), files_before = c->files;
    const struct writer before = c->to;
    git_ignore_enter(&ignore, v.ignore, folder);
    for (unsigned i = 0; i < count && v.depth && !v.is_certain; i++)
        v.places = places_beside(&entries[i], v.places);
    for (const struct entry *e = entries; e < entries + count && v.places && !c->is_full; e++) {
        const struct visit inner = {&ignore, v.places, v.depth + 1,
                                    v.is_certain || configuration_is_folder(e->name)};
        if (!join_path(path, folder, e->name))
            continue;
        if (!e->is_folder)
            take_file(c, path, inner);
        else if (v.depth < PACK_DEPTH_MAX && may_enter(c, path, &ignore))
            take_folder(c, path, inner);
    }
    if (c->is_full && v.depth <= 1) /* a subfolder travels whole or not at all */
        c->to = before, c->files = files_before, c->is_full = false;
    git_ignore_leave(&ignore);
    free(entries);
}

/* Collects git's patterns on the way to `target`, from the folder of its first `at` bytes. */
static void descend(struct choice *c, const char *target, size_t at, struct visit v)
{
    char path[PATH_MAX];
    struct git_ignore ignore;
    struct stat st;
    snprintf(path, sizeof path, "%.*s", (int)at, target);
    if (!target[at]) {
        take_folder(c, path, v);
        return;
    }
    git_ignore_enter(&ignore, v.ignore, path);
    v.ignore = &ignore;
    const size_t next = at + 1 + strcspn(target + at + 1, "/");
    snprintf(path, sizeof path, "%.*s", (int)next, target);
    const mode_t mode = next > at + 1 && stat(path, &st) == 0 ? st.st_mode : 0;
    if (S_ISREG(mode) && !target[next] && target[at + 1] != '.')
        take_file(c, path, v);
    else if (S_ISDIR(mode) && (next <= c->root_bytes ? !git_ignores(&ignore, path, true)
                                                     : may_enter(c, path, &ignore)))
        descend(c, target, next, v);
    git_ignore_leave(&ignore);
}

/* The length of the path of the repository around `root`. Without one, that of `root`. */
static size_t repository_bytes(const char *root)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s", root);
    for (char *slash; (slash = strrchr(path, '/')); *slash = '\0')
        if (git_is_repository(path))
            return strlen(path);
    return strlen(root);
}

/* name: of a file or folder below `root`, or NULL for all of it. */
static void take(struct choice *c, const char *root, const char *name, unsigned places)
{
    char path[PATH_MAX];
    c->root_bytes = strlen(root), c->is_full = false;
    if (c->root_bytes > 1 && (!name || join_path(path, root, name)))
        descend(c, name ? path : root, repository_bytes(root),
                (struct visit){.places = places, .depth = name != NULL, .is_certain = name});
}

static void take_named(struct choice *c, const char *work, const char *const *words, uint32_t count)
{
    for (uint32_t i = 0; i < count; i++) {
        const char *equals = strrchr(words[i], '='), *name = equals ? equals + 1 : words[i];
        name += *name == '@';
        name += strncmp(name, "./", 2) == 0 ? 2 : 0;
        if (configuration_has_suffix(name) || has_suffix(name, python))
            take(c, work, name, IN_WORKING_FOLDER);
    }
}

static void resolve(char out[PATH_MAX], const char *folder, const char *name)
{
    char path[PATH_MAX];
    if (!name || !join_path(path, *name == '/' ? "" : folder, name) || !realpath(path, out))
        *out = '\0';
}

static void take_all(struct choice *c, const struct job_spec *spec)
{
    const struct job_worker *w = &spec->worker;
    const char *slash = strrchr(w->program, '/');
    char work[PATH_MAX], script[PATH_MAX] = "", above[PATH_MAX] = "";
    resolve(work, ".", w->folder);
    resolve(c->saves, work, spec->checkpoint_folder);
    resolve(c->registry, work, spec->registry);
    if (slash && has_suffix(slash, python)) {
        snprintf(above, sizeof above, "%.*s", (int)(slash - w->program), w->program);
        resolve(script, ".", above);
        resolve(above, script, "..");
    }
    take_named(c, work, w->args, w->arg_count);
    take_named(c, work, w->resume_args, w->resume_arg_count);
    for (unsigned i = 0; i < ARRAY_LEN(folders); i++) {
        take(c, script, folders[i], BESIDE_SCRIPT);
        take(c, work, folders[i], IN_WORKING_FOLDER);
        if (is_within(above, work))
            take(c, above, folders[i], ABOVE_SCRIPT);
    }
    take(c, script, NULL, BESIDE_SCRIPT | (strcmp(script, work) == 0 ? IN_NEW_SUBFOLDER : 0));
}

/* No suffix tells a file of samples from one of settings. */
static bool has_restricted_data(const struct job_spec *spec)
{
    for (uint32_t i = 0; i < spec->source_count; i++)
        if (spec->sources[i].residency.count)
            return true;
    return false;
}

void configuration_pack(const struct job_spec *spec, void **out, size_t *size)
{
    *out = malloc(WORKER_PACK_BYTES);
    CHECK(*out != NULL);
    struct choice c = {.to = writer_over(*out, WORKER_PACK_BYTES)};
    put_str(&c.to, CONFIGURATION_MARK);
    if (spec->own_loop && spec->worker.program && !has_restricted_data(spec))
        take_all(&c, spec);
    *size = c.files ? c.to.pos : 0;
}
