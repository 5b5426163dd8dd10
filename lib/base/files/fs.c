#include "lib/base/files/fs.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/files/fresh.h"

#define FIRST_READ_BYTES 4096

#define OR_ERRNO(call)                               \
    do {                                             \
        __typeof__(call) r_ = (call);                \
        return r_ < 0 ? (__typeof__(r_))-errno : r_; \
    } while (0)

static int real_open(void *s, const char *path, int flags, int mode)
{
    (void)s;
    OR_ERRNO(open(path, flags | O_CLOEXEC, mode));
}
static ssize_t real_pwrite(void *s, int fd, const void *p, size_t n, off_t at)
{
    (void)s;
    OR_ERRNO(pwrite(fd, p, n, at));
}
static ssize_t real_pread(void *s, int fd, void *p, size_t n, off_t at)
{
    (void)s;
    OR_ERRNO(pread(fd, p, n, at));
}
static int real_fsync(void *s, int fd)
{
    (void)s;
    OR_ERRNO(fsync(fd));
}
static int real_close(void *s, int fd)
{
    (void)s;
    OR_ERRNO(close(fd));
}
static int real_rename(void *s, const char *a, const char *b)
{
    (void)s;
    OR_ERRNO(rename(a, b));
}
static int real_rename_new(void *s, const char *a, const char *b)
{
    (void)s;
    OR_ERRNO(renameat2(AT_FDCWD, a, AT_FDCWD, b, RENAME_NOREPLACE));
}
static int real_link(void *s, const char *a, const char *b)
{
    (void)s;
    OR_ERRNO(link(a, b));
}
static int real_unlink(void *s, const char *path)
{
    (void)s;
    OR_ERRNO(unlink(path));
}
static int real_mkdir(void *s, const char *path, int mode)
{
    (void)s;
    OR_ERRNO(mkdir(path, (mode_t)mode));
}
static int real_rmdir(void *s, const char *path)
{
    (void)s;
    OR_ERRNO(rmdir(path));
}

static int64_t real_size(void *s, const char *path)
{
    (void)s;
    struct stat st;
    if (stat(path, &st) < 0)
        return -errno;
    return st.st_size;
}

const struct fs fs_real = {
    .open = real_open,
    .pwrite = real_pwrite,
    .pread = real_pread,
    .fsync = real_fsync,
    .close = real_close,
    .rename = real_rename,
    .link = real_link,
    .unlink = real_unlink,
    .mkdir = real_mkdir,
    .rmdir = real_rmdir,
    .size = real_size,
    .rename_new = real_rename_new,
};

static int write_all(const struct fs *fs, int fd, const char *path, const void *p, size_t n,
                     struct err *err)
{
    size_t done = 0;
    while (done < n) {
        ssize_t k = fs->pwrite(fs->state, fd, (const char *)p + done, n - done, (off_t)done);
        if (k == -EINTR)
            continue;
        if (k <= 0)
            return err_errno(err, k < 0 ? (int)-k : EIO, "cannot write %s", path);
        done += (size_t)k;
    }
    return 0;
}

static int write_file(const struct fs *fs, const char *path, int mode, const void *p, size_t n,
                      struct err *err)
{
    int fd = fs->open(fs->state, path, O_WRONLY | O_CREAT | O_TRUNC, mode);
    if (fd < 0)
        return err_errno(err, -fd, "cannot create %s", path);
    int rc = write_all(fs, fd, path, p, n, err);
    if (rc == 0) {
        /* after a failed fsync the pages are gone: the file is garbage, never retried */
        int sync = fs->fsync(fs->state, fd);
        if (sync < 0)
            rc = err_errno(err, -sync, "cannot sync %s", path);
    }
    int closed = fs->close(fs->state, fd);
    if (rc == 0 && closed < 0)
        rc = err_errno(err, -closed, "cannot close %s", path);
    return rc;
}

int fs_write_file(const struct fs *fs, const char *path, const void *p, size_t n, struct err *err)
{
    return write_file(fs, path, 0644, p, n, err);
}

struct contents {
    uint8_t *bytes;
    size_t size, room;
};

