/* Applies text_plain() of log.h to a stream of bytes, and to the strings of a format. No I/O. */
#ifndef VIADUCT_BASE_PLAIN_H
#define VIADUCT_BASE_PLAIN_H

#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>

enum { PLAIN_CHARACTER_BYTES = 4, PLAIN_OUT_BYTES = 16 };

struct plain_filter {
    bool quotes; /* a control character becomes \uXXXX instead of '?' */
    unsigned held_bytes;
    char held[PLAIN_CHARACTER_BYTES]; /* the beginning of a character */
};
/* Filters one byte, and returns how many bytes it has put into `out`. Line feeds pass. */
size_t plain_filter_put(struct plain_filter *f, char byte, char out[PLAIN_OUT_BYTES]);

/* Formats as vasprintf does, and each %s that is no literal of the program becomes one line of
 * plain text. The format has no numbered arguments. Returns NULL without memory. */
char *plain_format(size_t *size, const char *format, va_list arguments)
    __attribute__((format(printf, 2, 0)));

#endif
