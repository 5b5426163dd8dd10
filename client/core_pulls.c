/* Which blocks a rank holds, and how it asks for the others. */
#include <string.h>

#include "lib/base/base.h"
#include "client/core_private.h"
#include "client/rules.h"

/* ---- which blocks, and from whom ---- */
static uint64_t *held_of(const struct rank_core *c, unsigned shard, uint32_t block)
{
    return &c->config.held[c->config.shard[shard].first + block];
}

void pulls_forget(struct rank_core *c)
{
    memset(c->config.held, 0, c->config.block_count * sizeof *c->config.held);
    for (unsigned s = 0; s < c->config.shard_count; s++) {
        c->piece[s].here = 0;
        c->piece[s].early.version = 0;
    }
}

static bool holds(const struct rank_core *c, unsigned shard, uint32_t first, uint32_t count)
{
    for (uint32_t b = first; b < first + count; b++)
        if (*held_of(c, shard, b) != c->target + 1)
            return false;
    return true;
}

/* All that this rank owns of the shard. Of a large model every answer asks this, so it goes on
 * where it last came to. */
static bool holds_piece(struct rank_core *c, unsigned shard)
{
    struct rank_piece *p = &c->piece[shard];
    if (p->here_of != c->target + 1)
        p->here = 0;
    p->here_of = c->target + 1;
    while (p->here < p->count && holds(c, shard, p->first + p->here, 1))
        p->here++;
    return p->here == p->count;
}

/* How many blocks from `first` on, below `end`, make an answer. Counted in elements: a model has
 * thousands of tensors of some floats, and each of them is a block. One block fits always. */
static uint32_t portion_of(const struct rank_core *c, unsigned shard, uint32_t first, uint32_t end,
                           uint64_t most_elems, bool moving)
{
    const struct rank_block *block = &c->config.block[c->config.shard[shard].first];
    uint32_t at = first;
    for (uint64_t elems = 0; at < end; at++) {
        elems += moving && block[at].frozen ? 0 : block[at].elems;
        if (elems > most_elems && at > first)
            break;
    }
    return at - first;
}

uint8_t rank_primary_in(const struct view *view, unsigned shard)
{
    const struct view_shard *vs = &view->shard[shard];
    for (unsigned i = 0; i < vs->copy_count; i++)
        if (vs->copy[i].role == COPY_PRIMARY)
            return vs->copy[i].slot;
    return UINT8_MAX;
}

uint8_t rank_primary(const struct rank_core *c, unsigned shard)
{
    return rank_primary_in(&c->view, shard);
}

/* The in-sync copy at the own site, else the primary; but for a gang without lanes no weights cross
 * between sites. */
uint8_t pulls_source(const struct rank_core *c, unsigned shard)
{
    const struct view_shard *vs = &c->view.shard[shard];
    const struct view_gang *gang = &c->view.gang[c->config.site];
    for (unsigned i = 0; i < vs->copy_count; i++) {
        bool in_sync = vs->copy[i].role == COPY_PRIMARY || vs->copy[i].role == COPY_SYNC;
        if (in_sync && c->view.slot[vs->copy[i].slot].site == c->config.site)
            return vs->copy[i].slot;
    }
    return gang->lanes.lo == gang->lanes.hi ? UINT8_MAX : rank_primary(c, shard);
}

bool pulls_wanted(const struct rank_core *c, unsigned shard)
{
    const struct rank_piece *p = &c->piece[shard];
    return p->speaks && !(p->have && p->version >= c->target);
}

/* ---- asking ---- */
static void ask_for(struct rank_core *c, uint64_t now_ms, unsigned shard, uint8_t slot,
                    uint32_t first, uint32_t count, struct rank_out *out)
{
    struct rank_piece *p = &c->piece[shard];
    p->ask_at_ms = now_ms + c->config.ask_again_ms;
    if (slot != UINT8_MAX)
        rank_act(out, RANK_PULL, slot, shard)->u.pull =
            (struct msg_pull){.view = c->view.number,
                              .generation = c->view.generation,
                              .shard = (uint8_t)shard,
                              .version = c->target,
                              .block_first = first,
                              .block_count = count,
                              .moving = p->fixed,
                              .early = early_is_open(c, shard)};
}

/* From another site, and where it is large, in chunks, one until the version is there: a question
 * that crosses its answer is answered twice. */
