/* The client core: one rank's part in the round protocol, as a pure function of (state, now, event)
 * -> actions. No lock, socket, clock, thread or malloc inside. The shell (client/shards.c and
 * client/rounds.c), and the simulator, feed events and execute the actions in order. It decides
 * with versions and names alone; weights and sums lie with the shell. */
#ifndef VIADUCT_CLIENT_CORE_H
#define VIADUCT_CLIENT_CORE_H

#include <stdint.h>
#include "lib/base/moves.h"
#include "client/offers.h"
#include "lib/net/msg.h"

enum rank_phase {
    RANK_OUT, /* no gang is open */
    RANK_WAITING,
    /* this rank's blocks are there and stay as they are, while other ranks may still need its seeds
     * and sums */
    RANK_AGREEING,
    RANK_COMPUTING,
};
#define RANK_MOVES(MOVE)                                                            \
    MOVE(RANK_OUT, RANK_COMPUTING)      /* the gang opened */                       \
    MOVE(RANK_COMPUTING, RANK_WAITING)  /* the trainer wants the next version */    \
    MOVE(RANK_WAITING, RANK_AGREEING)   /* own blocks are at `target`, or a stop */ \
    MOVE(RANK_AGREEING, RANK_COMPUTING) /* all ranks hold one version */            \
    MOVE(RANK_AGREEING, RANK_WAITING)   /* another rank wants a newer one */        \
    MOVE(RANK_AGREEING, RANK_OUT)       /* the gang gets other lanes */

enum rank_action_kind {
    RANK_PULL,       /* to slot: `pull` */
    RANK_OFFER,      /* to slot: `offer` */
    RANK_CONTRIBUTE, /* to slot: what rank_contribution says, with the sums */
    /* to slot: what rank_seeding says, with the first weights. again: unless those that were sent
     * before are still on their way out */
    RANK_SEED,
    RANK_MAKE_SEED, /* make the first weights, then set `has_seed` */
};
struct rank_action {
    enum rank_action_kind kind;
    uint8_t slot, shard;
    bool again;
    uint32_t nodes; /* bits */
    union {
        struct msg_pull pull;
        struct msg_offer offer;
    } u;
};
/* What does not fit is left out, as if it were lost on its way. */
#define RANK_ACTIONS_MAX (SHARDS_LIMIT * 16)
/* large: keep one, reuse it */
struct rank_out {
    uint32_t count;
    struct rank_action action[RANK_ACTIONS_MAX], left_out;
};

struct rank_block {
    uint32_t elems;
    bool frozen; /* no optimizer touches it */
};
struct rank_config {
    uint8_t site;
    uint16_t index; /* of the rank in its gang */
    uint32_t instance;
    bool embedded;
    /* An own-loop run: the rank cannot know which blocks of a version have bytes, so it asks for
     * long stripes, and an answer may bring only their beginning. `block` is not read. */
    bool sparse;
    uint8_t shard_count;
    /* blocks of each shard: a run of the layout's */
    struct {
        uint32_t first, count;
    } shard[SHARDS_LIMIT];
    uint32_t block_count; /* of the layout */
    /* by block of the layout, memory of the caller: the version that came, plus one (written by the
     * core); and what it is */
    uint64_t *held;
    const struct rank_block *block;
    uint64_t rounds;       /* of the whole run */
    uint64_t ask_again_ms; /* after which a pull without an answer is sent again */
    uint64_t offer_ms;     /* after data went out: does the copy hold them? */
    uint32_t at_once;      /* blocks of one message */
    /* elements of one answer from the own site, where the piece has more blocks than that, and from
     * another site; and how many such answers are under way */
    uint64_t near_elems, far_elems;
    uint32_t window;
};

struct rank_early {   /* see core_early.c */
    uint64_t version; /* that the open round will make; 0: the rank waits for the commit */
    uint32_t count;   /* leading blocks of the piece that have come */
    uint16_t cover_count;
    struct name cover[SITES_LIMIT];
};

struct rank_piece { /* what this rank owns of one shard */
    bool speaks;
    bool listens;          /* it owns nothing at all, and asks here only to learn the version */
    uint32_t first, count; /* in the shard's own block order */
    bool have;             /* all of it, at `version` */
    uint64_t version;
    /* so many of its first blocks are here, at version `here_of` - 1 */
    uint32_t here;
    uint64_t here_of;
    /* asked for in chunks: the next block, and what is not answered */
    uint32_t next, flying;
    bool flowing;         /* the version wanted is there: chunks come */
    bool answered;        /* some of it came since it was last asked for */
    bool fixed;           /* blocks of frozen tensors are here: the same in every version */
    bool seeded;          /* in this view */
    struct offers offers; /* what was contributed, while `contributed` */
    struct rank_early early;
    uint64_t ask_at_ms, seed_at_ms;
    uint64_t received; /* over its source's link at the last tick */
};

/* Which weights a step begins with. */
struct rank_origin {
    uint64_t version;
    uint32_t generation;
    /* Ranks that store the shards restart with a rollback. This version survived it, so it had the
     * same weights in the generation before. */
    bool inherited;
};

