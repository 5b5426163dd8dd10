/* A token travels through terminals, mails and variables, which change its blanks and line ends. */
#ifndef VIADUCT_BASE_TOKEN_TEXT_H
#define VIADUCT_BASE_TOKEN_TEXT_H

#include "lib/base/err.h"

#define TOKEN_FILE_BYTES_MAX ((size_t)1 << 20)
#define TOKEN_WORD "viaduct-token-1"

/* Returns the token in `text`, with the lines that it was written with; "" if there is none. From
 * malloc. A PEM block without its end is left out. Checks nothing else. */
char *token_text_restore(const char *text);
/* Reads a file's token, restored in the same way. */
int token_text_read(const char *path, void **text, size_t *size, struct err *err);
/* Reads a recovery run's reusable token, which follows in the same file. malloc; NULL: none. */
char *token_text_read_second(const char *path);

#endif
