/* The coordinator's core: membership, views, rounds, ledger and checkpoint decisions as a pure
 * function of (state, now, event) -> actions. No socket, file, clock, thread or malloc inside. The
 * shell (shell/shell.c), and the simulator, execute the actions in order: an action after
 * CORE_APPEND_SYNC happens only when that entry is durable, so what is logged before visible stands
 * in the list. */
#ifndef VIADUCT_COORDINATOR_CORE_H
#define VIADUCT_COORDINATOR_CORE_H

#include <stdint.h>
#include "lib/base/rundir/leader.h"
#include "lib/base/mode.h"
#include "lib/base/moves.h"
#include "lib/base/notice_kinds.h"
#include "lib/net/msg.h"
#include "coordinator/plan/plan.h"

enum core_phase {
    CORE_RECOVERING,
    CORE_RUNNING,
    CORE_FINISHING,
    CORE_STOPPING,
    CORE_DONE,
    CORE_FAILED
};
#define CORE_MOVES(MOVE)                                                                   \
    MOVE(CORE_RECOVERING, CORE_RUNNING) /* each shard has reported in the first view */    \
    MOVE(CORE_RUNNING, CORE_STOPPING)   /* a stop was asked; the newest step is saved */   \
    MOVE(CORE_RUNNING, CORE_FINISHING)  /* the last round is committed */                  \
    MOVE(CORE_STOPPING, CORE_FINISHING) /* likewise, before the stop */                    \
    MOVE(CORE_FINISHING, CORE_RUNNING)  /* a rollback took the end away */                 \
    MOVE(CORE_FINISHING, CORE_DONE)     /* checkpoint and export are there, or a stop */   \
    MOVE(CORE_STOPPING, CORE_DONE)      /* the checkpoint is there, or never came */       \
    MOVE(CORE_RUNNING, CORE_DONE)       /* a stop was asked, and nothing is to be saved */ \
    MOVE(CORE_RECOVERING, CORE_DONE)    /* likewise; or the log ends with the end */       \
    MOVE(CORE_RECOVERING, CORE_FAILED)  /* deaths without progress, a sum that is not */   \
    MOVE(CORE_RUNNING, CORE_FAILED)     /* finite, a record that differs, ... */           \
    MOVE(CORE_STOPPING, CORE_FAILED)                                                       \
    MOVE(CORE_FINISHING, CORE_FAILED)

/* ---- log entries: what survives ---- */
/* LOG_DIGEST: only ever the first; its blob stands for the entries before it (digest.h) */
enum log_kind { LOG_JOB = 1, LOG_VIEW, LOG_COMMIT, LOG_CHECKPOINT, LOG_END, LOG_OWN, LOG_DIGEST };
/* A site can be late by so many checkpoints, and its copy still counts. */
enum { CORE_CHECKPOINTS_KEPT = 64 };
/* Decided: every part is known and agreed by all sites that wrote it. Logged again, with a larger
 * site_mask, for each site that has the parts later. */
struct checkpoint_entry {
    uint32_t generation;
    uint64_t step;
    uint64_t site_mask;
    uint8_t part_count;
    struct msg_part part[SHARDS_LIMIT];
};
/* Of own-loop runs only. began: a fresh start, ok: from that checkpoint; saved: a site's MSG_SAVED;
 * kept: commits have ended, and these sites are asked to save before the run ends; gone: with a
 * hub, their copies from that step on no longer count. */
enum own_what { OWN_BEGAN, OWN_SAVED, OWN_KEPT, OWN_GONE };
struct own_entry {
    uint8_t what, sites; /* enum own_what; a bit for each site */
    uint64_t step;
    bool final, ok;
    uint8_t why;  /* kept: enum stop_why */
    int32_t code; /* kept: of a failure */
    char text[TEXT_LIMIT];
};
struct log_entry {
    enum log_kind kind;
    uint64_t position; /* set by the log: 0, 1, 2, ... */
    union {
        /* at each fresh start, layout_hash 0, and again once a worker declared it: then the shell
         * stores the encoded layout beside it */
        struct msg_plan job;
        struct view view; /* a rollback is a view with a newer generation */
        struct record record;
        struct checkpoint_entry checkpoint;
        struct own_entry own;
        struct {
            uint8_t why;
            char text[TEXT_LIMIT];
        } end; /* enum stop_why */
    } u;
};

/* ---- actions ---- */
/* A sync starts when half of the commits are made that may run ahead of the synced log. The other
 * half can be made while the disk works. */
