/* Codes of top-k as another site may send them, and the code of any values. Input: the elements
 * (2 bytes), the density, then words that are repeated as often as needed. */
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/training/topk.h"

enum { HEAD_BYTES = 3 };

static void fill(void *to, size_t bytes, const uint8_t *data, size_t size)
{
    for (size_t at = 0; at < bytes; at += size)
        memcpy((uint8_t *)to + at, data, MIN(size, bytes - at));
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    if (size <= HEAD_BYTES)
        return 0;
    const struct topk_shape shape =
        topk_shape_of(1 + (data[0] | data[1] << 8) % (3 * TOPK_GROUP_ELEMS), (data[2] + 1) / 256.0);
    uint32_t *code = calloc(shape.words, sizeof *code);
    float *values = calloc(shape.elems, sizeof *values),
          *total = calloc(shape.elems, sizeof *total);
    CHECK(code && values && total);
    fill(code, shape.words * sizeof *code, data + HEAD_BYTES, size - HEAD_BYTES);
    CHECK(topk_add(&shape, code + 1, shape.words - 1, 1, values));
    const bool is_refused = topk_add(&shape, code, shape.words, 1, values) != NULL;
    CHECK(is_refused == (topk_add(&shape, code, shape.words, 1, NULL) != NULL));
    uint64_t changed = 0;
    for (uint64_t i = 0; i < shape.elems; i++)
        changed += values[i] != 0;
    CHECK(changed <= shape.words / shape.group_words * shape.k);

    fill(values, shape.elems * sizeof *values, data + HEAD_BYTES, size - HEAD_BYTES);
    topk_encode(&shape, values, code);
    CHECK(!topk_add(&shape, code, shape.words, 1, total));
    for (uint64_t i = 0; i < shape.elems; i++)
        CHECK(total[i] == values[i] || (isnan(total[i]) && isnan(values[i])));
    free(code);
    free(values);
    free(total);
    return 0;
}
