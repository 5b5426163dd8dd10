#include "ckpt/stream.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

#define HELD_BYTES ((size_t)64 << 10)
#define READ_BYTES ((size_t)1 << 20)
#define EARLIER_MAX 16

struct stream {
    const struct fs *fs;
    char path[PATH_MAX];
    int fd; /* -1: closed */
    uint64_t at, plain_bytes;
    struct crypt_writer *age; /* NULL: plain, or finished */
    struct sha256 *stored_sha;
    uint8_t plain_sha256[SHA256_BYTES];
    char tag[CRYPT_TAG_BYTES + 1]; /* "": plain */
    struct sha256 *sha;            /* NULL: finished */
    size_t held;                   /* small pieces go out together */
    uint8_t small[HELD_BYTES];
};

static crypt_sink store;

int stream_create(const struct fs *fs, const struct crypt_keys *keys, const char *dir,
                  const char *name, struct stream **out, struct err *err)
{
    uint32_t id;
    struct stream *s = calloc(1, sizeof *s);
    if (!s)
        return err_set(err, ERR_NO_MEMORY, "no memory to write into %s", dir);
    random_bytes(&id, sizeof id);
    s->fs = fs;
    s->fd = -1;
    int n = snprintf(s->path, sizeof s->path, "%s/%s.tmp-%08x", dir, name, id);
    if (n >= (int)sizeof s->path) {
        free(s);
        return err_set(err, ERR_FAILED, "the path %s is too long", dir);
    }
    s->fd = fs->open(fs->state, s->path, O_WRONLY | O_CREAT | O_TRUNC, 0644);
    if (s->fd < 0) {
        err_errno(err, -s->fd, "cannot create %s", s->path);
        free(s);
        return err->code;
    }
    s->sha = sha256_new();
    s->stored_sha = keys->encrypts ? sha256_new() : NULL;
    if (keys->encrypts && crypt_writer_open(keys, store, s, &s->age, err) < 0) {
        stream_drop(s);
        return err->code;
    }
    *out = s;
    return 0;
}

static int store(void *stream, const void *bytes, size_t n, struct err *err)
{
    struct stream *s = stream;
    const uint8_t *p = bytes;
    if (s->stored_sha)
        sha256_add(s->stored_sha, p, n);
    for (size_t done = 0; done < n;) {
        ssize_t k = s->fs->pwrite(s->fs->state, s->fd, p + done, n - done, (off_t)(s->at + done));
        if (k <= 0)
            return err_errno(err, k < 0 ? (int)-k : ENOSPC, "cannot write %s", s->path);
        done += (size_t)k;
    }
    s->at += n;
    return 0;
}

static int write_all(struct stream *s, const uint8_t *p, size_t n, struct err *err)
{
    sha256_add(s->sha, p, n);
    s->plain_bytes += n;
    return s->age ? crypt_writer_put(s->age, p, n, err) : store(s, p, n, err);
}

static int write_held(struct stream *s, struct err *err)
{
    size_t n = s->held;
    s->held = 0;
    return n ? write_all(s, s->small, n, err) : 0;
}

int stream_put(void *stream, const void *p, size_t n, struct err *err)
{
    struct stream *s = stream;
    if (n > sizeof s->small - s->held)
        TRY(write_held(s, err));
    if (n > sizeof s->small)
        return write_all(s, p, n, err);
    memcpy(s->small + s->held, p, n);
    s->held += n;
    return 0;
}

static int close_file(struct stream *s)
{
    int rc = s->fd >= 0 ? s->fs->close(s->fs->state, s->fd) : 0;
    s->fd = -1;
    return rc;
}

static void end_encryption(struct stream *s)
{
    uint8_t digest[SHA256_BYTES];
    if (!s->stored_sha)
        return;
    crypt_writer_close(s->age);
    sha256_end(s->stored_sha, digest);
    crypt_tag(s->plain_sha256, digest, s->tag);
    s->age = NULL;
    s->stored_sha = NULL;
}

int stream_finish(struct stream *s, uint64_t *size, uint8_t sha256[SHA256_BYTES], struct err *err)
{
    TRY(write_held(s, err));
    if (s->age)
        TRY(crypt_writer_finish(s->age, err));
    int synced = s->fs->fsync(s->fs->state, s->fd), closed = close_file(s);
    if (synced < 0 || closed < 0)
        return err_errno(err, synced < 0 ? -synced : -closed, "cannot write %s", s->path);
    sha256_end(s->sha, sha256);
    s->sha = NULL;
    memcpy(s->plain_sha256, sha256, SHA256_BYTES);
    end_encryption(s);
    *size = s->plain_bytes;
    return 0;
}

void stream_drop(struct stream *s)
{
    uint8_t unused[SHA256_BYTES];
    end_encryption(s);
    close_file(s);
    s->fs->unlink(s->fs->state, s->path);
    if (s->sha)
        sha256_end(s->sha, unused);
    free(s);
}

int stream_publish(struct stream *s, const char *path, struct err *err)
{
    const struct fs *fs = s->fs;
    char name[PATH_MAX + CRYPT_TAG_BYTES], earlier[1 + EARLIER_MAX][CRYPT_TAG_BYTES + 1] = {""};
    /* Listed before the rename, so that two writers never remove each other's file. */
    unsigned count = *s->tag ? 1 + stored_tags(path, s->plain_sha256, earlier + 1, EARLIER_MAX) : 0;
    snprintf(name, sizeof name, "%s%s", path, s->tag);
    int renamed = fs->rename(fs->state, s->path, name);
    if (renamed < 0) {
        err_errno(err, -renamed, "cannot rename %s to its final name", s->path);
        stream_drop(s);
        return err->code;
    }
    free(s);
    TRY(fs_fsync_parent(fs, path, err));
    for (unsigned i = 0; i < count; i++) {
        snprintf(name, sizeof name, "%s%.*s", path, CRYPT_TAG_BYTES, earlier[i]);
        int rc = fs->unlink(fs->state, name);
        if (rc < 0 && rc != -ENOENT)
            return err_errno(err, -rc, "cannot remove %s", name);
    }
    return 0;
}

int stream_read(const struct fs *fs, const char *path, struct stream *copy, uint64_t *size,
                uint8_t sha256[SHA256_BYTES], struct err *err)
{
    int fd = fs->open(fs->state, path, O_RDONLY, 0), rc = 0;
    if (fd < 0)
        return err_errno(err, -fd, "cannot open %s", path);
    uint8_t *piece = malloc(READ_BYTES);
    struct sha256 *sha = sha256_new();
    ssize_t n = piece ? 1 : -ENOMEM;
    for (*size = 0; n > 0 && rc == 0;) {
        n = fs->pread(fs->state, fd, piece, READ_BYTES, (off_t)*size);
        if (n <= 0)
            break;
        *size += (uint64_t)n;
        sha256_add(sha, piece, (size_t)n);
        rc = copy ? stream_put(copy, piece, (size_t)n, err) : 0;
    }
    sha256_end(sha, sha256);
    free(piece);
    fs->close(fs->state, fd);
    return n < 0 ? err_errno(err, (int)-n, "cannot read %s", path) : rc;
}
