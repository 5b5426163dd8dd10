#include "lib/base/training/sparse.h"

void sparse_put_head(uint8_t *table, uint32_t present)
{
    struct writer w = writer_over(table, sparse_table_bytes(0));
    put_u32(&w, present);
}

void sparse_put_entry(uint8_t *table, uint32_t entry, uint32_t block, uint32_t used)
{
    struct writer w = writer_over(table + sparse_table_bytes(entry), 2 * sizeof(uint32_t));
    put_u32(&w, block);
    put_u32(&w, used);
}

enum encoding sparse_encoding(const struct sparse_range *range, uint32_t block, uint32_t used)
{
    if (used & SPARSE_RAW)
        return ENCODING_FLOAT32;
    return layout_block_encoding(range->layout, range->first + block, range->encoding);
}

size_t sparse_data_bytes(const struct sparse_range *range, uint32_t block, uint32_t used)
{
    return encoding_bytes(sparse_encoding(range, block, used), used & ~SPARSE_RAW);
}

static bool entry_is_sound(const struct sparse_range *range, uint32_t block, uint32_t used)
{
    if (block >= range->count)
        return false;
    uint32_t elems = used & ~SPARSE_RAW, whole = range->layout->blocks[range->first + block].elems;
    if (sparse_encoding(range, block, used) != ENCODING_FLOAT32)
        return elems == whole;
    return elems > 0 && elems <= whole;
}

bool sparse_open(struct sparse_reader *reader, struct sparse_range range, const void *bytes,
                 size_t size)
{
    *reader = (struct sparse_reader){.range = range};
    if ((uint64_t)range.first + range.count > range.layout->block_count)
        return false;
    struct reader all = reader_over(bytes, size);
    uint32_t present = get_count(&all, range.count);
    size_t entries_bytes = sparse_table_bytes(present) - sparse_table_bytes(0);
    const uint8_t *entries = get_bytes(&all, entries_bytes);
    if (all.bad)
        return false;
    struct reader table = reader_over(entries, entries_bytes);
    for (uint32_t i = 0, lowest = 0; i < present; i++) {
        uint32_t block = get_u32(&table), used = get_u32(&table);
        if (block < lowest || !entry_is_sound(&range, block, used) ||
            !get_bytes(&all, sparse_data_bytes(&range, block, used)))
            return false;
        lowest = block + 1;
    }
    reader->table = reader_over(entries, entries_bytes);
    reader->data = entries + entries_bytes;
    reader->bytes = all.pos;
    return true;
}

bool sparse_next(struct sparse_reader *reader, struct sparse_block *out)
{
    if (!reader_left(&reader->table))
        return false;
    uint32_t block = get_u32(&reader->table), used = get_u32(&reader->table);
    *out = (struct sparse_block){.block = block,
                                 .elems = used & ~SPARSE_RAW,
                                 .encoding = sparse_encoding(&reader->range, block, used),
                                 .data = reader->data,
                                 .bytes = sparse_data_bytes(&reader->range, block, used)};
    reader->data += out->bytes;
    return true;
}
