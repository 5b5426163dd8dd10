#include "run/audit/walk.h"

#include <errno.h>
#include <fts.h>
#include <stdlib.h>
#include <string.h>

#define FILES_MAX 2000000 /* a link may lead to a whole data set */
#define EVERYBODY ((mode_t)(S_IRWXG | S_IRWXO))

void tally_add(struct tally *t, const char *name)
{
    name = *name ? name + 1 : "the folder itself";
    if (!t->count++ || strcmp(name, t->example) < 0)
        snprintf(t->example, sizeof t->example, "%s", name);
}

/* Returns who can reach the entry. The folders above a link do not protect a target elsewhere. */
static mode_t reach_of(const FTSENT *e, const char *top)
{
    char real[PATH_MAX];
    struct stat st;
    size_t n = strlen(top);
    bool leaves = lstat(e->fts_path, &st) == 0 && S_ISLNK(st.st_mode) &&
                  realpath(e->fts_path, real) && (strncmp(real, top, n) != 0 || real[n] != '/');
    return e->fts_level == 0 || leaves ? EVERYBODY : (mode_t)e->fts_parent->fts_number;
}

bool audit_walk(struct audit *a, const char *top, void (*fn)(void *arg, const struct visit *v),
                void *arg)
{
    char root[PATH_MAX];
    struct tally unread = {0};
    unsigned count = 0;
    FTS *tree = realpath(top, root)
                    ? fts_open((char *[]){root, NULL}, FTS_LOGICAL | FTS_NOCHDIR, NULL)
                    : NULL;
    for (FTSENT *e; tree && count++ < FILES_MAX && (e = fts_read(tree));) {
        const char *name = e->fts_path + strlen(root);
        /* A live run removes files. A link without a target may lead to another machine's disk. */
        if ((e->fts_errno && e->fts_errno != ENOENT) || e->fts_info == FTS_SLNONE)
            tally_add(&unread, name);
        if (e->fts_info != FTS_D && e->fts_info != FTS_F)
            continue;
        mode_t mode = e->fts_statp->st_mode, reach = reach_of(e, root);
        /* The group's bits of one folder, and the others' bits of the next, may admit one user. */
        e->fts_number = reach && mode & (S_IXGRP | S_IXOTH) ? EVERYBODY : 0;
        fn(arg, &(struct visit){e->fts_path, name, e->fts_statp, reach});
    }
    if (!tree || count > FILES_MAX)
        tally_add(&unread, "");
    if (tree)
        fts_close(tree);
    if (unread.count)
        finding_add(a, FINDING_UNCHECKED, "Parts of %s could not be read, such as %s.", top,
                    unread.example);
    return unread.count == 0;
}
