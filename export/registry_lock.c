#include "export/registry_lock.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "base/base.h"
#include "base/fresh.h"
#include "export/registry_sql.h"

#define TOUCHES 10 /* within abandoned_ms */
#define NS_PER_MS 1000000U
#define NS_PER_S 1000000000U

struct registry_lock {
    sqlite3_io_methods own; /* first, because SQLite's file points to it */
    const sqlite3_io_methods *real;
    char path[PATH_MAX], folder[PATH_MAX + sizeof ".lock"];
    uint64_t abandoned_ms, patience_ms;
    int refusal; /* of a write, while the folder is not held */
    pthread_t toucher;
    pthread_mutex_t mutex; /* of what follows */
    pthread_cond_t closed;
    bool is_held, is_closed;
    uint64_t stamp, stamp_ms; /* the folder's time, and since when this process knows it */
};

/* 0: there is no folder. */
static uint64_t stamp_of(const char *folder)
{
    struct stat st;
    if (stat(folder, &st) < 0)
        return 0;
    return ((uint64_t)st.st_mtim.tv_sec * NS_PER_S) + (uint64_t)st.st_mtim.tv_nsec + 1;
}

/* With the mutex. A process that has stalled, as by Ctrl-Z, may have lost the folder. */
static bool still_holds(struct registry_lock *l)
{
    if (l->is_held && clock_now_ms() - l->stamp_ms > l->abandoned_ms / 2)
        l->is_held = stamp_of(l->folder) == l->stamp;
    return l->is_held;
}

static void *touch_while_held(void *arg)
{
    struct registry_lock *l = arg;
    pthread_mutex_lock(&l->mutex);
    while (!l->is_closed) {
        if (still_holds(l)) {
            l->stamp_ms = clock_now_ms();
            (void)utimensat(AT_FDCWD, l->folder, NULL, 0);
            l->stamp = stamp_of(l->folder);
        }
        const uint64_t next_ns = clock_now_ns() + (l->abandoned_ms / TOUCHES * NS_PER_MS);
        const struct timespec next = {(time_t)(next_ns / NS_PER_S), (long)(next_ns % NS_PER_S)};
        pthread_cond_timedwait(&l->closed, &l->mutex, &next);
    }
    pthread_mutex_unlock(&l->mutex);
    return NULL;
}

/* With the mutex. Returns an errno; after EEXIST, SQLite's busy handler tries again. */
static int try_folder(struct registry_lock *l)
{
    const uint64_t now_ms = clock_now_ms();
    const int error = mkdir(l->folder, 0777) < 0 ? errno : 0;
    const uint64_t stamp = stamp_of(l->folder);
    l->is_held = !error;
    if (error != EEXIST || stamp != l->stamp || !stamp) {
        l->stamp = stamp;
        l->stamp_ms = now_ms;
    } else if (now_ms - l->stamp_ms > l->patience_ms && rmdir(l->folder) < 0 && errno != ENOENT) {
        return errno;
    }
    return error;
}

static void release(struct registry_lock *l)
{
    pthread_mutex_lock(&l->mutex);
    if (still_holds(l))
        rmdir(l->folder);
    l->is_held = false;
    l->stamp = 0;
    pthread_mutex_unlock(&l->mutex);
}

/* A POSIX lock that reaches the server makes NFS forget what it has cached. Without one, an open
 * renews the size. But NFS keeps the pages of a file that is open for writing, until they are
 * dropped. This must precede SQLite's lock, because the close would release that lock. */
static void drop_cached_pages(const char *path)
{
    const int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return;
    (void)posix_fadvise(fd, 0, 0, POSIX_FADV_DONTNEED);
    close(fd);
}

static struct registry_lock *lock_of(const sqlite3_file *file)
{
    return (struct registry_lock *)(uintptr_t)file->pMethods;
}

/* A process that cannot create the folder may still read. */
static int lock_to_read(struct registry_lock *l, sqlite3_file *file)
{
    pthread_mutex_lock(&l->mutex);
    const int error = still_holds(l) ? 0 : try_folder(l);
    pthread_mutex_unlock(&l->mutex);
    if (error == EEXIST)
        return SQLITE_BUSY;
    l->refusal = SQLITE_IOERR_LOCK;
    if (error == ENOSPC || error == EDQUOT)
        l->refusal = SQLITE_FULL;
    if (error == EACCES || error == EPERM || error == EROFS)
        l->refusal = SQLITE_READONLY;
    if (!error)
        drop_cached_pages(l->path);
    const int rc = l->real->xLock(file, SQLITE_LOCK_SHARED);
    if (rc == SQLITE_OK)
        fresh_attributes(l->path); /* a host without the folder may have written meanwhile */
    else
        release(l);
    return rc;
}

static bool holds(struct registry_lock *l)
{
    pthread_mutex_lock(&l->mutex);
    const bool is_held = still_holds(l);
    pthread_mutex_unlock(&l->mutex);
    return is_held;
}

static int lock(sqlite3_file *file, int level)
{
    struct registry_lock *l = lock_of(file);
    if (level == SQLITE_LOCK_SHARED)
        return lock_to_read(l, file);
    return holds(l) ? l->real->xLock(file, level) : l->refusal;
}

static int write_while_held(sqlite3_file *file, const void *data, int bytes, sqlite3_int64 at)
{
    struct registry_lock *l = lock_of(file);
    return holds(l) ? l->real->xWrite(file, data, bytes, at) : SQLITE_IOERR_WRITE;
}

static int unlock(sqlite3_file *file, int level)
{
    struct registry_lock *l = lock_of(file);
    const int rc = l->real->xUnlock(file, level);
    if (level == SQLITE_LOCK_NONE)
        release(l);
    return rc;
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

struct registry_lock *registry_lock_add(sqlite3 *db, const char *path, uint64_t abandoned_ms)
{
    sqlite3_file *file = NULL;
    uint8_t jitter; /* waiters give up at different times */
    struct registry_lock *l = calloc(1, sizeof *l);
    sqlite3_file_control(db, "main", SQLITE_FCNTL_FILE_POINTER, (void *)&file);
    CHECK(l && file && file->pMethods);
    random_bytes(&jitter, 1);
    (void)snprintf(l->path, sizeof l->path, "%s", path);
    (void)snprintf(l->folder, sizeof l->folder, "%s.lock", l->path);
    l->abandoned_ms = abandoned_ms;
    l->patience_ms = abandoned_ms + (abandoned_ms / 2 * jitter / UINT8_MAX);
    l->real = file->pMethods;
    l->own = *l->real;
    l->own.xLock = lock;
    l->own.xUnlock = unlock;
    l->own.xWrite = write_while_held;
    file->pMethods = &l->own;
    start_toucher(l);
    return l;
}

void registry_lock_free(struct registry_lock *l)
{
    if (!l)
        return;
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
