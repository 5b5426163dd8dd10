#include "client/encrypted.h"

#include <stdio.h>

#include "lib/base/security/crypt.h"

static int answer(int rc, const struct err *err, struct viaduct_error *error)
{
    if (rc < 0) {
        error->code = rc;
        snprintf(error->text, sizeof error->text, "%s", err->text);
    }
    return rc;
}

int viaduct_crypt_wanted(const char *path, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct crypt_keys keys;
    TRY(answer(crypt_keys_find(path, &keys, &err), &err, error));
    return keys.encrypts;
}

int viaduct_crypt_create(const char *path, int *fd, struct crypt_writer **out,
                         struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct crypt_keys keys;
    TRY(answer(crypt_keys_find(path, &keys, &err), &err, error));
    return answer(crypt_writer_open(&keys, crypt_sink_fd, fd, out, &err), &err, error);
}

int viaduct_crypt_put(struct crypt_writer *w, const void *p, uint64_t size_bytes,
                      struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    return answer(crypt_writer_put(w, p, size_bytes, &err), &err, error);
}

int viaduct_crypt_finish(struct crypt_writer *w, bool whole, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    int rc = whole ? crypt_writer_finish(w, &err) : 0;
    crypt_writer_close(w);
    return answer(rc, &err, error);
}

int viaduct_crypt_open(const char *path, struct crypt_reader **out, uint64_t *size_bytes,
                       struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct crypt_keys keys;
    TRY(answer(crypt_keys_find(path, &keys, &err), &err, error));
    TRY(answer(crypt_reader_open(&keys, path, out, &err), &err, error));
    *size_bytes = crypt_reader_bytes(*out);
    return 0;
}

int viaduct_crypt_read(struct crypt_reader *r, uint64_t offset_bytes, void *out,
                       uint64_t size_bytes, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    return answer(crypt_reader_read(r, offset_bytes, out, size_bytes, &err), &err, error);
}

void viaduct_crypt_rest(struct crypt_reader *r)
{
    crypt_reader_reset(r);
}

void viaduct_crypt_close(struct crypt_reader *r)
{
    crypt_reader_close(r);
}
