/* report: what a run leaves behind for people and scripts: report.json, events.jsonl,
 * metrics.jsonl. Numbers that were not produced are null.
 *
 * - Steps and epochs count from 1.
 * - `report.json` is replaced as a whole. The next start of the same run reads its restarts,
 *   notices, wall time and traffic, and continues them.
 * - After a rollback, `metrics.jsonl` and `tb/` contain each step once.
 * - The values of a training program have an object of their own (`values`), so they cannot hide
 *   ours.
 * - Text of a run cannot become markup in `report.html`. The page loads no other file. It has at
 *   most 500 kB, plus 8 kB for each logged name and for each rank whose output it shows.
 * - Bytes that are not UTF-8 become `?`. */
#ifndef VIADUCT_REPORT_REPORT_H
#define VIADUCT_REPORT_REPORT_H

#include <stdint.h>
#include <stdio.h>
#include "lib/base/err.h"
#include "lib/base/mode.h"

#define REPORT_SITES_MAX 8
#define REPORT_RATE_MS 1000

/* Where a step of a script goes: means over ranks and steps. NAN: not measured. */
struct time_split {
    uint64_t steps; /* 0: none was measured */
    double compute_s, sums_s, seals_s, link_s, waiting_for_s[REPORT_SITES_MAX];
    /* Of a site's own time, the share in which it waits for the link or for another site. */
    struct idle {
        bool is_known;
        double share;
    } idle[REPORT_SITES_MAX];
};

struct report { /* plain values; whoever fills them owns what they point to */
    /* error: NULL when none; its code: err_code_name's */
    const char *name, *status, *error, *error_code;
    uint64_t steps, samples, planned_steps; /* planned 0: not known yet, null */
    uint32_t discarded_steps;               /* local ones, by a stop; 0: no such key */
    double epochs, wall_seconds;            /* NAN: not produced */
    /* samples after the newest start's first commit, over the time from that commit to the last
     * one; NAN when that is shorter than REPORT_RATE_MS: a rate over less says nothing */
    double samples_per_second;
    double rate_seconds; /* that time; the file gets the mean with the earlier starts */
    unsigned site_count, lanes;
    struct {
        const char *name;
        unsigned ranks;
    } site[REPORT_SITES_MAX];
    /* instruction sets that workers have computed with, the first one first, with blanks between;
     * "": null */
    char kernels[64];
    double train_loss;
    bool have_ledger;
    uint64_t passes, missing, duplicated, skipped;
    /* false: no process that trains has said what it sent, null */
    bool have_wan;
    uint64_t wan_bytes_sent, wan_rounds;
    /* Another directory has the times, traffic, restarts and metrics up to this step. */
    uint64_t measured_from_step;
    bool have_checkpoint;
    char checkpoint_path[256];
    uint64_t checkpoint_step, checkpoint_sites; /* sites: bit set */
    char spec_sha256[65], data_sha256[65];      /* "": null */
    /* Without lanes, steps without samples were not counted, and both are null. With MODE_TORCHRUN,
     * neither samples nor exchanges are counted. */
    enum run_mode mode;
    uint64_t batch;               /* own: global; 0: null */
    const char *sources_json;     /* own: that of struct summary, or NULL */
    unsigned checkpoint_replicas; /* copies that the spec asks for */
    const char *checkpoint_doubt; /* why its copies are not called verified, or NULL */
    struct time_split split;      /* own: of this coordinator's time */
};
#define WAITS_FOR_BYTES 128 /* of `waits_for` of a site in the status */
#define TIME_SPLIT_BYTES 2400
/* r: for the names of the sites */
const char *time_split_json(const struct time_split *t, const struct report *r,
                            char out[TIME_SPLIT_BYTES]);

/* ---- site_time.c: for `site_time` of the report. A failed write only loses these figures. ---- */
struct timed_step {
    uint64_t step;
    float seconds;
};
void site_time_add_presence(const char *run_dir, const char *site, double seconds);
/* They replace the site's steps from the first one on. start: of the ranks that have made them. */
void site_time_add_steps(const char *run_dir, const char *site, uint32_t start,
                         const struct timed_step *steps, unsigned count);
void site_time_go_back(const char *run_dir, uint64_t step); /* later steps no longer count */

