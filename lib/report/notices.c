/* The notices in the book of a run.
 *
 * - A report keeps the first 100 notices, and 100 later ones. To make room among the later notices,
 *   it drops the oldest notice of the most frequent kind.
 * - A notice is resolved only by something that the coordinator has seen, such as a later copy, and
 *   never by its age. A warning that is hidden by mistake costs more than one that stays. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/report/whole.h"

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

/* ---- notices that no longer hold ---- */
#define RESOLVED "resolved"

/* A kind that is not listed holds to the end, as all do that concern steps which were trained. */
enum end { NEVER, NEXT_STEP, NEXT_COPY, ALL_SITES, FINITE_WEIGHTS, EARLIER_START, LATER_VERSION };

static enum end end_of(const char *kind)
{
    static const struct {
        const char *kind;
        enum end end;
    } ends[] = {{"restarted", NEXT_STEP},
                {"steps_lost", NEXT_STEP},
                {"given_up", NEXT_STEP},
                {"site_needed", NEXT_STEP},
                {"store_needed", NEXT_STEP},
                {"world_too_small", NEXT_STEP},
                {"checkpoint_restored", NEXT_STEP},
                {"few_copies", NEXT_COPY},
                {"checkpoint_failed", NEXT_COPY},
                {"folder_not_copied", NEXT_COPY},
                {"not_saved", NEXT_COPY},
                {"save_not_counted", NEXT_COPY},
                {"smaller_world", ALL_SITES},
                {"batch_kept", ALL_SITES},
                {"site_waits", ALL_SITES},
                {"site_failed", ALL_SITES},
                {"lane_lost", ALL_SITES},
                {"weights_not_finite", FINITE_WEIGHTS},
                {"loss_not_finite", EARLIER_START},
                /* Each start judges its own files, arguments and rates. */
                {"files_edited", LATER_VERSION},
                {"files_differ", LATER_VERSION},
                {"script_outdated", LATER_VERSION},
                {"optimizers_differ", LATER_VERSION},
                {"saved_value_counts", LATER_VERSION},
                {"version_applied", LATER_VERSION},
                {"version_failed", LATER_VERSION}};
    for (size_t i = 0; i < ARRAY_LEN(ends); i++)
        if (strcmp(ends[i].kind, kind) == 0)
            return ends[i].end;
    return NEVER;
}

static bool has_ended(enum end end, const json_t *entry, const struct run_state *now)
{
    const uint64_t step = count_at(entry, "step");
    switch (end) {
    case NEXT_STEP: return now->trained_step > step;
    case NEXT_COPY: return now->copied_step > step;
    case ALL_SITES: return now->trained_step > step && now->has_all_sites;
    case FINITE_WEIGHTS: return now->trained_step && !now->has_nan;
    case LATER_VERSION: return now->trained_step && now->version > count_at(entry, "version");
    case NEVER:
    case EARLIER_START: break;
    }
    return false;
}

void notices_resolve(struct restarts *b, const struct run_state *now)
{
    for (size_t i = 0; i < json_array_size(notices_list(b)); i++) {
        json_t *entry = json_array_get(notices_list(b), i);
        const enum end end = end_of(kind_at(b, i));
        const uint64_t step = count_at(entry, "step");
        if (has_ended(end, entry, now))
            json_object_set_new(entry, RESOLVED, json_true());
        /* A new coordinator may hear of a step before it hears of the alarm. */
        if (end == FINITE_WEIGHTS && now->has_nan && step >= now->nan_step)
            json_object_del(entry, RESOLVED);
    }
}

static void resolve_undone(struct restarts *b, uint64_t start_step)
{
    for (size_t i = 0; i < json_array_size(notices_list(b)); i++) {
        json_t *entry = json_array_get(notices_list(b), i);
        if (end_of(kind_at(b, i)) == EARLIER_START && count_at(entry, "step") > start_step)
            json_object_set_new(entry, RESOLVED, json_true());
    }
}

/* ---- the list ---- */
bool notices_add(struct restarts *b, const struct notice *n)
{
    return notices_add_of_version(b, n, 0);
}

bool notices_add_of_version(struct restarts *b, const struct notice *n, uint32_t version)
{
    json_t *entry = notice_of(n), *old;
    size_t i;
    if (version && end_of(n->kind) == LATER_VERSION)
        json_object_set_new(entry, "version", json_integer(version));
    json_array_foreach(notices_list(b), i, old)
    {
        if (same_at(old, entry, "kind") && same_at(old, entry, "step") &&
            same_at(old, entry, "text") && count_at(old, "version") == count_at(entry, "version")) {
            json_object_del(old, RESOLVED);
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
    if (strcmp(n->kind, "restarted") == 0)
        resolve_undone(b, n->step);
    json_array_append_new(notices_list(b), entry);
    return true;
}

void notices_set_effect(struct restarts *b, const struct notice *n, bool is_accepted)
{
    for (size_t i = 0; i < json_array_size(notices_list(b)); i++) {
        json_t *entry = json_array_get(notices_list(b), i);
        if (strcmp(kind_at(b, i), n->kind) == 0 && count_at(entry, "step") == n->step)
            json_object_set_new(entry, "effect", json_string(is_accepted ? "accepted" : "stop"));
    }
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
