/* `viaduct rehearse`: the traces that ranks write (python/viaduct/loop/checks/rehearsal.py), how
 * they differ, and what that means. */
#ifndef VIADUCT_CLI_REHEARSE_H
#define VIADUCT_CLI_REHEARSE_H

#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/types.h>

#include "cli/json_fields.h"

#define REHEARSE_SITES_MAX 2
#define MESH_RANKS_MAX 8 /* of a site, without an override of `sites` */

/* A process of a rank. Each has its own trace, the file SITE-RANK.LIFE. */
enum life { LIFE_FIRST, LIFE_AFTER_KILL, LIFE_AFTER_RESUME, LIVES };

struct err;
struct job;
struct job_site;
struct job_spec;

/* ---- rehearse_sites.c ---- */
struct rehearsal_sites {
    unsigned count;
    const char *name[REHEARSE_SITES_MAX];
    unsigned ranks[REHEARSE_SITES_MAX];
    const struct job_site *of_spec[REHEARSE_SITES_MAX];
};
/* The first sites of the spec. most: ranks of each; 0: as suits this machine. Returns whether they
 * have all their ranks. */
bool sites_choose(const struct job_spec *spec, unsigned most, struct rehearsal_sites *out);
/* The first that may use GPUs gets the whole machine. */
void sites_keep_one(const struct job_spec *spec, struct rehearsal_sites *s);
unsigned sites_ranks(const struct rehearsal_sites *s);
unsigned sites_threads(const struct rehearsal_sites *s, unsigned site);
json_t *sites_json(const struct rehearsal_sites *s); /* as the value of `sites` */

/* ---- rehearse_trace.c. A trace is {"SITE/RANK": [lines of each life]}. ---- */
json_t *trace_read(const char *folder, const struct rehearsal_sites *sites);
/* Whether any rank wrote a line in that life. */
bool trace_has(const json_t *trace, enum life life);

/* Steps count what is done: the kill comes in the step that follows `kill` steps. */
struct rehearsal_course {
    unsigned steps, kill, stop;
    bool has_epochs, crosses_epoch; /* the stop follows the end of an epoch */
};
struct rehearsal_course trace_course(const json_t *calm);

/* Adds to `noise` the variables, named values and generators that differ between two undisturbed
 * runs, as a clock does. They matter only through what they change. */
void trace_noise(const json_t *calm, const json_t *other, json_t *noise);
/* The first difference in these lives that is no noise, or NULL:
 * {step, boundary, kind, name, rank, undisturbed, found, life}. */
json_t *trace_difference(const json_t *calm, const json_t *other, enum life first, enum life last,
                         const json_t *noise);
/* [{name, undisturbed, found}]: variables that a restart did not restore. lasting: only those that
 * are still wrong at the end of that life. */
json_t *trace_hints(const json_t *calm, const json_t *other, enum life life, bool lasting,
                    const json_t *noise);

/* ---- rehearse_torchrun.c ---- */
struct torchrun_trial {
    const struct job_spec *spec;
    const struct rehearsal_sites *sites;
    const char *folder; /* has the updates of the sites' ranks */
    const char *output; /* for a framework's files */
    bool timed; /* then *result is {steps, viaduct, torchrun, why}, as far as they are known */
    uint64_t patience_ms;
    const volatile sig_atomic_t *interrupted;
};
/* *result: {verdict: "same", steps}, {verdict: "unknown", why}, or
 * {verdict: "differs", difference: {step, rank, kind, name, found, torchrun}}. */
int torchrun_compare(const struct torchrun_trial *t, json_t **result, struct err *err);
json_t *torchrun_without_result(const char *verdict, const char *why);

/* ---- rehearse_views.c ---- */
/* The user's folders as one site sees them. A process holds that scratch until its link closes. */
struct folder_view {
    pid_t holder;
    int link;
};
/* Appends {pid, copy, folders, saves} to `described`; copy is "" for an overlay. In every case,
 * close the views, the newest first. */
int folder_view_open(struct folder_view *v, const struct job *job, json_t *described,
                     struct err *err);
void folder_view_close(const struct folder_view *v);

/* ---- rehearse_unchanged.c ---- */
struct unchanged_trial {
    const struct job *job;
    const char *folder; /* has spec.yaml */
    unsigned steps;
    bool sites_given, in_place;
    const volatile sig_atomic_t *interrupted;
};
/* The whole rehearsal of a spec with `parallel: torchrun`. Adds the verdict to `result`. */
int unchanged_rehearse(const struct unchanged_trial *t, json_t *result, struct err *err);

/* ---- rehearse_verdict.c ---- */
/* Whether neither a restart nor torchrun has given other values. */
bool verdict_passes(const json_t *result);
/* Adds "way_out" to a result that is not "same". */
void verdict_advise(json_t *result);
void verdict_print(const json_t *result, FILE *out);

#endif
