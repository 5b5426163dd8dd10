/* The folder of a run's Unix sockets on one host. /tmp may be read-only, full, swept by a cleaner,
 * or hold a folder that another user made first, so there are several candidates, and the run
 * directory records the one that was taken.
 *
 * Sockets are in `/tmp/viaduct-UID/JOB` if possible, because `/run/user/UID` disappears at logout.
 * A deleted socket is created again within a second. */
#ifndef VIADUCT_BASE_SOCKET_DIR_H
#define VIADUCT_BASE_SOCKET_DIR_H

#include "lib/base/err.h"

/* the path of a socket ends at 107 bytes, and names follow this one */
#define SOCKET_DIR_BYTES 80

/* Makes the folder (0700) and tries a socket in it. The first candidate is /tmp/viaduct-UID/JOB;
 * any other one is written into RUN/state/sockets-HOST, where later processes and commands on this
 * host find it. A hub that has taken over adds -LEADER to the name. */
int socket_dir_open(const char *run_dir, const char *job, char out[SOCKET_DIR_BYTES],
                    struct err *err);
/* The same folder for a command that only looks: nothing is made or checked. */
void socket_dir_find(const char *run_dir, const char *job, char out[SOCKET_DIR_BYTES]);
/* The folders that socket_dir_open could have taken for JOB, by number from 0; false: no more of
 * them. out: "" when there is none of that number. */
bool socket_dir_known(unsigned number, const char *job, char out[SOCKET_DIR_BYTES]);
/* Whether a run on this host would find a folder; out: which one. At most the empty folder of this
 * user stays. */
int socket_dir_try(char out[SOCKET_DIR_BYTES], struct err *err);
/* Makes the folder of the socket PATH again if somebody removed it. */
int socket_dir_mend(const char *path, struct err *err);

#endif
