/* Layout: the tensors of a model as one flat fp32 arena of blocks. Shared by engine, client, shards
 * and checkpoints.
 *
 * Tensors lie in declaration order, each starting at a multiple of LAYOUT_ALIGN elements. A tensor
 * slice is cut into blocks of BLOCK_ELEMS elements (the last may be short). A block is the unit of
 * ownership everywhere; its id is (tensor, slice, index); slices are always 1 in this version. */
#ifndef VIADUCT_BASE_LAYOUT_H
#define VIADUCT_BASE_LAYOUT_H

#include <stdint.h>
#include "lib/base/cursor.h"
#include "lib/base/training/encoding.h"
#include "lib/base/err.h"

#define BLOCK_ELEMS 65536u
#define LAYOUT_ALIGN 64u
#define TENSOR_NAME_MAX 256 /* with its terminator */
#define TENSOR_DIMS_MAX 8
#define TENSOR_GROUPS_MAX 1024
#define LAYOUT_TENSORS_MAX 100000
/* 70 billion elements in as many tensors take at most 1,168,116 */
#define LAYOUT_BLOCKS_MAX 1200000

/* state: running statistics, moved by average, not by gradient */
enum tensor_kind { TENSOR_PARAMETER = 1, TENSOR_STATE = 2 };

/* How a tensor moves; bits.
 * delta: a state whose lanes contribute count * (new value - old value); their mean is added.
 * frozen: a parameter that no optimizer touches.
 * rounded: with delta; what lanes contribute may be compressed as gradients are. */
enum tensor_rule { TENSOR_DELTA = 1, TENSOR_FROZEN = 2, TENSOR_ROUNDED = 4 };

/* Of the trainer's own tensor, for exports. The arena holds fp32, whatever this says. */
enum tensor_type {
    TENSOR_FP32,
    TENSOR_FP16,
    TENSOR_BF16,
    TENSOR_FP64,
    TENSOR_INT64,
    TENSOR_INT32,
    TENSOR_INT16,
    TENSOR_INT8,
    TENSOR_UINT8,
    TENSOR_BOOL,
    TENSOR_COMPLEX64, /* from here on: only in checkpoints of own-loop runs */
    TENSOR_FP8_E4M3,
    TENSOR_FP8_E5M2,
    TENSOR_TYPES
};
const char *tensor_type_name(enum tensor_type type); /* "fp32", "bf16", ... */
/* TENSOR_TYPES when there is no such name */
enum tensor_type tensor_type_of(const char *name);

struct tensor_desc {
    char name[TENSOR_NAME_MAX];
    enum tensor_kind kind;
    uint8_t rules;  /* bits of enum tensor_rule */
    uint8_t type;   /* enum tensor_type */
    uint16_t group; /* of the optimizer's settings */
    /* 0, or 1 + index of the earlier tensor whose elements this name shares (tied weights). It has
     * that tensor's offset and elements, and no blocks; that tensor is no alias itself. */
    uint32_t alias;
    uint32_t dim_count;
    uint64_t dims[TENSOR_DIMS_MAX];
    uint64_t elems, offset; /* offset: first element in the flat arena */
    uint32_t first_block, block_count;
};

/* Pruned are the weights of convolutions and dense layers: parameters of at least two dimensions.
 * Biases, scales and shifts of norms have one, and there are few of them; states are no weights. */
static inline bool tensor_prunable(const struct tensor_desc *t)
{
    return t->kind == TENSOR_PARAMETER && t->dim_count >= 2 && !t->alias;
}

struct block_desc {
    uint32_t tensor, slice, index;
    uint32_t elems;
    uint64_t offset; /* first element in the flat arena */
};

struct layout { /* owned by its creator; layout_fini frees */
    uint32_t tensor_count, block_count;
    uint64_t elems; /* size of the flat arena, alignment included */
    struct tensor_desc *tensors;
    const struct tensor_desc **by_name; /* the same, in bytewise order of their names */
    struct block_desc *blocks;
};

/* Declares `count` tensors of which name, kind, dim_count and dims are set, and where they are not
 * zero rules, type, group and alias; computes the rest. Refuses empty and duplicate names, zero
 * dims, and an alias that differs from its tensor in kind or dims (it takes rules, type and group
 * from there). */
int layout_init(struct layout *l, const struct tensor_desc *tensors, uint32_t count,
                struct err *err);
void layout_fini(struct layout *l);
int layout_find(const struct layout *l, const char *name); /* tensor index or -1 */
/* Of a tensor that no optimizer touches: nothing is contributed to it. */
static inline bool layout_block_frozen(const struct layout *l, uint32_t block)
{
    return l->tensors[l->blocks[block].tensor].rules & TENSOR_FROZEN;
}
/* Of a block in contributions. Most states must be exact: the bytes of a schedule are among
 * them. */
static inline enum encoding layout_block_encoding(const struct layout *l, uint32_t block,
                                                  enum encoding of_parameters)
{
    const struct tensor_desc *t = &l->tensors[l->blocks[block].tensor];
    bool exact = t->kind == TENSOR_STATE && !(t->rules & TENSOR_ROUNDED);
    bool moments = t->kind == TENSOR_STATE && of_parameters != ENCODING_FLOAT32;
    return exact ? ENCODING_FLOAT32 : moments ? ENCODING_SIGN : of_parameters;
}
/* Plain tensors have the same bytes as in versions that knew no others. */
void layout_encode(const struct layout *l, struct writer *w);
size_t layout_encoded_bytes(const struct layout *l); /* no more than that */
int layout_decode(struct layout *l, struct reader *r, struct err *err);
/* of what the arena is: names, kinds, dims, aliases; not of rules, types and groups, with which a
 * checkpoint can be gone on from all the same */
uint64_t layout_hash(const struct layout *l);

/* Shard of each block: contiguous runs of blocks of nearly equal element counts, a pure function of
 * layout and shard count. */
void layout_shards(const struct layout *l, uint32_t shards, uint32_t *shard_of_block);
/* one shard's run; count 0: it has none */
void layout_shard(const struct layout *l, uint32_t shards, uint32_t shard, uint32_t *first,
                  uint32_t *count);

#endif
