/* A run lives in one directory, its home. A directory that has the same run while the home still
 * exists is a copy. If the home is gone, the run has moved.
 * See docs/design/storage.md.
 *
 * A start finds the home through `state/home`, through the link `~/.local/state/viaduct/runs/ID`,
 * or through the path given to `--from`. A run that release 0.5.0 or an earlier one has last
 * started has neither record. Its home is the oldest directory with its ID nearby, such as beside
 * the directory.
 *
 * Rejected:
 * - The inode or the path alone as the identity. A move to another file system would make another
 *   run, and joined sites would lose their tokens.
 * - The device number. It changes with each mount of NFS.
 * - The old ID with a suffix for each shared thing. Each new use of the ID would need a check.
 * - To rewrite the paths in a copied spec. The program's arguments may have such paths too. */
#ifndef VIADUCT_BASE_HOME_H
#define VIADUCT_BASE_HOME_H

#include <limits.h>

#include "lib/base/err.h"

enum home_place {
    HOME_HERE,  /* also after a rename, under another mount, and without a record */
    HOME_MOVED, /* its files were copied, and this machine does not see their source */
    HOME_COPY,
};
/* Finds out whether the directory of a run, or of a joined site, is at home, moved or a copy.
 * original: is set for HOME_COPY; may be NULL. */
enum home_place home_look(const char *dir, char original[PATH_MAX]);
bool home_is_copy(const char *dir);
/* Whether the last start was at another path, and the directory was not simply renamed since. */
bool home_was_elsewhere(const char *dir);
/* Fails with ERR_CONFLICT for a copy. because: ends the sentence that names the original. */
int home_refuse_copy(const char *dir, const char *because, struct err *err);

/* Makes dir the home: writes DIR/state/home. */
int home_record(const char *dir, struct err *err);
/* Lets home_find lead to dir, if this user has a folder for state. Not for a joined site. */
void home_announce(const char *dir);
/* Finds the directory in which this user last started that run, if it still has the run. */
bool home_find(const char *job, char out[PATH_MAX]);
/* Whether a coordinator of that run has worked in dir. */
bool home_has_run(const char *dir, const char *job);
/* Whether both paths lead to one folder, also through two mounts of a network file system. */
bool home_is_same_folder(const char *a, const char *b);

#endif
