/* Parts and publication: a part is written whole and synced before anyone is told; publish.c puts
 * the manifest into place. */
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "ckpt/each.h"
#include "ckpt/encrypted_part.h"
#include "ckpt/files.h"
#include "ckpt/h5.h"
#include "ckpt/stream.h"

void part_name(uint32_t generation, uint64_t step, uint32_t index, const uint8_t *sha256,
               char out[PART_NAME_BYTES])
{
    char hex[SHA256_HEX] = "";
    if (sha256)
        hex_of(sha256, SHA256_BYTES, hex);
    snprintf(out, PART_NAME_BYTES, "part-%04u-%08llu-%02u%s%.16s.h5", generation,
             (unsigned long long)step, index, sha256 ? "-" : "", hex);
}

uint32_t part_generation(const char *name)
{
    return strncmp(name, "part-", 5) == 0 ? (uint32_t)strtoul(name + 5, NULL, 10) : 0;
}

void link_name(const char *name, char out[3 * TENSOR_NAME_MAX + 1])
{
    size_t n = 0;
    bool dots = strcmp(name, ".") == 0 || strcmp(name, "..") == 0;
    for (const unsigned char *p = (const unsigned char *)name; *p; p++)
        n += (size_t)snprintf(
            out + n, 4,
            *p == '/' || *p == '%' || (dots && *p == '.') || *p == '~' || *p < 0x20 ? "~%02X"
                                                                                    : "%c",
            *p);
}

int ckpt_path(const char *dir, const char *name, char out[PATH_MAX], struct err *err)
{
    return snprintf(out, PATH_MAX, "%s/%s", dir, name) < PATH_MAX
               ? 0
               : err_set(err, ERR_FAILED, "the path %s is too long", dir);
}

int ckpt_part_path(const struct fs *fs, const char *dir, const struct ckpt_manifest *m, uint32_t p,
                   char out[PATH_MAX], bool *plain, struct err *err)
{
    char name[PART_NAME_BYTES], earlier[PATH_MAX];
    part_name(m->meta.generation, m->meta.step, m->part[p].index, NULL, name);
    TRY(ckpt_path(dir, name, earlier, err));
    part_name(m->meta.generation, m->meta.step, m->part[p].index, m->part[p].sha256, name);
    TRY(ckpt_path(dir, name, out, err));
    *plain =
        !stored_find(fs, out, m->part[p].sha256) && stored_find(fs, earlier, m->part[p].sha256);
    if (*plain)
        memcpy(out, earlier, PATH_MAX);
    return 0;
}

int ckpt_part_write(const struct fs *fs, const char *dir, uint32_t generation, uint64_t step,
                    uint32_t index, const struct ckpt_part_data *data, const struct ckpt_meta *meta,
                    struct ckpt_part *out, struct err *err)
{
    char name[PART_NAME_BYTES], path[PATH_MAX];
    struct ckpt_part part = {.index = index};
    struct stream *s;
    struct crypt_keys keys;
    TRY(crypt_keys_find(dir, &keys, err));
    part_name(generation, step, index, NULL, name);
    TRY(fs_mkdirs(fs, dir, err));
    TRY(stream_create(fs, &keys, dir, name, &s, err));
    int rc = h5_part_write(data, meta, index, stream_put, s, err);
    if (rc == 0)
        rc = stream_finish(s, &part.size_bytes, part.sha256, err);
    if (rc == 0) {
        part_name(generation, step, index, part.sha256, name);
        rc = ckpt_path(dir, name, path, err);
    }
    if (rc < 0) {
        stream_drop(s);
        return rc;
    }
    TRY(stream_publish(s, path, err));
    *out = part;
    return 0;
}

