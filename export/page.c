#include "export/page.h"

#include <ctype.h>
#include <math.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

#include "lib/base/base.h"
#include "export/parts.h"

static bool room(struct page *p, size_t n)
{
    size_t want = p->size ? p->size : 4096;
    while (!p->failed && want - p->used <= n)
        want *= 2;
    if (p->failed || want == p->size)
        return !p->failed;
    char *grown = realloc(p->at, want);
    p->failed = !grown;
    if (grown) {
        p->at = grown;
        p->size = want;
    }
    return grown != NULL;
}

void page_add(struct page *p, const char *fmt, ...)
{
    va_list ap, again;
    va_start(ap, fmt);
    va_copy(again, ap);
    int n = vsnprintf(NULL, 0, fmt, again);
    va_end(again);
    if (n >= 0 && room(p, (size_t)n)) {
        vsnprintf(p->at + p->used, p->size - p->used, fmt, ap);
        p->used += (size_t)n;
    }
    va_end(ap);
}

void page_quote(struct page *p, const char *s)
{
    int n = json_quote(NULL, 0, s);
    if (n < 0 || !room(p, (size_t)n))
        return;
    json_quote(p->at + p->used, p->size - p->used, s);
    p->used += (size_t)n;
}

/* Returns malloc, or NULL. */
static char *plain_copy(struct page *p, const char *s)
{
    char *copy = strdup(s);
    p->failed |= !copy;
    return copy ? text_plain(copy) : NULL;
}

void page_escape(struct page *p, const char *s)
{
    char *plain = plain_copy(p, s);
    for (size_t i = 0; plain && plain[i]; i++)
        if (strchr("<>&\"'", plain[i]))
            page_add(p, "&#%d;", plain[i]);
        else
            page_add(p, "%c", s[i] == '\n' ? '\n' : plain[i]);
    free(plain);
}

/* Also what GitHub adds to Markdown: tables, formulas, and links that need no brackets. */
static bool is_markup(const char *text, size_t i)
{
    const bool follows_word = i > 0 && isalnum((unsigned char)text[i - 1]);
    switch (text[i]) {
    case '_': return !follows_word || !isalnum((unsigned char)text[i + 1]);
    case ':': return text[i + 1] == '/';
    case '.': return i >= 3 && strncasecmp(text + i - 3, "www", 3) == 0;
    default: return strchr("\\`*[]<>&|~$#@", text[i]) != NULL;
    }
}

void page_markdown(struct page *p, const char *s)
{
    char *plain = plain_copy(p, s);
    for (size_t i = 0; plain && plain[i]; i++)
        page_add(p, "%s%c", is_markup(plain, i) ? "\\" : "", plain[i]);
    free(plain);
}

void page_number(struct page *p, bool have, double v)
{
    if (have && isfinite(v))
        page_add(p, "%.17g", v);
    else
        page_add(p, "null");
}

int page_publish(struct page *p, const char *dir, const char *name, struct err *err)
{
    char path[PATH_MAX];
    int rc = path_in(dir, name, path, err);
    if (rc == 0)
        rc = p->failed ? err_set(err, ERR_NO_MEMORY, "no memory for %s", path)
                       : fs_publish_file(&fs_real, path, p->at, p->used, err);
    page_free(p);
    return rc;
}

void page_free(struct page *p)
{
    free(p->at);
    *p = (struct page){0};
}
