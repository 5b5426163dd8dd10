/* `viaduct run --managed`: one command that starts a run, continues it, or leaves it ended. */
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
