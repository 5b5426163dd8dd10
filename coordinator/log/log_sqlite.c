/* The log over SQLite. In WAL mode with synchronous=NORMAL a commit writes its pages to the WAL at
 * once and syncs nothing, so it survives the death of the process; checkpoints of the WAL sync in
 * the right order. A sync point is an fdatasync of the WAL file. After a power cut SQLite's own
 * frame checksums end the WAL at the last whole commit: the log is then shorter, never torn.
 *
 * SQLite needs POSIX locks and shared memory between all processes of a log. Some file systems lack
 * them, and network file systems do not have them for all hosts. There the log is opened `alone`:
 * without locks, its index in this process. What the leader's number does elsewhere, a file does
 * then, PATH-leader: a leader writes its name into it, then copies the log to a file of its own,
 * and looks into PATH-leader after each append, before it tells anyone. An old leader that wakes up
 * writes into files that have no name any more, and sees that it is not the leader.
 *
 * The NFS server itself sees a local disk. So PATH-leader makes every host open the log alone. */
#include "coordinator/log/log.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <sqlite3.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/checksum.h"
#include "lib/base/files/fs.h"
#include "lib/base/files/fsprobe.h"

#define SCHEMA_VERSION 2 /* 2: phases in the plan, thresholds in records */
#define OWN_VERSION 3    /* of logs of own-loop runs only, which have entries of their own */
#define FOLDED_VERSION 4 /* of logs that begin with a digest */
#define HUB_VERSION 5    /* of logs with an entry that only a hub writes */
#define FREE_PAGES_MAX 4096
#define BUSY_MS 5000
#define LOG_BYTES_MAX ((size_t)16 << 30)

struct decision_log {
    sqlite3 *db;
    sqlite3_stmt *insert;
    int wal_fd;
    bool alone;
    char name[24]; /* alone: in PATH-leader while this one leads; "" before */
    /* next: position after the last entry that this process knows */
    uint64_t leader, next;
    uint64_t version; /* known from take_over on */
    pthread_mutex_t syncing;
    int sync_errno; /* of the first sync that failed */
    char path[PATH_MAX];
    uint8_t body[MSG_BODY_MAX];
};

static int fail(struct decision_log *l, const char *what, struct err *err)
{
    int rc = sqlite3_errcode(l->db);
    int code = rc == SQLITE_CORRUPT || rc == SQLITE_NOTADB ? ERR_CORRUPT : ERR_IO;
    int cause = rc == SQLITE_FULL ? ENOSPC : 0; /* SQLite's own text is "disk I/O error" */
    if (rc == SQLITE_IOERR)
        cause = sqlite3_system_errno(l->db) ? sqlite3_system_errno(l->db) : errno;
    return err_set(err, code, "cannot %s the decision log %s: %s", what, l->path,
                   cause ? errno_text(cause) : sqlite3_errmsg(l->db));
}

static int run(struct decision_log *l, const char *sql, const char *what, struct err *err)
{
    return sqlite3_exec(l->db, sql, NULL, NULL, NULL) == SQLITE_OK ? 0 : fail(l, what, err);
}

static int number(struct decision_log *l, const char *sql, uint64_t *out, struct err *err)
{
    sqlite3_stmt *s;
    if (sqlite3_prepare_v2(l->db, sql, -1, &s, NULL) != SQLITE_OK)
        return fail(l, "read", err);
    int rc = sqlite3_step(s);
    if (rc == SQLITE_ROW)
        *out = (uint64_t)sqlite3_column_int64(s, 0);
    sqlite3_finalize(s);
    return rc == SQLITE_ROW ? 0 : fail(l, "read", err);
}

