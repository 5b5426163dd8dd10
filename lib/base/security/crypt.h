/* Encryption at rest, by the program `age`. Viaduct gives it the paths of key files, and neither
 * stores nor sends a key. A missing or wrong key, or a missing `age`, is always ERR_DENIED. Only
 * damage is ERR_CORRUPT. */
#ifndef VIADUCT_BASE_CRYPT_H
#define VIADUCT_BASE_CRYPT_H

#include <limits.h>
#include <stddef.h>
#include <stdint.h>
#include "lib/base/checksum.h"
#include "lib/base/err.h"
#include "lib/base/janitor.h"

#define CRYPT_SUFFIX ".age"
#define CRYPT_VARIABLE "VIADUCT_KEY" /* FILE[:FILE...] */
#define CRYPT_RECORD "state/encryption"
#define CRYPT_KEYS_MAX 24
#define CRYPT_PATH_BYTES 1024

/* ---- crypt_keys.c ---- */
/* Identity files of age. All of them decrypt. Zero is the empty list. */
struct crypt_keys {
    bool encrypts; /* new files are encrypted, with path[0] */
    uint64_t id;   /* not 0: crypt_key_id() that path[0] must still have */
    unsigned count;
    char path[CRYPT_KEYS_MAX][CRYPT_PATH_BYTES];
};
int crypt_keys_add(struct crypt_keys *k, const char *path, struct err *err);
int crypt_keys_add_environment(struct crypt_keys *k, struct err *err);
/* Finds the keys for a file or folder, which need not exist: those of the run directory around it,
 * then those of the environment. Only a run directory sets `encrypts`. */
int crypt_keys_find(const char *path, struct crypt_keys *out, struct err *err);
/* Stores the paths for crypt_keys_find. Without keys, it removes the record. */
int crypt_keys_record(const struct crypt_keys *k, const char *run_dir, struct err *err);
bool crypt_keys_decode(const char *text, struct crypt_keys *out); /* false: it is no record */
/* Remembers that this process's run encrypts: if the record vanishes, writing fails and does not go
 * on in plain. */
void crypt_keys_expect(const char *run_dir);
/* Computes an ID that is equal for files with the same keys, whatever their comments. It is never
 * 0, and no secret. */
int crypt_key_id(const char *path, uint64_t *id, struct err *err);

/* ---- crypt_write.c ---- */
typedef int crypt_sink(void *arg, const void *p, size_t n, struct err *err);
struct crypt_writer;
/* Encrypts with k->path[0]. The sink gets the ciphertext, in the caller's thread.
 * ERR_TEMPORARY from put or finish: a signal has ended age, and another attempt may succeed. */
int crypt_writer_open(const struct crypt_keys *k, crypt_sink *sink, void *arg,
                      struct crypt_writer **out, struct err *err);
int crypt_writer_put(void *writer, const void *p, size_t n, struct err *err); /* is a crypt_sink */
int crypt_writer_finish(struct crypt_writer *w, struct err *err);
void crypt_writer_close(struct crypt_writer *w);                       /* NULL is none */
int crypt_sink_fd(void *fd, const void *p, size_t n, struct err *err); /* fd: an int */
/* Whether age is there and takes each of the keys. */
int crypt_keys_check(const struct crypt_keys *k, struct err *err);

/* ---- crypt_read.c ---- */
#define CRYPT_HEADER_BYTES_MAX 16384
/* Returns the plain size of a file of file_bytes that begins with `head`. -1: no file of age has
 * that start and size. */
int64_t crypt_plain_bytes(const void *head, size_t head_bytes, uint64_t file_bytes);
int crypt_file_plain_bytes(const char *path, uint64_t *out, struct err *err); /* needs no key */

/* Reads at any offset. age only decrypts from the start, so a few ascending sequences of offsets
 * take no memory. For a caller that jumps back often, the reader holds the file in memory. The file
 * may be removed meanwhile. One thread at a time. */
struct crypt_reader;
int crypt_reader_open(const struct crypt_keys *k, const char *path, struct crypt_reader **out,
                      struct err *err);
uint64_t crypt_reader_bytes(const struct crypt_reader *r);
int crypt_reader_read(struct crypt_reader *r, uint64_t offset_bytes, void *out, size_t n,
                      struct err *err);
/* Gives up its processes and memory until the next read. */
void crypt_reader_rest(struct crypt_reader *r);
/* Rests the reader, and its jumps so far are no longer a reason to hold the file in memory. */
void crypt_reader_reset(struct crypt_reader *r);
void crypt_reader_close(struct crypt_reader *r); /* NULL is none */
/* Whether one of the keys opens the file. It takes milliseconds at any size. */
int crypt_file_opens(const struct crypt_keys *k, const char *path, struct err *err);

/* ---- crypt_files.c. A file is encrypted if its name ends with CRYPT_SUFFIX. ---- */
bool crypt_is_name(const char *path);
/* Passes the plain bytes of a file of either kind to the sink. */
int crypt_file_pour(const struct crypt_keys *k, const char *path, crypt_sink *sink, void *arg,
                    struct err *err);
int crypt_file_sha256(const struct crypt_keys *k, const char *path, uint64_t *size_bytes,
                      uint8_t sha256[SHA256_BYTES], struct err *err);
/* Encrypts, decrypts or encrypts anew, as the two names say; they may be equal. `to` appears whole
 * and durably. */
int crypt_file_copy(const struct crypt_keys *k, const char *from, const char *to, struct err *err);
/* Calls visit for each file below dir, until one fails. A missing folder has none. */
typedef int crypt_visit(void *arg, const char *path, struct err *err);
int crypt_folder_walk(const char *dir, crypt_visit *visit, void *arg, struct err *err);
bool crypt_folder_is_encrypted(const char *dir); /* some file below it is; needs no key */
/* Encrypts a folder: each file NAME becomes NAME.age below `to`. */
int crypt_folder_encrypt(const struct crypt_keys *k, const char *from, const char *to,
                         struct err *err);
/* Decrypts a folder, also a checkpoint. Plain files are copied. */
int crypt_folder_decrypt(const struct crypt_keys *k, const char *from, const char *to,
                         struct err *err);

/* In a checkpoint, NAME is stored as NAME.PLAIN-STORED.age: 8 digits of the SHA-256 of its plain
 * bytes, and 16 of that of the file. So damage shows without a key, and one name never has two
 * contents. */
#define CRYPT_TAG_BYTES 30
void crypt_tag(const uint8_t plain[SHA256_BYTES], const uint8_t stored[SHA256_BYTES],
               char out[CRYPT_TAG_BYTES + 1]);
/* Whether the name has a tag, with those of the two hashes that are not NULL. */
bool crypt_has_tag(const char *name, const uint8_t *plain, const uint8_t *stored);

/* ---- crypt_scratch.c: a private folder in memory, for programs that need plain files ---- */
struct crypt_scratch {
    char path[PATH_MAX]; /* "": none */
    int lock;            /* a folder whose lock nobody holds is removed by the next sweep */
    struct janitor janitor;
};
bool crypt_is_in_memory(const char *path);
int crypt_check_memory(struct err *err); /* ERR_USAGE: shm_dir() is on a disk */
int crypt_scratch_open(struct crypt_scratch *s, struct err *err);
/* Opens a scratch folder that also goes at once if a signal ends this process. It forks. */
int crypt_scratch_open_guarded(struct crypt_scratch *s, struct err *err);
void crypt_scratch_close(struct crypt_scratch *s); /* removes it */
void crypt_scratch_sweep(void);

#endif
