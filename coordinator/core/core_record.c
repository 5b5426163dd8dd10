/* What the record of a round says: learning rate, norm, clip factor, threshold, flags.
 * And whether the sum may be committed at all. */
#include "coordinator/core/core_private.h"

#include <math.h>
#include <stdio.h>
#include <string.h>

/* ---- the record ---- */
static bool has_finite_sum(const struct shard_report *r)
{
    return r->nonfinite == 0 && r->totals.nonfinite == 0 && isfinite(r->totals.loss_sum);
}

/* A trainer with a loss scale finds the largest one that works by trying: too large a one makes the
 * gradient infinite, and that step changes nothing. */
static bool is_skipped(const struct core *c, const struct line *l)
{
    unsigned end = RULE_SKIPALL ? line_end(c, l) : line_begin(c, l) + 1;
    for (unsigned s = line_begin(c, l); s < end; s++)
        if (l->report[s].totals.skips && !has_finite_sum(&l->report[s]))
            return true;
    return false;
}

static double mean_norm(const struct core *c, const struct line *l, double weight)
{
    double sum = 0;
    for (unsigned s = line_begin(c, l); s < line_end(c, l); s++)
        for (uint32_t b = 0; b < c->norm_count[s]; b++)
            sum += c->norm2[c->norm_first[s] + b];
    return sqrt(sum) / weight;
}

static uint64_t skipped_before(const struct core *c, const struct line *l)
{
    uint64_t skipped = 0;
    /* a copy without blocks does not know it after a rollback */
    for (unsigned s = line_begin(c, l); s < line_end(c, l); s++)
        skipped = l->report[s].skipped > skipped ? l->report[s].skipped : skipped;
    return skipped;
}

/* What phase prune adds to a record: at ramp rounds the threshold that the weights of all shards
 * say together. */
static void add_mask(const struct core *c, struct record *r)
{
    const uint32_t *bins[SHARDS_LIMIT];
    double share = phases_ramp(&c->plan.phases, r->round);
    if (phases_masked(&c->plan.phases, r->round))
        r->flags |= RECORD_MASKED;
    for (unsigned s = 0; s < c->view.shard_count; s++)
        bins[s] = c->bins[s];
    if (share > 0)
        r->threshold = magnitude_threshold(bins, c->view.shard_count, share);
}

/* A round of local steps may reach beyond the step that is due. A checkpoint by time that a
 * rollback has voided is due again. */
static bool checkpoint_is_due(const struct core *c, uint64_t round)
{
    uint64_t every = c->plan.checkpoint_every;
    if (c->config.checkpoint_ms)
        return c->now_ms >= c->saves.due_ms || round < c->saves.cut_version;
    return every && plan_steps(&c->plan, round + 1) / every > plan_steps(&c->plan, round) / every;
}

void record_make(const struct core *c, const struct line *l, struct record *r)
{
    const struct shard_report *report = &l->report[line_begin(c, l)];
    struct ledger_span samples = plan_round(&c->plan, l->round).samples;
    *r = (struct record){.round = l->round,
                         .generation = c->view.generation,
                         .view = c->view.number,
                         .clip = 1,
                         .pass = samples.pass,
                         .first = samples.first,
                         .count = samples.count,
                         .totals = report->totals};
    bool own = r->totals.settings != 0;
    double limit = own ? (double)r->totals.clip_norm : c->plan.clip;
    r->lr = own ? r->totals.lr : c->config.lr(c->config.lr_arg, &c->plan.phases, l->round);
    r->norm = mean_norm(c, l, record_weight(r));
    if (limit > 0) {
        double factor = limit / (r->norm + 1e-6); /* as PyTorch's clip_grad_norm_ */
        r->clip = factor < 1 ? (float)factor : 1.0f;
    }
    if (is_skipped(c, l))
        r->flags |= RECORD_SKIPPED;
    if (own)
        r->skipped = skipped_before(c, l) + !!(r->flags & RECORD_SKIPPED);
    add_mask(c, r);
    bool last = l->round + 1 == c->plan.rounds;
    bool stop = c->stopping && c->stop_step == UINT64_MAX;
    if (phases_end(&c->plan.phases, l->round + 1) || stop || checkpoint_is_due(c, l->round))
        r->flags |= RECORD_CHECKPOINT;
    if (last)
        r->flags |= RECORD_LAST;
    r->cover_count = report->cover_count;
    memcpy(r->cover, report->cover, r->cover_count * sizeof r->cover[0]);
}

