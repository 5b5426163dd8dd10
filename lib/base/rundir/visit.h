/* A visit is one start of `viaduct join`. Copies of a site's folder have one key, so only its
 * random number tells their machines apart. An agent sends it as the layout_hash of its JOIN. */
#ifndef VIADUCT_BASE_VISIT_H
#define VIADUCT_BASE_VISIT_H

#include <stdint.h>

#include "lib/base/err.h"

#define VISIT_IN_SLURM 1U /* a bit of the number */
/* Codes of MSG_FAILED in answer to that JOIN. */
#define VISIT_TAKEN ERR_ABORTED /* an earlier visit still answers */
#define VISIT_REPLACED ERR_JOB
/* Code of a MSG_FAILED without text before MSG_STOP: the run will start again, so a site waits. */
#define VISIT_PAUSED ERR_TEMPORARY

/* ---- DIR/state/visit, at the site ---- */
int visit_begin(const char *dir, bool in_slurm, struct err *err);
uint64_t visit_read(const char *dir); /* 0: none */

/* ---- RUN/state/visits/KEY, at the coordinator ---- */
enum visit_age { VISIT_UNKNOWN, VISIT_NEWEST, VISIT_OLDER };
int visit_find(const char *run_dir, const char *key, uint64_t visit, enum visit_age *out,
               struct err *err);
int visit_newest(const char *run_dir, const char *key, uint64_t *out, struct err *err); /* or 0 */
int visit_add(const char *run_dir, const char *key, uint64_t visit, struct err *err);

#endif
