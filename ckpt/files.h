/* Names and paths inside a checkpoint's folder; for ckpt/ alone. */
#ifndef VIADUCT_CKPT_FILES_H
#define VIADUCT_CKPT_FILES_H

#include <limits.h>
#include "ckpt/ckpt.h"

#define PART_NAME_BYTES 96
#define PART_BYTES_MAX ((size_t)64 << 30)
#define MANIFEST_FILE_MAX CKPT_MANIFEST_BYTES_MAX /* 100,000 tensors with long names */

/* "part-GGGG-SSSSSSSS-II-HHHHHHHHHHHHHHHH.h5": generation, step, index and the start of the part's
 * SHA-256. The hash ties model.h5 to these very bytes: a part of another run never has its name.
 * sha256 NULL: the name without a hash, as earlier versions wrote it. */
void part_name(uint32_t generation, uint64_t step, uint32_t index, const uint8_t *sha256,
               char out[PART_NAME_BYTES]);
uint32_t part_generation(const char *name); /* 0: no name of a part */
/* Names of tensors are labels, not paths: what HDF5 would take for one is written as ~XX, and so is
 * '%', which virtual datasets read as a format. */
void link_name(const char *name, char out[3 * TENSOR_NAME_MAX + 1]);
int ckpt_path(const char *dir, const char *name, char out[PATH_MAX], struct err *err);
/* Where DIR has part p. *plain: under the name without a hash. */
int ckpt_part_path(const struct fs *fs, const char *dir, const struct ckpt_manifest *m, uint32_t p,
                   char out[PATH_MAX], bool *plain, struct err *err);
/* Whether part p has the bytes that the manifest says; path: where it lies. */
int ckpt_part_check(const struct fs *fs, const char *dir, const struct ckpt_manifest *m, uint32_t p,
                    char path[PATH_MAX], struct err *err);
/* The same for file f. hash false: only whether it is there, with its size. */
int ckpt_file_check(const struct fs *fs, const char *dir, const struct ckpt_file *f, bool hash,
                    struct err *err);
/* The manifest first, then all else. */
int ckpt_remove_folder(const struct fs *fs, const char *dir, struct err *err);

/* ---- stored.c ---- */
/* The tags under which the file of that path and hash lies encrypted; returns their number. */
unsigned stored_tags(const char *path, const uint8_t *sha256, char tag[][CRYPT_TAG_BYTES + 1],
                     unsigned max);
/* Adds the tag to the path if the file is encrypted. False: it is missing. */
bool stored_find(const struct fs *fs, char path[PATH_MAX], const uint8_t *sha256);
/* tags.c: appends the tag under which the folder has that file. False: there is none. */
bool tags_complete(char path[PATH_MAX], const uint8_t *sha256);
/* ckpt_file_check of an encrypted file. */
int stored_check(const struct fs *fs, const char *path, uint64_t plain_bytes, bool hash,
                 struct err *err);
/* Describes the plain bytes of NAME.age in f, and gives the file its tag. */
int stored_take(const struct fs *fs, const char *path, struct ckpt_file *f, struct err *err);

#endif