int ckpt_part_check(const struct fs *fs, const char *dir, const struct ckpt_manifest *m, uint32_t p,
                    char path[PATH_MAX], struct err *err)
{
    const struct ckpt_part *part = &m->part[p];
    uint8_t digest[SHA256_BYTES];
    uint64_t size;
    bool plain;
    TRY(ckpt_part_path(fs, dir, m, p, path, &plain, err));
    if (crypt_is_name(path) && stored_check(fs, path, part->size_bytes, true, err) == 0)
        return 0;
    if (crypt_is_name(path)) /* another writer of this part may have replaced the file */
        return err->code == ERR_NOT_FOUND && ckpt_part_path(fs, dir, m, p, path, &plain, err) == 0
                   ? stored_check(fs, path, part->size_bytes, true, err)
                   : err->code;
    int rc = stream_read(fs, path, NULL, &size, digest, err);
    if (rc == ERR_NOT_FOUND)
        return err_set(err, ERR_CORRUPT, "part %s of the checkpoint is missing", path);
    if (rc < 0)
        return rc;
    if (size != part->size_bytes || memcmp(digest, part->sha256, sizeof digest) != 0)
        return err_set(err, ERR_CORRUPT,
                       "part %s of the checkpoint is damaged: its %s not the one in the manifest",
                       path, size != part->size_bytes ? "size is" : "SHA-256 is");
    return 0;
}

int ckpt_file_check(const struct fs *fs, const char *dir, const struct ckpt_file *f, bool hash,
                    struct err *err)
{
    char path[PATH_MAX];
    uint8_t digest[SHA256_BYTES];
    TRY(ckpt_path(dir, f->name, path, err));
    if (stored_find(fs, path, f->sha256) && crypt_has_tag(path, f->sha256, NULL))
        return stored_check(fs, path, f->size_bytes, hash, err);
    int64_t there = fs->size(fs->state, path);
    if (there < 0)
        return err_set(err, ERR_CORRUPT, "file %s of the checkpoint is missing", path);
    uint64_t size = (uint64_t)there;
    if (hash && size == f->size_bytes)
        TRY(stream_read(fs, path, NULL, &size, digest, err));
    if (size != f->size_bytes || (hash && memcmp(digest, f->sha256, sizeof digest) != 0))
        return err_set(err, ERR_CORRUPT,
                       "file %s of the checkpoint is damaged: its %s not the one in the manifest",
                       path, size != f->size_bytes ? "size is" : "SHA-256 is");
    return 0;
}

struct checking {
    const struct fs *fs;
    const char *dir;
    const struct ckpt_manifest *m;
};

static int check_one(const void *arg, uint32_t index, struct err *err)
{
    const struct checking *c = arg;
    char path[PATH_MAX];
    return index < c->m->part_count
               ? ckpt_part_check(c->fs, c->dir, c->m, index, path, err)
               : ckpt_file_check(c->fs, c->dir, &c->m->file[index - c->m->part_count], true, err);
}

int ckpt_verify(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                struct err *err)
{
    uint64_t size_bytes = 0;
    for (uint32_t p = 0; p < m->part_count; p++)
        size_bytes += m->part[p].size_bytes;
    for (uint32_t f = 0; f < m->file_count; f++)
        size_bytes += m->file[f].size_bytes;
    return ckpt_each(m->part_count + m->file_count, ckpt_threads_for(fs, size_bytes), check_one,
                     &(struct checking){fs, dir, m}, err);
}

int ckpt_present(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                 struct err *err)
{
    char path[PATH_MAX];
    bool plain;
    for (uint32_t p = 0; p < m->part_count; p++) {
        TRY(ckpt_part_path(fs, dir, m, p, path, &plain, err));
        int64_t size = fs->size(fs->state, path);
        if (size < 0)
            return err_set(err, ERR_CORRUPT, "part %s of the checkpoint is missing", path);
        if (crypt_is_name(path))
            TRY(stored_check(fs, path, m->part[p].size_bytes, false, err));
        else if ((uint64_t)size != m->part[p].size_bytes)
            return err_set(
                err, ERR_CORRUPT,
                "part %s of the checkpoint is damaged: its size is not the one in the manifest",
                path);
    }
    for (uint32_t f = 0; f < m->file_count; f++)
        TRY(ckpt_file_check(fs, dir, &m->file[f], false, err));
    return 0;
}

