/* Parts as streams: no part lies in memory as a whole. For ckpt/ alone. */
#ifndef VIADUCT_CKPT_STREAM_H
#define VIADUCT_CKPT_STREAM_H

#include "ckpt/files.h"

/* A file that comes in pieces under a temporary name, and is hashed on its way. */
struct stream;
/* A new file in DIR whose temporary name begins with `name`. If the keys encrypt, size and hash
 * are still those of the plain bytes, and the final name gets a tag. */
int stream_create(const struct fs *fs, const struct crypt_keys *keys, const char *dir,
                  const char *name, struct stream **out, struct err *err);
/* `stream` is void * so that this is an h5_put. */
int stream_put(void *stream, const void *p, size_t n, struct err *err);
/* All bytes are on disk, and these are they. Nothing can be put any more. */
int stream_finish(struct stream *s, uint64_t *size, uint8_t sha256[SHA256_BYTES], struct err *err);
/* Gives a finished file its name, durably; frees, also when it fails. */
int stream_publish(struct stream *s, const char *path, struct err *err);
void stream_drop(struct stream *s); /* removes the file; frees */

/* Size and hash of a file. copy: its bytes go there too; NULL: nowhere. */
int stream_read(const struct fs *fs, const char *path, struct stream *copy, uint64_t *size,
                uint8_t sha256[SHA256_BYTES], struct err *err);

#endif
