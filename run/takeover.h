/* Between the files of `viaduct takeover`. */
#ifndef VIADUCT_RUN_TAKEOVER_H
#define VIADUCT_RUN_TAKEOVER_H

#include "run/run.h"

#define TAKEOVER_OVERRIDES_MAX 64 /* as many as a command line has */

/* Whether the coordinator that the site in `dir` follows answers at any of its addresses. */
bool takeover_coordinator_answers(const struct rundir *dir, const char *site, unsigned index);

#endif
