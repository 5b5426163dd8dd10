/* The codec top-k: the largest elements of each group of a tensor, with 2 bits for each value.
 *
 * The code of a group has two fp32 sizes, small and large, and then bits, the lowest first:
 *   k entries   1 bit: large; 1 bit: negative; `low_bits` bits: the low part of the place
 *   marks       entry i sets bit i + (its place >> low_bits)
 * That is the code of Elias and Fano, whose length does not depend on the values. Places rise.
 * Zeros are not sent, so a group may have fewer than k marks. It ends at a 32-bit word. */
#ifndef VIADUCT_BASE_TOPK_H
#define VIADUCT_BASE_TOPK_H

#include <stdint.h>

#define TOPK_GROUP_ELEMS 4096

/* Follows from the tensor and the spec, so a code cannot choose how much is read or written. */
struct topk_shape {
    uint64_t elems, words; /* of the tensor, and of its code */
    uint32_t width, k, low_bits, group_words;
};

/* Returns the shape of a tensor's code. elems > 0, 0 <= density <= 1. */
struct topk_shape topk_shape_of(uint64_t elems, double density);
/* Replaces `values` by what the code decodes to. A value that is not finite decodes to such. */
void topk_encode(const struct topk_shape *shape, float *values, uint32_t *code);
/* Adds `factor` times the decoded values to `total`. Returns NULL, or why the code is refused.
 * `total` may then have a part of it. Without `total`, it only checks the code. */
const char *topk_add(const struct topk_shape *shape, const uint32_t *code, uint64_t words,
                     float factor, float *total);

#endif
