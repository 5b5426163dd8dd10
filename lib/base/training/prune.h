/* Which weights pruning may set to zero. Each rule needs only the layout and one block, so all
 * replicas of a shard decide alike without a message. Pure. */
#ifndef VIADUCT_BASE_PRUNE_H
#define VIADUCT_BASE_PRUNE_H

#include "lib/base/err.h"
#include "lib/base/training/layout.h"
#include "lib/base/training/magnitude.h"

/* Whether a tensor is pruned. False for what tensor_prunable leaves out, and for frozen tensors,
 * embeddings and the head. A layout has no module types: an embedding is tied or has a usual name,
 * and the head is the last matrix. The head of a model without other matrices is pruned. */
bool prune_cuts(const struct layout *l, uint32_t tensor);
/* Fails with ERR_JOB and the way out if pruning would not thin out the model that is served. */
int prune_check(const struct layout *l, struct err *err);

/* Returns the largest share of zeros in a block, and so a tensor: halfway from `sparsity` to 1. */
double prune_limit(double sparsity);
/* Returns the largest threshold that keeps these weights within the limit. */
float prune_ceiling(const float *weights, uint32_t count, double limit);
/* Counts as magnitude_count does, but weights that the limit protects go into the last bin. A
 * threshold from the sum then takes from other blocks what this one cannot give. */
void prune_count(uint32_t bins[MAGNITUDE_BINS], const float *weights, uint32_t count, double limit);

#endif
