/* SQL of the registry's database: statements are made of the tables of fields. */
#include "export/registry/registry_sql.h"

#include <errno.h>
#include <math.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

int sql_fail(struct registry_db *d, const char *what, struct err *err)
{
    int rc = sqlite3_errcode(d->db) & 0xff;
    int code =
        rc == SQLITE_CORRUPT || rc == SQLITE_NOTADB ? ERR_CORRUPT
        : rc == SQLITE_BUSY || rc == SQLITE_LOCKED  ? ERR_TEMPORARY
        : rc == SQLITE_READONLY || rc == SQLITE_PERM || rc == SQLITE_AUTH || rc == SQLITE_CANTOPEN
            ? ERR_DENIED
            : ERR_IO;
    if (d->lock && sqlite3_extended_errcode(d->db) == SQLITE_IOERR_LOCK)
        return err_set(err, ERR_TEMPORARY,
                       "cannot %s the registry %s: this process could not get or keep the lock "
                       "%s.lock; try again",
                       what, d->path, d->path);
    if (rc == SQLITE_READONLY)
        return err_set(err, code,
                       "cannot %s the registry %s: %s; its owner can allow that to a group with "
                       "chmod -R g+rwX on the registry's folder",
                       what, d->path, sqlite3_errmsg(d->db));
    return err_set(err, code, "cannot %s the registry %s: %s%s", what, d->path,
                   rc == SQLITE_FULL ? strerror(ENOSPC) : sqlite3_errmsg(d->db),
                   code == ERR_TEMPORARY ? "; another process uses it, try again" : "");
}

int sql_run(struct registry_db *d, const char *sql, const char *what, struct err *err)
{
    return sqlite3_exec(d->db, sql, NULL, NULL, NULL) == SQLITE_OK ? 0 : sql_fail(d, what, err);
}

int sql_prepare(struct registry_db *d, sqlite3_stmt **out, struct err *err, const char *sql,
                const char *types, ...)
{
    va_list ap;
    if (sqlite3_prepare_v2(d->db, sql, -1, out, NULL) != SQLITE_OK)
        return sql_fail(d, "read", err);
    va_start(ap, types);
    for (int i = 1; *types; types++, i++)
        if (*types == 't')
            sqlite3_bind_text(*out, i, va_arg(ap, const char *), -1, SQLITE_TRANSIENT);
        else
            sqlite3_bind_int64(*out, i, va_arg(ap, int64_t));
    va_end(ap);
    return 0;
}

int sql_finish(struct registry_db *d, sqlite3_stmt *s, struct err *err)
{
    int rc = sqlite3_step(s) == SQLITE_DONE ? 0 : sql_fail(d, "write", err);
    sqlite3_finalize(s);
    return rc;
}

void sql_text(sqlite3_stmt *s, int i, char *out, size_t size)
{
    const unsigned char *text = sqlite3_column_text(s, i);
    snprintf(out, size, "%s", text ? (const char *)text : "");
}

/* ---- rows ---- */
static void row_bind(sqlite3_stmt *s, const struct field *fields, unsigned count, const void *row)
{
    for (unsigned i = 0; i < count; i++) {
        const void *at = (const char *)row + fields[i].at;
        int n = (int)i + 1;
        switch (fields[i].type) {
        case FIELD_TEXT:
            *(const char *)at ? sqlite3_bind_text(s, n, at, -1, SQLITE_TRANSIENT)
                              : sqlite3_bind_null(s, n);
            break;
        case FIELD_INTEGER:
            *(const int64_t *)at ? sqlite3_bind_int64(s, n, *(const int64_t *)at)
                                 : sqlite3_bind_null(s, n);
            break;
        case FIELD_NUMBER: sqlite3_bind_int64(s, n, *(const int64_t *)at); break;
        case FIELD_REAL:
            isnan(*(const double *)at) ? sqlite3_bind_null(s, n)
                                       : sqlite3_bind_double(s, n, *(const double *)at);
            break;
        }
    }
}

void sql_read(sqlite3_stmt *s, const struct field *fields, unsigned count, void *row)
{
    for (unsigned i = 0; i < count; i++) {
        void *at = (char *)row + fields[i].at;
        int n = (int)i;
        switch (fields[i].type) {
        case FIELD_TEXT: sql_text(s, n, at, fields[i].size); break;
        case FIELD_INTEGER:
        case FIELD_NUMBER: *(int64_t *)at = sqlite3_column_int64(s, n); break;
        case FIELD_REAL:
            *(double *)at =
                sqlite3_column_type(s, n) == SQLITE_NULL ? NAN : sqlite3_column_double(s, n);
            break;
        }
    }
}

void sql_columns(struct page *p, const struct field *fields, unsigned count, bool types)
{
    /* by enum field_type */
    static const char *const type[] = {" TEXT", " INTEGER", " INTEGER NOT NULL", " REAL"};
    for (unsigned i = 0; i < count; i++)
        page_add(p, "%s\"%s\"%s", i ? ", " : "", fields[i].name, types ? type[fields[i].type] : "");
}

int sql_insert(struct registry_db *d, const char *table, const struct field *fields, unsigned count,
               const void *row, const char *chain, struct err *err)
{
    struct page p = {0};
    sqlite3_stmt *s = NULL;
    page_add(&p, "INSERT INTO %s (", table);
    sql_columns(&p, fields, count, false);
    page_add(&p, "%s) VALUES (?", chain ? ", chain" : "");
    for (unsigned i = 1; i < count + (chain ? 1 : 0); i++)
        page_add(&p, ", ?");
    page_add(&p, ")");
    int rc = p.failed ? err_set(err, ERR_NO_MEMORY, "no memory for the registry")
                      : sql_prepare(d, &s, err, p.at, "");
    page_free(&p);
    if (rc < 0)
        return rc;
    row_bind(s, fields, count, row);
    if (chain)
        sqlite3_bind_text(s, (int)count + 1, chain, -1, SQLITE_STATIC);
    return sql_finish(d, s, err);
}

int sql_select(struct registry_db *d, const struct field *fields, unsigned count, const char *more,
               const char *from, sqlite3_stmt **out, struct err *err)
{
    struct page p = {0};
    page_add(&p, "SELECT ");
    sql_columns(&p, fields, count, false);
    page_add(&p, "%s FROM %s", more, from);
    int rc = p.failed ? err_set(err, ERR_NO_MEMORY, "no memory for the registry")
                      : sql_prepare(d, out, err, p.at, "");
    page_free(&p);
    return rc;
}

void *rows_add(struct rows *r)
{
    if (r->count == r->room) {
        r->room = r->room ? 2 * r->room : 8;
        r->at = realloc(r->at, r->room * r->size);
        CHECK(r->at != NULL);
    }
    return memset(r->at + r->size * r->count++, 0, r->size);
}

int rows_end(struct registry_db *d, sqlite3_stmt *s, int step, int rc, struct err *err)
{
    if (rc == 0 && step != SQLITE_DONE)
        rc = sql_fail(d, "read", err);
    sqlite3_finalize(s);
    return rc;
}
