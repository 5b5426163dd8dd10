/* The inside of the coordinator's core: core.c (events, beginning), core_end.c (end), core_moves.c
 * (states), core_view.c (membership), core_visit.c (sites that come and go), core_speed.c (lanes of
 * slower sites), core_silence.c (whom a round waits for), core_deaths.c (deaths without progress),
 * core_rounds.c (commits), core_record.c (what a commit says), core_ckpt.c (checkpoints until
 * they are decided), core_copies.c (their copies). */
#ifndef VIADUCT_COORDINATOR_CORE_PRIVATE_H
#define VIADUCT_COORDINATOR_CORE_PRIVATE_H

#include "lib/base/training/layout.h"
#include "lib/base/training/magnitude.h"
#include "coordinator/core/core.h"
#include "coordinator/core/core_hub.h"
#include "coordinator/core/core_own.h"
#include "coordinator/core/rank_set.h"
#include "coordinator/core/rules.h"

enum {
    RING_ROUNDS = 64,
    /* So one report always carries every record that a shorter log may lack, and at least one more:
     * with three copies a new primary that lags learns a record from another copy, but not how far
     * the log is synced. */
    UNSYNCED_LIMIT = RECORDS_LIMIT - 4,
    OPEN_LIMIT = 4, /* checkpoints whose parts are coming in */
    DECIDED_LIMIT = CORE_CHECKPOINTS_KEPT,
    ROLLBACK_DEPTH = 8, /* of these, a rollback looks at so many */
    BASES_LIMIT = 32,   /* remembered rollbacks */
    /* of a gang, or rollbacks, without progress between them */
    RELAUNCH_LIMIT = 3,
    /* checkpoints that deaths interrupted, and no durable one between them */
    CKPT_DEATH_LIMIT = 3,
    SLOT_RELAUNCH_LIMIT = 5,
    EXPORT_LIMIT = 3,
    /* in a row: by then any loss scale has become small enough */
    SKIPS_LIMIT = 60,
    PART_WAIT_MS = 5000, /* for another site's parts, once one site has all */
    LEAVE_WAIT_MS = 5000,
    /* a copy that was asked to save may have been asked in an older view, or over a link that
     * broke */
    SAVE_AGAIN_MS = 1000,
    LANES_WAIT_MS = 1000, /* for a commit, with which lanes change best */
    /* steps that a visitor's link makes longer than this leave it without copies */
    COPY_ROUND_MS = 1000,
    /* between two ticks: this process was stopped or starved */
    ASLEEP_MS = 1000,
    /* A silent process is waited for as long as 1 Gbit/s would take to fill its replicas again. But
     * after a minute without a coordinator its processes end by themselves. */
    REFILL_BYTES_PER_S = 125000000,
    SILENCE_MAX_MS = 60000,
    LOAD_BYTES_PER_S = 50000000, /* a worker builds or reads its model before it joins */
};

static_assert((int)SKIPS_LIMIT < (int)RING_ROUNDS, "skipped rounds are counted in the ring");
static_assert((int)UNSYNCED_LIMIT < (int)RECORDS_LIMIT, "a report would not complete the log");
static_assert(2 * (int)CORE_SYNC_ENTRIES <= (int)UNSYNCED_LIMIT,
              "commits would wait for a sync that has not started");

/* The newest MSG_STUCK of a process, and when it came. */
struct stuck {
    uint32_t slots, ms;
    uint64_t heard_ms;
};
struct slot_state {
    /* offered: its agent has seen a view that names this instance, so it may run */
    bool joined, linked, offered;
    uint64_t heard_ms, deadline_ms; /* deadline: to join */
    uint32_t relaunches;
    uint64_t sent; /* bytes to other sites, when silence_heard last counted */
    uint64_t progress;
    struct stuck stuck;
};
struct rank_state {
    uint64_t heard_ms;
    uint64_t sent, progress; /* as of a slot */
    struct stuck stuck;
};
struct gang_state {
    struct rank_set joined, linked;
    uint64_t since_ms;    /* of this incarnation */
    uint64_t patience_ms; /* to join */
    uint64_t owes_ms;     /* own loop: since then the open round waits for it, without progress */
    uint64_t active_ms;   /* when an agent last saw its scripts compute or print */
    uint32_t relaunches;
    struct rank_set finished; /* ranks that pulled the last version or left */
    /* ranks whose links to all primaries are open; since when all are */
    struct rank_set ready;
    uint64_t ready_ms;
    bool parked; /* its lanes are with the others */
    bool works;  /* a visiting one: a round was committed with its lanes */
    char last_words[TEXT_LIMIT];
    struct rank_state rank[RANKS_LIMIT];
    /* of runs with lanes only */
    uint64_t ram_version[LANES_MAX][2];
    uint32_t ram_generation[LANES_MAX][2];
    struct msg_progress local[LANES_MAX]; /* the newest of each rank */
};
/* A site that no data reached: others have its lanes and copies, until then at least. */
struct aside {
    bool on;
    uint32_t times;
    uint64_t until_ms;
};
/* sent away: until it joins again; heard: also of one that is gone, when it was */
struct agent_state {
    bool joined, sent_away;
    bool is_cut_off;    /* its connection has ended, which mere silence does not show */
    bool was_signalled; /* its newest drain is its own */
    uint64_t heard_ms;
    uint64_t due_ms; /* its machine has enrolled, and it should join by then; 0: it has joined */
};

