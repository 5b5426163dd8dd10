#include "export/registry/registry_history.h"

#include <stdlib.h>
#include <time.h>

#include "lib/base/base.h"

#define NAME_DIGITS (SHA256_HEX - 1)

/* ---- the set ---- */
void history_fini(struct history *h)
{
    free(h->event);
    free(h->version);
    *h = (struct history){0};
}

/* Returns the array with room for one more item. It grows to the next power of two. */
static void *with_room(void *items, size_t count, size_t item_bytes)
{
    void *more = count & (count - 1) ? items : realloc(items, (count ? 2 * count : 1) * item_bytes);
    CHECK(more != NULL);
    return more;
}

struct event *history_add_event(struct history *h, const struct event *e)
{
    h->event = with_room(h->event, h->event_count, sizeof *e);
    h->event[h->event_count] = *e;
    return &h->event[h->event_count++];
}

void history_add_version(struct history *h, const struct registry_version *v)
{
    h->version = with_room(h->version, h->version_count, sizeof *v);
    h->version[h->version_count++] = *v;
}

static int by_order(const void *first, const void *second)
{
    const struct event *a = first, *b = second;
    return a->order != b->order ? (a->order < b->order ? -1 : 1)
                                : strcmp(a->line.chain, b->line.chain);
}

void history_sort(struct history *h)
{
    if (h->event_count)
        qsort(h->event, h->event_count, sizeof *h->event, by_order);
}

bool history_has(const struct history *h, const struct event *e)
{
    return h->event_count && bsearch(e, h->event, h->event_count, sizeof *e, by_order);
}

const struct registry_version *history_version(const struct history *h, const char *model,
                                               int64_t version)
{
    for (size_t i = 0; i < h->version_count; i++)
        if (h->version[i].version == version && strcmp(h->version[i].model, model) == 0)
            return &h->version[i];
    return NULL;
}

int history_merge(struct history *into, const struct history *other, struct err *err)
{
    if (into->event_count && other->event_count && by_order(into->event, other->event) != 0)
        return err_set(err, ERR_CONFLICT,
                       "it is the copy of another registry; use another address, or get that "
                       "registry with `viaduct models restore` into an empty folder");
    for (size_t i = 0; i < other->version_count; i++) {
        const struct registry_version *v = &other->version[i],
                                      *ours = history_version(into, v->model, v->version);
        if (!ours)
            history_add_version(into, v);
        else if (strcmp(ours->sha256, v->sha256) != 0 ||
                 strcmp(ours->files_sha256, v->files_sha256) != 0)
            return err_set(err, ERR_CONFLICT,
                           "two registries have each registered a version %lld of '%s', from "
                           "%.200s and %.200s. Restore the copy into an empty folder, and register "
                           "the missing run there",
                           (long long)v->version, v->model, ours->run, v->run);
    }
    for (size_t i = 0, sorted = into->event_count; i < other->event_count; i++)
        if (!history_has(&(struct history){.event = into->event, .event_count = sorted},
                         &other->event[i]))
            history_add_event(into, &other->event[i]);
    history_sort(into);
    return 0;
}

/* ---- what the writer of a line knew: all lines before it in its log ---- */
static int64_t time_ms(const char *text)
{
    struct tm tm = {0};
    const char *rest = strptime(text, "%Y-%m-%dT%H:%M:%S.", &tm);
    return rest ? (int64_t)timegm(&tm) * 1000 + strtol(rest, NULL, 10) % 1000 : 0;
}

static bool follows(const struct event *e, const struct event *earlier)
{
    for (const char *name = e->after; *name; name += NAME_DIGITS)
        if (strncmp(name, earlier->line.chain, NAME_DIGITS) == 0)
            return true;
    return false;
}

int history_derive(struct history *h, struct err *err)
{
    size_t *last = calloc(h->event_count + 1, sizeof *last), last_count = 0; /* of all aliases */
    CHECK(last != NULL);
    int64_t newest = 0;
    int rc = 0;
    for (size_t i = 0; i < h->event_count; i++) {
        struct event *e = &h->event[i];
        bool own = e->order == 0;
        if (own)
            e->order = MAX(time_ms(e->line.at), newest + 1);
        newest = MAX(newest, e->order);
        size_t kept = 0;
        for (size_t k = 0; k < last_count; k++) {
            const struct event *before = &h->event[last[k]];
            size_t used = strlen(e->after);
            if (own && moves_same_alias(&e->line, &before->line) &&
                snprintf(e->after + used, sizeof e->after - used, "%s", before->line.chain) >=
                    (int)(sizeof e->after - used))
                rc = err_set(err, ERR_CONFLICT, "more than %d registries moved '%s' at once",
                             EVENT_AFTER_MAX, e->line.alias);
            if (!follows(e, before))
                last[kept++] = last[k];
        }
        last_count = kept;
        if (*e->line.alias)
            last[last_count++] = i;
    }
    free(last);
    history_sort(h);
    return rc;
}

