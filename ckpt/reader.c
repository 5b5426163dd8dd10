/* A verified checkpoint, read block by block from its parts' files. */
#include <limits.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "ckpt/encrypted_part.h"
#include "ckpt/files.h"
#include "ckpt/h5.h"

struct ckpt_reader {
    const struct ckpt_manifest *manifest;
    int64_t file[CKPT_PARTS_MAX]; /* 0: not open */
    struct encrypted_part *encrypted[CKPT_PARTS_MAX];
    struct encrypted_part *awake[2]; /* the last two that were read; the others rest */
    uint32_t held;                   /* 0, or 1 + the block that `floats` has */
    uint32_t held_column;
    float floats[BLOCK_ELEMS];
};

static int open_parts(struct ckpt_reader *r, const char *dir, struct err *err)
{
    char path[PATH_MAX];
    bool plain;
    for (uint32_t p = 0; p < r->manifest->part_count; p++) {
        TRY(ckpt_part_path(&fs_real, dir, r->manifest, p, path, &plain, err));
        TRY(crypt_is_name(path)
                ? encrypted_part_open(&fs_real, path, r->manifest, p, &r->encrypted[p], err)
                : h5_part_open(path, &r->file[p], err));
    }
    return 0;
}

int ckpt_reader_open(const char *dir, const struct ckpt_manifest *m, struct ckpt_reader **out,
                     struct err *err)
{
    struct ckpt_reader *r = calloc(1, sizeof *r);
    if (!r)
        return err_set(err, ERR_NO_MEMORY, "no memory to read %s", dir);
    r->manifest = m;
    int rc = open_parts(r, dir, err);
    if (rc < 0)
        ckpt_reader_close(r);
    else
        *out = r;
    return rc;
}

static int read_block(struct ckpt_reader *r, uint32_t block, uint32_t column, float *out,
                      struct err *err)
{
    const struct ckpt_manifest *m = r->manifest;
    struct encrypted_part *e = r->encrypted[m->part_of_block[block]];
    if (e && e != r->awake[0]) {
        if (r->awake[1] && r->awake[1] != e)
            encrypted_part_rest(r->awake[1]);
        r->awake[1] = r->awake[0];
        r->awake[0] = e;
    }
    if (e)
        return encrypted_part_block(e, block, column, out, err);
    return h5_part_block(r->file[m->part_of_block[block]], &m->layout, &m->meta, block, column, out,
                         err);
}

int ckpt_reader_block(struct ckpt_reader *r, uint32_t block, float *out, struct err *err)
{
    return read_block(r, block, 0, out, err);
}

static int hold(struct ckpt_reader *r, uint32_t block, uint32_t column, struct err *err)
{
    if (r->held == block + 1 && r->held_column == column)
        return 0;
    r->held = 0;
    TRY(read_block(r, block, column, r->floats, err));
    r->held = block + 1;
    r->held_column = column;
    return 0;
}

/* is_typed: a type that fp32 does not hold is given as its bytes. */
static int read_elements(struct ckpt_reader *r, uint32_t tensor, uint32_t column, bool is_typed,
                         uint64_t first, uint64_t count, void *out, struct err *err)
{
    const struct layout *l = &r->manifest->layout;
    if (tensor >= l->tensor_count)
        return err_set(err, ERR_USAGE, "the checkpoint has no tensor %u", tensor);
    const struct tensor_desc *t = &l->tensors[tensor];
    if (column > (t->kind == TENSOR_STATE ? 0 : r->manifest->meta.slot_count))
        return err_set(err, ERR_USAGE, "tensor '%s' has no column %u", t->name, column);
    uint64_t bytes = is_typed ? ckpt_own_item_bytes(t->type) : 0, each = MAX(bytes, 1),
             all = t->elems / each;
    if (first > all || count > all - first)
        return err_set(err, ERR_USAGE, "tensor '%s' has %llu elements, not %llu from %llu on",
                       t->name, (unsigned long long)all, (unsigned long long)count,
                       (unsigned long long)first);
    for (uint64_t done = 0, n; done < count * each; done += n) {
        uint64_t at = first * each + done, in = at % BLOCK_ELEMS;
        n = MIN(count * each - done, BLOCK_ELEMS - in);
        TRY(hold(r, t->first_block + (uint32_t)(at / BLOCK_ELEMS), column, err));
        if (!bytes)
            memcpy((uint8_t *)out + done * sizeof(float), r->floats + in, n * sizeof(float));
        for (uint64_t i = 0; bytes && i < n; i++)
            ((uint8_t *)out)[done + i] = (uint8_t)r->floats[in + i];
    }
    return 0;
}

int ckpt_reader_own(struct ckpt_reader *r, uint32_t tensor, uint64_t first, uint64_t count,
                    void *out, struct err *err)
{
    return read_elements(r, tensor, 0, true, first, count, out, err);
}

int ckpt_reader_column(struct ckpt_reader *r, uint32_t tensor, uint32_t column, uint64_t first,
                       uint64_t count, float *out, struct err *err)
{
    return read_elements(r, tensor, column, false, first, count, out, err);
}

void ckpt_reader_close(struct ckpt_reader *r)
{
    for (uint32_t p = 0; p < CKPT_PARTS_MAX; p++)
        if (r->file[p])
            h5_part_close(r->file[p]);
        else
            encrypted_part_close(r->encrypted[p]);
    free(r);
}
