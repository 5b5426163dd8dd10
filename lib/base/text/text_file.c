#include "lib/base/text/text_file.h"

#include <byteswap.h>
#include <stdlib.h>
#include <string.h>
#include <unistr.h>

#include "lib/base/base.h"

enum { MARK = 0xfeff, SWAPPED_MARK = 0xfffe };

static void swap_bytes(uint16_t *units, size_t count)
{
    for (size_t i = 0; i < count; i++)
        units[i] = bswap_16(units[i]);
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
    uint16_t *units = *text;
    const size_t count = *size / 2;
    if (*size % 2 || !count || (units[0] != MARK && units[0] != SWAPPED_MARK))
        return false;
    /* With room for any result, the library leaves no copy of a secret in memory of its own. */
    size_t out_size = 3 * count;
    uint8_t *out = calloc(out_size, 1);
    CHECK(out != NULL);
    const size_t swapped = units[0] == SWAPPED_MARK ? count : 0;
    swap_bytes(units, swapped);
    if (u16_chr(units, count, 0) || !u16_to_u8(units + 1, count - 1, out, &out_size)) {
        swap_bytes(units, swapped);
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
