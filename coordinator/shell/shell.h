/* The inside of the coordinator's process: main.c (start, end), shell.c (the core's actions),
 * shell_links.c (links and messages in), shell_join.c (who joins), shell_report.c (what people are
 * told), shell_metrics.c (what is written of each step), shell_scrape.c (what Prometheus reads),
 * history.c (what the log says, as manifests, metrics and the ledger need it), values.c (what
 * trainers measured), busy.c (how long sites compute), steps.c and shell_own.c (metrics and
 * checkpoints of own-loop runs; notices). One loop's thread does all of it. */
#ifndef VIADUCT_COORDINATOR_SHELL_H
#define VIADUCT_COORDINATOR_SHELL_H

#include "lib/base/base.h"
#include "lib/base/training/declaration.h"
#include "ckpt/ckpt.h"
#include "coordinator/coordinator.h"
#include "coordinator/log/log.h"
#include "coordinator/core/rank_set.h"
#include "coordinator/program.h"
#include "coordinator/times.h"
#include "jobs/jobs.h"
#include "lib/net/net.h"
#include "lib/report/report.h"

/* ---- history: the committed rounds of the present generation's line ---- */
/* Only the newest rounds are in memory: as many as the log has after its digest. */
enum { FOLD_ENTRIES = 1024, HISTORY_ROUNDS = 2 * FOLD_ENTRIES };
enum { HISTORY_MARKS = 1024 }; /* more than checkpoint.keep can be */
enum { HISTORY_GENERATIONS = 1024 };
/* What the manifest of a version needs, and a rollback to it. */
struct mark {
    uint64_t version;
    uint32_t view;
    struct ckpt_past past; /* of a trainer's own optimizer */
    /* the newest pass of phase train, so far */
    uint32_t pass;
    double loss_sum, weight;
};
struct past {
    uint64_t first, samples, correct;
    uint32_t pass, count;
    float lr;
    bool checkpoint;                              /* this round's version is written aside */
    uint16_t told;                                /* ranks that told their times */
    float part[TIME_PARTS], part_max[TIME_PARTS]; /* seconds: mean, largest; -1: not told */
    /* weight: what the loss is a mean over, samples if the trainer gives none; 0: the step was
     * skipped, and its loss is not finite */
    double loss_sum, weight, seconds;
    struct mark mark; /* of the version that it makes */
};
/* Each record must begin where the one before it ended. Positions count through all passes. */
struct sample_count {
    bool known;         /* a record was counted since the generation began */
    uint64_t from, end; /* of the newest samples without a gap */
    uint64_t missing, duplicated;
    uint64_t first_fault; /* round */
};
struct history {
    struct past *ring; /* rounds [first, count); history_round finds them */
    uint64_t first, count;
    uint32_t generation;  /* of the newest view; 0: none yet */
    struct msg_plan plan; /* the newest that knows the data; layout_hash 0: none */
    struct pace pace;     /* of that plan, or of the checkpoint of this start */
    struct ledger ledger;
    uint32_t uneven_epochs; /* as the records show them, also those of earlier starts */
    struct sample_count samples;
    struct mark now, mark[HISTORY_MARKS]; /* of `count`; of checkpoints, oldest first */
    unsigned mark_count;
    uint64_t loss_from; /* the loss of `now` lacks the rounds of its pass below this; 0: none */
    /* decided checkpoints of this line with their log positions, newest last */
    struct {
        uint64_t step, position;
        uint32_t generation;
    } checkpoint[CORE_CHECKPOINTS_KEPT];
    unsigned checkpoint_count;
    /* generations that void what older ones made above their base; the bases rise */
    struct {
        uint32_t number;
        uint64_t base;
    } began[HISTORY_GENERATIONS];
    unsigned began_count;
    bool counts_correct; /* the trainer says how many samples were right */
    /* An own-loop run keeps no rounds here: only its committed step, which every version stands
     * for, and the number of its exchanges. */
    bool own;
    uint64_t own_step, own_rounds;
};
/* NULL: not committed, too old, or of another log. */
static inline struct past *history_round(const struct history *h, uint64_t round)
{
    return round >= h->first && round < h->count ? &h->ring[round % HISTORY_ROUNDS] : NULL;
}
/* Whether the run went back below that checkpoint later; *base: to which version. */
bool history_annuls(const struct history *h, uint32_t generation, uint64_t step, uint64_t *base);
/* digest_history.c: its part of a digest. It is read into a history that has seen no entry. */
void digest_history(struct codec *c, struct history *h);
/* Of the last step of a round, from 1. */
uint32_t history_epoch(const struct history *h, const struct past *p);
void history_free(struct history *h);
/* Every entry of the log in order, when it is replayed and when it is written. seconds: of a
 * commit, since the start of the run. */
