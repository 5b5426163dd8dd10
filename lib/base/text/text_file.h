/* Text as people save it: from Windows, through a terminal, or out of a store for secrets.
 * Each text is from malloc and ends with a zero byte. Bytes that are dropped are wiped. */
#ifndef VIADUCT_BASE_TEXT_FILE_H
#define VIADUCT_BASE_TEXT_FILE_H

#include <stddef.h>

/* Converts valid UTF-16 with a byte order mark to UTF-8, and drops the mark of either.
 * Returns whether that changed the text. */
bool text_file_decode(void **text, size_t *size);
/* Drops the blanks at both ends of each line, and makes each line end an LF. Returns the same. */
bool text_file_trim(char *text, size_t *size);
/* Returns the bytes of the blank or line end at `at`, or 0. A no-break space counts. */
size_t text_file_blank_bytes(const char *at);

#endif
