/* What a start takes from the stores of checkpoint.to, before it opens its run directory. */
#ifndef VIADUCT_RUN_RESTORE_H
#define VIADUCT_RUN_RESTORE_H

#include "ckpt/backup/backup.h"
#include "lib/base/base.h"

/* For a new run: warns if the user may have meant to resume. */
void restore_warn_of_stored_run(const struct job_spec *spec);
/* Gives the run in DIR the stores' newest checkpoint, unless it has that, or is a hub. */
int restore_checkpoint(const char *dir, const struct job_spec *spec, struct err *err);
/* Fills the empty DIR with what a resume needs. from: an address that names the run, or NULL. */
int restore_run(const char *dir, const struct job *job, const char *from, struct err *err);
/* Returns the highest leader of which a store has a copy. */
uint32_t restore_stored_leader(const struct job_spec *spec, const char *job);
/* Lets the run count its generations as the stores' highest leader, for `--resume --from` without a
 * log. Stores order copies by leader first, so that one's abandoned copies would stay the
 * newest. */
int restore_outrank_hubs(const struct rundir *run, const struct job_spec *spec, struct err *err);

/* restore_hub.c: makes DIR a new hub. s: has the run's present history, and at least one copy. */
int restore_hub(const char *dir, const struct job *job, const struct backup_stores *s,
                struct err *err);

#endif