struct shard_report { /* the newest PREPARED of this view */
    bool have;
    uint64_t version;
    uint16_t name_count, cover_count;
    struct name name[NAMES_LIMIT], cover[COVER_LIMIT];
    struct totals totals;
    uint64_t nonfinite;
    uint32_t nonfinite_block;
    struct lane_range nonfinite_lanes;
    uint64_t skipped; /* rounds below this version that changed nothing */
    /* core.bins of this shard: the histogram of this version */
    bool have_bins;
};

struct open_checkpoint {
    bool used;
    uint64_t step, full_since_ms;
    uint32_t generation;
    bool full;
    uint64_t have[SITES_LIMIT]; /* bit per shard */
    bool known[SHARDS_LIMIT];
    struct msg_part part[SHARDS_LIMIT]; /* the first of each shard */
};

/* ---- lines ---- */
/* A line is the sequence of rounds of its shards: reports come in, a record is committed, the next
 * round opens. Several lines would share the log, the view and the checkpoints. */
enum { LINES = 1 };
struct line {
    uint64_t round;        /* next to commit */
    uint64_t synced_round; /* commits below it are durable */
    uint64_t waited_round; /* the newest that had to wait for a sync, plus 1 */
    /* the newest commits, which primaries may lack */
    struct {
        struct record record;
        uint64_t position;
    } ring[RING_ROUNDS];
    uint64_t ring_first;
    struct shard_report report[SHARDS_LIMIT]; /* of its own shards */
    struct msg_sum asked;                     /* the cover asked for in this round */
    /* rounds that this start has ever committed, also before a rollback */
    uint64_t reached;
    /* the open round when the site's gang last died; of an own loop, the open step */
    uint64_t died_at[SITES_LIMIT];
};

/* ---- the rest of the state, by concern ---- */
/* core_copies.c: a decided checkpoint. entry.site_mask: the sites that have all parts by now. */
struct decided {
    struct checkpoint_entry entry;
    uint64_t unsure; /* sites whose parts came while their first answer may be on its way */
    uint64_t late[SITES_LIMIT];  /* bit per shard: parts that came after the decision */
    uint64_t published, refused; /* bit per site */
    uint64_t since_ms;
    bool durable;
    bool counted; /* it has the copies that the spec asks for, or nobody waits for them any more */
};
/* core_ckpt.c: parts that come in, and what was decided of them. */
struct saves {
    struct open_checkpoint open[OPEN_LIMIT];
    struct decided decided[DECIDED_LIMIT]; /* oldest first */
    uint8_t decided_count;
    bool short_of_copies; /* the one that was counted last; people are told once */
    /* when the copies were last asked to save the last step of a stop; 0: not yet */
    uint64_t asked_ms;
    /* Checkpoints by time: when the next is due, and the version of the last. The log has no
     * times, so one is due at once in a coordinator that takes over. */
    uint64_t due_ms, cut_version;
};
/* core_deaths.c: deaths without progress between them. */
struct deaths {
    uint32_t rollbacks;
    /* core_errors.c, a bit per site: a reported error was tried again since the last progress; one
     * of an unknown kind was, ever */
    uint8_t erred, doubted;
    /* a checkpoint was begun, and is neither durable nor interrupted by a death */
    bool ckpt_due;
    /* checkpoints that deaths interrupted since the last durable one */
    uint32_t ckpts;
    /* by site and rank: the most that any launch had in snapshots */
    struct saved_steps {
        uint64_t round;
        uint32_t steps;
    } saved[SITES_LIMIT][LANES_MAX];
    char last[TEXT_LIMIT];
};
/* core_silence.c: how long the run has been waiting. */
struct silence {
    uint64_t waits_ms, longest_ms; /* since when the open round waits; the longest that one took */
    /* when data last moved between sites; waits_ms, or later by the time in which data moved */
    uint64_t data_ms, idle_ms;
    uint8_t named;     /* bit per site: an event has named it for this round */
    uint8_t awaited;   /* ... and the reason held at the last tick */
    bool between;      /* no step is under way: a checkpoint comes first, or workers are missing */
    bool gap;          /* data did not pass between some processes in this round */
    bool has_detour;   /* ... and primaries have moved for that */
    uint64_t moved_ms; /* the last commit, piece of a checkpoint part or published checkpoint */
};
struct rollback_base {
    uint32_t generation;
    uint64_t base;
};

