/* Takes the lines of other registries into the log, which only grows. The table `received` has
 * the event of each such line. A line that only follows from them has none, and is not shared. */
#include <stdlib.h>

#include "lib/base/base.h"
#include "export/registry/registry_copies.h"
#include "export/registry/registry_sql.h"

struct reception {
    struct registry *r;
    struct history *all;
    struct history fresh;
    struct history conflicts; /* lines to print after the commit */
    int64_t lines;
    struct alias_stack stack;
};

/* ---- this registry's history ---- */
static int take_line(void *arg, const struct registry_audit *a, struct err *err)
{
    struct reception *g = arg;
    struct event e = {.line = *a};
    sqlite3_stmt *s;
    TRY(sql_prepare(g->r->db, &s, err, "SELECT event FROM received WHERE position = ?1", "i",
                    a->position));
    int step = sqlite3_step(s);
    const char *text = step == SQLITE_ROW ? (const char *)sqlite3_column_text(s, 0) : NULL;
    int rc = text ? event_decode(text, &e, err) : 0;
    if (rc == 0 && (text || step == SQLITE_DONE))
        history_add_event(g->all, &e);
    g->lines = a->position;
    return rows_end(g->r->db, s, step == SQLITE_ROW ? SQLITE_DONE : step, rc, err);
}

static int take_version(void *all, const struct registry_version *v, const char *aliases,
                        struct err *err)
{
    (void)aliases, (void)err;
    history_add_version(all, v);
    return 0;
}

/* ---- adding ---- */
static int append(struct reception *g, struct registry_audit *a, const struct event *e,
                  struct err *err)
{
    struct page text = {0};
    sqlite3_stmt *s;
    TRY(registry_db_audit_add(g->r->db, a, err));
    g->lines = a->position;
    if (e)
        event_encode(e, &text);
    int rc = sql_prepare(g->r->db, &s, err, "INSERT INTO received VALUES (?1, ?2)", "it",
                         a->position, text.at);
    page_free(&text);
    return rc < 0 ? rc : sql_finish(g->r->db, s, err);
}

static void note_conflict(struct reception *g, const struct registry_audit *move)
{
    for (size_t i = 0; i < g->conflicts.event_count; i++)
        if (moves_same_alias(move, &g->conflicts.event[i].line))
            return;
    history_add_event(&g->conflicts, &(struct event){.line = *move});
}

/* Applies and logs an event. A move that began at another version is logged, but moves nothing. */
static int add_event(struct reception *g, const struct event *e, struct err *err)
{
    struct registry_audit a = e->line;
    struct standing now;
    bool back = strcmp(a.action, "rollback") == 0;
    if (strcmp(a.action, "register") == 0)
        TRY(registry_db_insert(g->r->db, history_version(g->all, a.model, a.to), err));
    if (!*a.alias)
        return append(g, &a, e, err);
    TRY(registry_db_standing(g->r->db, a.model, a.alias, &now, err));
    if (now.alias.version == a.from && (!back || now.alias.previous == a.to)) {
        TRY(registry_db_move(g->r->db, &now, a.to, back, err));
    } else {
        note_conflict(g, &a);
        snprintf(a.action, sizeof a.action, "late-%s", back ? "rollback" : "promote");
        snprintf(a.reason, sizeof a.reason, "%s: %.330s", e->line.alias, e->line.reason);
        *a.alias = '\0';
    }
    return append(g, &a, e, err);
}

/* Returns how much of the alias's stack is as it should be. */
static int common_depth(struct reception *g, const struct registry_audit *move, int64_t *depth,
                        struct err *err)
{
    sqlite3_stmt *s;
    int step;
    TRY(sql_prepare(g->r->db, &s, err,
                    "SELECT version FROM standing WHERE model = ?1 AND alias = ?2 ORDER BY depth",
                    "tt", move->model, move->alias));
    *depth = 0;
    for (int64_t i = 0; (step = sqlite3_step(s)) == SQLITE_ROW; i++)
        *depth += *depth == i && (size_t)i < g->stack.depth &&
                  g->stack.version[i] == sqlite3_column_int64(s, 0);
    return rows_end(g->r->db, s, step, 0, err);
}

