/* Puts and gets of parts with a host transport, whose arenas hold whole tensors. Ranks with GPUs
 * come here only if they cannot use NCCL. */
#include <stdlib.h>

#include "lib/base/base.h"
#include "collectives/split.h"

/* Whether the part is one row of the tensor, as with FSDP alone. */
static bool is_one_row(const struct tensor_desc *t, const struct tensor_part *part)
{
    return part_piece(t, part, part->elems - 1, part->elems).offset ==
           part_piece(t, part, 0, 1).offset + part->elems - 1;
}

static int copy_now(const struct coll *c, struct memory to, struct memory from, uint64_t elems,
                    struct err *err)
{
    struct handle copied;
    TRY(memory_copy(to, from, elems * sizeof(float), &copied, err));
    return coll_wait_copy(c->arenas.gang, copied, COPY_TIMEOUT_MS, err);
}

static int copy_rows(const struct coll *c, const struct tensor_desc *t,
                     const struct tensor_part *part, enum piece_direction direction, float *tensor,
                     struct memory theirs, struct err *err)
{
    struct memory packed = {.pointer = malloc(part->elems * sizeof(float))};
    if (!packed.pointer)
        return err_set(err, ERR_NO_MEMORY, "no memory for a part of tensor '%s'", t->name);
    int rc = direction == PIECE_UNPACK ? copy_now(c, packed, theirs, part->elems, err) : 0;
    for (uint64_t at = 0; rc == 0 && at < part->elems;) {
        struct kernel_piece piece = part_piece(t, part, at, part->elems);
        piece_copy(&piece, direction, tensor, packed.pointer);
        at += piece.elems;
    }
    if (direction == PIECE_PACK)
        rc = copy_now(c, theirs, packed, part->elems, err);
    if (rc != ERR_ABORTED) /* after a deadline the copy may still run */
        free(packed.pointer);
    return rc;
}

/* *last: the copy that may still run. */
static int copy_parts(const struct coll *c, struct coll_run run, enum piece_direction direction,
                      float *arena, struct memory theirs, struct handle *last, struct err *err)
{
    const struct layout *l = c->cfg.layout;
    float *base = theirs.pointer;
    uint64_t base_offset = coll_in_parts(l, c->cfg.parts, run).first_offset;
    *last = (struct handle){0};
    for (uint32_t b = run.first_block; b < run.first_block + run.block_count;) {
        const struct tensor_desc *t = &l->tensors[l->blocks[b].tensor];
        const struct tensor_part *part = &c->cfg.parts[l->blocks[b].tensor];
        b += t->block_count;
        if (!part->elems || (direction == PIECE_UNPACK && !part->gives))
            continue;
        theirs.pointer = base + (part->offset - base_offset);
        if (!is_one_row(t, part)) {
            TRY(copy_rows(c, t, part, direction, arena + t->offset, theirs, err));
            continue;
        }
        struct memory row = {.pointer = arena + t->offset + part_piece(t, part, 0, 1).offset};
        TRY(memory_copy(direction == PIECE_PACK ? theirs : row,
                        direction == PIECE_PACK ? row : theirs, part->elems * sizeof(float), last,
                        err));
    }
    return 0;
}

int split_put(struct coll *c, struct arena_slot *slot, struct coll_run run, struct memory from,
              struct err *err)
{
    struct handle copy;
    TRY(copy_parts(c, run, PIECE_UNPACK, arenas_memory(&c->arenas, slot), from, &copy, err));
    return arenas_copying(&c->arenas, slot, copy, err);
}

int split_get(struct coll *c, struct coll_run run, struct memory to, struct err *err)
{
    struct handle copy;
    TRY(copy_parts(c, run, PIECE_PACK, c->weights, to, &copy, err));
    return coll_wait_copy(c->arenas.gang, copy, COPY_TIMEOUT_MS, err);
}
