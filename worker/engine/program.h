/* Programs: a graph lowered to a flat list of kernel calls over one arena, for a fixed number of
 * samples. */
#ifndef VIADUCT_ENGINE_PROGRAM_H
#define VIADUCT_ENGINE_PROGRAM_H

#include "worker/engine/engine.h"
#include "worker/engine/kernels.h"

/* Where a call's pointer comes from; the base is known when a lane runs. */
enum place {
    AT_NONE,
    AT_ARENA,
    AT_WEIGHTS,
    AT_PACKED,
    AT_GRADIENT,
    AT_PIXELS,
    AT_LABELS,
    AT_METRICS
};
struct operand {
    enum place place;
    uint64_t offset;
}; /* bytes */

struct call {
    enum kernel_id kernel;
    uint8_t count;
    struct operand operand[12];
    union {
        struct normalize_params normalize;
        struct conv_params conv;
        struct norm_params norm;
        struct pool_params pool;
        struct vector_params vector;
        struct image_params image;
        struct dense_params dense;
        struct xent_params xent;
    } params;
};

/* INFER: float pixels in, logits stay in the arena */
enum program_kind { PROGRAM_TRAIN, PROGRAM_EVAL, PROGRAM_INFER };
#define PROGRAM_CALLS_MAX GRAPH_NODES_MAX
struct program {
    uint32_t samples;
    enum program_kind kind;
    uint32_t call_count;
    struct call call[PROGRAM_CALLS_MAX];
    uint64_t arena_bytes;   /* as planned by liveness */
    uint64_t logits_offset; /* in the arena */
};

/* Packed forms of the weights, made once per step: a list of calls and the size of their buffer. */
#define PACKED_TENSORS_MAX 512 /* only tensors of a graph are packed */
struct packing {
    uint32_t call_count;
    struct call call[64];
    uint64_t bytes;
    uint64_t forward_of[PACKED_TENSORS_MAX], backward_of[PACKED_TENSORS_MAX];
};

int packing_plan(const struct graph *g, const struct layout *l, struct packing *out,
                 struct err *err);
/* Lowers with fusion: batch norm + ReLU + pool become one call each way, dense + ReLU one forward
 * call. fuse = false lowers every node by itself. */
int program_lower(const struct graph *g, const struct layout *l, const struct packing *packing,
                  uint32_t samples, enum program_kind kind, bool fuse, struct program *out,
                  struct err *err);

/* Offsets for buffers that live over [first, last] calls so that those alive together do not
 * overlap: best fit by decreasing size. */
struct interval {
    uint64_t bytes;
    uint32_t first, last;
    uint64_t offset;
};
uint64_t memory_plan(struct interval *intervals, uint32_t count);
/* While a program is lowered, the offset of an operand in the arena is the number of its buffer.
 * operands_use extends the buffers' lives to a call. operands_place sets the planned offsets. */
void operands_use(const struct operand *o, unsigned count, uint32_t call, struct interval *buffers);
void operands_place(struct operand *o, unsigned count, const struct interval *buffers);

/* The model's input is pixel * scale + shift, per channel. */
void pixel_normalization(const struct model_config *c, float scale[4], float shift[4]);

#endif