static int settle(struct reception *g, const struct registry_audit *move, struct err *err)
{
    struct standing now;
    int64_t right;
    TRY(history_stack(g->all, move, &g->stack, err));
    TRY(common_depth(g, move, &right, err));
    for (;;) {
        TRY(registry_db_standing(g->r->db, move->model, move->alias, &now, err));
        bool back = now.depth > right;
        if (!back && (size_t)right == g->stack.depth)
            return 0;
        struct registry_audit a = registry_line(
            back ? "rollback" : "promote", move->model, move->alias, now.alias.version,
            back ? now.alias.previous : g->stack.version[right++], "settles a conflict");
        note_conflict(g, move);
        TRY(registry_db_move(g->r->db, &now, a.to, back, err));
        TRY(append(g, &a, NULL, err));
    }
}

static int log_conflict(struct reception *g, struct registry_audit *a, struct err *err)
{
    struct standing now;
    char text[REGISTRY_REASON_MAX];
    TRY(registry_db_standing(g->r->db, a->model, a->alias, &now, err));
    snprintf(text, sizeof text,
             "'%s' of model '%s' was moved in two registries, and points to version %lld now. A "
             "rollback overrules the promotions that did not know of it; otherwise the later "
             "promotion counts",
             a->alias, a->model, (long long)now.alias.version);
    *a = registry_line("conflict", a->model, "", 0, now.alias.version, text);
    return append(g, a, NULL, err);
}

static bool is_last_move(const struct history *h, size_t i)
{
    for (size_t k = i + 1; *h->event[i].line.alias && k < h->event_count; k++)
        if (moves_same_alias(&h->event[i].line, &h->event[k].line))
            return false;
    return *h->event[i].line.alias;
}

/* Whether event i moves an alias without knowing of an earlier move. An earlier release may have
 * settled such an alias in another way, so each sync checks it. */
static bool begins_alias_again(const struct history *h, size_t i)
{
    for (size_t k = 0; *h->event[i].line.alias && !*h->event[i].after && k < i; k++)
        if (moves_same_alias(&h->event[i].line, &h->event[k].line))
            return true;
    return false;
}

static int receive(struct reception *g, const struct history *theirs, struct err *err)
{
    struct registry_db *db = g->r->db;
    char head[SHA256_HEX];
    TRY(registry_db_begin(db, err));
    TRY(registry_db_audit(db, take_line, g, head, err));
    TRY(registry_db_versions(db, NULL, take_version, g->all, err));
    TRY(history_derive(g->all, err));
    for (size_t i = 0; i < theirs->event_count; i++)
        if (!history_has(g->all, &theirs->event[i]))
            history_add_event(&g->fresh, &theirs->event[i]);
    if (g->fresh.event_count)
        TRY(history_merge(g->all, theirs, err));
    for (size_t i = 0; i < g->fresh.event_count; i++)
        TRY(add_event(g, &g->fresh.event[i], err));
    for (size_t i = 0; i < g->fresh.event_count; i++)
        if (is_last_move(&g->fresh, i))
            TRY(settle(g, &g->fresh.event[i].line, err));
    for (size_t i = 0; theirs->event_count && i < g->all->event_count; i++)
        if (begins_alias_again(g->all, i))
            TRY(settle(g, &g->all->event[i].line, err));
    if (!g->fresh.event_count && !g->conflicts.event_count)
        return 0;
    for (size_t i = 0; i < g->conflicts.event_count; i++)
        TRY(log_conflict(g, &g->conflicts.event[i].line, err));
    TRY(registry_db_audit(db, NULL, NULL, head, err));
    failpoint(FAIL_REGISTRY_STORED);
    return registry_db_commit(db, err);
}

int registry_receive(struct registry *r, const struct history *theirs, struct history *out,
                     int64_t *lines, struct err *err)
{
    struct reception *g = calloc(1, sizeof *g);
    CHECK(g != NULL);
    *out = (struct history){0};
    g->r = r, g->all = out;
    int rc = receive(g, theirs, err);
    registry_db_abandon(r->db);
    bool is_news = rc == 0 && g->fresh.event_count < out->event_count; /* not for a new clone */
    for (size_t i = 0; is_news && i < g->fresh.event_count; i++)
        if (*g->fresh.event[i].line.alias)
            registry_tell_runs(r, &g->fresh.event[i].line);
    for (size_t i = 0; is_news && i < g->conflicts.event_count; i++)
        fprintf(stderr, "viaduct models: warning: %s. See `viaduct models show %s --audit`\n",
                g->conflicts.event[i].line.reason, g->conflicts.event[i].line.model);
    *lines = g->lines;
    history_fini(&g->fresh);
    history_fini(&g->conflicts);
    free(g);
    return rc;
}
