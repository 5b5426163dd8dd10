/* Writes the checkpoint of an own-loop run: the model's tensors into parts, and a manifest over
 * these and the files that the script's side has written. */
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "ckpt/each.h"
#include "ckpt/files.h"
#include "ckpt/stream.h"

/* The outline of a part takes 8 bytes of memory for each 4096 of the file. */
#define PART_ELEMS ((uint64_t)1 << 28)

struct writing {
    const struct ckpt_own *own;
    struct ckpt_manifest manifest;
    struct tensor_desc *stored; /* those with elements, as the layout has them */
    uint32_t *given;            /* by tensor of the layout: its index in own->tensor */
    uint32_t *place;            /* the reverse, plus 1; 0: it is empty */
    uint32_t *block;            /* 0, 1, 2, ... */
    uint32_t first_block;       /* of the part under way */
    float floats[BLOCK_ELEMS];
    alignas(16) uint8_t bytes[BLOCK_ELEMS];
};

static bool is_empty(const struct tensor_desc *t)
{
    for (uint32_t k = 0; k < t->dim_count; k++)
        if (t->dims[k] == 0)
            return true;
    return false;
}

static int lay_out(struct writing *w, struct err *err)
{
    struct ckpt_manifest *m = &w->manifest;
    uint32_t count = 0;
    for (uint32_t i = 0; i < w->own->tensor_count; i++) {
        struct tensor_desc t = w->own->tensor[i];
        unsigned bytes = ckpt_own_item_bytes(t.type);
        if (t.dim_count > TENSOR_DIMS_MAX - (bytes != 0))
            return err_set(err, ERR_USAGE, "tensor '%s' has too many dimensions", t.name);
        if (is_empty(&t)) {
            t.alias = 0;
            m->empty[m->empty_count++] = t;
            continue;
        }
        if (t.alias && (t.alias > i || !w->place[t.alias - 1]))
            return err_set(err, ERR_USAGE, "tensor '%s' is an alias of no earlier tensor", t.name);
        if (t.alias) {
            t.alias = w->place[t.alias - 1];
            t.kind = w->stored[t.alias - 1].kind;
        }
        if (bytes)
            t.dims[t.dim_count++] = bytes;
        w->stored[count] = t;
        w->given[count] = i;
        w->place[i] = ++count;
    }
    return layout_init(&m->layout, w->stored, count, err);
}

static const float *floats_of(void *arg, uint32_t i, uint32_t column)
{
    struct writing *w = arg;
    const struct block_desc *b = &w->manifest.layout.blocks[w->first_block + i];
    unsigned bytes = ckpt_own_item_bytes(w->stored[b->tensor].type), each = MAX(bytes, 1);
    (void)column;
    if (w->own->read(w->own->arg, w->given[b->tensor], (uint64_t)b->index * BLOCK_ELEMS / each,
                     b->elems / each, bytes ? (void *)w->bytes : (void *)w->floats) != 0)
        return NULL;
    for (uint32_t k = 0; bytes && k < b->elems; k++)
        w->floats[k] = w->bytes[k];
    return w->floats;
}

static int divide(struct writing *w, uint32_t writer_count, struct err *err)
{
    struct ckpt_manifest *m = &w->manifest;
    const struct layout *l = &m->layout;
    w->block = calloc(l->block_count, sizeof *w->block);
    m->part_of_block = calloc(l->block_count, sizeof *m->part_of_block);
    if (!w->block || !m->part_of_block)
        return err_set(err, ERR_NO_MEMORY, "no memory for %u blocks", l->block_count);
    uint64_t elems = 0;
    for (uint32_t b = 0; b < l->block_count; b++) {
        w->block[b] = b;
        elems += l->blocks[b].elems;
    }
    /* Equally many for each writer, unless a part could be left without a block. */
    uint64_t least = 1 + l->elems / PART_ELEMS;
    uint64_t even = (least + writer_count - 1) / writer_count * writer_count;
    uint64_t filled = MIN(even, elems / BLOCK_ELEMS), count = MAX(least, filled);
    m->part_count = (uint32_t)MIN(count, CKPT_PARTS_MAX);
    layout_shards(l, m->part_count, m->part_of_block);
    return 0;
}