void history_entry(struct history *h, const struct log_entry *e, double seconds);
void history_begin_at(struct history *h, uint64_t base);
/* How many steps made a version: people are told these, and events, reports and metrics have them.
 * Folders of checkpoints are named by the version. */
uint64_t history_steps(const struct history *h, uint64_t version);
void history_ledger(const struct history *h, const struct msg_plan *plan, struct report *out);
/* of phase train, sample mean; NAN: none */
double history_last_pass_loss(const struct history *h);
uint64_t history_samples(const struct history *h, const struct msg_plan *plan);
/* One process's times of a round; those of a round that is not in here are left out. */
void history_times(struct history *h, const struct step_times *t);
/* The round's line of metrics.jsonl; false: the log does not tell of it. */
bool history_metric(const struct history *h, uint64_t round, struct metric *out);
/* The manifest of a decided checkpoint: a pure function of what was logged. *text: malloc. */
struct manifest_source {
    const struct history *history;
    const struct msg_plan *plan;
    const struct declaration *declaration;
    const char *spec_yaml, *job_id;
};
int history_manifest(const struct manifest_source *from, const struct checkpoint_entry *e,
                     char **text, size_t *size, struct err *err);

/* ---- values.c: what trainers measured themselves ---- */
struct value_kept {
    struct process_id who;
    struct given_value given;
    uint64_t number; /* in the order of arrival */
};
struct value_book { /* zeroed: empty */
    struct value_kept *value;
    unsigned count, room;
    unsigned ranks; /* of the run; many get more room */
    uint64_t taken;
    bool mixed; /* else sorted by round, name, site and rank, with one value for each */
};
void values_take(struct value_book *b, struct process_id who, const struct given_value *given);
/* The round's line is written now: its values, and no more of that round or older ones. */
void values_close(struct value_book *b, uint64_t round, struct metric_values *out);
/* Likewise for a line of several rounds: the newest value of each name. */
void values_close_all(struct value_book *b, uint64_t round, struct metric_values *out);
void values_forget(struct value_book *b); /* a rollback: those rounds come again */
void values_forget_above(struct value_book *b, uint64_t round);
void values_free(struct value_book *b);

/* ---- steps.c: lines of an own-loop run ---- */
enum { STEPS_DUE = 256 };
struct due_line { /* waits for the values of its step */
    struct metric metric;
    uint64_t at_ms;
};
struct steps {     /* zeroed: none yet */
    uint64_t step; /* of the newest line, or where the sites have gone back to */
    bool known;    /* a record has said so */
    uint64_t base; /* of the checkpoint of this start: reaching it is no step */
    struct due_line due[STEPS_DUE];
    unsigned first, count;
    struct metric newest, written; /* step 0: none */
    uint64_t step_before;          /* of the line before the one that a record has just made */
    struct metric_sums sums;       /* of the written lines */
    bool is_unbroken;              /* no meeting since the newest line, so nothing is told twice */
    uint64_t skipped_samples;      /* told since the newest line, without a step */
};
/* By how many steps the record moves. Forwards: a line is due, and of more than STEPS_DUE the
 * oldest is dropped. Backwards: the file must be cut. */
int64_t steps_record(struct steps *st, const struct record *r, double seconds, uint64_t now_ms);
void steps_move_to(struct steps *st, uint64_t step);      /* no line above it is due any more */
const struct due_line *steps_due(const struct steps *st); /* the oldest; NULL: none */
void steps_next(struct steps *st);
void steps_written(struct steps *st, const struct metric *m);
uint64_t steps_samples(const struct steps *st);
/* Removes the lines above the step and a torn one. newest: the values of the last that stays. */
int steps_cut(struct steps *st, const char *run_dir, struct metric_values *newest, struct err *err);

