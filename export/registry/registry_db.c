/* The registry's database. A rollback journal, not a WAL: a registry may lie on a file system that
 * several hosts share, where a WAL cannot be used, who only reads needs no right to write, and one
 * change a promote costs nothing. Where locks fail or stay on one host, a folder beside the file is
 * a second lock (registry_lock.h). synchronous=EXTRA: what is committed is on the disk, its
 * journal's end too. */
#include "export/registry/registry_db.h"

#include <fcntl.h>
#include <libgen.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"
#include "export/registry/registry_lock.h"
#include "export/registry/registry_sql.h"

#define SCHEMA_VERSION 3
#define BUSY_MS 30000
#define ABANDONED_MS 10000

/* ---- open ---- */
/* Versions and lines stay as they were written, whoever holds the file open with whatever
 * program. */
static const char tables[] =
    "CREATE UNIQUE INDEX version_number ON version (model, version);"
    "CREATE UNIQUE INDEX version_of_run ON version (model, job, sha256);"
    "CREATE TABLE alias (model TEXT NOT NULL, name TEXT NOT NULL, depth INTEGER NOT NULL, moves "
    "INTEGER NOT NULL, rendered INTEGER NOT NULL, PRIMARY KEY (model, name));"
    "CREATE TABLE standing (model TEXT NOT NULL, alias TEXT NOT NULL, depth INTEGER NOT NULL, "
    "version INTEGER NOT NULL, PRIMARY KEY (model, alias, depth));"
    "CREATE TRIGGER audit_kept BEFORE DELETE ON audit BEGIN SELECT RAISE(ABORT, 'the audit log "
    "only grows'); END;"
    "CREATE TRIGGER audit_stays BEFORE UPDATE ON audit BEGIN SELECT RAISE(ABORT, 'the audit log "
    "only grows'); END;"
    "CREATE TRIGGER version_kept BEFORE DELETE ON version BEGIN SELECT RAISE(ABORT, 'a version "
    "stays'); END;"
    "CREATE TRIGGER version_stays BEFORE UPDATE ON version BEGIN SELECT RAISE(ABORT, 'a version "
    "stays'); END;"
    "PRAGMA user_version=3;";

static int run_page(struct registry_db *d, struct page *p, const char *what, struct err *err)
{
    int rc = p->failed ? err_set(err, ERR_NO_MEMORY, "no memory for the registry")
                       : sql_run(d, p->at, what, err);
    page_free(p);
    return rc;
}

static int create_tables(struct registry_db *d, struct err *err)
{
    struct page p = {0};
    page_add(&p, "CREATE TABLE version (");
    sql_columns(&p, version_fields, VERSION_FIELDS, true);
    page_add(&p, "); CREATE TABLE audit (");
    sql_columns(&p, audit_fields, AUDIT_FIELDS, true);
    page_add(&p, ", chain TEXT NOT NULL, PRIMARY KEY (position));%s", tables);
    return run_page(d, &p, "create", err);
}

static int schema(struct registry_db *d, int64_t *out, struct err *err)
{
    sqlite3_stmt *s;
    TRY(sql_prepare(d, &s, err, "PRAGMA user_version", ""));
    int rc = sqlite3_step(s) == SQLITE_ROW ? 0 : sql_fail(d, "read", err);
    *out = sqlite3_column_int64(s, 0);
    sqlite3_finalize(s);
    return rc;
}

/* Schemas 1 and 2 have only the first columns of a version, and only ONNX files. */
static unsigned columns_of(int64_t schema_version)
{
    return schema_version == 1 ? 25 : 26;
}

static const char *earlier_value(const struct field *f)
{
    return strcmp(f->name, "format") == 0 ? "'onnx'" : "NULL";
}

/* An earlier schema stays as it is until a version is added. A view with all columns hides the
 * table from this connection. */
static int add_view(struct registry_db *d, int64_t have, struct err *err)
{
    struct page p = {0};
    page_add(&p, "PRAGMA temp_store=MEMORY; CREATE TEMP VIEW version AS SELECT *");
    for (unsigned i = columns_of(have); i < VERSION_FIELDS; i++)
        page_add(&p, ", %s AS \"%s\"", earlier_value(&version_fields[i]), version_fields[i].name);
    page_add(&p, " FROM main.version;");
    return run_page(d, &p, "open", err);
}

