/* Asks git about the files of a project. Paths are absolute. */
#ifndef VIADUCT_JOBS_GIT_H
#define VIADUCT_JOBS_GIT_H

#include <stddef.h>

#include "lib/base/err.h"

/* Lists the tracked files below the folder in git's order, each with its NUL; free *names. Outside
 * a repository there are none. */
int git_tracked(const char *folder, char **names, size_t *size, struct err *err);

/* Has one git process for each project that it was asked about. It begins as NULL. */
struct git_ignore;
/* Returns 1 if git's patterns ignore the file, tracked or not, else 0. Outside a repository, the
 * files .gitignore from `top` downwards count. */
int git_ignores(struct git_ignore **all, const char *file, const char *top, struct err *err);
void git_ignore_close(struct git_ignore *all);

#endif