/* ---- busy.c: how long sites compute ---- */
#define BUSY_MS 10000
struct busy { /* zeroed: nothing measured */
    uint32_t view;
    uint64_t since_ms;
    struct busy_rank {
        double seconds;
        uint64_t steps;
        bool known; /* it told before in this view */
    } rank[SITES_LIMIT][LANES_MAX];
    uint32_t before_us[SITES_LIMIT];
    bool again; /* before_us is known */
};
/* A rank computed for so long, in so many steps. What came before a new view is forgotten. */
void busy_take(struct busy *b, const struct view *v, uint64_t now_ms, struct process_id who,
               uint64_t steps, double seconds);
/* True every BUSY_MS, from the second time on: microseconds per step, for core_on_busy. */
bool busy_whole(struct busy *b, const struct view *v, uint64_t now_ms,
                uint32_t busy_us[SITES_LIMIT]);

/* ---- the process ---- */
enum {
    MEMBERS_LEAST = 512, /* places; see shell_places */
    MEMBERS_MAX = MEMBERS_LEAST + SITES_LIMIT * (RANKS_LIMIT + NODES_LIMIT),
    MEMBER_HINTS = 1 << 16,
};
/* left: in good order, its link may last a moment longer; brings: ranks, an agent of a visiting
 * site (MSG_BRINGS) */
/* number: links are counted as they open */
struct member {
    struct link *link;
    bool joined, left;
    bool has_version; /* an agent that has named the run's version */
    bool must_renew;  /* its certificate has expired */
    struct process_id who;
    uint16_t brings;
    struct msg_mirror mirror; /* the newest that it was sent */
    uint64_t saved_step;      /* likewise */
    uint64_t number;
};
struct slot_address {
    uint32_t instance;
    char address_unix[ADDRESS_LIMIT], address_tls[ADDRESS_LIMIT];
};
struct rank_address {
    uint32_t instance;
    uint16_t host;
    char address_tls[ADDRESS_LIMIT];
};

