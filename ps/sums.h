/* The numbers of an own-loop run: contributions and their sum, as sets of blocks.
 *
 * Only a block that is present has memory. A sum takes over the memory of its addends, and adds a
 * block up when it is first read: so the first reply leaves at once, and finds its data in the
 * cache. No I/O, and nothing of the protocol. */
#ifndef VIADUCT_PS_SUMS_H
#define VIADUCT_PS_SUMS_H

#include "lib/base/training/sparse.h"

struct addend {
    struct addend *next; /* of the same block, in the order of the sum */
    uint32_t elems;
    uint8_t encoding, size_class;
    bool large; /* has a value with which a sum may not be finite */
    alignas(64) uint8_t data[];
};

/* Memory of earlier rounds: touching new pages costs more than the sum. */
#define SUM_SIZE_CLASSES 13 /* 64 bytes to a whole block */
#define SUM_POOL_ROUNDS 16
struct sum_pool {
    struct {
        struct addend *first;
        uint32_t count, idle; /* idle: the lowest count since the last trim */
    } spare[SUM_SIZE_CLASSES];
    unsigned rounds;
    size_t bytes; /* spare and in use */
};
/* Once a round. Frees what SUM_POOL_ROUNDS rounds in a row did not need. */
void sum_pool_trim(struct sum_pool *pool);
void sum_pool_fini(struct sum_pool *pool);

/* Begins with `pool` and `block_count` set and the rest zero. */
struct block_set {
    struct sum_pool *pool;
    uint32_t block_count;
    uint32_t present, large; /* blocks; addends that were stored as `large` */
    uint64_t *bits;          /* one for each block that is present */
    struct addend **at;
};
void block_set_clear(struct block_set *set, uint32_t first, uint32_t count);
void block_set_fini(struct block_set *set);
/* The lowest present block from `from` on, and present block number n; block_count: none. */
uint32_t block_set_next(const struct block_set *set, uint32_t from);
uint32_t block_set_nth(const struct block_set *set, uint64_t n);

/* In what follows, false and NULL mean that memory ran out. */
/* Copies a payload whose range begins at block `first`. Blocks that are there stay. */
bool block_set_store(struct block_set *set, uint32_t first, struct sparse_reader *payload);
/* Makes the blocks of `from` the last addends of `sum`, and leaves `from` empty. */
bool block_set_add(struct block_set *sum, struct block_set *from);
/* A present block as one fp32 addend. Elements that only one addend has keep their bits. */
const struct addend *block_set_sum(struct block_set *set, uint32_t block);
/* Adds up a present block if that frees memory. */
bool block_set_shrink(struct block_set *set, uint32_t block);

/* The bits that block_set_sum would give for these contributions, which stay as they are. Returns
 * the number of elements. to: room for the longest addend. */
uint32_t block_sets_sum(const struct block_set *const *sets, unsigned count, uint32_t block,
                        float *to);

/* How many values of that block would not be finite in the sum of these contributions, which stay
 * as they are. scratch: BLOCK_ELEMS floats. */
uint32_t block_sets_nonfinite(const struct block_set *const *sets, unsigned count, uint32_t block,
                              float *scratch);

#endif
