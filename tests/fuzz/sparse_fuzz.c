/* Sparse payloads as another machine may send them, and what a server does with those that it
 * accepts. Input: encoding, first block, block count, then payloads one after the other. */
#include <math.h>

#include "lib/base/base.h"
#include "ps/sums.h"

enum { HEAD_BYTES = 3, PAYLOADS = 3 };

static const struct layout *model(void)
{
    static const struct tensor_desc tensors[] = {
        {.name = "small", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {3}},
        {.name = "note", .kind = TENSOR_STATE, .dim_count = 1, .dims = {40}},
        {.name = "groups", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {130}},
        {.name = "blocks", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {BLOCK_ELEMS + 1}}};
    static struct layout layout;
    struct err err = ERR_INIT;
    CHECK(layout.blocks || layout_init(&layout, tensors, ARRAY_LEN(tensors), &err) == 0);
    return &layout;
}

/* The search that skips small values finds what the sum has. */
static void add_up(struct block_set *given, struct block_set *sum)
{
    static float scratch[BLOCK_ELEMS];
    const struct block_set *sets[PAYLOADS] = {&given[0], &given[1], &given[2]};
    uint32_t nonfinite = 0;
    for (uint32_t b = 0; b < sum->block_count; b++)
        nonfinite += block_sets_nonfinite(sets, PAYLOADS, b, scratch);
    for (unsigned i = 0; i < PAYLOADS; i++)
        CHECK(block_set_add(sum, &given[i]));
    for (uint32_t b = block_set_next(sum, 0); b < sum->block_count;
         b = block_set_next(sum, b + 1)) {
        const struct addend *a = block_set_sum(sum, b);
        CHECK(a && a->elems <= model()->blocks[b].elems);
        for (uint32_t i = 0; i < a->elems; i++)
            nonfinite -= !isfinite(((const float *)(const void *)a->data)[i]);
    }
    CHECK(nonfinite == 0);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    if (size < HEAD_BYTES)
        return 0;
    struct sparse_range range = {model(), data[1], data[2], data[0] % (ENCODING_BFLOAT16 + 1)};
    struct sum_pool pool = {0};
    struct block_set sum = {.pool = &pool, .block_count = model()->block_count};
    struct block_set given[PAYLOADS] = {sum, sum, sum};
    struct sparse_reader reader;
    size_t at = HEAD_BYTES;
    for (unsigned i = 0; i < PAYLOADS && sparse_open(&reader, range, data + at, size - at); i++) {
        CHECK(block_set_store(&given[i], range.first, &reader));
        at += reader.bytes;
        CHECK(reader.data == data + at);
    }
    add_up(given, &sum);
    block_set_fini(&sum);
    for (unsigned i = 0; i < PAYLOADS; i++)
        block_set_fini(&given[i]);
    sum_pool_fini(&pool);
    CHECK(pool.bytes == 0);
    return 0;
}