struct shell {
    struct loop *loop;
    struct log log;
    struct rundir run;
    struct job job;
    struct identity *identity;
    struct kept_token *kept_tokens; /* a list */
    struct msg_hello hello;
    /* listen_tls: NULL until the front door it stands behind is there */
    struct listener *listen_tls, *listen_unix;
    /* where other hosts reach this one; NULL: as listen says */
    const char *host;
    struct timer *door_timer;
    struct core_config config;
    struct core *core; /* NULL: the start failed before it */
    struct core_out *out;
    struct decision_log *db;
    /* entries that no sync covers, neither a finished one nor the one under way */
    unsigned unsynced;
    uint64_t log_end; /* position after the newest entry */
    uint64_t folded;  /* position of the digest, or where the last attempt would have put it */
    struct work_thread *syncer;
    struct {
        bool running;
        uint64_t below, began_ns;
        int rc;
        struct err err;
    } sync;
    struct member member[MEMBERS_MAX];
    unsigned member_end; /* no place from here on was ever taken */
    /* shell_members.c, by a hash: where the last search ended */
    uint16_t place_of_link[MEMBER_HINTS], place_of_process[MEMBER_HINTS];
    unsigned pulses; /* links with FEATURE_PULSE; they take no place among the members */
    uint64_t links;  /* that ever opened */
    struct {
        bool waits;             /* for a sign of life from the site */
        bool is_known;          /* else only the stored lists show whether it waits */
        bool is_own;            /* the site itself has asked for it */
        bool hands_over;        /* it was let in again, because the run needed its checkpoint */
        uint64_t back_until_ms; /* the first node of the drained visit has just dialled again */
    } drain[SITES_LIMIT];
    struct returns returns; /* as the run directory has them */
    struct log_few refused, strangers;
    struct {
        struct process_id one, other;
        uint64_t at_ms;
        char text[24];
    } silent[16]; /* events of dead connections, and how each begins */
    unsigned next_silent;
    struct slot_address address[SLOTS_LIMIT]; /* outlives a broken link: peers still dial it */
    struct rank_address rank[SITES_LIMIT][LANES_MAX]; /* likewise */
    void *declaration_bytes;                          /* as it came; NULL: no rank has joined yet */
    size_t declaration_size;
    struct declaration declaration;
    char declared_by[120];
    /* the start before this one, when somebody knows why; who NULL: nobody */
    struct {
        const char *who, *cause;
        uint64_t ago_ms, lost_steps;
    } ended;
    /* fresh: nothing of an earlier start lives; also when a fresh start died before its first
     * view */
    bool restarted, fresh;
    struct rank_set was_lost[SITES_LIMIT]; /* nodes: the link of their agent broke */
    bool exported;                         /* told */
    /* ranks of the newest gang that ever joined */
    struct {
        uint32_t incarnation;
        struct rank_set ranks;
    } joined[SITES_LIMIT];
    struct process_id exited; /* being told to the core: whose death it is */
    bool scripted;            /* the ranks run a script of the user */
    /* the last words of a script that ended before the first step of this start */
    char early_end[TEXT_LIMIT];
    uint32_t first_incarnation; /* of this start's ranks; 0 if this coordinator did not begin it */
    struct {
        char *shared; /* the payload of MSG_ACCESS; NULL: no site has lost a key */
        size_t shared_size;
        int64_t renewed_s;
        struct log_few failures;
        struct caller *callers; /* shell_people.c */
    } access;
    struct history history;
    FILE *events;
    /* each the business of its own file alone */
    struct shell_metrics *metrics;
    struct shell_scrape *scrape;
    struct shell_report *report;
    struct shell_page *page;
    struct shell_versions *versions; /* NULL: the run has none */
    struct shell_output *output;     /* NULL until a joined site's agent has come */
    struct shell_fetch *fetch;       /* NULL until a hub fetches */
    /* What the checkpoint of this start was trained on, for ranks that find no declaration in the
     * log. samples 0: there is none. */
    struct {
        uint64_t samples, layout_hash, elems;
        char data_sha256[SHA256_HEX], optimizer[32];
    } base;
    /* the newest durable checkpoint; path: of one copy, below the run directory */
    struct {
        bool have;
        uint64_t step, sites; /* sites: bit set */
        char path[256];
        struct summary summary; /* own loop: from its manifest */
        double heard_s;         /* own loop: since 1970; 0: before this process began */
    } saved;
    /* own loop: the newest event `checkpoint` */
    struct {
        uint64_t step;
        uint32_t generation;
        int sites;
    } told_saved;
    char kernels[64]; /* instruction sets that ranks have computed with, as in struct report */
    struct restarts *restarts;
    struct {
        struct process_id who;
        char text[WAITS_FOR_BYTES];
    } waits_for[SITES_LIMIT]; /* see NOTICE_WAITS_FOR */
    struct alarms alarms;
    struct presence {
        uint64_t at_ms;
        struct site_presence {
            bool is_there, has_told;
            uint32_t start;     /* of the ranks that have last told the time of a step */
            uint64_t silent_ms; /* since then */
        } site[SITES_LIMIT];
    } presence;
    char last_wait[TEXT_LIMIT], last_death[TEXT_LIMIT]; /* the newest events, for `status` */
    char error[TEXT_LIMIT];
    int error_code; /* enum err_code of it */
    /* last sent */
    struct {
        uint64_t step;
        uint32_t generation;
        char sha256[SHA256_HEX];
    } manifest;
    uint64_t started_ms;
    double seconds_before; /* of earlier starts */
    int exit_code, failed_code;
    uint8_t end_why; /* enum stop_why, once the core is done */
    /* superseded: another coordinator leads, the files are its own */
    bool stop_asked, ending, superseded;
};