/* In a transaction. Another process may have done it since this one opened the file. */
int registry_db_upgrade(struct registry_db *d, struct err *err)
{
    struct page p = {0};
    int64_t have;
    TRY(schema(d, &have, err));
    page_add(&p, "DROP VIEW IF EXISTS temp.version;");
    for (unsigned i = columns_of(have); have < SCHEMA_VERSION && i < VERSION_FIELDS; i++) {
        page_add(&p, "ALTER TABLE version ADD COLUMN ");
        sql_columns(&p, &version_fields[i], 1, true);
        page_add(&p, " DEFAULT %s; PRAGMA user_version=%d;", earlier_value(&version_fields[i]),
                 SCHEMA_VERSION);
    }
    return run_page(d, &p, "update", err);
}

static int set_up(struct registry_db *d, struct err *err)
{
    int64_t have;
    sqlite3_busy_timeout(d->db, BUSY_MS);
    TRY(sql_run(d,
                "PRAGMA journal_mode=DELETE; PRAGMA synchronous=EXTRA; PRAGMA trusted_schema=OFF;",
                "open", err));
    TRY(schema(d, &have, err));
    if (have == 0) { /* new; or another process is just making it */
        TRY(registry_db_begin(d, err));
        TRY(schema(d, &have, err));
        if (have == 0)
            TRY(create_tables(d, err));
        TRY(registry_db_commit(d, err));
        have = SCHEMA_VERSION;
    }
    if (have == 1 || have == 2)
        return add_view(d, have, err);
    return have == SCHEMA_VERSION ? 0
                                  : err_set(err, ERR_CONFLICT,
                                            "the registry %s has version %lld, but this program "
                                            "writes version %d; install a newer version",
                                            d->path, (long long)have, SCHEMA_VERSION);
}

/* Asks the folder, because to close the file would release this process's locks on it. */
static bool locks_may_be_local(const char *path)
{
    char copy[PATH_MAX];
    snprintf(copy, sizeof copy, "%s", path);
    const int fd = open(dirname(copy), O_PATH | O_CLOEXEC);
    const bool are_local = fd >= 0 && fs_locks_are_local(fd);
    if (fd >= 0)
        close(fd);
    return are_local;
}

int registry_db_open(const char *path, bool create, struct registry_db **out, struct err *err)
{
    struct registry_db *d = calloc(1, sizeof *d);
    CHECK(d != NULL);
    snprintf(d->path, sizeof d->path, "%s", path);
    int flags = SQLITE_OPEN_READWRITE | SQLITE_OPEN_NOMUTEX | (create ? SQLITE_OPEN_CREATE : 0);
    const bool has_locks = fs_probe_locks(path);
    const char *vfs = has_locks ? NULL : "unix-none";
    const int opened = !has_locks || locks_may_be_local(path)
                           ? registry_lock_open(path, &d->db, flags, vfs, ABANDONED_MS, &d->lock)
                           : sqlite3_open_v2(path, &d->db, flags, vfs);
    int rc = opened == SQLITE_OK ? 0 : sql_fail(d, "open", err);
    if (rc == 0)
        rc = set_up(d, err);
    if (rc < 0) {
        registry_db_close(d);
        return rc;
    }
    *out = d;
    return 0;
}

void registry_db_close(struct registry_db *d)
{
    if (!d)
        return;
    sqlite3_close(d->db); /* ends a transaction that is open */
    registry_lock_free(d->lock);
    free(d);
}

bool registry_db_read_only(const struct registry_db *d)
{
    return sqlite3_db_readonly(d->db, "main") == 1;
}
int registry_db_begin(struct registry_db *d, struct err *err)
{
    return sql_run(d, "BEGIN IMMEDIATE", "lock", err);
}

int registry_db_commit(struct registry_db *d, struct err *err)
{
    int rc = sql_run(d, "COMMIT", "write", err);
    if (rc < 0)
        registry_db_abandon(d);
    return rc;
}

void registry_db_abandon(struct registry_db *d)
{
    if (!sqlite3_get_autocommit(d->db))
        sqlite3_exec(d->db, "ROLLBACK", NULL, NULL, NULL);
}

