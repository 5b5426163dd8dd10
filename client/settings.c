/* An optimizer of the trainer's own: its settings for the step under way, and the checks of what a
 * trainer contributes. */
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "client/client.h"

static_assert(sizeof(struct viaduct_settings) == sizeof(struct group_settings),
              "the settings of client/viaduct.h are those of lib/base/training/declaration.h");

bool settings_own(const struct viaduct *v)
{
    return v->declaration.optimizer.kind != DECLARED_OF_SPEC;
}

static size_t bytes_of_groups(const struct viaduct *v)
{
    return v->declaration.optimizer.group_count * sizeof(struct group_settings);
}

/* Neither 0, which says that there are none, nor LANES_DIFFER. */
static uint64_t hash_of(const struct viaduct *v)
{
    uint64_t h = xxh64_of(&v->settings.clip_norm, sizeof v->settings.clip_norm, 0);
    h = xxh64_of(v->settings.group, bytes_of_groups(v), h);
    return h == 0 || h == LANES_DIFFER ? 1 : h;
}

static int take(struct viaduct *v, const struct viaduct_settings *group, uint32_t count, float clip,
                struct err *err)
{
    const struct declared_optimizer *o = &v->declaration.optimizer;
    if (!settings_own(v))
        return err_set(err, ERR_USAGE,
                       "viaduct_set_optimizer: the run uses the optimizer of its spec; to use your "
                       "own settings, set viaduct_config.optimizer");
    if (count != o->group_count)
        return err_set(
            err, ERR_USAGE,
            "viaduct_set_optimizer: settings for %u parameter groups, but viaduct_join declared %u",
            count, o->group_count);
    for (uint32_t g = 0; g < count; g++)
        if (!isfinite(group[g].lr) || !isfinite(group[g].weight_decay) ||
            !(group[g].beta1 >= 0 && group[g].beta1 <= 1) ||
            (o->kind != DECLARED_SGD && !(group[g].beta1 < 1 && group[g].beta2 >= 0 &&
                                          group[g].beta2 < 1 && group[g].eps >= 0)))
            return err_set(err, ERR_USAGE,
                           "viaduct_set_optimizer: group %u has lr %g, weight_decay %g, beta1 %g, "
                           "beta2 %g, eps %g; one of them is not a number or out of range",
                           g, (double)group[g].lr, (double)group[g].weight_decay,
                           (double)group[g].beta1, (double)group[g].beta2, (double)group[g].eps);
    if (!(clip >= 0) || isinf(clip))
        return err_set(
            err, ERR_USAGE,
            "viaduct_set_optimizer: clip is %g; it must be a positive norm, or 0 for no clipping",
            (double)clip);
    if (!v->settings.group && !(v->settings.group = calloc(1, bytes_of_groups(v))))
        return err_set(err, ERR_NO_MEMORY, "no memory for the settings of %u groups", count);
    memcpy(v->settings.group, group, bytes_of_groups(v));
    v->settings.clip_norm = clip;
    v->settings.hash = hash_of(v);
    return 0;
}

int viaduct_set_optimizer(struct viaduct *v, const struct viaduct_settings *group,
                          uint32_t group_count, float clip, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    /* those of the step before may still have to be sent again */
    if (!v || !v->in_step)
        return client_misused(
            v, error,
            "viaduct_set_optimizer: call it after viaduct_next and before viaduct_contribute");
    membership_lock(v->member);
    int rc = take(v, group, group_count, clip, &err);
    membership_unlock(v->member);
    return rc < 0 ? client_error(error, &err) : 0;
}

/* ---- contributions ---- */
struct totals settings_totals(const struct viaduct *v, const struct lane_totals *of)
{
    struct totals t = {.loss_sum = of->loss_sum,
                       .correct = of->correct,
                       .samples = of->samples,
                       .nonfinite = of->nonfinite,
                       .weight = of->weight};
    if (settings_own(v)) {
        t.settings = v->settings.hash;
        float local = atomic_load(&v->local_lr);
        t.lr = v->every ? local : v->settings.group[0].lr;
        t.clip_norm = v->settings.clip_norm;
        t.skips = v->declaration.optimizer.skip_nonfinite;
    }
    return t;
}

unsigned settings_piece(const struct viaduct *v, struct bytes *out)
{
    if (!settings_own(v))
        return 0;
    *out = (struct bytes){v->settings.group, bytes_of_groups(v)};
    return 1;
}

int settings_check(const struct viaduct *v, const struct viaduct_totals *totals, struct err *err)
{
    unsigned long long step = v->step.step + 1;
    if (settings_own(v) && !v->settings.hash)
        return err_set(err, ERR_USAGE,
                       "step %llu: viaduct_set_optimizer must be called before viaduct_contribute",
                       step);
    for (unsigned i = 0; i < (unsigned)(v->lanes.hi - v->lanes.lo); i++) {
        const struct viaduct_totals *t = &totals[i];
        if (!(t->weight >= 0) || isinf(t->weight))
            return err_set(err, ERR_USAGE, "step %llu: lane %u has the weight %g", step,
                           v->lanes.lo + i, t->weight);
        if ((t->nonfinite > 0 || !isfinite(t->loss_sum)) &&
            !v->declaration.optimizer.skip_nonfinite)
            return err_set(err, ERR_DIVERGED,
                           "step %llu: the loss is NaN or infinite in lane %u (site %s, rank %u); "
                           "check the data, or start a new run with a lower learning rate",
                           step, v->lanes.lo + i, v->is->site, v->is->who.index);
    }
    return 0;
}

int settings_check_gang(const struct viaduct *v, const struct coll_sums *sums, struct err *err)
{
    char lr[NUMBER_TEXT_BYTES];
    bool same = true;
    for (unsigned n = 0; settings_own(v) && n < sums->count; n++)
        same = same && sums->totals[n].settings == v->settings.hash;
    if (same)
        return 0;
    number_text_float(lr, v->settings.group[0].lr);
    return err_set(err, ERR_JOB,
                   "step %llu: the ranks of site %s have different optimizer settings (lr is %s in "
                   "the first group of rank %u). Compute the settings only from the step, not from "
                   "time, random numbers or the loss of one rank",
                   (unsigned long long)v->step.step + 1, v->is->site, lr, v->is->who.index);
}