/* shell.c */
struct shell *shell_new(void);
/* but for the loop and the decision log, which are closed before */
void shell_free(struct shell *s);
void shell_run(struct shell *s);
/* shell_returns.c */
void shell_read_returns(struct shell *s); /* into the core's settings */
void shell_keep_returns(struct shell *s); /* executes s->out */
/* a checkpoint, then the end; also by the next coordinator, should this one die */
void shell_stop_asked(struct shell *s, const char *who);
void shell_end(struct shell *s, int code, uint64_t after_ms);
/* what the report says, and last words */
void shell_error(struct shell *s, int code, const char *text);
void shell_tick(void *shell);
void shell_sync(void *shell);
bool shell_same(struct process_id a, struct process_id b);
/* Equal for all launches of a process. */
static inline uint32_t shell_process_key(struct process_id who)
{
    return (uint32_t)who.role << 24 | (uint32_t)who.site << 16 | who.index;
}
/* shell_members.c; NULL: none */
struct member *shell_member(struct shell *s, struct process_id who); /* that has joined */
struct member *shell_member_of(struct shell *s, const struct link *link);
unsigned shell_places(const struct shell *s);       /* how many links this run may have */
int shell_replay(struct shell *s, struct err *err); /* shell_replay.c */
/* shell_fold.c: the log stays short, so a start takes the same time after any number of steps */
void shell_fold(struct shell *s); /* if it is time */
/* Reads the blob of a LOG_DIGEST. core may be NULL; *declaration points into the blob. */
int digest_read(struct bytes blob, struct history *h, struct core *core, struct bytes *declaration,
                struct err *err);
/* What the log says, into a zeroed history. */
int history_replay(struct decision_log *db, struct history *h, struct err *err);
/* shell_metrics.c: metrics.jsonl, TensorBoard, anomalies; a round's line waits a moment for the
 * times that ranks tell of it */
struct shell_metrics *shell_metrics_new(void);
void shell_metrics_free(struct shell_metrics *m);
/* At a start and at a rollback: cuts void steps, and adds those that only the log has. */
int shell_metrics_cut(struct shell *s, struct err *err);
void shell_forget_skips(struct shell *s, uint64_t after_step); /* the run has gone back to it */
void shell_metrics_sync(struct shell *s);                      /* the lines so far are on disk */
void shell_metrics_committed(struct shell *s, uint64_t round);
/* own loop: a record from the log; a new one, which returns by how many steps it moves */
void shell_metrics_replayed(struct shell *s, const struct record *r);
int64_t shell_metrics_step(struct shell *s, const struct record *r);
void shell_metrics_go_back(struct shell *s, uint64_t step); /* own loop: later lines are void */
uint64_t shell_measured_from(const struct shell *s);        /* as in struct report */
/* Whether the state of the newest meeting has this step, while no line had it. */
bool shell_metrics_lacked(const struct shell *s, uint64_t step);
const struct steps *shell_metrics_steps(const struct shell *s);
const struct time_book *shell_metrics_time_book(const struct shell *s);
uint64_t shell_planned_steps(const struct shell *s); /* 0: not known */
void shell_metrics_times(struct shell *s, struct process_id who, const struct msg_times *m);
void shell_metrics_values(struct shell *s, struct process_id who, const struct msg_values *m);
/* the lines that need not wait any longer; all: every one */
void shell_metrics_write(struct shell *s, bool all);
/* shell_scrape.c: metrics for Prometheus, at coordinator.metrics. Whatever goes wrong with them,
 * the run goes on */
struct shell_scrape *shell_scrape_new(void);
void shell_scrape_free(struct shell_scrape *c);
void shell_scrape_open(struct shell *s);
void shell_scrape_committed(struct shell *s, const struct record *r);
/* own loop; seconds: of each, NAN: not known */
void shell_scrape_steps(struct shell *s, uint64_t steps, uint64_t samples, double seconds);
void shell_scrape_lost(struct shell *s, uint64_t steps);
void shell_scrape_rolled_back(struct shell *s, uint64_t lost_steps);
void shell_scrape_synced(struct shell *s, uint64_t since_ns); /* the log, which took that long */
void shell_scrape_anomaly(struct shell *s, enum anomaly_kind kind);
/* what a line of metrics.jsonl says */
void shell_scrape_metric(struct shell *s, const struct metric *m,
                         const struct metric_values *values);
