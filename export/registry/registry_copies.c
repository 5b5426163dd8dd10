/* The list of a registry's copies, and whether it is a clone. A registry without copies lacks these
 * tables. */
#include "export/registry/registry_copies.h"

#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>

#include "lib/base/base.h"
#include "export/registry/registry_sql.h"

static const char tables[] =
    "CREATE TABLE IF NOT EXISTS copy (address TEXT PRIMARY KEY, samples INTEGER NOT NULL, "
    "lines INTEGER NOT NULL DEFAULT 0, failure TEXT);"
    "CREATE TABLE IF NOT EXISTS received (position INTEGER PRIMARY KEY, event TEXT);";

static int has_table(struct registry *r, const char *name, bool *has, struct err *err)
{
    sqlite3_stmt *s;
    int step;
    TRY(sql_prepare(r->db, &s, err, "SELECT 1 FROM sqlite_master WHERE name = ?1", "t", name));
    for (*has = false; (step = sqlite3_step(s)) == SQLITE_ROW;)
        *has = true;
    return rows_end(r->db, s, step, 0, err);
}

int registry_copies(struct registry *r, struct registry_copies *out, struct err *err)
{
    sqlite3_stmt *s;
    bool any;
    int step;
    memset(out, 0, sizeof *out);
    TRY(has_table(r, "clone", &out->is_clone, err));
    TRY(has_table(r, "copy", &any, err));
    if (!any)
        return 0;
    TRY(sql_prepare(r->db, &s, err,
                    "SELECT address, samples, (SELECT count(*) FROM audit) - lines, failure FROM "
                    "copy ORDER BY rowid LIMIT ?1",
                    "i", (int64_t)REGISTRY_COPIES_MAX));
    while ((step = sqlite3_step(s)) == SQLITE_ROW) {
        struct registry_copy *c = &out->copy[out->count++];
        sql_text(s, 0, c->address, sizeof c->address);
        c->samples = sqlite3_column_int(s, 1);
        c->lines_behind = sqlite3_column_int64(s, 2);
        sql_text(s, 3, c->failure, sizeof c->failure);
    }
    return rows_end(r->db, s, step, 0, err);
}

int registry_copy_name(const char *given, struct registry_copy *out, struct err *err)
{
    char whole[2 * PATH_MAX], here[PATH_MAX] = "";
    *out = (struct registry_copy){0};
    if (store_is_address(given)) {
        TRY(store_check_address(given, err));
        TRY(store_join(given, "", whole, err));
    } else if (!*given || given[strcspn(given, ":/")] == ':') {
        return err_set(err, ERR_USAGE,
                       "a copy is a folder, or an address such as s3://BUCKET/PATH or "
                       "rclone://REMOTE/PATH");
    } else if (!realpath(given, whole)) {
        if (*given != '/' && !realpath(".", here))
            return err_errno(err, errno, "cannot find the current folder");
        snprintf(whole, sizeof whole, "%s%s%s", here, *here ? "/" : "", given);
    }
    return snprintf(out->address, sizeof out->address, "%s", whole) < (int)sizeof out->address
               ? 0
               : err_set(err, ERR_USAGE, "the address of the copy is too long");
}

static int set_copy(struct registry *r, const struct registry_copy *c, enum registry_link how,
                    struct err *err)
{
    struct registry_copies all;
    sqlite3_stmt *s;
    bool known = false;
    TRY(registry_db_begin(r->db, err));
    TRY(registry_copies(r, &all, err));
    for (unsigned i = 0; i < all.count; i++)
        known = known || strcmp(all.copy[i].address, c->address) == 0;
    if (!known && how == LINK_REMOVE)
        return err_set(err, ERR_NOT_FOUND,
                       "%s is no copy of this registry; `viaduct models sync%s` lists them",
                       c->address, REGISTRY_OPTION(r->root));
    if (!known && all.count == REGISTRY_COPIES_MAX)
        return err_set(err, ERR_USAGE, "a registry has at most %d copies", REGISTRY_COPIES_MAX);
    TRY(registry_db_upgrade(r->db, err));
    TRY(sql_run(r->db, tables, "write", err));
    if (how == LINK_CLONE || how == LINK_HOME)
        TRY(sql_run(r->db,
                    how == LINK_CLONE ? "CREATE TABLE IF NOT EXISTS clone (unused)"
                                      : "DROP TABLE IF EXISTS clone",
                    "write", err));
    TRY(how == LINK_REMOVE
            ? sql_prepare(r->db, &s, err, "DELETE FROM copy WHERE address = ?1", "t", c->address)
            : sql_prepare(r->db, &s, err,
                          "INSERT INTO copy (address, samples) VALUES (?1, ?2) ON CONFLICT "
                          "(address) DO UPDATE SET samples = ?2",
                          "ti", c->address, (int64_t)c->samples));
    TRY(sql_finish(r->db, s, err));
    return registry_db_commit(r->db, err);
}

int registry_link(struct registry *r, const struct registry_copy *c, enum registry_link how,
                  struct err *err)
{
    int rc = set_copy(r, c, how, err);
    registry_db_abandon(r->db);
    return rc;
}

/* Writes the row only if it changes, because servers watch the database. */
int registry_copy_record(struct registry *r, const struct registry_copy *c, int64_t lines,
                         const char *failure, struct err *err)
{
    sqlite3_stmt *s;
    TRY(sql_prepare(r->db, &s, err,
                    "UPDATE copy SET lines = max(lines, ?2), failure = ?3 WHERE address = ?1 AND "
                    "(lines < ?2 OR failure IS NOT ?3)",
                    "tit", c->address, failure ? 0 : lines, failure));
    return sql_finish(r->db, s, err);
}
