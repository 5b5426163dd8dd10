/* The user's own file of a run's spec. RUN/spec.yaml is a copy, and no edit reaches it. */
#ifndef VIADUCT_RUN_OWN_SPEC_H
#define VIADUCT_RUN_OWN_SPEC_H

#include "run/run.h"

/* Records the command that has given the run its present spec. q NULL: `viaduct apply` has. */
int own_spec_keep(const char *dir, const struct run_request *q, struct err *err);
/* Gives the file and the overrides of that command, quoted for the shell in which it was given.
 * False: they would no longer give the run's spec. */
bool own_spec_words(const char *dir, char *out, size_t size);
/* Warns on stderr if `file` is a run's copy, and lacks a later edit of the user's file. */
void own_spec_warn(const char *verb, const char *file);

#endif
