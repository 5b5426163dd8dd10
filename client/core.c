/* A round, seen from a rank: pull the own blocks of one version, agree with the gang, contribute
 * the sums, and again. */
#include "client/core.h"

#include <string.h>

#include "lib/base/base.h"
#include "client/core_private.h"
#include "client/rules.h"

/* after seeding, other ranks may still have to seed theirs */
#define SEEDED_MS 10
#define NOT_COUNTED UINT64_MAX /* of bytes received: the next count is no news */

struct rank_action *rank_act(struct rank_out *out, enum rank_action_kind kind, uint8_t slot,
                             unsigned shard)
{
    struct rank_action *a =
        out->count < RANK_ACTIONS_MAX ? &out->action[out->count++] : &out->left_out;
    *a = (struct rank_action){.kind = kind, .slot = slot, .shard = (uint8_t)shard};
    return a;
}

void rank_enter(struct rank_core *c, enum rank_phase next)
{
    if (move_allowed(MOVES_OF(RANK_MOVES), c->phase, next))
        c->phase = next;
    else
        c->wrong_move = true;
}

static bool is_member(const struct rank_core *c)
{
    return c->view.number > 0 && c->view.gang[c->config.site].incarnation == c->config.instance;
}

/* It asks and seeds for a trainer that waits. */
static bool waits(const struct rank_core *c)
{
    return is_member(c) && (c->phase == RANK_WAITING || c->phase == RANK_AGREEING);
}

/* Sums go out as soon as they are there, whatever the trainer does before it waits. */
static bool gives(const struct rank_core *c)
{
    return is_member(c) && c->phase != RANK_OUT && c->contributed;
}

/* ---- contributing ---- */
static bool frozen(const struct rank_core *c, unsigned shard, uint32_t block)
{
    return c->config.block[c->config.shard[shard].first + block].frozen;
}

/* How many blocks from `first` on, below `end`, make a message of `most` blocks. Those of frozen
 * tensors have no bytes in it. */
static uint32_t portion(const struct rank_core *c, unsigned shard, uint32_t first, uint32_t end,
                        uint32_t most)
{
    uint32_t at = first;
    for (uint32_t counted = 0; at < end; at++) {
        counted += !frozen(c, shard, at);
        if (counted > most)
            break;
    }
    return at - first;
}

static void offer(const struct rank_core *c, unsigned shard, const struct offer_step *step,
                  struct rank_out *out)
{
    const struct rank_piece *p = &c->piece[shard];
    struct msg_offer *m = &rank_act(out, RANK_OFFER, step->slot, shard)->u.offer;
    *m = (struct msg_offer){.view = c->view.number,
                            .generation = c->view.generation,
                            .shard = (uint8_t)shard,
                            .round = c->target - 1,
                            .turn = step->turn,
                            .block_first = p->first,
                            .block_count = p->count,
                            .name_count = (uint16_t)c->name_count};
    memcpy(m->name, c->name, c->name_count * sizeof c->name[0]);
}

/* Sends, or asks for, what is due of the sums. */
static void contribute(struct rank_core *c, uint64_t now_ms, unsigned shard, struct rank_out *out)
{
    struct offer_step step;
    while (gives(c) && c->piece[shard].speaks &&
           offers_next(&c->piece[shard].offers, now_ms, &step)) {
        if (step.kind == OFFER_ASK)
            offer(c, shard, &step, out);
        else
            rank_act(out, RANK_CONTRIBUTE, step.slot, shard)->nodes = step.nodes;
    }
}

static void contribute_all(struct rank_core *c, uint64_t now_ms, struct rank_out *out)
{
    for (unsigned s = 0; s < c->config.shard_count; s++)
        contribute(c, now_ms, s, out);
}

bool rank_contribution(const struct rank_core *c, const struct rank_action *a,
                       struct rank_cursor *at, struct msg_contribute *m)
{
    const struct rank_piece *p = &c->piece[a->shard];
    if (at->begun && at->block >= p->count)
        *at = (struct rank_cursor){.node = at->node + 1};
    while (at->node < c->name_count && !(a->nodes >> at->node & 1))
        at->node++;
    if (at->node >= c->name_count)
        return false;
    uint32_t first = p->first + at->block,
             count = portion(c, a->shard, first, p->first + p->count, c->config.at_once);
    *m = (struct msg_contribute){.view = c->view.number,
                                 .generation = c->view.generation,
                                 .round = c->target - 1,
                                 .shard = a->shard,
                                 .name = c->name[at->node],
                                 .block_first = first,
                                 .block_count = count};
    at->block += count;
    at->begun = true;
    return true;
}

