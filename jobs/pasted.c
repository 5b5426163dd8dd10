/* What editors, chats and web pages leave in a spec. The YAML parser notices only its effects,
 * sometimes a line later. */
#include <string.h>

#include "lib/base/base.h"
#include "jobs/tree.h"

static const struct {
    const char *bytes, *cause;
} characters[] = {
    {"\xc2\xa0", "a no-break space (U+00A0) is no space to YAML; type an ordinary space"},
    {"\xe2\x80\xaf", "a no-break space (U+202F) is no space to YAML; type an ordinary space"},
    {"\xe3\x80\x80", "a wide space (U+3000) is no space to YAML; type an ordinary space"},
    {"\xe2\x80\x8b", "this line has an invisible character (U+200B); type the line again"},
    {"\xef\xbc\x9a", "a wide colon (U+FF1A) is no colon to YAML; type an ordinary colon"},
    {"\xe2\x80\x9c", "typographic quotes are no quotes to YAML; type \" or '"},
    {"\xe2\x80\x98", "typographic quotes are no quotes to YAML; type \" or '"},
    {"\xe2\x80\x93", "a long dash (U+2013) is no hyphen to YAML; type -"},
};

static bool begins(const char *line, size_t size, const char *start)
{
    return size >= strlen(start) && memcmp(line, start, strlen(start)) == 0;
}

const char *pasted_character(const char *line, size_t size, uint32_t *column)
{
    *column = 0;
    for (size_t at = 0; at < size; at++) {
        if (line[at] == '#' && (at == 0 || line[at - 1] == ' '))
            break;
        *column += ((unsigned char)line[at] & 0xc0) != 0x80;
        for (unsigned i = 0; i < ARRAY_LEN(characters); i++)
            if (begins(line + at, size - at, characters[i].bytes))
                return characters[i].cause;
    }
    return NULL;
}

static const char *stray_line(const char *line, size_t size)
{
    if (begins(line, size, "```") || begins(line, size, "~~~"))
        return "this line is the fence of a Markdown code block; remove it, at both ends of the "
               "spec";
    if (begins(line, size, "<<<<<<< "))
        return "this line marks a merge conflict; resolve the conflict";
    return NULL;
}

static const char *tab_in(const char *line, size_t size, uint32_t *column)
{
    size_t n = 0;
    while (n < size && line[n] == ' ')
        n++;
    *column = (uint32_t)n + 1;
    return n < size && line[n] == '\t' ? "this line is indented with a tab; indent with spaces"
                                       : NULL;
}

const char *pasted_cause(const char *text, size_t size, struct tree *at)
{
    const char *cause = NULL;
    const uint32_t failed = at->line;
    if (begins(text, size, "\xff\xfe") || begins(text, size, "\xfe\xff"))
        return "the file begins like UTF-16, but is not valid; save it as UTF-8";
    for (uint32_t number = 1; number <= failed && size; number++) {
        const char *end = memchr(text, '\n', size), *found;
        size_t n = end ? (size_t)(end - text) + 1 : size;
        uint32_t column = 1;
        const char *stray = found = stray_line(text, n);
        if (!found && number == failed)
            found = tab_in(text, n, &column);
        if (!found && number + 1 >= failed)
            found = pasted_character(text, n, &column);
        if (found && (!cause || stray)) {
            cause = found;
            at->line = number;
            at->column = column;
        }
        if (stray)
            break;
        text += n;
        size -= n;
    }
    return cause;
}