int ckpt_verify_model(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                      struct err *err)
{
    char path[PATH_MAX];
    bool plain[CKPT_PARTS_MAX] = {false};
    void *image = NULL, *there;
    size_t size, there_size;
    for (uint32_t p = 0; p < m->part_count; p++)
        TRY(ckpt_part_path(fs, dir, m, p, path, &plain[p], err));
    TRY(ckpt_path(dir, "model.h5", path, err));
    int rc = fs_read_file(fs, path, PART_BYTES_MAX, &there, &there_size, err);
    if (rc < 0)
        return rc == ERR_NOT_FOUND ? err_set(err, ERR_CORRUPT, "%s is missing", path) : rc;
    rc = h5_model_image(m, plain, &image, &size, err);
    if (rc == 0 && (size != there_size || memcmp(image, there, size) != 0))
        rc = err_set(err, ERR_CORRUPT,
                     "%s is damaged: it does not match the manifest; the parts are valid", path);
    free(image);
    free(there);
    return rc;
}

int ckpt_open(const struct fs *fs, const char *dir, struct ckpt_manifest *out, struct err *err)
{
    char path[PATH_MAX];
    void *text;
    size_t size;
    TRY(ckpt_path(dir, "manifest.json", path, err));
    int rc = fs_read_file(fs, path, MANIFEST_FILE_MAX, &text, &size, err);
    if (rc == ERR_NOT_FOUND)
        return err_set(err, ERR_NOT_FOUND, "%s is not a checkpoint: it has no manifest.json", dir);
    if (rc < 0)
        return rc;
    rc = ckpt_manifest_decode(text, size, out, err);
    free(text);
    return rc < 0 ? err_wrap(err, "%s", path) : 0;
}

/* Those of the blocks that lie in part p. */
static int read_blocks_of(const char *path, const struct ckpt_manifest *m, uint32_t p,
                          uint32_t block_count, const uint32_t *block, float *const *weights,
                          float *const *slots, struct err *err)
{
    int64_t file;
    TRY(h5_part_open(path, &file, err));
    int rc = 0;
    for (uint32_t i = 0; i < block_count && rc == 0; i++) {
        uint32_t b = block[i];
        if (m->part_of_block[b] != p)
            continue;
        bool state = m->layout.tensors[m->layout.blocks[b].tensor].kind == TENSOR_STATE;
        if (weights && weights[i])
            rc = h5_part_block(file, &m->layout, &m->meta, b, 0, weights[i], err);
        for (uint32_t c = 0; slots && !state && c < m->meta.slot_count && rc == 0; c++)
            if (slots[(size_t)c * block_count + i])
                rc = h5_part_block(file, &m->layout, &m->meta, b, 1 + c,
                                   slots[(size_t)c * block_count + i], err);
    }
    h5_part_close(file);
    return rc;
}

int ckpt_read_blocks(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                     uint32_t block_count, const uint32_t *block, float *const *weights,
                     float *const *slots, struct err *err)
{
    char path[PATH_MAX];
    for (uint32_t p = 0; p < m->part_count; p++) {
        uint32_t i = 0;
        while (i < block_count && m->part_of_block[block[i]] != p)
            i++;
        if (i == block_count)
            continue;
        TRY(ckpt_part_check(fs, dir, m, p, path, err));
        struct encrypted_part *e = NULL;
        if (crypt_is_name(path))
            TRY(encrypted_part_open(fs, path, m, p, &e, err));
        int rc = e ? encrypted_part_fill(e, block_count, block, weights, slots, err)
                   : read_blocks_of(path, m, p, block_count, block, weights, slots, err);
        encrypted_part_close(e);
        TRY(rc);
    }
    return 0;
}

void weights_sha256(const struct layout *l, const float *arena, enum tensor_kind kind,
                    char out[SHA256_HEX])
{
    uint8_t digest[SHA256_BYTES];
    struct sha256 *h = sha256_new();
    for (uint32_t t = 0; t < l->tensor_count; t++) {
        const struct tensor_desc *d = l->by_name[t];
        if (d->kind == kind && !d->alias)
            sha256_add(h, arena + d->offset, d->elems * sizeof(float));
    }
    sha256_end(h, digest);
    hex_of(digest, sizeof digest, out);
}
