/* `viaduct ckpt drill`: restores checkpoints of one copy into a temporary folder, trains a few
 * steps there, and compares them with the run's records. */
#ifndef VIADUCT_CLI_DRILL_H
#define VIADUCT_CLI_DRILL_H

#include <limits.h>
#include <signal.h>

#include "ckpt/ckpt.h"
#include "cli/cli.h"
#include "cli/json_fields.h"

#define DRILL_PATH_BYTES (PATH_MAX + 200)
#define DRILL_TRIALS 2

enum drill_weights { WEIGHTS_NOT_COMPARED, WEIGHTS_SAME, WEIGHTS_DIFFER };

/* One checkpoint of the copy, and what came of it. */
struct trial {
    char source[PATH_MAX];
    char folder[PATH_MAX + 16]; /* has spec.yaml, restored/ and run/ */
    uint64_t step, bytes;
    unsigned files;
    uint64_t goal_step;
    uint64_t last_step;              /* that the drill trained; `step` if none was left */
    bool extended;                   /* beyond the run's end, so with another schedule */
    const char *inexact;             /* why equal numbers cannot be expected, or NULL */
    struct ckpt_sites with, without; /* an own loop's other sites: restored, and missing */
    uint64_t regrouped_step;         /* the run's sites changed there, before any loss differed */
    bool regrouped;
    unsigned losses, equal_losses;
    double deviation, tolerance; /* of the losses, relative to the run's */
    enum drill_weights weights;
};

struct drill {
    const struct args *a;
    const char *copy;
    char run[PATH_MAX]; /* "": there are no records to compare with */
    bool is_in_run;     /* the checkpoint lies in that run's directory */
    uint64_t steps;
    double tolerance; /* below 0: not given */
    const volatile sig_atomic_t *interrupted;
    unsigned found, done;
    struct trial trial[DRILL_TRIALS]; /* newest first */
};

int cli_ckpt_drill(const struct args *a); /* the exit code */

/* ---- drill_copy.c ---- */
/* Sets `found`, and the source of so many trials. */
int drill_find(struct drill *d, struct err *err);
/* Restores the trial's copy into FOLDER/restored, verified. On success, free the manifest. */
int drill_restore(struct trial *t, struct ckpt_manifest *m, struct err *err);
/* Does the same for another site's checkpoint of the state `of`: from the same store, or else from
 * beside the copy or from the run. ERR_NOT_FOUND: there is none. */
int drill_restore_site(const struct drill *d, const struct trial *t, const struct ckpt_meta *of,
                       const char *site, unsigned site_index, struct ckpt_manifest *m,
                       struct err *err);

/* ---- drill_train.c ---- */
/* Trains, and calls drill_compare. */
int drill_train(const struct drill *d, struct trial *t, struct ckpt_manifest *m, struct err *err);

/* ---- drill_compare.c ---- */
/* Returns the steps of the run's seals, and moves the goal on to one. On GPUs, a line of its
 * metrics has the mean loss since the last seal. NULL: the run has a line for each step. */
json_t *drill_follow_seals(const struct drill *d, struct trial *t);
/* Whether a line of the run has steps from both sides of the checkpoint. The drill's must too. */
bool drill_is_between_lines(const struct drill *d, const struct trial *t);
int drill_compare(const struct drill *d, struct trial *t, struct err *err);
bool trial_is_compared(const struct trial *t);
/* Prints the result. ERR_JOB: the drill has failed. ERR_NOT_FOUND: it has proved nothing. */
int drill_print(const struct drill *d, bool json);

#endif
