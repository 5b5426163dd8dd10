/* What an own-loop rank and the shards send each other: the core (client/core.h) says what, and
 * this does it with outbox and inbox. The loop's thread. */
#include "client/link_private.h"

static uint64_t now_ms(const struct viaduct_link *l)
{
    return loop_now_ms(l->is->loop);
}

/* ---- contributions ---- */
static void owe_nothing(struct viaduct_link *l)
{
    for (unsigned slot = 0; slot < SLOTS_LIMIT; slot++)
        l->owed[slot].shards = 0;
}

/* The next message of that shard to that slot. False: the trainer still writes it. */
static bool send_parcel(struct viaduct_link *l, uint8_t slot, unsigned shard)
{
    const struct rank_core *c = &l->core;
    const struct rank_piece *piece = &c->piece[shard];
    uint32_t *sent = &l->owed[slot].sent[shard];
    struct sparse_range range = {&l->declaration.layout,
                                 c->config.shard[shard].first + piece->first + *sent,
                                 piece->count - *sent, (enum encoding)l->is->plan.encoding};
    if (!boxes_pack(l->boxes, range, &l->parcel))
        return false;
    struct msg_contribute m = {.view = c->view.number,
                               .generation = c->view.generation,
                               .round = c->target - 1,
                               .shard = (uint8_t)shard,
                               .name = c->name[0],
                               .totals = l->totals,
                               .block_first = piece->first + *sent,
                               .block_count = l->parcel.block_count};
    failpoint(FAIL_WORKER_CONTRIBUTE);
    membership_works(l->member);
    *sent += m.block_count;
    /* What is lost is offered again. */
    if (!membership_send_slot(l->member, slot, MSG_CONTRIBUTE, &m, l->parcel.piece,
                              l->parcel.pieces) ||
        *sent == piece->count)
        l->owed[slot].shards &= ~(1u << shard);
    return true;
}

/* In turn, so that no copy waits for all of another's data. */
static void send_owed(struct viaduct_link *l)
{
    if (!l->core.contributed)
        owe_nothing(l);
    for (bool more = true; more;) {
        more = false;
        for (uint8_t slot = 0; slot < l->is->view.slot_count; slot++) {
            uint32_t owed = l->owed[slot].shards;
            if (!owed || ps_peers_full(membership_peers(l->member), slot))
                continue;
            more = send_parcel(l, slot, (unsigned)__builtin_ctz(owed)) || more;
        }
    }
}

static void execute(struct viaduct_link *l)
{
    for (uint32_t i = 0; i < l->out.count; i++) {
        const struct rank_action *a = &l->out.action[i];
        if (a->kind == RANK_PULL) {
            failpoint(FAIL_WORKER_PULL);
            membership_send_slot(l->member, a->slot, MSG_PULL, &a->u.pull, NULL, 0);
        } else if (a->kind == RANK_OFFER) {
            membership_send_slot(l->member, a->slot, MSG_OFFER, &a->u.offer, NULL, 0);
        } else if (a->kind == RANK_CONTRIBUTE && a->slot < SLOTS_LIMIT) {
            l->owed[a->slot].shards |= 1u << a->shard;
            l->owed[a->slot].sent[a->shard] = 0;
        }
    }
    send_owed(l);
}

/* The first rank speaks for its site. Any rank that waits without a lane needs a restart. */
static void tell_given(struct viaduct_link *l)
{
    if (l->is_filling) /* a site whose GPU hangs now is late */
        return;
    bool waits = l->core.contributed || l->core.phase == RANK_WAITING;
    if (l->given.contributed && waits && (l->is->who.index == 0 || rank_other_lanes(&l->core)))
        membership_send(l->member, MSG_PROGRESS, &l->given, NULL, 0);
    l->is_given_told = true;
}

void link_go_on(void *arg)
{
    struct viaduct_link *l = arg;
    membership_lock(l->member);
    if (l->is->end.code == 0) {
        if (!l->is_given_told)
            tell_given(l);
        rank_on_trainer(&l->core, now_ms(l), &l->out);
        execute(l);
    }
    membership_unlock(l->member);
}

void link_send_more(void *arg)
{
    struct viaduct_link *l = arg;
    membership_lock(l->member);
    if (l->is->end.code == 0) {
        if (!l->is_given_told)
            tell_given(l);
        send_owed(l);
    }
    membership_unlock(l->member);
}

