/* `viaduct relay RUN`: on a host that outsiders reach, such as a cluster's login node, a port that
 * leads to the front door of a run on whichever node Slurm has started it. Bytes pass as they are:
 * TLS is between the run and who dials, so this host needs no key. */
#include <errno.h>
#include <limits.h>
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

#include "base/base.h"
#include "cli/cli.h"
#include "run/run.h"
#include "coordinator/coordinator.h"

#define LISTENERS_MAX 4
/* a thread each; a site that joins has a few dozen connections */
#define CALLERS_MAX 512
#define PIECE_BYTES 65536
#define DIAL_MS 10000
#define LOOK_MS 1000
#define CLOSE_MS 3000   /* one end has closed: how long the other may be silent */
#define SILENT_MS 30000 /* a node that is gone without a word */

struct relay {
    char dir[PATH_MAX], port[8];
    char target[ADDRESS_BYTES]; /* HOST:PORT where the run is now; empty: nowhere */
    pthread_mutex_t lock;       /* of target */
    atomic_uint callers;
    struct job *job;
    int listener[LISTENERS_MAX];
    unsigned listeners;
    char told[1200]; /* the newest line about the run */
};

struct caller {
    struct relay *relay;
    int fd;
};

/* ---- sockets ---- */
/* "HOST:PORT" or "[ADDRESS]:PORT"; an empty host is every address of this one. */
static int resolve(const char *host_port, bool listens, struct addrinfo **out, struct err *err)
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

static int listen_at(struct relay *r, const char *host_port, struct err *err)
{
    struct addrinfo *found;
    int one = 1, why = 0;
    TRY(resolve(host_port, true, &found, err));
    for (struct addrinfo *a = found; a && r->listeners < LISTENERS_MAX; a = a->ai_next) {
        int fd = socket(a->ai_family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
        bool ready = fd >= 0 && setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &one, sizeof one) == 0 &&
                     (a->ai_family != AF_INET6 ||
                      setsockopt(fd, IPPROTO_IPV6, IPV6_V6ONLY, &one, sizeof one) == 0) &&
                     bind(fd, a->ai_addr, a->ai_addrlen) == 0 && listen(fd, 128) == 0;
        if (ready) {
            r->listener[r->listeners++] = fd;
            continue;
        }
        why = errno;
        if (fd >= 0)
            close(fd);
    }
    freeaddrinfo(found);
    return r->listeners ? 0 : err_errno(err, why, "cannot listen on port %s", r->port);
}

static void notice_silence(int fd)
{
    int one = 1, idle = 10, every = 5, silent = SILENT_MS;
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
    setsockopt(fd, SOL_SOCKET, SO_KEEPALIVE, &one, sizeof one);
    setsockopt(fd, IPPROTO_TCP, TCP_KEEPIDLE, &idle, sizeof idle);
    setsockopt(fd, IPPROTO_TCP, TCP_KEEPINTVL, &every, sizeof every);
    setsockopt(fd, IPPROTO_TCP, TCP_USER_TIMEOUT, &silent, sizeof silent);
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
    struct addrinfo *found;
    struct err none = ERR_INIT;
    int fd = -1;
    if (!*target || resolve(target, false, &found, &none) < 0)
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

/* false: the connection is broken. */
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

/* Reads only what it can hand on: who is slow is slow for the other end too. */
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
            p[i].events |= (short)(!full && !w[i].over ? POLLIN : 0);
            p[1 - i].events |= (short)(full ? POLLOUT : 0);
        }
        /* The run closes a connection that does not say who it is. Its caller may keep it open for
         * ever, and would keep one of CALLERS_MAX places. */
        int ready = poll(p, 2, w[0].over || w[1].over ? CLOSE_MS : -1);
        if (ready == 0 || (ready < 0 && errno != EINTR))
            break;
        for (unsigned i = 0; i < 2 && whole; i++)
            whole = !(p[i].revents & POLLERR) && move(&w[i]);
    }
    free(w);
}

static void *serve(void *arg)
{
    struct caller *c = arg;
    struct relay *r = c->relay;
    char target[ADDRESS_BYTES];
    pthread_mutex_lock(&r->lock);
    snprintf(target, sizeof target, "%s", r->target);
    pthread_mutex_unlock(&r->lock);
    int fd = dial(target);
    if (fd >= 0) {
        notice_silence(fd);
        notice_silence(c->fd);
        pass_on(c->fd, fd);
        close(fd);
    }
    close(c->fd);
    free(c);
    atomic_fetch_sub(&r->callers, 1);
    return NULL;
}

static void accept_one(struct relay *r, int listener)
{
    pthread_t thread;
    int fd = accept4(listener, NULL, NULL, SOCK_CLOEXEC | SOCK_NONBLOCK);
    struct caller *c = fd >= 0 ? malloc(sizeof *c) : NULL;
    bool room = atomic_fetch_add(&r->callers, 1) < CALLERS_MAX;
    if (c)
        *c = (struct caller){r, fd};
    if (c && room && pthread_create(&thread, NULL, serve, c) == 0) {
        pthread_detach(thread);
        return;
    }
    atomic_fetch_sub(&r->callers, 1);
    free(c);
    if (fd >= 0)
        close(fd);
}

/* ---- the run ---- */
static void say(struct relay *r, const char *line)
{
    if (strcmp(line, r->told) == 0)
        return;
    snprintf(r->told, sizeof r->told, "%s", line);
    fprintf(stderr, "%s\n", line);
}

