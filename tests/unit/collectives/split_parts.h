/* Parts of tensors for tests, by plain loops that share no code with collectives/split.c. */
#ifndef VIADUCT_TESTS_UNIT_COLLECTIVES_SPLIT_PARTS_H
#define VIADUCT_TESTS_UNIT_COLLECTIVES_SPLIT_PARTS_H

#include "lib/base/base.h"
#include "collectives/collectives.h"

static inline struct tensor_part whole_part(const struct tensor_desc *t)
{
    struct tensor_part part = {.gives = 1};
    for (uint32_t d = 0; d < t->dim_count; d++)
        part.count[d] = t->dims[d];
    return part;
}

/* Keeps chunk i of n in dimension d, as torch.chunk does. Without such a dimension, all n are
 * equal and the first gives. */
static inline void cut_part(const struct tensor_desc *t, struct tensor_part *part, uint32_t d,
                            unsigned i, unsigned n)
{
    if (d >= t->dim_count) {
        part->gives = part->gives && i == 0;
        return;
    }
    uint64_t count = part->count[d], chunk = (count + n - 1) / n, first = MIN(chunk * i, count);
    part->first[d] += first;
    part->count[d] = MIN(chunk, count - first);
}

/* The place in the flat arena of element k of a part. */
static inline uint64_t flat_place(const struct tensor_desc *t, const struct tensor_part *part,
                                  uint64_t k)
{
    uint64_t place = t->offset, stride = 1;
    for (uint32_t d = t->dim_count; d-- > 0; k /= part->count[d], stride *= t->dims[d])
        place += (part->first[d] + k % part->count[d]) * stride;
    return place;
}

#endif
