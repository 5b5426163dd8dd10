/* A run lives in one directory, its home. A directory that has the same run while the home still
 * exists is a copy. If the home is gone, the run has moved. See docs/design/copies.md. */
#ifndef VIADUCT_BASE_HOME_H
#define VIADUCT_BASE_HOME_H

#include <limits.h>

#include "base/err.h"

enum home_place {
    HOME_HERE,  /* also after a rename, under another mount, and without a record */
    HOME_MOVED, /* its files were copied, and this machine does not see their source */
    HOME_COPY,
};
/* dir: of a run, or of a joined site. original: is set for HOME_COPY; may be NULL. */
enum home_place home_look(const char *dir, char original[PATH_MAX]);
bool home_is_copy(const char *dir);
/* Whether the last start was at another path, and the directory was not simply renamed since. */
bool home_was_elsewhere(const char *dir);
/* ERR_CONFLICT for a copy. because: ends the sentence that names the original. */
int home_refuse_copy(const char *dir, const char *because, struct err *err);

/* Makes dir the home: writes DIR/state/home. */
int home_record(const char *dir, struct err *err);
/* Lets home_find lead to dir, if this user has a folder for state. Not for a joined site. */
void home_announce(const char *dir);
/* The directory in which this user last started that run, if it still has the run. */
bool home_find(const char *job, char out[PATH_MAX]);
/* Whether a coordinator of that run has worked in dir. */
bool home_has_run(const char *dir, const char *job);
/* Whether both paths lead to one folder, also through two mounts of a network file system. */
bool home_is_same_folder(const char *a, const char *b);

#endif
