/* What a file is that should have been another one. */
#ifndef VIADUCT_BASE_FILE_KIND_H
#define VIADUCT_BASE_FILE_KIND_H

#include <stddef.h>

#define FILE_KIND_BYTES 64 /* of a file's beginning are enough */

/* "a web page; ..." with what to do about it, from a file's first bytes as they are read (a gzip
 * file: after unpacking once). NULL when the bytes are of no kind that people take for a data file
 * by mistake. */
const char *file_kind(const void *head, size_t size);

#endif
