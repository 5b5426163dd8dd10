/* Random access over a program that only streams. A cursor is a process of age that has come to
 * some offset. A read takes the nearest cursor before it, or starts a new one. */
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/security/crypt_age.h"

#define CURSORS 8
#define PASSES_MAX 10 /* over the file, before it is cheaper to hold it in memory */
#define START_BYTES ((uint64_t)4 << 20) /* take as long to decrypt as age takes to start */
#define ATTEMPTS 3

struct cursor {
    struct age age;
    uint64_t at, used;
};

struct crypt_reader {
    struct crypt_keys keys;
    char path[PATH_MAX];
    int fd;
    uint64_t size_bytes, wasted_bytes, reads;
    uint8_t *all; /* NULL: not in memory */
    struct cursor cursor[CURSORS];
    uint8_t skipped[AGE_CHUNK_BYTES];
};

/* Computes the size from age's format. The header ends with a line "--- " and 43 characters. A
 * nonce follows, then the chunks, each with its tag. Only an empty file has an empty chunk. */
int64_t crypt_plain_bytes(const void *head, size_t head_bytes, uint64_t file_bytes)
{
    static const char first[] = "age-encryption.org/v1\n", last[] = "\n--- ";
    const uint64_t nonce = 16, tag = 16, chunk = AGE_CHUNK_BYTES + tag;
    if (head_bytes < strlen(first) || memcmp(head, first, strlen(first)) != 0)
        return -1;
    const char *end = memmem(head, head_bytes, last, strlen(last));
    uint64_t before = end ? (uint64_t)(end - (const char *)head) + strlen(last) + 44 + nonce : 0;
    if (!end || file_bytes < before + tag || file_bytes > INT64_MAX)
        return -1;
    uint64_t body = file_bytes - before, rest = body % chunk;
    if (rest && rest <= tag && body != tag)
        return -1;
    return (int64_t)(body - (tag * ((body / chunk) + (rest != 0))));
}

/* Opens a file of age and finds its plain size. Returns the descriptor. */
static int open_file(const char *path, uint64_t *plain_bytes, struct err *err)
{
    char head[CRYPT_HEADER_BYTES_MAX];
    struct stat st = {0};
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return err_errno(err, errno, "cannot open %s", path);
    ssize_t n = fstat(fd, &st) < 0 ? -1 : pread(fd, head, sizeof head, 0);
    int64_t bytes = n < 0 ? -1 : crypt_plain_bytes(head, (size_t)n, (uint64_t)st.st_size);
    if (bytes >= 0) {
        *plain_bytes = (uint64_t)bytes;
        return fd;
    }
    int rc = n < 0 ? err_errno(err, errno, "cannot read %s", path)
                   : err_set(err, ERR_CORRUPT, "%s is damaged: it is no whole file of age", path);
    close(fd);
    return rc;
}

int crypt_file_plain_bytes(const char *path, uint64_t *out, struct err *err)
{
    int fd = open_file(path, out, err);
    TRY(fd);
    close(fd);
    return 0;
}

int crypt_reader_open(const struct crypt_keys *k, const char *path, struct crypt_reader **out,
                      struct err *err)
{
    struct crypt_reader *r = calloc(1, sizeof *r);
    if (!r)
        return err_set(err, ERR_NO_MEMORY, "no memory to read %s", path);
    r->keys = *k;
    snprintf(r->path, sizeof r->path, "%s", path);
    r->fd = open_file(path, &r->size_bytes, err);
    if (r->fd < 0) {
        free(r);
        return err->code;
    }
    *out = r;
    return 0;
}

uint64_t crypt_reader_bytes(const struct crypt_reader *r)
{
    return r->size_bytes;
}