/* ---- first weights ---- */
/* All that this rank owns of the shard, whichever part was asked for. */
bool rank_seeding(const struct rank_core *c, const struct rank_action *a, struct rank_cursor *at,
                  struct msg_seed *m)
{
    const struct rank_piece *p = &c->piece[a->shard];
    if (at->begun && at->block >= p->count)
        return false;
    *m = (struct msg_seed){.view = c->view.number,
                           .generation = c->view.generation,
                           .shard = a->shard,
                           .block_first = p->first + at->block,
                           .block_count = MIN(p->count - at->block, c->config.at_once)};
    at->block += m->block_count;
    at->begun = true;
    return true;
}

static void seed(struct rank_core *c, uint64_t now_ms, unsigned shard, struct rank_out *out)
{
    struct rank_piece *p = &c->piece[shard];
    if (!waits(c) || !offers_seed(&c->view, shard, c->config.site))
        return;
    if (p->speaks && now_ms >= p->seed_at_ms && !c->has_seed) {
        rank_act(out, RANK_MAKE_SEED, UINT8_MAX, shard);
    } else if (p->speaks && now_ms >= p->seed_at_ms) {
        rank_act(out, RANK_SEED, rank_primary(c, shard), shard)->again = p->seeded;
        p->seeded = true;
        p->seed_at_ms = now_ms + c->config.ask_again_ms;
    }
    /* The pull, or the contribution, was answered with this: both are tried again. */
    p->ask_at_ms = now_ms + SEEDED_MS;
    offers_refused(&p->offers, now_ms + SEEDED_MS);
    p->received = NOT_COUNTED;
}

/* ---- the gang ---- */
void rank_open(struct rank_core *c, struct lane_range lanes, uint32_t first, uint32_t count)
{
    const struct rank_config *k = &c->config;
    bool silent = true;
    pulls_forget(c); /* in the memory of another gang */
    c->held_generation = c->view.generation;
    c->lanes = lanes;
    c->turn++;
    rank_enter(c, RANK_COMPUTING);
    for (unsigned s = 0; s < k->shard_count; s++) {
        uint32_t lo = MAX(k->shard[s].first, first),
                 hi = MIN(k->shard[s].first + k->shard[s].count, first + count);
        c->piece[s] = (struct rank_piece){.received = NOT_COUNTED};
        if (lo < hi) {
            c->piece[s].speaks = true;
            c->piece[s].first = lo - k->shard[s].first;
            c->piece[s].count = hi - lo;
        } else if (k->shard[s].count == 0) {
            /* an empty shard is rank 0's, or its host's */
            c->piece[s].speaks = k->index == (k->embedded ? s : 0);
        }
        silent = silent && !c->piece[s].speaks;
    }
    if (k->sparse && silent)
        c->piece[0].speaks = c->piece[0].listens = true;
}

void rank_close(struct rank_core *c)
{
    c->target -= c->contributed && RULE_BACK;
    c->contributed = false;
    rank_enter(c, RANK_OUT);
}

bool rank_other_lanes(const struct rank_core *c)
{
    return is_member(c) && !lane_range_eq(c->view.gang[c->config.site].lanes, c->lanes);
}

/* ---- a step ---- */
void rank_wait(struct rank_core *c)
{
    rank_enter(c, RANK_WAITING);
}

bool rank_level(const struct rank_core *c)
{
    for (unsigned s = 0; s < c->config.shard_count; s++)
        if (c->piece[s].speaks && (!c->piece[s].have || c->piece[s].version != c->target))
            return false;
    return true;
}

uint64_t rank_vote(struct rank_core *c, bool stopping)
{
    rank_enter(c, RANK_AGREEING);
    c->origin = (struct rank_origin){c->target, c->view.generation,
                                     c->config.embedded && c->view.base == c->target};
    bool last = RULE_LASTW && c->target >= c->config.rounds && rank_level(c);
    return stopping && !last ? UINT64_MAX : c->target << 1 | rank_other_lanes(c);
}