enum { CORE_SYNC_ENTRIES = (RECORDS_LIMIT - 4) / 2 };
enum core_action_kind {
    /* write `entry` at once; start a sync after CORE_SYNC_ENTRIES of them, or 100 ms; later actions
     * do not wait for it; then core_on_synced */
    CORE_APPEND,
    CORE_APPEND_SYNC, /* write and sync before any later action */
    /* the present view to every joined process (to.role == ROLE_NONE) or to one */
    CORE_SEND_VIEW,
    CORE_SEND_PLAN, /* likewise */
    /* `commit` to `to` (a ps slot; with embedded shards the rank of that number) */
    CORE_SEND_COMMIT,
    CORE_SEND_SUM,
    CORE_SEND_SAVE, /* `save` to `to`, a copy at a site that stays */
    /* the decided checkpoint `checkpoint` to every agent (to.role == ROLE_NONE) or to one */
    CORE_SEND_MANIFEST,
    CORE_SEND_LAUNCH, /* `launch` to the agent `to` */
    /* to everyone, or (to.role != ROLE_NONE) to the processes of to.site: why */
    CORE_SEND_STOP,
    CORE_EVENT,     /* a line for events.jsonl: kind in text, who, step */
    CORE_COMMITTED, /* a round was committed: for metrics.jsonl, progress, ledger */
    CORE_DURABLE,   /* checkpoint `checkpoint` is durable at site_mask */
    CORE_DISOWN,    /* close the link of `to`: not a member any more */
    CORE_FAIL,      /* the job failed: text */
    CORE_DONE_RUN,  /* everything is over; exit 0 */
    CORE_SEND_KEEP, /* `keep` to every rank (to.role == ROLE_NONE) or to one */
    /* `saved` to every rank of its site (to.role == ROLE_NONE) or to one */
    CORE_SEND_SAVED,
};
struct core_action {
    enum core_action_kind kind;
    struct process_id to;
    union {
        struct log_entry entry;
        struct msg_commit commit;
        struct msg_sum sum;
        struct msg_save save;
        struct checkpoint_entry checkpoint;
        struct msg_launch launch;
        struct msg_stop stop;
        struct msg_keep keep;
        struct msg_saved saved;
        struct record record;
        struct {
            char kind[32];
            bool died;      /* `who`: its next start is a restart */
            bool is_of_all; /* `who` only stands for all ranks of an unchanged program */
            struct process_id who;
            uint64_t step;
            char text[TEXT_LIMIT];
        } event;
        char text[TEXT_LIMIT];
    } u;
};
#define CORE_ACTIONS_MAX 256
struct core_out {
    uint16_t count;
    struct core_action action[CORE_ACTIONS_MAX];
};

/* ---- configuration of this start ---- */
#define WAIT_FOREVER_MS UINT64_MAX
struct core_config {
    /* its plan has rounds 0 and layout_hash 0 until the first worker declared layout and samples
     * (core_on_join fills them) */
    struct placement placement;
    uint8_t checkpoint_replicas; /* sites that must report a checkpoint before it is durable */
    uint64_t checkpoint_ms;      /* between two checkpoints; 0: the plan has it in steps */
    /* of phase train, one of them; rounds follow with samples_per_pass */
    double epochs;
    uint64_t steps;
    double prune_epochs; /* of phase prune; 0: there is none */
    uint32_t growth;     /* of rounds with local steps; see lib/base/training/pace.h */
    bool span_epochs;    /* likewise */
    bool has_export;
    uint64_t lease_ms; /* 10000: the unit of most deadlines */
    /* 30000: lanes of a gang that is not back by then move to the others */
    uint64_t relaunch_ms;
    /* the same for workers that take long to start, such as Python scripts; 0: relaunch_ms */
    uint64_t gang_ms;
    bool gang_ms_is_set; /* by the user; else it grows with the model */
    /* silence that is death; 0: lease_ms, and more for a large model */
    uint64_t silence_ms;
    /* for the workers of a site to contribute; or WAIT_FOREVER_MS; 0: see core_hangs.c */
    uint64_t step_ms;
    /* own loop: for each restricted source with `away: wait`, the sites that may read it; or 0 */
    uint8_t source_sites[SITES_LIMIT];
    uint64_t wait_ms;         /* own loop: for a site that is away; or WAIT_FOREVER_MS */
    uint32_t quorum;          /* own loop: sites that begin the grace of a round; 0: none */
    struct takeover takeover; /* of a hub; leader 0: it has begun the run itself */
    enum run_mode mode;
    uint64_t grace_ms; /* torchrun: for a save on request */
    /* own loop: the joined sites of the last step, and those of them that are not back since
     * `viaduct run` has started again; see core_own_sites.c. given_up: and in no step since */
    struct returns {
        uint8_t trained, awaited, given_up;
    } returns;
    uint8_t added_sites;      /* torchrun: nobody waits for these until they have made a step */
    const char *resume_lacks; /* torchrun: the keys without which no restart is made; or NULL */
    /* nothing of an earlier start lives (run, resume): all processes are launched anew */
    bool fresh;
    /* the newest verified checkpoint at this start, for rollbacks and resume; have = false: none */
    struct {
        bool have;
        uint64_t step;
        uint32_t generation, view;
        uint32_t pass;
        uint64_t first;
        /* that its steps were made with */
        struct pace pace;
        uint32_t uneven_epochs;
        uint8_t sites; /* own loop: that have it, a bit for each */
    } checkpoint;
    /* lr of a round (0-based): pure */
    float (*lr)(const void *arg, const struct phases *phases, uint64_t round);
    const void *lr_arg;
    /* for messages: the tensor that a block of the layout is of; NULL: blocks have numbers only */
    void (*tensor)(const void *arg, uint32_t block, char *out, size_t size);
    const void *tensor_arg;
};

