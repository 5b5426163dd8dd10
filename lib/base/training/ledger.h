/* Ledger: which samples each step of a run trains. Coordinator, clients, workers, plan and report
 * all ask here.
 *
 * An epoch of N samples has S = ceil(N / batch) steps. Step k of it trains the positions [N*k/S,
 * N*(k+1)/S) of the epoch's permutation. So every sample is trained once per epoch, no step has
 * more than `batch` samples, and the steps of an epoch differ by one sample at most. A short last
 * step would move the weights as far as a full one, with the noise of a few samples. Pure.
 *
 * Dropping the rest would leave samples out, and a larger last step would exceed the planned
 * memory. */
#ifndef VIADUCT_BASE_LEDGER_H
#define VIADUCT_BASE_LEDGER_H

#include <stdint.h>

/* samples: of an epoch; both at least 1 */
struct ledger {
    uint64_t samples;
    uint32_t batch;
    /* So many first epochs have steps of `batch` samples, and the rest in their last one. The first
     * release cut epochs so, and a run that it saved inside an epoch finishes that epoch so. */
    uint32_t uneven_epochs;
};
/* Positions [first, first + count) of the epoch `pass`, which counts from 0. */
struct ledger_span {
    uint32_t pass;
    uint64_t first;
    uint32_t count;
};

/* 0 when samples or batch is 0: not known yet */
uint64_t ledger_epoch_steps(struct ledger l);
/* Steps of a number of epochs; a part of an epoch is rounded up to whole steps. At least 1. */
uint64_t ledger_steps(struct ledger l, double epochs);
/* Steps of a run that is asked for either; steps: 0 when epochs say it. */
uint64_t ledger_run_steps(struct ledger l, uint64_t steps, double epochs);
/* How many epochs so many steps are; NAN: not known yet. */
double ledger_epochs(struct ledger l, uint64_t steps);
struct ledger_span ledger_step(struct ledger l, uint64_t step);
/* The uneven_epochs with which `step` begins at `position` of its epoch: 0 if an even step does, or
 * none. */
uint32_t ledger_uneven_epochs(struct ledger l, uint64_t step, uint64_t position);
/* The samples of one lane of a step; count is 0 when the step has fewer samples than lanes. */
struct ledger_span ledger_lane(struct ledger l, uint64_t step, unsigned lanes, unsigned lane);
/* The fewest and the most samples that a step of an even epoch has, and the most of a lane. */
uint32_t ledger_step_min(struct ledger l);
uint32_t ledger_step_max(struct ledger l);
uint32_t ledger_lane_max(struct ledger l, unsigned lanes);

#endif
