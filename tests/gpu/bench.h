/* What the GPU benchmark programs share. bench/gpu.sh runs them. */
#ifndef VIADUCT_TESTS_GPU_BENCH_H
#define VIADUCT_TESTS_GPU_BENCH_H

#include <stdio.h>
#include <stdlib.h>

#include "lib/base/base.h"
#include "lib/device/device.h"

#define BENCH_DEVICE "cuda:0"

static struct device *device;
static struct stream *stream;
static struct err e;

static inline void must(int rc)
{
    if (rc >= 0)
        return;
    fprintf(stderr, "%s\n", e.text);
    exit(1);
}

/* Opens the GPU and returns the number of blocks to measure with. */
static inline uint32_t bench_open(void)
{
    const char *size = getenv("BENCH_BLOCKS");
    unsigned long blocks = size ? strtoul(size, NULL, 10) : 0;
    if (blocks < 1 || blocks > LAYOUT_BLOCKS_MAX)
        must(err_set(&e, ERR_USAGE, "set BENCH_BLOCKS, or run bench/gpu.sh"));
    must(device_open(BENCH_DEVICE, &device, &e));
    must(stream_open(device, &stream, &e));
    return (uint32_t)blocks;
}

/* Waits for the stream and returns the time in seconds. It polls, because a sleep ends late. */
static inline double finish(void)
{
    struct handle h;
    uint64_t polling_until_ms = clock_now_ms() + 1000;
    must(stream_mark(stream, &h, &e));
    while (!handle_done(h) && clock_now_ms() < polling_until_ms)
        continue;
    must(handle_wait(h, 60000, &e));
    return (double)clock_now_ns() * 1e-9;
}

/* Positive random floats on the device. Zeros would take the short paths of the kernels. */
static inline float *random_blocks(uint32_t blocks)
{
    static float block[BLOCK_ELEMS];
    float *x;
    for (uint32_t i = 0; i < BLOCK_ELEMS; i++)
        block[i] = 0.01f + philox_unit(philox4x32(1, i, 0, 0, 0).v[0]);
    must(device_alloc(device, blocks * sizeof block, (void **)&x, &e));
    for (size_t b = 0; b < blocks; b++)
        must(stream_copy(stream, x + b * BLOCK_ELEMS, SPACE_DEVICE, block, SPACE_HOST, sizeof block,
                         NULL, &e));
    finish();
    return x;
}

#endif
