/* The calls of libc that look a path up, each after files/fresh.h has renewed what the host has
 * cached about it. The linker's --wrap sends NAME to __wrap_NAME, and __real_NAME to libc. */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <fts.h>
#include <glob.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>

#include "lib/base/files/fresh.h"
#include "lib/base/files/remains.h"

/* NOLINTBEGIN(*-reserved-identifier,cert-dcl*,*-macro-parentheses,*-identifier-naming) */
#define DECLARE(type, name, parameters) \
    type __real_##name parameters;      \
    type __wrap_##name parameters

#define AFTER(renewal, type, name, parameters, arguments) \
    DECLARE(type, name, parameters);                      \
    type __wrap_##name parameters                         \
    {                                                     \
        renewal;                                          \
        return __real_##name arguments;                   \
    }

typedef int (*entry_filter)(const struct dirent *);
typedef int (*entry_order)(const struct dirent **, const struct dirent **);
typedef int (*glob_failure)(const char *, int);
typedef int (*walk_order)(const FTSENT **, const FTSENT **);

/* clang-format off */
AFTER(fresh_names(p), int, access, (const char *p, int how), (p, how))
AFTER(fresh_names(p), int, chdir, (const char *p), (p))
AFTER(fresh_names(p), int, mkdir, (const char *p, mode_t mode), (p, mode))
AFTER(fresh_names(p), DIR *, opendir, (const char *p), (p))
AFTER(fresh_names(p), char *, realpath, (const char *p, char *out), (p, out))
AFTER(fresh_names(p), ssize_t, readlink, (const char *p, char *out, size_t n), (p, out, n))
AFTER(fresh_names(p), int, glob, (const char *p, int how, glob_failure f, glob_t *out),
      (p, how, f, out))
AFTER(fresh_names(*p), FTS *, fts_open, (char *const *p, int how, walk_order o), (p, how, o))
AFTER(fresh_names(p), int, scandir,
      (const char *p, struct dirent ***out, entry_filter f, entry_order o), (p, out, f, o))
AFTER((fresh_names(p), fresh_names(q)), int, link, (const char *p, const char *q), (p, q))
AFTER((fresh_names(p), fresh_names(q)), int, rename, (const char *p, const char *q), (p, q))
AFTER(fresh_attributes(p), int, stat, (const char *p, struct stat *out), (p, out))
AFTER(fresh_attributes(p), int, lstat, (const char *p, struct stat *out), (p, out))
#if !__GLIBC_PREREQ(2, 33)
AFTER(fresh_attributes(p), int, __xstat, (int v, const char *p, struct stat *out), (v, p, out))
AFTER(fresh_attributes(p), int, __lxstat, (int v, const char *p, struct stat *out), (v, p, out))
#endif
/* With _FORTIFY_SOURCE, the compiler calls this one. */
AFTER(fresh_names(p), char *, __realpath_chk, (const char *p, char *out, size_t n), (p, out, n))

DECLARE(int, unlink, (const char *path));
DECLARE(int, rmdir, (const char *path));
DECLARE(int, remove, (const char *path));
DECLARE(int, open, (const char *path, int flags, ...));
DECLARE(FILE *, fopen, (const char *path, const char *mode));
/* clang-format on */

int __wrap_open(const char *path, int flags, ...)
{
    va_list more;
    va_start(more, flags);
    const bool creates = (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE;
    const mode_t mode = creates ? va_arg(more, mode_t) : 0;
    va_end(more);
    for (unsigned attempt = 1;; attempt++) {
        fresh_names(path);
        const int fd = __real_open(path, flags, mode);
        if (fd >= 0 || errno != ESTALE || attempt == FRESH_ATTEMPTS)
            return fd;
    }
}

/* Fills the stream's buffer. A small file is then read whole, whatever other hosts do with it. */
static bool has_gone_stale(FILE *f)
{
    struct stat st;
    if (fstat(fileno(f), &st) < 0)
        return errno == ESTALE;
    if (!S_ISREG(st.st_mode))
        return false;
    const int first = getc(f);
    const bool is_stale = ferror(f) && errno == ESTALE;
    if (first == EOF)
        clearerr(f);
    else
        (void)ungetc(first, f);
    return is_stale;
}

FILE *__wrap_fopen(const char *path, const char *mode)
{
    const bool only_reads = *mode == 'r' && !strchr(mode, '+');
    for (unsigned attempt = 1;; attempt++) {
        const bool is_shared = fresh_names(path);
        FILE *f = __real_fopen(path, mode);
        const bool is_stale = f ? is_shared && only_reads && has_gone_stale(f) : errno == ESTALE;
        if (!is_stale || attempt == FRESH_ATTEMPTS)
            return f;
        if (f)
            (void)fclose(f);
    }
}

int __wrap_unlink(const char *path)
{
    const bool is_shared = fresh_names(path);
    const int rc = __real_unlink(path);
    return rc < 0 && is_shared && errno == EBUSY && remains_is_name(path) ? 0 : rc;
}

int __wrap_rmdir(const char *path)
{
    const bool is_shared = fresh_names(path);
    const int rc = __real_rmdir(path);
    return rc < 0 && is_shared && errno == ENOTEMPTY && remains_put_aside(path) ? 0 : rc;
}

int __wrap_remove(const char *path)
{
    const int rc = __wrap_unlink(path);
    return rc < 0 && errno == EISDIR ? __wrap_rmdir(path) : rc;
}
/* NOLINTEND(*-reserved-identifier,cert-dcl*,*-macro-parentheses,*-identifier-naming) */