enum rank_accord rank_agreed(struct rank_core *c, const uint64_t *votes, unsigned ranks)
{
    uint64_t mine = c->target;
    bool level = true, lanes = false, stop = false;
    for (unsigned r = 0; r < ranks; r++) {
        if (votes[r] == UINT64_MAX) {
            stop = true;
            continue;
        }
        lanes = lanes || votes[r] & 1;
        level = level && (votes[r] >> 1 == mine || !RULE_LEVEL);
        if (votes[r] >> 1 > c->target) {
            c->target = votes[r] >> 1;
            c->contributed = c->contributed && !RULE_OVER;
        }
    }
    return stop ? RANK_STOP : lanes ? RANK_LANES : level ? RANK_STEP : RANK_WAIT;
}

uint64_t rank_lanes_vote(const struct rank_core *c)
{
    struct lane_range lanes = c->view.gang[c->config.site].lanes;
    return (uint64_t)c->view.number << 32 | (uint32_t)lanes.lo << 16 | lanes.hi;
}

bool rank_lanes_agreed(const uint64_t *votes, unsigned ranks, struct lane_range *lanes,
                       uint32_t *newest)
{
    uint64_t most = 0;
    bool same = true;
    for (unsigned r = 0; r < ranks; r++) {
        most = RULE_NEWEST ? MAX(most, votes[r]) : votes[0];
        same = same && (uint32_t)votes[r] == (uint32_t)votes[0];
    }
    *lanes = (struct lane_range){(uint16_t)(most >> 16), (uint16_t)most};
    *newest = (uint32_t)(most >> 32);
    return same;
}

bool rank_compute(struct rank_core *c)
{
    bool own = c->contributed; /* else it went for a version that others made */
    rank_enter(c, RANK_COMPUTING);
    c->contributed = false;
    return own;
}

void rank_reduced(struct rank_core *c, const struct lane_range *node, unsigned count)
{
    const struct rank_config *k = &c->config;
    c->target++;
    c->contributed = true;
    c->works = c->works || count > 0;
    c->name_count = count;
    for (unsigned n = 0; n < count; n++)
        c->name[n] =
            (struct name){node[n], name_attempt(k->site, k->instance, RULE_TURN ? c->turn : 1)};
    for (unsigned s = 0; s < k->shard_count; s++) {
        c->piece[s].have = false;
        c->piece[s].offers.ask_ms = k->offer_ms;
        offers_begin(&c->piece[s].offers, &c->view, s, k->site, c->piece[s].listens ? 0 : count);
    }
}

void rank_seek(struct rank_core *c, uint64_t version)
{
    c->target = MAX(c->target, version);
    pulls_forget(c);
    for (unsigned s = 0; s < c->config.shard_count; s++)
        c->piece[s].have = false;
}

void rank_give(struct rank_core *c, uint64_t round)
{
    c->target = round;
    rank_reduced(c, &c->lanes, 1);
}

/* ---- events ---- */
void rank_on_trainer(struct rank_core *c, uint64_t now_ms, struct rank_out *out)
{
    out->count = 0;
    contribute_all(c, now_ms, out);
    if (waits(c))
        pulls_ask_all(c, now_ms, out);
}

void rank_on_view(struct rank_core *c, uint64_t now_ms, const struct view *view,
                  struct rank_out *out)
{
    out->count = 0;
    c->view = *view;
    if (c->phase == RANK_OUT || !is_member(c))
        return;
    /* of another generation, it may be */
    if (RULE_VOID)
        pulls_forget(c);
    for (unsigned s = 0; c->held_generation != view->generation && s < SHARDS_LIMIT; s++)
        c->piece[s].fixed = false;
    c->held_generation = view->generation;
    for (unsigned s = 0; s < c->config.shard_count && c->contributed && RULE_AGAIN; s++)
        offers_view(&c->piece[s].offers, view, s, c->config.site);
    contribute_all(c, now_ms, out);
    if (!waits(c))
        return;
    for (unsigned s = 0; s < c->config.shard_count; s++) {
        /* this view's copy may need the seeds of all ranks */
        c->piece[s].have = c->piece[s].have && !RULE_VOID;
        c->piece[s].seeded = false;
        c->piece[s].seed_at_ms = 0;
    }
    /* else the gang is opened anew first, and what comes before that is lost */
    if (!rank_other_lanes(c))
        pulls_ask_all(c, now_ms, out);
}

