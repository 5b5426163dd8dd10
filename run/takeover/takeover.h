/* Between the files of `viaduct takeover`. */
#ifndef VIADUCT_RUN_TAKEOVER_H
#define VIADUCT_RUN_TAKEOVER_H

#include "run/run.h"

#define TAKEOVER_OVERRIDES_MAX 64 /* as many as a command line has */

/* Whether the coordinator that the site in `dir` follows answers at any of its addresses. */
bool takeover_coordinator_answers(const struct rundir *dir, const char *site, unsigned index);

struct job;
/* Gives a hub outside the site's folder a copy of the script that the site got when it joined, and
 * names that in hub->spec. site_dir: without symbolic links. */
int takeover_copy_script(struct job *hub, const char *site_dir, const char *run_dir,
                         struct err *err);

struct job_spec;
/* Refuses a resume with ERR_CONFLICT if a later hub has the run. A new hub tells
 * export.registry. */
int takeover_fence(const char *dir, const struct job_spec *spec, struct err *err);
/* Does only its check of the host, for a folder that gets its job's ID from a checkpoint later. */
int takeover_fence_host(const char *job, const struct job_spec *spec, struct err *err);
/* Asks at the run's own addresses for a hub that has kept one of its tokens. ERR_CONFLICT: there is
 * one, now or at an earlier start. is_patient: nobody waits for this command. */
int takeover_fence_successor(const char *dir, const struct job_spec *spec, bool is_patient,
                             struct err *err);
/* Returns the highest leader that export.registry knows, or 0. */
uint32_t takeover_registered_leader(const struct job_spec *spec, const char *job);

/* Stores reusable tokens in the folder of a new hub. files: with commas between them, or NULL. */
int takeover_keep_tokens(const char *files, const char *run_dir, const char *job,
                         const struct job_spec *spec, struct err *err);
bool takeover_keeps_token(const char *run_dir, const char *site);

#endif
