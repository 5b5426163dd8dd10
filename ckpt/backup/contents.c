/* The hashes that the files of a copy must have. They come from the manifest and from names, so a
 * file that is damaged on the run's own disk never passes. */
#include <string.h>

#include "ckpt/backup/pool.h"
#include "lib/base/security/crypt.h"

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

const char *contents_tag(const char *name)
{
    return crypt_has_tag(name, NULL, NULL) ? name + strlen(name) - CRYPT_TAG_BYTES : "";
}

/* Expects the hash in a file's name, NAME.PLAIN-STORED.age: see crypt_tag. */
bool contents_expect_tag(struct store_file *f)
{
    char hex[2 * TAG_HASH_BYTES + 1] = "";
    uint8_t hash[TAG_HASH_BYTES];
    memcpy(hex, strrchr(f->name, '-') + 1, sizeof hex - 1);
    return hex_read(hex, hash, sizeof hash) == 0 && expect(f, hash, sizeof hash);
}

struct store_file *contents_find(const struct store_files *files, const struct ckpt_file *want)
{
    const struct store_files found = store_files_beginning(files, want->name);
    for (uint32_t i = 0; i < found.count; i++)
        if (strlen(found.file[i].name) == strlen(want->name) + CRYPT_TAG_BYTES &&
            crypt_has_tag(found.file[i].name, want->sha256, NULL))
            return &found.file[i];
    return store_files_find(&found, want->name);
}

static bool expect_member(const struct store_files *files, const struct ckpt_file *want)
{
    struct store_file *f = contents_find(files, want);
    return f && strcmp(f->name, want->name) != 0 ? contents_expect_tag(f)
                                                 : expect(f, want->sha256, SHA256_BYTES);
}

int contents_expect(const struct ckpt_manifest *m, struct backup_copy *copy, struct err *err)
{
    struct store_files *files = &copy->files;
    for (uint32_t i = 0; i < m->part_count + m->file_count; i++) {
        struct ckpt_file want = ckpt_member(m, i, true), earlier = ckpt_member(m, i, false);
        if (i >= m->part_count && pool_with_content(&copy->objects, want.sha256).count)
            continue;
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
