/* The machines of the sites with `via: ssh`. A background process on the user's side, the relay
 * (python/viaduct/machines), starts, prepares, connects and releases them. It outlives this
 * process, so the two talk only through the files of RUN/state/machines. */
#ifndef VIADUCT_RUN_MACHINES_H
#define VIADUCT_RUN_MACHINES_H

#include "run/json.h"
#include "run/run.h"

#define MACHINES_DIR "%s/state/machines"
#define MACHINES_PATH_BYTES (PATH_MAX + 160)

/* ---- machines_orders.c: what the user and the run want ---- */
/* Refuses a site whose machine neither the spec nor the run directory names, with ERR_USAGE. */
int machines_check_given(const char *dir, const struct job_spec *spec, struct err *err);
/* Whether the spec has other hosts or commands for that site than its record. */
bool machines_differ(const char *dir, const struct job_site *site);
/* Tells the relay of a start, or of a Slurm job that waits for one. */
int machines_announce(const char *dir, const struct job_spec *spec, bool is_queued,
                      struct err *err);
/* Returns the same two kinds of record in one object, for a question without a run directory. */
json_t *machines_describe(const struct job_spec *spec);

/* ---- machines_relay.c ---- */
bool machines_relay_lives(const char *dir);
/* Replaces a relay that runs, so the new one has the present environment. */
int machines_start_relay(const char *dir, struct err *err);
/* Prints the relay's lines from *offset on. */
void machines_follow(const char *dir, long *offset, void (*show)(void *arg, const char *line),
                     void *arg);
long machines_log_end(const char *dir);

/* ---- machines_watch.c: the part of the supervisor ---- */
struct live;
struct machines {
    long shown;      /* offset in the relay's output */
    uint64_t due_ms; /* of the next look at the relay */
    bool is_used, is_in_slurm, told_absence;
    bool has_failed; /* the run stops, because it cannot get a machine */
};
/* Announces a start, and starts the relay unless in Slurm. follows_pause: the start after `viaduct
 * apply`, which no user has given. */
int machines_begin(struct machines *m, const char *dir, const struct job_spec *spec,
                   bool follows_pause, struct err *err);
void machines_watch(struct machines *m, const char *dir, const struct job_spec *spec,
                    struct live *live, bool is_ending);

#endif
