/* The calls that need a file's content, and so wait for it. */
#include "worker/preload/preload.h"

#include <stdarg.h>
#include <stdio.h>

/* The body of a wrapper. `call` opens t.path. */
#define OPEN_BODY(at, flags, mode, call)                                                \
    OWN(path, -1);                                                                      \
    TRIES t = tries_begin(at, path, flags);                                             \
    int fd;                                                                             \
    do                                                                                  \
        fd = is_started() ? (call) : (int)syscall(SYS_openat, at, t.path, flags, mode); \
    while (fd < 0 && try_again(&t, ENXIO));                                             \
    note_opening(fd, at, path, flags);                                                  \
    note_open(fd, flags);                                                               \
    return fd

#define READ_MODE()                                                                       \
    va_list rest;                                                                         \
    va_start(rest, flags);                                                                \
    mode_t mode =                                                                         \
        (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, mode_t) : 0; \
    va_end(rest)

/* Returns the flags of a mode, without O_CLOEXEC, because callers of fopen do not expect EINTR. */
static int flags_of(const char *mode)
{
    if (*mode == 'r')
        return strchr(mode, '+') ? O_RDWR : O_RDONLY;
    return O_WRONLY | O_CREAT | (*mode == 'w' ? O_TRUNC : O_APPEND);
}

static FILE *noted(FILE *file, const char *path, int flags)
{
    note_opening(file ? fileno(file) : -1, AT_FDCWD, path, flags);
    if (file)
        note_open(fileno(file), flags);
    return file;
}

static FILE *open_stream(FILE *(*next)(const char *, const char *), const char *path,
                         const char *mode)
{
    OWN(path, NULL);
    TRIES t = tries_begin(AT_FDCWD, path, flags_of(mode));
    FILE *file;
    do
        file = next(t.path, mode);
    while (!file && try_again(&t, ENXIO));
    return noted(file, path, t.open_flags);
}

/* Waits for the file, and calls freopen. A failure closes the stream, so there is only one try. */
static FILE *reopen_stream(FILE *(*next)(const char *, const char *, FILE *), const char *path,
                           const char *mode, FILE *file)
{
    OWN(path, NULL);
    TRIES t = tries_begin(AT_FDCWD, path, flags_of(mode));
    bool has_failed = path && await_file(&t) < 0;
    file = next(t.path, mode, file);
    if (!file && has_failed)
        errno = EIO;
    return noted(file, path, t.open_flags);
}

static int truncate_file(int (*next)(const char *, off_t), const char *path, off_t bytes)
{
    OWN(path, -1);
    TRIES t = tries_begin(AT_FDCWD, path, O_RDWR);
    int rc;
    do
        rc = next(path, bytes);
    while (rc < 0 && bytes >= 0 && try_again(&t, EINVAL));
    return rc;
}

#define OPEN_FAMILY(bits)                                                                         \
    WRAPPER(int, open##bits, const char *path, int flags, ...)                                    \
    {                                                                                             \
        READ_MODE();                                                                              \
        OPEN_BODY(AT_FDCWD, flags, mode, NEXT(open##bits)(t.path, flags, mode));                  \
    }                                                                                             \
    WRAPPER(int, openat##bits, int at, const char *path, int flags, ...)                          \
    {                                                                                             \
        READ_MODE();                                                                              \
        OPEN_BODY(at, flags, mode, NEXT(openat##bits)(at, t.path, flags, mode));                  \
    }                                                                                             \
    WRAPPER(int, __open##bits##_2, const char *path, int flags)                                   \
    {                                                                                             \
        OPEN_BODY(AT_FDCWD, flags, 0, NEXT(__open##bits##_2)(t.path, flags));                     \
    }                                                                                             \
    WRAPPER(int, __openat##bits##_2, int at, const char *path, int flags)                         \
    {                                                                                             \
        OPEN_BODY(at, flags, 0, NEXT(__openat##bits##_2)(at, t.path, flags));                     \
    }                                                                                             \
    WRAPPER(int, creat##bits, const char *path, mode_t mode)                                      \
    {                                                                                             \
        OPEN_BODY(AT_FDCWD, O_WRONLY | O_CREAT | O_TRUNC, mode, NEXT(creat##bits)(t.path, mode)); \
    }                                                                                             \
    WRAPPER(FILE *, fopen##bits, const char *path, const char *mode)                              \
    {                                                                                             \
        return open_stream(NEXT(fopen##bits), path, mode);                                        \
    }                                                                                             \
    WRAPPER(FILE *, freopen##bits, const char *path, const char *mode, FILE *file)                \
    {                                                                                             \
        return reopen_stream(NEXT(freopen##bits), path, mode, file);                              \
    }                                                                                             \
    WRAPPER(int, truncate##bits, const char *path, off_t bytes)                                   \
    {                                                                                             \
        return truncate_file(NEXT(truncate##bits), path, bytes);                                  \
    }

OPEN_FAMILY()
OPEN_FAMILY(64)
