/* Code points of UTF-8. utf8_length() of log.h finds the characters. */
#ifndef VIADUCT_BASE_UTF8_H
#define VIADUCT_BASE_UTF8_H

#include <stdint.h>

/* Of the valid character of `bytes` bytes at p. */
static inline uint32_t utf8_code(const unsigned char *p, unsigned bytes)
{
    uint32_t code = bytes == 1 ? p[0] : p[0] & (0x7fU >> bytes);
    for (unsigned i = 1; i < bytes; i++)
        code = code << 6 | (p[i] & 0x3fU);
    return code;
}

#endif
