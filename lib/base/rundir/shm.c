#include "lib/base/rundir/shm.h"

#include <ctype.h>
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <glob.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/security/crypt.h"
#include "lib/base/files/fsprobe.h"

#define SHM "/dev/shm"
#define PREFIX "viaduct-"
#define SUFFIX "-lock"
#define JOB_MAX 39
#define PIECE_BYTES ((uint64_t)8 << 20)
#define TRIES 100 /* a sweep may remove the lock file between two calls of ours */

const char *shm_dir(void)
{
    const char *other = getenv("VIADUCT_SHM_DIR");
    return other && *other == '/' ? other : SHM;
}

uint64_t shm_room(const char *dir)
{
    struct statvfs v;
    return access(dir, W_OK) == 0 && statvfs(dir, &v) == 0 ? (uint64_t)v.f_bavail * v.f_frsize : 0;
}

int shm_reserve(int fd, uint64_t size_bytes, void (*works)(void *arg), void *arg)
{
    struct statvfs v;
    struct stat st;
    /* In this order, what another process reserves of the file meanwhile is not missed. */
    if (fstatvfs(fd, &v) < 0 || fstat(fd, &st) < 0)
        return errno;
    uint64_t room_bytes = (uint64_t)v.f_bavail * v.f_frsize + (uint64_t)st.st_blocks * 512;
    int why = v.f_blocks > 0 && room_bytes < size_bytes ? ENOSPC : 0; /* 0 blocks: no limit */
    for (uint64_t at = 0; why == 0 && at < size_bytes; at += PIECE_BYTES) {
        why = fs_reserve_at(fd, at, MIN(size_bytes - at, PIECE_BYTES));
        if (works)
            works(arg);
    }
    return why;
}

int shm_shrink(int fd, uint64_t size_bytes, void (*works)(void *arg), void *arg)
{
    struct stat st;
    if (fstat(fd, &st) < 0)
        return errno;
    for (uint64_t end = (uint64_t)st.st_size; end > size_bytes;) {
        end -= MIN(end - size_bytes, PIECE_BYTES);
        if (ftruncate(fd, (off_t)end) < 0)
            return errno;
        if (works)
            works(arg);
    }
    return 0;
}

static bool path_of(const char *dir, const char *name, char out[PATH_MAX])
{
    return snprintf(out, PATH_MAX, "%s/%s", dir, name + (*name == '/')) < PATH_MAX;
}

int shm_file(const char *name, int flags)
{
    char path[PATH_MAX];
    struct stat st;
    if (!path_of(shm_dir(), name, path)) {
        errno = ENAMETOOLONG;
        return -1;
    }
    int fd = open(path, flags | O_CLOEXEC | O_NOFOLLOW, 0600);
    if (fd < 0 || (fstat(fd, &st) == 0 && st.st_uid == geteuid()))
        return fd;
    /* another user created it, who could read and change the weights */
    close(fd);
    errno = EACCES;
    return -1;
}

void shm_remove(const char *name)
{
    char path[PATH_MAX];
    if (path_of(shm_dir(), name, path))
        unlink(path);
}

/* ---- room ---- */
static uint64_t used_by(const char *job)
{
    char prefix[JOB_MAX + 16], path[PATH_MAX];
    struct stat st;
    uint64_t bytes = 0;
    snprintf(prefix, sizeof prefix, PREFIX "%.*s-", JOB_MAX, job);
    DIR *d = opendir(SHM);
    for (struct dirent *e; d && (e = readdir(d));)
        if (strncmp(e->d_name, prefix, strlen(prefix)) == 0 && path_of(SHM, e->d_name, path) &&
            stat(path, &st) == 0)
            bytes += (uint64_t)st.st_blocks * 512;
    if (d)
        closedir(d);
    return bytes;
}

