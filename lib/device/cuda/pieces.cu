/* Copies between a flat tensor and the packed part that one rank has of it. */
#include "lib/device/cuda/kernel.cuh"

#define WORDS (PATH_TILE / PATH_THREADS) /* per thread */

DEVICE uint64_t flat_index(const kernel_piece &piece, uint32_t i)
{
    return piece.offset + i + (piece.skip + i) / piece.width * piece.gap;
}

/* Pointers: table, flat, packed. One thread block per piece. Rows start at any float, so it copies
 * words. All loads precede the stores, so that their latencies overlap. */
KERNEL(path_pieces, piece_params)
{
    const kernel_piece piece = ARG(const kernel_piece, 0)[blockIdx.x];
    bool packs = p.direction == PIECE_PACK;
    ptr<const uint32_t> from = packs ? ARG(const uint32_t, 1) : ARG(const uint32_t, 2);
    ptr<uint32_t> to = packs ? ARG(uint32_t, 2) : ARG(uint32_t, 1);
    uint32_t word[WORDS];
#pragma unroll
    for (uint32_t k = 0, i = threadIdx.x; k < WORDS; k++, i += PATH_THREADS)
        if (i < piece.elems)
            word[k] = from[packs ? flat_index(piece, i) : piece.packed_offset + i];
#pragma unroll
    for (uint32_t k = 0, i = threadIdx.x; k < WORDS; k++, i += PATH_THREADS)
        if (i < piece.elems)
            to[packs ? piece.packed_offset + i : flat_index(piece, i)] = word[k];
}
