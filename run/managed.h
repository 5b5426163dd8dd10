/* `viaduct run --managed`: one command that starts a run, continues it, or leaves it ended.
 *
 * It decides from the run directory alone, because a service manager forgets exit codes at a
 * reboot. It decides again when it has the directory's lock, since another start may have ended the
 * run meanwhile.
 *
 * - `report.json`: A completed or failed run stays ended. With a recovery run, that run's report
 *   counts.
 * - `state/held`: Only a person may resume. `viaduct stop` writes this file first, so the stop also
 *   counts if the hub is down or gets only a signal.
 * - `state/managed`: At a stop that no person asked for, the agents get a message that makes them
 *   wait for the next start.
 * - `state/attempt`: The highest `--attempt` so far. A flag such as `--resume` would stay in the
 *   service's command, and undo each later stop. */
#ifndef VIADUCT_RUN_MANAGED_H
#define VIADUCT_RUN_MANAGED_H

#include <stdio.h>

#include "run/run.h"

/* Refuses the options that do not go with --managed, or that need it. */
int managed_check(const struct run_request *q, bool has_world, struct err *err);
/* Whether DIR has something to resume. A first start that was killed early has left nothing. */
bool managed_has_run(const char *dir);
/* Prints why the run stays ended, and returns the exit code for that. -1: the run may start. */
int managed_stays_ended(const char *dir, const struct run_request *q);
/* Records a start, with or without --managed. The caller holds the run's lock. */
int managed_begin(const char *dir, const struct run_request *q, struct err *err);
/* Whether the start that has just ended expects another one. */
bool managed_is_paused(const char *dir);
/* Prints what follows a start that has not completed, in place of the command for a resume. */
void managed_print_next(const char *dir, FILE *out);
/* Turns the exit code of a start into one that tells a service manager whether to repeat it. */
int managed_exit_code(const char *dir, int code);
/* Handles SIGTERM by an exit. The first process of a container would ignore the signal. */
void managed_end_at_sigterm(void);

#endif
