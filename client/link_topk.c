/* The codec top-k, for the ranks of an own loop. */
#include "lib/base/training/topk.h"
#include "client/link.h"

uint64_t viaduct_link_code_words(uint64_t elems, double density)
{
    return topk_shape_of(elems, density).words;
}

void viaduct_link_encode(float *values, uint64_t elems, double density, uint32_t *code)
{
    const struct topk_shape shape = topk_shape_of(elems, density);
    topk_encode(&shape, values, code);
}

const char *viaduct_link_decode(float *total, uint64_t elems, double density, const uint32_t *code,
                                uint64_t words, float factor)
{
    const struct topk_shape shape = topk_shape_of(elems, density);
    return topk_add(&shape, code, words, factor, total);
}