/* Whether a logged generation takes a checkpoint back: it is later, and its base is below. Such a
 * checkpoint may still lie where nobody answered when that was decided; a fresh start that has the
 * log passes it over. */
static inline bool core_annuls(uint32_t later, uint64_t base, uint32_t generation, uint64_t step)
{
    return later > generation && base < step;
}

/* Whether a record of an own-loop run says where the sites are, also if that is an earlier step. In
 * a meeting they may not know it yet. */
static inline bool own_record_is_firm(const struct record *r)
{
    return !(r->totals.own.flags & OWN_MEETS) || r->totals.samples > 0 || r->totals.weight > 0;
}

struct core;
size_t core_size(void);
struct core *core_init(void *memory, const struct core_config *config);

/* Of weights and optimizer state, as soon as it is known: some deadlines grow with it. */
void core_set_state_bytes(struct core *c, uint64_t bytes);
/* Of the parameters in fp32, before the first rank's join: a small model gets fewer shards. */
void core_set_model_bytes(struct core *c, uint64_t bytes);

/* Replay every entry of the log in order, then core_start once: it makes a new view. */
void core_replay(struct core *c, const struct log_entry *entry);
void core_start(struct core *c, uint64_t now_ms, struct core_out *out);

/* ---- events ---- */
void core_on_join(struct core *c, uint64_t now_ms, const struct msg_join *m, struct core_out *out);
/* the link closed: the lease decides, unless the agent says dead */
void core_on_gone(struct core *c, uint64_t now_ms, struct process_id who, struct core_out *out);
/* from the agent: dead at once */
void core_on_exited(struct core *c, uint64_t now_ms, const struct msg_exited *m,
                    struct core_out *out);
/* an orderly end: a worker after the last version */
void core_on_leave(struct core *c, uint64_t now_ms, const struct msg_leave *m,
                   struct core_out *out);
void core_on_heartbeat(struct core *c, uint64_t now_ms, const struct msg_heartbeat *m,
                       struct core_out *out);
void core_on_stuck(struct core *c, uint64_t now_ms, const struct msg_stuck *m,
                   struct core_out *out); /* data does not reach some shards */
/* a rank without lanes reaches all primaries */
/* With a quorum, a site whose script evaluates is not late. */
void core_note_evaluation(struct core *c, unsigned site);
/* An unchanged program has made a step. Returns the added sites for which it was the first. */
uint8_t core_note_step(struct core *c);
struct returns core_returns(const struct core *c); /* as they are now */
void core_on_ready(struct core *c, uint64_t now_ms, const struct msg_ready *m,
                   struct core_out *out);
/* Measured: for how long a site computes in each step with its present lanes; 0: not measured. A
 * slower site gets fewer lanes with the next commit. */
void core_on_busy(struct core *c, uint64_t now_ms, const uint32_t busy_us[SITES_LIMIT],
                  struct core_out *out);
/* norms2: m->norm_count doubles of the shard's blocks in block-id order; block_first is implied by
 * the shard map. bins: m->bin_count counts. */
void core_on_prepared(struct core *c, uint64_t now_ms, struct process_id from,
                      const struct msg_prepared *m, const double *norms2, const uint32_t *bins,
                      struct core_out *out);
void core_on_progress(struct core *c, uint64_t now_ms, struct process_id from,
                      const struct msg_progress *m, struct core_out *out);
void core_on_part(struct core *c, uint64_t now_ms, const struct msg_part *m, struct core_out *out);
void core_on_published(struct core *c, uint64_t now_ms, const struct msg_published *m,
                       struct core_out *out);
void core_on_saved(struct core *c, uint64_t now_ms, struct process_id from,
                   const struct msg_saved *m, struct core_out *out);
/* torchrun: the programs have ended before they finished, and this site has copied their save. */
void core_on_ended(struct core *c, uint64_t now_ms, struct process_id from, struct core_out *out);
/* the log is durable below this position */
void core_on_synced(struct core *c, uint64_t now_ms, uint64_t position, struct core_out *out);
void core_on_failed(struct core *c, uint64_t now_ms, const struct msg_failed *m,
                    struct core_out *out);