static int set_up(struct decision_log *l, struct err *err)
{
    uint64_t version = 0;
    if (l->alone) { /* who only reads changes nothing, not even at the end */
        sqlite3_db_config(l->db, SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1, NULL);
        TRY(run(l, "PRAGMA locking_mode=EXCLUSIVE;", "open", err));
    }
    TRY(run(l, "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL;", "open", err));
    TRY(number(l, "PRAGMA user_version", &version, err));
    if (version > HUB_VERSION)
        return err_set(err, ERR_CONFLICT,
                       "the decision log %s has version %llu, but this program writes version %d; "
                       "install a newer version",
                       l->path, (unsigned long long)version, HUB_VERSION);
    if (version > 0 && version < SCHEMA_VERSION)
        return err_set(err, ERR_CORRUPT,
                       "the decision log %s has version %llu, but this program reads version %d; "
                       "use the version that created the run",
                       l->path, (unsigned long long)version, SCHEMA_VERSION);
    if ((!l->alone && version < OWN_VERSION) || version == 0)
        TRY(run(l,
                "BEGIN IMMEDIATE;"
                "CREATE TABLE IF NOT EXISTS entry (position INTEGER PRIMARY KEY, leader INTEGER "
                "NOT NULL, kind INTEGER NOT NULL, body BLOB NOT NULL, blob BLOB,"
                " sum INTEGER NOT NULL);"
                "CREATE TABLE IF NOT EXISTS leader (one INTEGER PRIMARY KEY CHECK (one = 1), "
                "number INTEGER NOT NULL);"
                "INSERT OR IGNORE INTO leader VALUES (1, 0);"
                "PRAGMA user_version=2; COMMIT;",
                "create", err));
    TRY(number(l, "SELECT coalesce(max(position) + 1, 0) FROM entry", &l->next, err));
    static const char insert[] =
        "INSERT INTO entry SELECT ?1, ?2, ?3, ?4, ?5, ?6 WHERE (SELECT number FROM leader) = ?2";
    if (sqlite3_prepare_v3(l->db, insert, -1, SQLITE_PREPARE_PERSISTENT, &l->insert, NULL) !=
        SQLITE_OK)
        return fail(l, "open", err);
    char wal[PATH_MAX];
    snprintf(wal, sizeof wal, "%.*s-wal", PATH_MAX - 8, l->path);
    l->wal_fd = open(wal, O_RDONLY | O_CLOEXEC);
    return l->wal_fd < 0 ? err_errno(err, errno, "cannot open %s", wal) : 0;
}

static void leader_path(const struct decision_log *l, char out[PATH_MAX])
{
    snprintf(out, PATH_MAX, "%.*s-leader", PATH_MAX - 8, l->path);
}

static bool is_led_alone(const struct decision_log *l)
{
    char path[PATH_MAX];
    leader_path(l, path);
    return access(path, F_OK) == 0;
}

static void disconnect(struct decision_log *l)
{
    sqlite3_finalize(l->insert);
    sqlite3_close(l->db);
    if (l->wal_fd >= 0)
        close(l->wal_fd);
    l->insert = NULL;
    l->db = NULL;
    l->wal_fd = -1;
}

static void log_close_sqlite(struct decision_log *l)
{
    if (!l)
        return;
    if (l->db && is_led_alone(l)) /* the WAL of that name may be another leader's */
        sqlite3_db_config(l->db, SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1, NULL);
    disconnect(l);
    pthread_mutex_destroy(&l->syncing);
    free(l);
}

static int connect_to(struct decision_log *l, struct err *err)
{
    int flags = SQLITE_OPEN_READWRITE | SQLITE_OPEN_CREATE | SQLITE_OPEN_NOMUTEX;
    if (sqlite3_open_v2(l->path, &l->db, flags, l->alone ? "unix-none" : NULL) != SQLITE_OK)
        return fail(l, "open", err);
    sqlite3_busy_timeout(l->db, BUSY_MS);
    return set_up(l, err);
}

