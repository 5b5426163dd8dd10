/* Outbox and inbox of an own-loop rank: the memory of its own tensors, how much of each block is
 * used, and the sparse payloads (sparse.h) made from them and stored into them. No lock and no
 * link inside. Blocks are counted in the layout. */
#ifndef VIADUCT_CLIENT_BOXES_H
#define VIADUCT_CLIENT_BOXES_H

#include "lib/base/training/sparse.h"
#include "lib/net/net.h"

#define PARCEL_BLOCKS_MAX 256 /* present ones */
#define PARCEL_ELEMS_MAX ((size_t)4 * BLOCK_ELEMS)

/* The payload of one message. Its pieces point into itself and into the boxes. */
struct parcel {
    uint32_t block_count; /* that it spans */
    unsigned pieces;
    struct bytes piece[1 + PARCEL_BLOCKS_MAX];
    uint8_t table[sizeof(uint32_t) * (1 + 2 * PARCEL_BLOCKS_MAX)];
    uint8_t encoded[PARCEL_ELEMS_MAX * sizeof(float)];
};

struct boxes;
/* For tensors [first, first + count) of a layout that outlives them. */
int boxes_open(const struct layout *layout, uint32_t first, uint32_t count, struct boxes **out,
               struct err *err);
void boxes_close(struct boxes *b);
void boxes_blocks(const struct boxes *b, uint32_t *first, uint32_t *count);
/* NULL: not an own tensor */
float *boxes_outbox(const struct boxes *b, uint32_t tensor);
float *boxes_inbox(const struct boxes *b, uint32_t tensor);
/* Once. The codebox is for tensors that the caller encodes itself; they follow without gaps. */
int boxes_open_codebox(struct boxes *b, enum encoding encoding, struct err *err);
uint8_t *boxes_codebox(const struct boxes *b, uint32_t tensor, uint64_t *size_bytes);

/* A new contribution, with all blocks absent. raw: none of it is encoded. */
void boxes_begin(struct boxes *b, bool raw);
int boxes_use(struct boxes *b, uint64_t tensor, uint64_t elems, struct err *err);
/* Likewise for a whole tensor in the codebox. */
int boxes_use_code(struct boxes *b, uint64_t tensor, uint64_t elems, struct err *err);
/* The caller still writes the own tensors from this one on. Any other tensor: it writes none. */
void boxes_hold_from(struct boxes *b, uint32_t tensor);
/* The leading own blocks of `range` that fit into one message; at least one, if it has any.
 * False: one of them is held. */
bool boxes_pack(const struct boxes *b, struct sparse_range range, struct parcel *out);

/* A sum of own blocks. False: not a sound payload; nothing has changed. */
bool boxes_store(struct boxes *b, uint32_t first, uint32_t count, const uint8_t *payload,
                 size_t size);
uint64_t boxes_received(const struct boxes *b, uint32_t tensor);
/* By own tensor: whether each of its blocks was stored exactly once since boxes_begin. */
void boxes_stored_once(const struct boxes *b, bool *is_once);

#endif
