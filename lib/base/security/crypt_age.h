/* One process of `age`; for lib/base/security/crypt_*.c alone. */
#ifndef VIADUCT_BASE_CRYPT_AGE_H
#define VIADUCT_BASE_CRYPT_AGE_H

#include <sys/types.h>
#include "lib/base/security/crypt.h"

#define AGE_CHUNK_BYTES ((size_t)64 << 10)
#define AGE_WORDS_BYTES 400

struct age {
    pid_t pid; /* 0: none */
    pid_t parent;
    int socket; /* its output; when it encrypts, its input too */
    int errors;
};
/* Reads a key file in the form that age accepts; malloc. Returns 1 if it was saved in another. */
int age_read_key(const char *path, void **text, size_t *size, struct err *err);
/* Starts age to decrypt the file `input` with all keys. input -1: to encrypt with the first. */
int age_start(struct age *a, const struct crypt_keys *k, int input, struct err *err);
/* Waits for its end. words: its error, or "". The exit code is of no use, because a script or an
 * agent may have reaped the process. */
void age_end(struct age *a, char words[AGE_WORDS_BYTES]);

#endif