/* ---- versions ---- */
static int one_version(struct registry_db *d, sqlite3_stmt *s, struct registry_version *out,
                       bool *found, struct err *err)
{
    int step = sqlite3_step(s);
    *found = step == SQLITE_ROW;
    if (*found)
        sql_read(s, version_fields, VERSION_FIELDS, out);
    int rc = step == SQLITE_ROW || step == SQLITE_DONE ? 0 : sql_fail(d, "read", err);
    sqlite3_finalize(s);
    return rc;
}

int registry_db_same(struct registry_db *d, const struct registry_version *v,
                     struct registry_version *out, bool *found, struct err *err)
{
    sqlite3_stmt *s;
    TRY(sql_select(d, version_fields, VERSION_FIELDS, "",
                   "version WHERE model = ?1 AND job IS ?2 AND sha256 = ?3", &s, err));
    sqlite3_bind_text(s, 1, v->model, -1, SQLITE_STATIC);
    if (*v->job)
        sqlite3_bind_text(s, 2, v->job, -1, SQLITE_STATIC);
    sqlite3_bind_text(s, 3, v->sha256, -1, SQLITE_STATIC);
    return one_version(d, s, out, found, err);
}

int registry_db_first(struct registry_db *d, const char *model, struct registry_version *out,
                      bool *found, struct err *err)
{
    sqlite3_stmt *s;
    TRY(sql_select(d, version_fields, VERSION_FIELDS, "",
                   "version WHERE model = ?1 ORDER BY version LIMIT 1", &s, err));
    sqlite3_bind_text(s, 1, model, -1, SQLITE_STATIC);
    return one_version(d, s, out, found, err);
}

int registry_db_next(struct registry_db *d, const char *model, int64_t *version, struct err *err)
{
    sqlite3_stmt *s;
    TRY(sql_prepare(
        d, &s, err,
        "SELECT coalesce(max(n), 0) + 1 FROM (SELECT version AS n FROM version WHERE model "
        "= ?1 UNION "
        "SELECT \"to\" FROM audit WHERE model = ?1 AND action = 'register')",
        "t", model));
    int rc = sqlite3_step(s) == SQLITE_ROW ? 0 : sql_fail(d, "read", err);
    *version = sqlite3_column_int64(s, 0);
    sqlite3_finalize(s);
    return rc;
}

int registry_db_version(struct registry_db *d, const char *model, int64_t version,
                        struct registry_version *out, struct err *err)
{
    sqlite3_stmt *s;
    bool found;
    int64_t next;
    TRY(sql_select(d, version_fields, VERSION_FIELDS, "",
                   "version WHERE model = ?1 AND version = ?2", &s, err));
    sqlite3_bind_text(s, 1, model, -1, SQLITE_STATIC);
    sqlite3_bind_int64(s, 2, version);
    TRY(one_version(d, s, out, &found, err));
    if (found)
        return 0;
    TRY(registry_db_next(d, model, &next, err));
    char file[PATH_MAX];
    snprintf(file, sizeof file, "%s", d->path);
    return next == 1
               ? err_set(err, ERR_NOT_FOUND,
                         "the registry %s has no model '%s'; `viaduct models ls%s` lists them",
                         d->path, model, REGISTRY_OPTION(dirname(file)))
               : err_set(err, ERR_NOT_FOUND,
                         "model '%s' has no version %lld; its versions are 1 to %lld", model,
                         (long long)version, (long long)next - 1);
}

int registry_db_insert(struct registry_db *d, const struct registry_version *v, struct err *err)
{
    TRY(registry_db_upgrade(d, err));
    return sql_insert(d, "version", version_fields, VERSION_FIELDS, v, NULL, err);
}

