/* `viaduct run --from`: the checkpoint that a start begins at. */
#ifndef VIADUCT_RUN_ORIGIN_H
#define VIADUCT_RUN_ORIGIN_H

#include <limits.h>

#include "ckpt/backup/backup.h"
#include "ckpt/ckpt.h"
#include "jobs/jobs.h"

struct origin {
    const char *given; /* a folder, a run directory, or a number of steps */
    char dir[PATH_MAX];
    struct ckpt_manifest manifest; /* once dir is set */
    bool is_draft;                 /* see origin_save.c */
    /* if `given` is in a store */
    char address[PATH_MAX]; /* of the copy */
    struct backup_temporary downloads;
    uint32_t other_count; /* further checkpoints that a resume uses */
    const char *made_dir; /* the run directory, if it was made for the downloads */
};
void origin_close(struct origin *o);

/* ---- origin.c: into an empty directory ---- */
int origin_check_spec(const struct origin *o, const struct job_spec *spec, bool resume,
                      struct err *err);
/* Finds and verifies it, and sees whether this kind of job can begin there. */
int origin_open(struct origin *o, const struct job_spec *spec, struct err *err);
/* Copies the checkpoint into a new run that begins with its weights. */
int origin_give_weights(const struct origin *o, const char *run_dir, struct err *err);
/* Removes those of an earlier start that never trained, unless they are this start's too. */
int origin_drop_weights(const struct origin *o, const char *run_dir, struct err *err);
/* These two ask and record whether the start with --once ID has used its --from. */
bool origin_is_used(const char *run_dir, const char *once);
int origin_mark_used(const char *run_dir, const char *once, struct err *err);
/* Copies the checkpoint into another directory, in which its own run goes on. */
int origin_give_checkpoint(const struct origin *o, const struct job_spec *spec, const char *run_dir,
                           struct err *err);
/* Sets dir and manifest, if it verifies. */
int origin_take(struct origin *o, const char *dir, struct err *err);
bool origin_is_step(const struct origin *o, uint64_t *steps);

/* Returns the site that wrote the checkpoint; at least site_count if the spec lacks it. */
unsigned origin_writer(const struct origin *o, const struct job_spec *spec);
/* Returns the site whose folder gets the checkpoint. */
unsigned origin_site(const struct origin *o, const struct job_spec *spec);

/* ---- origin_sites.c: a new run with a hub, whose sites look for the checkpoint ---- */
bool origin_is_at_sites(const struct origin *o, const struct job_spec *spec, bool resume);
int origin_leave_to_sites(const struct origin *o, const char *run_dir, struct err *err);
bool origin_was_left_to_sites(const char *run_dir);
/* Repeats the request at each start, once that has its version: the sites may have no copy yet. */
int origin_ask_sites(const char *run_dir, struct err *err);

/* ---- origin_store.c ---- */
/* Downloads the copy, before origin_open. run_dir NULL: it only looks whether the store has one. */
int origin_download(struct origin *o, const char *run_dir, bool resume, struct err *err);
int origin_give_others(const struct origin *o, const struct job_spec *spec, const char *run_dir,
                       struct err *err);

/* ---- origin_back.c: a run goes back to one of its checkpoints ---- */
/* Finds a copy in the run that verifies. only_looks: it makes no copy, so `dir` may stay empty. */
int origin_find_in_run(struct origin *o, const char *run_dir, const struct job_spec *spec,
                       bool only_looks, struct err *err);
/* Sets all later checkpoints aside, so that it is the newest. */
int origin_go_back(const struct origin *o, const char *run_dir, struct err *err);
/* Gives the name of the folders that the next going back makes. */
void origin_next_aside(const char *run_dir, char name[32]);
/* Puts the checkpoints in those folders back, unless the run has one above that generation. */
int origin_put_back(const char *run_dir, const char *aside, uint32_t generation, struct err *err);
/* Removes the copies of metrics, report and export. */
void origin_drop_aside(const char *run_dir, const char *aside);
/* Before any other resume: its end replaces an earlier export, or with export=null removes it. */
int origin_keep_export(const char *run_dir, bool exports, struct err *err);
/* Whether the run went back, and its report is still that of the time before. */
bool origin_outdates_report(const char *run_dir);

/* ---- origin_save.c: a save in checkpoint.folder, or inside a later copy ---- */
int origin_make_of_save(struct origin *o, const char *run_dir, const struct job_spec *spec,
                        bool only_looks, struct err *err);
/* Gives such a copy its name, once the later checkpoints are set aside. */
int origin_publish_draft(const struct origin *o, struct err *err);

#endif
