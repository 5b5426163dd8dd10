/* Checksums of the data that NCCL moves. */
#include "lib/device/cuda/kernel.cuh"

/* Pointers: floats at any offset, cells. Thread block b takes every gridDim.x-th tile, and adds to
 * cell b. */
KERNEL(path_checksum, checksum_params)
{
    SHARED(uint64_t, hashes, PATH_THREADS);
    SHARED(double, sums, PATH_THREADS);
    SHARED(double, magnitudes, PATH_THREADS);
    ptr<const uint32_t> from = ARG(const uint32_t, 0);
    const uint32_t thread = threadIdx.x, block = blockIdx.x;
    const uint32_t tile_elems = PATH_TILE;
    checksum own = {};
    for (uint64_t first = (uint64_t)block * tile_elems; first < p.n;
         first += (uint64_t)gridDim.x * tile_elems) {
#pragma unroll 8
        for (uint32_t k = 0; k < PATH_TILE; k += PATH_THREADS) {
            uint64_t i = first + k + thread;
            if (i >= p.n)
                continue;
            uint32_t word = from[(int64_t)i], key = (uint32_t)i + p.salt;
            CHECKSUM_MIX(key);
            own.hash += (uint64_t)word * (key | 1u);
            if (p.adds) {
                double x = (double)__uint_as_float(word);
                own.sum += key & 1u ? x : -x;
                own.magnitude += fabs(x);
            }
        }
    }
    hashes[thread] = own.hash;
    sums[thread] = own.sum;
    magnitudes[thread] = own.magnitude;
    __syncthreads();
    if (thread > 0)
        return;
    for (uint32_t t = 1; t < PATH_THREADS; t++) {
        own.hash += (uint64_t)hashes[t];
        own.sum += (double)sums[t];
        own.magnitude += (double)magnitudes[t];
    }
    checksum cell = ARG(checksum, 1)[block];
    if (p.adds) {
        cell.sum += p.factor * own.sum;
        cell.magnitude += p.factor > 0 ? own.magnitude : 0;
    } else {
        cell.hash += (uint64_t)(int64_t)p.factor * own.hash;
    }
    ARG(checksum, 1)[block] = cell;
}
