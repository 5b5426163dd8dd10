/* The boxes are address space only: a page takes memory when it is first written. */
#include "lib/base/training/cold.h"
#include "client/boxes.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

#include "lib/base/base.h"
#include "lib/base/text/size_text.h"

struct boxes {
    const struct layout *layout;
    uint32_t first_tensor, tensor_count, first_block, block_count;
    uint64_t first_offset; /* in the layout's arena */
    size_t bytes;          /* of each box */
    float *out, *in;
    uint32_t *out_used, *in_used; /* leading elements, by own block */
    uint8_t *stores;              /* by own block, since boxes_begin; at most 2 */
    const struct tensor_desc *first_held;
    bool raw;
    uint8_t *code;
    size_t *code_offset; /* by own block, and the end */
    bool *is_encoded;    /* by own tensor: it is given in `code` */
};

static void *map_box(size_t bytes, struct err *err)
{
    void *box = mmap(NULL, bytes, PROT_READ | PROT_WRITE,
                     MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (box == MAP_FAILED) {
        err_set(err, ERR_NO_MEMORY,
                "cannot map %s of address space for this rank's sums (%s); check "
                "`ulimit -v` and vm.overcommit_memory",
                SIZE_TEXT(bytes), errno_text(errno));
        return NULL;
    }
    /* After each fork of a data loader, every page would be copied at its next write. */
    madvise(box, bytes, MADV_DONTFORK);
    return box;
}

static int allocate(struct boxes *b, struct err *err)
{
    const struct tensor_desc *first = &b->layout->tensors[b->first_tensor];
    const struct tensor_desc *last = first + b->tensor_count - 1;
    b->first_block = first->first_block;
    b->block_count = last->first_block + last->block_count - first->first_block;
    b->first_offset = first->offset;
    b->bytes = (last->offset + last->elems - first->offset) * sizeof(float);
    b->out_used = calloc(b->block_count, sizeof *b->out_used);
    b->in_used = calloc(b->block_count, sizeof *b->in_used);
    b->code_offset = calloc(b->block_count + 1, sizeof *b->code_offset);
    b->is_encoded = calloc(b->tensor_count, sizeof *b->is_encoded);
    b->stores = calloc(b->block_count, sizeof *b->stores);
    if (!b->stores || !b->out_used || !b->in_used || !b->code_offset || !b->is_encoded)
        return err_set(err, ERR_NO_MEMORY, "no memory for %u blocks", b->block_count);
    b->out = map_box(b->bytes, err);
    b->in = b->out ? map_box(b->bytes, err) : NULL;
    return b->in ? 0 : ERR_NO_MEMORY;
}

int boxes_open(const struct layout *layout, uint32_t first, uint32_t count, struct boxes **out,
               struct err *err)
{
    if (count > 0 && (first >= layout->tensor_count || count > layout->tensor_count - first))
        return err_set(err, ERR_USAGE, "a rank cannot own %u tensors from index %u on, of %u",
                       count, first, layout->tensor_count);
    struct boxes *b = calloc(1, sizeof *b);
    if (!b)
        return err_set(err, ERR_NO_MEMORY, "no memory for this rank's sums");
    *b = (struct boxes){.layout = layout, .first_tensor = first, .tensor_count = count};
    if (count > 0 && allocate(b, err) < 0) {
        boxes_close(b);
        return err->code;
    }
    *out = b;
    return 0;
}

int boxes_open_codebox(struct boxes *b, enum encoding encoding, struct err *err)
{
    size_t bytes = 0;
    for (uint32_t i = 0; i < b->block_count; i++) {
        enum encoding e = layout_block_encoding(b->layout, b->first_block + i, encoding);
        if (e != ENCODING_FLOAT32)
            bytes += encoding_bytes(e, b->layout->blocks[b->first_block + i].elems);
        b->code_offset[i + 1] = bytes;
    }
    b->code = bytes ? map_box(bytes, err) : NULL;
    return b->code || !bytes ? 0 : ERR_NO_MEMORY;
}

void boxes_close(struct boxes *b)
{
    if (!b)
        return;
    if (b->out)
        munmap(b->out, b->bytes);
    if (b->in)
        munmap(b->in, b->bytes);
    if (b->code)
        munmap(b->code, b->code_offset[b->block_count]);
    free(b->code_offset);
    free(b->is_encoded);
    free(b->out_used);
    free(b->in_used);
    free(b->stores);
    free(b);
}

void boxes_blocks(const struct boxes *b, uint32_t *first, uint32_t *count)
{
    *first = b->first_block;
    *count = b->block_count;
}

static const struct tensor_desc *own_tensor(const struct boxes *b, uint64_t tensor)
{
    bool own = tensor >= b->first_tensor && tensor - b->first_tensor < b->tensor_count;
    return own ? &b->layout->tensors[tensor] : NULL;
}

float *boxes_outbox(const struct boxes *b, uint32_t tensor)
{
    const struct tensor_desc *t = own_tensor(b, tensor);
    return t ? b->out + (t->offset - b->first_offset) : NULL;
}

float *boxes_inbox(const struct boxes *b, uint32_t tensor)
{
    const struct tensor_desc *t = own_tensor(b, tensor);
    return t ? b->in + (t->offset - b->first_offset) : NULL;
}

uint8_t *boxes_codebox(const struct boxes *b, uint32_t tensor, uint64_t *size_bytes)
{
    const struct tensor_desc *t = own_tensor(b, tensor);
    *size_bytes = 0;
    if (!t || !b->code)
        return NULL;
    const size_t *offset = b->code_offset + (t->first_block - b->first_block);
    *size_bytes = offset[t->block_count] - offset[0];
    return b->code + offset[0];
}

/* ---- out ---- */
void boxes_begin(struct boxes *b, bool raw)
{
    b->raw = raw;
    if (b->block_count == 0)
        return;
    memset(b->out_used, 0, b->block_count * sizeof *b->out_used);
    memset(b->stores, 0, b->block_count * sizeof *b->stores);
}

int boxes_use(struct boxes *b, uint64_t tensor, uint64_t elems, struct err *err)
{
    const struct tensor_desc *t = own_tensor(b, tensor);
    if (!t)
        return err_set(err, ERR_USAGE, "this rank does not own tensor %llu",
                       (unsigned long long)tensor);
    if (elems > t->elems)
        return err_set(err, ERR_USAGE, "cannot give %llu elements of '%s', which has %llu",
                       (unsigned long long)elems, t->name, (unsigned long long)t->elems);
    b->is_encoded[tensor - b->first_tensor] = false;
    for (uint32_t block = t->first_block - b->first_block; elems > 0; block++) {
        b->out_used[block] = (uint32_t)MIN(elems, (uint64_t)BLOCK_ELEMS);
        elems -= b->out_used[block];
    }
    return 0;
}

int boxes_use_code(struct boxes *b, uint64_t tensor, uint64_t elems, struct err *err)
{
    uint64_t size_bytes = 0;
    TRY(boxes_use(b, tensor, elems, err));
    const struct tensor_desc *t = &b->layout->tensors[tensor];
    boxes_codebox(b, (uint32_t)tensor, &size_bytes);
    if (b->raw || size_bytes == 0 || elems != t->elems)
        return err_set(
            err, ERR_USAGE,
            "'%s' cannot be given encoded: it must be whole, and have a codec in this round",
            t->name);
    b->is_encoded[tensor - b->first_tensor] = true;
    return 0;
}

void boxes_hold_from(struct boxes *b, uint32_t tensor)
{
    b->first_held = own_tensor(b, tensor);
}

bool boxes_pack(const struct boxes *b, struct sparse_range range, struct parcel *out)
{
    uint32_t present = 0, i = 0;
    size_t elems = 0;
    uint8_t *encoded = out->encoded;
    for (; i < range.count; i++) {
        uint32_t used = b->out_used[range.first + i - b->first_block], entry = used;
        if (used == 0)
            continue;
        if (present == PARCEL_BLOCKS_MAX || elems + used > PARCEL_ELEMS_MAX)
            break;
        if (b->first_held && range.first + i >= b->first_held->first_block)
            return false;
        const struct block_desc *d = &b->layout->blocks[range.first + i];
        const float *from = b->out + (d->offset - b->first_offset);
        if ((b->raw || used < d->elems) && sparse_encoding(&range, i, used) != ENCODING_FLOAT32)
            entry |= SPARSE_RAW;
        enum encoding encoding = sparse_encoding(&range, i, entry);
        struct bytes piece = {from, sparse_data_bytes(&range, i, entry)};
        if (b->is_encoded[d->tensor - b->first_tensor]) {
            piece.data = b->code + b->code_offset[range.first + i - b->first_block];
        } else if (encoding != ENCODING_FLOAT32) {
            encoding_write(encoding, from, used, encoded);
            piece.data = encoded;
            encoded += piece.size;
        }
        sparse_put_entry(out->table, present, i, entry);
        out->piece[++present] = piece;
        elems += used;
    }
    sparse_put_head(out->table, present);
    out->piece[0] = (struct bytes){out->table, sparse_table_bytes(present)};
    out->pieces = 1 + present;
    out->block_count = i;
    return true;
}

/* ---- in ---- */
bool boxes_store(struct boxes *b, uint32_t first, uint32_t count, const uint8_t *payload,
                 size_t size)
{
    struct sparse_range range = {b->layout, first, count, ENCODING_FLOAT32};
    struct sparse_reader reader;
    struct sparse_block block;
    if (!sparse_open(&reader, range, payload, size) || reader.bytes != size)
        return false;
    for (uint32_t i = first - b->first_block; i < first - b->first_block + count; i++) {
        b->in_used[i] = 0;
        b->stores[i] = b->stores[i] ? 2 : 1;
    }
    while (sparse_next(&reader, &block)) {
        const struct block_desc *d = &b->layout->blocks[first + block.block];
        cold_copy(b->in + (d->offset - b->first_offset), block.data, block.bytes);
        b->in_used[first + block.block - b->first_block] = block.elems;
    }
    return true;
}

/* Each addend is a leading part of the tensor, so the sum is one too. */
uint64_t boxes_received(const struct boxes *b, uint32_t tensor)
{
    const struct tensor_desc *t = own_tensor(b, tensor);
    uint64_t elems = 0;
    for (uint32_t i = 0; t && i < t->block_count && elems == (uint64_t)i * BLOCK_ELEMS; i++)
        elems += b->in_used[t->first_block + i - b->first_block];
    return elems;
}

void boxes_stored_once(const struct boxes *b, bool *is_once)
{
    for (uint32_t t = 0; t < b->tensor_count; t++)
        is_once[t] = true;
    for (uint32_t i = 0; i < b->block_count; i++)
        if (b->stores[i] != 1)
            is_once[b->layout->blocks[b->first_block + i].tensor - b->first_tensor] = false;
}