static void ask_on(struct rank_core *c, uint64_t now_ms, unsigned shard, struct rank_out *out)
{
    const struct rank_config *k = &c->config;
    struct rank_piece *p = &c->piece[shard];
    uint8_t slot = pulls_source(c, shard);
    bool nobody = slot == UINT8_MAX,
         near = nobody || k->embedded || c->view.slot[slot].site == k->site;
    if (nobody || k->embedded || (near && p->count <= k->at_once)) {
        if (p->flying == 0)
            ask_for(c, now_ms, shard, slot, p->first, p->count, out);
        p->flying = 1;
        return;
    }
    uint32_t end = p->first + p->count, window = p->flowing ? k->window : 1, count;
    uint64_t most = near ? k->near_elems : k->far_elems;
    for (; (p->next < end || p->count == 0) && p->flying < window; p->next += count) {
        count = portion_of(c, shard, p->next, end, most, p->fixed);
        if (count && holds(c, shard, p->next, count))
            continue;
        ask_for(c, now_ms, shard, slot, p->next, count, out);
        p->flying++;
        if (p->count == 0)
            break;
    }
}

static uint32_t stripe_of(const struct rank_core *c, unsigned shard)
{
    const struct rank_config *k = &c->config;
    return MAX(k->at_once, (c->piece[shard].count + k->window - 1) / k->window);
}

/* What is missing of the stripe in which block `from` lies. Returns the stripe's end. */
static uint32_t ask_stripe(struct rank_core *c, uint64_t now_ms, unsigned shard, uint32_t from,
                           struct rank_out *out)
{
    const struct rank_piece *p = &c->piece[shard];
    uint32_t stripe = stripe_of(c, shard),
             end = p->first + MIN(((from - p->first) / stripe + 1) * stripe, p->count);
    while (from < end && holds(c, shard, from, 1))
        from++;
    if (from < end || p->count == 0)
        ask_for(c, now_ms, shard, pulls_source(c, shard), from, end - from, out);
    return end;
}

void pulls_ask(struct rank_core *c, uint64_t now_ms, unsigned shard, struct rank_out *out)
{
    struct rank_piece *p = &c->piece[shard];
    if (early_is_open(c, shard)) {
        ask_for(c, now_ms, shard, pulls_source(c, shard), p->first + p->early.count,
                p->count - p->early.count, out);
        p->answered = false;
        return;
    }
    if (c->config.sparse) {
        uint32_t at = p->first;
        do
            at = ask_stripe(c, now_ms, shard, at, out);
        while (at < p->first + p->count);
        p->answered = false;
        return;
    }
    p->next = p->first;
    p->flying = 0;
    /* first lanes come right after a commit: that version is there */
    p->flowing = !c->works;
    p->answered = false;
    ask_on(c, now_ms, shard, out);
}

void pulls_ask_all(struct rank_core *c, uint64_t now_ms, struct rank_out *out)
{
    for (unsigned s = 0; s < c->config.shard_count; s++)
        if (pulls_wanted(c, s))
            pulls_ask(c, now_ms, s, out);
}

/* ---- answers ---- */
void rank_stored(struct rank_core *c, uint64_t now_ms, const struct msg_pullreply *m,
                 struct rank_out *out)
{
    struct rank_piece *p = &c->piece[m->shard];
    bool newer = m->version > c->target, first = !p->answered;
    out->count = 0;
    if (m->status == PULL_EARLY) {
        early_stored(c, m);
        return;
    }
    bool was_early = early_is_open(c, m->shard);
    for (uint32_t b = was_early ? early_close(c, m) : 0; b > 0; b--)
        *held_of(c, m->shard, p->first + b - 1) = m->version + 1;
    c->target = m->version;
    uint32_t end = m->block_first + m->block_count;
    bool news = !holds(c, m->shard, m->block_first, m->block_count);
    for (uint32_t b = m->block_first; b < end; b++)
        *held_of(c, m->shard, b) = m->version + 1;
    p->have = holds_piece(c, m->shard);
    p->fixed = p->fixed || p->have;
    p->version = m->version;
    /* others were faster: all pieces must be of one version */
    if (newer) {
        c->contributed = c->contributed && !RULE_OVER;
        for (unsigned s = 0; s < c->config.shard_count; s++)
            if (pulls_wanted(c, s) && (s != m->shard || !first))
                /* what of this one is under way is that version too, when nothing older came
                 * before */
                pulls_ask(c, now_ms, s, out);
    }
    p->flying -= p->flying > 0 && (!newer || first);
    p->flowing = p->answered = true;
    if (p->have)
        return;
    if (!c->config.sparse)
        ask_on(c, now_ms, m->shard, out);
    else if (was_early)
        pulls_ask(c, now_ms, m->shard, out);
    else if (news && (!newer || first) && (end - p->first) % stripe_of(c, m->shard) != 0)
        ask_stripe(c, now_ms, m->shard, end, out); /* an answer that came twice is followed once */
}