static int log_open_sqlite(const char *path, struct decision_log **out, struct err *err)
{
    struct decision_log *l = calloc(1, sizeof *l);
    if (!l)
        return err_set(err, ERR_NO_MEMORY, "no memory for the decision log");
    l->wal_fd = -1;
    pthread_mutex_init(&l->syncing, NULL);
    snprintf(l->path, sizeof l->path, "%s", path);
    l->alone = is_led_alone(l) || !fs_probe_wal(path);
    int rc = connect_to(l, err);
    if (rc < 0) {
        log_close_sqlite(l);
        return rc;
    }
    *out = l;
    return 0;
}

/* ---- alone ---- */
static int superseded(const struct decision_log *l, struct err *err)
{
    return err_set(err, ERR_CONFLICT,
                   "a newer coordinator controls this run; this one (number %llu) stops",
                   (unsigned long long)l->leader);
}

/* That no other process has begun to lead alone. */
static int check_alone(const struct decision_log *l, struct err *err)
{
    char path[PATH_MAX];
    void *bytes;
    size_t size;
    if (!l->alone)
        return is_led_alone(l) ? superseded(l, err) : 0;
    leader_path(l, path);
    TRY(fs_read_file(&fs_real, path, sizeof l->name, &bytes, &size, err));
    bool same = strcmp(bytes, l->name) == 0;
    free(bytes);
    return same ? 0 : superseded(l, err);
}

/* Gives the log files that no earlier leader has open. The slow part comes before the check. */
static int replace_files(struct decision_log *l, const void *bytes, size_t size, struct err *err)
{
    char copy[PATH_MAX], wal[PATH_MAX];
    snprintf(copy, sizeof copy, "%.*s.tmp-%.8s", PATH_MAX - 16, l->path, l->name);
    snprintf(wal, sizeof wal, "%.*s-wal", PATH_MAX - 8, l->path);
    int rc = fs_write_file(&fs_real, copy, bytes, size, err);
    if (rc == 0)
        rc = check_alone(l, err);
    if (rc == 0 && ((unlink(wal) < 0 && errno != ENOENT) || rename(copy, l->path) < 0))
        rc = err_errno(err, errno, "cannot replace the decision log %s", l->path);
    if (rc < 0)
        unlink(copy);
    return rc < 0 ? rc : fs_fsync_parent(&fs_real, l->path, err);
}

/* What the leader before this one appends from here on, it tells nobody: so the copy has all that
 * anyone was told. Another process may be doing the same. So each step that changes a file first
 * opens the file, and then checks who leads. */
static int lead_alone(struct decision_log *l, struct err *err)
{
    char path[PATH_MAX];
    uint64_t id;
    void *bytes;
    size_t size;
    random_bytes(&id, sizeof id);
    snprintf(l->name, sizeof l->name, "%016llx\n", (unsigned long long)id);
    leader_path(l, path);
    TRY(fs_publish_file(&fs_real, path, l->name, strlen(l->name), err));
    disconnect(l);
    TRY(connect_to(l, err)); /* reads the WAL again */
    TRY(check_alone(l, err));
    TRY(run(l, "PRAGMA wal_checkpoint(TRUNCATE);", "lead", err));
    disconnect(l); /* all is in one file */
    TRY(fs_read_file(&fs_real, l->path, LOG_BYTES_MAX, &bytes, &size, err));
    int rc = replace_files(l, bytes, size, err);
    free(bytes);
    TRY(rc);
    TRY(connect_to(l, err));
    return check_alone(l, err);
}

/* May run in one thread while another appends: SQLite overwrites the WAL only after it has synced
 * its entries into the database. After a failed sync the kernel may have dropped the pages, and it
 * reports that to one call only. So syncs take turns, and all later ones fail too. */
static int sync_wal(struct decision_log *l, struct err *err)
{
    pthread_mutex_lock(&l->syncing);
    if (!l->sync_errno && fdatasync(l->wal_fd) < 0)
        l->sync_errno = errno;
    int why = l->sync_errno;
    pthread_mutex_unlock(&l->syncing);
    return why ? err_errno(err, why, "cannot sync the decision log %s", l->path) : 0;
}

