#include "lib/base/text/shell.h"

#include <stdio.h>
#include <string.h>

size_t shell_quote(char *out, size_t size, const char *word)
{
    static const char plain[] =
        "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_./-+=:,@%";
    size_t n = 0;
    if (word[strspn(word, plain)] == '\0' && *word)
        return (size_t)snprintf(out, size, "%s", word);
    n += (size_t)snprintf(out, size, "'");
    for (const char *p = word; *p && n + 6 < size; p++)
        n += (size_t)snprintf(out + n, size - n, *p == '\'' ? "'\\''" : "%c", *p);
    return n + (size_t)snprintf(out + n, size - n, "'");
}

const char *shell_word(char out[SHELL_WORD_BYTES], const char *word)
{
    shell_quote(out, SHELL_WORD_BYTES, word);
    return out;
}