/* Beside a report: a JSON object whose members are added to the lineage of report and card. */
#define REPORT_LINEAGE_FILE "lineage.json"
#define REPORT_RECOVERY_DIR "recovery" /* the second run, in the folder of the first */
/* Sets `recovery` in the report of a first run from the report of its second. */
int report_link_recovery(const char *run_dir, struct err *err);

/* What the script of an own-loop run had counted when it wrote a checkpoint. */
struct summary {
    bool have, have_ledger;
    uint64_t steps, samples, batch; /* 0: not known */
    double epochs;                  /* NAN: not known */
    bool have_loss;                 /* at the end of a run whose lines do not give it */
    double train_loss;
    bool has_nan;                                  /* in the weights of an unchanged program */
    uint64_t passes, missing, duplicated, skipped; /* skipped: read, but not in the weights */
    uint64_t finite_step;                          /* with has_nan: the last save without, or 0 */
    char sources_json[8192]; /* an array with the counts of data.sources, or empty */
};
/* script_json: of a manifest, or NULL. Returns out->have. */
bool summary_read(const char *script_json, struct summary *out);
/* Writes RUN/rounds.txt, if script_json has the record of who took part in each round. */
int report_rounds(const char *run_dir, const char *script_json, struct err *err);

/* Restarts and notices live in a book, which a later start of the same run continues. */
#define RESTARTS_LISTED_MAX 1000 /* in its list; others are only counted */
struct restarts;
struct restarts *restarts_open(const char *run_dir, bool keep_old);
void restarts_close(struct restarts *b);
/* wall_seconds of earlier starts */
double restarts_wall_before(const struct restarts *b);
/* wan.bytes_sent, likewise; false: null */
bool restarts_wan_before(const struct restarts *b, uint64_t *bytes);
uint64_t restarts_planned_before(const struct restarts *b); /* planned_steps, likewise; 0: null */
uint64_t restarts_rounds_before(const struct restarts *b);  /* wan.rounds, likewise */
uint64_t restarts_measured_from(const struct restarts *b);  /* measured_from_step, likewise */
bool restarts_added(const struct restarts *b);              /* any, since the book was opened */
void restarts_settle(struct restarts *b); /* what is lost from now on is due to no death */
void restarts_died(struct restarts *b, const char *who, uint64_t at_step, const char *cause,
                   uint64_t now_ms);
/* closes the open entries of that name */
void restarts_back(struct restarts *b, const char *who, uint64_t now_ms);
/* removes its open entries: it had only lost its connection */
void restarts_withdraw(struct restarts *b, const char *who);
/* a rollback: belongs to the newest entry */
void restarts_lost(struct restarts *b, uint64_t steps);
void restarts_lost_seconds(struct restarts *b, double seconds); /* which those steps took */
/* An unchanged program's last step is known after its death. It is back when it trains. */
void restarts_were_at(struct restarts *b, uint64_t step);
void restarts_until_step(struct restarts *b); /* only restarts_train_again times the newest entry */
void restarts_train_again(struct restarts *b, uint64_t now_ms);

uint64_t report_restart_count(const void *report_json); /* a json_t; with omitted ones */

/* the run ends while the newest entry is open: its lost steps */
void restarts_unmended(struct restarts *b, uint64_t steps);

/* ---- notices: what the user should read once ---- */
#define NOTICES_MAX 200
struct notice {
    const char *kind, *site, *text; /* site: NULL for the run as a whole */
    uint64_t step;
};
/* False: the book has one of that kind, step and text. A full book keeps its first half. Of the
 * others it drops the oldest of the most frequent kind. */
bool notices_add(struct restarts *b, const struct notice *n);
/* Records that the notices of that kind and step have stopped the run, or that its spec accepts
 * them. */
void notices_set_effect(struct restarts *b, const struct notice *n, bool is_accepted);
/* In a run with versions. A later version that raises it again gets an entry of its own. */
bool notices_add_of_version(struct restarts *b, const struct notice *n, uint32_t version);
bool notices_have(const struct restarts *b, const char *kind);
/* They no longer hold. True: there were some. */
bool notices_drop(struct restarts *b, const char *kind, uint64_t from_step);
/* What ends the notices of an unchanged program. */
struct run_state {
    uint64_t trained_step; /* which the program has made just now; else 0 */
    uint64_t copied_step;  /* of the newest checkpoint, if it has all its copies; else 0 */
    bool has_all_sites, has_nan;
    uint64_t nan_step;
    uint32_t version; /* that trains; 0: the run has none */
};
/* Marks the notices that no longer hold as `resolved`. */
void notices_resolve(struct restarts *b, const struct run_state *now);
void report_notice(FILE *f, const char *who, const struct notice *n); /* a line of events.jsonl */
/* Where the events of that directory end now. */
long notices_end(const char *run_dir);
/* Whether an event of that kind says why the run stands still or repeats work. */
bool event_is_warning(const char *kind);
/* Calls `show` with a line for the terminal for each notice and each such event from *offset on,
 * which it advances. */
