/* What the coordinator decides: the plan of a job, views, records of rounds, checkpoints. The
 * decision log stores these structs, and messages contain them. Other folders include net/msg.h. */
#ifndef VIADUCT_NET_DECISION_H
#define VIADUCT_NET_DECISION_H

#include <stdint.h>
#include "lib/base/cursor.h"
#include "lib/base/training/encoding.h"
#include "lib/base/training/lanes.h"
#include "lib/base/training/ledger.h"
#include "lib/base/training/optimizer.h"
#include "lib/base/training/pace.h"
#include "lib/base/training/phases.h"

enum {
    SITES_LIMIT = 8,
    SLOTS_LIMIT = 32, /* processes that may hold shards */
    SHARDS_LIMIT = 32,
    COPIES_LIMIT = 4,        /* of one shard */
    COVER_LIMIT = LANES_MAX, /* names in one cover */
};

/* ---- the view: who holds what; logged and synced before anybody sees it ---- */
enum copy_role { COPY_NONE, COPY_PRIMARY, COPY_SYNC, COPY_COPYING };
enum base_from { BASE_SEED, BASE_CHECKPOINT, BASE_RAM };

/* role: enum copy_role */
struct view_shard {
    uint8_t copy_count;
    struct {
        uint8_t slot, role;
    } copy[COPIES_LIMIT];
};
/* up: has joined; agents launch the instance when it is not running */
struct view_slot {
    uint8_t site;
    bool up;
    uint32_t instance;
};
/* one a site; wanted: agents keep it running */
struct view_gang {
    struct lane_range lanes;
    uint16_t ranks;
    uint32_t incarnation;
    bool wanted;
};

struct view {
    uint32_t number, generation;
    uint64_t base;            /* version at which this generation starts */
    uint8_t base_from;        /* enum base_from */
    uint32_t base_generation; /* of the checkpoint or RAM segments it starts from */
    uint64_t log_position;    /* of this view's log entry */
    uint8_t shard_count, slot_count, site_count;
    struct view_shard shard[SHARDS_LIMIT];
    struct view_slot slot[SLOTS_LIMIT];
    struct view_gang gang[SITES_LIMIT];
};

/* ---- names, records ---- */
/* Round and generation stand beside it. Copies of a shard take equal names for equal bytes, so the
 * attempt says who computed them: no other computation has the same one. */
struct name {
    struct lane_range lanes;
    uint32_t attempt;
};
/* turn: how often the ranks of this launch have opened their gang, which they do for other lanes.
 * Newer launches have higher attempts. */
static inline uint32_t name_attempt(uint8_t site, uint32_t incarnation, unsigned turn)
{
    return incarnation << 12 | (turn & 511) << 3 | site;
}
static inline uint8_t name_home(const struct name *name)
{
    return name->attempt & (SITES_LIMIT - 1);
}
static inline bool name_eq(const struct name *a, const struct name *b)
{
    return lane_range_eq(a->lanes, b->lanes) && a->attempt == b->attempt;
}
bool cover_eq(const struct name *a, uint16_t a_count, const struct name *b, uint16_t b_count);

/* What a contribution of an own-loop run newly commits. Over a cover: the largest step and pass,
 * and all flags. Other runs have zeros. */
enum own_flag {
    OWN_PRESENT = 1, /* in all totals of such a run */
    OWN_MEETS = 2,   /* the site is in a meeting */
    OWN_LAST = 4,    /* its script has left the loop */
    OWN_OFFERS = 8,  /* totals.offered is not 0 */
};
struct own_totals {
    uint64_t step; /* steps that are sealed */
    uint32_t pass; /* from 0 */
    uint8_t flags; /* enum own_flag */
};

struct totals {
    double loss_sum;
    uint64_t correct, samples, nonfinite;
    /* what the mean gradient divides by: tokens, for example; 0: samples */
    double weight;
    /* Of an optimizer of the trainer's own: a hash of the step's settings, which travel behind the
     * gradient; 0: the plan has them. The rate of the first group, for reports; the largest global
     * norm of the mean gradient, 0 off. skips: a sum that is not finite changes nothing. */
    uint64_t settings;
    float lr, clip_norm;
    bool skips;
    struct own_totals own;
    /* Of a cover of an own-loop run: the sites that train, or meet with steps of their own, a bit
     * for each. The others wait for a state. */
    uint8_t with_state;
    /* In a run with a hub, of sites that do not train yet: the newest step that they can read. */
    uint64_t offered;
};