int registry_db_versions(struct registry_db *d, const char *model,
                         int (*visit)(void *arg, const struct registry_version *v,
                                      const char *aliases, struct err *err),
                         void *arg, struct err *err)
{
    static const char aliases[] =
        ", (SELECT group_concat(name, ',') FROM (SELECT a.name FROM alias a JOIN standing s ON "
        "s.model = a.model AND s.alias = a.name AND "
        "s.depth = a.depth WHERE a.model = v.model AND s.version = v.version ORDER BY a.name))";
    struct listed {
        struct registry_version v;
        char *aliases;
    } *one;
    struct rows all = {.size = sizeof *one};
    sqlite3_stmt *s;
    int step;
    TRY(sql_select(d, version_fields, VERSION_FIELDS, aliases,
                   "version v WHERE ?1 IS NULL OR model = ?1 ORDER BY model, version", &s, err));
    if (model)
        sqlite3_bind_text(s, 1, model, -1, SQLITE_STATIC);
    while ((step = sqlite3_step(s)) == SQLITE_ROW) {
        const char *names = (const char *)sqlite3_column_text(s, VERSION_FIELDS);
        one = rows_add(&all);
        sql_read(s, version_fields, VERSION_FIELDS, &one->v);
        one->aliases = strdup(names ? names : "");
        CHECK(one->aliases != NULL);
    }
    int rc = rows_end(d, s, step, 0, err);
    one = (struct listed *)(void *)all.at;
    for (size_t i = 0; i < all.count; i++) {
        if (rc == 0)
            rc = visit(arg, &one[i].v, one[i].aliases, err);
        free(one[i].aliases);
    }
    free(all.at);
    return rc;
}

/* ---- aliases ---- */
/* While a conflict is settled, a stack can be empty. Its alias keeps the count of moves. */
#define STANDING                                                                                  \
    "SELECT a.model, a.name, s.version, (SELECT version FROM standing p WHERE p.model = a.model " \
    "AND p.alias = a.name AND p.depth = a.depth - 1), a.depth, "                                  \
    "a.moves, a.rendered FROM alias a LEFT JOIN standing s ON s.model = a.model AND "             \
    "s.alias = a.name AND s.depth = a.depth WHERE (s.version IS NOT NULL OR a.depth = 0) "

static void read_standing(sqlite3_stmt *s, struct standing *out)
{
    sql_text(s, 0, out->alias.model, sizeof out->alias.model);
    sql_text(s, 1, out->alias.name, sizeof out->alias.name);
    out->alias.version = sqlite3_column_int64(s, 2);
    out->alias.previous = sqlite3_column_int64(s, 3);
    out->depth = sqlite3_column_int64(s, 4);
    out->moves = sqlite3_column_int64(s, 5);
    out->rendered = sqlite3_column_int64(s, 6);
}

static int one_standing(struct registry_db *d, sqlite3_stmt *s, struct standing *out, bool *found,
                        struct err *err)
{
    int step = sqlite3_step(s);
    *found = step == SQLITE_ROW;
    if (*found)
        read_standing(s, out);
    int rc = step == SQLITE_ROW || step == SQLITE_DONE ? 0 : sql_fail(d, "read", err);
    sqlite3_finalize(s);
    return rc;
}

int registry_db_standing(struct registry_db *d, const char *model, const char *alias,
                         struct standing *out, struct err *err)
{
    sqlite3_stmt *s;
    bool found;
    *out = (struct standing){0};
    snprintf(out->alias.model, sizeof out->alias.model, "%s", model);
    snprintf(out->alias.name, sizeof out->alias.name, "%s", alias);
    TRY(sql_prepare(d, &s, err, STANDING "AND a.model = ?1 AND a.name = ?2", "tt", model, alias));
    return one_standing(d, s, out, &found, err);
}

int registry_db_behind(struct registry_db *d, struct standing *at, bool *found, struct err *err)
{
    sqlite3_stmt *s;
    TRY(sql_prepare(d, &s, err,
                    STANDING "AND a.moves <> a.rendered AND (a.model, a.name) > (?1, ?2) ORDER BY "
                             "a.model, a.name LIMIT 1",
                    "tt", at->alias.model, at->alias.name));
    return one_standing(d, s, at, found, err);
}

int registry_db_standings(struct registry_db *d, const char *model,
                          int (*visit)(void *arg, const struct standing *s, struct err *err),
                          void *arg, struct err *err)
{
    struct rows all = {.size = sizeof(struct standing)};
    sqlite3_stmt *s;
    int step;
    TRY(sql_prepare(d, &s, err,
                    STANDING "AND (?1 IS NULL OR a.model = ?1) ORDER BY a.model, a.name", "t",
                    model));
    while ((step = sqlite3_step(s)) == SQLITE_ROW)
        read_standing(s, rows_add(&all));
    int rc = rows_end(d, s, step, 0, err);
    for (size_t i = 0; i < all.count && rc == 0; i++)
        rc = visit(arg, (struct standing *)(void *)(all.at + i * all.size), err);
    free(all.at);
    return rc;
}