struct core {
    struct core_config config;
    struct msg_plan plan;
    enum core_phase phase;
    /* ended: LOG_END is the newest entry; unstarted: a plan was logged and no view after it */
    bool started, ended, unstarted;
    uint64_t now_ms;
    uint64_t state_bytes, model_bytes; /* 0: not known */
    uint64_t ticked_ms;                /* the last tick */
    bool stood;                        /* and it came late */

    /* the log */
    uint64_t position; /* of the next entry */
    uint64_t synced_position;
    uint64_t log_waits; /* rounds that had to wait for a sync */

    /* membership (core_view.c, core_visit.c) */
    struct view view, next; /* next becomes view when `dirty` */
    bool dirty;
    struct lane_cut cut;
    /* core_speed.c: other lanes would save time; how long a turn takes then (lane_cut) */
    bool recut;
    uint8_t slowest; /* site */
    uint32_t turn[SITES_LIMIT];
    struct slot_state slot[SLOTS_LIMIT];
    struct gang_state gang[SITES_LIMIT];
    struct agent_state agent[SITES_LIMIT];
    uint32_t hosted; /* bit per slot that is not on a first node: its agent has joined */
    struct aside aside[SITES_LIMIT];
    struct rollback_base bases[BASES_LIMIT];
    uint8_t base_count;
    bool wants_ram_base;   /* embedded: rolls back once every rank has joined */
    uint64_t committed_ms; /* the last commit of this process; 0: none */

    struct line line[LINES];
    struct saves saves;
    struct deaths deaths;
    struct silence silence;
    struct own own;
    struct hub hub;

    /* the end */
    bool stopping;
    bool failing; /* with lanes: it stops to save, and then fails with `cause` */
    char cause[TEXT_LIMIT];
    uint64_t stop_step; /* the last step; UINT64_MAX: not known yet */
    uint32_t export_attempt;
    bool export_running, export_done;
    uint64_t end_ms;
    uint32_t discarded_steps; /* by a stop */
    uint8_t end_why;
    char end_text[TEXT_LIMIT];
    int failure; /* what it gave up with: ERR_JOB, ERR_DIVERGED */

    /* of each shard's newest report; norms of its blocks lie in norm2 */
    uint32_t norm_first[SHARDS_LIMIT], norm_count[SHARDS_LIMIT], norm_used;
    double norm2[LAYOUT_BLOCKS_MAX];             /* from here on: not cleared at init */
    uint32_t bins[SHARDS_LIMIT][MAGNITUDE_BINS]; /* at a ramp round */
};

struct core_action *core_act(struct core_out *out, enum core_action_kind kind);
struct core_action *core_event(struct core *c, struct core_out *out, const char *kind,
                               struct process_id who, const char *fmt, ...)
    __attribute__((format(printf, 5, 6)));
/* core_end.c */
void end_run(struct core *c, struct core_out *out, enum stop_why why, const char *text);
void end_failed(struct core *c, struct core_out *out, int code, const char *text); /* at once */
void core_give_up(struct core *c, struct core_out *out, const char *fmt, ...)
    __attribute__((format(printf, 3, 4)));
/* likewise; to go on would end the same way */
void core_diverge(struct core *c, struct core_out *out, const char *fmt, ...)
    __attribute__((format(printf, 3, 4)));
/* what a process of that site is or says */
void core_refuse(struct core *c, struct core_out *out, unsigned site, const char *fmt, ...)
    __attribute__((format(printf, 4, 5)));