/* "tls:HOST:PORT/NAME", first line of what the coordinator tells. */
static void find_target(const char *dir, char out[ADDRESS_BYTES])
{
    char path[PATH_MAX + 32];
    void *bytes = NULL;
    size_t size = 0;
    struct err none = ERR_INIT;
    out[0] = '\0';
    snprintf(path, sizeof path, "%s/state/coordinator.addr", dir);
    if (fs_read_file(&fs_real, path, 4096, &bytes, &size, &none) == 0 &&
        strncmp(bytes, "tls:", 4) == 0)
        snprintf(out, ADDRESS_BYTES, "%.*s", (int)strcspn((char *)bytes + 4, "/\n"),
                 (char *)bytes + 4);
    free(bytes);
}

/* What the machines that join are told, once the run has made their tokens. */
static void say_who_joins(const struct relay *r)
{
    for (unsigned i = 0; i < r->job->spec.site_count; i++)
        if (r->job->spec.sites[i].via == VIA_JOIN)
            fprintf(stderr,
                    "site %s joins with: viaduct join --token FILE   (FILE: a copy of "
                    "%s/state/tokens/%s.token)\n",
                    r->job->spec.sites[i].name, r->dir, r->job->spec.sites[i].name);
}

/* false: the run is over for good. */
static bool look(struct relay *r)
{
    char status[32], target[ADDRESS_BYTES], line[1200];
    char second[PATH_MAX];
    const char *dir = recovery_follow(r->dir, second);
    rundirs_status(dir, status, sizeof status);
    find_target(dir, target);
    bool runs = strcmp(status, "running") == 0 && *target, was = r->target[0] != '\0';
    if (strcmp(status, "completed") == 0 &&
        (dir == second || !job_starts_recovery(&r->job->spec))) {
        say(r, "the run is completed");
        return false;
    }
    pthread_mutex_lock(&r->lock);
    snprintf(r->target, sizeof r->target, "%s", runs ? target : "");
    pthread_mutex_unlock(&r->lock);
    if (runs)
        snprintf(line, sizeof line, "port %s forwards to the run at %s", r->port, target);
    else
        snprintf(
            line, sizeof line,
            strcmp(status, "failed") == 0
                ? "the run has failed (viaduct status shows the reason); waiting for its next start"
            : *status ? "the run has stopped; waiting for its next start"
                      : "waiting for the run to start; see squeue --me");
    say(r, line);
    if (runs && !was && dir != second && strstr(r->told, target))
        say_who_joins(r);
    return true;
}

/* The spec as it was submitted, until the run has its own. */
static int load(struct relay *r, struct err *err)
{
    static const char *const names[] = {"spec.yaml", "slurm/job.yaml"};
    char path[PATH_MAX + 32];
    int rc = ERR_NOT_FOUND;
    for (unsigned i = 0; i < ARRAY_LEN(names) && rc < 0; i++) {
        snprintf(path, sizeof path, "%s/%s", r->dir, names[i]);
        if (access(path, R_OK) == 0)
            rc = job_load(r->job, path, NULL, 0, false, err);
    }
    if (rc == ERR_NOT_FOUND)
        return err_set(err, ERR_NOT_FOUND,
                       "%s is not a run directory, and no run was submitted with it; submit one: "
                       "viaduct submit SPEC --dir %s",
                       r->dir, r->dir);
    TRY(rc);
    if (!r->job->spec.coordinator_door)
        return err_set(err, ERR_USAGE,
                       "a relay forwards to the gateway of a run, and this run has none; set "
                       "coordinator: {door: SITE} in the spec, and door_address at that site");
    if (!r->job->spec.address)
        return err_set(
            err, ERR_USAGE,
            "a relay is only for machines that join, and no site of this run has `via: join`");
    snprintf(r->port, sizeof r->port, "%s", strrchr(r->job->spec.address, ':') + 1);
    return 0;
}

static int relay(struct relay *r, const struct args *a, struct err *err)
{
    char everywhere[16];
    TRY(load(r, err));
    snprintf(everywhere, sizeof everywhere, ":%s", r->port);
    const char *at = args_value(a, "--listen") ? args_value(a, "--listen") : everywhere;
    TRY(listen_at(r, at, err));
    snprintf(r->port, sizeof r->port, "%s", strrchr(at, ':') + 1);
    for (uint64_t next = 0;;) {
        struct pollfd p[LISTENERS_MAX];
        for (unsigned i = 0; i < r->listeners; i++)
            p[i] = (struct pollfd){.fd = r->listener[i], .events = POLLIN};
        if (clock_now_ms() >= next) {
            if (!look(r))
                return 0;
            next = clock_now_ms() + LOOK_MS;
        }
        if (poll(p, r->listeners, LOOK_MS) <= 0)
            continue;
        for (unsigned i = 0; i < r->listeners; i++)
            if (p[i].revents)
                accept_one(r, r->listener[i]);
    }
}

int verb_relay(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    struct relay *r = calloc(1, sizeof *r);
    CHECK(r != NULL);
    r->job = calloc(1, sizeof *r->job);
    CHECK(r->job != NULL);
    pthread_mutex_init(&r->lock, NULL);
    int rc = args_parse(&a, argc, argv, &err);
    if (rc == 0 && (a.positional_count != 1 || a.override_count))
        rc = args_usage(&a, &err);
    if (rc == 0) {
        snprintf(r->dir, sizeof r->dir, "%s", a.positional[0]);
        rc = relay(r, &a, &err);
    }
    if (rc < 0)
        err_print("relay", &err);
    if (r->listeners == 0) { /* else there may be callers, which end with this process */
        free(r->job);
        free(r);
    }
    return rc < 0 ? err_exit_code(rc) : 0;
}
