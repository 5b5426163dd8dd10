/* What a rank and the shards send each other: the core (client/core.h) says what, and this does it
 * with weights and sums. The loop's thread. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/client.h"
#include "lib/base/text/size_text.h"

/* ---- which blocks ---- */
void rounds_configure(struct viaduct *v)
{
    struct rank_config *c = &v->core.config;
    *c = membership_core_config(v->member);
    c->held = v->held;
    c->block = v->block;
    for (uint32_t b = 0; b < v->layout.block_count; b++)
        v->block[b] =
            (struct rank_block){v->layout.blocks[b].elems, layout_block_frozen(&v->layout, b)};
}

static const struct block_desc *block_of(const struct viaduct *v, unsigned shard, uint32_t i)
{
    return &v->layout.blocks[v->core.config.shard[shard].first + i];
}

static bool frozen(const struct viaduct *v, unsigned shard, uint32_t i)
{
    return v->block[v->core.config.shard[shard].first + i].frozen;
}

/* Pieces of payload: blocks [first, first + count) of the shard, all or those that move, out of an
 * arena of which arena[0] is element `base`. */
static unsigned gather_blocks(const struct viaduct *v, unsigned shard, uint32_t first,
                              uint32_t count, bool moving, const float *arena, uint64_t base,
                              struct bytes *out)
{
    unsigned n = 0;
    for (uint32_t i = first; i < first + count; i++) {
        const struct block_desc *d = block_of(v, shard, i);
        if (!moving || !frozen(v, shard, i))
            out[n++] = (struct bytes){arena + (d->offset - base), d->elems * sizeof(float)};
    }
    return n;
}

static size_t bytes_of_blocks(const struct viaduct *v, const struct msg_pullreply *m)
{
    size_t bytes = 0;
    for (uint32_t i = m->block_first; i < m->block_first + m->block_count; i++)
        if (!m->moving || !frozen(v, m->shard, i))
            bytes += block_of(v, m->shard, i)->elems * sizeof(float);
    return bytes;
}

/* Pieces of payload: what a contribution has of these blocks of one node's sum. */
static int gather_sums(struct viaduct *v, const struct msg_contribute *m, unsigned node,
                       struct bytes *out, unsigned *count, struct err *err)
{
    const float *sum = v->sums.sum[node]; /* NULL: the GPU has encoded it */
    if (sum && !v->is->plan.encoding) {
        *count = gather_blocks(v, m->shard, m->block_first, m->block_count, true, sum,
                               v->sums.first_offset, out);
        return 0;
    }
    if (sum && !v->encoded &&
        !(v->encoded = malloc(PS_BLOCKS_AT_ONCE * BLOCK_ELEMS * sizeof(float))))
        return err_set(err, ERR_NO_MEMORY, "no memory for compressed gradients");
    uint8_t *to = v->encoded;
    *count = 0;
    for (uint32_t i = m->block_first; i < m->block_first + m->block_count; i++) {
        const struct block_desc *d = block_of(v, m->shard, i);
        uint32_t block = v->core.config.shard[m->shard].first + i;
        if (frozen(v, m->shard, i))
            continue;
        enum encoding e = layout_block_encoding(&v->layout, block, v->is->plan.encoding);
        struct bytes *piece = &out[(*count)++];
        *piece = (struct bytes){to, encoding_bytes(e, d->elems)};
        if (sum) {
            encoding_write(e, sum + (d->offset - v->sums.first_offset), d->elems, to);
            to += piece->size;
        } else {
            TRY(coll_staged_block(group_coll(v->group), node, block, &piece->data, err));
        }
    }
    return 0;
}

/* ---- what the core says ---- */
static void send_to(struct viaduct *v, uint8_t slot, enum msg_type type, const void *m,
                    const struct bytes *payload, unsigned pieces)
{
    if (v->is->plan.embedded)
        embedded_send(v->embedded, slot, type, m, payload, pieces);
    else
        membership_send_slot(v->member, slot, type, m, payload, pieces);
}

static void contribute_on_gpu(struct viaduct *v, const struct rank_action *a)
{
    struct rank_cursor at = {0};
    struct msg_contribute m;
    struct bytes settings = {0};
    if (!rank_contribution(&v->core, a, &at, &m))
        return;
    m.block_count = v->core.config.shard[m.shard].count; /* no message limits the size */
    m.totals = settings_totals(v, &v->sums.totals[at.node]);
    settings_piece(v, &settings);
    failpoint(FAIL_WORKER_CONTRIBUTE);
    embedded_give_sum(v->embedded, &m, at.node, settings.data);
}

static void contribute(struct viaduct *v, const struct rank_action *a)
{
    struct bytes piece[PS_BLOCKS_AT_ONCE + 1];
    struct rank_cursor at = {0};
    struct msg_contribute m;
    struct err err = ERR_INIT;
    embedded_place(v->embedded);
    if (embedded_on_gpu(v->embedded)) {
        contribute_on_gpu(v, a);
        return;
    }
    while (rank_contribution(&v->core, a, &at, &m)) {
        m.totals = settings_totals(v, &v->sums.totals[at.node]);
        unsigned n = 0;
        if (gather_sums(v, &m, at.node, piece, &n, &err) < 0) {
            membership_end(v->member, &err);
            return;
        }
        n += settings_piece(v, &piece[n]);
        failpoint(FAIL_WORKER_CONTRIBUTE);
        send_to(v, a->slot, MSG_CONTRIBUTE, &m, piece, n);
    }
}

