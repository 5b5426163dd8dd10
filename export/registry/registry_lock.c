#include "export/registry/registry_lock.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fresh.h"
#include "lib/base/files/held_folder.h"
#include "export/registry/registry_sql.h"

#define TOUCHES 10 /* within abandoned_ms */
#define NS_PER_MS 1000000U
#define NS_PER_S 1000000000U

/* SQLite's file points to `own`. */
struct methods {
    sqlite3_io_methods own;
    const sqlite3_io_methods *real;
    struct registry_lock *lock;
};

struct registry_lock {
    sqlite3_vfs vfs; /* of this connection alone; first, because SQLite's calls point to it */
    sqlite3_vfs *real_vfs;
    char vfs_name[32];
    struct methods database, journal;
    char path[PATH_MAX], folder[PATH_MAX + sizeof ".lock"];
    uint64_t abandoned_ms, patience_ms;
    int refusal; /* of a write, while the folder is not held */
    pthread_t toucher;
    pthread_mutex_t mutex; /* of what follows */
    pthread_cond_t closed;
    bool is_closed;
    struct held_folder held;
};

static void *touch_while_held(void *arg)
{
    struct registry_lock *l = arg;
    pthread_mutex_lock(&l->mutex);
    while (!l->is_closed) {
        (void)held_folder_renew(&l->held);
        const uint64_t next_ns = clock_now_ns() + (l->abandoned_ms / TOUCHES * NS_PER_MS);
        const struct timespec next = {(time_t)(next_ns / NS_PER_S), (long)(next_ns % NS_PER_S)};
        pthread_cond_timedwait(&l->closed, &l->mutex, &next);
    }
    pthread_mutex_unlock(&l->mutex);
    return NULL;
}

static void release(struct registry_lock *l)
{
    pthread_mutex_lock(&l->mutex);
    held_folder_release(&l->held);
    pthread_mutex_unlock(&l->mutex);
}

/* Drops the file's cached pages. A POSIX lock that reaches the server makes NFS forget what it has
 * cached. Without one, an open renews the size. But NFS keeps the pages of a file that is open for
 * writing, until they are dropped. This must precede SQLite's lock, because the close would release
 * that lock. */
static void drop_cached_pages(const char *path)
{
    const int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return;
    (void)posix_fadvise(fd, 0, 0, POSIX_FADV_DONTNEED);
    close(fd);
}

static const struct methods *methods_of(const sqlite3_file *file)
{
    return (const struct methods *)file->pMethods;
}

/* Takes the folder and SQLite's shared lock. A process that cannot create the folder may read. */
static int lock_to_read(struct registry_lock *l, sqlite3_file *file)
{
    pthread_mutex_lock(&l->mutex);
    const int error =
        held_folder_renew(&l->held) ? 0 : held_folder_try(&l->held, l->folder, 0, l->patience_ms);
    pthread_mutex_unlock(&l->mutex);
    if (error == EEXIST) /* SQLite's busy handler tries again */
        return SQLITE_BUSY;
    l->refusal = SQLITE_IOERR_LOCK;
    if (error == ENOSPC || error == EDQUOT)
        l->refusal = SQLITE_FULL;
    if (error == EACCES || error == EPERM || error == EROFS)
        l->refusal = SQLITE_READONLY;
    if (!error)
        drop_cached_pages(l->path);
    const int rc = l->database.real->xLock(file, SQLITE_LOCK_SHARED);
    if (rc == SQLITE_OK)
        fresh_attributes(l->path); /* a host without the folder may have written meanwhile */
    else
        release(l);
    return rc;
}

/* Renews the folder, and returns whether it is ours. A stall, as by Ctrl-Z, may have lost it. */
static bool holds(struct registry_lock *l)
{
    pthread_mutex_lock(&l->mutex);
    const bool is_held = held_folder_renew(&l->held);
    pthread_mutex_unlock(&l->mutex);
    return is_held;
}

static int lock(sqlite3_file *file, int level)
{
    struct registry_lock *l = methods_of(file)->lock;
    if (level == SQLITE_LOCK_SHARED)
        return lock_to_read(l, file);
    return holds(l) ? l->database.real->xLock(file, level) : l->refusal;
}

static int write_while_held(sqlite3_file *file, const void *data, int bytes, sqlite3_int64 at)
{
    const struct methods *m = methods_of(file);
    return holds(m->lock) ? m->real->xWrite(file, data, bytes, at) : SQLITE_IOERR_WRITE;
}

