/* report.json as a tree, for the files that add to it. */
#ifndef VIADUCT_REPORT_WHOLE_H
#define VIADUCT_REPORT_WHOLE_H

#include <jansson.h>

#include "lib/base/err.h"
#include "lib/report/report.h"

/* Completes and writes report.json. It takes `all`. */
int report_write_whole(const char *run_dir, json_t *all, struct err *err);
void report_add_stores(const char *run_dir, json_t *all);
bool report_add_site_time(const char *run_dir, json_t *all); /* true: it has changed */
/* Returns the status as report_training_status() does. NULL: the report has none. */
const char *report_status_of_training(const json_t *all);
/* Rewrites the report of a run that is over (amend.c). Its HTML report, if it has one, follows. */
int report_amend(const char *run_dir, json_t *all, struct err *err);

json_t *text_value(const char *s); /* bytes that are not UTF-8 become `?` */
json_t *notices_list(const struct restarts *b);

size_t bytes_in_page(const json_t *value);
/* Returns [{site, index, lines}] of each site's first rank and of the rank that has died last, with
 * secrets masked. It is empty if the secrets cannot be read. */
json_t *page_output(const char *run_dir, const json_t *report);

/* Returns r->split together with step_seconds of earlier starts, which may be NULL (split.c). */
struct time_split time_split_with(const struct report *r, const json_t *before);

/* speed.c */
struct speed {
    double samples, seconds;
};
struct speed speed_of(const json_t *report); /* which may be NULL */
void speed_put(json_t *all, const struct report *r, struct speed before);

static inline uint64_t count_at(const json_t *object, const char *key)
{
    json_int_t n = json_integer_value(json_object_get(object, key));
    return n > 0 ? (uint64_t)n : 0;
}
/* Returns the report's `checkpoint`, with the sites that have it. */
json_t *report_copies(const struct report *r);

/* Marks a new entry of `restarts` that belongs to the newest failure of its site in the list. */
void restart_mark(const struct restarts *b, const json_t *list, json_t *entry);
/* Tells whether this coordinator has seen the entry's process die, and not yet return. */
bool restart_is_open(const struct restarts *b, const json_t *entry);

#endif
