/* What an agent does for ranks that run a script of the user: it finds their last words, and keeps
 * how each of them ended for `viaduct run`.
 *
 * - A script's output goes directly into a file. A pipe through the agent would end the script when
 *   the agent dies.
 * - The end of the loop is written to a file. From then on, a failure of the script no longer
 *   restarts the training.
 * - If the run has failed, only ranks with all steps get time to end. The others would save an
 *   untrained model.
 * - The agent finds a script's children by the variables that they inherit. A process group would
 *   miss daemons, and would hide the ranks from Slurm's signals. */
#ifndef VIADUCT_AGENT_SCRIPTS_H
#define VIADUCT_AGENT_SCRIPTS_H

#include "run/agent/agent.h"
#include "lib/base/base.h"
#include "lib/base/security/secrets.h"
#include "lib/net/msg.h"

/* What the process that wrote bytes [from, to) of a file said last: of a Python traceback the line
 * that names the error. Empty: nothing. */
void script_last_words(const char *path, uint64_t from, char *out, size_t size);
void last_words_of_world(const char *path, char *out, size_t size); /* of mpirun */
/* Adds a line to RUN/state/scripts. */
int script_end_add(const char *run_dir, const struct script_end *e, struct err *err);
/* How long a rank may take that has not heard of the end yet, because it computes: three times the
 * last step that RUN/metrics.jsonl tells of. */
uint64_t script_step_patience_ms(const char *run_dir);
/* Size of a file, 0 when there is none. */
uint64_t script_output_size(const char *path);
/* Before a start: masks what the helpers of the last start have printed after its end. */
void script_output_prepare(const char *path, const struct secrets *masks, bool only_for_owner);

#define SCRIPT_WITHHELD "its output stays at that site, because it could quote a restricted source"

#endif