/* ---- shards ---- */
static void on_reply(struct viaduct_link *l, const struct msg_pullreply *m, const uint8_t *payload,
                     size_t size)
{
    if (!rank_on_reply(&l->core, now_ms(l), m, &l->out) ||
        !boxes_store(l->boxes, l->core.config.shard[m->shard].first + m->block_first,
                     m->block_count, payload, size))
        return;
    if (m->status == PULL_OK)
        owe_nothing(l); /* the round is committed */
    rank_stored(&l->core, now_ms(l), m, &l->out);
    execute(l);
    if (rank_level(&l->core))
        membership_wake(l->member);
}

static void slot_message(void *arg, uint8_t slot, enum msg_type type, void *m,
                         const uint8_t *payload, size_t size)
{
    struct viaduct_link *l = arg;
    if (type == MSG_PULLREPLY && l->is->end.code == 0) {
        on_reply(l, m, payload, size);
    } else if (type == MSG_WANTED) {
        rank_on_wanted(&l->core, now_ms(l), slot, m, &l->out);
        execute(l);
    }
}

static void slot_linked(void *arg, uint8_t slot)
{
    struct viaduct_link *l = arg;
    l->owed[slot].shards = 0; /* the core asks what it lacks */
    rank_on_link(&l->core, now_ms(l), slot, &l->out);
    execute(l);
}

static void slot_drained(void *arg, uint8_t slot)
{
    (void)slot;
    send_owed(arg);
}

static void tick(void *arg)
{
    struct viaduct_link *l = arg;
    struct rank_traffic traffic = membership_traffic(l->member);
    for (unsigned slot = 0; slot < SLOTS_LIMIT; slot++)
        traffic.queued |= l->owed[slot].shards ? 1u << slot : 0;
    rank_on_tick(&l->core, now_ms(l), &traffic, &l->out);
    execute(l);
}

/* ---- the coordinator ---- */
/* All ranks of a launch open their core once, so their sums have the same name. */
static void planned(void *arg)
{
    struct viaduct_link *l = arg;
    uint16_t site = l->is->who.site;
    uint32_t first, count;
    l->core.config = membership_core_config(l->member);
    l->core.config.held = l->held;
    boxes_blocks(l->boxes, &first, &count);
    rank_open(&l->core, (struct lane_range){site, (uint16_t)(site + 1)}, first, count);
}

static void viewed(void *arg)
{
    struct viaduct_link *l = arg;
    if (l->generation && l->is->view.generation != l->generation) {
        struct err err = ERR_INIT;
        err_set(&err, ERR_ABORTED, "the run has gone back to an earlier state");
        membership_end(l->member, &err);
        return;
    }
    if (!l->generation)
        l->generation = l->is->view.generation;
    owe_nothing(l); /* the core asks what the copies of this view lack */
    rank_on_view(&l->core, now_ms(l), &l->is->view, &l->out);
    execute(l);
}

static void on_keep(struct viaduct_link *l, const struct msg_keep *m)
{
    if (m->generation == l->keep.generation && m->version == l->keep.version &&
        m->step == l->keep.step)
        return;
    l->keep = *m;
    l->keep_taken = false;
}

static void message(void *arg, enum msg_type type, void *m, const uint8_t *payload, size_t size)
{
    struct viaduct_link *l = arg;
    const struct msg_saved *saved = m;
    (void)payload;
    (void)size;
    if (type == MSG_KEEP)
        on_keep(l, m);
    else if (type == MSG_SAVED && saved->final && saved->site == l->is->who.site)
        l->acknowledged = true;
}

static void fill_join(void *arg, struct msg_join *join)
{
    (void)arg;
    join->samples_per_pass = 1; /* means nothing here, but no plan is made without it */
}

static uint32_t heartbeat(void *arg, struct msg_heartbeat *m)
{
    struct viaduct_link *l = arg;
    tell_given(l); /* the coordinator may be a new one */
    m->version = l->finished ? l->is->plan.rounds : l->version;
    m->wan_sent_bytes += l->posted_bytes;
    return rank_other_lanes(&l->core) ? 0 : rank_needs(&l->core);
}

static uint32_t shards(void *arg)
{
    const struct rank_core *c = &((const struct viaduct_link *)arg)->core;
    uint32_t bits = 0;
    for (unsigned s = 0; s < c->config.shard_count; s++)
        bits |= c->piece[s].speaks ? 1U << s : 0;
    return bits;
}

const struct membership_ops link_membership_ops = {.fill_join = fill_join,
                                                   .planned = planned,
                                                   .viewed = viewed,
                                                   .message = message,
                                                   .heartbeat = heartbeat,
                                                   .shards = shards,
                                                   .tick = tick,
                                                   .slot_linked = slot_linked,
                                                   .slot_message = slot_message,
                                                   .slot_drained = slot_drained};
