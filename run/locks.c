#include "run/locks.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"
#include "lib/base/process_status.h"

#define SCANS_MAX 5 /* a process may fork while it is looked for */

/* Whether a descriptor of a process counts. */
typedef bool (*fd_test)(long pid, const char *fd);

/* As it is inherited from `viaduct run`. Who only looks at the lock (status, a backup) has opened
 * it to read, who does other work on the run, to close at exec. */
static bool inherited(long pid, const char *fd)
{
    char path[64 + NAME_MAX], line[64];
    unsigned flags = O_RDONLY;
    snprintf(path, sizeof path, "/proc/%ld/fdinfo/%s", pid, fd);
    FILE *f = fopen(path, "re");
    while (f && fgets(line, sizeof line, f))
        sscanf(line, "flags: %o", &flags);
    if (f)
        fclose(f);
    return (flags & O_ACCMODE) == O_RDWR && !(flags & O_CLOEXEC);
}

/* Whether the descriptor has a lock: others may have opened the file and wait for it. */
static bool has_lock(long pid, const char *fd)
{
    char path[64 + NAME_MAX], line[256];
    bool found = false;
    snprintf(path, sizeof path, "/proc/%ld/fdinfo/%s", pid, fd);
    FILE *f = fopen(path, "re");
    while (f && !found && fgets(line, sizeof line, f))
        found = strncmp(line, "lock:", 5) == 0;
    if (f)
        fclose(f);
    return found;
}

static bool has_open(long pid, const struct stat *file, fd_test counts)
{
    char path[64 + NAME_MAX];
    struct stat open_file;
    bool found = false;
    snprintf(path, sizeof path, "/proc/%ld/fd", pid);
    DIR *fds = opendir(path);
    for (struct dirent *f; fds && !found && (f = readdir(fds));) {
        snprintf(path, sizeof path, "/proc/%ld/fd/%s", pid, f->d_name);
        found = f->d_name[0] != '.' && stat(path, &open_file) == 0 &&
                open_file.st_ino == file->st_ino && open_file.st_dev == file->st_dev &&
                counts(pid, f->d_name);
    }
    if (fds)
        closedir(fds);
    return found;
}

/* The next process in /proc, other than this one, that has the file open through a descriptor that
 * counts; 0: no more. */
static long next_process(DIR *proc, const struct stat *file, fd_test counts)
{
    for (struct dirent *e; proc && (e = readdir(proc));) {
        char *end;
        long pid = strtol(e->d_name, &end, 10);
        if (!*end && pid > 1 && pid != getpid() && has_open(pid, file, counts))
            return pid;
    }
    return 0;
}

pid_t lock_find_holder(const char *path)
{
    struct stat lock;
    if (stat(path, &lock) < 0)
        return 0;
    DIR *proc = opendir("/proc");
    long pid = next_process(proc, &lock, has_lock);
    if (proc)
        closedir(proc);
    return (pid_t)pid;
}

static bool descends_from_us(long pid)
{
    for (unsigned depth = 0; pid > 1 && depth < 64;
         depth++, pid = process_status_of((pid_t)pid).parent)
        if (pid == getpid())
            return true;
    return false;
}

/* Processes that have the lock file as a process of the run has it; each gets signo, or is only
 * counted (0). */
static unsigned signal_holders(const struct stat *lock, int signo, bool own_only)
{
    unsigned found = 0;
    DIR *proc = opendir("/proc");
    for (long pid; (pid = next_process(proc, lock, inherited));) {
        if (own_only && !descends_from_us(pid))
            continue;
        kill((pid_t)pid, signo);
        found++;
    }
    if (proc)
        closedir(proc);
    return found;
}

void lock_end_heirs(int lock_fd, bool own_only)
{
    struct stat lock;
    if (lock_fd < 0 || fstat(lock_fd, &lock) < 0)
        return;
    for (unsigned i = 0; i < SCANS_MAX && signal_holders(&lock, SIGKILL, own_only) > 0; i++)
        nanosleep(&(struct timespec){0, 20000000}, NULL);
}

bool lock_any_heir(int lock_fd)
{
    struct stat lock;
    return fstat(lock_fd, &lock) == 0 && signal_holders(&lock, 0, false) > 0;
}

int lock_open(const char *dir, const char *name, int flags, int *out, struct err *err)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/state/%s", dir, name);
    *out = open(path, O_RDWR | O_CREAT | flags, 0600);
    return *out < 0 ? err_errno(err, errno, "cannot create %s", path) : 0;
}

enum lock_result lock_try(int fd, int how)
{
    int rc;
    do
        rc = flock(fd, how | LOCK_NB);
    while (rc < 0 && errno == EINTR);
    return rc == 0 ? LOCK_TAKEN : errno == EWOULDBLOCK ? LOCK_HELD : LOCK_NONE;
}

enum lock_result lock_within(int fd, uint64_t ms)
{
    enum lock_result r;
    for (uint64_t until = clock_now_ms() + ms;
         (r = lock_try(fd, LOCK_EX)) == LOCK_HELD && clock_now_ms() < until;)
        nanosleep(&(struct timespec){0, 50000000}, NULL);
    return r;
}

bool lock_excludes(const char *dir, const char *name)
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/state/%s", dir, name);
    return fs_lock_excludes(path);
}

/* What processes of a dead start still do: without locks /proc tells, on this host. */
bool lock_wait_for_heirs(int lock_fd, uint64_t ms)
{
    bool any;
    for (uint64_t until = clock_now_ms() + ms;
         (any = lock_any_heir(lock_fd)) && clock_now_ms() < until;)
        nanosleep(&(struct timespec){0, 100000000}, NULL);
    return !any;
}
