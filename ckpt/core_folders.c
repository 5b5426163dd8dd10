/* Which checkpoint folders count, and which are deleted. */
#include <stdlib.h>
#include <string.h>

#include "ckpt/core.h"
#include "ckpt/rules.h"

static int newest_first(const void *a, const void *b)
{
    const struct ckpt_found *x = a, *y = b;
    if (x->step != y->step)
        return x->step > y->step ? -1 : 1;
    if (x->generation != y->generation)
        return x->generation > y->generation ? -1 : 1;
    if (x->sequence != y->sequence)
        return x->sequence > y->sequence ? -1 : 1;
    if (x->site_index != y->site_index)
        return x->site_index < y->site_index ? -1 : 1;
    return strcmp(x->site, y->site);
}

void ckpt_sort(struct ckpt_found *all, uint32_t count)
{
    qsort(all, count, sizeof *all, newest_first);
}

bool ckpt_superseded(const struct ckpt_found *f, const struct ckpt_found *all, uint32_t count)
{
    const struct ckpt_found *newest = f;
    for (uint32_t i = 0; i < count; i++)
        if (all[i].published &&
            (all[i].generation > newest->generation ||
             (all[i].generation == newest->generation && all[i].step > newest->step)))
            newest = &all[i];
    return newest->generation > f->generation && newest->step < f->step;
}

/* A damaged one is no reason to lose a good one, nor is one that a rollback went below. Until the
 * new generation has a checkpoint, only the ask for its base shows that. */
static bool counts(const struct ckpt_found *f, const struct ckpt_found *all, uint32_t count,
                   struct ckpt_keep keep)
{
    bool above = keep.generation && f->step > keep.step && RULE_KEEPASKED;
    return f->published && !f->damaged && !above && !ckpt_superseded(f, all, count);
}

uint32_t ckpt_to_prune(struct ckpt_found *all, uint32_t count, struct ckpt_keep keep)
{
    uint32_t kept = 0, doomed = 0;
    uint64_t oldest_kept = 0;
    for (uint32_t i = 0; i < count && (kept == 0 || kept < keep.count); i++)
        if (counts(&all[i], all, count, keep)) {
            kept++;
            oldest_kept = all[i].step;
        }
    for (uint32_t i = 0; i < count; i++) {
        /* a slow agent may publish a void checkpoint while the next generation writes below it */
        bool newer = keep.generation && all[i].part_generation > keep.generation && RULE_KEEPPARTS;
        if (all[i].step < oldest_kept && (all[i].step != keep.always || !RULE_KEEPTRAIN) && !newer)
            all[doomed++] = all[i];
    }
    return doomed;
}

bool ckpt_overtaken(const struct ckpt_found *all, uint32_t count, const char *site, uint64_t step,
                    uint32_t generation)
{
    for (uint32_t i = 0; i < count; i++)
        if (all[i].published && all[i].step > step && all[i].generation >= generation &&
            strcmp(all[i].site, site) == 0)
            return true;
    return false;
}
