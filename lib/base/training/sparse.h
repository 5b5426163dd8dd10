/* Sparse payloads: how own-loop runs send the blocks [first, first + count) of a message.
 *
 *     uint32 n;  n * {uint32 block, uint32 used};  the data of these n blocks
 *
 * Little-endian. Only blocks that are present are listed, in rising order and counted from the
 * message's first, so absent ones cost nothing. `used` is a number of leading elements, at least 1.
 * A block that has an encoding is whole, unless SPARSE_RAW says that it is fp32 after all. */
#ifndef VIADUCT_BASE_SPARSE_H
#define VIADUCT_BASE_SPARSE_H

#include "lib/base/training/layout.h"

#define SPARSE_RAW (1u << 31) /* in `used` */

/* What a payload may hold. */
struct sparse_range {
    const struct layout *layout;
    uint32_t first, count;  /* first: index in the layout */
    enum encoding encoding; /* of parameters; ENCODING_FLOAT32 where the payload is a sum */
};

struct sparse_block {
    uint32_t block; /* counted from the range's first */
    uint32_t elems;
    enum encoding encoding;
    const uint8_t *data; /* of any alignment */
    size_t bytes;
};

static inline size_t sparse_table_bytes(uint32_t present)
{
    return sizeof(uint32_t) * (1 + 2 * (size_t)present);
}
/* Writes a table's head. A table is its head and its entries, written in any order. */
void sparse_put_head(uint8_t *table, uint32_t present);
void sparse_put_entry(uint8_t *table, uint32_t entry, uint32_t block, uint32_t used);
/* Return how a block with this `used` is encoded, and the size of its data. */
enum encoding sparse_encoding(const struct sparse_range *range, uint32_t block, uint32_t used);
size_t sparse_data_bytes(const struct sparse_range *range, uint32_t block, uint32_t used);

struct sparse_reader {
    struct sparse_range range;
    struct reader table;
    const uint8_t *data;
    size_t bytes; /* of the whole sparse payload */
};
/* Checks all of the sparse payload with which `bytes` begin; false if there is none. The caller
 * compares reader->bytes with `size` unless more may follow. */
bool sparse_open(struct sparse_reader *reader, struct sparse_range range, const void *bytes,
                 size_t size);
/* Reads the next block that is present; false after the last. */
bool sparse_next(struct sparse_reader *reader, struct sparse_block *out);

#endif
