/* HDF5 jumps around in a file, and age only streams. But all bytes of a part except its floats
 * follow from the manifest. So a scan goes through the motions of writing the part, compares those
 * bytes with the stream, and so learns where each block lies. If they differ, another version of
 * HDF5 has written the part, and the library reads a copy in memory. */
#include "ckpt/encrypted_part.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "ckpt/h5.h"

#define COLUMNS (1 + CKPT_SLOTS_MAX)
#define SMALL_ELEMS 512 /* HDF5 stores such tensors out of order, so the scan keeps them */
#define HELD_BYTES (BLOCK_ELEMS * sizeof(float))

struct place {
    uint64_t at[COLUMNS];
    float *small;         /* all columns; malloc */
    float *into[COLUMNS]; /* where the scan puts the floats; NULL: nowhere */
};

struct encrypted_part {
    const struct fs *fs;
    const struct ckpt_manifest *m;
    const struct ckpt_part *part;
    char path[PATH_MAX];
    int fd;
    struct crypt_reader *reader;
    uint32_t count, *block; /* its blocks, ascending */
    struct place *place;    /* of each */
    bool scanned, differs;
    int64_t copy; /* opened by HDF5; 0: none */
    /* of the pass under way */
    uint64_t at;
    struct sha256 *sum;
    float *next; /* not NULL: the next bytes are floats, and go here */
    float held[BLOCK_ELEMS];
};

static int set_up(struct encrypted_part *e, uint32_t p, struct err *err)
{
    struct crypt_keys keys;
    const struct ckpt_manifest *m = e->m;
    for (uint32_t b = 0; b < m->layout.block_count; b++)
        e->count += m->part_of_block[b] == p;
    e->block = calloc(e->count + 1, sizeof *e->block);
    e->place = calloc(e->count + 1, sizeof *e->place);
    if (!e->block || !e->place)
        return err_set(err, ERR_NO_MEMORY, "no memory to read %s", e->path);
    for (uint32_t b = 0, i = 0; b < m->layout.block_count; b++)
        if (m->part_of_block[b] == p)
            e->block[i++] = b;
    TRY(crypt_keys_find(e->path, &keys, err));
    TRY(crypt_reader_open(&keys, e->path, &e->reader, err));
    TRY(crypt_reader_read(e->reader, 0, e->held, 1, err));
    crypt_reader_rest(e->reader);
    return 0;
}

int encrypted_part_open(const struct fs *fs, const char *path, const struct ckpt_manifest *m,
                        uint32_t p, struct encrypted_part **out, struct err *err)
{
    struct encrypted_part *e = calloc(1, sizeof *e);
    if (!e)
        return err_set(err, ERR_NO_MEMORY, "no memory to read %s", path);
    e->fs = fs;
    e->m = m;
    e->part = &m->part[p];
    e->fd = fs->open(fs->state, path, O_RDONLY, 0);
    snprintf(e->path, sizeof e->path, "%s", path);
    int rc = set_up(e, p, err);
    if (rc < 0)
        encrypted_part_close(e);
    else
        *out = e;
    return rc;
}

/* ---- a pass over all bytes ---- */
static int take(struct encrypted_part *e, void *out, size_t n, struct err *err)
{
    /* A server counts reads through its table as progress, and age reads past that table. */
    (void)e->fs->pread(e->fs->state, e->fd, out, 1, 0);
    TRY(crypt_reader_read(e->reader, e->at, out, n, err));
    sha256_add(e->sum, out, n);
    e->at += n;
    return 0;
}

static int hashed(struct encrypted_part *e, int (*pass)(struct encrypted_part *, int, struct err *),
                  int fd, struct err *err)
{
    uint8_t digest[SHA256_BYTES];
    e->at = 0;
    e->sum = sha256_begin(err);
    if (!e->sum)
        return err->code;
    int rc = pass(e, fd, err);
    sha256_end(e->sum, digest);
    if (rc == 0 && memcmp(digest, e->part->sha256, sizeof digest) != 0)
        return err_set(err, ERR_CORRUPT,
                       "%s is damaged: it decrypts to another SHA-256 than the one in the manifest",
                       e->path);
    return rc;
}

static const float *floats_follow(void *arg, uint32_t i, uint32_t column)
{
    struct encrypted_part *e = arg;
    e->place[i].at[column] = e->at;
    e->next = e->place[i].into[column] ? e->place[i].into[column] : e->held;
    return e->next;
}

static int compare(void *arg, const void *p, size_t n, struct err *err)
{
    struct encrypted_part *e = arg;
    float *floats = e->next;
    e->next = NULL;
    bool fits = n <= MIN(e->part->size_bytes - e->at, HELD_BYTES);
    if (fits)
        TRY(take(e, floats ? floats : e->held, n, err));
    e->differs = !fits || (!floats && memcmp(e->held, p, n) != 0);
    return e->differs ? ERR_ABORTED : 0;
}

static int scan_pass(struct encrypted_part *e, int unused, struct err *err)
{
    const struct ckpt_part_data data = {.layout = &e->m->layout,
                                        .block_count = e->count,
                                        .block = e->block,
                                        .slot_count = e->m->meta.slot_count,
                                        .floats = floats_follow,
                                        .arg = e};
    (void)unused;
    TRY(h5_part_write(&data, &e->m->meta, e->part->index, compare, e, err));
    e->differs = e->at != e->part->size_bytes;
    return e->differs ? ERR_ABORTED : 0;
}

