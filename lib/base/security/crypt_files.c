/* Whole files and folders, as streams. */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/security/crypt.h"

#define PIECE_BYTES ((size_t)256 << 10)
#define DEPTH_MAX 16
#define ATTEMPTS 3
#define PLAIN_DIGITS 8
#define STORED_DIGITS 16

bool crypt_is_name(const char *path)
{
    const char *dot = strrchr(path, '.');
    return dot && strcmp(dot, CRYPT_SUFFIX) == 0;
}

void crypt_tag(const uint8_t plain[SHA256_BYTES], const uint8_t stored[SHA256_BYTES],
               char out[CRYPT_TAG_BYTES + 1])
{
    char first[PLAIN_DIGITS + 1], second[STORED_DIGITS + 1];
    hex_of(plain, PLAIN_DIGITS / 2, first);
    hex_of(stored, STORED_DIGITS / 2, second);
    snprintf(out, CRYPT_TAG_BYTES + 1, ".%s-%s" CRYPT_SUFFIX, first, second);
}

static bool has_digits(const char *at, char before, size_t digits, const uint8_t *sha256)
{
    char hex[SHA256_HEX];
    if (sha256)
        hex_of(sha256, SHA256_BYTES, hex);
    return *at == before && strspn(at + 1, "0123456789abcdef") == digits &&
           (!sha256 || memcmp(at + 1, hex, digits) == 0);
}

bool crypt_has_tag(const char *name, const uint8_t *plain, const uint8_t *stored)
{
    if (strlen(name) <= CRYPT_TAG_BYTES || !crypt_is_name(name))
        return false;
    const char *tag = name + strlen(name) - CRYPT_TAG_BYTES;
    return has_digits(tag, '.', PLAIN_DIGITS, plain) &&
           has_digits(tag + 1 + PLAIN_DIGITS, '-', STORED_DIGITS, stored);
}

/* ---- files ---- */
static int pour_plain(const char *path, void *piece, crypt_sink *sink, void *arg, struct err *err)
{
    int fd = open(path, O_RDONLY | O_CLOEXEC), rc = 0;
    if (fd < 0)
        return err_errno(err, errno, "cannot open %s", path);
    for (ssize_t n; rc == 0 && (n = read(fd, piece, PIECE_BYTES)) != 0;)
        rc = n > 0 ? sink(arg, piece, (size_t)n, err)
                   : err_errno(err, errno, "cannot read %s", path);
    close(fd);
    return rc;
}

static int pour_reader(struct crypt_reader *r, void *piece, crypt_sink *sink, void *arg,
                       struct err *err)
{
    uint64_t at = 0;
    do { /* an empty file needs its key too */
        size_t n = MIN(crypt_reader_bytes(r) - at, PIECE_BYTES);
        TRY(crypt_reader_read(r, at, piece, n, err));
        TRY(sink(arg, piece, n, err));
        at += n;
    } while (at < crypt_reader_bytes(r));
    return 0;
}

int crypt_file_pour(const struct crypt_keys *k, const char *path, crypt_sink *sink, void *arg,
                    struct err *err)
{
    struct crypt_reader *r = NULL;
    void *piece = malloc(PIECE_BYTES);
    if (!piece)
        return err_set(err, ERR_NO_MEMORY, "no memory to read %s", path);
    int rc = crypt_is_name(path) ? crypt_reader_open(k, path, &r, err)
                                 : pour_plain(path, piece, sink, arg, err);
    if (r)
        rc = pour_reader(r, piece, sink, arg, err);
    crypt_reader_close(r);
    free(piece);
    return rc;
}

struct hashing {
    struct sha256 *sum;
    uint64_t bytes;
};

static int hash_piece(void *arg, const void *p, size_t n, struct err *err)
{
    struct hashing *h = arg;
    (void)err;
    sha256_add(h->sum, p, n);
    h->bytes += n;
    return 0;
}

int crypt_file_sha256(const struct crypt_keys *k, const char *path, uint64_t *size_bytes,
                      uint8_t sha256[SHA256_BYTES], struct err *err)
{
    struct hashing h = {.sum = sha256_begin(err)};
    if (!h.sum)
        return err->code;
    int rc = crypt_file_pour(k, path, hash_piece, &h, err);
    sha256_end(h.sum, sha256);
    *size_bytes = h.bytes;
    return rc;
}

static int encrypt_into(const struct crypt_keys *k, const char *from, int fd, struct err *err)
{
    struct crypt_writer *w;
    TRY(crypt_writer_open(k, crypt_sink_fd, &fd, &w, err));
    int rc = crypt_file_pour(k, from, crypt_writer_put, w, err);
    if (rc == 0)
        rc = crypt_writer_finish(w, err);
    crypt_writer_close(w);
    return rc;
}

