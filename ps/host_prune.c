/* Pruning with limits (prune.h). It works in host memory also for a shard on a GPU, because
 * it happens in at most PRUNE_RAMP_POINTS rounds. */
#include <math.h>
#include <string.h>

#include "lib/base/training/prune.h"
#include "lib/optim/optim.h"
#include "ps/host_private.h"

static bool cuts(const struct ps_host *h, uint32_t block)
{
    return prune_cuts(h->layout, block_at(h, block)->tensor);
}

void host_count_within_limits(struct ps_host *h)
{
    double limit = prune_limit(h->config.plan->phases.sparsity);
    memset(h->bins, 0, sizeof h->bins);
    if (!host_fetch(h))
        return;
    for (uint32_t b = 0; b < h->block_count; b++) {
        host_works(h);
        if (cuts(h, b))
            prune_count(h->bins, column_of(h, 0, b), block_at(h, b)->elems, limit);
    }
}

void host_cut_within_limits(struct ps_host *h, float threshold)
{
    double limit = prune_limit(h->config.plan->phases.sparsity);
    if (!host_fetch(h))
        return;
    for (uint32_t b = 0; b < h->block_count; b++) {
        host_works(h);
        if (!cuts(h, b))
            continue;
        uint32_t count = block_at(h, b)->elems;
        float *weights = column_of(h, 0, b), *slot[CKPT_SLOTS_MAX] = {0};
        for (unsigned k = 0; k < h->slot_count; k++)
            slot[k] = column_of(h, 1 + k, b);
        host_keep(h, b);
        optim_mask(&h->optim, weights, slot, count,
                   fminf(threshold, prune_ceiling(weights, count, limit)));
    }
    h->present = ON_HOST;
}
