#include "lib/base/training/layout.h"

#include <stdlib.h>
#include <string.h>

#include "lib/base/checksum.h"

/* A tensor of this many elements would not fit any machine this version can plan for. */
#define TENSOR_ELEMS_MAX (1ull << 40)
/* in the byte of the kind: rules, type, group and alias follow the dims */
#define KIND_EXTENDED 0x80

static const char *const type_names[TENSOR_TYPES] = {
    [TENSOR_FP32] = "fp32",        [TENSOR_FP16] = "fp16",           [TENSOR_BF16] = "bf16",
    [TENSOR_FP64] = "fp64",        [TENSOR_INT64] = "int64",         [TENSOR_INT32] = "int32",
    [TENSOR_INT16] = "int16",      [TENSOR_INT8] = "int8",           [TENSOR_UINT8] = "uint8",
    [TENSOR_BOOL] = "bool",        [TENSOR_COMPLEX64] = "complex64", [TENSOR_FP8_E4M3] = "fp8_e4m3",
    [TENSOR_FP8_E5M2] = "fp8_e5m2"};

const char *tensor_type_name(enum tensor_type type)
{
    return type < TENSOR_TYPES ? type_names[type] : "unknown";
}

enum tensor_type tensor_type_of(const char *name)
{
    unsigned t = 0;
    while (t < TENSOR_TYPES && strcmp(type_names[t], name) != 0)
        t++;
    return (enum tensor_type)t;
}

static int measure(struct tensor_desc *t, uint32_t index, struct err *err)
{
    if (t->name[0] == '\0' || memchr(t->name, 0, sizeof t->name) == NULL)
        return err_set(err, ERR_USAGE, "tensor %u needs a name of 1 to %d bytes", index,
                       TENSOR_NAME_MAX - 1);
    if (t->kind != TENSOR_PARAMETER && t->kind != TENSOR_STATE)
        return err_set(err, ERR_USAGE, "tensor '%s' has the unknown kind %d", t->name,
                       (int)t->kind);
    if (t->type >= TENSOR_TYPES || t->group >= TENSOR_GROUPS_MAX)
        return err_set(err, ERR_USAGE, "tensor '%s' has the unknown type %u, or group %u of %d",
                       t->name, t->type, t->group, TENSOR_GROUPS_MAX);
    if (t->rules & ~(t->kind == TENSOR_STATE ? TENSOR_DELTA | TENSOR_ROUNDED : TENSOR_FROZEN) ||
        t->rules == TENSOR_ROUNDED)
        return err_set(err, ERR_USAGE,
                       "tensor '%s': only a state can move by DELTA, only with DELTA can it be "
                       "ROUNDED, and only a parameter can be FROZEN",
                       t->name);
    if (t->dim_count > TENSOR_DIMS_MAX)
        return err_set(err, ERR_USAGE, "tensor '%s' has %u dimensions; at most %d are allowed",
                       t->name, t->dim_count, TENSOR_DIMS_MAX);
    t->elems = 1;
    for (uint32_t d = 0; d < t->dim_count; d++) {
        if (t->dims[d] == 0 || t->dims[d] > TENSOR_ELEMS_MAX / t->elems)
            return err_set(err, ERR_USAGE, "tensor '%s': dimension %u of %llu is zero or too large",
                           t->name, d, (unsigned long long)t->dims[d]);
        t->elems *= t->dims[d];
    }
    t->block_count = (uint32_t)((t->elems + BLOCK_ELEMS - 1) / BLOCK_ELEMS);
    return 0;
}

/* Tied weights: the name is the alias's own, all else the tensor's. */
static int share(struct layout *l, uint32_t index, struct err *err)
{
    struct tensor_desc *t = &l->tensors[index];
    if (t->alias > index)
        return err_set(err, ERR_USAGE,
                       "tensor '%s' (%u) is an alias of tensor %u, which is not before it", t->name,
                       index, t->alias - 1);
    const struct tensor_desc *of = &l->tensors[t->alias - 1];
    if (of->kind != t->kind || of->dim_count != t->dim_count ||
        memcmp(of->dims, t->dims, t->dim_count * sizeof t->dims[0]) != 0)
        return err_set(err, ERR_USAGE,
                       "tensor '%s' is an alias of '%s' and has another shape or kind", t->name,
                       of->name);
    uint32_t alias = of->alias ? of->alias : t->alias;
    char name[TENSOR_NAME_MAX];
    memcpy(name, t->name, sizeof name);
    *t = *of;
    memcpy(t->name, name, sizeof name);
    t->alias = alias;
    t->block_count = 0;
    return 0;
}

