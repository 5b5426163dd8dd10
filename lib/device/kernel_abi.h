/* What host code and CUDA kernels share: the first argument of every kernel, and the parameters of
 * the data-path kernels. This header compiles as C and as CUDA C++. */
#ifndef VIADUCT_DEVICE_KERNEL_ABI_H
#define VIADUCT_DEVICE_KERNEL_ABI_H

#include <stdint.h>
#include "lib/base/training/lanes.h"
#include "lib/base/training/optimizer.h"

/* The lane sum has the most pointers: a result and one part per lane. Unused pointers are NULL. */
#define KERNEL_ARGUMENTS (LANES_MAX + 2)
struct kernel_pointers {
    void *at[KERNEL_ARGUMENTS];
};

enum block_update {
    UPDATE_NONE,
    UPDATE_PARAMETER, /* optim_apply with TENSOR_PARAMETER */
    UPDATE_PRUNED,    /* optim_apply_masked */
    UPDATE_AVERAGE,   /* optim_apply with TENSOR_STATE */
    UPDATE_DELTA,     /* optim_add_mean */
    UPDATE_MASK       /* optim_mask */
};

/* One row of a table in device memory. One launch handles all blocks of a table. */
struct kernel_block {
    uint64_t offset;       /* of the first element in the float arrays; a multiple of 4 */
    uint64_t offset_bytes; /* codecs: of the encoded block; a multiple of 4 */
    uint32_t elems;        /* 1 to BLOCK_ELEMS */
    uint16_t encoding;     /* codecs: enum encoding */
    uint16_t update;       /* optimizers: enum block_update */
};

/* Elements that lie in rows of a flat array, and one after the other in a packed array. Element i
 * is flat[offset + i + (skip + i) / width * gap]. One launch handles a table of pieces. */
struct kernel_piece {
    uint64_t offset, packed_offset;
    uint64_t gap;   /* from the end of a row to the start of the next */
    uint16_t elems; /* 1 to PATH_TILE */
    uint16_t width; /* of a row: 1 to PATH_TILE */
    uint32_t skip;  /* elements of the first row that precede the piece; below `width` */
};
enum piece_direction { PIECE_PACK, PIECE_UNPACK };

/* The arguments of optim_apply and optim_apply_masked that all blocks of a step share. */
struct kernel_step {
    struct optim_config config;
    double samples;
    uint64_t step;
    float lr, clip, threshold;
};

/* Checksums are linear: those of several arrays, ranks or cells add up. */
struct checksum {
    uint64_t hash;         /* of the bits; each changed, missing or moved word changes it */
    double sum, magnitude; /* of the values with random signs, and of their absolute values */
};
#define CHECKSUM_CELLS 512u /* one per thread block, so no atomics are needed */
struct checksum_params {
    uint64_t n;
    uint32_t salt;  /* chooses the weights and signs of the elements */
    int32_t factor; /* of hash or sum; the magnitude grows only if it is positive */
    uint32_t adds;  /* 0: only the hash changes; 1: only sum and magnitude */
};
#define CHECKSUM_MIX(key) \
    ((key) *= 0x9e3779b1u, (key) ^= (key) >> 15, (key) *= 0x85ebca6bu, (key) ^= (key) >> 13)

/* ---- between kernels.c and the kernels ---- */
#define PATH_THREADS 256u
#define PATH_SWEEP (PATH_THREADS * 4) /* elements when each thread takes one float4 */
#define PATH_SWEEPS 4u
#define PATH_TILE (PATH_SWEEP * PATH_SWEEPS) /* elements of one thread block */
#define PATH_TILES 16u                       /* per row of a table */

/* The lane tree as a program. held[d] is the finished left child of the open node at depth d. Part
 * i takes the held sums in the bits of add[i], deepest first. The result becomes held[keep[i]]. */
#define SUM_LEVELS (LANE_DEPTH_MAX - 1)
struct sum_params {
    uint64_t n;
    uint32_t count;
    uint8_t add[LANES_MAX], keep[LANES_MAX]; /* keep: SUM_LEVELS for the last part */
    uint8_t lanes, edge[LANES_MAX + 1];      /* for the twin: part i is [edge[i], edge[i + 1]) */
};

struct convert_params {
    uint64_t n;
    uint32_t rule; /* enum local_rule */
    float factor;
};

struct table_params {
    uint32_t count;
};

struct piece_params {
    uint32_t count;
    uint32_t direction; /* enum piece_direction */
};

struct optimize_params {
    struct kernel_step step;
    struct optim_factors factors;
    uint32_t count, slots;
};

#endif
