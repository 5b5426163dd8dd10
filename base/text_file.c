#include "base/text_file.h"

#include <stdlib.h>
#include <string.h>

#include "base/base.h"

static size_t put_utf8(uint8_t *out, uint32_t code)
{
    static const uint8_t first[] = {0, 0xc0, 0xe0, 0xf0};
    size_t more = (size_t)(code >= 0x80) + (code >= 0x800) + (code >= 0x10000);
    out[0] = (uint8_t)(first[more] | code >> (6 * more));
    for (size_t i = 1; i <= more; i++)
        out[i] = (uint8_t)(0x80 | (code >> (6 * (more - i)) & 0x3f));
    return more + 1;
}

static uint32_t unit_at(const uint8_t *text, size_t at)
{
    size_t high = text[0] == 0xff;
    return (uint32_t)text[at + high] << 8 | text[at + 1 - high];
}

static bool from_utf16(const uint8_t *in, size_t size, uint8_t *out, size_t *out_size)
{
    for (size_t at = 2; at < size; at += 2) {
        uint32_t code = unit_at(in, at), next = at + 2 < size ? unit_at(in, at + 2) : 0;
        if ((code & 0xfc00) == 0xd800 && (next & 0xfc00) == 0xdc00) {
            code = 0x10000 + ((code & 0x3ff) << 10 | (next & 0x3ff));
            at += 2;
        } else if (code == 0 || (code & 0xf800) == 0xd800) {
            return false;
        }
        *out_size += put_utf8(out + *out_size, code);
    }
    return true;
}

bool text_file_decode(void **text, size_t *size)
{
    uint8_t *in = *text;
    if (*size >= 3 && memcmp(in, "\xef\xbb\xbf", 3) == 0) {
        *size -= 3;
        memmove(in, in + 3, *size);
        explicit_bzero(in + *size, 3);
        return true;
    }
    if (*size < 2 || *size % 2 || unit_at(in, 0) != 0xfeff)
        return false;
    size_t out_size = 0;
    uint8_t *out = calloc(*size / 2, 3);
    CHECK(out != NULL);
    if (!from_utf16(in, *size, out, &out_size)) {
        explicit_bzero(out, out_size);
        free(out);
        return false;
    }
    explicit_bzero(in, *size);
    free(in);
    *text = out;
    *size = out_size;
    return true;
}

size_t text_file_blank_bytes(const char *at)
{
    if (strncmp(at, "\xc2\xa0", 2) == 0)
        return 2;
    return *at && strchr(" \t\r\n", *at);
}

bool text_file_trim(char *text, size_t *size)
{
    size_t n = 0, line = 0, kept = 0; /* kept: the end of the last word or line */
    bool changed = false;
    for (size_t at = 0; at < *size;) {
        size_t blank = text_file_blank_bytes(text + at);
        if (text[at] == '\r' || text[at] == '\n') {
            changed |= text[at] == '\r';
            at += strncmp(text + at, "\r\n", 2) == 0 ? 2 : 1;
            text[kept++] = '\n';
            n = line = kept;
        } else if (!blank) {
            text[n++] = text[at++];
            kept = n;
        } else {
            memmove(text + n, text + at, blank);
            n += n > line ? blank : 0;
            at += blank;
        }
    }
    changed |= kept != *size;
    explicit_bzero(text + kept, *size - kept);
    *size = kept;
    return changed;
}
