/* Plain bytes go to age through a socket, and ciphertext comes back through it. */
#include <errno.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/security/crypt_age.h"

struct crypt_writer {
    struct age age;
    crypt_sink *sink;
    void *arg;
    bool ended; /* the output of age */
    uint64_t plain_bytes, stored_bytes;
    uint8_t head[CRYPT_HEADER_BYTES_MAX], piece[4 * AGE_CHUNK_BYTES];
};

int crypt_writer_open(const struct crypt_keys *k, crypt_sink *sink, void *arg,
                      struct crypt_writer **out, struct err *err)
{
    uint64_t id = 0;
    if (k->id)
        TRY(crypt_key_id(k->path[0], &id, err));
    if (id != k->id)
        return err_set(err, ERR_DENIED,
                       "%s has another key than when the run started; put that key back",
                       k->path[0]);
    struct crypt_writer *w = calloc(1, sizeof *w);
    if (!w)
        return err_set(err, ERR_NO_MEMORY, "no memory to encrypt");
    w->sink = sink;
    w->arg = arg;
    int rc = age_start(&w->age, k, -1, err);
    if (rc < 0)
        free(w);
    else
        *out = w;
    return rc;
}

static int receive(struct crypt_writer *w, struct err *err)
{
    ssize_t n = recv(w->age.socket, w->piece, sizeof w->piece, 0);
    w->ended = n == 0 || (n < 0 && errno != EINTR);
    if (n <= 0)
        return 0;
    if (w->stored_bytes < sizeof w->head)
        memcpy(w->head + w->stored_bytes, w->piece,
               MIN((size_t)n, sizeof w->head - w->stored_bytes));
    w->stored_bytes += (uint64_t)n;
    return w->sink(w->arg, w->piece, (size_t)n, err);
}

static int end(struct crypt_writer *w, bool whole, struct err *err)
{
    char words[AGE_WORDS_BYTES];
    age_end(&w->age, words);
    if (*words)
        return err_set(err, ERR_DENIED, "age cannot encrypt: %s", words);
    return whole ? 0 : err_set(err, ERR_TEMPORARY, "age ended before it had encrypted all bytes");
}

int crypt_writer_put(void *writer, const void *p, size_t n, struct err *err)
{
    struct crypt_writer *w = writer;
    w->plain_bytes += n;
    for (size_t done = 0; done < n && !w->ended;) {
        struct pollfd ready = {.fd = w->age.socket, .events = POLLIN | POLLOUT};
        if (poll(&ready, 1, -1) < 0 && errno != EINTR)
            return err_errno(err, errno, "cannot wait for age");
        if (ready.revents & ~POLLOUT)
            TRY(receive(w, err));
        ssize_t sent =
            send(ready.fd, (const char *)p + done, n - done, MSG_DONTWAIT | MSG_NOSIGNAL);
        done += sent > 0 ? (size_t)sent : 0;
    }
    return w->ended ? end(w, false, err) : 0;
}

int crypt_writer_finish(struct crypt_writer *w, struct err *err)
{
    if (!w->ended)
        shutdown(w->age.socket, SHUT_WR);
    while (!w->ended)
        TRY(receive(w, err));
    int64_t bytes =
        crypt_plain_bytes(w->head, MIN(w->stored_bytes, sizeof w->head), w->stored_bytes);
    return end(w, bytes == (int64_t)w->plain_bytes, err);
}

void crypt_writer_close(struct crypt_writer *w)
{
    char words[AGE_WORDS_BYTES];
    if (w)
        age_end(&w->age, words);
    free(w);
}

int crypt_sink_fd(void *fd, const void *p, size_t n, struct err *err)
{
    for (size_t done = 0; done < n;) {
        ssize_t k = write(*(int *)fd, (const char *)p + done, n - done);
        if (k == 0 || (k < 0 && errno != EINTR))
            return err_errno(err, k ? errno : ENOSPC, "cannot write");
        done += k > 0 ? (size_t)k : 0;
    }
    return 0;
}

static int discard(void *arg, const void *p, size_t n, struct err *err)
{
    (void)arg, (void)p, (void)n, (void)err;
    return 0;
}

int crypt_keys_check(const struct crypt_keys *k, struct err *err)
{
    struct crypt_keys one = {.count = 1};
    for (unsigned i = 0; i < k->count; i++) {
        struct crypt_writer *w = NULL;
        memcpy(one.path[0], k->path[i], CRYPT_PATH_BYTES);
        one.id = i == 0 ? k->id : 0;
        if (!one.id)
            TRY(crypt_key_id(one.path[0], &one.id, err));
        int rc = crypt_writer_open(&one, discard, NULL, &w, err);
        if (!w)
            return rc;
        rc = crypt_writer_finish(w, err);
        crypt_writer_close(w);
        if (rc == ERR_TEMPORARY) /* no fault of the key */
            return rc;
        if (rc < 0)
            return err_wrap(err, "%s must be a key without a passphrase, from `age-keygen -o FILE`",
                            k->path[i]);
    }
    return 0;
}
