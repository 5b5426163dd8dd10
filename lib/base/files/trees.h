/* Measures and removes trees of files. A walk allocates memory, and follows no link. */
#ifndef VIADUCT_BASE_TREES_H
#define VIADUCT_BASE_TREES_H

#include <stdint.h>
#include "lib/base/err.h"

/* Counts a file with several names once. Zero is an empty count. */
struct tree_count {
    uint64_t used_bytes;
    uint64_t own_bytes; /* of files that have no name elsewhere, so a removal frees them */
    void *linked;
};
/* Adds a tree's bytes to `c`. spared: a folder that is left out wherever it lies in it, or NULL. */
void tree_count_add(struct tree_count *c, const char *path, const char *spared);
void tree_count_free(struct tree_count *c);

/* Removes all that it can of a tree that Viaduct has made, or a single file. It leaves the contents
 * of another file system that is mounted inside. */
void tree_remove(const char *path);
/* Removes a tree except for the folder `spared` and those above it, and stops at the first error.
 * It covers what tree_count_add counts, so other file systems too. A missing tree is no error. */
int tree_remove_checked(const char *path, const char *spared, struct err *err);

#endif
