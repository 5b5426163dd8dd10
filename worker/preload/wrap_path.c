/* The calls that only need another site's path rewritten. */
#include "worker/preload/looks.h"
#include "worker/preload/preload.h"

#define PATTERN_LETTERS 6

#define PLAIN_AT(at, type, name, parameters, ...) \
    WRAPPER(type, name, UNPACK parameters)        \
    {                                             \
        OWN(path, -1);                            \
        LOOK_AT(at, path);                        \
        return NEXT(name)(__VA_ARGS__);           \
    }
#define PLAIN(...) PLAIN_AT(AT_FDCWD, __VA_ARGS__)

PLAIN(int, eaccess, (const char *path, int mode), path, mode)
PLAIN(int, euidaccess, (const char *path, int mode), path, mode)
PLAIN(int, chdir, (const char *path), path)
PLAIN(int, rmdir, (const char *path), path)
PLAIN(int, mkfifo, (const char *path, mode_t mode), path, mode)
PLAIN_AT(at, int, mkfifoat, (int at, const char *path, mode_t mode), at, path, mode)
PLAIN(int, chmod, (const char *path, mode_t mode), path, mode)
PLAIN(int, lchmod, (const char *path, mode_t mode), path, mode)
PLAIN_AT(at, int, fchmodat, (int at, const char *path, mode_t mode, int flags), at, path, mode,
         flags)
PLAIN(int, chown, (const char *path, uid_t user, gid_t group), path, user, group)
PLAIN(int, lchown, (const char *path, uid_t user, gid_t group), path, user, group)
PLAIN_AT(at, int, fchownat, (int at, const char *path, uid_t user, gid_t group, int flags), at,
         path, user, group, flags)
PLAIN(int, utime, (const char *path, const void *times), path, times)
PLAIN(int, utimes, (const char *path, const void *times), path, times)
PLAIN(int, lutimes, (const char *path, const void *times), path, times)
PLAIN_AT(at, int, futimesat, (int at, const char *path, const void *times), at, path, times)
PLAIN_AT(at, int, utimensat, (int at, const char *path, const void *times, int flags), at, path,
         times, flags)
PLAIN(int, statfs, (const char *path, void *out), path, out)
PLAIN(int, statfs64, (const char *path, void *out), path, out)
PLAIN(int, statvfs, (const char *path, void *out), path, out)
PLAIN(int, statvfs64, (const char *path, void *out), path, out)
PLAIN(long, pathconf, (const char *path, int name), path, name)
PLAIN(int, inotify_add_watch, (int fd, const char *path, uint32_t mask), fd, path, mask)
PLAIN_AT(at, ssize_t, readlinkat, (int at, const char *path, char *out, size_t bytes), at, path,
         out, bytes)
PLAIN(ssize_t, __readlink_chk, (const char *path, char *out, size_t bytes, size_t room), path, out,
      bytes, room)
PLAIN_AT(at, ssize_t, __readlinkat_chk,
         (int at, const char *path, char *out, size_t bytes, size_t room), at, path, out, bytes,
         room)

