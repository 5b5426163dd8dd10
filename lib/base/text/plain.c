#include "lib/base/text/plain.h"

#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/text/utf8.h"

/* ---- a stream ---- */
/* Shows one character, or bytes that are none. */
static size_t release(struct plain_filter *f, char *out)
{
    char given[PLAIN_CHARACTER_BYTES + 1] = "", shown[sizeof given];
    const unsigned bytes = f->held_bytes;
    const unsigned char *character = memcpy(given, f->held, bytes);
    f->held_bytes = 0;
    text_plain(memcpy(shown, given, sizeof given));
    if (!given[0])
        shown[0] = '?';
    if (f->quotes && shown[0] != given[0] && utf8_length(character) == bytes)
        return (size_t)snprintf(out, sizeof "\\u0000", "\\u%04x", utf8_code(character));
    memcpy(out, shown, bytes);
    return bytes;
}

size_t plain_filter_put(struct plain_filter *f, char byte, char out[PLAIN_OUT_BYTES])
{
    const bool continues = ((unsigned char)byte & 0xc0) == 0x80;
    const size_t used = f->held_bytes && !continues ? release(f, out) : 0;
    if (byte == '\n' || (byte >= ' ' && byte <= '~')) { /* nearly all there is */
        out[used] = byte;
        return used + 1;
    }
    f->held[f->held_bytes++] = byte;
    const unsigned char first = (unsigned char)f->held[0];
    const unsigned whole = 1U + (first >= 0xc0) + (first >= 0xe0) + (first >= 0xf0);
    return f->held_bytes == whole ? used + release(f, out + used) : used;
}

/* ---- a format ---- */
/* The linker puts the program's code and constants between these two. */
extern const char image_begin[] __asm__("__executable_start");
extern const char variables_begin[] __asm__("__data_start");

static bool is_literal(const char *text)
{
    return (uintptr_t)text >= (uintptr_t)image_begin &&
           (uintptr_t)text < (uintptr_t)variables_begin;
}

/* Takes the arguments of one conversion, such as "%-*s". Returns its string, or NULL. */
static const char *take_arguments(const char *conversion, va_list *arguments)
{
    const char kind = conversion[strlen(conversion) - 1];
    for (const char *star = conversion; (star = strchr(star, '*')); star++)
        (void)va_arg(*arguments, int);
    if (kind == 's')
        return va_arg(*arguments, const char *);
    /* NOLINTBEGIN(bugprone-branch-clone): the types differ */
    if (strchr("aAeEfFgG", kind) && strchr(conversion, 'L'))
        (void)va_arg(*arguments, long double);
    else if (strchr("aAeEfFgG", kind))
        (void)va_arg(*arguments, double);
    else if (strpbrk(conversion, "ljztp"))
        (void)va_arg(*arguments, long long);
    else if (kind != '%' && kind != 'm')
        (void)va_arg(*arguments, int);
    /* NOLINTEND(bugprone-branch-clone) */
    return NULL;
}

char *plain_format(size_t *size, const char *format, va_list arguments)
{
    char *text = NULL, conversion[32];
    FILE *out = open_memstream(&text, size);
    bool is_whole = out != NULL;
    va_list rest, next;
    va_copy(rest, arguments);
    for (size_t n = 0; is_whole && *format; format += n) {
        n = strcspn(format, "%");
        if (n > 0) {
            is_whole = fwrite(format, 1, n, out) == n;
            continue;
        }
        n = 2 + strspn(format + 1, "-+ #'0123456789.*hlLjzt");
        CHECK(n < sizeof conversion && format[n - 1] && format[n - 1] != '$');
        (void)snprintf(conversion, sizeof conversion, "%.*s", (int)n, format);
        va_copy(next, rest);
        const int bytes = vfprintf(out, conversion, next);
        va_end(next);
        const char *string = take_arguments(conversion, &rest);
        is_whole = bytes >= 0 && fflush(out) == 0;
        if (is_whole && string && !is_literal(string)) {
            text[*size] = '\0';
            text_plain(text + *size - bytes);
        }
    }
    va_end(rest);
    if (out && fclose(out) == 0 && is_whole)
        return text;
    free(text);
    return NULL;
}