static int scan(struct encrypted_part *e, struct err *err)
{
    int rc = hashed(e, scan_pass, -1, err);
    e->scanned = rc == 0 || e->differs;
    return e->scanned ? 0 : rc;
}

/* ---- a part of another version of HDF5 ---- */
static int copy_pass(struct encrypted_part *e, int fd, struct err *err)
{
    while (e->at < e->part->size_bytes) {
        size_t n = MIN(e->part->size_bytes - e->at, HELD_BYTES);
        TRY(take(e, e->held, n, err));
        if (crypt_sink_fd(&fd, e->held, n, err) < 0)
            return err_wrap(err, "decrypting %s into shared memory", e->path);
    }
    return 0;
}

static int open_copy(struct encrypted_part *e, struct err *err)
{
    char path[PATH_MAX + 16];
    struct crypt_scratch scratch;
    TRY(crypt_scratch_open(&scratch, err));
    snprintf(path, sizeof path, "%s/part.h5", scratch.path);
    int fd = fs_real.open(fs_real.state, path, O_WRONLY | O_CREAT, 0600);
    int rc = fd < 0 ? err_errno(err, -fd, "cannot create %s", path) : hashed(e, copy_pass, fd, err);
    if (fd >= 0)
        fs_real.close(fs_real.state, fd);
    if (rc == 0)
        rc = h5_part_open(path, &e->copy, err);
    crypt_scratch_close(&scratch);
    return rc;
}

static int read_copy(struct encrypted_part *e, uint32_t block, uint32_t column, float *out,
                     struct err *err)
{
    if (!e->copy)
        TRY(open_copy(e, err));
    return h5_part_block(e->copy, &e->m->layout, &e->m->meta, block, column, out, err);
}

/* ---- blocks ---- */
static int by_number(const void *a, const void *b)
{
    uint32_t x = *(const uint32_t *)a, y = *(const uint32_t *)b;
    return (x > y) - (x < y);
}

static struct place *place_of(const struct encrypted_part *e, uint32_t block)
{
    const uint32_t *found = bsearch(&block, e->block, e->count, sizeof block, by_number);
    return found ? &e->place[found - e->block] : NULL;
}

int encrypted_part_fill(struct encrypted_part *e, uint32_t block_count, const uint32_t *block,
                        float *const *weights, float *const *slots, struct err *err)
{
    const struct layout *l = &e->m->layout;
    CHECK(e->place != NULL);
    for (uint32_t i = 0; i < block_count; i++) {
        struct place *place = place_of(e, block[i]);
        bool state = l->tensors[l->blocks[block[i]].tensor].kind == TENSOR_STATE;
        if (place && weights)
            place->into[0] = weights[i];
        for (uint32_t c = 0; place && slots && !state && c < e->m->meta.slot_count; c++)
            place->into[1 + c] = slots[((size_t)c * block_count) + i];
    }
    TRY(scan(e, err));
    for (uint32_t i = 0; e->differs && i < e->count; i++)
        for (uint32_t c = 0; c < COLUMNS; c++)
            if (e->place[i].into[c])
                TRY(read_copy(e, e->block[i], c, e->place[i].into[c], err));
    return 0;
}

static void keep_small(struct place *place, uint32_t elems, uint32_t columns)
{
    place->small = calloc((size_t)columns * elems, sizeof(float));
    for (uint32_t c = 0; place->small && c < columns; c++)
        place->into[c] = place->small + ((size_t)c * elems);
}

int encrypted_part_block(struct encrypted_part *e, uint32_t block, uint32_t column, float *out,
                         struct err *err)
{
    const struct block_desc *all = e->m->layout.blocks;
    const struct place *place = place_of(e, block);
    const size_t size_bytes = all[block].elems * sizeof *out;
    CHECK(place != NULL);
    for (uint32_t i = 0; !e->scanned && i < e->count; i++)
        if (all[e->block[i]].elems <= SMALL_ELEMS && !e->place[i].small)
            keep_small(&e->place[i], all[e->block[i]].elems, 1 + e->m->meta.slot_count);
    if (!e->scanned)
        TRY(scan(e, err));
    if (e->differs)
        return read_copy(e, block, column, out, err);
    if (!place->small)
        return crypt_reader_read(e->reader, place->at[column], out, size_bytes, err);
    memcpy(out, place->into[column], size_bytes);
    return 0;
}

void encrypted_part_rest(struct encrypted_part *e)
{
    if (e->reader)
        crypt_reader_rest(e->reader);
    if (e->copy)
        h5_part_close(e->copy);
    e->copy = 0;
}

void encrypted_part_close(struct encrypted_part *e)
{
    if (!e)
        return;
    encrypted_part_rest(e);
    crypt_reader_close(e->reader);
    if (e->fd >= 0)
        e->fs->close(e->fs->state, e->fd);
    for (uint32_t i = 0; e->place && i < e->count; i++)
        free(e->place[i].small);
    free(e->place);
    free(e->block);
    free(e);
}