void notices_follow(const char *run_dir, long *offset, void (*show)(void *arg, const char *line),
                    void *arg);

/* RUN/report.json, whole or not at all; RUN/export/result.json is merged in when it is there. */
int report_write(const char *run_dir, const struct report *r, const struct restarts *b,
                 struct err *err);

/* A text of RUN/report.json: "status", "checkpoint.path". Empty: it has none there. */
void report_text(const char *run_dir, const char *key, char *out, size_t size);
/* For a run whose coordinator ended without a word: a report that says "running", or none, gets
 * that status and error (NULL: none). One that says "completed" gets an error with that status. */
int report_close(const char *run_dir, const char *name, const char *status, const char *error,
                 struct err *err);

/* Merges a renewed RUN/export/result.json into the report of a run that is over. */
int report_renew(const char *run_dir, struct err *err);
/* Whether the training is complete, and only its export has failed. */
bool report_failed_in_export(const char *run_dir);
/* After an export that has succeeded: a run that failed only in its export is completed. */
int report_exported(const char *run_dir, struct err *err);

uint64_t report_checkpoint_step(const char *run_dir); /* 0: the report names none */
/* Writes the report of a run that is over again, with what its stores have now, and with the
 * time of the machines that were released since. */
void report_refresh(const char *run_dir);

/* ---- stores.c: what the stores of checkpoint.to have ---- */
#define REPORT_STORES_MAX 4
#define STORES_JSON_BYTES (REPORT_STORES_MAX * (size_t)1400)
struct store_status {
    char address[768], error[768]; /* error: of the last attempt, or "" */
    bool has_copy;
    uint64_t step;       /* of the newest verified copy */
    uint64_t written_ns; /* of its local manifest; a later one of that step is another checkpoint */
};
/* s NULL: the run has no such store. */
void store_status_write(const char *run_dir, unsigned index, const struct store_status *s);
bool store_status_read(const char *run_dir, unsigned index, struct store_status *out);
/* Whether the store has the checkpoint at that path of the run. */
bool store_status_counts(const struct store_status *s, const char *run_dir, const char *path,
                         uint64_t step);
/* {"stores": [...], "copies": N} for a checkpoint that so many sites have; "" without stores. */
const char *stores_json(const char *run_dir, const char *path, uint64_t step, unsigned sites,
                        bool has_doubt, char out[STORES_JSON_BYTES]);
bool stores_have_failed(const char *run_dir);
/* A completed run counts as failed from now on, until report_refresh() finds its stores whole. */
void report_upload_failed(const char *run_dir);
/* The report's status or "", but "completed" also if only the last upload has failed. */
void report_training_status(const char *run_dir, char *out, size_t size);
void stores_print(const char *run_dir, FILE *out);

/* ---- topology.json: who holds what ---- */
#define REPORT_SHARDS_MAX 32
#define REPORT_COPIES_MAX 4
struct topology { /* plain values, as struct report */
    /* shards live in the ranks: slot i is rank i of the only site */
    bool embedded;
    unsigned site_count, shard_count;
    struct {
        const char *name;
        unsigned ranks;
        uint64_t wan_sent_bytes;
    } site[REPORT_SITES_MAX];
    struct {
        unsigned copy_count;
        struct {
            unsigned site, slot;
            bool primary;
        } copy[REPORT_COPIES_MAX];
    } shard[REPORT_SHARDS_MAX];
};
int topology_write(const char *run_dir, const struct topology *t, struct err *err);
/* of an earlier topology.json; 0: none */
uint64_t topology_sent_before(const char *run_dir, const char *site);

/* ---- the run page ---- */
/* RUN/report.html from the files of the run: one file that needs nothing else. Works on a run that
 * still goes or died. ERR_NOT_FOUND: no report.json. */