#define XATTR_FAMILY(l)                                                                          \
    PLAIN(ssize_t, l##getxattr, (const char *path, const char *key, void *out, size_t bytes),    \
          path, key, out, bytes)                                                                 \
    PLAIN(int, l##setxattr,                                                                      \
          (const char *path, const char *key, const void *value, size_t bytes, int flags), path, \
          key, value, bytes, flags)                                                              \
    PLAIN(ssize_t, l##listxattr, (const char *path, char *out, size_t bytes), path, out, bytes)  \
    PLAIN(int, l##removexattr, (const char *path, const char *key), path, key)

XATTR_FAMILY()
XATTR_FAMILY(l)

WRAPPER(int, faccessat, int at, const char *path, int mode, int flags)
{
    OWN(path, -1);
    LOOK_AT(at, path);
    return note_miss(NEXT(faccessat)(at, path, mode, flags), at, path);
}

WRAPPER(int, access, const char *path, int mode)
{
    OWN(path, -1);
    return is_started() ? note_miss(NEXT(access)(path, mode), AT_FDCWD, path)
                        : (int)syscall(SYS_faccessat, AT_FDCWD, path, mode);
}

WRAPPER(ssize_t, readlink, const char *path, char *out, size_t bytes)
{
    OWN(path, -1);
    return is_started() ? NEXT(readlink)(path, out, bytes)
                        : syscall(SYS_readlinkat, AT_FDCWD, path, out, bytes);
}

WRAPPER(int, symlink, const char *target, const char *path)
{
    OWN(target, -1);
    OWN(path, -1);
    return NEXT(symlink)(target, path);
}

WRAPPER(int, symlinkat, const char *target, int at, const char *path)
{
    OWN(target, -1);
    OWN(path, -1);
    LOOK_AT(at, path);
    return NEXT(symlinkat)(target, at, path);
}

WRAPPER(char *, canonicalize_file_name, const char *path)
{
    OWN(path, NULL);
    return NEXT(canonicalize_file_name)(path);
}

/* Resolves the own path. Before glibc 2.36, dlsym finds an old realpath that needs `out`. */
WRAPPER(char *, realpath, const char *path, char *out)
{
    OWN(path, NULL);
    return out || !NEXT(canonicalize_file_name) /* musl lacks it */
               ? NEXT(realpath)(path, out)
               : NEXT(canonicalize_file_name)(path);
}

WRAPPER(char *, __realpath_chk, const char *path, char *out, size_t room)
{
    OWN(path, NULL);
    return NEXT(__realpath_chk)(path, out, room);
}

/* A program makes the ancestors of another site's path before the folder. That must not fail, and
 * the folder needs its own ancestors instead. */
#define MKDIR_BODY(call)                                                         \
    OWN(path, -1);                                                               \
    int before = errno, rc = (call);                                             \
    if (rc != 0 && errno == ENOENT && (own_path || is_foreign_ancestor(path))) { \
        make_ancestors(own_path ? NULL : path);                                  \
        rc = (call);                                                             \
    }                                                                            \
    if (rc != 0 && (errno == EEXIST || !is_foreign_ancestor(path)))              \
        return rc;                                                               \
    errno = before;                                                              \
    return 0

WRAPPER(int, mkdir, const char *path, mode_t mode)
{
    MKDIR_BODY(NEXT(mkdir)(path, mode));
}

WRAPPER(int, mkdirat, int at, const char *path, mode_t mode)
{
    LOOK_AT(at, path);
    MKDIR_BODY(NEXT(mkdirat)(at, path, mode));
}

/* Gives the caller's pattern the letters that libc has chosen in the rewritten one. */
static void copy_letters(char *pattern, const char *own, int suffix_bytes)
{
    size_t tail = (size_t)suffix_bytes + PATTERN_LETTERS;
    if (own && tail <= strlen(pattern))
        memcpy(strchr(pattern, '\0') - tail, strchr(own, '\0') - tail, PATTERN_LETTERS);
}

#define TEMPORARY(name, suffix_bytes, flags, parameters, ...)   \
    WRAPPER(int, name, UNPACK parameters)                       \
    {                                                           \
        const char *path = pattern;                             \
        OWN(path, -1);                                          \
        int fd = NEXT(name)(own_path ? own_path : __VA_ARGS__); \
        if (fd >= 0)                                            \
            copy_letters(pattern, own_path, suffix_bytes);      \
        note_opening(fd, AT_FDCWD, pattern, O_WRONLY);          \
        note_open(fd, O_RDWR | (flags));                        \
        return fd;                                              \
    }

#define TEMPORARY_FAMILY(bits)                                                                 \
    TEMPORARY(mkstemp##bits, 0, 0, (char *pattern), pattern)                                   \
    TEMPORARY(mkostemp##bits, 0, flags, (char *pattern, int flags), pattern, flags)            \
    TEMPORARY(mkstemps##bits, suffix, 0, (char *pattern, int suffix), pattern, suffix)         \
    TEMPORARY(mkostemps##bits, suffix, flags, (char *pattern, int suffix, int flags), pattern, \
              suffix, flags)

TEMPORARY_FAMILY()
TEMPORARY_FAMILY(64)

WRAPPER(char *, mkdtemp, char *pattern)
{
    const char *path = pattern;
    OWN(path, NULL);
    if (!NEXT(mkdtemp)(own_path ? own_path : pattern))
        return NULL;
    copy_letters(pattern, own_path, 0);
    return pattern;
}
