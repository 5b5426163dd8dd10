/* Contributions to the open round: which names a copy holds, whole or in part, and how they cover
 * the lanes. */
#include "ps/shard_private.h"

#include <string.h>

static bool same_name(const struct name *a, const struct name *b)
{
    return name_eq(a, b) || (!RULE_ATT && lane_range_eq(a->lanes, b->lanes));
}

static uint64_t *pieces_of(const struct shard *s, uint16_t index)
{
    return s->pieces + (size_t)index * s->words;
}

bool names_sound(const struct shard *s, const struct name *name, const struct totals *totals)
{
    uint16_t site = name_home(name);
    bool sites_lane = lane_range_eq(name->lanes, (struct lane_range){site, (uint16_t)(site + 1)});
    return lane_is_node(s->config.lanes, name->lanes) &&
           (!s->config.own || !RULE_SITELANE || (sites_lane && totals->own.flags & OWN_PRESENT));
}

uint16_t names_find(const struct shard *s, const struct name *name)
{
    for (uint16_t i = 0; i < NAMES_LIMIT; i++)
        if (s->held[i].used && same_name(&s->held[i].name, name))
            return i;
    return UINT16_MAX;
}

static uint16_t free_place(const struct shard *s)
{
    for (uint16_t i = 0; i < NAMES_LIMIT; i++)
        if (!s->held[i].used)
            return i;
    return UINT16_MAX;
}

/* A name that never became whole was never reported, so nothing can depend on it: it makes room
 * when attempts have filled the table; first one of which nothing has come. */
static uint16_t room(const struct shard *s)
{
    uint16_t victim = free_place(s);
    for (uint16_t i = 0; i < NAMES_LIMIT && victim == UINT16_MAX; i++)
        if (s->held[i].hearsay)
            victim = i;
    if (victim != UINT16_MAX)
        return victim;
    for (uint16_t i = 0; i < NAMES_LIMIT; i++)
        if (s->held[i].missing > 0 &&
            (victim == UINT16_MAX || s->held[i].name.attempt < s->held[victim].name.attempt))
            victim = i;
    return victim;
}

static void occupy(struct shard *s, uint16_t i, const struct held *held)
{
    s->held[i] = *held;
    if (s->words)
        memset(pieces_of(s, i), 0, s->words * sizeof(uint64_t));
    for (unsigned p = 0; p < s->peer_count; p++) {
        uint64_t others = ~(1ull << (i % 64));
        s->peer[p].has[i / 64] &= others;
        s->peer[p].sent[i / 64] &= others;
        s->peer[p].far[i / 64] &= others;
    }
}

uint16_t names_take(struct shard *s, const struct name *name, const struct totals *totals)
{
    uint16_t i = names_find(s, name);
    if (i != UINT16_MAX) {
        if (s->held[i].hearsay)
            s->held[i].totals = *totals;
        s->held[i].hearsay = false;
        return i;
    }
    i = room(s);
    if (i != UINT16_MAX)
        occupy(
            s, i,
            &(struct held){
                .used = true, .missing = s->config.block_count, .name = *name, .totals = *totals});
    return i;
}

uint16_t names_hear(struct shard *s, const struct name *name)
{
    uint16_t i = names_find(s, name);
    if (i != UINT16_MAX)
        return i;
    i = free_place(s);
    if (i != UINT16_MAX)
        occupy(s, i,
               &(struct held){
                   .used = true, .hearsay = true, .missing = s->config.block_count, .name = *name});
    return i;
}

bool names_near(const struct shard *s, const struct peer *p, uint16_t index)
{
    return p->role == COPY_SYNC && name_home(&s->held[index].name) == p->site;
}

void names_piece(struct shard *s, uint16_t index, uint32_t first, uint32_t count)
{
    s->held[index].missing -= bits_set(pieces_of(s, index), first, count);
}

bool names_whole(const struct shard *s, uint16_t index)
{
    const struct held *h = &s->held[index];
    return h->used && !h->hearsay && (h->missing == 0 || !RULE_WHOLE);
}

bool names_have_piece(const struct shard *s, uint16_t index, uint32_t first, uint32_t count)
{
    if (s->held[index].hearsay)
        return false;
    const uint64_t *pieces = pieces_of(s, index);
    for (uint32_t b = first; b < first + count; b = pieces[b / 64] == ~0ull ? (b | 63) + 1 : b + 1)
        if (!bit_get(pieces, b))
            return false;
    return true;
}

void names_drop_all(struct shard *s)
{
    memset(s->held, 0, sizeof s->held);
    for (unsigned p = 0; p < s->peer_count; p++) {
        memset(s->peer[p].has, 0, sizeof s->peer[p].has);
        memset(s->peer[p].sent, 0, sizeof s->peer[p].sent);
        memset(s->peer[p].far, 0, sizeof s->peer[p].far);
    }
    s->wants_cover = false;
}

bool names_hold_cover(const struct shard *s, const struct name *cover, uint16_t count)
{
    for (uint16_t i = 0; i < count; i++) {
        uint16_t index = names_find(s, &cover[i]);
        if (index == UINT16_MAX || !names_whole(s, index))
            return false;
    }
    return count > 0;
}

void names_held_by_all(const struct shard *s, uint64_t out[2])
{
    out[0] = out[1] = 0;
    for (uint16_t i = 0; i < NAMES_LIMIT; i++)
        if (names_whole(s, i))
            bit_set(out, i);
    for (unsigned p = 0; RULE_HELD && p < s->peer_count; p++) {
        const struct peer *q = &s->peer[p];
        if (!shard_is_holder(q))
            continue;
        bool level = q->heard && q->version == s->version;
        uint64_t has[2] = {level ? q->has[0] : 0, level ? q->has[1] : 0};
        for (uint16_t i = 0; level && !RULE_SAID && i < NAMES_LIMIT; i++)
            if (names_near(s, q, i))
                bit_set(has, i);
        out[0] &= has[0];
        out[1] &= has[1];
    }
}

