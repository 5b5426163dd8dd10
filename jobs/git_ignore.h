/* Tells which files git ignores, from its lists of patterns. It needs neither git nor a repository,
 * because images and copied checkouts often lack both. A tracked file gets no exception. */
#ifndef VIADUCT_JOBS_GIT_IGNORE_H
#define VIADUCT_JOBS_GIT_IGNORE_H

#include <stdbool.h>
#include <stddef.h>

enum { IGNORE_OF_FOLDER, IGNORE_OF_REPOSITORY, IGNORE_OF_USER, IGNORE_LISTS };

/* The patterns that hold in one folder. Paths are absolute, and the root is "". */
struct git_ignore {
    const struct git_ignore *outer; /* NULL at the top of a repository */
    size_t folder_bytes;
    char *list[IGNORE_LISTS];
};

void git_ignore_enter(struct git_ignore *g, const struct git_ignore *outer, const char *folder);
void git_ignore_leave(struct git_ignore *g);
/* path: of an entry of that folder. */
bool git_ignores(const struct git_ignore *g, const char *path, bool is_folder);
bool git_is_repository(const char *folder);

#endif
