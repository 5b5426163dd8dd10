#include "lib/base/training/ledger.h"

#include <math.h>

#include "lib/base/training/lanes.h"

uint64_t ledger_epoch_steps(struct ledger l)
{
    return l.batch ? l.samples / l.batch + (l.samples % l.batch != 0) : 0;
}

uint64_t ledger_steps(struct ledger l, double epochs)
{
    uint64_t each = ledger_epoch_steps(l);
    double whole = floor(epochs), part = epochs - whole;
    uint64_t steps = (uint64_t)whole * each + (uint64_t)ceil(part * (double)each);
    return steps ? steps : 1;
}

uint64_t ledger_run_steps(struct ledger l, uint64_t steps, double epochs)
{
    return steps ? steps : ledger_steps(l, epochs);
}

double ledger_epochs(struct ledger l, uint64_t steps)
{
    uint64_t each = ledger_epoch_steps(l);
    return each ? (double)steps / (double)each : NAN;
}

/* samples * k / steps, without the large product. */
static uint64_t begin_of(struct ledger l, uint64_t steps, uint64_t k)
{
    return l.samples / steps * k + l.samples % steps * k / steps;
}

struct ledger_span ledger_step(struct ledger l, uint64_t step)
{
    uint64_t steps = ledger_epoch_steps(l), k = step % steps, first = begin_of(l, steps, k);
    uint64_t end = begin_of(l, steps, k + 1);
    if (step / steps < l.uneven_epochs) {
        first = k * l.batch;
        end = k + 1 < steps ? first + l.batch : l.samples;
    }
    return (struct ledger_span){(uint32_t)(step / steps), first, (uint32_t)(end - first)};
}

uint32_t ledger_uneven_epochs(struct ledger l, uint64_t step, uint64_t position)
{
    uint64_t steps = ledger_epoch_steps(l), k = step % steps;
    bool uneven = position == k * l.batch && position != begin_of(l, steps, k);
    return uneven ? (uint32_t)(step / steps) + 1 : 0;
}

struct ledger_span ledger_lane(struct ledger l, uint64_t step, unsigned lanes, unsigned lane)
{
    struct ledger_span s = ledger_step(l, step);
    struct sample_span own = lane_samples(s.count, lanes, lane);
    return (struct ledger_span){s.pass, s.first + own.first, own.count};
}

uint32_t ledger_step_min(struct ledger l)
{
    return (uint32_t)(l.samples / ledger_epoch_steps(l));
}

uint32_t ledger_step_max(struct ledger l)
{
    uint64_t steps = ledger_epoch_steps(l);
    return (uint32_t)(l.samples / steps + (l.samples % steps != 0));
}

uint32_t ledger_lane_max(struct ledger l, unsigned lanes)
{
    return (ledger_step_max(l) + lanes - 1) / lanes;
}
