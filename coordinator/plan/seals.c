/* How often a run from shapes seals, and what its seals and its journal cost. This repeats the rule
 * of python/viaduct/loop/checkpoint/pace_policy.py; tests/loop/test_plan_model.py compares them. */
#include <math.h>

#include "lib/base/base.h"
#include "coordinator/plan/plan_private.h"

#define SHARE 0.01
#define MOST_STEPS 500.0
#define MOST_S 600.0
#define JOURNAL_BYTES_PER_SECOND 2e9
#define SMALL_JOURNAL_BYTES 67108864.0

/* Returns the steps between seals by time. Without the time of a step, the longest interval: its
 * journal is the largest. */
static uint32_t paced_every(const struct plan_sealer *sealers, unsigned count, double step_s)
{
    double wanted = step_s > 0 ? 1 : MOST_STEPS,
           most = step_s > 0 ? fmin(MOST_STEPS, MOST_S / step_s) : MOST_STEPS;
    for (const struct plan_sealer *s = sealers; s < sealers + count; s++) {
        if (s->sum_bytes / JOURNAL_BYTES_PER_SECOND >= s->seal_s)
            return 1;
        most = fmin(most, fmax(s->seal_bytes, SMALL_JOURNAL_BYTES) / fmax(s->sum_bytes, 1));
        if (step_s > 0)
            wanted = fmax(wanted, ceil(s->seal_s / (SHARE * step_s)));
    }
    return (uint32_t)fmax(fmin(wanted, most), 1);
}

/* Returns the mean number of seals in a step. A round ends with a seal, and none is made while its
 * change crosses. A seal by time also keeps its distance from the end of the round. */
static double seals_per_step(const struct run_plan *p, const struct job_spec *spec)
{
    const double apart = p->own.seal_every, round = p->pace.every,
                 in_flight = MAX(spec->between.overlap, 1U);
    if (!pace_is_local(p->pace) || (job_training_sites(spec) == 1 && !p->own.paced))
        return 1 / apart;
    if (p->own.paced)
        return (1 + floor(fmax(round - fmax(in_flight, apart), 0) / apart)) / round;
    return (1 + (round - in_flight) / apart) / round;
}

void plan_seals(struct run_plan *p, const struct job_spec *spec, const struct plan_sealer *sealers,
                unsigned count)
{
    for (unsigned i = 0; i < count && !spec->ram_every; i++)
        p->own.paced = p->own.paced || sealers[i].on_gpu;
    p->own.seal_every = p->own.paced ? paced_every(sealers, count, p->shapes.step_ms / 1e3)
                                     : MAX(spec->ram_every, 1U);
    const double share = seals_per_step(p, spec);
    for (const struct plan_sealer *s = sealers; s < sealers + count; s++) {
        double journal_s = s->sum_bytes / JOURNAL_BYTES_PER_SECOND;
        p->own.seal_ms = fmax(p->own.seal_ms, 1e3 * (share * s->seal_s + (1 - share) * journal_s));
    }
}
