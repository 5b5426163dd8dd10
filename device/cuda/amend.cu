/* A copy that reports the blocks that it changes. */
#include "device/cuda/tile.cuh"

#define WORDS (PATH_TILE / PATH_THREADS) /* per thread */

/* Pointers: table, source, target, flags. It compares words, so a NaN equals itself and 0 differs
 * from -0. The source is a program's memory and may be misaligned for a float4. */
KERNEL(path_amend, table_params)
{
    ptr<const kernel_block> table = ARG(const kernel_block, 0);
    const kernel_block first = table[0];
    const tile t = own_tile(table);
    if (t.n == 0)
        return;
    ptr<const uint32_t> from = ARG(const uint32_t, 1) + (t.offset - first.offset);
    ptr<uint32_t> to = ARG(uint32_t, 2) + t.offset;
    uint32_t differences = 0;
    /* Without stores in this loop, the latencies of its loads overlap. */
#pragma unroll
    for (uint32_t k = 0; k < WORDS; k++) {
        uint32_t i = k * PATH_THREADS + threadIdx.x;
        if (i < t.n)
            differences |= from[i] ^ to[i];
    }
    /* Atomics on one address run one after another, so only one thread per warp sets the flag. */
    if (__any_sync(WHOLE_WARP, differences != 0) && threadIdx.x % WARP == 0)
        atomicExch(&ARG(uint32_t, 3)[blockIdx.x / PATH_TILES], 1u);
    if (!differences)
        return;
    for (uint32_t i = threadIdx.x; i < t.n; i += PATH_THREADS)
        to[i] = from[i];
}