/* likewise; what a process of that site reports */
void end_refused(struct core *c, struct core_out *out, unsigned site, int code, const char *text);
/* a stop; true: a checkpoint comes first */
bool end_asked(struct core *c, struct core_out *out);
void end_export(struct core *c, struct core_out *out); /* launches it, or says so again */
void end_exported(struct core *c, struct core_out *out, const struct msg_exited *m);
void end_progress(struct core *c, struct core_out *out); /* the next phase, when it is time */

void core_append(struct core *c, struct core_out *out, const struct log_entry *entry, bool sync);
static inline bool visiting(const struct core *c, unsigned site)
{
    return placement_visits(&c->config.placement, site);
}
static inline bool has_hub(const struct core *c)
{
    return c->config.placement.hub;
}
/* Own loop: those of `sites` whose states and checkpoints the run relies on. */
static inline uint8_t relied_on(const struct core *c, unsigned sites)
{
    return (uint8_t)(has_hub(c) ? sites : sites & ~(unsigned)c->config.placement.visiting);
}
/* Its failure ends nobody's job but its own. */
static inline bool fails_alone(const struct core *c, unsigned site)
{
    return visiting(c, site) && !hub_depends_on(c, site);
}
bool core_over(const struct core *c);
/* for messages: the step that people call a version by */
static inline unsigned long long step_of(const struct core *c, uint64_t version)
{
    return c->plan.own ? c->own.step : plan_steps(&c->plan, version);
}

/* core_moves.c: what changes these states, except where a view begins or is replayed */
void core_enter(struct core *c, enum core_phase next);
/* What a slot has of a shard (enum copy_role), from one view to the next. */
#define COPY_MOVES(MOVE)                                                    \
    MOVE(COPY_NONE, COPY_COPYING) /* its process is there */                \
    MOVE(COPY_COPYING, COPY_SYNC) /* the primary calls it complete */       \
    MOVE(COPY_SYNC, COPY_PRIMARY) /* the primary is gone */                 \
    MOVE(COPY_COPYING, COPY_NONE) /* its process is gone, or its site is */ \
    MOVE(COPY_SYNC, COPY_NONE)                                              \
    MOVE(COPY_PRIMARY, COPY_NONE)
void copy_enter(struct view_shard *shard, unsigned copy, enum copy_role next);
/* A generation begins, and what was in memory is void: roles are given anew. */
void copy_begin(struct view_shard *shard, unsigned copy, enum copy_role first);
enum gang_place {
    GANG_AWAY,   /* nobody launches it */
    GANG_PARKED, /* its lanes are with the others */
    GANG_PLACED, /* it has lanes, if there are enough */
};
#define GANG_MOVES(MOVE)                                                         \
    MOVE(GANG_AWAY, GANG_PARKED)   /* the agent of a visiting site is there */   \
    MOVE(GANG_PARKED, GANG_PLACED) /* all its ranks are there, and ready */      \
    MOVE(GANG_PLACED, GANG_PARKED) /* not back in time, or no data reaches it */ \
    MOVE(GANG_PARKED, GANG_AWAY)   /* a visiting site has left */                \
    MOVE(GANG_PLACED, GANG_AWAY)
enum gang_place gang_place(const struct core *c, unsigned site);
void gang_enter(struct core *c, unsigned site, enum gang_place next);

/* core_view.c */
bool view_in_sync(uint8_t role);
struct process_id view_slot_process(const struct core *c, unsigned slot);
void view_remember_base(struct core *c, uint32_t generation, uint64_t base);
void view_first(struct core *c); /* fresh start: the whole placement */
/* coordinator restart: the same, newer number */
void view_again(struct core *c);
/* no process has it, and its copies are nobody's */
void slot_vacate(struct core *c, unsigned slot, uint32_t relaunches);
void slot_died(struct core *c, struct core_out *out, unsigned slot, bool counts, const char *why);
void gang_died(struct core *c, struct core_out *out, unsigned site, bool counts, const char *why);
void slot_joined(struct core *c, struct core_out *out, unsigned slot);
bool slot_has_agent(const struct core *c, unsigned slot);
bool gang_whole(const struct core *c, unsigned site);
bool gang_needed(const struct core *c, unsigned site);
bool view_copies_lost(const struct core *c); /* some shard has none in sync at a permanent site */
void gang_unpark(struct core *c, unsigned site);
void view_slept(struct core *c, uint64_t ms);
void view_leases(struct core *c, struct core_out *out);
void view_promote(struct core *c, unsigned shard, uint8_t complete_mask);
/* What the site holds is nobody's copy any more; another becomes primary. */
void copies_leave(struct core *c, unsigned site);
void site_back(struct core *c, unsigned site); /* it was set aside, and data reaches it again */
void view_roll_back(struct core *c, struct core_out *out); /* a new generation begins */
/* rollback, lanes, then logs and sends a changed view */
void view_settle(struct core *c, struct core_out *out);