/* ---- an alias ---- */
/* Its moves, and for each two sets of moves: those that its writer knew, and the promotions that
 * it or one of those has ended. One more row is for the result. */
struct moves {
    const struct event **move;
    size_t count, words;
    uint64_t *knew, *ended;
};

static bool is_in(const struct moves *m, const uint64_t *sets, size_t row, size_t i)
{
    return sets[row * m->words + i / 64] >> i % 64 & 1;
}

static void put_in(const struct moves *m, uint64_t *sets, size_t row, size_t i)
{
    sets[row * m->words + i / 64] |= (uint64_t)1 << i % 64;
}

static void unite(const struct moves *m, uint64_t *sets, size_t row, size_t other)
{
    for (size_t w = 0; w < m->words; w++)
        sets[row * m->words + w] |= sets[other * m->words + w];
}

static bool is_promotion(const struct event *e)
{
    return strcmp(e->line.action, "promote") == 0;
}

/* Unites a move's set with those of the moves that it follows. False: one of them is missing. */
static bool inherit(const struct moves *m, uint64_t *sets, size_t i)
{
    size_t wanted = strlen(m->move[i]->after) / NAME_DIGITS;
    for (size_t k = i; wanted && k-- > 0;)
        if (follows(m->move[i], m->move[k])) {
            unite(m, sets, i, k);
            wanted--;
        }
    return wanted == 0;
}

static void roll_back(const struct moves *m, size_t r)
{
    bool on_top = true; /* two registries may have promoted the same version */
    for (size_t p = m->count; p-- > 0;) {
        if (!is_promotion(m->move[p]) || is_in(m, m->ended, r, p) || is_in(m, m->knew, p, r))
            continue;
        bool seen = is_in(m, m->knew, r, p);
        on_top = on_top && (!seen || m->move[p]->line.to == m->move[r]->line.from);
        if (!seen || on_top)
            put_in(m, m->ended, r, p);
    }
}

/* Whether a rollback that `r` did not know has left the version to which `r` returns. */
static bool is_overruled(const struct moves *m, size_t r)
{
    for (size_t k = m->count; k-- > 0;)
        if (!is_promotion(m->move[k]) && !is_in(m, m->knew, r, k) &&
            m->move[k]->line.from == m->move[r]->line.to)
            return true;
    return false;
}

/* The version of the last rollback that is not overruled, or else of the last. 0: no rollback. */
static int64_t last_return(const struct moves *m)
{
    int64_t last = 0;
    for (size_t r = m->count; r-- > 0;) {
        if (is_promotion(m->move[r]))
            continue;
        if (!is_overruled(m, r))
            return m->move[r]->line.to;
        last = last ? last : m->move[r]->line.to;
    }
    return last;
}

static int replay(const struct moves *m, struct alias_stack *out, struct err *err)
{
    for (size_t i = 0; i < m->count; i++) {
        put_in(m, m->knew, i, i);
        if (!inherit(m, m->knew, i))
            return err_set(err, ERR_CORRUPT, "the history lacks a move of alias '%s'",
                           m->move[i]->line.alias);
    }
    for (size_t i = 0; i < m->count; i++) {
        inherit(m, m->ended, i);
        if (!is_promotion(m->move[i]))
            roll_back(m, i);
        unite(m, m->ended, m->count, i);
    }
    const int64_t returned_to = last_return(m);
    out->depth = 0;
    for (size_t i = 0; i < m->count; i++) {
        const struct registry_audit *line = &m->move[i]->line;
        if (!is_promotion(m->move[i]) || is_in(m, m->ended, m->count, i))
            continue;
        if (!out->depth && returned_to && line->from) /* it stood there by the rule below */
            out->version[out->depth++] = line->from;
        if (!out->depth || out->version[out->depth - 1] != line->to)
            out->version[out->depth++] = line->to;
    }
    if (!out->depth && returned_to) /* two registries began the alias, and both rolled back */
        out->version[out->depth++] = returned_to;
    return 0;
}

int history_stack(const struct history *h, const struct registry_audit *move,
                  struct alias_stack *out, struct err *err)
{
    struct moves m = {.move = (const struct event **)calloc(h->event_count + 1, sizeof(void *))};
    CHECK(m.move != NULL);
    for (size_t i = 0; i < h->event_count; i++)
        if (moves_same_alias(move, &h->event[i].line))
            m.move[m.count++] = &h->event[i];
    int rc = m.count <= HISTORY_MOVES_MAX
                 ? 0
                 : err_set(err, ERR_CONFLICT, "alias '%s' has moved more than %d times",
                           move->alias, HISTORY_MOVES_MAX);
    if (rc == 0) {
        m.words = m.count / 64 + 1;
        m.knew = calloc(2 * (m.count + 1) * m.words, sizeof *m.knew);
        CHECK(m.knew != NULL);
        m.ended = m.knew + (m.count + 1) * m.words;
        rc = replay(&m, out, err);
    }
    free(m.knew);
    free((void *)m.move);
    return rc;
}
