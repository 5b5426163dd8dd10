/* Paths and other words in commands that a person will paste into a shell. */
#ifndef VIADUCT_BASE_SHELL_H
#define VIADUCT_BASE_SHELL_H

#include <stddef.h>

/* Quotes one word of a shell's command line. Returns its length. */
size_t shell_quote(char *out, size_t size, const char *word);

#define SHELL_WORD_BYTES 4096
const char *shell_word(char out[SHELL_WORD_BYTES], const char *word);
/* For "%s". It lasts until the end of the block. */
#define SHELL_WORD(word) shell_word((char[SHELL_WORD_BYTES]){0}, (word))

#endif