static int copy_once(const struct crypt_keys *k, const char *from, const char *to, struct err *err)
{
    char draft[PATH_MAX + 16];
    uint32_t id;
    random_bytes(&id, sizeof id);
    snprintf(draft, sizeof draft, "%s.tmp-%08x", to, id);
    int fd = open(draft, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0644);
    if (fd < 0)
        return err_errno(err, errno, "cannot create %s", to);
    int rc = crypt_is_name(to) ? encrypt_into(k, from, fd, err)
                               : crypt_file_pour(k, from, crypt_sink_fd, &fd, err);
    if (rc == ERR_IO)
        err_wrap(err, "%s", to);
    if (rc == 0 && fsync(fd) < 0)
        rc = err_errno(err, errno, "cannot write %s", to);
    bool closed = close(fd) == 0;
    if (rc == 0 && (!closed || rename(draft, to) < 0))
        rc = err_errno(err, errno, "cannot write %s", to);
    if (rc < 0)
        unlink(draft);
    return rc < 0 ? rc : fs_fsync_parent(&fs_real, to, err);
}

int crypt_file_copy(const struct crypt_keys *k, const char *from, const char *to, struct err *err)
{
    int rc = ERR_TEMPORARY; /* a scheduler's signal to all processes ends age */
    for (unsigned i = 0; i < ATTEMPTS && rc == ERR_TEMPORARY; i++)
        rc = copy_once(k, from, to, err);
    return rc;
}

/* ---- folders ---- */
/* Visits each file below dir. The names are listed first, so a visit may add and remove files. */
static int walk(const char *dir, unsigned depth, crypt_visit *visit, void *arg, struct err *err)
{
    char path[PATH_MAX];
    struct dirent **entry;
    struct stat st;
    int count = scandir(dir, &entry, NULL, alphasort), rc = 0;
    if (count < 0)
        return errno == ENOENT ? 0 : err_errno(err, errno, "cannot list %s", dir);
    for (int i = 0; i < count && rc == 0; i++) {
        const char *name = entry[i]->d_name;
        if (strcmp(name, ".") == 0 || strcmp(name, "..") == 0)
            continue;
        if (depth == DEPTH_MAX || snprintf(path, sizeof path, "%s/%s", dir, name) >= PATH_MAX)
            rc = err_set(err, ERR_USAGE, "the folder %s lies too deep", dir);
        else if (stat(path, &st) < 0)
            rc = errno == ENOENT ? 0 : err_errno(err, errno, "cannot read %s", path);
        else if (S_ISDIR(st.st_mode))
            rc = walk(path, depth + 1, visit, arg, err);
        else if (S_ISREG(st.st_mode))
            rc = visit(arg, path, err);
    }
    for (int i = 0; i < count; i++)
        free(entry[i]);
    free((void *)entry);
    return rc;
}

int crypt_folder_walk(const char *dir, crypt_visit *visit, void *arg, struct err *err)
{
    return walk(dir, 0, visit, arg, err);
}

static int note_encrypted(void *found, const char *path, struct err *err)
{
    (void)err;
    *(bool *)found |= crypt_is_name(path);
    return 0;
}

bool crypt_folder_is_encrypted(const char *dir)
{
    struct err ignored = ERR_INIT;
    bool found = false;
    (void)crypt_folder_walk(dir, note_encrypted, &found, &ignored);
    return found;
}

struct copying {
    const struct crypt_keys *keys;
    const char *from, *to, *suffix;
};

static int copy_one(void *arg, const char *path, struct err *err)
{
    const struct copying *c = arg;
    const char *name = path + strlen(c->from);
    char to[PATH_MAX];
    size_t cut = crypt_has_tag(name, NULL, NULL) ? CRYPT_TAG_BYTES
                 : crypt_is_name(name)           ? strlen(CRYPT_SUFFIX)
                                                 : 0;
    if (snprintf(to, sizeof to, "%s%.*s%s", c->to, (int)(strlen(name) - cut), name, c->suffix) >=
        PATH_MAX)
        return err_set(err, ERR_USAGE, "the path %s is too long", c->to);
    char *slash = strrchr(to, '/');
    *slash = '\0';
    TRY(fs_mkdirs(&fs_real, to, err));
    TRY(fs_fsync_parent(&fs_real, to, err));
    *slash = '/';
    return crypt_file_copy(c->keys, path, to, err);
}

static int copy_all(struct copying c, struct err *err)
{
    if (access(c.from, F_OK) < 0)
        return err_errno(err, errno, "cannot read %s", c.from);
    TRY(fs_mkdirs(&fs_real, c.to, err));
    return crypt_folder_walk(c.from, copy_one, &c, err);
}

int crypt_folder_encrypt(const struct crypt_keys *k, const char *from, const char *to,
                         struct err *err)
{
    return copy_all((struct copying){k, from, to, CRYPT_SUFFIX}, err);
}

int crypt_folder_decrypt(const struct crypt_keys *k, const char *from, const char *to,
                         struct err *err)
{
    return copy_all((struct copying){k, from, to, ""}, err);
}