static int write_part(const struct fs *fs, const char *dir, struct writing *w, uint32_t p,
                      struct err *err)
{
    struct ckpt_manifest *m = &w->manifest;
    struct ckpt_part_data data = {.layout = &m->layout, .floats = floats_of, .arg = w};
    layout_shard(&m->layout, m->part_count, p, &w->first_block, &data.block_count);
    data.block = w->block + w->first_block;
    int rc = ERR_TEMPORARY; /* a scheduler's signal to all processes ends age */
    for (unsigned attempt = 0; attempt < 3 && rc == ERR_TEMPORARY; attempt++)
        rc = ckpt_part_write(fs, dir, m->meta.generation, m->meta.step, p, &data, &m->meta,
                             &m->part[p], err);
    return rc;
}

struct taking {
    const struct fs *fs;
    const char *dir;
    struct writing *w;
};

static int take_file(const void *arg, uint32_t index, struct err *err)
{
    const struct taking *t = arg;
    const struct fs *fs = t->fs;
    const char *name = t->w->own->file[index];
    struct ckpt_file *f = &t->w->manifest.file[index];
    char path[PATH_MAX];
    if (!ckpt_file_name_is_safe(name))
        return err_set(err, ERR_USAGE, "a file of a checkpoint cannot have the name '%s'", name);
    snprintf(f->name, sizeof f->name, "%s", name);
    TRY(ckpt_path(t->dir, name, path, err));
    int fd = fs->open(fs->state, path, O_RDONLY, 0), rc = fd < 0 ? fd : fs->fsync(fs->state, fd);
    if (fd >= 0)
        fs->close(fs->state, fd);
    if (rc < 0)
        return err_errno(err, -rc, "cannot sync %s", path);
    if (crypt_is_name(name))
        return stored_take(fs, path, f, err);
    return stream_read(fs, path, NULL, &f->size_bytes, f->sha256, err);
}

static int by_name(const void *a, const void *b)
{
    return strcmp(((const struct ckpt_file *)a)->name, ((const struct ckpt_file *)b)->name);
}

/* The decoder has all the rules, so nothing is published that cannot be opened again. */
static int check_manifest(const struct ckpt_manifest *m, struct err *err)
{
    struct ckpt_manifest again;
    char *text;
    size_t size;
    TRY(ckpt_manifest_encode(m, &text, &size, err));
    int rc = ckpt_manifest_decode(text, size, &again, err);
    free(text);
    if (rc < 0)
        return err_wrap(err, "the checkpoint could not be opened again");
    ckpt_manifest_fini(&again);
    return 0;
}

static int begin(struct writing *w, uint32_t writer_count, struct err *err)
{
    struct ckpt_manifest *m = &w->manifest;
    size_t count = (size_t)w->own->tensor_count + 1;
    w->stored = calloc(count, sizeof *w->stored);
    w->given = calloc(count, sizeof *w->given);
    w->place = calloc(count, sizeof *w->place);
    m->empty = calloc(count, sizeof *m->empty);
    m->file = calloc((size_t)w->own->file_count + 1, sizeof *m->file);
    if (!w->stored || !w->given || !w->place || !m->empty || !m->file)
        return err_set(err, ERR_NO_MEMORY, "no memory for a manifest");
    TRY(lay_out(w, err));
    m->file_count = w->own->file_count;
    return divide(w, writer_count, err);
}

static int take_files(const struct fs *fs, const char *dir, struct writing *w, struct err *err)
{
    const struct ckpt_manifest *m = &w->manifest;
    /* An optimizer's state has about the size of the weights. */
    return ckpt_each(m->file_count, ckpt_threads_for(fs, m->layout.elems * sizeof(float)),
                     take_file, &(struct taking){fs, dir, w}, err);
}

