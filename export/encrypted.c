/* The export of an encrypted run. Converters and servers need plain files, so the attempt works in
 * shared memory. Each folder is encrypted on its way into the attempt's folder on disk. */
#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "export/stage.h"

bool export_is_secret(const char *below)
{
    static const char *const plain[] = {"card", "serving", "result.json"};
    size_t n = strcspn(below, "/");
    for (unsigned i = 0; i < ARRAY_LEN(plain); i++)
        if (strlen(plain[i]) == n && strncmp(below, plain[i], n) == 0)
            return false;
    return true;
}

int encrypted_begin(struct stage *s, struct err *err)
{
    char temporary[PATH_MAX];
    struct crypt_keys found;
    TRY(crypt_keys_find(s->run, &found, err));
    if (!s->job.spec.encryption.key && !found.encrypts)
        return 0;
    /* The environment may name the run's key at another path. */
    for (unsigned i = 0; found.encrypts && i < found.count && !s->keys.count; i++) {
        uint64_t id = 0;
        if (crypt_key_id(found.path[i], &id, &(struct err)ERR_INIT) == 0 && id == found.id)
            TRY(crypt_keys_add(&s->keys, found.path[i], err));
    }
    if (!s->keys.count)
        TRY(crypt_keys_add(&s->keys, found.encrypts ? found.path[0] : s->job.spec.encryption.key,
                           err));
    s->keys.id = found.id;
    TRY(crypt_keys_check(&s->keys, err));
    TRY(crypt_scratch_open_guarded(&s->scratch, err));
    memcpy(s->disk_dir, s->attempt_dir, PATH_MAX);
    TRY(fs_mkdirs(&fs_real, s->disk_dir, err));
    TRY(path_in(s->scratch.path, "attempt", s->attempt_dir, err));
    TRY(path_in(s->scratch.path, "tmp", temporary, err));
    TRY(fs_mkdirs(&fs_real, temporary, err));
    const char *before = getenv("TMPDIR");
    s->tmpdir_before = before ? strdup(before) : NULL;
    return setenv("TMPDIR", temporary, 1) == 0 ? 0 : err_errno(err, errno, "TMPDIR");
}

int encrypted_move(const struct stage *s, const char *name, struct err *err)
{
    char from[PATH_MAX], to[PATH_MAX];
    TRY(path_in(s->attempt_dir, name, from, err));
    TRY(path_in(s->disk_dir, name, to, err));
    /* Fails if a later attempt has swept this one away. */
    TRY(fs_fsync_dir(&fs_real, s->disk_dir, err));
    TRY(export_is_secret(name) ? crypt_folder_encrypt(&s->keys, from, to, err)
                               : crypt_folder_decrypt(&s->keys, from, to, err));
    return folder_remove(from, err);
}

void encrypted_end(struct stage *s)
{
    if (!*s->scratch.path)
        return;
    crypt_scratch_close(&s->scratch);
    (void)folder_remove(s->disk_dir, &(struct err)ERR_INIT);
    if (s->tmpdir_before)
        setenv("TMPDIR", s->tmpdir_before, 1);
    else
        unsetenv("TMPDIR");
    free(s->tmpdir_before);
}

int encrypted_read(const char *path, size_t max_bytes, void **out, size_t *size, struct err *err)
{
    struct crypt_keys keys;
    struct crypt_reader *r;
    TRY(crypt_keys_find(path, &keys, err));
    TRY(crypt_reader_open(&keys, path, &r, err));
    *size = crypt_reader_bytes(r);
    void *bytes = *size <= max_bytes ? malloc(*size + 1) : NULL;
    int rc = bytes ? crypt_reader_read(r, 0, bytes, *size, err)
                   : err_set(err, ERR_NO_MEMORY, "%s is too large to read", path);
    crypt_reader_close(r);
    if (rc < 0)
        free(bytes);
    else
        *out = bytes;
    return rc;
}
