/* A file system that lacks something, for tests: preloaded (LD_PRELOAD) into every process of a
 * run. LACKS names what is missing, for example "link,flock":
 *   link       no hard links           noreplace  renameat2 knows no flags
 *   flock      flock fails             yesflock   flock grants every lock
 *   locks      POSIX locks of databases fail
 *   dirsync    folders cannot be synced
 *   rename     no file can replace another
 *   modes      chmod of a folder fails
 *   speed      the sync of a request to stop (RUN/state/stop) takes two seconds */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int lacks(const char *what)
{
    const char *all = getenv("LACKS");
    size_t n = strlen(what);
    for (const char *at = all; at && (at = strstr(at, what)); at += n)
        if ((at == all || at[-1] == ',') && (at[n] == '\0' || at[n] == ','))
            return 1;
    return 0;
}

static int fail(int error)
{
    errno = error;
    return -1;
}

int link(const char *from, const char *to)
{
    return lacks("link") ? fail(EPERM) : (int)syscall(SYS_link, from, to);
}

int renameat2(int a, const char *from, int b, const char *to, unsigned flags)
{
    return flags && lacks("noreplace") ? fail(EINVAL)
                                       : (int)syscall(SYS_renameat2, a, from, b, to, flags);
}

int rename(const char *from, const char *to)
{
    return lacks("rename") && access(to, F_OK) == 0
               ? fail(EPERM)
               : (int)syscall(SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0);
}

static const char *path_of(int fd, char path[PATH_MAX])
{
    char link[40];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t n = readlink(link, path, PATH_MAX - 1);
    path[n > 0 ? n : 0] = '\0';
    return path;
}

/* Shared memory is another file system, and its locks show other runs that this one lives. */
static int in_shared_memory(int fd)
{
    char path[PATH_MAX];
    return strncmp(path_of(fd, path), "/dev/shm/", 9) == 0;
}

int flock(int fd, int op)
{
    if ((lacks("yesflock") || lacks("flock")) && !in_shared_memory(fd))
        return lacks("yesflock") ? 0 : fail(ENOSYS);
    return (int)syscall(SYS_flock, fd, op);
}

int fsync(int fd)
{
    struct stat st;
    char path[PATH_MAX];
    if (lacks("speed") && strstr(path_of(fd, path), "/state/") &&
        strstr(strrchr(path, '/'), "stop"))
        for (struct timespec left = {2, 0}; nanosleep(&left, &left) != 0;)
            continue; /* a signal does not end a real sync */
    return lacks("dirsync") && fstat(fd, &st) == 0 && S_ISDIR(st.st_mode)
               ? fail(EINVAL)
               : (int)syscall(SYS_fsync, fd);
}

/* Of folders: sockets are on another file system. */
int chmod(const char *path, mode_t mode)
{
    struct stat st;
    return lacks("modes") && stat(path, &st) == 0 && S_ISDIR(st.st_mode)
               ? fail(EPERM)
               : (int)syscall(SYS_chmod, path, mode);
}

static int control(int fd, int command, void *arg)
{
    char path[PATH_MAX];
    if (lacks("locks") && (command == F_SETLK || command == F_SETLKW || command == F_GETLK) &&
        strstr(path_of(fd, path), ".db"))
        return fail(ENOLCK);
    return (int)syscall(SYS_fcntl, fd, command, arg);
}

#define CONTROL(name)                     \
    int name(int fd, int command, ...)    \
    {                                     \
        va_list ap;                       \
        va_start(ap, command);            \
        void *arg = va_arg(ap, void *);   \
        va_end(ap);                       \
        return control(fd, command, arg); \
    }
#undef fcntl
#undef fcntl64
int fcntl(int fd, int command, ...);
int fcntl64(int fd, int command, ...);
CONTROL(fcntl)
CONTROL(fcntl64)
