/* Hands the bytes of a connection on to another address, and the answers back. TLS stays between
 * the two ends, so this process needs no key. */
#include <errno.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/net/passage.h"
#include "lib/net/wire.h"

#define PIECE_BYTES 65536
#define DIAL_MS 10000
#define CLOSE_MS 3000   /* one end has closed: how long the other may be silent */
#define SILENT_MS 30000 /* a node that is gone without a word */
#define THREADS_MAX (SITES_LIMIT * RANKS_LIMIT)
#define STACK_BYTES ((size_t)512 << 10)

/* ---- sockets ---- */
int forward_resolve(const char *host_port, bool listens, struct addrinfo **out, struct err *err)
{
    char host[ADDRESS_BYTES], *port;
    snprintf(host, sizeof host, "%s", host_port);
    port = strrchr(host, ':');
    if (!port)
        return err_set(err, ERR_USAGE, "'%s' is not of the form HOST:PORT", host_port);
    *port++ = '\0';
    char *name = host[0] == '[' ? host + 1 : host;
    name[strcspn(name, "]")] = '\0';
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM, .ai_flags = listens ? AI_PASSIVE : 0};
    int rc = getaddrinfo(*name ? name : NULL, port, &hints, out);
    return rc == 0 ? 0 : err_set(err, ERR_TEMPORARY, "%s: %s", host_port, gai_strerror(rc));
}

/* Sets a leg's TCP options. A link's own choice of congestion control ends at this host, so each
 * leg makes its own. */
static void tune(int fd)
{
    int one = 1, idle = 10, every = 5, silent = SILENT_MS;
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
    setsockopt(fd, SOL_SOCKET, SO_KEEPALIVE, &one, sizeof one);
    setsockopt(fd, IPPROTO_TCP, TCP_KEEPIDLE, &idle, sizeof idle);
    setsockopt(fd, IPPROTO_TCP, TCP_KEEPINTVL, &every, sizeof every);
    setsockopt(fd, IPPROTO_TCP, TCP_USER_TIMEOUT, &silent, sizeof silent);
    wire_tune_distance(&(struct wire){.fd = fd});
}

static int dial_one(const struct addrinfo *a)
{
    int fd = socket(a->ai_family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0), why = 0;
    socklen_t size = sizeof why;
    struct pollfd p = {.fd = fd, .events = POLLOUT};
    bool up = fd >= 0 && (connect(fd, a->ai_addr, a->ai_addrlen) == 0 ||
                          (errno == EINPROGRESS && poll(&p, 1, DIAL_MS) == 1 &&
                           getsockopt(fd, SOL_SOCKET, SO_ERROR, &why, &size) == 0 && why == 0));
    if (!up && fd >= 0)
        close(fd);
    return up ? fd : -1;
}

static int dial(const char *target)
{
    struct addrinfo *found = NULL;
    struct err none = ERR_INIT;
    int fd = -1;
    if (!*target || forward_resolve(target, false, &found, &none) < 0)
        return -1;
    for (struct addrinfo *a = found; a && fd < 0; a = a->ai_next)
        fd = dial_one(a);
    freeaddrinfo(found);
    return fd;
}

/* ---- bytes ---- */
struct way {
    int from, to;
    size_t at, end;
    bool over;
    char piece[PIECE_BYTES];
};

/* Moves one piece in one direction. False: the connection is broken. */
static bool move(struct way *w)
{
    if (w->at == w->end && !w->over) {
        ssize_t n = read(w->from, w->piece, sizeof w->piece);
        if (n < 0)
            return errno == EAGAIN || errno == EINTR;
        w->at = 0;
        w->end = (size_t)n;
        w->over = n == 0;
        if (w->over)
            return shutdown(w->to, SHUT_WR) == 0;
    }
    if (w->at < w->end) {
        ssize_t n = send(w->to, w->piece + w->at, w->end - w->at, MSG_NOSIGNAL);
        if (n < 0)
            return errno == EAGAIN || errno == EINTR;
        w->at += (size_t)n;
    }
    return true;
}

/* Relays both ways. It reads only what it can hand on, so a slow end slows the other too. */
static void pass_on(int a, int b)
{
    struct way *w = calloc(2, sizeof *w);
    if (!w)
        return;
    w[0].from = w[1].to = a;
    w[0].to = w[1].from = b;
    for (bool whole = true; whole && !(w[0].over && w[1].over);) {
        struct pollfd p[2] = {{.fd = a}, {.fd = b}};
        for (unsigned i = 0; i < 2; i++) {
            bool full = w[i].at < w[i].end;
            p[i].events = (short)(p[i].events | (!full && !w[i].over ? POLLIN : 0));
            p[1 - i].events = (short)(p[1 - i].events | (full ? POLLOUT : 0));
        }
        /* The run closes a connection that does not say who it is. Its caller may keep it open for
         * ever, and would keep a thread. */
        int ready = poll(p, 2, w[0].over || w[1].over ? CLOSE_MS : -1);
        if (ready == 0 || (ready < 0 && errno != EINTR))
            break;
        for (unsigned i = 0; i < 2 && whole; i++)
            whole = !(p[i].revents & POLLERR) && move(&w[i]);
    }
    free(w);
}

void forward_connection(int fd, const char *host_port)
{
    int onward = dial(host_port);
    if (onward < 0)
        return;
    tune(onward);
    tune(fd);
    pass_on(fd, onward);
    close(onward);
}

/* ---- from a front door ---- */
struct forward {
    struct passage *passage;
    char target[ADDRESS_BYTES];
};

struct caller {
    int fd;
    char target[ADDRESS_BYTES];
};

static atomic_uint threads;

static void *serve(void *arg)
{
    struct caller *c = arg;
    forward_connection(c->fd, c->target);
    close(c->fd);
    free(c);
    atomic_fetch_sub(&threads, 1);
    return NULL;
}

static bool start_thread(struct caller *c)
{
    pthread_t thread;
    pthread_attr_t how;
    sigset_t all, before;
    if (pthread_attr_init(&how) != 0)
        return false;
    pthread_attr_setdetachstate(&how, PTHREAD_CREATE_DETACHED);
    pthread_attr_setstacksize(&how, STACK_BYTES);
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    int rc = pthread_create(&thread, &how, serve, c);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    pthread_attr_destroy(&how);
    return rc == 0;
}

/* Starts a thread for a caller, if there is room. One that is refused dials again. */
static void on_caller(void *arg, int fd)
{
    const struct forward *f = arg;
    struct caller *c = malloc(sizeof *c);
    bool room = atomic_fetch_add(&threads, 1) < THREADS_MAX;
    if (c) {
        c->fd = fd;
        memcpy(c->target, f->target, sizeof c->target);
    }
    if (c && room && start_thread(c))
        return;
    atomic_fetch_sub(&threads, 1);
    free(c);
    close(fd);
}

int forward_open(struct loop *l, const struct door_place *place, struct forward **out,
                 struct err *err)
{
    struct forward *f = calloc(1, sizeof *f);
    if (!f)
        return err_set(err, ERR_NO_MEMORY, "no memory to forward connections");
    int rc = passage_open(l, place, on_caller, f, &f->passage, err);
    if (rc < 0)
        free(f);
    else
        *out = f;
    return rc;
}

void forward_to(struct forward *f, const char *host_port)
{
    snprintf(f->target, sizeof f->target, "%s", host_port);
}

void forward_close(struct forward *f)
{
    if (f)
        passage_close(f->passage);
    free(f);
}
