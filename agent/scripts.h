/* What an agent does for ranks that run a script of the user: it finds their last words, and keeps
 * how each of them ended for `viaduct run`. */
#ifndef VIADUCT_AGENT_SCRIPTS_H
#define VIADUCT_AGENT_SCRIPTS_H

#include "agent/agent.h"
#include "base/base.h"
#include "base/security/secrets.h"
#include "net/msg.h"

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