/* ---- whether it may be committed ---- */
/* Which lanes, and who computed them: "lane 3 of site a, rank 1". Lanes of several sites, or that
 * have moved since, are named alone. */
static void say_lanes(const struct core *c, struct lane_range lanes, char out[160])
{
    int n = snprintf(out, 160, lanes.hi - lanes.lo > 1 ? "lanes %u-%u" : "lane %u", lanes.lo,
                     lanes.hi - 1u);
    for (unsigned i = 0; i < c->view.site_count; i++) {
        const struct view_gang *g = &c->view.gang[i];
        unsigned first = LANES_MAX, last = 0;
        for (unsigned r = 0; r < g->ranks && lanes.lo >= g->lanes.lo && lanes.hi <= g->lanes.hi;
             r++) {
            struct lane_range own = lanes_of_part(g->lanes.hi - g->lanes.lo, r, g->ranks);
            if (g->lanes.lo + own.lo >= lanes.hi || g->lanes.lo + own.hi <= lanes.lo)
                continue;
            first = r < first ? r : first;
            last = r;
        }
        if (first == LANES_MAX)
            continue;
        n +=
            snprintf(out + n, 160 - (size_t)n, " of site %s, rank %u", c->plan.site_name[i], first);
        if (last > first)
            snprintf(out + n, 160 - (size_t)n, " to %u", last);
        return;
    }
}

void record_say_tensor(const struct core *c, uint32_t block, char out[TEXT_LIMIT / 2])
{
    snprintf(out, TEXT_LIMIT / 2, "block %u", block);
    if (c->config.tensor)
        c->config.tensor(c->config.tensor_arg, block, out, TEXT_LIMIT / 2);
}

static bool skips_for_ever(const struct line *l)
{
    for (uint64_t n = 1; n < SKIPS_LIMIT; n++) {
        const struct record *r = l->round >= n ? line_record(l, l->round - n) : NULL;
        if (!r || !(r->flags & RECORD_SKIPPED))
            return false;
    }
    return true;
}

static void end_as_not_finite(struct core *c, const struct line *l, struct core_out *out,
                              const struct shard_report *r)
{
    char tensor[TEXT_LIMIT / 2], lanes[160] = "in the sum of all sites", since[64] = "";
    if (r->totals.skips)
        snprintf(since, sizeof since, ", as in the %u steps before it", SKIPS_LIMIT - 1);
    if (r->nonfinite > 0) {
        record_say_tensor(c, r->nonfinite_block, tensor);
        if (!c->plan.own)
            say_lanes(c, r->nonfinite_lanes, lanes);
        core_diverge(c, out,
                     "step %llu: the gradient of %s is NaN or infinite (%llu values, %s)%s; start "
                     "a new run with a lower learning rate or with gradient clipping",
                     step_of(c, l->round) + 1, tensor, (unsigned long long)r->nonfinite, lanes,
                     since);
    } else {
        if (!c->plan.own)
            snprintf(lanes, sizeof lanes, "lanes 0-%u", c->plan.lanes - 1u);
        core_diverge(c, out,
                     "step %llu: the loss is NaN or infinite (%s)%s; check the data, or "
                     "start a new run with a lower learning rate",
                     step_of(c, l->round) + 1, lanes, since);
    }
}

bool record_is_sound(struct core *c, const struct line *l, struct core_out *out,
                     const struct record *record)
{
    bool skipped = record->flags & RECORD_SKIPPED;
    for (unsigned s = line_begin(c, l); s < line_end(c, l); s++) {
        const struct shard_report *r = &l->report[s];
        if (!has_finite_sum(r) && RULE_FINITE && (!skipped || skips_for_ever(l))) {
            end_as_not_finite(c, l, out, r);
            return false;
        }
        if (r->totals.samples != record->count) {
            core_give_up(c, out,
                         "step %llu: the contributions have %llu samples, but the step has %u; the "
                         "logs of the processes contradict each other, so resume from a checkpoint",
                         step_of(c, l->round) + 1, (unsigned long long)r->totals.samples,
                         record->count);
            return false;
        }
        if (r->totals.settings != record->totals.settings && RULE_SETTINGS) {
            core_give_up(c, out,
                         "step %llu: the ranks have different optimizer settings (learning rate, "
                         "weight decay, ...). Compute the settings only from the step, not from "
                         "time or random numbers",
                         step_of(c, l->round) + 1);
            return false;
        }
    }
    return true;
}