/* The newest attempt of exactly this node. */
static uint16_t newest_of(const struct shard *s, const uint64_t among[2], struct lane_range node)
{
    uint16_t best = UINT16_MAX;
    for (uint16_t i = 0; i < NAMES_LIMIT; i++)
        if (bit_get(among, i) && s->held[i].used && lane_range_eq(s->held[i].name.lanes, node) &&
            (best == UINT16_MAX || s->held[i].name.attempt > s->held[best].name.attempt))
            best = i;
    return best;
}

static bool cover_node(const struct shard *s, const uint64_t among[2], struct lane_range node,
                       struct name out[COVER_LIMIT], uint16_t *count)
{
    uint16_t i = newest_of(s, among, node);
    if (i != UINT16_MAX) {
        out[(*count)++] = s->held[i].name;
        return true;
    }
    if (node.hi - node.lo < 2)
        return false;
    uint16_t mid = (uint16_t)((node.lo + node.hi) / 2);
    return cover_node(s, among, (struct lane_range){node.lo, mid}, out, count) &&
           cover_node(s, among, (struct lane_range){mid, node.hi}, out, count);
}

static uint16_t cover_working_lanes(const struct shard *s, const uint64_t among[2],
                                    struct name out[COVER_LIMIT])
{
    uint16_t count = 0;
    for (uint16_t lane = 0; lane < s->config.lanes; lane++) {
        bool works = s->working_lanes >> lane & 1;
        uint16_t i = newest_of(s, among, (struct lane_range){lane, (uint16_t)(lane + 1)});
        if (i == UINT16_MAX && works)
            return 0;
        if (i != UINT16_MAX && (works || !RULE_WORKING))
            out[count++] = s->held[i].name;
    }
    return count;
}

uint16_t names_cover(const struct shard *s, const uint64_t among[2], struct name out[COVER_LIMIT])
{
    uint16_t count = 0;
    if (s->config.own)
        return cover_working_lanes(s, among, out);
    if (!(among[0] | among[1]) ||
        !cover_node(s, among, (struct lane_range){0, s->config.lanes}, out, &count))
        return 0;
    return count;
}

static struct totals own_totals(const struct shard *s, const struct name *cover, uint16_t count)
{
    struct totals t = s->held[names_find(s, &cover[0])].totals;
    for (uint16_t i = 1; i < count; i++) {
        const struct totals *one = &s->held[names_find(s, &cover[i])].totals;
        t.loss_sum += one->loss_sum;
        t.weight += one->weight;
        t.correct += one->correct;
        t.samples += one->samples;
        t.nonfinite += one->nonfinite;
        t.lr = one->lr > t.lr ? one->lr : t.lr;
        t.own.step = one->own.step > t.own.step ? one->own.step : t.own.step;
        t.own.pass = one->own.pass > t.own.pass ? one->own.pass : t.own.pass;
        t.own.flags |= one->own.flags;
        t.offered = one->offered > t.offered ? one->offered : t.offered;
    }
    t.with_state = 0;
    for (uint16_t i = 0; i < count; i++) {
        const struct own_totals *own = &s->held[names_find(s, &cover[i])].totals.own;
        if (!(own->flags & OWN_MEETS) || own->step > 0)
            t.with_state |= (uint8_t)lane_mask(cover[i].lanes);
    }
    return t;
}

struct totals names_totals(const struct shard *s, const struct name *cover, uint16_t count)
{
    if (s->config.own)
        return own_totals(s, cover, count);
    struct totals t = {0};
    struct lane_range nodes[COVER_LIMIT], all = {0, s->config.lanes};
    double losses[COVER_LIMIT], weights[COVER_LIMIT];
    for (uint16_t i = 0; i < count; i++) {
        const struct totals *one = &s->held[names_find(s, &cover[i])].totals;
        nodes[i] = cover[i].lanes;
        losses[i] = one->loss_sum;
        weights[i] = one->weight;
        t.correct += one->correct;
        t.samples += one->samples;
        t.nonfinite += one->nonfinite;
        /* the same for all names, or the job ends (ps/host.c) */
        t.settings = one->settings;
        t.lr = one->lr;
        t.clip_norm = one->clip_norm;
        t.skips = one->skips;
    }
    /* In tree order, as the gradients: the loss series does not depend on how the lanes were
     * cut. */
    t.loss_sum = lane_sum_f64(s->config.lanes, all, nodes, losses, count);
    t.weight = lane_sum_f64(s->config.lanes, all, nodes, weights, count);
    return t;
}

uint32_t shard_early_blocks(const struct shard *s, const struct msg_pull *m,
                            struct shard_early *out)
{
    static const uint64_t all[2] = {~0ull, ~0ull};
    if (s->state != SHARD_SERVING || !shard_in_sync(s) || m->version != s->version + 1)
        return 0;
    out->count = names_cover(s, all, out->cover);
    uint32_t end = m->block_first + (out->count ? m->block_count : 0);
    for (uint16_t i = 0; i < out->count; i++) {
        out->index[i] = names_find(s, &out->cover[i]);
        const uint64_t *pieces = pieces_of(s, out->index[i]);
        uint32_t b = m->block_first;
        while (b < end && bit_get(pieces, b))
            b = pieces[b / 64] == ~0ull ? (b | 63) + 1 : b + 1;
        end = b < end ? b : end;
    }
    return end - m->block_first;
}