/* Where an alias stands is a stack: a promote puts a version on top, a rollback takes the top
 * away. */
int registry_db_move(struct registry_db *d, const struct standing *was, int64_t to, bool back,
                     struct err *err)
{
    const char *model = was->alias.model, *name = was->alias.name;
    struct standing now;
    sqlite3_stmt *s;
    TRY(registry_db_standing(d, model, name, &now, err));
    if (now.moves != was->moves)
        return err_set(err, ERR_CONFLICT,
                       "another command moved alias '%s' of model '%s' at the same time; the alias "
                       "now points to version %lld, so check it before you try again",
                       name, model, (long long)now.alias.version);
    TRY(back ? sql_prepare(d, &s, err,
                           "DELETE FROM standing WHERE model = ?1 AND alias = ?2 AND depth = ?3",
                           "tti", model, name, now.depth)
             : sql_prepare(d, &s, err, "INSERT INTO standing VALUES (?1, ?2, ?3, ?4)", "ttii",
                           model, name, now.depth + 1, to));
    TRY(sql_finish(d, s, err));
    TRY(sql_prepare(d, &s, err,
                    "INSERT INTO alias VALUES (?1, ?2, ?3, ?4, 0) ON CONFLICT (model, name) "
                    "DO UPDATE SET depth = ?3, moves = ?4",
                    "ttii", model, name, back ? now.depth - 1 : now.depth + 1, now.moves + 1));
    return sql_finish(d, s, err);
}

int registry_db_rendered(struct registry_db *d, const struct standing *st, struct err *err)
{
    sqlite3_stmt *s;
    TRY(sql_prepare(d, &s, err, "UPDATE alias SET rendered = ?3 WHERE model = ?1 AND name = ?2",
                    "tti", st->alias.model, st->alias.name, st->moves));
    return sql_finish(d, s, err);
}

/* ---- the log ---- */
static int chain_of(const char *before, const struct registry_audit *a, char out[SHA256_HEX],
                    struct err *err)
{
    uint8_t sha256[SHA256_BYTES];
    struct page p = {0};
    page_add(&p, "%s{", before);
    row_json(audit_fields, AUDIT_FIELDS, a, &p);
    page_add(&p, "}");
    if (!p.failed)
        sha256_of(p.at, p.used, sha256);
    int rc = p.failed ? err_set(err, ERR_NO_MEMORY, "no memory for the audit log") : 0;
    page_free(&p);
    if (rc == 0)
        hex_of(sha256, sizeof sha256, out);
    return rc;
}

int registry_db_audit_add(struct registry_db *d, struct registry_audit *a, struct err *err)
{
    char before[SHA256_HEX] = "";
    sqlite3_stmt *s;
    TRY(sql_prepare(d, &s, err, "SELECT position, chain FROM audit ORDER BY position DESC LIMIT 1",
                    ""));
    int step = sqlite3_step(s);
    if (step == SQLITE_ROW)
        sql_text(s, 1, before, sizeof before);
    a->position = (step == SQLITE_ROW ? sqlite3_column_int64(s, 0) : 0) + 1;
    sqlite3_finalize(s);
    if (step != SQLITE_ROW && step != SQLITE_DONE)
        return sql_fail(d, "read", err);
    if (!*a->at)
        time_text(a->at);
    TRY(chain_of(before, a, a->chain, err));
    return sql_insert(d, "audit", audit_fields, AUDIT_FIELDS, a, a->chain, err);
}

/* Lines cut from the end break no chain: but then aliases, with all that lies below where they
 * stand, and versions are not those that the lines make. */
