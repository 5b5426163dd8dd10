/* lib/base/security/crypt.h for python/viaduct/common/native/encrypted.py, which is of the same
 * version. No part of the public interface. The path of a file decides which keys count. */
#ifndef VIADUCT_CLIENT_ENCRYPTED_H
#define VIADUCT_CLIENT_ENCRYPTED_H

#include "client/viaduct.h"

struct crypt_reader;
struct crypt_writer;
/* 1: new files at that path must be encrypted. */
VIADUCT_API int viaduct_crypt_wanted(const char *path, struct viaduct_error *error);
/* Writes into *fd, which must outlive the writer. */
VIADUCT_API int viaduct_crypt_create(const char *path, int *fd, struct crypt_writer **out,
                                     struct viaduct_error *error);
VIADUCT_API int viaduct_crypt_put(struct crypt_writer *w, const void *p, uint64_t size_bytes,
                                  struct viaduct_error *error);
/* Frees the writer. whole false: the file is given up. */
VIADUCT_API int viaduct_crypt_finish(struct crypt_writer *w, bool whole,
                                     struct viaduct_error *error);

VIADUCT_API int viaduct_crypt_open(const char *path, struct crypt_reader **out,
                                   uint64_t *size_bytes, struct viaduct_error *error);
VIADUCT_API int viaduct_crypt_read(struct crypt_reader *r, uint64_t offset_bytes, void *out,
                                   uint64_t size_bytes, struct viaduct_error *error);
VIADUCT_API void viaduct_crypt_rest(struct crypt_reader *r);
VIADUCT_API void viaduct_crypt_close(struct crypt_reader *r);

#endif
