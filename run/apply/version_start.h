/* Which version a start of an unchanged program trains, and the start that follows a pause. */
#ifndef VIADUCT_RUN_VERSION_START_H
#define VIADUCT_RUN_VERSION_START_H

#include "lib/base/base.h"
#include "lib/base/rundir/versions.h"
#include "run/run.h"

struct version_start {
    struct versions chosen; /* current 0: the start takes a snapshot */
    bool follows_pause;
    uint32_t proposed;      /* when that start chose; a later proposal is for its coordinator */
    const char *back_to;    /* --from, if the sites of a hub are to find that save; else NULL */
    bool pauses;            /* at the end: another start follows in this process */
    char given[SHA256_HEX]; /* identifies the spec of the command */
};

/* ---- version_start.c ---- */
/* Keeps the run's version for a start that a scheduler repeats, and then replaces `job`. */
int version_choose(struct version_start *v, const struct run_request *q, const char *dir,
                   struct job *job, struct err *err);
/* Chooses the version after a pause, and loads it into `job`, which is empty. */
int version_follow(struct version_start *v, const char *dir, struct job *job, struct err *err);
/* Whether the run has versions, and a resume with that spec can take the next. */
bool version_continues(const char *dir, const struct job_spec *spec);
/* Sets v->back_to if `--resume --from` is for the sites. Refuses it if one would not hear. */
int version_ask_back(struct version_start *v, const char *dir, const struct job_spec *spec,
                     const char *from, struct err *err);
/* Records the start's version, or takes a new one. Needs the run's lock; precedes all processes. */
int version_begin(const struct version_start *v, const char *dir, const struct job *job,
                  struct err *err);
/* Whether another start follows one that has ended, or could not begin. error: or "". */
bool version_pauses(const char *dir, const char *error);

/* Lists the keys that differ as "key, key". The caller frees *keys. */
int version_changed_keys(const struct job *was, const struct job *now, char **keys,
                         struct err *err);
/* Spares the site's newest copy from pruning, in place of the one from the last call. */
void version_keep_copy(const char *dir, const char *site);

/* ---- version_sites.c ---- */
/* Whether new versions reach the site. Not if a machine has joined, and keeps its own spec. */
bool version_reaches(const char *dir, const char *site);
bool version_has_site(const struct job_spec *spec, const char *name);
/* Refuses sites with which a run through a hub would lose steps. */
int version_check_sites(const char *dir, const struct job_spec *was, const struct job_spec *now,
                        struct err *err);
/* Refuses ranks that cannot share the batches of a step: ERR_USAGE, with sizes that work. */
int version_check_batch(const char *dir, const struct job_spec *was, const struct job_spec *now,
                        struct err *err);
/* Whether `now` has new sites that join, and the others can train as before meanwhile. */
bool version_only_adds(const struct job_spec *was, const struct job_spec *now);

#endif
