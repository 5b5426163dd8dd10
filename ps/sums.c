#include "ps/sums.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/training/cold.h"

#define SMALLEST_BYTES ((size_t)64)
#define DECODED_ELEMS 2048u /* at once: they stay in the nearest cache */
/* 2^120: the sum of a value from each lane is finite if all are below it */
#define LARGE 0x1p120F
#define LARGE_BITS ((127u + 120u) << 23)

static_assert(SMALLEST_BYTES << (SUM_SIZE_CLASSES - 1) == BLOCK_ELEMS * sizeof(float),
              "the largest class holds a block");

/* ---- memory ---- */
static size_t capacity_bytes(unsigned size_class)
{
    return SMALLEST_BYTES << size_class;
}

static struct addend *take(struct sum_pool *pool, size_t bytes)
{
    uint8_t k = 0;
    while (capacity_bytes(k) < bytes)
        k++;
    struct addend *a = pool->spare[k].first;
    if (a) {
        pool->spare[k].first = a->next;
        pool->spare[k].count--;
        pool->spare[k].idle = MIN(pool->spare[k].idle, pool->spare[k].count);
    } else {
        a = aligned_alloc(alignof(struct addend), sizeof *a + capacity_bytes(k));
        if (!a)
            return NULL;
        pool->bytes += capacity_bytes(k);
    }
    *a = (struct addend){.size_class = k};
    return a;
}

static void give_back(struct sum_pool *pool, struct addend *list)
{
    for (struct addend *next = NULL; list; list = next) {
        next = list->next;
        list->next = pool->spare[list->size_class].first;
        pool->spare[list->size_class].first = list;
        pool->spare[list->size_class].count++;
    }
}

static void free_spares(struct sum_pool *pool, unsigned k, uint32_t count)
{
    for (uint32_t i = 0; i < count; i++) {
        struct addend *a = pool->spare[k].first;
        pool->spare[k].first = a->next;
        free(a);
    }
    pool->bytes -= count * capacity_bytes(k);
    pool->spare[k].count -= count;
    pool->spare[k].idle = pool->spare[k].count;
}

void sum_pool_trim(struct sum_pool *pool)
{
    if (++pool->rounds % SUM_POOL_ROUNDS != 0)
        return;
    for (unsigned k = 0; k < SUM_SIZE_CLASSES; k++)
        free_spares(pool, k, pool->spare[k].idle);
}

void sum_pool_fini(struct sum_pool *pool)
{
    for (unsigned k = 0; k < SUM_SIZE_CLASSES; k++)
        free_spares(pool, k, pool->spare[k].count);
}

/* ---- sets ---- */
static uint32_t words_of(const struct block_set *set)
{
    return (set->block_count + 63) / 64;
}

/* Pages of the tables that hold only absent blocks are never written, so they take no memory. */
static bool make_tables(struct block_set *set)
{
    if (!set->bits)
        set->bits = calloc(words_of(set) + 1, sizeof(uint64_t));
    if (!set->at)
        set->at = calloc(set->block_count + 1, sizeof(struct addend *));
    return set->bits && set->at;
}

static void append(struct block_set *set, uint32_t block, struct addend *list)
{
    struct addend **end = &set->at[block];
    set->present += *end == NULL;
    set->bits[block / 64] |= 1ULL << (block % 64);
    while (*end)
        end = &(*end)->next;
    *end = list;
}

static struct addend *detach(struct block_set *set, uint32_t block)
{
    struct addend *list = set->at[block];
    set->at[block] = NULL;
    set->bits[block / 64] &= ~(1ULL << (block % 64));
    if (--set->present == 0)
        set->large = 0;
    return list;
}

uint32_t block_set_next(const struct block_set *set, uint32_t from)
{
    if (set->present == 0 || from >= set->block_count)
        return set->block_count;
    uint32_t word = from / 64, words = words_of(set);
    uint64_t bits = set->bits[word] & (~0ULL << (from % 64));
    while (!bits && ++word < words)
        bits = set->bits[word];
    return bits ? word * 64 + (uint32_t)__builtin_ctzll(bits) : set->block_count;
}

uint32_t block_set_nth(const struct block_set *set, uint64_t n)
{
    if (n >= set->present)
        return set->block_count;
    uint32_t word = 0;
    for (; n >= (unsigned)__builtin_popcountll(set->bits[word]); word++)
        n -= (unsigned)__builtin_popcountll(set->bits[word]);
    uint64_t bits = set->bits[word];
    for (; n > 0; n--)
        bits &= bits - 1;
    return word * 64 + (uint32_t)__builtin_ctzll(bits);
}

void block_set_clear(struct block_set *set, uint32_t first, uint32_t count)
{
    for (uint32_t b = block_set_next(set, first); b < first + count; b = block_set_next(set, b + 1))
        give_back(set->pool, detach(set, b));
}

void block_set_fini(struct block_set *set)
{
    block_set_clear(set, 0, set->block_count);
    free(set->bits);
    free(set->at);
    *set = (struct block_set){0};
}

/* Looks at the values while it copies them: so no pass of its own searches for infinities. A
 * magnitude from LARGE on carries into the highest bit. */
static inline uint32_t copy_floats(uint8_t *restrict to, const uint8_t *restrict from, size_t bytes)
{
    uint32_t carries = 0;
    for (size_t at = 0; at < bytes; at += sizeof(uint32_t)) {
        uint32_t bits = 0;
        memcpy(&bits, from + at, sizeof bits);
        memcpy(to + at, &bits, sizeof bits);
        carries |= (bits & 0x7fffffffU) + (0x80000000U - LARGE_BITS);
    }
    return carries >> 31;
}

