/* store: object stores, through the program rclone. An address names a folder or a file:
 * s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or rclone://REMOTE/PATH.
 *
 * Each call blocks, for a bounded time. Its errors:
 *   ERR_USAGE      a bad address, an unknown remote, or no rclone
 *   ERR_DENIED     the store refuses the credentials
 *   ERR_NOT_FOUND  the store answered, and has no such file or folder
 *   ERR_CORRUPT    the store has other bytes than it should
 *   ERR_TEMPORARY  all else: it is absent, slow or full
 *
 * - Credentials reach rclone only through the environment and its own files.
 * - A file is verified when it was read back with the right SHA-256. The store's own checksum does
 *   not count.
 * - A name from a store never leads out of a local folder. */
#ifndef VIADUCT_STORE_STORE_H
#define VIADUCT_STORE_STORE_H

#include <stddef.h>
#include <stdint.h>

#include "lib/base/checksum.h"
#include "lib/base/err.h"

#define STORE_ADDRESS_BYTES 768
#define STORE_NAME_BYTES 256
#define STORE_FILES_MAX 262144

/* ---- address.c ---- */
/* Whether it is meant as an address, also a bad one. Such a text must never become a local path. */
bool store_is_address(const char *text);
/* Checks an address. The error never repeats the text, which may contain credentials. */
int store_check_address(const char *text, struct err *err);
/* Writes ADDRESS/NAME. name "": the address without slashes at its end. */
int store_join(const char *address, const char *name, char out[STORE_ADDRESS_BYTES],
               struct err *err);

/* ---- files.c: lists of files ---- */
struct store_file {
    char name[STORE_NAME_BYTES]; /* below the folder, with "/" */
    uint64_t size_bytes;
    bool hashed;
    uint8_t unknown_bytes; /* at the end of sha256 */
    uint8_t sha256[SHA256_BYTES];
};
/* Sorted by name. store_files_fini frees it; after an error it is empty. */
struct store_files {
    struct store_file *file;
    uint32_t count, capacity;
};
void store_files_fini(struct store_files *files);
struct store_file *store_files_find(const struct store_files *files, const char *name);
/* Returns the part of the list whose names begin so. It owns nothing. */
struct store_files store_files_beginning(const struct store_files *files, const char *start);
/* Returns an empty list with zeroed entries, which the caller fills. */
struct store_files store_files_with_room(uint32_t capacity);
/* Decodes lines "SIZE;NAME". It leaves out names that are unsafe below a local folder. */
int store_files_parse(const char *text, struct store_files *out, struct err *err);
/* Lists the files in and below a local folder, without hashes. It follows symbolic links. */
int store_files_of(const char *dir, struct store_files *out, struct err *err);
/* Hashes the local files that have no hash yet. */
int store_files_hash(const char *dir, struct store_files *files, struct err *err);

/* ---- rclone.c ---- */
int store_check_tool(struct err *err);
/* rclone 1.54 has `hashsum --download`. 1.62 finds the credentials of Azure and of Google. */
enum { RCLONE_MINOR_OLDEST = 54, RCLONE_MINOR_FOR_ALL = 62 };
/* Gives the calls of this process a low priority for as long as that file does not exist. */
void store_yield_until(const char *path);
/* Limits each further call of this process, besides the time for its bytes. 0: the default. */
void store_set_deadline(uint64_t limit_ms);

/* ---- objects.c ---- */
/* Lists all files below a folder, without hashes. A folder that does not exist has none. */
int store_list(const char *address, struct store_files *out, struct err *err);
/* Checks that an address exists. ERR_NOT_FOUND without the bucket, or without the folder in a store
 * that has real folders. */
int store_check_exists(const char *address, struct err *err);
/* Reads one small file. *out: malloc, with a NUL past the end. An empty file counts as missing. */
int store_read(const char *address, size_t max_bytes, void **out, size_t *size_bytes,
               struct err *err);
/* Reads the first bytes of a file of any size, in the same way. */
int store_read_head(const char *address, size_t max_bytes, void **out, size_t *size_bytes,
                    struct err *err);
/* Reads those of these files that exist, joined in any order. *out: malloc, or NULL. */
int store_read_all(const char *address, const struct store_files *files, size_t max_bytes,
                   char **out, size_t *size_bytes, struct err *err);
/* Replaces one small file, and reads it back. */
int store_write(const char *address, const void *data, size_t size_bytes, struct err *err);
/* Creates an empty file. */
int store_touch(const char *address, struct err *err);
/* Uploads these files of a local folder, in place of any of their names. It verifies nothing. */
int store_send(const char *dir, const char *address, const struct store_files *files,
               struct err *err);
/* Reads these files in the store, without a local copy, and compares their SHA-256. */
int store_verify(const char *address, const struct store_files *files, struct err *err);
/* Downloads these files of a folder; NULL: all. It checks sizes. The caller checks the contents. */
int store_get(const char *address, const char *dir, const struct store_files *files,
              struct err *err);
/* Deletes a file, or all files below a folder. It is no error if there are none. */
int store_delete(const char *address, struct err *err);
int store_delete_files(const char *address, const struct store_files *files, struct err *err);

#endif
