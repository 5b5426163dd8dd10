/* The characters of a text in UTF-8, as libunistring reads them. A zero byte ends each text.
 * Overlong forms, surrogates and codes beyond U+10FFFF are not valid. */
#ifndef VIADUCT_BASE_UTF8_H
#define VIADUCT_BASE_UTF8_H

#include <stdint.h>
#include <string.h>
#include <unistr.h>

enum { UTF8_BYTES_MAX = 4 };

/* Reads the character at p, and returns its bytes, or 0 if it is not valid. A zero byte is valid.
 * u8_strmbtouc() would be shorter, but in RHEL 8's version 0.9.9 it accepts broken characters. */
static inline unsigned utf8_read(const unsigned char *p, uint32_t *code)
{
    *code = *p;
    const int bytes = *p < 0x80 ? 1 : u8_mbtoucr(code, p, strnlen((const char *)p, UTF8_BYTES_MAX));
    return bytes < 0 ? 0 : (unsigned)bytes;
}

static inline unsigned utf8_length(const unsigned char *p)
{
    return utf8_read(p, &(uint32_t){0});
}

/* Returns the code point of the character at p, or 0 if it is not valid. */
static inline uint32_t utf8_code(const unsigned char *p)
{
    uint32_t code = 0;
    return utf8_read(p, &code) ? code : 0;
}

static inline bool utf8_is_valid(const char *text)
{
    return !u8_check((const uint8_t *)text, strlen(text));
}

#endif