/* A process has evidence that the run would give a wrong result or lose work. The run fails, unless
 * the sites differ and one of them has just entered: that site is then sent away. */
void core_on_harm(struct core *c, uint64_t now_ms, unsigned site, enum notice_effect effect,
                  const char *text, struct core_out *out);
/* a person asked: checkpoint, then stop */
/* torchrun: whether the run is to stop after the program's next save, for another version. */
void core_on_change(struct core *c, uint64_t now_ms, bool is_wanted, struct core_out *out);
void core_on_stop(struct core *c, uint64_t now_ms, struct core_out *out);
/* another machine is that site from now on */
void core_on_enrolled(struct core *c, uint64_t now_ms, uint8_t site, struct core_out *out);
/* before its agent joins; 0: as planned */
void core_on_brings(struct core *c, uint64_t now_ms, uint8_t site, uint16_t ranks,
                    struct core_out *out);
/* a visiting site leaves: lanes and copies first */
void core_on_drain(struct core *c, uint64_t now_ms, uint8_t site, struct core_out *out);
/* likewise, but its own machine has asked for that, and no person has given the site up */
void core_on_signalled(struct core *c, uint64_t now_ms, uint8_t site, struct core_out *out);
/* at once, because its links are cut; a hub still counts on its checkpoints */
void core_on_revoked(struct core *c, uint64_t now_ms, uint8_t site, struct core_out *out);
/* likewise and at once; a hub no longer counts on its checkpoints */
void core_on_given_up(struct core *c, uint64_t now_ms, uint8_t site, struct core_out *out);
/* The hub has the checkpoint of core_hub_source, or m->text says why not. site_failed: the fault is
 * in the site's copy. */
void core_on_fetched(struct core *c, uint64_t now_ms, const struct msg_saved *m, bool site_failed,
                     struct core_out *out);
/* every 100 ms or so */
void core_on_tick(struct core *c, uint64_t now_ms, struct core_out *out);

/* ---- reading ---- */
enum core_phase core_phase(const struct core *c);
uint8_t core_export_site(const struct core *c); /* whose agent runs the export */
/* of one that failed: ERR_JOB; ERR_DIVERGED: to go on from its checkpoint would end the same way */
int core_failure(const struct core *c);
const struct view *core_view(const struct core *c);
const struct msg_plan *core_plan(const struct core *c);
uint64_t core_round(const struct core *c); /* next round to commit */
/* rounds that were ready to commit and had to wait for a sync of the log */
uint64_t core_log_waits(const struct core *c);
/* With local steps: what a site does in the open round. */
enum site_activity {
    SITE_IDLE,     /* it has no lanes */
    SITE_STARTING, /* not all of its ranks have joined */
    SITE_FETCHING, /* the weights that the round begins with */
    SITE_COMPUTING,
    SITE_WAITING,    /* it has contributed, and another site has not */
    SITE_EXCHANGING, /* all sites have contributed */
};
struct site_progress {
    enum site_activity activity;
    uint32_t steps; /* mean over the lanes of its slowest rank */
};
struct site_progress core_site_progress(const struct core *c, unsigned site);
/* After a stop: local steps of the open round, which a resume repeats. */
uint32_t core_discarded_steps(const struct core *c);
uint64_t core_step(const struct core *c); /* committed steps */
/* Own-loop runs: the newest durable checkpoint, with all copies that are known by now. */
struct own_checkpoint {
    bool have;
    uint64_t step;
    uint8_t sites; /* a bit for each */
};
struct own_checkpoint core_own_checkpoint(const struct core *c);
/* Whether a hub should fetch the last checkpoint now. *out gets site, generation and step. */
bool core_hub_source(const struct core *c, struct msg_saved *out);
/* That of the configuration, without the sites that were given up since, and with the step of the
 * best mirror. */
const struct takeover *core_takeover(const struct core *c);
/* What joined sites keep of the log. False: no site has trained in this start. */
bool core_mirror(const struct core *c, struct msg_mirror *out);
/* The mirror of a site that joins. True: core_takeover has changed. */
bool core_on_mirror(struct core *c, const struct msg_mirror *m);
/* awaited: the run waits for it; left_ms: until one that is away loses its lane, or
 * WAIT_FOREVER_MS */
struct site_wait {
    bool has_lane, away, awaited;
    uint64_t left_ms;
};
struct site_wait core_site_wait(const struct core *c, unsigned site);
/* Between two heartbeats of a process that has joined. */
uint16_t core_beat_seconds(const struct core *c, struct process_id who);
/* For how long the open step has waited, if an event "waiting" holds for that site; else 0. */
uint64_t core_waiting_ms(const struct core *c, unsigned site);
bool core_is_waiting(const struct core *c); /* the newest event "waiting" still holds */

#endif
