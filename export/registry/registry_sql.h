/* Statements of the registry's database, and rows as tables of fields. */
#ifndef VIADUCT_EXPORT_REGISTRY_SQL_H
#define VIADUCT_EXPORT_REGISTRY_SQL_H

#include <limits.h>
#include <sqlite3.h>
#include "export/registry/registry_db.h"

struct registry_db {
    sqlite3 *db;
    char path[PATH_MAX];
    struct registry_lock *lock; /* NULL where POSIX locks hold for all hosts */
};

/* The error of the last call; what: "read", "write", ... */
int sql_fail(struct registry_db *d, const char *what, struct err *err);
int sql_run(struct registry_db *d, const char *sql, const char *what, struct err *err);
/* types: t text, i int64_t, one letter a parameter. */
int sql_prepare(struct registry_db *d, sqlite3_stmt **out, struct err *err, const char *sql,
                const char *types, ...);
/* For what returns no row. */
int sql_finish(struct registry_db *d, sqlite3_stmt *s, struct err *err);
void sql_text(sqlite3_stmt *s, int i, char *out, size_t size);

/* ---- tables of fields ---- */
void sql_read(sqlite3_stmt *s, const struct field *fields, unsigned count, void *row);
/* The names of the columns, and their types when a table is created. */
void sql_columns(struct page *p, const struct field *fields, unsigned count, bool types);
/* chain: of the audit log; else NULL */
int sql_insert(struct registry_db *d, const char *table, const struct field *fields, unsigned count,
               const void *row, const char *chain, struct err *err);
/* SELECT of all fields of a table, and `more` ones, with what follows FROM. */
int sql_select(struct registry_db *d, const struct field *fields, unsigned count, const char *more,
               const char *from, sqlite3_stmt **out, struct err *err);

/* Rows are read to the end before a visitor sees one: an open SELECT keeps every writer waiting,
 * and a visitor takes its time with files, or with a pager. */
struct rows {
    char *at;
    size_t size, count, room;
};

void *rows_add(struct rows *r);
/* What the last step returned, and the statement's end. */
int rows_end(struct registry_db *d, sqlite3_stmt *s, int step, int rc, struct err *err);

#endif
