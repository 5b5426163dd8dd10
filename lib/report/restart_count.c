/* Counts restarts as a person does. A lost machine takes its agent, its servers and its ranks with
 * it. The report lists each of these deaths, but they are one restart. */
#include <string.h>

#include "lib/report/report.h"
#include "lib/report/whole.h"

static const char *who_of(const json_t *entry)
{
    const char *who = json_string_value(json_object_get(entry, "who"));
    return who ? who : "";
}

/* Whether two names are of one site. A name is "ROLE SITE/INDEX", or "coordinator". */
static bool is_same_site(const char *one, const char *other)
{
    const char *site = strchr(one, ' ');
    const char *other_site = strchr(other, ' ');
    return site && other_site && strncmp(site, other_site, strcspn(site, "/") + 1) == 0;
}

static bool is_marked(const json_t *entry)
{
    return json_is_true(json_object_get(entry, "same_failure"));
}

static bool has_role(const json_t *entry, const char *role)
{
    return strncmp(who_of(entry), role, strlen(role)) == 0;
}

void restart_mark(const struct restarts *b, const json_t *list, json_t *entry)
{
    for (size_t i = json_array_size(list); i-- > 0;) {
        const json_t *earlier = json_array_get(list, i);
        if (!is_same_site(who_of(earlier), who_of(entry)))
            continue;
        const bool is_away = restart_is_open(b, earlier);
        if (strcmp(who_of(earlier), who_of(entry)) == 0 ||
            (has_role(earlier, "worker ") && !is_away))
            return;
        if (is_marked(earlier))
            continue;
        const bool is_same_step =
            json_equal(json_object_get(earlier, "at_step"), json_object_get(entry, "at_step"));
        /* Before the processes of a lost machine are found dead, other sites may train on, or the
         * machine's agent may be back. */
        if (has_role(earlier, "agent ") ? is_away || is_same_step : is_away && is_same_step)
            json_object_set_new(entry, "same_failure", json_true());
        return;
    }
}

uint64_t report_restart_count(const void *report_json)
{
    const json_t *list = json_object_get(report_json, "restarts");
    json_t *omitted = json_object_get(report_json, "restarts_omitted");
    uint64_t count = 0;
    for (size_t i = 0; i < json_array_size(list); i++)
        count += !is_marked(json_array_get(list, i));
    for (void *at = json_object_iter(omitted); at; at = json_object_iter_next(omitted, at))
        count += count_at(omitted, json_object_iter_key(at));
    return count;
}
