/* A joined site changes over to another version. What a person has edited there stays. */
#include <errno.h>
#include <glob.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "jobs/travel/pack.h"

enum { PATH_BYTES = PATH_MAX + PACK_NAME_BYTES + 16 };

static bool holds(const char *path, struct version_bytes wanted)
{
    void *data = NULL;
    size_t size = 0;
    if (fs_read_file(&fs_real, path, WORKER_PACK_BYTES, &data, &size, &(struct err)ERR_INIT) < 0)
        return false;
    const bool is_same = version_bytes_equal((struct version_bytes){data, (uint32_t)size}, wanted);
    free(data);
    return is_same;
}

/* Whether the site has edited the file. The list of received files also knows one that an earlier
 * version has brought, and a later one has left out. */
static bool is_edited(const char *folder, const char *name, struct version_bytes before)
{
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, "%s/%s", folder, name);
    return access(path, F_OK) == 0 && !holds(path, before) && !pack_is_received(folder, name, true);
}

static int place(const char *folder, const struct packed_file *f, struct version_bytes before,
                 struct err *err)
{
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, "%s/%s", folder, f->name);
    if (holds(path, (struct version_bytes){f->bytes, f->size}))
        return 0;
    if (is_edited(folder, f->name, before)) {
        (void)fprintf(stderr, "this machine keeps its own %s, which is not the run's version\n",
                      path);
        return 0;
    }
    return pack_write_file(path, f, f->flags, err);
}

int version_place_code(const struct version *before, const struct version *after, const char *dir,
                       struct err *err)
{
    char folder[PATH_MAX + 8];
    struct packed_file f;
    (void)snprintf(folder, sizeof folder, "%s/script", dir);
    bool has_files = false;
    for (struct reader r = version_files(after, PART_CODE); pack_get(&r, &f); has_files = true)
        TRY(place(folder, &f, version_find(before, PART_CODE, &f), err));
    if (has_files)
        pack_list_code(reader_over(after->part[PART_CODE].data, after->part[PART_CODE].size),
                       folder, stderr);
    return 0;
}

/* ---- where a site has a changed file ---- */
struct site {
    const char *dir, *working_folder;
    char script[PATH_MAX + 8]; /* the folder of its program */
    bool has_checkout;         /* then no file arrives there */
    const struct version *after;
    const struct needs *needs;
    void (*visit)(const struct site *s, const char *folder, bool arrives,
                  const struct version_change *c);
    FILE *out;
    struct err *err;
};

/* Whether a change concerns those places. A configuration file that only gains or loses a place is
 * not gone from the others. */
static bool is_at(const struct site *s, const struct version_change *c, unsigned places)
{
    struct packed_file f;
    if (c->is_code || !(c->places & places))
        return false;
    for (struct reader r = version_files(s->after, PART_CONFIGURATION); pack_get(&r, &f);)
        if (!c->after.data && f.flags & places && strcmp(f.name, c->name) == 0)
            return false;
    return true;
}

static void on_change(void *arg, const struct version_change *c)
{
    const struct site *s = arg;
    char above[PATH_MAX + 16];
    (void)snprintf(above, sizeof above, "%s/..", s->script);
    if (c->is_code || is_at(s, c, BESIDE_SCRIPT))
        s->visit(s, s->script, !s->has_checkout, c);
    if (is_at(s, c, ABOVE_SCRIPT))
        s->visit(s, s->has_checkout ? above : s->dir, !s->has_checkout, c);
    if (is_at(s, c, IN_WORKING_FOLDER | IN_NEW_SUBFOLDER))
        s->visit(s, s->working_folder, true, c);
}

static bool is_own(const char *folder, const struct version_change *c)
{
    return c->is_code ? is_edited(folder, c->name, c->before)
                      : !pack_is_received(folder, c->name, false);
}

