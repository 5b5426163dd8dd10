/* The notices in the book of a run. */
#include <stdlib.h>
#include <string.h>

#include "base/base.h"
#include "report/whole.h"

static bool same_at(const json_t *a, const json_t *b, const char *key)
{
    return json_equal(json_object_get(a, key), json_object_get(b, key));
}

static json_t *notice_of(const struct notice *n)
{
    return json_pack(
        "{s:o, s:I, s:o, s:o}", "kind", text_value(n->kind), "step", (json_int_t)n->step, "site",
        n->site && *n->site ? text_value(n->site) : json_null(), "text", text_value(n->text));
}

static const char *kind_at(const struct restarts *b, size_t i)
{
    const char *kind =
        json_string_value(json_object_get(json_array_get(notices_list(b), i), "kind"));
    return kind ? kind : "";
}

static size_t count_from(const struct restarts *b, size_t first, const char *kind)
{
    size_t count = 0;
    for (size_t i = first; i < json_array_size(notices_list(b)); i++)
        count += strcmp(kind_at(b, i), kind) == 0;
    return count;
}

bool notices_have(const struct restarts *b, const char *kind)
{
    return count_from(b, 0, kind) > 0;
}

bool notices_add(struct restarts *b, const struct notice *n)
{
    json_t *entry = notice_of(n), *old;
    size_t i;
    json_array_foreach(notices_list(b), i, old)
    {
        if (same_at(old, entry, "kind") && same_at(old, entry, "step") &&
            same_at(old, entry, "text")) {
            json_decref(entry);
            return false;
        }
    }
    if (json_array_size(notices_list(b)) >= NOTICES_MAX) {
        size_t most = 0, oldest = 0; /* many preemptions must not push out one rollback */
        for (i = NOTICES_MAX / 2; i + most < NOTICES_MAX; i++) {
            size_t count = count_from(b, i, kind_at(b, i));
            oldest = count > most ? i : oldest;
            most = MAX(most, count);
        }
        json_array_remove(notices_list(b), oldest);
    }
    json_array_append_new(notices_list(b), entry);
    return true;
}

bool notices_drop(struct restarts *b, const char *kind, uint64_t from_step)
{
    const size_t count = json_array_size(notices_list(b));
    for (size_t i = count; i-- > 0;) {
        const json_t *step = json_object_get(json_array_get(notices_list(b), i), "step");
        if (strcmp(kind_at(b, i), kind) == 0 && (uint64_t)json_integer_value(step) >= from_step)
            json_array_remove(notices_list(b), i);
    }
    return json_array_size(notices_list(b)) < count;
}

void report_notice(FILE *f, const char *who, const struct notice *n)
{
    char stamp[32];
    time_text(stamp);
    json_t *event = json_pack("{s:s, s:s, s:o, s:I, s:o, s:o}", "time", stamp, "event", "notice",
                              "who", text_value(who), "step", (json_int_t)n->step, "text",
                              text_value(n->text), "kind", text_value(n->kind));
    char *line = json_dumps(event, JSON_COMPACT);
    if (f && line) {
        fprintf(f, "%s\n", line);
        fflush(f);
    }
    free(line);
    json_decref(event);
}
