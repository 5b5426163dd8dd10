/* The history that registries share through their copies: a set of events, which only grows. Where
 * an alias stands is a function of that set, so the order of exchanges does not matter. No I/O.
 *
 * - Registries share a set of events, not a database. A copied database would overwrite the
 *   rollback of a site that was cut off. Each move of an alias names the earlier moves that its
 *   writer knew, and the alias's version is computed from the set of all moves. A rollback wins a
 *   conflict, because its version has served before.
 * - A copy needs no lock. rclone has no conditional write. So a history file has its hash as its
 *   name, and is deleted only after a larger one contains it. Version numbers need one writer, so a
 *   clone registers nothing. */
#ifndef VIADUCT_EXPORT_REGISTRY_HISTORY_H
#define VIADUCT_EXPORT_REGISTRY_HISTORY_H

#include "export/registry/registry_db.h"

#define HISTORY_BYTES_MAX ((size_t)64 << 20)
#define HISTORY_MOVES_MAX 16384 /* of one alias */
#define EVENT_AFTER_MAX 16

/* A line of the log in which it was first written. Its `chain` there is its name. */
struct event {
    struct registry_audit line;
    int64_t order; /* its time in ms, but above that of all events that its writer knew */
    /* Of a move: the names of the last moves of its alias that its writer knew, in a row */
    char after[EVENT_AFTER_MAX * (SHA256_HEX - 1) + 1];
};

/* Zero is the empty one. Events are sorted by order and name. */
struct history {
    struct event *event;
    struct registry_version *version;
    size_t event_count, version_count;
};
void history_fini(struct history *h);
struct event *history_add_event(struct history *h, const struct event *e);
void history_add_version(struct history *h, const struct registry_version *v);
void history_sort(struct history *h);
bool history_has(const struct history *h, const struct event *e);
const struct registry_version *history_version(const struct history *h, const char *model,
                                               int64_t version);
/* For a history in the order of one registry's log: completes those events whose order is 0. */
int history_derive(struct history *h, struct err *err);
/* Adds the versions and events that `into` lacks. ERR_CONFLICT: they have no common start, or gave
 * one number to two versions. */
int history_merge(struct history *into, const struct history *other, struct err *err);

static inline bool moves_same_alias(const struct registry_audit *a, const struct registry_audit *b)
{
    return *a->alias && strcmp(a->alias, b->alias) == 0 && strcmp(a->model, b->model) == 0;
}

/* The versions of an alias, the current one last. */
struct alias_stack {
    size_t depth;
    int64_t version[HISTORY_MOVES_MAX];
};
/* Computes the stack of the alias that `move` names. A rollback takes back the promotion that it
 * saw, and overrules each promotion that was made without knowing of it. Of two promotions, the
 * later is on top. */
int history_stack(const struct history *h, const struct registry_audit *move,
                  struct alias_stack *out, struct err *err);

/* ---- registry_history_json.c ---- */
void event_encode(const struct event *e, struct page *p);
int event_decode(const char *text, struct event *out, struct err *err);
void history_encode(const struct history *h, struct page *p);
/* Parses a history from JSON. Call history_fini in every case. */
int history_decode(const void *text, size_t size, struct history *out, struct err *err);

#endif