void rank_on_link(struct rank_core *c, uint64_t now_ms, uint8_t slot, struct rank_out *out)
{
    out->count = 0;
    for (unsigned s = 0; s < c->config.shard_count; s++) {
        offers_linked(&c->piece[s].offers, slot);
        contribute(c, now_ms, s, out);
        if (waits(c) && pulls_source(c, s) == slot && pulls_wanted(c, s))
            pulls_ask(c, now_ms, s, out);
    }
}

bool rank_on_reply(struct rank_core *c, uint64_t now_ms, const struct msg_pullreply *m,
                   struct rank_out *out)
{
    bool other_view = RULE_EPPULL && m->view != c->view.number,
         other_generation = RULE_GENPULL && m->generation != c->view.generation;
    out->count = 0;
    if (m->shard >= c->config.shard_count || other_view || other_generation || !is_member(c))
        return false;
    const struct rank_piece *p = &c->piece[m->shard];
    if (m->status == PULL_NEED_SEED) {
        seed(c, now_ms, m->shard, out);
        return false;
    }
    if (m->status == PULL_EARLY && !early_continues(c, m))
        return false;
    bool mine = p->speaks && m->block_first >= p->first && m->block_first - p->first <= p->count &&
                m->block_count <= p->count - (m->block_first - p->first) &&
                (p->fixed || !m->moving);
    return (c->phase == RANK_WAITING || !RULE_STILL) && mine && m->version >= c->target &&
           !(p->have && p->version >= m->version);
}

void rank_on_wanted(struct rank_core *c, uint64_t now_ms, uint8_t slot, const struct msg_wanted *m,
                    struct rank_out *out)
{
    out->count = 0;
    if (m->shard >= c->config.shard_count || m->view != c->view.number ||
        m->generation != c->view.generation || !c->contributed || m->round != c->target - 1)
        return;
    offers_answered(&c->piece[m->shard].offers, slot, m->turn, m->names);
    contribute(c, now_ms, m->shard, out);
}

/* What is on its way to or from a copy is not lost. All shards are looked at before any pull is
 * queued: those would pass for sums on their way, four times a second, and a copy would never be
 * asked whether it has them. */
static void note_traffic(struct rank_core *c, uint64_t now_ms, const struct rank_traffic *traffic)
{
    for (unsigned s = 0; s < c->config.shard_count; s++) {
        struct rank_piece *p = &c->piece[s];
        uint8_t source = pulls_source(c, s);
        uint64_t received = source == UINT8_MAX ? 0 : traffic->received[source];
        /* an answer is on its way in: the round is committed, nothing is asked for again */
        bool answered = p->received != NOT_COUNTED && received != p->received;
        if (answered)
            p->ask_at_ms = now_ms + c->config.ask_again_ms;
        p->received = received;
        for (unsigned i = 0; i < p->offers.count; i++) {
            uint8_t slot = p->offers.copy[i].slot;
            if (answered || traffic->queued >> slot & 1)
                offers_busy(&p->offers, now_ms, slot);
        }
    }
}

void rank_on_tick(struct rank_core *c, uint64_t now_ms, const struct rank_traffic *traffic,
                  struct rank_out *out)
{
    out->count = 0;
    note_traffic(c, now_ms, traffic);
    for (unsigned s = 0; s < c->config.shard_count; s++) {
        if (waits(c) && pulls_wanted(c, s) && now_ms > c->piece[s].ask_at_ms)
            pulls_ask(c, now_ms, s, out);
        contribute(c, now_ms, s, out);
    }
}

uint32_t rank_needs(const struct rank_core *c)
{
    uint32_t slots = 0;
    if (!(waits(c) || gives(c)) || c->config.embedded || c->lanes.lo == c->lanes.hi)
        return 0;
    for (unsigned s = 0; s < c->config.shard_count; s++) {
        uint8_t source = pulls_source(c, s), primary = rank_primary(c, s);
        if (!c->piece[s].speaks)
            continue;
        slots |= source == UINT8_MAX ? 0 : 1u << source;
        slots |= primary == UINT8_MAX ? 0 : 1u << primary;
    }
    return slots;
}