int page_write(const char *run_dir, struct err *err);
/* The same while the run goes, with the answer to `status`. From any thread. */
int page_write_live(const char *run_dir, const char *status_json, struct err *err);
/* Only if the run has that file, which would else describe an earlier end. */
void page_renew(const char *run_dir);
/* Keeps in RUN/state what page_write and metrics_sums need of the lines so far. They read only the
 * lines that follow. */
void page_keep_up(const char *run_dir);

/* Lines, flushed one by one. */
void report_event(FILE *f, const char *kind, const char *who, uint64_t step, const char *text);

/* ---- anomalies: a value far above what was usual just now. Pure ---- */
#define ANOMALY_WINDOW 64
enum anomaly_kind { ANOMALY_LOSS, ANOMALY_STEP_SECONDS, ANOMALY_KINDS };
struct anomaly_series {
    double window[ANOMALY_WINDOW];
    unsigned count, next, high_in_a_row, quiet;
};
struct anomaly {
    struct anomaly_series series[ANOMALY_KINDS];
}; /* zeroed: nothing seen yet */
struct anomaly_seen {
    double value, median, z;
};
/* One step's value; it joins the window in every case. True: alarming, and none of this kind was
 * reported in the last steps. Not finite: left out. */
bool anomaly_see(struct anomaly *a, enum anomaly_kind kind, double value, struct anomaly_seen *out);
/* what comes next is not comparable: a rollback, a resume */
void anomaly_forget(struct anomaly *a);

/* ---- metrics.jsonl: one line a step ---- */
/* where a step's time went: computing, sums inside a site, between sites, waiting for data,
 * checkpoint */
enum { METRIC_PARTS = 5 };
extern const char *const metric_part_name[METRIC_PARTS];
struct metric {                    /* NAN: not measured, null in the file */
    uint64_t step, epoch, samples; /* step, epoch: from 1 */
    uint64_t round;                /* with local steps, from 1: it ended with `step`; else 0 */
    double loss, lr, accuracy;     /* accuracy: of this step's samples */
    double seconds;                /* since the start of the run */
    /* seconds: mean over ranks, and the slowest rank's */
    double part[METRIC_PARTS], part_max[METRIC_PARTS];
};
/* What the trainer measured itself, by name. It stands in an object of its own, "values", so a name
 * may be that of a key of ours. Names have letters in UTF-8, digits and "_./-" only. */
#define METRIC_VALUES_MAX 72
#define METRIC_NAME_BYTES 64
struct metric_values {
    unsigned count;
    struct {
        char name[METRIC_NAME_BYTES];
        double value;
    } at[METRIC_VALUES_MAX];
    bool has_dropped; /* a name found no room */
};
#define METRIC_LINE_BYTES 8192 /* the longest line, with its end */
/* values: NULL or none: the line has none */
void report_metric(FILE *f, const struct metric *m, const struct metric_values *values);
/* an event; text: what it says */
void report_anomaly(FILE *f, uint64_t step, enum anomaly_kind kind, const struct anomaly_seen *seen,
                    char text[200]);
bool metric_read(const char *line, struct metric *m); /* false: no whole line of metrics.jsonl */
void metric_read_values(const char *line, struct metric_values *out);
/* If all places are taken, only a name of Viaduct's gets one: it may be the loss. */
void metric_values_put(struct metric_values *of, const char *name, double value);
/* each name's newer value, in the place that it has */
void metric_values_renew(struct metric_values *of, const struct metric_values *newer);

/* ---- RUN/metrics.jsonl as a whole. None of these takes longer for a longer file. ---- */
bool metrics_newest(const char *run_dir, struct metric *out); /* false: it has no line */
bool metrics_oldest(const char *run_dir, struct metric *out); /* likewise */
/* Where the last whole line of that step or an earlier one ends. Without one: 0, and last->step is
 * 0. -1: it cannot be read. values may be NULL. */
long metrics_find(FILE *f, uint64_t step, struct metric *last, struct metric_values *values);
/* Removes all that follows this line, durably. */
int metrics_cut(const char *run_dir, uint64_t step, struct metric *last,
                struct metric_values *values, struct err *err);
struct metric_sums {
    uint64_t samples;
    uint64_t epoch;          /* the newest, */
    double loss_sum, weight; /* and its losses, each by its samples */
};
void metric_sums_add(struct metric_sums *sums, const struct metric *m);
struct metric_sums metrics_sums(const char *run_dir);

