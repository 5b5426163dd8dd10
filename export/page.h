/* A text that grows while it is written. */
#ifndef VIADUCT_EXPORT_PAGE_H
#define VIADUCT_EXPORT_PAGE_H

#include <stddef.h>

#include "lib/base/err.h"

/* failed: out of memory, once and for all; freed by page_free */
struct page {
    char *at;
    size_t size, used;
    bool failed;
};
void page_add(struct page *p, const char *fmt, ...) __attribute__((format(printf, 2, 3)));
void page_quote(struct page *p, const char *s); /* as a JSON string */
/* Names and messages that come from files, saves and programs stay text through these. */
void page_escape(struct page *p, const char *s);   /* for HTML; keeps line breaks */
void page_markdown(struct page *p, const char *s); /* within a line or a table's cell */
/* null when there is none or it is not finite */
void page_number(struct page *p, bool have, double v);
/* as DIR/NAME, whole or not at all; frees it */
int page_publish(struct page *p, const char *dir, const char *name, struct err *err);
void page_free(struct page *p);

#endif