static int log_take_over(struct decision_log *l, uint64_t *leader, struct err *err)
{
    l->alone = l->alone || is_led_alone(l);
    if (l->alone)
        TRY(lead_alone(l, err));
    TRY(run(l, "BEGIN IMMEDIATE; UPDATE leader SET number = number + 1; COMMIT;", "lead", err));
    TRY(sync_wal(l, err));
    TRY(number(l, "PRAGMA user_version", &l->version, err));
    TRY(number(l, "SELECT number FROM leader", &l->leader, err));
    TRY(number(l, "SELECT coalesce(max(position) + 1, 0) FROM entry", &l->next, err));
    *leader = l->leader;
    return 0;
}

static int64_t sum_of(uint64_t position, int kind, const void *body, size_t body_size,
                      const void *blob, size_t blob_size)
{
    uint64_t seed = position << 8 | (uint64_t)kind;
    return (int64_t)xxh64_of(blob_size ? blob : "", blob_size, xxh64_of(body, body_size, seed));
}

static int insert(struct decision_log *l, uint64_t position, const struct log_entry *entry,
                  const void *blob, size_t blob_size, struct err *err)
{
    struct writer w = writer_over(l->body, sizeof l->body);
    CHECK(log_entry_encode(entry, &w));
    sqlite3_reset(l->insert);
    sqlite3_bind_int64(l->insert, 1, (int64_t)position);
    sqlite3_bind_int64(l->insert, 2, (int64_t)l->leader);
    sqlite3_bind_int(l->insert, 3, (int)entry->kind);
    sqlite3_bind_blob64(l->insert, 4, l->body, w.pos, SQLITE_STATIC);
    sqlite3_bind_blob64(l->insert, 5, blob, blob_size, SQLITE_STATIC);
    sqlite3_bind_int64(l->insert, 6,
                       sum_of(position, (int)entry->kind, l->body, w.pos, blob, blob_size));
    int rc = sqlite3_step(l->insert);
    bool wrote = rc == SQLITE_DONE && sqlite3_changes(l->db) == 1;
    int failed = rc != SQLITE_DONE ? fail(l, "append to", err) : 0;
    sqlite3_reset(l->insert);
    if (failed < 0)
        return failed;
    return wrote ? 0 : superseded(l, err);
}

/* A log keeps the lowest version that can hold its entries, so that earlier releases read it. */
static uint64_t version_for(const struct log_entry *e)
{
    if ((e->kind == LOG_OWN && e->u.own.what == OWN_GONE) ||
        (e->kind == LOG_COMMIT && e->u.record.totals.own.flags & OWN_OFFERS))
        return HUB_VERSION;
    return e->kind == LOG_JOB && e->u.job.own ? OWN_VERSION : SCHEMA_VERSION;
}

static int raise_version(struct decision_log *l, uint64_t version, struct err *err)
{
    char sql[48];
    if (version <= l->version)
        return 0;
    snprintf(sql, sizeof sql, "PRAGMA user_version=%llu;", (unsigned long long)version);
    TRY(run(l, sql, "append to", err));
    l->version = version;
    return 0;
}

static int log_append(struct decision_log *l, const struct log_entry *entry, const void *blob,
                      size_t blob_size, bool sync, uint64_t *position, struct err *err)
{
    struct err lead = ERR_INIT;
    int rc = raise_version(l, version_for(entry), err);
    if (rc == 0)
        rc = insert(l, l->next, entry, blob, blob_size, err);
    if (rc == 0 && sync)
        rc = sync_wal(l, err);
    /* On NFS, a write fails after another leader has replaced the files. */
    if (check_alone(l, &lead) < 0 && (rc == 0 || lead.code == ERR_CONFLICT))
        return *err = lead, lead.code;
    TRY(rc);
    *position = l->next++;
    return 0;
}

static int log_check_lead(struct decision_log *l, struct err *err)
{
    uint64_t leader = 0;
    TRY(check_alone(l, err));
    if (l->alone)
        return 0;
    TRY(number(l, "SELECT number FROM leader", &leader, err));
    return leader == l->leader ? 0 : superseded(l, err);
}