/* The file's size is only a hint: by now, its name may lead to another file. 0 or -errno. */
static int make_room(const struct fs *fs, const char *path, size_t max_bytes, struct contents *c)
{
    const int64_t hint = c->room ? fs->size(fs->state, path) : FIRST_READ_BYTES - 1;
    if (c->size > max_bytes || (c->room && hint > 0 && (uint64_t)hint > max_bytes))
        return -EFBIG;
    const size_t room = hint >= (int64_t)c->room ? (size_t)hint + 1 : 2 * c->room;
    uint8_t *more = realloc(c->bytes, room);
    if (!more)
        return -ENOMEM;
    c->bytes = more;
    c->room = room;
    return 0;
}

/* Leaves room for one more byte. 0 or -errno. */
static int read_to_end(const struct fs *fs, const char *path, size_t max_bytes, struct contents *c)
{
    const int fd = fs->open(fs->state, path, O_RDONLY, 0);
    if (fd < 0)
        return fd;
    int rc = 0;
    c->size = 0;
    for (ssize_t k = 1; rc == 0 && k != 0;) {
        if (c->size == c->room && (rc = make_room(fs, path, max_bytes, c)) < 0)
            break;
        k = fs->pread(fs->state, fd, c->bytes + c->size, c->room - c->size, (off_t)c->size);
        if (k > 0)
            c->size += (size_t)k;
        else if (k != -EINTR)
            rc = (int)k;
    }
    fs->close(fs->state, fd);
    return rc == 0 && c->size > max_bytes ? -EFBIG : rc;
}

int fs_read_file(const struct fs *fs, const char *path, size_t max_bytes, void **out, size_t *n,
                 struct err *err)
{
    struct contents c = {0};
    int rc = -ESTALE;
    for (unsigned attempt = 0; rc == -ESTALE && attempt < FRESH_ATTEMPTS; attempt++)
        rc = read_to_end(fs, path, max_bytes, &c);
    if (rc == 0) {
        c.bytes[c.size] = 0;
        *out = c.bytes;
        *n = c.size;
        return 0;
    }
    free(c.bytes);
    if (rc == -ENOMEM)
        return err_set(err, ERR_NO_MEMORY, "no memory for %s", path);
    if (rc != -EFBIG)
        return err_errno(err, -rc, "cannot read %s", path);
    const int64_t size = fs->size(fs->state, path);
    return err_set(err, ERR_CORRUPT, "%s has %lld bytes; at most %zu are allowed", path,
                   (long long)(size > (int64_t)c.size ? size : (int64_t)c.size), max_bytes);
}

int fs_read_stream(int fd, const char *name, size_t max_bytes, void **out, size_t *n,
                   struct err *err)
{
    uint8_t *bytes = malloc(max_bytes + 1);
    size_t done = 0;
    int rc = bytes ? 0 : err_set(err, ERR_NO_MEMORY, "no memory for %s", name);
    for (ssize_t k = 1; rc == 0 && k != 0 && done <= max_bytes;) {
        k = read(fd, bytes + done, max_bytes + 1 - done);
        if (k < 0 && errno != EINTR)
            rc = err_errno(err, errno, "cannot read %s", name);
        else if (k > 0)
            done += (size_t)k;
    }
    if (rc == 0 && done > max_bytes)
        rc = err_set(err, ERR_CORRUPT, "%s has more than the allowed %zu bytes", name, max_bytes);
    if (rc < 0) {
        free(bytes);
        return rc;
    }
    bytes[done] = 0;
    *out = bytes;
    *n = done;
    return 0;
}

static void parent_of(const char *path, char out[PATH_MAX])
{
    snprintf(out, PATH_MAX, "%s", path);
    char *slash = strrchr(out, '/');
    if (!slash)
        snprintf(out, PATH_MAX, ".");
    else if (slash == out)
        out[1] = '\0';
    else
        *slash = '\0';
}

bool fs_is_lacking(int error)
{
    return error == EINVAL || error == ENOSYS || error == EOPNOTSUPP || error == EPERM ||
           error == ENOTTY;
}

int fs_fsync_dir(const struct fs *fs, const char *dir, struct err *err)
{
    int fd = fs->open(fs->state, dir, O_RDONLY | O_DIRECTORY, 0);
    if (fd < 0)
        return err_errno(err, -fd, "cannot open folder %s", dir);
    int rc = fs->fsync(fs->state, fd);
    fs->close(fs->state, fd);
    return rc < 0 && !fs_is_lacking(-rc) ? err_errno(err, -rc, "cannot sync folder %s", dir) : 0;
}