static int by_name(const void *a, const void *b)
{
    return strcmp((*(const struct tensor_desc *const *)a)->name,
                  (*(const struct tensor_desc *const *)b)->name);
}

static int sort_names(struct layout *l, struct err *err)
{
    l->by_name = malloc(l->tensor_count * sizeof *l->by_name);
    if (!l->by_name)
        return err_set(err, ERR_NO_MEMORY, "no memory for %u tensor names", l->tensor_count);
    for (uint32_t t = 0; t < l->tensor_count; t++)
        l->by_name[t] = &l->tensors[t];
    qsort(l->by_name, l->tensor_count, sizeof *l->by_name, by_name);
    for (uint32_t t = 1; t < l->tensor_count; t++)
        if (strcmp(l->by_name[t - 1]->name, l->by_name[t]->name) == 0)
            return err_set(err, ERR_USAGE, "two tensors are named '%s'; names must differ",
                           l->by_name[t]->name);
    return 0;
}

static int lay_out(struct layout *l, struct err *err)
{
    uint64_t offset = 0, blocks = 0;
    for (uint32_t i = 0; i < l->tensor_count; i++) {
        struct tensor_desc *t = &l->tensors[i];
        TRY(measure(t, i, err));
        if (t->alias) {
            TRY(share(l, i, err));
            continue;
        }
        t->offset = offset;
        t->first_block = (uint32_t)blocks;
        offset += (t->elems + LAYOUT_ALIGN - 1) / LAYOUT_ALIGN * LAYOUT_ALIGN;
        blocks += t->block_count;
        if (blocks > LAYOUT_BLOCKS_MAX)
            return err_set(err, ERR_USAGE,
                           "the model has more than %d blocks of %u elements, the maximum of a run",
                           LAYOUT_BLOCKS_MAX, BLOCK_ELEMS);
    }
    TRY(sort_names(l, err));
    l->elems = offset;
    l->block_count = (uint32_t)blocks;
    l->blocks = calloc(blocks, sizeof *l->blocks);
    if (!l->blocks)
        return err_set(err, ERR_NO_MEMORY, "no memory for %u blocks", l->block_count);
    for (uint32_t i = 0; i < l->tensor_count; i++) {
        const struct tensor_desc *t = &l->tensors[i];
        for (uint32_t b = 0; b < t->block_count; b++) {
            uint64_t first = (uint64_t)b * BLOCK_ELEMS, left = t->elems - first;
            l->blocks[t->first_block + b] =
                (struct block_desc){.tensor = i,
                                    .index = b,
                                    .elems = (uint32_t)(left < BLOCK_ELEMS ? left : BLOCK_ELEMS),
                                    .offset = t->offset + first};
        }
    }
    return 0;
}

int layout_init(struct layout *l, const struct tensor_desc *tensors, uint32_t count,
                struct err *err)
{
    if (count == 0 || count > LAYOUT_TENSORS_MAX)
        return err_set(err, ERR_USAGE, "a model has 1 to %d tensors, not %u", LAYOUT_TENSORS_MAX,
                       count);
    struct layout made = {.tensor_count = count, .tensors = calloc(count, sizeof *made.tensors)};
    if (!made.tensors)
        return err_set(err, ERR_NO_MEMORY, "no memory for %u tensors", count);
    memcpy(made.tensors, tensors, count * sizeof *tensors);
    int rc = lay_out(&made, err);
    if (rc < 0) {
        layout_fini(&made);
        return rc;
    }
    *l = made;
    return 0;
}

void layout_fini(struct layout *l)
{
    free(l->tensors);
    free(l->by_name);
    free(l->blocks);
    *l = (struct layout){0};
}

int layout_find(const struct layout *l, const char *name)
{
    uint32_t lo = 0, hi = l->tensor_count;
    while (lo < hi) {
        uint32_t mid = (lo + hi) / 2;
        int order = strcmp(l->by_name[mid]->name, name);
        if (order == 0)
            return (int)(l->by_name[mid] - l->tensors);
        *(order < 0 ? &lo : &hi) = order < 0 ? mid + 1 : mid;
    }
    return -1;
}