enum record_flag {
    RECORD_CHECKPOINT = 1,
    RECORD_LAST = 2,
    /* of phase prune: prunable weights that are exactly zero stay zero, and their moments with
     * them */
    RECORD_MASKED = 4,
    /* the sum is not finite: parameters and their optimizer stay as they are */
    RECORD_SKIPPED = 8,
};
struct record {                /* commit of one round: immutable, the only truth */
    uint64_t round;            /* applies to version `round`, makes version round + 1 */
    uint32_t generation, view; /* in which it was made */
    /* ledger: samples [first, first + count) of the pass, counted from 0 */
    uint32_t pass;
    uint64_t first;
    uint32_t count;
    float lr, clip; /* clip: factor, 1 when off */
    double norm;    /* of the mean gradient; -1 when not computed */
    uint8_t flags;  /* enum record_flag */
    /* with RECORD_MASKED: prunable weights below it become zero before the step; 0: none */
    float threshold;
    struct totals totals;
    /* with settings of the trainer's own: skipped rounds of this run up to this one */
    uint64_t skipped;
    uint16_t cover_count;
    struct name cover[COVER_LIMIT];
};
/* Whether they are encoded to the same bytes: so no field that is sent is forgotten here. */
bool record_eq(const struct record *a, const struct record *b);
/* what the mean gradient is divided by */
static inline double record_weight(const struct record *r)
{
    return r->totals.weight > 0 ? r->totals.weight : (double)r->count;
}

/* ---- the job, known to everyone after joining: logged once ---- */
#define OWN_ROUNDS (1ull << 48) /* the script of an own-loop run decides where it ends */
struct msg_plan {
    uint64_t rounds; /* of the whole run: where the last phase ends */
    struct phases phases;
    uint64_t samples_per_pass;
    uint32_t batch;
    uint32_t uneven_epochs; /* see struct ledger */
    struct pace pace;
    uint16_t lanes;
    bool deterministic;
    uint64_t seed;
    uint32_t checkpoint_every, ram_every; /* steps; ram_every 0: the spec does not say */
    uint8_t shard_count, slot_count, site_count;
    bool embedded;    /* ps_shards: 0: slot i is rank i of the only gang */
    bool own;         /* an own-loop run: lane i is site i, a version is the sum of one round */
    uint8_t encoding; /* enum encoding, of parameters' gradients in contributions */
    uint8_t slot_site[SLOTS_LIMIT];
    char site_name[SITES_LIMIT][64];
    struct optim_config optim;
    double clip; /* global norm, 0 off: shards report norms always */
    /* the encoded layout follows as payload; 0 and no payload: not known yet */
    uint64_t layout_hash;
};
static inline struct ledger plan_ledger(const struct msg_plan *p)
{
    return (struct ledger){p->samples_per_pass, p->batch, p->uneven_epochs};
}
static inline struct round_steps plan_round(const struct msg_plan *p, uint64_t round)
{
    return pace_round(p->pace, plan_ledger(p), round);
}
/* How many steps made a version: what people call its step. In synchronous training both numbers
 * are equal. */
static inline uint64_t plan_steps(const struct msg_plan *p, uint64_t version)
{
    return pace_is_local(p->pace) ? plan_round(p, version).first : version;
}

/* The lanes that a cover of an own-loop run has, a bit for each. */
static inline uint64_t view_working_lanes(const struct view *v)
{
    uint64_t lanes = 0;
    for (unsigned i = 0; i < v->site_count; i++)
        lanes |= lane_mask(v->gang[i].lanes);
    return lanes;
}

/* ---- checkpoints ---- */
/* writer -> coordinator: a checkpoint part lies in its site's folder, synced */
struct msg_part {
    uint8_t site, shard;
    uint32_t generation;
    uint64_t step, size_bytes;
    uint8_t sha256[32];
    uint64_t record_round; /* of the record that made the version */
};

struct msg_manifest { /* coordinator -> agents: decided; payload: the manifest's bytes */
    uint32_t generation;
    uint64_t step;
    uint64_t site_mask; /* sites that hold all parts */
};

/* ---- codec: the same function reads or writes, so both sides agree by construction ---- */
struct codec {
    struct reader *r;
    struct writer *w;
}; /* exactly one set */
void code_plan(struct codec *c, struct msg_plan *m);
void code_view(struct codec *c, struct view *v);       /* also the log entry */
void code_record(struct codec *c, struct record *rec); /* also the log entry */
void code_part(struct codec *c, struct msg_part *m);
void code_manifest(struct codec *c, struct msg_manifest *m);

#endif