/* RUN/metrics.prom; where they were is forgotten, unless the run failed */
void shell_scrape_end(struct shell *s, const char *status);
const char *shell_scrape_url(const struct shell *s, char out[ADDRESS_BYTES]); /* NULL: none */
/* shell_links.c */
extern const struct link_ops shell_link_ops;
void shell_refuse(struct shell *s, struct link *link, const char *what); /* closes it */
bool shell_visits(const struct shell *s, unsigned site);
/* A process that a newer one has replaced may still speak, but not end the job, nor take its
 * successor's place. */
bool shell_is_current(const struct shell *s, struct process_id who);
/* A site that visits is sent away instead. */
void shell_fail_job(struct shell *s, struct process_id who, int code, int exit_code,
                    const char *text);
/* person: as events and the audit log name them; NULL: the site's own agent drains */
void shell_drain(struct shell *s, const struct msg_drain *m, const char *person);
void shell_stop_by(struct shell *s, const char *person);
/* shell_access.c */
int shell_access_open(struct shell *s, struct err *err); /* before the loop runs */
void shell_access_look(struct shell *s);                 /* reads the list again, and acts on it */
void shell_access_tell(struct shell *s, const struct member *to);
void shell_deny(struct shell *s, struct link *link, const struct err *why); /* sends MSG_FAILED */
bool shell_renew(struct shell *s, struct link *link, const struct msg_renew *m,
                 struct bytes request);
/* The token stays unused. ERR_CONFLICT: the token is good, but that key was revoked. */
int shell_sign_for_token(struct shell *s, const struct msg_enrol *m, struct bytes request,
                         struct pem *out, struct key_facts *key, struct err *err);
/* shell_people.c */
/* For `viaduct status` on a host that shares the run directory, and cannot ask. */
void shell_people_leave_status(const struct shell *s, bool running);
void shell_people_take(struct shell *s, struct link *link);
void shell_people_end(struct shell *s, const char *status); /* after the loop has stopped */
/* shell_join.c */
/* true: the core has something to do */
bool shell_join(struct shell *s, struct member *me, const struct msg_join *m,
                const uint8_t *payload, size_t size);
/* Once all ranks of a site's present launch have joined, each is told where the others are; one
 * that joins again over a new link is told again. */
void shell_tell_gang(struct shell *s, struct process_id joined);
void shell_size_deadlines(struct shell *s); /* tells the core how large the model is, if known */

/* shell_base.c: into config.checkpoint; none is no error, damaged ones alone are */
/* its index in the spec; site_count: none of that name */
unsigned shell_site(const struct shell *s, const char *name);
int shell_find_base(struct shell *s, struct err *err);
/* after a replay: the report names the newest checkpoint that is published, as it did before */
void shell_find_published(struct shell *s);
/* then: `base`, if the coordinator before this one died before a rank had joined */
int shell_recall_base(struct shell *s, struct err *err);

/* shell_mirror.c: for a takeover */
void shell_mirror(struct shell *s);
uint64_t shell_stored_step(const struct shell *s); /* the newest with all its sites; 0: none */
/* Tells agents the step below which their site must not begin without asking the stores. */
void shell_tell_saved(struct shell *s, bool also_unchanged);
const char *shell_hear_mirror(struct shell *s, const struct member *me, const struct msg_mirror *m);
/* Keeps PODS_JOINED_FILE. joined: else that member was told to end. */
void shell_note_pods(struct shell *s, const struct member *m, bool joined);
void shell_keep_takeover(struct shell *s); /* after core_takeover has changed */

/* shell_hub.c: a hub fetches the last checkpoint, and begins where its log says */
void shell_hub_tick(struct shell *s);
/* NULL, or what is wrong with the message */
const char *shell_hub_piece(struct shell *s, const struct member *from, const struct msg_piece *m,
                            struct bytes data);
void shell_hub_close(struct shell *s); /* before the loop is freed */
int shell_hub_check_log(const struct shell *s, bool damaged, struct err *err);
void shell_hub_find_base(struct shell *s); /* after the replay */