int shm_choose(const char *job, uint64_t need, const char *other, char note[400], struct err *err)
{
    static const char remedy[] = "mount -o remount,size=1G /dev/shm; for a container --shm-size=1g";
    uint64_t room = shm_room(SHM) + used_by(job), there = shm_room(other);
    unsigned long long mb = (need >> 20) + 1;
    note[0] = '\0';
    if (need > room && need > there)
        return err_set(err, ERR_NO_MEMORY,
                       "this run needs about %llu MB of shared memory here, and /dev/shm has %llu "
                       "MB free, %s %llu MB: make /dev/shm larger (%s)",
                       mb, (unsigned long long)room >> 20, other, (unsigned long long)there >> 20,
                       remedy);
    if (need > room)
        snprintf(note, 400,
                 "/dev/shm has %llu MB free, and this run needs about %llu MB: it uses %s instead, "
                 "which may be slower. To make /dev/shm larger: %s",
                 (unsigned long long)room >> 20, mb, other, remedy);
    return setenv("VIADUCT_SHM_DIR", need > room ? other : SHM, 1) == 0
               ? 0
               : err_errno(err, errno, "VIADUCT_SHM_DIR");
}

/* ---- whose they are ---- */
/* The descriptor of the file that has the name now, locked; -1: not to be had. Another user may
 * have created it: to hold its lock would protect nothing, and they could make us wait for ever. */
static int lock_file(const char *path, int flags, int how)
{
    struct stat opened, named;
    for (unsigned i = 0; i < TRIES; i++) {
        int fd = open(path, flags | O_CLOEXEC | O_NOFOLLOW, 0600);
        if (fd < 0)
            return -1;
        if (fstat(fd, &opened) < 0 || opened.st_uid != geteuid() || flock(fd, how) < 0) {
            close(fd);
            return -1;
        }
        if ((how & LOCK_EX) && !fs_lock_excludes(path)) { /* it says nothing about others */
            close(fd);
            return -1;
        }
        if (stat(path, &named) == 0 && opened.st_ino == named.st_ino)
            return fd;
        close(fd);
    }
    return -1;
}

/* Above those of standard input and output, so that 0 can say that there is none. */
static int keep(int fd)
{
    int kept = fd >= 0 ? fcntl(fd, F_DUPFD_CLOEXEC, STDERR_FILENO + 1) : -1;
    if (fd >= 0)
        close(fd);
    return MAX(kept, 0);
}

static void lock_path(const char *job, char out[PATH_MAX])
{
    snprintf(out, PATH_MAX, SHM "/" PREFIX "%.*s" SUFFIX, JOB_MAX, job);
}

struct shm_hold shm_hold(const char *job, const char *sockets)
{
    char path[PATH_MAX];
    struct shm_hold h = {0};
    lock_path(job, path);
    h.lock = keep(lock_file(path, O_RDWR | O_CREAT, LOCK_SH));
    h.sockets = keep(lock_file(sockets, O_RDONLY | O_DIRECTORY, LOCK_SH));
    return h;
}

void shm_hold_on(struct shm_hold *h, const char *job, const char *sockets)
{
    char path[PATH_MAX];
    struct stat held, named;
    lock_path(job, path);
    if (h->lock &&
        (stat(path, &named) < 0 || fstat(h->lock, &held) < 0 || held.st_ino != named.st_ino)) {
        shm_let_go(h);
        *h = shm_hold(job, sockets);
    }
}

/* The lock file's time of change is the end of the protection. */
void shm_keep(const struct shm_hold *h, uint32_t seconds)
{
    struct timespec times[2] = {{.tv_nsec = UTIME_OMIT}, {.tv_sec = time(NULL) + seconds}};
    if (h->lock)
        futimens(h->lock, times);
}

static bool is_kept(int lock)
{
    struct stat st;
    /* time() may lag behind the clock of the file system by a tick */
    return fstat(lock, &st) == 0 && st.st_mtime > time(NULL) + 1;
}

void shm_let_go(struct shm_hold *h)
{
    if (h->lock)
        close(h->lock);
    if (h->sockets)
        close(h->sockets);
    *h = (struct shm_hold){0};
}

static void mark_path(const char *job, char out[PATH_MAX])
{
    snprintf(out, PATH_MAX, SHM "/" PREFIX "%.*s-taken-over", JOB_MAX, job);
}

void shm_mark_taken_over(const char *job)
{
    char path[PATH_MAX];
    mark_path(job, path);
    int fd = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
    if (fd >= 0)
        close(fd);
}

bool shm_is_taken_over(const char *job)
{
    char path[PATH_MAX];
    struct stat st;
    mark_path(job, path);
    return lstat(path, &st) == 0 && st.st_uid == geteuid();
}