static int write_all(const struct fs *fs, const char *dir, struct writing *w, struct err *err)
{
    struct ckpt_manifest *m = &w->manifest;
    TRY(take_files(fs, dir, w, err));
    qsort(m->file, m->file_count, sizeof *m->file, by_name);
    for (uint32_t p = 0; p < m->part_count; p++)
        TRY(write_part(fs, dir, w, p, err));
    TRY(check_manifest(m, err));
    return ckpt_publish(fs, dir, m, err);
}

static int publish_shares(const struct fs *fs, const char *dir, struct ckpt_manifest *m,
                          const struct ckpt_file *member, struct err *err)
{
    for (uint32_t p = 0; p < m->part_count; p++) {
        m->part[p] = (struct ckpt_part){.index = p, .size_bytes = member[p].size_bytes};
        memcpy(m->part[p].sha256, member[p].sha256, SHA256_BYTES);
    }
    for (uint32_t f = 0; f < m->file_count; f++) {
        m->file[f] = member[CKPT_PARTS_MAX + f];
        m->file[f].name[CKPT_FILE_NAME_MAX - 1] = '\0';
    }
    qsort(m->file, m->file_count, sizeof *m->file, by_name);
    TRY(check_manifest(m, err));
    return ckpt_publish_verified(fs, dir, m, err);
}

static int write_share(const struct fs *fs, const char *dir, struct writing *w,
                       const struct ckpt_share *share, struct err *err)
{
    struct ckpt_manifest *m = &w->manifest;
    char path[PATH_MAX];
    if (share->stage == CKPT_STAGE_PUBLISH)
        return publish_shares(fs, dir, m, share->member, err);
    if (share->stage == CKPT_STAGE_FILES) {
        TRY(take_files(fs, dir, w, err));
        memcpy(share->member + CKPT_PARTS_MAX, m->file, m->file_count * sizeof *m->file);
        return 0;
    }
    for (uint32_t p = share->writer; p < m->part_count; p += share->writer_count) {
        TRY(write_part(fs, dir, w, p, err));
        TRY(ckpt_part_check(fs, dir, m, p, path, err));
        share->member[p].size_bytes = m->part[p].size_bytes;
        memcpy(share->member[p].sha256, m->part[p].sha256, SHA256_BYTES);
    }
    return 0;
}

/* share NULL: the only writer. */
static int write_own(const struct fs *fs, const char *dir, const struct ckpt_own *own,
                     const struct ckpt_share *share, struct err *err)
{
    struct writing *w = calloc(1, sizeof *w);
    if (!w)
        return err_set(err, ERR_NO_MEMORY, "no memory to write %s", dir);
    w->own = own;
    w->manifest.meta = own->meta;
    int rc = begin(w, share ? share->writer_count : 1, err);
    if (rc == 0)
        rc = share ? write_share(fs, dir, w, share, err) : write_all(fs, dir, w, err);
    ckpt_manifest_fini(&w->manifest);
    free(w->stored);
    free(w->given);
    free(w->place);
    free(w->block);
    free(w);
    return rc;
}

int ckpt_own_write(const struct fs *fs, const char *dir, const struct ckpt_own *own,
                   struct err *err)
{
    return write_own(fs, dir, own, NULL, err);
}

int ckpt_own_write_share(const struct fs *fs, const char *dir, const struct ckpt_own *own,
                         const struct ckpt_share *share, struct err *err)
{
    if (share->writer >= share->writer_count)
        return err_set(err, ERR_USAGE, "a checkpoint has no writer %u", share->writer);
    return write_own(fs, dir, own, share, err);
}

bool ckpt_is_folder(const struct ckpt_manifest *m)
{
    return m->layout.tensor_count == 1 && strcmp(m->layout.tensors[0].name, "viaduct.folder") == 0;
}