void viaduct_init_range(const struct viaduct *v, uint64_t *first, uint64_t *count)
{
    *first = v ? v->own.first_offset : 0;
    *count = v ? v->own.elems : 0;
}

/* NULL: no memory. */
float *client_make_seed(const struct viaduct *v, struct err *err)
{
    float *seed = calloc(v->layout.elems, sizeof *seed);
    if (seed)
        v->init(v->init_arg, v->is->plan.seed, seed);
    else
        err_set(err, ERR_NO_MEMORY, "no memory for the first weights, %s",
                SIZE_TEXT(v->layout.elems * sizeof(float)));
    return seed;
}

/* By the trainer's thread, while it can: the loop's would answer nobody for as long as that takes.
 * A trainer that takes other lanes waits again soon, and no rank needs the seed before that. */
static void want_seed(struct viaduct *v)
{
    struct err err = ERR_INIT;
    if (v->core.phase == RANK_WAITING || rank_other_lanes(&v->core)) {
        v->seed_wanted = true;
        membership_wake(v->member);
        return;
    }
    v->seed = client_make_seed(v, &err);
    v->core.has_seed = v->seed;
    if (!v->seed)
        membership_end(v->member, &err);
}

static void seed(struct viaduct *v, const struct rank_action *a)
{
    struct bytes piece[PS_BLOCKS_AT_ONCE];
    struct rank_cursor at = {0};
    struct msg_seed m;
    if (a->again && !v->is->plan.embedded &&
        ps_peers_queued(membership_peers(v->member), a->slot) > 0)
        return;
    while (rank_seeding(&v->core, a, &at, &m)) {
        unsigned n =
            gather_blocks(v, m.shard, m.block_first, m.block_count, false, v->seed, 0, piece);
        send_to(v, a->slot, MSG_SEED, &m, piece, n);
    }
}

static void execute(struct viaduct *v)
{
    for (uint32_t i = 0; i < v->out.count; i++) {
        const struct rank_action *a = &v->out.action[i];
        switch (a->kind) {
        case RANK_PULL:
            failpoint(FAIL_WORKER_PULL);
            send_to(v, a->slot, MSG_PULL, &a->u.pull, NULL, 0);
            break;
        case RANK_OFFER: send_to(v, a->slot, MSG_OFFER, &a->u.offer, NULL, 0); break;
        case RANK_CONTRIBUTE: contribute(v, a); break;
        case RANK_SEED: seed(v, a); break;
        case RANK_MAKE_SEED: want_seed(v); break;
        }
    }
}

/* ---- events ---- */
static bool store(struct viaduct *v, const struct msg_pullreply *m, const uint8_t *payload,
                  size_t size)
{
    struct err err = ERR_INIT;
    if (embedded_on_gpu(v->embedded) && m->moving)
        return embedded_take_weights(v->embedded, m->version);
    if (size != bytes_of_blocks(v, m))
        return false;
    for (uint32_t i = m->block_first; i < m->block_first + m->block_count; i++) {
        const struct block_desc *d = block_of(v, m->shard, i);
        if (m->moving && frozen(v, m->shard, i))
            continue;
        if (coll_store_block(group_coll(v->group), v->core.config.shard[m->shard].first + i,
                             payload, &err) < 0) {
            membership_end(v->member, &err);
            return false;
        }
        payload += d->elems * sizeof(float);
    }
    return true;
}

static void note_past(struct viaduct *v, const struct msg_pullreply *m)
{
    /* a copy without blocks has heard nothing of the steps before it came */
    if (m->record.round != UINT64_MAX || m->block_count > 0) {
        v->past.version = m->version;
        v->past.norm = m->version > 0 && isfinite(m->record.norm) ? m->record.norm : -1;
        v->past.skipped = m->record.flags & RECORD_SKIPPED;
    }
}

void rounds_reply(struct viaduct *v, const struct msg_pullreply *m, const uint8_t *payload,
                  size_t size)
{
    log_debug(v->is->log, "shard %u answers with version %llu, status %u; wanted %llu", m->shard,
              (unsigned long long)m->version, m->status, (unsigned long long)v->core.target);
    bool mine = rank_on_reply(&v->core, loop_now_ms(v->is->loop), m, &v->out);
    execute(v);
    if (!mine || !store(v, m, payload, size))
        return;
    note_past(v, m);
    rank_stored(&v->core, loop_now_ms(v->is->loop), m, &v->out);
    execute(v);
    membership_wake(v->member);
}

void rounds_wanted(struct viaduct *v, uint8_t slot, const struct msg_wanted *m)
{
    rank_on_wanted(&v->core, loop_now_ms(v->is->loop), slot, m, &v->out);
    execute(v);
}

void rounds_view(struct viaduct *v)
{
    rank_on_view(&v->core, loop_now_ms(v->is->loop), &v->is->view, &v->out);
    execute(v);
}

void rounds_linked(struct viaduct *v, uint8_t slot)
{
    rank_on_link(&v->core, loop_now_ms(v->is->loop), slot, &v->out);
    execute(v);
}

void rounds_tick(struct viaduct *v)
{
    struct rank_traffic traffic = membership_traffic(v->member);
    rank_on_tick(&v->core, loop_now_ms(v->is->loop), &traffic, &v->out);
    execute(v);
}

/* ---- the trainer's thread ---- */
/* The trainer waits, or has given sums. */
void rounds_go_on(void *arg)
{
    struct viaduct *v = arg;
    membership_lock(v->member);
    if (v->is->end.code == 0) {
        rank_on_trainer(&v->core, loop_now_ms(v->is->loop), &v->out);
        execute(v);
    }
    membership_unlock(v->member);
}