/* shell_own.c */
/* The file that a site waits for, or "". */
const char *shell_waits_for(const struct shell *s, unsigned site);
/* Why the copies of a program's folder do not count as verified, or NULL. */
const char *shell_checkpoint_doubt(const struct shell *s);
void shell_notice(struct shell *s, struct process_id from, const struct msg_notice *m);
/* For `status`, and for the terminal of a visitor whose process died. */
void shell_tell_cause(struct shell *s, const struct core_action *a, const char *who);
/* False: the notice is no set of facts (facts.h), and is for people. */
bool shell_facts(struct shell *s, struct process_id from, const struct msg_notice *m);
/* Names each joined site whose copy of the script differs from the files on this machine. */
void shell_check_scripts(struct shell *s);
/* Keys of the spec that the program of this rank does not follow. */
void shell_tell_unused(struct shell *s, const struct msg_join *m);
void shell_own_event(struct shell *s, const struct core_action *a); /* some are notices, too */
void shell_set_waits(struct shell *s); /* config.wait_ms and source_sites */
/* When `saved` became durable, since 1970; NAN: not known. */
double shell_saved_time_s(const struct shell *s);
const struct program *shell_program(const struct shell *s);
void shell_own_checkpoint(struct shell *s); /* `saved`, from the core */
uint64_t shell_saved_step(const struct shell *s);

/* shell_counts.c */
/* Into saved.summary, for a checkpoint that only the sites of a hub have. */
void shell_recall_summary(struct shell *s);
void shell_hear_summary(struct shell *s, struct process_id who, const struct msg_saved *m);
void shell_fill_own(const struct shell *s, struct report *r);
void shell_check_lines(struct shell *s);
void shell_tell_partial_loss(struct shell *s, bool has_final_loss);

/* shell_report.c */
/* "worker onprem/0" */
void shell_who(const struct shell *s, struct process_id who, char out[120]);
void shell_event(struct shell *s, const char *kind, const char *who, uint64_t version,
                 const char *fmt, ...) __attribute__((format(printf, 5, 6)));
/* own loop: about another step than the committed one */
void shell_event_at(struct shell *s, const char *kind, const char *who, uint64_t step,
                    const char *text);
struct shell_report *shell_report_new(void);
void shell_report_free(struct shell_report *r);
void shell_report_open(struct shell *s); /* what earlier starts told */
void shell_report_committed(struct shell *s, const struct record *r);
bool shell_has_committed(const struct shell *s); /* a round, in this start */
/* The newest value of each process; the sum is over all that ever were. */
void shell_wan_heard(struct shell *s, struct process_id who, uint64_t sent_bytes);
/* shell_needs.c: before the answer that brings the site a version */
int shell_send_needs(const struct shell *s, struct link *link, struct err *err);
/* shell_site_time.c */
void shell_note_presence(struct shell *s, bool is_due);
void shell_note_steps(struct shell *s, struct process_id who, const struct msg_times *m);

void shell_sample(struct shell *s); /* for rates; on every tick */
/* connected ranks; shards it should have, and those connected */
struct site_up {
    unsigned ranks, shards, shards_up;
};
struct site_up shell_site_up(const struct shell *s, unsigned site);
/* bytes, since each process was first heard; NAN: none that trains was */
double shell_wan_sent(const struct shell *s, unsigned site);
const char *shell_outcome(const struct shell *s); /* running, completed, stopped, failed */
/* One JSON object. */
size_t shell_status(const struct shell *s, bool for_agent, char *out, size_t size);
void shell_report_soon(struct shell *s); /* with the next tick */
void shell_report_due(struct shell *s);  /* on every tick */

/* ---- shell_page.c: of an unchanged program ---- */
void shell_page_renew(struct shell *s); /* every few seconds, and it does not wait */
void shell_page_close(struct shell *s); /* waits for the page that is being written */
void shell_resolve_notices(struct shell *s, bool has_stepped);
/* report.json and topology.json; the run page too unless it is running */
void shell_report(struct shell *s, const char *status);

/* ---- shell_audit.c ---- */
void shell_audit_join(struct shell *s, const struct member *me);
void shell_audit_enrolled(struct shell *s, const char *site, const char *key);
void shell_audit_stop(struct shell *s, const char *cause);

#endif