/* ---- what is left ---- */
static void remove_from(const char *dir, const char *prefix)
{
    char path[PATH_MAX];
    DIR *d = opendir(dir);
    for (struct dirent *e; d && (e = readdir(d));)
        if (e->d_name[0] != '.' && strncmp(e->d_name, prefix, strlen(prefix)) == 0 &&
            path_of(dir, e->d_name, path))
            unlink(path);
    if (d)
        closedir(d);
}

size_t shm_snapshot_prefix(char out[SHM_NAME_BYTES], const char *job, const char *site)
{
    return (size_t)snprintf(out, SHM_NAME_BYTES, PREFIX "%.*s-%.64s+lane-", JOB_MAX, job, site);
}

void shm_remove_snapshots(const char *job, const char *site)
{
    char prefix[SHM_NAME_BYTES];
    shm_snapshot_prefix(prefix, job, site);
    remove_from(shm_dir(), prefix);
}

void shm_remove_run(const char *job)
{
    char prefix[JOB_MAX + 16];
    snprintf(prefix, sizeof prefix, PREFIX "%.*s-", JOB_MAX, job);
    remove_from(SHM, prefix);
    if (strcmp(shm_dir(), SHM) != 0)
        remove_from(shm_dir(), prefix);
}

/* Another user may have made a folder of that name, and may replace it with a link at any moment.
 * So it must be ours and closed to others, and it is emptied through its descriptor, not its
 * path. */
static bool empty_own_folder(int fd)
{
    struct stat st;
    if (fstat(fd, &st) < 0 || st.st_uid != geteuid() || (st.st_mode & 077))
        return false;
    int list = openat(fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    DIR *d = list >= 0 ? fdopendir(list) : NULL;
    for (struct dirent *e; d && (e = readdir(d));)
        if (e->d_name[0] != '.')
            unlinkat(fd, e->d_name, 0);
    if (d)
        closedir(d);
    else if (list >= 0)
        close(list);
    return true;
}

static void remove_socket_dir(const char *dir)
{
    int fd = lock_file(dir, O_RDONLY | O_DIRECTORY, LOCK_EX | LOCK_NB);
    if (fd < 0)
        return;
    if (empty_own_folder(fd))
        rmdir(dir);
    close(fd);
}

static void remove_sockets(const char *job)
{
    char dir[SOCKET_DIR_BYTES], of_hubs[SOCKET_DIR_BYTES + 8];
    for (unsigned i = 0; socket_dir_known(i, job, dir); i++) {
        glob_t found = {0};
        if (!*dir)
            continue;
        remove_socket_dir(dir);
        snprintf(of_hubs, sizeof of_hubs, "%s-[1-9]*", dir);
        if (glob(of_hubs, GLOB_NOSORT, NULL, &found) == 0)
            for (size_t k = 0; k < found.gl_pathc; k++)
                remove_socket_dir(found.gl_pathv[k]);
        globfree(&found);
    }
}

/* viaduct-JOB-lock; false: another file. */
static bool job_of(const char *name, char job[JOB_MAX + 1])
{
    size_t n = strlen(name), before = strlen(PREFIX), behind = strlen(SUFFIX);
    if (n <= before + behind || n - before - behind > JOB_MAX ||
        strncmp(name, PREFIX, before) != 0 || strcmp(name + n - behind, SUFFIX) != 0)
        return false;
    snprintf(job, JOB_MAX + 1, "%.*s", (int)(n - before - behind), name + before);
    for (const char *p = job; *p; p++)
        if (!isxdigit((unsigned char)*p))
            return false;
    return true;
}

void shm_sweep(void)
{
    crypt_scratch_sweep();
    char path[PATH_MAX], job[JOB_MAX + 1];
    DIR *d = opendir(SHM);
    for (struct dirent *e; d && (e = readdir(d));) {
        if (!job_of(e->d_name, job) || !path_of(SHM, e->d_name, path))
            continue;
        int fd = lock_file(path, O_RDWR, LOCK_EX | LOCK_NB); /* of this user only */
        if (fd < 0)
            continue;
        if (!is_kept(fd)) {
            remove_sockets(job);
            shm_remove_run(job); /* the lock file too: whoever waits for it makes another */
        }
        close(fd);
    }
    if (d)
        closedir(d);
}
