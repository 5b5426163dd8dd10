/* The patterns of `log.mask`, which find personal data in a line of text (PCRE2). They are stored
 * with a run's secrets, so each process and each joined machine has them. */
#ifndef VIADUCT_BASE_PATTERNS_H
#define VIADUCT_BASE_PATTERNS_H

#include "lib/base/security/secrets.h"

#define SECRET_PATTERN "pattern." /* before a name: the key of a pattern */
#define PATTERNS_MAX 32
#define PATTERN_BYTES_MAX 2000

/* Checks a pattern. ERR_USAGE says what is wrong with it. */
int pattern_check(const char *pattern, struct err *err);
const char *pattern_name(const struct secret *pair); /* NULL: the pair is no pattern */
bool patterns_exist(const struct secrets *s);

/* Compiled patterns, for any number of threads; malloc. NULL: none, so nothing is masked. */
struct patterns;
struct patterns *patterns_open(const struct secrets *s);
struct patterns *patterns_of_run(const char *run_dir);
void patterns_close(struct patterns *p);
/* Overwrites in `out` what matches in `text`, which may be the same bytes. A line on which a
 * pattern gives up is overwritten as a whole. */
void patterns_mask(const struct patterns *p, const char *text, char *out, size_t size);
char *patterns_mask_text(const struct patterns *p, char *text); /* returns it */

#endif