static int check_against_audit(struct registry_db *d, struct err *err)
{
    static const char sql[] =
        "WITH line AS (SELECT model, alias, \"to\", position, "
        "sum(CASE action WHEN 'promote' THEN 1 ELSE -1 END) "
        "OVER (PARTITION BY model, alias ORDER BY position) AS depth FROM audit "
        "WHERE alias IS NOT NULL), "
        "now AS (SELECT model, alias, depth, count(*) AS moves, max(position) FROM line GROUP BY "
        "model, alias), "
        "stack AS (SELECT l.model, l.alias, l.depth, l.\"to\", max(l.position) FROM line l JOIN "
        "now n USING (model, alias) WHERE l.depth BETWEEN 1 AND n.depth GROUP BY 1, 2, 3), "
        "wanted AS (SELECT 'stack', model, alias, depth, \"to\" FROM stack UNION SELECT 'alias', "
        "model, alias, depth, moves FROM now UNION "
        "SELECT 'version', model, \"to\", \"to\", reason FROM audit WHERE action = 'register'), "
        "found AS (SELECT 'stack', model, alias, depth, version FROM standing UNION SELECT "
        "'alias', model, name, depth, moves FROM alias UNION "
        "SELECT 'version', model, version, version, 'sha256 ' || sha256 || "
        "coalesce(' files ' || files_sha256, '') FROM version) "
        "SELECT * FROM (SELECT * FROM wanted EXCEPT SELECT * FROM found) UNION SELECT * FROM "
        "(SELECT * FROM found EXCEPT SELECT * FROM wanted)";
    sqlite3_stmt *s;
    TRY(sql_prepare(d, &s, err, sql, ""));
    int step = sqlite3_step(s);
    int rc = step == SQLITE_DONE ? 0
             : step != SQLITE_ROW
                 ? sql_fail(d, "read", err)
                 : err_set(err, ERR_CORRUPT,
                           "'%s' of model '%s' does not match the audit log of %s: lines are "
                           "missing, or somebody changed the registry directly; restore a backup "
                           "whose head hash you know",
                           (const char *)sqlite3_column_text(s, 2),
                           (const char *)sqlite3_column_text(s, 1), d->path);
    sqlite3_finalize(s);
    return rc;
}

int registry_db_audit(struct registry_db *d,
                      int (*visit)(void *arg, const struct registry_audit *a, struct err *err),
                      void *arg, char head[SHA256_HEX], struct err *err)
{
    struct rows all = {.size = sizeof(struct registry_audit)};
    struct registry_audit *a;
    sqlite3_stmt *s;
    char chain[SHA256_HEX] = "";
    size_t good = 0;
    int step = SQLITE_DONE, rc = 0;
    TRY(sql_select(d, audit_fields, AUDIT_FIELDS, ", chain", "audit ORDER BY position", &s, err));
    while (rc == 0 && (step = sqlite3_step(s)) == SQLITE_ROW) {
        a = rows_add(&all);
        sql_read(s, audit_fields, AUDIT_FIELDS, a);
        sql_text(s, AUDIT_FIELDS, a->chain, sizeof a->chain);
        rc = chain_of(chain, a, chain, err);
        if (rc == 0 && (a->position != (int64_t)all.count || strcmp(chain, a->chain) != 0))
            rc = err_set(err, ERR_CORRUPT,
                         "line %lld of the audit log of %s is invalid: somebody changed this line "
                         "or an earlier one; restore a backup whose head hash you know",
                         (long long)a->position, d->path);
        good += rc == 0;
    }
    rc = rows_end(d, s, step, rc, err);
    if (rc == 0)
        rc = check_against_audit(d, err);
    a = (struct registry_audit *)(void *)all.at;
    struct err stopped = ERR_INIT;
    int seen = 0;
    /* also of a damaged log: those before the damage */
    for (size_t i = 0; i < good && visit && seen == 0; i++)
        seen = visit(arg, &a[i], &stopped);
    free(all.at);
    if (rc == 0)
        memcpy(head, chain, SHA256_HEX);
    if (rc == 0 && seen < 0)
        *err = stopped;
    return rc < 0 ? rc : seen;
}

int registry_db_notes(struct registry_db *d, const char *action, const char *model,
                      void (*visit)(void *arg, const struct registry_audit *a), void *arg,
                      struct err *err)
{
    sqlite3_stmt *s;
    int step;
    TRY(sql_select(d, audit_fields, AUDIT_FIELDS, "",
                   "audit WHERE action = ?1 AND model = ?2 ORDER BY position", &s, err));
    sqlite3_bind_text(s, 1, action, -1, SQLITE_STATIC);
    sqlite3_bind_text(s, 2, model, -1, SQLITE_STATIC);
    while ((step = sqlite3_step(s)) == SQLITE_ROW) {
        struct registry_audit a = {0};
        sql_read(s, audit_fields, AUDIT_FIELDS, &a);
        visit(arg, &a);
    }
    return rows_end(d, s, step, 0, err);
}
