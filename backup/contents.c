/* The hashes that the files of a copy must have. They come from the manifest and from names, so a
 * file that is damaged on the run's own disk never passes. */
#include <string.h>

#include "backup/private.h"
#include "base/security/crypt.h"

#define TAG_HASH_BYTES 8

static bool expect(struct store_file *f, const uint8_t *sha256, unsigned hash_bytes)
{
    if (!f)
        return false;
    memcpy(f->sha256, sha256, hash_bytes);
    f->hashed = true;
    f->unknown_bytes = (uint8_t)(SHA256_BYTES - hash_bytes);
    return true;
}

/* NAME.PLAIN-STORED.age: see crypt_tag. */
static bool expect_encrypted(const struct store_files *files, const struct ckpt_file *want)
{
    size_t length = strlen(want->name);
    for (uint32_t i = 0; i < files->count; i++) {
        struct store_file *f = &files->file[i];
        char hex[2 * TAG_HASH_BYTES + 1] = "";
        uint8_t hash[TAG_HASH_BYTES];
        if (strncmp(f->name, want->name, length) != 0 ||
            strlen(f->name) != length + CRYPT_TAG_BYTES ||
            !crypt_has_tag(f->name, want->sha256, NULL))
            continue;
        memcpy(hex, strrchr(f->name, '-') + 1, sizeof hex - 1);
        return hex_read(hex, hash, sizeof hash) == 0 && expect(f, hash, sizeof hash);
    }
    return false;
}

static bool expect_member(const struct store_files *files, const struct ckpt_file *want)
{
    return expect_encrypted(files, want) ||
           expect(store_files_find(files, want->name), want->sha256, SHA256_BYTES);
}

int contents_expect(const struct ckpt_manifest *m, struct backup_copy *copy, struct err *err)
{
    struct store_files *files = &copy->files;
    for (uint32_t i = 0; i < m->part_count + m->file_count; i++) {
        struct ckpt_file want = ckpt_member(m, i, true), earlier = ckpt_member(m, i, false);
        if (!expect_member(files, &want) && !expect_member(files, &earlier))
            return err_set(err, ERR_CORRUPT, "%s is missing", want.name);
    }
    if (!expect(store_files_find(files, CKPT_MANIFEST_NAME), copy->id.manifest,
                BACKUP_HASH_BYTES) ||
        !expect(store_files_find(files, MODEL_NAME), copy->id.model, BACKUP_HASH_BYTES))
        return err_set(err, ERR_CORRUPT, CKPT_MANIFEST_NAME " or " MODEL_NAME " is missing");
    uint32_t count = 0;
    for (uint32_t i = 0; i < files->count; i++)
        if (files->file[i].hashed)
            files->file[count++] = files->file[i];
    files->count = count;
    return 0;
}
