/* The coordinator takes the output of joined sites' ranks. A thread stores it, so that a slow disk
 * delays no decision. */
#ifndef VIADUCT_COORDINATOR_SHELL_OUTPUT_H
#define VIADUCT_COORDINATOR_SHELL_OUTPUT_H

#include "coordinator/shell/shell.h"

void shell_output_take(struct shell *s, const struct member *me, const struct msg_printed *m,
                       struct bytes lines);
/* Runs the stopped loop for a few seconds more, while last lines are on their way. They often say
 * why the run has ended. */
void shell_output_linger(struct shell *s);
void shell_output_close(struct shell *s); /* before the loop is freed */

/* Returns whether a `viaduct logs -f` still lacks lines, at the end (shell_people.c). The first
 * call ends its wait for more. */
bool shell_people_finish_logs(struct shell *s);

#endif
