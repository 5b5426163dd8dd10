/* A step of a shard: the sum of its contributions, what the coordinator hears of that sum, and the
 * optimizer. */
#include <string.h>

#include "ps/host_private.h"

/* The contributions of a cover. Their sum is never stored: whoever needs it adds up one block after
 * the other, which costs an addition where a stored sum would cost a copy of the model. */
struct addends {
    uint16_t count;
    struct lane_range node[COVER_LIMIT];
    const uint8_t *part[COVER_LIMIT];
};

static struct addends addends_of(const struct ps_host *h, const struct name *cover, uint16_t count,
                                 const uint16_t *index)
{
    struct addends a = {.count = count};
    for (uint16_t i = 0; i < count; i++) {
        a.node[i] = cover[i].lanes;
        a.part[i] = h->contribution[index[i]];
    }
    return a;
}

/* The sum over one block, in tree order; valid until the next call. Of a frozen block: nothing. */
static const float *sum_block(struct ps_host *h, const struct addends *a, uint32_t block)
{
    const float *part[COVER_LIMIT];
    enum encoding e = encoding_at(h, block);
    size_t first = h->given[block];
    uint64_t n = h->given[block + 1] > first ? h->start[block + 1] - h->start[block] : 0;
    if (a->count == 1 && e == ENCODING_FLOAT32)
        return (const float *)(const void *)(a->part[0] + first);
    if (a->count == 1) {
        encoding_read(e, a->part[0] + first, 0, n, h->summed);
        return h->summed;
    }
    for (uint64_t at = 0; at < n; at += HOST_SUM_FLOATS) {
        for (uint16_t i = 0; i < a->count; i++) {
            part[i] = (const float *)(const void *)(a->part[i] + first) + at;
            if (e == ENCODING_FLOAT32)
                continue;
            part[i] = h->decoded + i * HOST_SUM_FLOATS;
            encoding_read(e, a->part[i] + first, at, MIN(n - at, HOST_SUM_FLOATS),
                          h->decoded + i * HOST_SUM_FLOATS);
        }
        lane_sum_f32(h->config.plan->lanes, (struct lane_range){0, h->config.plan->lanes}, a->node,
                     part, a->count, h->summed + at, MIN(n - at, HOST_SUM_FLOATS), h->scratch);
    }
    return h->summed;
}

static bool measured(const struct ps_host *h, uint64_t version, const struct name *cover,
                     uint16_t count)
{
    const struct measure *m = &h->measure;
    return m->have && m->version == version && cover_eq(m->cover, m->count, cover, count);
}

void host_measure(struct ps_host *h, uint64_t version, const struct name *cover, uint16_t count,
                  const uint16_t *index)
{
    struct measure *m = &h->measure;
    if (measured(h, version, cover, count))
        return;
    *m = (struct measure){.have = true, .version = version, .count = count};
    memcpy(m->cover, cover, count * sizeof *cover);
    h->numbers->measure(h, cover, count, index);
}

void host_measured(struct ps_host *h, uint32_t block, double square_sum, uint32_t nonfinite)
{
    struct measure *m = &h->measure;
    h->norms[block] = host_is_state(h, block) ? 0 : square_sum;
    if (nonfinite && m->nonfinite == 0)
        m->nonfinite_block = h->block_first + block;
    m->nonfinite += nonfinite;
}

struct lane_range host_lanes_not_finite(struct ps_host *h, const struct shard_action *a)
{
    const struct msg_prepared *m = &a->u.prepared;
    uint32_t b = h->measure.nonfinite_block - h->block_first, bad = 0;
    for (uint16_t i = 0; m->cover_count > 1 && i < m->cover_count; i++) {
        struct addends one = {.count = 1, .part = {h->contribution[a->name_index[i]]}};
        block_square_sum(sum_block(h, &one, b), h->start[b + 1] - h->start[b], &bad);
        if (bad)
            return m->cover[i].lanes;
    }
    return (struct lane_range){0, h->config.plan->lanes};
}