static void print_if_kept(const struct site *s, const char *folder, bool arrives,
                          const struct version_change *c)
{
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, "%s/%s", folder, c->name);
    const bool stays = access(path, F_OK) == 0 ? !arrives || is_own(folder, c)
                                               : !arrives && c->is_code && c->after.data;
    const bool is_replaced = arrives && folder == s->working_folder && c->after.data &&
                             c->places & IS_MODULE; /* the ranks import the run's version */
    if (stays && !is_replaced && !holds(path, c->after))
        (void)fprintf(s->out, ", %s", path);
}

void version_print_hidden(const struct version *before, const struct version *after,
                          const char *dir, const struct job_worker *own, FILE *out)
{
    struct site s = {.dir = dir,
                     .working_folder = own->folder,
                     .after = after,
                     .visit = print_if_kept,
                     .out = out};
    const char *slash = strrchr(own->program, '/');
    const int length = snprintf(s.script, sizeof s.script, "%s/script", dir);
    s.has_checkout = slash && strncmp(own->program, s.script, (size_t)length) != 0;
    if (s.has_checkout)
        (void)snprintf(s.script, sizeof s.script, "%.*s", (int)(slash - own->program),
                       own->program);
    version_compare(before, after, on_change, &s);
}

/* ---- files that the new version lacks ---- */
/* Removes the empty folders above the path, because Python would import one as a package. */
static void remove_empty_folders(char *path, size_t kept_bytes)
{
    char cache[PATH_BYTES + 32];
    for (char *slash; (slash = strrchr(path + kept_bytes + 1, '/'));) {
        glob_t found = {0};
        *slash = '\0';
        (void)snprintf(cache, sizeof cache, "%s/__pycache__/*.pyc", path);
        if (!strpbrk(path, "*?[\\") && glob(cache, 0, NULL, &found) == 0)
            for (size_t i = 0; i < found.gl_pathc; i++)
                unlink(found.gl_pathv[i]);
        globfree(&found);
        *strrchr(cache, '/') = '\0';
        rmdir(cache);
        if (rmdir(path) < 0)
            return;
    }
}

/* Moves a file by a copy, because the working folder may be on another file system. */
static int move(const char *path, char *to, struct err *err)
{
    void *data = NULL;
    size_t size = 0;
    char *slash = strrchr(to, '/');
    *slash = '\0';
    TRY(fs_mkdirs(&fs_real, to, err));
    *slash = '/';
    TRY(fs_read_file(&fs_real, path, WORKER_PACK_BYTES, &data, &size, err));
    const int rc = fs_publish_secret(&fs_real, to, data, size, err);
    free(data);
    return rc < 0 || unlink(path) == 0 ? rc : err_errno(err, errno, "cannot remove %s", path);
}

static void set_aside(const struct site *s, const char *folder, bool arrives,
                      const struct version_change *c)
{
    char path[PATH_BYTES], to[PATH_BYTES];
    (void)snprintf(path, sizeof path, "%s/%s", folder, c->name);
    (void)snprintf(to, sizeof to, "%s/state/set-aside/%s", s->dir, c->name);
    if (folder == s->working_folder && !(c->places & IS_MODULE) && needs_hold(s->needs, c->name))
        return; /* its input has only grown too large for the version */
    if (s->err->code || !arrives || c->after.data || access(path, F_OK) < 0 || is_own(folder, c) ||
        move(path, to, s->err) < 0)
        return;
    (void)fprintf(stderr, "the run's version lacks %s; it is now %s\n", path, to);
    if (c->is_code || c->places & IS_MODULE)
        remove_empty_folders(path, strlen(folder));
}

int version_set_aside(const struct version *before, const struct version *after, const char *dir,
                      const char *working_folder, struct err *err)
{
    struct needs needs;
    needs_read(dir, &needs);
    struct site s = {.dir = dir,
                     .working_folder = working_folder,
                     .needs = &needs,
                     .after = after,
                     .visit = set_aside,
                     .err = err};
    (void)snprintf(s.script, sizeof s.script, "%s/script", dir);
    version_compare(before, after, on_change, &s);
    return err->code;
}