void layout_encode(const struct layout *l, struct writer *w)
{
    put_u32(w, l->tensor_count);
    for (uint32_t i = 0; i < l->tensor_count; i++) {
        const struct tensor_desc *t = &l->tensors[i];
        bool extended = t->rules || t->type || t->group || t->alias;
        put_str(w, t->name);
        put_u8(w, (uint8_t)(t->kind | (extended ? KIND_EXTENDED : 0)));
        put_u8(w, (uint8_t)t->dim_count);
        for (uint32_t d = 0; d < t->dim_count; d++)
            put_u64(w, t->dims[d]);
        if (extended) {
            put_u8(w, t->rules);
            put_u8(w, t->type);
            put_u16(w, t->group);
            put_u32(w, t->alias);
        }
    }
}

size_t layout_encoded_bytes(const struct layout *l)
{
    size_t bytes = 4;
    for (uint32_t i = 0; i < l->tensor_count; i++)
        bytes += strlen(l->tensors[i].name) + 8 * l->tensors[i].dim_count + 12;
    return bytes;
}

int layout_decode(struct layout *l, struct reader *r, struct err *err)
{
    uint32_t count = get_count(r, LAYOUT_TENSORS_MAX);
    /* the shortest tensor takes 5 bytes */
    if (r->bad || count == 0 || reader_left(r) / 5 < count)
        return err_set(
            err, ERR_CORRUPT,
            "layout: the tensor count is zero, over its limit or longer than the message");
    struct tensor_desc *tensors = calloc(count, sizeof *tensors);
    if (!tensors)
        return err_set(err, ERR_NO_MEMORY, "no memory for %u tensors", count);
    for (uint32_t i = 0; i < count && !r->bad; i++) {
        struct tensor_desc *t = &tensors[i];
        get_str(r, t->name, sizeof t->name);
        uint8_t kind = get_u8(r);
        t->kind = (enum tensor_kind)(kind & ~KIND_EXTENDED);
        t->dim_count = get_u8(r);
        if (t->dim_count > TENSOR_DIMS_MAX)
            r->bad = true;
        for (uint32_t d = 0; d < t->dim_count && !r->bad; d++)
            t->dims[d] = get_u64(r);
        if (kind & KIND_EXTENDED) {
            t->rules = get_u8(r);
            t->type = get_u8(r);
            t->group = get_u16(r);
            t->alias = get_u32(r);
        }
    }
    int rc = r->bad ? err_set(err, ERR_CORRUPT, "layout: truncated or out of limits")
                    : layout_init(l, tensors, count, err);
    free(tensors);
    return rc;
}

uint64_t layout_hash(const struct layout *l)
{
    uint64_t h = l->tensor_count;
    for (uint32_t i = 0; i < l->tensor_count; i++) {
        const struct tensor_desc *t = &l->tensors[i];
        uint32_t head[2] = {(uint32_t)t->kind, t->dim_count};
        h = xxh64_of(t->name, strlen(t->name), h);
        h = xxh64_of(head, sizeof head, h);
        h = xxh64_of(t->dims, t->dim_count * sizeof t->dims[0], h);
        if (t->alias)
            h = xxh64_of(&t->alias, sizeof t->alias, h);
    }
    return h;
}

static uint64_t elements_of(const struct layout *l)
{
    uint64_t total = 0;
    for (uint32_t t = 0; t < l->tensor_count; t++)
        total += l->tensors[t].alias ? 0 : l->tensors[t].elems;
    return total;
}

/* Where the block's middle element falls; `before`: elements of the blocks before it. */
static uint32_t shard_of(const struct block_desc *b, uint64_t before, uint64_t total,
                         uint32_t shards)
{
    uint64_t shard = (before + b->elems / 2) * shards / total;
    return (uint32_t)(shard < shards ? shard : shards - 1);
}

void layout_shards(const struct layout *l, uint32_t shards, uint32_t *shard_of_block)
{
    uint64_t total = elements_of(l), before = 0;
    CHECK(shards > 0); /* every plan has a shard, every gang a rank */
    for (uint32_t b = 0; b < l->block_count; b++) {
        shard_of_block[b] = shard_of(&l->blocks[b], before, total, shards);
        before += l->blocks[b].elems;
    }
}

void layout_shard(const struct layout *l, uint32_t shards, uint32_t shard, uint32_t *first,
                  uint32_t *count)
{
    uint64_t total = elements_of(l), before = 0;
    CHECK(shards > 0);
    *first = *count = 0;
    for (uint32_t b = 0; b < l->block_count; b++) {
        if (shard_of(&l->blocks[b], before, total, shards) == shard && (*count)++ == 0)
            *first = b;
        before += l->blocks[b].elems;
    }
}
