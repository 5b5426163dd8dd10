/* A manifest describes plain files. A folder has each of them as it is, or encrypted under a
 * name with a tag (base/security/crypt.h). No check needs a key, so a wrong key never looks like
 * damage. */
#include <dirent.h>
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "ckpt/stream.h"

bool ckpt_is_encrypted_as(const char *entry, const char *name, const uint8_t *sha256)
{
    size_t n = strlen(name);
    return strncmp(entry, name, n) == 0 && strlen(entry + n) == CRYPT_TAG_BYTES &&
           crypt_has_tag(entry, sha256, NULL);
}

unsigned stored_tags(const char *path, const uint8_t *sha256, char tag[][CRYPT_TAG_BYTES + 1],
                     unsigned max)
{
    char dir[PATH_MAX];
    const char *name = strrchr(path, '/') + 1;
    unsigned count = 0;
    snprintf(dir, sizeof dir, "%.*s", (int)(name - path), path);
    DIR *d = strlen(path) + CRYPT_TAG_BYTES < PATH_MAX ? opendir(dir) : NULL;
    for (struct dirent *e; d && count < max && (e = readdir(d));)
        if (ckpt_is_encrypted_as(e->d_name, name, sha256))
            memcpy(tag[count++], e->d_name + strlen(name), CRYPT_TAG_BYTES + 1);
    if (d)
        closedir(d);
    return count;
}

bool stored_find(const struct fs *fs, char path[PATH_MAX], const uint8_t *sha256)
{
    return fs->size(fs->state, path) != -ENOENT || tags_complete(path, sha256);
}

int stored_check(const struct fs *fs, const char *path, uint64_t plain_bytes, bool hash,
                 struct err *err)
{
    uint8_t digest[SHA256_BYTES];
    uint64_t size = 0;
    TRY(crypt_file_plain_bytes(path, &size, err));
    if (size != plain_bytes)
        return err_set(err, ERR_CORRUPT, "%s is damaged: its size does not fit the manifest", path);
    if (!hash)
        return 0;
    TRY(stream_read(fs, path, NULL, &size, digest, err));
    return crypt_has_tag(path, NULL, digest)
               ? 0
               : err_set(err, ERR_CORRUPT, "%s is damaged: its SHA-256 is not the one in its name",
                         path);
}

int ckpt_stored_path(const char *dir, const struct ckpt_manifest *m, uint32_t index,
                     char out[PATH_MAX], struct err *err)
{
    if (index < m->part_count)
        return ckpt_part_path(&fs_real, dir, m, index, out, &(bool){false}, err);
    const struct ckpt_file *f = &m->file[index - m->part_count];
    TRY(ckpt_path(dir, f->name, out, err));
    stored_find(&fs_real, out, f->sha256);
    return 0;
}

int stored_take(const struct fs *fs, const char *path, struct ckpt_file *f, struct err *err)
{
    char tag[CRYPT_TAG_BYTES + 1], final[PATH_MAX + CRYPT_TAG_BYTES];
    uint8_t digest[SHA256_BYTES];
    uint64_t size;
    struct crypt_keys keys;
    TRY(crypt_keys_find(path, &keys, err));
    TRY(crypt_file_sha256(&keys, path, &f->size_bytes, f->sha256, err));
    TRY(stream_read(fs, path, NULL, &size, digest, err));
    crypt_tag(f->sha256, digest, tag);
    f->name[strlen(f->name) - strlen(CRYPT_SUFFIX)] = '\0';
    snprintf(final, sizeof final, "%.*s%s", (int)(strlen(path) - strlen(CRYPT_SUFFIX)), path, tag);
    int rc = fs->rename(fs->state, path, final);
    return rc < 0 ? err_errno(err, -rc, "cannot rename %s", path) : 0;
}

/* ---- with keys ---- */
int ckpt_check_key(const char *dir, const struct ckpt_manifest *m, const struct crypt_keys *keys,
                   struct err *err)
{
    char path[PATH_MAX];
    uint64_t size = 0;
    for (uint32_t i = 0; i < m->part_count + m->file_count; i++) {
        struct err damage = ERR_INIT;
        TRY(ckpt_stored_path(dir, m, i, path, err));
        int rc = crypt_is_name(path) ? crypt_file_opens(keys, path, err) : 0;
        /* To age, a damaged header can look like another key. */
        if (rc < 0 && rc != ERR_CORRUPT && crypt_file_plain_bytes(path, &size, &damage) == 0 &&
            stored_check(&fs_real, path, size, true, &damage) == 0)
            return rc;
    }
    *err = (struct err)ERR_INIT;
    return 0;
}

int ckpt_verify_plain(const char *dir, const struct ckpt_manifest *m, const struct crypt_keys *keys,
                      struct err *err)
{
    char path[PATH_MAX];
    uint8_t digest[SHA256_BYTES];
    uint64_t size;
    for (uint32_t i = 0; i < m->part_count + m->file_count; i++) {
        const uint8_t *wanted =
            i < m->part_count ? m->part[i].sha256 : m->file[i - m->part_count].sha256;
        TRY(ckpt_stored_path(dir, m, i, path, err));
        if (!crypt_is_name(path))
            continue;
        TRY(crypt_file_sha256(keys, path, &size, digest, err));
        if (memcmp(digest, wanted, sizeof digest) != 0)
            return err_set(
                err, ERR_CORRUPT,
                "%s is damaged: it decrypts to another SHA-256 than the one in the manifest", path);
    }
    return 0;
}

int ckpt_file_encrypt(const struct crypt_keys *keys, const char *path, struct err *err)
{
    char plain[PATH_MAX];
    uint8_t digest[SHA256_BYTES];
    uint64_t size;
    struct stream *s;
    bool tagged = crypt_has_tag(path, NULL, NULL);
    snprintf(plain, sizeof plain, "%.*s", (int)strlen(path) - (tagged ? CRYPT_TAG_BYTES : 0), path);
    char *slash = strrchr(plain, '/');
    *slash = '\0';
    TRY(stream_create(&fs_real, keys, plain, slash + 1, &s, err));
    *slash = '/';
    int rc = crypt_file_pour(keys, path, stream_put, s, err);
    if (rc == 0)
        rc = stream_finish(s, &size, digest, err);
    if (rc == 0 && tagged && !crypt_has_tag(path, digest, NULL))
        rc = err_set(err, ERR_CORRUPT, "%s is damaged: its SHA-256 is not the one in its name",
                     path);
    if (rc == 0)
        return stream_publish(s, plain, err);
    stream_drop(s);
    return rc;
}

bool ckpt_file_relink(const char *done, const char *path)
{
    char from[PATH_MAX], to[PATH_MAX + CRYPT_TAG_BYTES], tag[2][CRYPT_TAG_BYTES + 1];
    const int cut = crypt_has_tag(path, NULL, NULL) ? CRYPT_TAG_BYTES : 0;
    snprintf(from, sizeof from, "%.*s", (int)strlen(done) - cut, done);
    if (stored_tags(from, NULL, tag, 2) != 1)
        return false;
    memcpy(from + strlen(from), tag[0], sizeof tag[0]);
    snprintf(to, sizeof to, "%.*s%s", (int)strlen(path) - cut, path, tag[0]);
    return link(from, to) == 0 && fs_fsync_parent(&fs_real, to, &(struct err)ERR_INIT) == 0 &&
           unlink(path) == 0;
}
