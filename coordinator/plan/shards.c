/* What each shard of a plan holds, and how the codecs change its size. */
#include <stdlib.h>

#include "lib/base/base.h"
#include "coordinator/plan/plan_private.h"

unsigned plan_names_of_round(const struct run_plan *p)
{
    unsigned n = 0;
    for (uint32_t i = 0; i < p->site_count; i++)
        n += p->site[i].names;
    return n;
}

/* Counts equal blocks from `first` on. A large model has millions, most like the one before. */
static uint32_t equal_blocks(const struct layout *l, const uint32_t *owner, uint32_t first)
{
    uint32_t b = first + 1;
    while (b < l->block_count && owner[b] == owner[first] &&
           l->blocks[b].tensor == l->blocks[first].tensor &&
           l->blocks[b].elems == l->blocks[first].elems)
        b++;
    return b - first;
}

int plan_shards(struct run_plan *p, const struct view *v, const struct layout *l, struct err *err)
{
    uint32_t *owner = calloc(l->block_count, sizeof *owner);
    if (!owner)
        return err_set(err, ERR_NO_MEMORY, "no memory for the block table");
    double now = 0, model[PLAN_ENCODINGS] = {0}, moments[PLAN_ENCODINGS] = {0};
    p->shard_count = v->shard_count;
    layout_shards(l, v->shard_count, owner);
    for (uint32_t b = 0, n; b < l->block_count; b += n) {
        const uint64_t elems = l->blocks[b].elems;
        struct plan_shard *shard = &p->shard[owner[b]];
        n = equal_blocks(l, owner, b);
        shard->blocks += n;
        shard->bytes += n * elems * sizeof(float);
        if (layout_block_frozen(l, b))
            continue;
        uint64_t sum_bytes = n * encoding_bytes(layout_block_encoding(l, b, p->encoding), elems);
        shard->moving_bytes += n * elems * sizeof(float);
        shard->sum_bytes += sum_bytes;
        now += (double)sum_bytes;
        const struct tensor_desc *t = &l->tensors[l->blocks[b].tensor];
        for (enum encoding e = ENCODING_FLOAT32; e <= ENCODING_BFLOAT16; e++) {
            if (!(t->rules & TENSOR_ROUNDED))
                model[e] += n * (double)encoding_bytes(layout_block_encoding(l, b, e), elems);
            if (t->kind == TENSOR_PARAMETER)
                moments[e] += p->moments * n * (double)encoding_bytes(e ? ENCODING_SIGN : e, elems);
        }
    }
    for (unsigned e = 0; e < PLAN_ENCODINGS; e++) {
        p->size_as[e] = now > 0 ? model[e] / now : 1;
        p->moments_as[e] = now > 0 ? moments[e] / now : 0;
    }
    free(owner);
    for (uint32_t s = 0; s < p->shard_count; s++) {
        struct plan_shard *to = &p->shard[s];
        for (unsigned k = 0; k < v->shard[s].copy_count; k++)
            if (!p->site[v->slot[v->shard[s].copy[k].slot].site].later)
                to->slot[to->copy_count++] = v->shard[s].copy[k].slot;
        to->state_bytes = to->bytes * (1 + p->optimizer_slots);
        to->memory_bytes = to->state_bytes + to->bytes + (to->sum_bytes * plan_names_of_round(p));
        if (p->embedded)
            /* the two newest versions, for ranks that are started again */
            to->memory_bytes += 2 * to->state_bytes;
    }
    for (unsigned s = 0; s < v->slot_count; s++)
        p->slot_site[s] = v->slot[s].site;
    return 0;
}
