/* Where no overlay is possible. Files are copied, because a write through a link would reach the
 * original. All around the copy are links, so that ../data still leads to the data. */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/sendfile.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/launch/scratch.h"

#define COPY_GB_MAX 2
#define ENTRIES_MAX 100000
#define PIECE_BYTES ((size_t)1 << 30)

struct copying {
    const char *place, *or_else;
    const struct scratch_folders *folders;
    bool counts_only;
    uint64_t bytes, entries;
    char from[PATH_MAX], to[2 * PATH_MAX]; /* of the entry at hand */
};

static bool has(const char *folder, const char *name)
{
    char path[PATH_MAX + 40];
    snprintf(path, sizeof path, "%s/%s", folder, name);
    return access(path, F_OK) == 0;
}

/* Whether a folder is only linked: environments, .git and runs are large, and get no results. */
static bool is_linked(const char *folder)
{
    return strcmp(strrchr(folder, '/'), "/.git") == 0 || has(folder, "pyvenv.cfg") ||
           has(folder, "conda-meta") || has(folder, "state/job");
}

static bool is_copied(const struct copying *c, const char *path)
{
    for (unsigned i = 0; i < c->folders->count; i++)
        if (path_is_within(path, c->folders->path[i]))
            return true;
    return false;
}

static int link_to(const struct copying *c, const char *target, struct err *err)
{
    return c->counts_only || symlink(target, c->to) == 0 || errno == EEXIST
               ? 0
               : err_errno(err, errno, "cannot create %s", c->to);
}

static int copy_link(const struct copying *c, struct err *err)
{
    char target[PATH_MAX] = "", moved[2 * PATH_MAX];
    if (readlink(c->from, target, sizeof target - 1) < 0)
        return err_errno(err, errno, "cannot read %s", c->from);
    snprintf(moved, sizeof moved, "%s%s", is_copied(c, target) ? c->place : "", target);
    return link_to(c, moved, err);
}

static int copy_file(const struct copying *c, const struct stat *st, struct err *err)
{
    int from = open(c->from, O_RDONLY | O_CLOEXEC);
    if (from < 0)
        return 0; /* the script cannot read it either */
    int to = open(c->to, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, st->st_mode & 0777);
    ssize_t n = to < 0 ? -1 : 1;
    while (n > 0)
        n = sendfile(to, from, NULL, PIECE_BYTES);
    int rc = n < 0 ? err_errno(err, errno, "cannot copy %s to TMPDIR", c->from) : 0;
    if (to >= 0) { /* caches are valid by these times */
        futimens(to, (const struct timespec[]){st->st_atim, st->st_mtim});
        close(to);
    }
    close(from);
    return rc;
}

static int each_entry(struct copying *c, int (*visit)(struct copying *, struct err *),
                      struct err *err)
{
    size_t end = strlen(c->from);
    DIR *d = opendir(end ? c->from : "/");
    int rc = 0;
    for (struct dirent *e; d && rc == 0 && (e = readdir(d));) {
        if (strcmp(e->d_name, ".") == 0 || strcmp(e->d_name, "..") == 0 ||
            end + strlen(e->d_name) + 2 > sizeof c->from)
            continue;
        snprintf(c->from + end, sizeof c->from - end, "/%s", e->d_name);
        snprintf(c->to, sizeof c->to, "%s%s", c->place, c->from);
        if (strcmp(c->from, c->place) != 0)
            rc = visit(c, err);
    }
    c->from[end] = '\0';
    if (d)
        closedir(d);
    return rc;
}

static int copy_entry(struct copying *c, struct err *err)
{
    struct stat st;
    if (lstat(c->from, &st) < 0)
        return 0;
    c->bytes += S_ISREG(st.st_mode) ? (uint64_t)st.st_size : 0;
    if (c->counts_only && (++c->entries > ENTRIES_MAX || c->bytes > COPY_GB_MAX * 1000000000ull))
        return err_set(err, ERR_USAGE,
                       "the script may overwrite its files in %.200s. No overlay is possible here, "
                       "and a copy would exceed %d GB or %d files. Move large data out and link to "
                       "it, or %s",
                       c->folders->path[0], COPY_GB_MAX, ENTRIES_MAX, c->or_else);
    if (S_ISLNK(st.st_mode))
        return copy_link(c, err);
    if (S_ISREG(st.st_mode))
        return c->counts_only ? 0 : copy_file(c, &st, err);
    bool leads_to_copy = false;
    for (unsigned i = 0; i < c->folders->count; i++)
        leads_to_copy = leads_to_copy || path_is_within(c->folders->path[i], c->from);
    if (!S_ISDIR(st.st_mode) || (is_linked(c->from) && !leads_to_copy))
        return link_to(c, c->from, err);
    if (!c->counts_only)
        TRY(fs_mkdirs(&fs_real, c->to, err));
    return each_entry(c, copy_entry, err);
}

static int link_entry(struct copying *c, struct err *err)
{
    return link_to(c, c->from, err);
}

static int copy_folders(struct copying *c, struct err *err)
{
    for (unsigned i = 0; i < c->folders->count; i++) {
        const char *folder = c->folders->path[i];
        snprintf(c->from, sizeof c->from, "%s", strcmp(folder, "/") == 0 ? "" : folder);
        snprintf(c->to, sizeof c->to, "%s%s", c->place, c->from);
        if (!c->counts_only)
            TRY(fs_mkdirs(&fs_real, c->to, err));
        TRY(each_entry(c, copy_entry, err));
    }
    return 0;
}

int scratch_copy(const char *place, const struct scratch_folders *f, const char *or_else,
                 struct err *err)
{
    struct copying c = {.place = place, .or_else = or_else, .folders = f, .counts_only = true};
    TRY(copy_folders(&c, err));
    c.counts_only = false;
    TRY(copy_folders(&c, err));
    for (unsigned i = 0; i < f->count; i++) {
        snprintf(c.from, sizeof c.from, "%s", f->path[i]);
        for (char *slash; (slash = strrchr(c.from, '/'));) {
            *slash = '\0';
            TRY(each_entry(&c, link_entry, err));
        }
    }
    return 0;
}