/* In a skipped round, what lanes say exactly moves all the same: a loss scale, for example, which
 * must become smaller then. And pruning goes on. */
enum block_update host_update(const struct tensor_desc *t, const struct record *r, bool finite)
{
    bool skipped = r->flags & RECORD_SKIPPED;
    if (t->rules & TENSOR_DELTA)
        return skipped && !finite ? UPDATE_NONE : UPDATE_DELTA;
    if (r->flags & RECORD_MASKED && tensor_prunable(t))
        return skipped ? UPDATE_MASK : UPDATE_PRUNED;
    return skipped ? UPDATE_NONE : t->kind == TENSOR_STATE ? UPDATE_AVERAGE : UPDATE_PARAMETER;
}

struct kernel_step host_step(const struct ps_host *h, const struct tensor_desc *t,
                             const struct shard_action *a)
{
    const struct record *r = &a->u.record;
    const struct group_settings *settings =
        r->flags & RECORD_SKIPPED ? NULL : host_settings(h, a->name_index[0]);
    return (struct kernel_step){
        .config = settings ? optim_with(&h->optim, &settings[t->group]) : h->optim,
        .samples = t->kind == TENSOR_STATE ? (double)r->count : record_weight(r),
        .step = r->round + 1 - r->skipped,
        .lr = settings ? settings[t->group].lr : r->lr,
        .clip = r->clip,
        .threshold = h->config.plan->phases.limited ? 0 : r->threshold}; /* see host_apply */
}

void host_apply(struct ps_host *h, const struct shard_action *a)
{
    if (h->config.plan->phases.limited && a->u.record.threshold > 0)
        host_cut_within_limits(h, a->u.record.threshold);
    h->numbers->apply(h, a);
    h->measure.have = false;
    host_applied(h, a->u.record.round);
    failpoint(FAIL_PS_APPLY);
}

/* ---- numbers in host memory ---- */
static void measure(struct ps_host *h, const struct name *cover, uint16_t count,
                    const uint16_t *index)
{
    struct addends a = addends_of(h, cover, count, index);
    for (uint32_t b = 0; b < h->block_count; b++) {
        uint32_t bad = 0;
        host_works(h);
        if (host_is_frozen(h, b))
            continue; /* it has no sum */
        double square = block_square_sum(sum_block(h, &a, b), block_at(h, b)->elems, &bad);
        host_measured(h, b, square, bad);
    }
}

static void apply_block(struct ps_host *h, const struct shard_action *a, uint32_t b,
                        const float *sum)
{
    const struct tensor_desc *t = host_tensor(h, b);
    struct kernel_step step = host_step(h, t, a);
    uint32_t n = block_at(h, b)->elems, bad = 0;
    float *slot[CKPT_SLOTS_MAX] = {0};
    for (unsigned k = 0; k < h->slot_count; k++)
        slot[k] = column_of(h, 1 + k, b);
    if (a->u.record.flags & RECORD_SKIPPED)
        block_square_sum(sum, n, &bad);
    optimize_block(host_update(t, &a->u.record, !bad), &step, column_of(h, 0, b), slot, sum, n);
}

static void apply(struct ps_host *h, const struct shard_action *a)
{
    const struct record *r = &a->u.record;
    struct addends all = addends_of(h, r->cover, r->cover_count, a->name_index);
    for (uint32_t b = 0; b < h->block_count; b++) {
        host_works(h);
        if (host_is_frozen(h, b))
            continue;
        const float *sum = sum_block(h, &all, b);
        host_keep(h, b);
        apply_block(h, a, b, sum);
    }
}

static void count_magnitudes(struct ps_host *h)
{
    memset(h->bins, 0, sizeof h->bins);
    for (uint32_t b = 0; b < h->block_count; b++) {
        host_works(h);
        if (tensor_prunable(host_tensor(h, b)))
            magnitude_count(h->bins, h->weights + h->start[b], h->start[b + 1] - h->start[b]);
    }
}

const struct numbers_ops numbers_on_host = {measure, count_magnitudes, apply};