static int log_fold(struct decision_log *l, uint64_t position, const void *digest, size_t size,
                    struct err *err)
{
    static const struct log_entry entry = {.kind = LOG_DIGEST};
    char sql[160];
    uint64_t free_pages = 0, version = l->version > FOLDED_VERSION ? l->version : FOLDED_VERSION;
    snprintf(sql, sizeof sql,
             "BEGIN IMMEDIATE; DELETE FROM entry WHERE position <= %llu; PRAGMA user_version=%d;",
             (unsigned long long)position, (int)version);
    int rc = log_check_lead(l, err);
    if (rc == 0)
        rc = run(l, sql, "shorten", err);
    if (rc == 0)
        rc = insert(l, position, &entry, digest, size, err);
    if (rc == 0)
        rc = run(l, "COMMIT;", "shorten", err);
    if (rc < 0) {
        sqlite3_exec(l->db, "ROLLBACK;", NULL, NULL, NULL);
        return rc;
    }
    l->version = version;
    /* The long log of an earlier release: lead_alone would copy its empty pages at each start. */
    TRY(number(l, "PRAGMA freelist_count", &free_pages, err));
    return free_pages > FREE_PAGES_MAX ? run(l, "VACUUM;", "shorten", err) : 0;
}

static int read_entry(struct decision_log *l, sqlite3_stmt *s, uint64_t want, struct log_entry *e,
                      struct err *err)
{
    uint64_t position = (uint64_t)sqlite3_column_int64(s, 0);
    int kind = sqlite3_column_int(s, 1);
    const void *body = sqlite3_column_blob(s, 2), *blob = sqlite3_column_blob(s, 3);
    size_t body_size = (size_t)sqlite3_column_bytes(s, 2),
           blob_size = (size_t)sqlite3_column_bytes(s, 3);
    struct reader r = reader_over(body ? body : "", body_size);
    if (position != want ||
        sum_of(position, kind, body ? body : "", body_size, blob, blob_size) !=
            sqlite3_column_int64(s, 4) ||
        !log_entry_decode((enum log_kind)kind, &r, e))
        return err_set(err, ERR_CORRUPT,
                       "entry %llu of the decision log %s is damaged; move the file away and "
                       "resume from the newest checkpoint",
                       (unsigned long long)want, l->path);
    e->position = position;
    return 0;
}

static int log_replay(struct decision_log *l,
                      int (*visit)(void *arg, const struct log_entry *entry, const void *blob,
                                   size_t blob_size, struct err *err),
                      void *arg, struct err *err)
{
    sqlite3_stmt *s;
    struct log_entry *e = malloc(sizeof *e);
    if (!e || sqlite3_prepare_v2(
                  l->db, "SELECT position, kind, body, blob, sum FROM entry ORDER BY position", -1,
                  &s, NULL) != SQLITE_OK) {
        free(e);
        return e ? fail(l, "read", err)
                 : err_set(err, ERR_NO_MEMORY, "no memory to read the decision log");
    }
    int rc = 0, step;
    uint64_t want = 0;
    while (rc == 0 && (step = sqlite3_step(s)) == SQLITE_ROW) {
        if (want == 0 && sqlite3_column_int(s, 1) == LOG_DIGEST)
            want = (uint64_t)sqlite3_column_int64(s, 0);
        rc = read_entry(l, s, want++, e, err);
        if (rc == 0)
            rc = visit(arg, e, sqlite3_column_blob(s, 3), (size_t)sqlite3_column_bytes(s, 3), err);
    }
    if (rc == 0 && step != SQLITE_DONE)
        rc = fail(l, "read", err);
    sqlite3_finalize(s);
    free(e);
    return rc;
}

const struct decision_log_ops decision_log_sqlite = {
    log_open_sqlite, log_close_sqlite, log_take_over, log_append,
    sync_wal,        log_replay,       log_fold,      log_check_lead};