int fs_fsync_parent(const struct fs *fs, const char *path, struct err *err)
{
    char dir[PATH_MAX];
    parent_of(path, dir);
    return fs_fsync_dir(fs, dir, err);
}

static int publish(const struct fs *fs, const char *path, int mode, const void *p, size_t n,
                   struct err *err)
{
    char temporary[PATH_MAX];
    uint32_t id;
    random_bytes(&id, sizeof id);
    if (snprintf(temporary, sizeof temporary, "%s.tmp-%08x", path, id) >= (int)sizeof temporary)
        return err_set(err, ERR_FAILED, "the path is too long: %s", path);
    int rc = write_file(fs, temporary, mode, p, n, err);
    if (rc == 0) {
        int renamed = fs->rename(fs->state, temporary, path);
        if (renamed < 0)
            rc = err_errno(err, -renamed, "cannot rename %s to its final name", temporary);
    }
    if (rc < 0) {
        fs->unlink(fs->state, temporary);
        return rc;
    }
    return fs_fsync_parent(fs, path, err);
}

int fs_publish_file(const struct fs *fs, const char *path, const void *p, size_t n, struct err *err)
{
    return publish(fs, path, 0644, p, n, err);
}
int fs_publish_secret(const struct fs *fs, const char *path, const void *p, size_t n,
                      struct err *err)
{
    return publish(fs, path, 0600, p, n, err);
}

/* Whether the folder above that path is one that a group shares. */
static bool is_in_groups_folder(const char *path)
{
    char above[PATH_MAX];
    struct stat st;
    const char *slash = strrchr(path, '/');
    snprintf(above, sizeof above, "%.*s.", slash ? (int)(slash - path) + 1 : 0, path);
    return stat(above, &st) == 0 && (st.st_mode & S_ISGID) && (st.st_mode & S_IWGRP);
}

int fs_mkdirs(const struct fs *fs, const char *path, struct err *err)
{
    char part[PATH_MAX];
    if (snprintf(part, sizeof part, "%s", path) >= (int)sizeof part)
        return err_set(err, ERR_FAILED, "the path is too long: %s", path);
    for (char *p = part + 1;; p++) {
        if (*p != '/' && *p != '\0')
            continue;
        char was = *p;
        *p = '\0';
        /* Each member starts runs in runs/, but a run itself belongs to one user. */
        bool leads_on = was && p[1 + strspn(p + 1, "/")];
        int rc = fs->mkdir(fs->state, part, leads_on && is_in_groups_folder(part) ? 0775 : 0755);
        if (rc < 0 && rc != -EEXIST)
            return err_errno(err, -rc, "cannot create folder %s", part);
        *p = was;
        if (was == '\0')
            return 0;
    }
}

int fs_reserve_at(int fd, uint64_t offset_bytes, uint64_t bytes)
{
    int why;
    do
        why = posix_fallocate(fd, (off_t)offset_bytes, (off_t)bytes);
    while (why == EINTR);
    return why;
}
int fs_reserve(int fd, uint64_t bytes)
{
    return fs_reserve_at(fd, 0, bytes);
}

uint64_t clock_now_ns(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (uint64_t)t.tv_sec * 1000000000u + (uint64_t)t.tv_nsec;
}

bool path_is_url(const char *path)
{
    size_t scheme = strcspn(path, ":/");
    return scheme > 0 && strncmp(path + scheme, "://", 3) == 0;
}

const char *path_below_home(const char *path, const char **home)
{
    if (strncmp(path, "~/", 2) != 0)
        return NULL;
    *home = getenv("HOME");
    if (*home && !**home)
        *home = NULL;
    return path + 1;
}

uint64_t clock_now_ms(void)
{
    return clock_now_ns() / 1000000;
}

void random_bytes(void *p, size_t n)
{
    size_t done = 0;
    while (done < n) {
        ssize_t k = getrandom((char *)p + done, n - done, 0);
        CHECK(k > 0 || errno == EINTR);
        if (k > 0)
            done += (size_t)k;
    }
}