/* core_visit.c */
/* a visiting one: another number of ranks than it had; 0: as planned */
void site_brings(struct core *c, struct core_out *out, unsigned site, uint16_t ranks);
/* a visiting one: its gang is launched, lanes come when it is ready */
void site_arrived(struct core *c, struct core_out *out, unsigned site);
/* a visiting one: a machine has used its token; why: for the one that was there */
void site_enrolled(struct core *c, struct core_out *out, unsigned site, const char *why);
bool visitor_is_due(const struct core *c);       /* the end of the run waits for its agent */
void copies_come(struct core *c, unsigned site); /* its shard processes that are up begin to copy */
/* a round was committed: first lanes, then copies */
void visitors_work(struct core *c, struct core_out *out, const struct record *record);
/* core_speed.c: who gets how many lanes */
uint64_t working_sites(const struct core *c); /* bit per site; core_view.c */
void speeds_measured(struct core *c, const uint32_t busy_us[SITES_LIMIT]);
bool speeds_committed(struct core *c, struct core_out *out); /* true: lanes move */
void site_drains(struct core *c, struct core_out *out, unsigned site, bool was_signalled);
void send_away(struct core *c, struct core_out *out, unsigned site, enum stop_why how,
               const char *why);
void site_revoked(struct core *c, struct core_out *out, unsigned site);
void site_left(struct core *c, struct core_out *out, unsigned site, const char *why);
/* likewise, unless an own-loop run waits for it */
void site_gone(struct core *c, struct core_out *out, unsigned site, const char *why);

/* core_silence.c */
void silence_report(struct core *c, const struct msg_stuck *m);
void silence_heard(struct core *c,
                   const struct msg_heartbeat *m); /* of a worker or shard process */
/* Something that a stop or a round waits for has happened. */
void silence_moved(struct core *c, bool commit);
void silence_tick(struct core *c, struct core_out *out);
bool silence_ends_stop(const struct core *c);
/* For some time the open round has lacked the lanes of this site, and has those of another. */
bool silence_lags(const struct core *c, unsigned site);

/* core_rounds.c */
/* the shards of a line: [begin, end) */
unsigned line_begin(const struct core *c, const struct line *l);
unsigned line_end(const struct core *c, const struct line *l);
const struct record *line_record(const struct line *l, uint64_t round); /* NULL: not in the ring */
uint8_t primary_slot(const struct core *c, unsigned shard);             /* UINT8_MAX: none */
/* the newest of this view; NULL: none */
const struct shard_report *rounds_report_of(const struct core *c, unsigned shard);
/* the same, unless the shard is at another version than its line's open round */
const struct shard_report *rounds_open_report(const struct core *c, unsigned shard);
/* a line must wait until the log is on disk before it commits another round */
bool rounds_ahead_of_log(const struct core *c);
void rounds_forget_reached(struct core *c); /* another start */
void rounds_fit_view(struct core *c);       /* to the plan's number of shards */
void rounds_fill_plan(struct core *c, const struct msg_join *m, struct core_out *out);
void rounds_replay(struct core *c, const struct record *record, uint64_t position);
void rounds_reset(struct core *c, uint64_t base); /* a generation begins */
void rounds_new_view(struct core *c);             /* reports are of one view */
void rounds_report(struct core *c, struct core_out *out, const struct msg_prepared *m,
                   const double *norms2, const uint32_t *bins);
void rounds_commit(struct core *c, struct core_out *out); /* whatever can be committed */
void rounds_synced(struct core *c, uint64_t position);

/* core_record.c */
/* of the open round, from what all shards of the line have reported */
void record_make(const struct core *c, const struct line *l, struct record *r);
void record_say_tensor(const struct core *c, uint32_t block, char out[TEXT_LIMIT / 2]);
/* false: the job has ended, and why is said */
bool record_is_sound(struct core *c, const struct line *l, struct core_out *out,
                     const struct record *record);

