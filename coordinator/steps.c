/* The lines of metrics.jsonl in an own-loop run: one for each record that raises the step. Only the
 * newest are in memory; the file has the others. */
#include <math.h>

#include "coordinator/shell/shell.h"

static struct due_line *due_at(struct steps *st, unsigned i)
{
    return &st->due[(st->first + i) % STEPS_DUE];
}

static struct metric metric_of(const struct totals *t, double seconds)
{
    struct metric m = {
        .step = t->own.step,
        .epoch = (uint64_t)t->own.pass + 1,
        .samples = t->samples,
        .loss = t->weight > 0 && isfinite(t->loss_sum) ? t->loss_sum / t->weight : NAN,
        .lr = (double)t->lr,
        .accuracy = NAN,
        .seconds = seconds};
    for (unsigned k = 0; k < METRIC_PARTS; k++)
        m.part[k] = m.part_max[k] = NAN;
    return m;
}

void steps_move_to(struct steps *st, uint64_t step)
{
    st->step = step;
    st->known = true;
    st->base = MIN(st->base, step); /* the sites may have less than this start expected */
    while (st->count > 0 && due_at(st, st->count - 1)->metric.step > step)
        st->count--;
    if (st->count > 0)
        st->newest = due_at(st, st->count - 1)->metric;
}

int64_t steps_record(struct steps *st, const struct record *r, double seconds, uint64_t now_ms)
{
    uint64_t step = r->totals.own.step;
    int64_t moved = (int64_t)(step - st->step);
    bool firm = own_record_is_firm(r);
    bool meets = r->totals.own.flags & OWN_MEETS;
    st->is_unbroken &= !meets && moved >= 0;
    if (!st->is_unbroken)
        st->skipped_samples = 0;
    else if (moved == 0)
        st->skipped_samples += r->totals.samples;
    if (moved <= 0 && !firm)
        return 0;
    steps_move_to(st, step);
    /* A run may have ended between a checkpoint and the exchange that tells its step's loss. */
    bool is_late = st->newest.step && (r->totals.samples > 0 || r->totals.weight > 0);
    /* With local steps, the sites may have gone back to a step between two lines. */
    bool lacks_line = is_late && st->newest.step < step;
    if (!lacks_line && (moved <= 0 || step <= st->base))
        return MIN(moved, (int64_t)0);
    st->base = 0;
    if (st->count == STEPS_DUE)
        steps_next(st);
    st->step_before = st->newest.step;
    st->newest = metric_of(&r->totals, seconds);
    st->newest.samples += moved > 0 ? st->skipped_samples : 0;
    st->skipped_samples = 0;
    st->is_unbroken = !meets;
    *due_at(st, st->count++) = (struct due_line){st->newest, now_ms};
    return moved;
}

const struct due_line *steps_due(const struct steps *st)
{
    return st->count ? &st->due[st->first] : NULL;
}

void steps_next(struct steps *st)
{
    st->first = (st->first + 1) % STEPS_DUE;
    st->count--;
}

void steps_written(struct steps *st, const struct metric *m)
{
    metric_sums_add(&st->sums, m);
    st->written = *m;
}

int steps_cut(struct steps *st, const char *run_dir, struct metric_values *newest, struct err *err)
{
    TRY(metrics_cut(run_dir, st->known ? st->step : UINT64_MAX, &st->written, newest, err));
    st->sums = metrics_sums(run_dir);
    st->skipped_samples = 0; /* the last line may have them already */
    while (st->count > 0 && steps_due(st)->metric.step <= st->written.step)
        steps_next(st);
    st->step = MAX(st->step, st->written.step);
    st->newest = st->count ? due_at(st, st->count - 1)->metric : st->written;
    return 0;
}

uint64_t steps_samples(const struct steps *st)
{
    uint64_t samples = st->sums.samples;
    for (unsigned i = 0; i < st->count; i++)
        samples += st->due[(st->first + i) % STEPS_DUE].metric.samples;
    return samples;
}