bool block_set_store(struct block_set *set, uint32_t first, struct sparse_reader *payload)
{
    struct sparse_block in;
    if (!make_tables(set))
        return false;
    while (sparse_next(payload, &in)) {
        if (set->at[first + in.block])
            continue;
        struct addend *a = take(set->pool, in.bytes);
        if (!a)
            return false;
        a->elems = in.elems;
        a->encoding = (uint8_t)in.encoding;
        if (in.encoding == ENCODING_FLOAT32) {
            a->large = cold_pass(copy_floats, a->data, in.data, in.bytes);
        } else {
            memcpy(a->data, in.data, in.bytes);
            a->large = !encoding_is_below(in.encoding, a->data, in.elems, LARGE);
        }
        set->large += a->large;
        append(set, first + in.block, a);
    }
    return true;
}

bool block_set_add(struct block_set *sum, struct block_set *from)
{
    if (!make_tables(sum))
        return false;
    for (uint32_t b = block_set_next(from, 0); b < from->block_count;
         b = block_set_next(from, b + 1))
        append(sum, b, detach(from, b));
    return true;
}

/* ---- arithmetic ---- */
struct partial_sum {
    float *values;
    uint32_t elems;
    bool large;
};

static void add_floats(float *restrict sum, const float *restrict values, uint32_t count)
{
    for (uint32_t i = 0; i < count; i++)
        sum[i] += values[i];
}

static inline uint32_t add_bytes(uint8_t *restrict sum, const uint8_t *restrict values,
                                 size_t bytes)
{
    add_floats((void *)sum, (const void *)values, (uint32_t)(bytes / sizeof(float)));
    return 0;
}

static void add_to(struct partial_sum *sum, const struct addend *a)
{
    enum encoding e = (enum encoding)a->encoding;
    uint32_t both = MIN(sum->elems, a->elems);
    if (e == ENCODING_FLOAT32) {
        cold_pass(add_bytes, sum->values, a->data, both * sizeof(float));
        encoding_read(e, a->data, both, a->elems - both, sum->values + both);
    } else if (both == 0) {
        encoding_read(e, a->data, 0, a->elems, sum->values);
    } else {
        float decoded[DECODED_ELEMS];
        for (uint32_t at = 0; at < a->elems; at += DECODED_ELEMS) {
            uint32_t count = MIN(a->elems - at, DECODED_ELEMS);
            uint32_t added = at < both ? MIN(both - at, count) : 0;
            encoding_read(e, a->data, at, count, decoded);
            add_floats(sum->values + at, decoded, added);
            memcpy(sum->values + at + added, decoded + added, (count - added) * sizeof(float));
        }
    }
    sum->elems = MAX(sum->elems, a->elems);
    sum->large = sum->large || a->large;
    /* CPUs differ in the NaN that they compute, and all copies must have the same bits. */
    uint32_t computed = e == ENCODING_FLOAT32 ? both : a->elems;
    for (uint32_t i = 0; sum->large && i < computed; i++)
        if (isnan(sum->values[i]))
            sum->values[i] = NAN;
}

const struct addend *block_set_sum(struct block_set *set, uint32_t block)
{
    struct addend *first = set->at[block], *result = first, *rest = first->next;
    size_t bytes = 0;
    for (const struct addend *a = first; a; a = a->next)
        bytes = MAX(bytes, a->elems * sizeof(float));
    if (first->encoding != ENCODING_FLOAT32 || capacity_bytes(first->size_class) < bytes) {
        result = take(set->pool, bytes);
        rest = first;
    }
    if (!result)
        return NULL;
    struct partial_sum sum = {(float *)(void *)result->data, result->elems, result->large};
    for (const struct addend *a = rest; a; a = a->next)
        add_to(&sum, a);
    give_back(set->pool, rest);
    result->next = NULL;
    result->elems = sum.elems;
    set->at[block] = result;
    return result;
}

bool block_set_shrink(struct block_set *set, uint32_t block)
{
    size_t bytes = 0, sum_bytes = 0;
    for (const struct addend *a = set->at[block]; a; a = a->next) {
        bytes += encoding_bytes((enum encoding)a->encoding, a->elems);
        sum_bytes = MAX(sum_bytes, a->elems * sizeof(float));
    }
    return bytes <= sum_bytes || block_set_sum(set, block);
}

uint32_t block_sets_sum(const struct block_set *const *sets, unsigned count, uint32_t block,
                        float *to)
{
    struct partial_sum sum = {.values = to};
    for (unsigned i = 0; i < count; i++)
        if (sets[i]->present && sets[i]->at[block])
            add_to(&sum, sets[i]->at[block]);
    return sum.elems;
}

uint32_t block_sets_nonfinite(const struct block_set *const *sets, unsigned count, uint32_t block,
                              float *scratch)
{
    bool large = false;
    for (unsigned i = 0; i < count; i++)
        large = large || (sets[i]->present && sets[i]->at[block] && sets[i]->at[block]->large);
    uint32_t elems = large ? block_sets_sum(sets, count, block, scratch) : 0, nonfinite = 0;
    for (uint32_t i = 0; i < elems; i++)
        nonfinite += !isfinite(scratch[i]);
    return nonfinite;
}