/* core_errors.c */
void errors_reported(struct core *c, struct core_out *out, const struct msg_failed *m);
/* The workers of a permanent site cannot go on: the run saves, then fails. */
void errors_of_workers(struct core *c, struct core_out *out, const char *text);
bool errors_waited(const struct core *c); /* in vain for that checkpoint */

/* core_hangs.c */
/* Without progress of anything but workers: parameter servers, links, disks. */
uint64_t hangs_stall_ms(const struct core *c);
/* The site has owed its contribution for quiet_ms. True: that is too long, and it starts again. */
bool hangs_restart(struct core *c, struct core_out *out, unsigned site, uint64_t quiet_ms);

/* core_deaths.c */
void deaths_committed(struct core *c, struct line *l, const struct record *record);
void deaths_saved(struct core *c, struct process_id who, uint64_t round, uint32_t steps);
void deaths_durable(struct core *c);
void deaths_too_many(struct core *c, struct core_out *out, unsigned site, const char *why);
void deaths_not_joined(struct core *c, struct core_out *out, unsigned site, uint64_t age_ms);
const char *deaths_silent(bool is_cut_off); /* the cause, for an event */
const char *deaths_absent(bool is_cut_off);
void deaths_one(struct core *c, struct core_out *out, struct process_id who, const char *why);

/* core_ckpt.c */
void ckpt_part(struct core *c, struct core_out *out, const struct msg_part *m);
bool ckpt_parts_differ(const struct msg_part *a, const struct msg_part *b);
/* m of `site` differs from what `other` wrote */
void ckpt_refuse_part(struct core *c, struct core_out *out, unsigned site, unsigned other,
                      const struct msg_part *m);
uint64_t ckpt_expected_sites(const struct core *c);
void ckpt_decide(struct core *c, struct core_out *out);
/* the next round begins no phase, or what the one before ended with is durable */
bool ckpt_phase_saved(const struct core *c);
/* asks for the present version, as often as it is needed */
void ckpt_save(struct core *c, struct core_out *out);

/* core_copies.c */
void ckpt_remember(struct core *c, const struct checkpoint_entry *entry);
void ckpt_replay(struct core *c, const struct checkpoint_entry *entry);
void ckpt_replayed(struct core *c);                               /* time begins */
const struct checkpoint_entry *ckpt_latest(const struct core *c); /* decided; NULL: none */
/* a generation starts from that checkpoint, which is published already */
void ckpt_start_from(struct core *c, uint64_t step, uint32_t generation);
void ckpt_forget_above(struct core *c, uint64_t base);                  /* rollback */
const struct checkpoint_entry *ckpt_for_rollback(const struct core *c); /* NULL: the seed */
void ckpt_late_part(struct core *c, struct core_out *out, const struct msg_part *m);
void ckpt_published(struct core *c, struct core_out *out, const struct msg_published *m);
bool ckpt_durable_at(const struct core *c, uint64_t step);
/* The newest checkpoint has fewer copies than the spec asks for, and one may still come. */
bool ckpt_copies_pending(const struct core *c);
void ckpt_tick(struct core *c, struct core_out *out);
void ckpt_send(struct core *c, struct core_out *out); /* the newest decided one once more */
void ckpt_agent_joined(struct core *c, struct core_out *out, unsigned site);

/* Until a gang that was launched is there, with all its ranks. */
static inline uint64_t gang_ms(const struct core *c)
{
    uint64_t load_ms = c->config.gang_ms_is_set ? 0 : c->state_bytes / LOAD_BYTES_PER_S * 1000;
    return (c->config.gang_ms ? c->config.gang_ms : c->config.relaunch_ms) + load_ms;
}

/* Silence that is death. */
static inline uint64_t silence_ms(const struct core *c)
{
    uint64_t refill_ms = c->state_bytes / REFILL_BYTES_PER_S * 1000;
    if (c->config.silence_ms)
        return c->config.silence_ms;
    refill_ms = refill_ms < SILENCE_MAX_MS ? refill_ms : SILENCE_MAX_MS;
    return refill_ms > c->config.lease_ms ? refill_ms : c->config.lease_ms;
}

/* core_local.c */
void progress_heard(struct core *c, struct core_out *out, struct process_id who,
                    const struct msg_progress *m);
/* Local steps that the fastest site has made and that no commit holds. */
uint32_t local_open_steps(const struct core *c);

#endif
