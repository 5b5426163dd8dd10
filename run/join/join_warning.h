/* `viaduct join --leave-when`: a command of the user tells that this machine will be taken away. */
#ifndef VIADUCT_RUN_JOIN_WARNING_H
#define VIADUCT_RUN_JOIN_WARNING_H

#include <sys/types.h>

#include "run/run.h"

/* Waits for the command's first answer. From then on, its success sends SIGTERM to this process.
 * dir: the site's folder, which need not exist. Call it before any lock is taken. */
int warning_watch(const struct join_request *q, const char *dir, bool *is_warned, struct err *err);
/* Whether a signal only repeats the wish to leave; for a handler. A warning and the machine's
 * shutdown are one wish, in either order, so the later one must not end the save. */
bool warning_repeats_wish(int signo, pid_t sender, bool is_leaving);

#endif