static int start(struct crypt_reader *r, struct cursor *c, struct err *err)
{
    char again[40], words[AGE_WORDS_BYTES];
    age_end(&c->age, words);
    c->at = 0;
    r->wasted_bytes += START_BYTES;
    snprintf(again, sizeof again, "/proc/self/fd/%d", r->fd); /* with an offset of its own */
    int fd = open(again, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return err_errno(err, errno, "cannot open %s again", r->path);
    int rc = age_start(&c->age, &r->keys, fd, err);
    close(fd);
    return rc < 0 ? err_wrap(err, "%s is encrypted", r->path) : 0;
}

/* Finds out why the output of age has ended. An unknown error before the first byte does not count
 * as damage. */
static int ended(const struct crypt_reader *r, struct cursor *c, struct err *err)
{
    char words[AGE_WORDS_BYTES];
    age_end(&c->age, words);
    if (!*words)
        return c->at == r->size_bytes
                   ? 0
                   : err_set(err, ERR_TEMPORARY, "age ended before it had decrypted %s", r->path);
    if (strstr(words, "read /dev/stdin"))
        return err_set(err, ERR_IO, "cannot read %s: %s", r->path, words);
    if (c->at > 0 || strstr(words, "payload chunk") || strstr(words, "bad header MAC"))
        return err_set(err, ERR_CORRUPT, "%s is damaged: %s", r->path, words);
    if (!strstr(words, "no identity matched"))
        return err_set(err, ERR_DENIED, "age cannot open %s: %s", r->path, words);
    return err_set(err, ERR_DENIED,
                   "%s is encrypted with another key than %s%s; name its key in "
                   "encryption.old_keys, or in " CRYPT_VARIABLE " for a command without a spec",
                   r->path, r->keys.path[0], r->keys.count > 1 ? " and the others given" : "");
}

static int advance(struct crypt_reader *r, struct cursor *c, uint64_t from, uint8_t *out, size_t n,
                   struct err *err)
{
    r->wasted_bytes += from - c->at;
    /* Only at its end does age notice that whole chunks were cut off. */
    while (c->at < from + n || c->at == r->size_bytes) {
        bool wanted = c->at >= from && c->at < from + n;
        size_t skip = c->at < from ? MIN(from - c->at, sizeof r->skipped) : 1;
        ssize_t got = wanted ? read(c->age.socket, out + (c->at - from), from + n - c->at)
                             : read(c->age.socket, r->skipped, skip);
        if (got == 0 || (got < 0 && errno != EINTR))
            return ended(r, c, err);
        c->at += got > 0 ? (uint64_t)got : 0;
    }
    return 0;
}

static struct cursor *nearest(struct crypt_reader *r, uint64_t from)
{
    struct cursor *best = NULL;
    for (struct cursor *c = r->cursor; c < r->cursor + CURSORS; c++)
        if (c->age.pid && c->at <= from && (!best || c->at > best->at))
            best = c;
    return best;
}

static struct cursor *least_used(struct crypt_reader *r)
{
    struct cursor *best = r->cursor;
    for (struct cursor *c = r->cursor; c < r->cursor + CURSORS && best->age.pid; c++)
        if (!c->age.pid || c->used < best->used)
            best = c;
    return best;
}

/* Reads plain bytes, and starts age again if it was ended. A scheduler's SIGTERM goes to all
 * processes of a job, and age cannot ignore it. */
static int stream(struct crypt_reader *r, uint64_t from, uint8_t *out, size_t n, struct err *err)
{
    int rc = ERR_TEMPORARY;
    for (unsigned i = 0; i < CURSORS + ATTEMPTS && rc == ERR_TEMPORARY; i++) {
        struct cursor *c = nearest(r, from);
        if (!c) {
            c = least_used(r);
            TRY(start(r, c, err));
        }
        c->used = ++r->reads;
        rc = advance(r, c, from, out, n, err);
    }
    return rc;
}

int crypt_reader_read(struct crypt_reader *r, uint64_t offset_bytes, void *out, size_t n,
                      struct err *err)
{
    if (offset_bytes > r->size_bytes || n > r->size_bytes - offset_bytes)
        return err_set(err, ERR_CORRUPT, "%s is damaged: it ends early", r->path);
    if (!r->all && r->wasted_bytes / PASSES_MAX > r->size_bytes && !nearest(r, offset_bytes)) {
        crypt_reader_rest(r);
        uint8_t *all = malloc(r->size_bytes + 1); /* without it, reading is only slow */
        if (all && stream(r, 0, all, r->size_bytes, err) < 0) {
            free(all);
            return err->code;
        }
        r->all = all;
    }
    if (!r->all)
        return stream(r, offset_bytes, out, n, err);
    memcpy(out, r->all + offset_bytes, n);
    return 0;
}

void crypt_reader_rest(struct crypt_reader *r)
{
    char words[AGE_WORDS_BYTES];
    for (unsigned i = 0; i < CURSORS; i++)
        age_end(&r->cursor[i].age, words);
    free(r->all);
    r->all = NULL;
}

void crypt_reader_reset(struct crypt_reader *r)
{
    crypt_reader_rest(r);
    r->wasted_bytes = 0;
}

void crypt_reader_close(struct crypt_reader *r)
{
    if (!r)
        return;
    crypt_reader_rest(r);
    close(r->fd);
    free(r);
}

int crypt_file_opens(const struct crypt_keys *k, const char *path, struct err *err)
{
    struct crypt_reader *r = NULL;
    uint8_t first;
    int rc = crypt_reader_open(k, path, &r, err);
    if (r)
        rc = crypt_reader_read(r, 0, &first, r->size_bytes > 0, err);
    crypt_reader_close(r);
    return rc;
}
