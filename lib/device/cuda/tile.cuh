/* Kernels over a table of blocks have PATH_TILES thread blocks per row. */
#ifndef VIADUCT_DEVICE_CUDA_TILE_CUH
#define VIADUCT_DEVICE_CUDA_TILE_CUH

#include "lib/device/cuda/kernel.cuh"

struct tile {
    kernel_block block;
    uint64_t offset; /* of the tile's first element in the float arrays */
    uint32_t number; /* within the block */
    uint32_t n;      /* elements; 0 past the end of a short block */
};

DEVICE tile own_tile(ptr<const kernel_block> table)
{
    const kernel_block block = table[blockIdx.x / PATH_TILES];
    uint32_t number = blockIdx.x % PATH_TILES, first = min(number * PATH_TILE, block.elems);
    return {block, block.offset + first, number, min(block.elems - first, PATH_TILE)};
}

/* The index in the tile of this thread's float4 number k. A warp covers 512 adjacent bytes. */
DEVICE uint32_t sweep_index(uint32_t k)
{
    return k * PATH_SWEEP + threadIdx.x * 4;
}

#endif
