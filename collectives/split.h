/* A model that is split over several ranks: where the elements of each rank's parts belong.
 *
 * A rank's position is its number within its model. All models of a gang are split alike. A part
 * keeps the order of the flat tensor. So the elements that a rank has of an owner's blocks are
 * consecutive in its part arena, and they can be sent from there. The owner keeps them in a packed
 * array, position after position. Pieces lead from there to the flat blocks.
 *
 *     part arenas  --spans-->  packed array  --pieces-->  own blocks      weights: the reverse
 *
 * These functions only compute; split_host.c and nccl_split.c copy. */
#ifndef VIADUCT_COLLECTIVES_SPLIT_H
#define VIADUCT_COLLECTIVES_SPLIT_H

#include "collectives/transport.h"

/* Consecutive elements of a part arena that belong to one owner. */
struct split_span {
    uint64_t offset, elems;
    uint64_t packed_offset; /* only in split_plan.theirs */
    uint8_t peer;
    bool given, frozen;
};

struct split_plan {
    /* Of this rank's part arena; the peer is the owner. Both ends list them in the same order. */
    struct split_span *mine;
    struct split_span *theirs; /* of this rank's blocks; the peer is a position */
    size_t mine_count, theirs_count;
    /* Offsets count from the first own block. The pieces of frozen tensors come last. */
    struct kernel_piece *piece;
    uint32_t piece_count, moving_pieces;
    uint64_t packed_elems;
};

/* parts: placed, by position and then by tensor. run: the blocks of each rank. ERR_USAGE names a
 * tensor of which some element is not given exactly once. Call split_plan_fini in any case. */
int split_plan_init(struct split_plan *p, const struct coll_config *c,
                    const struct tensor_part *parts, const struct coll_run *run, struct err *err);
void split_plan_fini(struct split_plan *p);

/* The longest piece that begins at element `first` of the part and ends at `end` or earlier. Its
 * offsets count from the start of the tensor and of the part. */
struct kernel_piece part_piece(const struct tensor_desc *t, const struct tensor_part *part,
                               uint64_t first, uint64_t end);

/* ---- split_host.c: the calls of collectives.h with a host transport ---- */
int split_put(struct coll *c, struct arena_slot *slot, struct coll_run run, struct memory from,
              struct err *err);
int split_get(struct coll *c, struct coll_run run, struct memory to, struct err *err);

#endif