/* Read by shells, written here, but for `config` and `has_seed`. */
struct rank_core {
    struct rank_config config;
    struct view view; /* the newest; number 0: none yet */
    enum rank_phase phase;
    /* a defect: somebody asked for a move that RANK_MOVES lacks. It was not made, and the shell
     * ends with an error */
    bool wrong_move;
    struct lane_range lanes; /* of the gang as opened */
    unsigned turn;           /* counts openings: all ranks of a gang open together */
    struct rank_piece piece[SHARDS_LIMIT];
    uint32_t held_generation;  /* of pieces that are `fixed` */
    uint64_t target;           /* version wanted */
    struct rank_origin origin; /* as of the newest vote */
    /* the sums `name` belong to round target - 1 and stay until target is here */
    bool contributed;
    unsigned name_count;
    struct name name[LANE_NODES_MAX];
    bool works; /* contributed before */
    bool has_seed;
};

/* The only place that sets the phase; public for its test. */
void rank_enter(struct rank_core *c, enum rank_phase next);

/* ---- the gang. `config` is set before the first opening ---- */
/* With these lanes; the rank owns blocks [first, first + count) of the layout. */
void rank_open(struct rank_core *c, struct lane_range lanes, uint32_t first, uint32_t count);
/* What was given to the open round stays valid where it is; the round is computed again, if it is
 * still open. */
void rank_close(struct rank_core *c);
/* Has the view other lanes for this gang? */
bool rank_other_lanes(const struct rank_core *c);

/* ---- a step. Each of these ranks gives 8 bytes and gets everyone's (coll_exchange) ---- */
/* The trainer wants the next version: then rank_on_trainer. */
void rank_wait(struct rank_core *c);
bool rank_level(const struct rank_core *c); /* all own blocks are of version `target` */
/* May be called when it is level or has other lanes; nothing of its blocks changes then. A stop
 * keeps no rank from the version that the run ends with, once that is here. */
uint64_t rank_vote(struct rank_core *c, bool stopping);
/* By all votes. STEP: all hold one version, compute. WAIT: some hold a newer one. LANES: somebody
 * heard of other lanes. STOP: somebody heard of the end, so nobody is left alone in a step. */
enum rank_accord { RANK_STEP, RANK_WAIT, RANK_LANES, RANK_STOP };
enum rank_accord rank_agreed(struct rank_core *c, const uint64_t *votes, unsigned ranks);
/* The lanes of the newest view that any rank has count. False: not all have them yet: vote again
 * when the view *newest is here. */
uint64_t rank_lanes_vote(const struct rank_core *c);
bool rank_lanes_agreed(const uint64_t *votes, unsigned ranks, struct lane_range *lanes,
                       uint32_t *newest);
/* True: the version is that which this rank's sums made. */
bool rank_compute(struct rank_core *c);
/* The gang's sums of the step on version `target`: then rank_on_trainer, which sends them. */
void rank_reduced(struct rank_core *c, const struct lane_range *node, unsigned count);

/* ---- a rank of an own-loop run is a gang by itself, and its caller names the rounds ---- */
/* The next wait fetches the newest version anew, `version` at least. Not while `contributed`. */
void rank_seek(struct rank_core *c, uint64_t version);
/* As rank_reduced, for its own lanes and that round. */
void rank_give(struct rank_core *c, uint64_t round);
/* After it: the wait begins to fetch before the round is committed. */
void rank_fetch_early(struct rank_core *c);

/* ---- events. `out` is reset, filled and must be executed before the next event ---- */
void rank_on_trainer(struct rank_core *c, uint64_t now_ms, struct rank_out *out);
void rank_on_view(struct rank_core *c, uint64_t now_ms, const struct view *view,
                  struct rank_out *out);
/* The link to that slot was opened anew. */
void rank_on_link(struct rank_core *c, uint64_t now_ms, uint8_t slot, struct rank_out *out);
/* True: the payload is to be stored, if its size is right; then rank_stored. */
bool rank_on_reply(struct rank_core *c, uint64_t now_ms, const struct msg_pullreply *m,
                   struct rank_out *out);
void rank_stored(struct rank_core *c, uint64_t now_ms, const struct msg_pullreply *m,
                 struct rank_out *out);
void rank_on_wanted(struct rank_core *c, uint64_t now_ms, uint8_t slot, const struct msg_wanted *m,
                    struct rank_out *out);
/* received: bytes that came over the link to each slot; queued: slots to which something is still
 * on its way out of this process */
struct rank_traffic {
    uint64_t received[SLOTS_LIMIT];
    uint32_t queued;
};
void rank_on_tick(struct rank_core *c, uint64_t now_ms, const struct rank_traffic *traffic,
                  struct rank_out *out);

/* ---- reading ---- */
uint8_t rank_primary(const struct rank_core *c, unsigned shard); /* its slot; 255: none */
uint8_t rank_primary_in(const struct view *view, unsigned shard);
uint32_t rank_needs(const struct rank_core *c); /* slots that a step waits for; bits */
/* The messages of a RANK_CONTRIBUTE or RANK_SEED, one after the other, until false. *at begins as
 * zero; at->node: whose sum. The totals are the shell's. */
struct rank_cursor {
    unsigned node;
    uint32_t block;
    bool begun;
};
bool rank_contribution(const struct rank_core *c, const struct rank_action *a,
                       struct rank_cursor *at, struct msg_contribute *m);
bool rank_seeding(const struct rank_core *c, const struct rank_action *a, struct rank_cursor *at,
                  struct msg_seed *m);

#endif
