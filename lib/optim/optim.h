/* optim: the step that a committed round takes on a block of weights. Workers and parameter-server
 * shards call the same functions: each rounding is explicit, so the bits are the same on every
 * machine.
 *
 * The order of operations is PyTorch's. `tests/unit/optim/pytorch_test.c` compares with numbers
 * from PyTorch, which `tests/oracle/optimizers.sh` makes. */
#ifndef VIADUCT_OPTIM_OPTIM_H
#define VIADUCT_OPTIM_OPTIM_H

#include <stdint.h>
#include "lib/base/training/declaration.h"
#include "lib/base/training/layout.h"
#include "lib/base/training/optimizer.h"

/* floats of optimizer state per element: sgd 1 (0 without momentum), adam and adamw 2 */
unsigned optim_slots(const struct optim_config *c);
/* "momentum"; "exp_avg", "exp_avg_sq" */
const char *optim_slot_name(const struct optim_config *c, unsigned slot);
const char *optim_name(const struct optim_config *c); /* "sgd", "adam", "adamw" */

/* The declared optimizer takes the place of the spec's, if there is one. */
void optim_declare(struct optim_config *c, const struct declared_optimizer *d);
/* the same optimizer for one group */
struct optim_config optim_with(const struct optim_config *c, const struct group_settings *s);
/* A state of the rule TENSOR_DELTA: adds sum / samples. An element whose sum is zero keeps its
 * bits; whole numbers stay exact as long as value times samples is below 2^24. */
void optim_add_mean(float *state, const float *sum, uint64_t n, uint32_t samples);
/* One committed round on one block. sum: contribution summed over samples; inv_count = 1/samples in
 * float; lr and clip from the record; step: number of applied records after this one (from 1), for
 * bias correction. slots: optim_slots() arrays of n floats. In place. */
void optim_apply(const struct optim_config *c, enum tensor_kind kind, float *weights,
                 float *const *slots, const float *sum, uint64_t n, double samples, float lr,
                 float clip, uint64_t step);
/* The factors that optim_apply uses with these arguments. */
struct optim_factors optim_factors_of(const struct optim_config *c, double samples, float lr,
                                      float clip, uint64_t step);
/* optim_apply for a block of a pruned tensor. Its zeros are its mask: first weights below
 * `threshold` (0: none) become zero, then whatever is exactly zero stays so, with its moments. The
 * mask thus needs no memory, file or message of its own, and cannot disagree with the weights. */
void optim_apply_masked(const struct optim_config *c, float *weights, float *const *slots,
                        const float *sum, uint64_t n, double samples, float lr, float clip,
                        uint64_t step, float threshold);
/* The mask alone, for a step that changes nothing else. */
void optim_mask(const struct optim_config *c, float *weights, float *const *slots, uint64_t n,
                float threshold);
/* Applies the rule to n elements. `to` may be a or b. */
void optim_convert(enum local_rule rule, float factor, const float *a, const float *b, float *to,
                   uint64_t n);
/* Sum of squares in double, fixed order, and the count of non-finite values; for PREPARED. */
double block_square_sum(const float *v, uint64_t n, uint32_t *nonfinite);

#endif
