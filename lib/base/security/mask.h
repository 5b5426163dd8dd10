/* For a reader that masks output in parts; secrets.h has the other functions of mask.c. */
#ifndef VIADUCT_BASE_MASK_H
#define VIADUCT_BASE_MASK_H

#include "lib/base/security/patterns.h"
#include "lib/base/security/secrets.h"

/* Returns how many of the last bytes are the beginning of a masked text. */
size_t secrets_open_end(const struct secrets *s, const char *bytes, size_t size);
/* Masks as secrets_mask_text() does, which compiles the patterns of `s` in each call. */
char *secrets_mask_with(const struct secrets *s, const struct patterns *compiled, char *text);

#endif
