/* The memory rate of each data-path kernel, in turn with a copy on the device. A rate counts the
 * bytes read plus the bytes written. Prints one JSON line per measurement. */
#include "tests/gpu/bench.h"

#define ROUNDS 5
#define ARRAYS 9

enum work { COPY, SUM, ADAMW, ENCODE, DECODE };
static const struct item {
    const char *name;
    enum work work;
    unsigned arrays; /* float arrays read plus float arrays written */
    enum encoding encoding;
} copy = {"copy", COPY, 2, 0};
static const struct item items[] = {
    {"sum of 2 lanes", SUM, 3, 0},
    {"sum of 8 lanes", SUM, 9, 0},
    {"AdamW", ADAMW, 7, 0},
    {"int8 encode", ENCODE, 1, ENCODING_INT8},
    {"int8 decode", DECODE, 1, ENCODING_INT8},
    {"int4 encode", ENCODE, 1, ENCODING_INT4},
    {"int4 decode", DECODE, 1, ENCODING_INT4},
};

static uint32_t blocks;
static size_t elems;
static float *x[ARRAYS];
static void *table, *encoded;

static void fill_table(enum encoding encoding)
{
    struct kernel_block *row = calloc(blocks, sizeof *row);
    CHECK(row != NULL);
    for (size_t b = 0; b < blocks; b++)
        row[b] = (struct kernel_block){b * BLOCK_ELEMS, encoding_bytes(encoding, b * BLOCK_ELEMS),
                                       BLOCK_ELEMS, encoding, UPDATE_PARAMETER};
    must(stream_copy(stream, table, SPACE_DEVICE, row, SPACE_HOST, blocks * sizeof *row, NULL, &e));
    finish();
    free(row);
}

static int submit(const struct item *item)
{
    static const struct kernel_step step = {
        .config = {.kind = OPTIM_ADAMW, .beta1 = 0.9f, .beta2 = 0.95f, .eps = 1e-8f},
        .samples = 8,
        .step = 10,
        .lr = 1e-4f,
        .clip = 1};
    struct lane_range leaf[ARRAYS], all = {0, (uint16_t)(item->arrays - 1)};
    switch (item->work) {
    case SUM:
        for (unsigned i = 0; i < all.hi; i++)
            leaf[i] = lanes_of_part(all.hi, i, all.hi);
        return stream_lane_sum(stream, all.hi, all, leaf, (const float *const *)x + 1, all.hi, x[0],
                               elems, NULL, &e);
    case ADAMW: return stream_optimize(stream, table, blocks, &step, x[2], x + 3, x[1], NULL, &e);
    case ENCODE: return stream_encode(stream, table, blocks, x[1], encoded, NULL, &e);
    case DECODE: return stream_decode(stream, table, blocks, encoded, x[0], NULL, &e);
    default:
        return stream_copy(stream, x[0], SPACE_DEVICE, x[1], SPACE_DEVICE, elems * sizeof(float),
                           NULL, &e);
    }
}

/* Bytes per second. Many launches hide the latency of the first; a rehearsal makes only one. */
static double rate_of(const struct item *item)
{
    unsigned launches = 1 + blocks / 32;
    size_t bytes = item->arrays * elems * sizeof(float) +
                   (item->encoding ? encoding_bytes(item->encoding, elems) : 0);
    double start = finish();
    for (unsigned i = 0; i < launches; i++)
        must(submit(item));
    return (double)bytes * launches / (finish() - start);
}

int main(void)
{
    blocks = bench_open();
    elems = (size_t)blocks * BLOCK_ELEMS;
    for (unsigned i = 0; i < ARRAYS; i++)
        x[i] = random_blocks(blocks);
    must(device_alloc(device, blocks * sizeof(struct kernel_block), &table, &e));
    must(device_alloc(device, encoding_bytes(ENCODING_INT8, elems), &encoded, &e));
    for (const struct item *item = items; item < items + ARRAY_LEN(items); item++) {
        fill_table(item->encoding);
        rate_of(item); /* loads the kernel and raises the clocks */
        for (int round = 0; round < ROUNDS; round++)
            printf("{\"kernel\": \"%s\", \"rate\": %g, \"copy_rate\": %g}\n", item->name,
                   rate_of(item), rate_of(&copy));
    }
    return 0;
}
