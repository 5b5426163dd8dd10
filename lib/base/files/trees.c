#include "lib/base/files/trees.h"

#include <errno.h>
#include <fts.h>
#include <search.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"

enum { BLOCK_BYTES = 512 };

struct walk {
    FTS *fts;
    bool spares, has_spared;
    struct stat spared;
};

static bool walk_open(struct walk *w, const char *path, const char *spared, int options)
{
    *w = (struct walk){0};
    w->spares = spared && stat(spared, &w->spared) == 0;
    /* fts_open only reads the path. */
    w->fts = fts_open((char *[]){(char *)path, NULL}, FTS_PHYSICAL | FTS_NOCHDIR | options, NULL);
    return w->fts != NULL;
}

/* Gives each folder after its contents. */
static const FTSENT *walk_next(struct walk *w)
{
    for (FTSENT *e; (e = fts_read(w->fts));) {
        const bool is_folder =
            e->fts_info == FTS_D || e->fts_info == FTS_DP || e->fts_info == FTS_DNR;
        if (is_folder && w->spares && e->fts_statp->st_dev == w->spared.st_dev &&
            e->fts_statp->st_ino == w->spared.st_ino) {
            w->has_spared = true;
            fts_set(w->fts, e, e->fts_info == FTS_D ? FTS_SKIP : 0);
        } else if (e->fts_info != FTS_D) {
            return e;
        }
    }
    return NULL;
}

struct linked {
    dev_t device;
    ino_t inode;
    nlink_t names;
};

static int by_inode(const void *a, const void *b)
{
    const struct linked *x = a, *y = b;
    return x->inode != y->inode ? (x->inode > y->inode) - (x->inode < y->inode)
                                : (x->device > y->device) - (x->device < y->device);
}

/* Returns how many of the file's names were met, with this one. */
static nlink_t meet(struct tree_count *c, const struct stat *st)
{
    struct linked *made = malloc(sizeof *made);
    CHECK(made != NULL);
    *made = (struct linked){st->st_dev, st->st_ino, 0};
    struct linked **found = (struct linked **)tsearch(made, &c->linked, by_inode);
    CHECK(found != NULL);
    const nlink_t names = ++(*found)->names;
    if (names > 1)
        free(made);
    return names;
}

void tree_count_add(struct tree_count *c, const char *path, const char *spared)
{
    struct walk w;
    if (!walk_open(&w, path, spared, 0))
        return;
    for (const FTSENT *e; (e = walk_next(&w));) {
        if (e->fts_info == FTS_NS || e->fts_info == FTS_ERR) /* a live run has removed it */
            continue;
        const struct stat *st = e->fts_statp;
        const bool is_shared = S_ISREG(st->st_mode) && st->st_nlink > 1;
        const nlink_t names = is_shared ? meet(c, st) : 1;
        const uint64_t bytes = (uint64_t)st->st_blocks * BLOCK_BYTES;
        c->used_bytes += names == 1 ? bytes : 0;
        c->own_bytes += !is_shared || names == st->st_nlink ? bytes : 0;
    }
    fts_close(w.fts);
}

void tree_count_free(struct tree_count *c)
{
    tdestroy(c->linked, free);
    c->linked = NULL;
}

void tree_remove(const char *path)
{
    struct walk w;
    char *root = strdup(path);
    /* With a slash at its end, the name of a link would mean the link's target. */
    for (size_t length = strlen(path); root && length > 1 && root[length - 1] == '/'; length--)
        root[length - 1] = '\0';
    if (root && walk_open(&w, root, NULL, FTS_XDEV)) {
        for (const FTSENT *e; (e = walk_next(&w));)
            (void)remove(e->fts_path);
        fts_close(w.fts);
    }
    free(root);
}

int tree_remove_checked(const char *path, const char *spared, struct err *err)
{
    struct walk w;
    int rc = 0;
    if (!walk_open(&w, path, spared, 0))
        return err_errno(err, errno, "cannot read %s", path);
    for (const FTSENT *e; rc == 0 && (e = walk_next(&w));)
        if (remove(e->fts_path) < 0 && errno != ENOENT && !(errno == ENOTEMPTY && w.has_spared))
            rc = err_errno(err, errno, "cannot remove %s", e->fts_path);
    fts_close(w.fts);
    return rc;
}