static int truncate_while_held(sqlite3_file *file, sqlite3_int64 size_bytes)
{
    const struct methods *m = methods_of(file);
    return holds(m->lock) ? m->real->xTruncate(file, size_bytes) : SQLITE_IOERR_TRUNCATE;
}

static int unlock(sqlite3_file *file, int level)
{
    struct registry_lock *l = methods_of(file)->lock;
    const int rc = l->database.real->xUnlock(file, level);
    if (level == SQLITE_LOCK_NONE)
        release(l);
    return rc;
}

static void guard(struct registry_lock *l, sqlite3_file *file, struct methods *m)
{
    *m = (struct methods){.own = *file->pMethods, .real = file->pMethods, .lock = l};
    m->own.xWrite = write_while_held;
    m->own.xTruncate = truncate_while_held;
    file->pMethods = &m->own;
}

static int open_guarded(sqlite3_vfs *vfs, const char *name, sqlite3_file *file, int flags,
                        int *out_flags)
{
    struct registry_lock *l = (struct registry_lock *)vfs;
    const int rc = l->real_vfs->xOpen(l->real_vfs, name, file, flags, out_flags);
    if (rc == SQLITE_OK && flags & SQLITE_OPEN_MAIN_JOURNAL)
        guard(l, file, &l->journal);
    if (rc == SQLITE_OK && flags & SQLITE_OPEN_MAIN_DB) {
        guard(l, file, &l->database);
        l->database.own.xLock = lock;
        l->database.own.xUnlock = unlock;
    }
    return rc;
}

/* Deletes the journal, as a commit and a rollback do at their end, but only while the folder is
 * ours. Otherwise it may be a later holder's. */
static int delete_while_held(sqlite3_vfs *vfs, const char *name, int syncs_folder)
{
    struct registry_lock *l = (struct registry_lock *)vfs;
    return holds(l) ? l->real_vfs->xDelete(l->real_vfs, name, syncs_folder) : SQLITE_IOERR_DELETE;
}

static void start_toucher(struct registry_lock *l)
{
    pthread_condattr_t clock;
    sigset_t all, before;
    pthread_mutex_init(&l->mutex, NULL);
    pthread_condattr_init(&clock);
    pthread_condattr_setclock(&clock, CLOCK_MONOTONIC);
    pthread_cond_init(&l->closed, &clock);
    pthread_condattr_destroy(&clock);
    sigfillset(&all); /* signals belong to the caller's threads */
    pthread_sigmask(SIG_SETMASK, &all, &before);
    CHECK(pthread_create(&l->toucher, NULL, touch_while_held, l) == 0);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
}

int registry_lock_open(const char *path, sqlite3 **db, int flags, const char *vfs,
                       uint64_t abandoned_ms, struct registry_lock **out)
{
    uint8_t jitter; /* waiters give up at different times */
    struct registry_lock *l = calloc(1, sizeof *l);
    CHECK(l != NULL);
    random_bytes(&jitter, 1);
    (void)snprintf(l->path, sizeof l->path, "%s", path);
    (void)snprintf(l->folder, sizeof l->folder, "%s.lock", l->path);
    l->abandoned_ms = abandoned_ms;
    l->patience_ms = abandoned_ms + (abandoned_ms / 2 * jitter / UINT8_MAX);
    (void)snprintf(l->vfs_name, sizeof l->vfs_name, "registry-%p", (void *)l);
    l->real_vfs = sqlite3_vfs_find(vfs);
    CHECK(l->real_vfs != NULL);
    l->vfs = *l->real_vfs;
    l->vfs.zName = l->vfs_name;
    l->vfs.xOpen = open_guarded;
    l->vfs.xDelete = delete_while_held;
    CHECK(sqlite3_vfs_register(&l->vfs, false) == SQLITE_OK);
    start_toucher(l);
    *out = l;
    return sqlite3_open_v2(path, db, flags, l->vfs_name);
}

void registry_lock_free(struct registry_lock *l)
{
    if (!l)
        return;
    sqlite3_vfs_unregister(&l->vfs);
    release(l);
    pthread_mutex_lock(&l->mutex);
    l->is_closed = true;
    pthread_cond_signal(&l->closed);
    pthread_mutex_unlock(&l->mutex);
    pthread_join(l->toucher, NULL);
    pthread_cond_destroy(&l->closed);
    pthread_mutex_destroy(&l->mutex);
    free(l);
}
