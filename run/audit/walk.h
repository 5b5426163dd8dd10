/* Visits all that a folder contains, and counts what the visitor finds. */
#ifndef VIADUCT_AUDIT_WALK_H
#define VIADUCT_AUDIT_WALK_H

#include <sys/stat.h>
#include "run/audit/findings.h"

struct tally {
    unsigned count;
    char example[300];
};
void tally_add(struct tally *t, const char *name);

struct visit {
    const char *path, *name; /* name: below the top, with a leading slash */
    const struct stat *st;
    mode_t reach; /* S_IRWXG and S_IRWXO, if they can pass the folders from the top to here */
};
/* Visits a tree, also through links. False: it has added a finding about an unreadable part. */
bool audit_walk(struct audit *a, const char *top, void (*fn)(void *arg, const struct visit *v),
                void *arg);

#endif