/* ---- kept_loss.c. It reads all metrics and events. ---- */
#define EVENT_STEPS_REPEATED "steps repeated" /* cancels the notices of later steps before it */
/* False: no step of the newest epoch was undone, and *mean stays. NAN: all were.
 * round_steps: the most from the start of a round to its merge. */
bool metrics_kept_loss(const char *run_dir, uint64_t round_steps, double *mean);

/* ---- TensorBoard: RUN/tb ---- */
struct tb;
/* Removes the steps after `step` from our files in `dir`, and opens one for those that follow.
 * *newest: the last step that stays; 0: none. */
int tb_open(const char *dir, uint64_t step, uint64_t *newest, struct tb **out, struct err *err);
/* The same for RUN/tb, which also gets the lines of metrics.jsonl that it lacks. step: of the last
 * line; wall_at_zero: seconds since 1970 of the run's second 0. */
int tb_follow(const char *run_dir, uint64_t step, double wall_at_zero, struct tb **out,
              struct err *err);
void tb_line(struct tb *t, const struct metric *m,
             const struct metric_values *values); /* the next */
void tb_close(struct tb *t);
/* wall: seconds since 1970; values: NULL or none, else as "values/NAME" */
void tb_step(struct tb *t, const struct metric *m, const struct metric_values *values, double wall,
             double samples_per_second);
bool tb_flush(struct tb *t); /* false: the disk did not take it */

/* ---- what a scraper reads ---- */
enum scrape_role {
    SCRAPE_COORDINATOR,
    SCRAPE_AGENT,
    SCRAPE_WORKER,
    SCRAPE_PS,
    SCRAPE_EXPORT,
    SCRAPE_SLURM,
    SCRAPE_ROLES
};
extern const char *const scrape_role_name[SCRAPE_ROLES];
enum { SCRAPE_PHASES = 6, SCRAPE_TRAINING = 2, SCRAPE_BUCKETS = 14 };
enum scrape_timing { TIMING_STEP, TIMING_LOG, SCRAPE_TIMINGS };
/* kept by who runs: counters count from its own start; NAN: not known, so no sample */
struct scrape {
    const char *run, *job, *site[REPORT_SITES_MAX];
    unsigned site_count;
    double one; /* of the info lines */
    /* 1 of the one that it is in */
    double phase[SCRAPE_PHASES], training[SCRAPE_TRAINING];
    double step, steps_planned, epoch, epochs_planned, loss, accuracy, lr;
    double steps, samples, part[METRIC_PARTS], part_max[METRIC_PARTS]; /* counters */
    double waited_for[REPORT_SITES_MAX];                               /* likewise */
    double ranks[REPORT_SITES_MAX], ranks_wanted[REPORT_SITES_MAX], shards[REPORT_SITES_MAX],
        shards_wanted[REPORT_SITES_MAX], lanes[REPORT_SITES_MAX];
    double site_up[REPORT_SITES_MAX], wan_sent[REPORT_SITES_MAX], durable[REPORT_SITES_MAX];
    double round, local_step[REPORT_SITES_MAX], waiting[REPORT_SITES_MAX];
    double view, generation, log_waits, rollbacks, lost_steps, restarts[SCRAPE_ROLES],
        anomalies[ANOMALY_KINDS];
    double checkpoint_step, checkpoint_time, checkpoint_every, checkpoint_replicas, start_time;
    double checkpoint_every_s;
    unsigned store_count;
    struct store_status store[REPORT_STORES_MAX];
    double store_up[REPORT_STORES_MAX], store_step[REPORT_STORES_MAX], stored[REPORT_STORES_MAX];
    struct metric_values own;
    struct {
        uint64_t count[SCRAPE_BUCKETS + 1];
        double sum;
    } timing[SCRAPE_TIMINGS];
};
void scrape_time(struct scrape *s, enum scrape_timing of, double seconds);
/* Prometheus' text format 0.0.4, or OpenMetrics 1.0.0. Bytes written; 0: no room. */
size_t scrape_write(const struct scrape *s, bool openmetrics, char *out, size_t size);
/* of all starts of the run; who is "ROLE" or "ROLE site/index" */
double restarts_count(const struct restarts *b, const char *role);

#endif
