/* Writes a number of bytes for people. common/size_text.py of the Python package gives the same
 * text, and tests/fixtures/sizes.txt has the cases of both. */
#ifndef VIADUCT_BASE_SIZE_TEXT_H
#define VIADUCT_BASE_SIZE_TEXT_H

#define SIZE_TEXT_BYTES 32

/* Returns `out`, with a text such as "512 B" or "1.2 GB", or "-" if the size is not finite. */
const char *size_text(double size_bytes, char out[static SIZE_TEXT_BYTES]);
/* The same for any type of number. The text lasts until the end of the block. */
#define SIZE_TEXT(size_bytes) size_text((double)(size_bytes), (char[SIZE_TEXT_BYTES]){0})

#endif
