/* Sums of lanes and of squares, in the order of lib/base/training/lanes.c and lib/optim/optim.c. */
#include "lib/device/cuda/kernel.cuh"

/* Parts that a thread loads before it adds, so that their latencies overlap. */
#define PARTS_AT_ONCE 4u

DEVICE float4 add4(float4 a, float4 b)
{
    return make_float4(a.x + b.x, a.y + b.y, a.z + b.z, a.w + b.w);
}

/* The unrolled loop has constant indexes, so `held` stays in registers. */
DEVICE float4 climb(float4 sum, float4 held[SUM_LEVELS], uint32_t add, int keep)
{
#pragma unroll
    for (int depth = SUM_LEVELS - 1; depth >= 0; depth--) {
        if (add >> depth & 1)
            sum = add4(held[depth], sum);
        held[depth] = depth == keep ? sum : held[depth];
    }
    return sum;
}

/* Pointers: the result, then the parts. One thread block per PATH_SWEEP elements. */
KERNEL(path_lane_sum, sum_params)
{
    uint64_t first = (uint64_t)blockIdx.x * PATH_SWEEP;
    uint32_t n = (uint32_t)min(p.n - first, (uint64_t)PATH_SWEEP), i = threadIdx.x * 4;
    float4 held[SUM_LEVELS] = {}, part[PARTS_AT_ONCE] = {}, sum = {};
    for (uint32_t done = 0; done < p.count; done += PARTS_AT_ONCE) {
#pragma unroll
        for (uint32_t k = 0; k < PARTS_AT_ONCE; k++)
            if (done + k < p.count)
                part[k] = load4(ARG(const float, 1 + done + k) + first, i, n);
#pragma unroll
        for (uint32_t k = 0; k < PARTS_AT_ONCE; k++)
            if (done + k < p.count)
                sum = climb(part[k], held, p.add[done + k], p.keep[done + k]);
    }
    store4(ARG(float, 0) + first, i, n, sum);
}

/* block_square_sum adds element i to chain i % 8. So all threads load, but only eight can add. */
#define CHAINS 8u

/* Pointers: table, floats, squares, counts. One thread block per row of the table. */
KERNEL(path_square_sums, table_params)
{
    SHARED(float, tile, PATH_TILE);
    const kernel_block block = ARG(const kernel_block, 0)[blockIdx.x];
    ptr<const float> from = ARG(const float, 1) + block.offset;
    double chain = 0, total = 0;
    uint32_t bad = 0, all_bad = 0;
    for (uint32_t first = 0; first < block.elems; first += PATH_TILE) {
        uint32_t n = min(block.elems - first, PATH_TILE);
        for (uint32_t i = threadIdx.x; i < n; i += PATH_THREADS)
            tile[i] = from[first + i];
        __syncthreads();
        if (threadIdx.x < CHAINS)
            for (uint32_t i = threadIdx.x; i < n; i += CHAINS) {
                float x = tile[i];
                bad += !isfinite(x);
                chain += (double)x * (double)x;
            }
        __syncthreads();
    }
    if (threadIdx.x >= WARP)
        return;
    for (uint32_t k = 0; k < CHAINS; k++) {
        total += __shfl_sync(WHOLE_WARP, chain, k);
        all_bad += __shfl_sync(WHOLE_WARP, bad, k);
    }
    if (threadIdx.x == 0) {
        ARG(double, 2)[blockIdx.x] = total;
        ARG(uint32_t, 3)[blockIdx.x] = all_bad;
    }
}
