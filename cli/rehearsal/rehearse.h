/* `viaduct rehearse`: the sites and the folders that its Python part gets, and the calls of it. */
#ifndef VIADUCT_CLI_REHEARSE_H
#define VIADUCT_CLI_REHEARSE_H

#include <limits.h>
#include <signal.h>
#include <sys/types.h>

#include "cli/json_fields.h"

#define REHEARSE_SITES_MAX 2
#define MESH_RANKS_MAX 8 /* of a site, without an override of `sites` */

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
/* Chooses the first sites of the spec. most: ranks of each; 0: as suits this machine. Returns
 * whether they have all their ranks. */
bool sites_choose(const struct job_spec *spec, unsigned most, struct rehearsal_sites *out);
/* Keeps one site, which gets the whole machine: the first that may use GPUs. */
void sites_keep_one(const struct job_spec *spec, struct rehearsal_sites *s);
unsigned sites_threads(const struct rehearsal_sites *s, unsigned site);
json_t *sites_json(const struct rehearsal_sites *s); /* as the value of `sites` */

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

/* ---- rehearse_legs.c ---- */
struct rehearsal {
    struct job *job;
    char folder[PATH_MAX]; /* has spec.yaml */
    unsigned steps;
    bool sites_given;
    const volatile sig_atomic_t *interrupted;
};
/* Runs the whole rehearsal. *answer becomes {result, passes, text}; free it in every case. The
 * answer and the error may quote the program, so mask them. */
int rehearsal_run(const struct rehearsal *r, json_t **answer, struct err *err);

#endif
