#include "lib/base/security/patterns.h"

#define PCRE2_CODE_UNIT_WIDTH 8
#include <pcre2.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/text/utf8.h"

#define MATCH_STEPS_MAX 1000000 /* some patterns take exponential time */
#define GAVE_UP "unchecked"

struct patterns {
    unsigned count;
    struct pattern {
        char name[64];
        pcre2_code *code; /* NULL: it gives up on each line */
    } item[PATTERNS_MAX];
    pcre2_match_context *limits;
};

static pcre2_code *compile(const char *pattern, struct err *err)
{
    int error = 0;
    PCRE2_SIZE at = 0;
    PCRE2_UCHAR why[200];
    pcre2_code *code =
        pcre2_compile((PCRE2_SPTR)pattern, PCRE2_ZERO_TERMINATED,
                      PCRE2_UTF | PCRE2_UCP | PCRE2_NEVER_BACKSLASH_C, &error, &at, NULL);
    if (code)
        return code;
    pcre2_get_error_message(error, why, sizeof why);
    err_set(err, ERR_USAGE, "not a regular expression: %s, after %zu bytes", why, at);
    return NULL;
}

int pattern_check(const char *pattern, struct err *err)
{
    if (strlen(pattern) > PATTERN_BYTES_MAX)
        return err_set(err, ERR_USAGE, "the pattern is longer than %d bytes; split it",
                       PATTERN_BYTES_MAX);
    /* Such a pattern is valid, and would never match. */
    if (strpbrk(pattern, "\b\n\r"))
        return err_set(err, ERR_USAGE,
                       "the pattern contains a line end or a backspace, which is YAML's \"\\b\"; "
                       "write it on one line, in single quotes");
    pcre2_code *code = compile(pattern, err);
    if (!code)
        return ERR_USAGE;
    pcre2_match_data *found = pcre2_match_data_create(1, NULL);
    bool empty = found && pcre2_match(code, (PCRE2_SPTR) "", 0, 0, 0, found, NULL) >= 0;
    pcre2_match_data_free(found);
    pcre2_code_free(code);
    return empty ? err_set(err, ERR_USAGE,
                           "the pattern matches an empty text; it must need at least one character")
                 : 0;
}

const char *pattern_name(const struct secret *pair)
{
    size_t n = strlen(SECRET_PATTERN);
    return strncmp(pair->key, SECRET_PATTERN, n) == 0 ? pair->key + n : NULL;
}

bool patterns_exist(const struct secrets *s)
{
    for (unsigned i = 0; i < s->count; i++)
        if (pattern_name(&s->item[i]))
            return true;
    return false;
}

struct patterns *patterns_open(const struct secrets *s)
{
    if (!patterns_exist(s))
        return NULL;
    struct patterns *p = calloc(1, sizeof *p);
    CHECK(p != NULL);
    p->limits = pcre2_match_context_create(NULL);
    if (p->limits)
        pcre2_set_match_limit(p->limits, MATCH_STEPS_MAX);
    for (unsigned i = 0; i < s->count && p->count < PATTERNS_MAX; i++) {
        const char *name = pattern_name(&s->item[i]);
        if (!name)
            continue;
        struct pattern *one = &p->item[p->count++];
        snprintf(one->name, sizeof one->name, "%s", name);
        one->code = compile(s->item[i].value, &(struct err)ERR_INIT);
        (void)pcre2_jit_compile(one->code, PCRE2_JIT_COMPLETE); /* else it is interpreted */
    }
    return p;
}

struct patterns *patterns_of_run(const char *run_dir)
{
    struct secrets s = {0};
    (void)secrets_read(&s, run_dir, NULL); /* an agent starts nothing if it cannot read them */
    struct patterns *p = patterns_open(&s);
    secrets_free(&s);
    return p;
}

void patterns_close(struct patterns *p)
{
    if (!p)
        return;
    for (unsigned i = 0; i < p->count; i++)
        pcre2_code_free(p->item[i].code);
    pcre2_match_context_free(p->limits);
    free(p);
}

/* Overwrites in `out` what matches in one line. False: a pattern gave up. */
static bool mask_line(const struct patterns *p, pcre2_match_data *found, const char *line,
                      char *out, size_t size)
{
    const PCRE2_SIZE *range = pcre2_get_ovector_pointer(found);
    for (unsigned i = 0; i < p->count; i++)
        for (size_t at = 0; at < size; at = range[1]) {
            int rc = pcre2_match(p->item[i].code, (PCRE2_SPTR)line, size, at,
                                 PCRE2_NOTEMPTY | PCRE2_NO_UTF_CHECK, found, p->limits);
            if (rc == PCRE2_ERROR_NOMATCH)
                break;
            if (rc < 0 || range[1] <= MAX(range[0], at))
                return false;
            secrets_overwrite(out + range[0], range[1] - range[0], p->item[i].name);
        }
    return true;
}

/* Returns a copy in valid UTF-8 of the same length; malloc. A letter replaces each other byte,
 * because in Latin-1 it is most likely one. */
static char *valid_copy(const char *text, size_t size)
{
    char *copy = calloc(size + 4, 1);
    if (!copy)
        return NULL;
    memcpy(copy, text, size);
    for (size_t at = 0, n; at < size; at += MAX(n, (size_t)1)) {
        n = utf8_length((const unsigned char *)copy + at);
        if (n == 0)
            copy[at] = 'x';
    }
    return copy;
}

void patterns_mask(const struct patterns *p, const char *text, char *out, size_t size)
{
    if (!p)
        return;
    char *copy = valid_copy(text, size);
    pcre2_match_data *found = pcre2_match_data_create(1, NULL);
    for (size_t at = 0, end; at < size; at = end + 1) {
        for (end = at; end < size && text[end] != '\n' && text[end] != '\r';)
            end++;
        if (!copy || !found || !mask_line(p, found, copy + at, out + at, end - at))
            secrets_overwrite(out + at, end - at, GAVE_UP);
    }
    pcre2_match_data_free(found);
    free(copy);
}

char *patterns_mask_text(const struct patterns *p, char *text)
{
    patterns_mask(p, text, text, strlen(text));
    return text;
}
