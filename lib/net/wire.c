/* Sockets, without knowing what travels on them. */
#include <errno.h>
#include <linux/sockios.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#include "lib/base/host.h"
#include "lib/base/proxy.h"
#include "lib/net/rdma_stream.h"
#include "lib/net/wire.h"

#define LOCAL_BUFFER (1 << 20)
/* A connection on which nothing comes in is asked for a sign of life. The other machine answers by
 * itself, whatever its process does. So an end that only receives notices that the connection is
 * dead, and firewalls do not forget an idle one. Together WIRE_KEEP_TEXT. */
#define KEEP_IDLE_S 5
#define KEEP_EVERY_S 5
#define KEEP_TRIES 3

static int parse_local(const char *path, struct address *out, struct err *err)
{
    if (path[0] != '/' || strlen(path) >= sizeof out->path)
        return err_set(err, ERR_USAGE,
                       "unix:%s: the path of a socket starts with / and is shorter than %zu bytes",
                       path, sizeof out->path);
    *out = (struct address){.local = true};
    memcpy(out->path, path, strlen(path) + 1);
    return 0;
}

static int parse_name(const char *text, const char *slash, struct address *out, struct err *err)
{
    size_t size = strlen(slash + 1);
    if (!server_name_ok(slash + 1, size))
        return err_set(err, ERR_USAGE,
                       "tls:%s: the part after the slash is not a server name; use at most %d "
                       "lowercase letters, digits, dashes and dots",
                       text, SERVER_NAME_MAX);
    memcpy(out->name, slash + 1, size + 1);
    return 0;
}

/* HOST:PORT, [HOST]:PORT; behind it /NAME */
static int parse_host(const char *text, struct address *out, struct err *err)
{
    const char *slash = strchr(text, '/'), *behind = slash ? slash : text + strlen(text),
               *colon = memrchr(text, ':', (size_t)(behind - text)), *from = text;
    size_t host = colon ? (size_t)(colon - text) : 0;
    struct address a = {.local = false};
    char *end = NULL;
    unsigned long port = colon ? strtoul(colon + 1, &end, 10) : 0;
    bool bad = !colon || end == colon + 1 || end != behind || port > 65535;
    if (!bad && host >= 2 && text[0] == '[' && text[host - 1] == ']') {
        from++;
        host -= 2;
    }
    if (bad || host == 0 || host >= sizeof a.host)
        return err_set(err, ERR_USAGE,
                       "tls:%s: not an address; write tls:HOST:PORT or tls:HOST:PORT/NAME", text);
    if (slash)
        TRY(parse_name(text, slash, &a, err));
    memcpy(a.host, from, host);
    snprintf(a.port, sizeof a.port, "%lu", port);
    *out = a;
    return 0;
}

int address_parse(const char *text, struct address *out, struct err *err)
{
    if (strncmp(text, "unix:", 5) == 0)
        return parse_local(text + 5, out, err);
    if (strncmp(text, "tls:" PROXY_MARK, 4 + strlen(PROXY_MARK)) == 0) {
        TRY(parse_host(text + 4 + strlen(PROXY_MARK), out, err));
        out->proxied = true;
        return 0;
    }
    if (strncmp(text, "tls:", 4) == 0)
        return parse_host(text + 4, out, err);
    return err_set(err, ERR_USAGE, "'%s' is not an address; write tls:HOST:PORT or unix:/path",
                   text);
}

static struct sockaddr_storage local_name(const char *path, socklen_t *size)
{
    struct sockaddr_storage s = {0};
    struct sockaddr_un *u = (struct sockaddr_un *)&s;
    u->sun_family = AF_UNIX;
    memcpy(u->sun_path, path, strlen(path) + 1);
    *size = sizeof *u;
    return s;
}

static int lookup(const struct address *a, int flags, struct sockaddr_storage *out, socklen_t *size)
{
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM, .ai_flags = flags}, *list = NULL;
    int rc = getaddrinfo(a->host, a->port, &hints, &list);
    if (rc == 0) {
        memset(out, 0, sizeof *out);
        memcpy(out, list->ai_addr, list->ai_addrlen);
        *size = list->ai_addrlen;
        freeaddrinfo(list);
    }
    return rc;
}

bool address_numeric(const struct address *a, struct sockaddr_storage *out, socklen_t *size)
{
    if (a->local) {
        *out = local_name(a->path, size);
        return true;
    }
    return lookup(a, AI_NUMERICHOST | AI_NUMERICSERV, out, size) == 0;
}

static void set(int fd, int level, int option, int value)
{
    setsockopt(fd, level, option, &value, sizeof value);
}

static void tune(int fd, bool local)
{
    if (local) {
        set(fd, SOL_SOCKET, SO_SNDBUF, LOCAL_BUFFER);
        set(fd, SOL_SOCKET, SO_RCVBUF, LOCAL_BUFFER);
        return;
    }
    set(fd, IPPROTO_TCP, TCP_NODELAY, 1);
    set(fd, SOL_SOCKET, SO_KEEPALIVE, 1);
    set(fd, IPPROTO_TCP, TCP_KEEPIDLE, KEEP_IDLE_S);
    set(fd, IPPROTO_TCP, TCP_KEEPINTVL, KEEP_EVERY_S);
    set(fd, IPPROTO_TCP, TCP_KEEPCNT, KEEP_TRIES);
    /* bbr, where it is the default, paces the loopback to a crawl (wire_tune_distance takes it for
     * long ways); where cubic is missing the default stays. */
    setsockopt(fd, IPPROTO_TCP, TCP_CONGESTION, "cubic", 5);
}

/* ---- listen ---- */
static int make_local_room(const char *path, int type, struct err *err)
{
    struct stat st;
    socklen_t size;
    if (lstat(path, &st) != 0)
        return 0;
    if (!S_ISSOCK(st.st_mode))
        return err_set(err, ERR_CONFLICT, "%s exists and is not a socket; move it away", path);
    struct sockaddr_storage to = local_name(path, &size);
    int fd = socket(AF_UNIX, type | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (fd < 0)
        return err_errno(err, errno, "cannot create a socket");
    bool dead = connect(fd, (struct sockaddr *)&to, size) != 0 && errno == ECONNREFUSED;
    close(fd);
    if (!dead)
        return err_set(err, ERR_CONFLICT, "another process listens on %s; stop it first", path);
    return unlink(path) == 0 || errno == ENOENT
               ? 0
               : err_errno(err, errno, "cannot remove the stale socket %s", path);
}

struct place {
    struct sockaddr_storage at;
    socklen_t size;
};
#define PLACES_MAX 8

/* One socket for both families, whatever the system's default is. */
static unsigned everywhere(const char *port, struct place out[PLACES_MAX])
{
    uint16_t number = htons((uint16_t)strtoul(port, NULL, 10));
    out[0] = out[1] = (struct place){0};
    *(struct sockaddr_in6 *)&out[0].at =
        (struct sockaddr_in6){.sin6_family = AF_INET6, .sin6_port = number};
    out[0].size = sizeof(struct sockaddr_in6);
    /* a host without IPv6 */
    *(struct sockaddr_in *)&out[1].at =
        (struct sockaddr_in){.sin_family = AF_INET, .sin_port = number};
    out[1].size = sizeof(struct sockaddr_in);
    return 2;
}

static bool is_loopback(const struct sockaddr *a)
{
    if (a->sa_family == AF_INET)
        return ntohl(((const struct sockaddr_in *)(const void *)a)->sin_addr.s_addr) >> 24 == 127;
    return a->sa_family == AF_INET6 &&
           IN6_IS_ADDR_LOOPBACK(&((const struct sockaddr_in6 *)(const void *)a)->sin6_addr);
}

/* Where to bind, best first. A host's own name often leads to 127.0.1.1 (Debian's /etc/hosts),
 * which no other host reaches, or to an address of each family of which callers may try either:
 * then it means every address of this host. */
static int find_places(const struct address *a, struct place out[PLACES_MAX], unsigned *count,
                       struct err *err)
{
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM, .ai_flags = AI_PASSIVE}, *list = NULL;
    unsigned n = 0, loopback = 0;
    if (address_numeric(a, &out[0].at, &out[0].size) && !host_is_everywhere(a->host)) {
        *count = 1;
        return 0;
    }
    /* the host is what others were told, and its name may be known to them only */
    bool chosen = strcmp(a->port, "0") == 0;
    int rc = host_is_everywhere(a->host) ? 0 : getaddrinfo(a->host, a->port, &hints, &list);
    if (rc != 0 && !chosen)
        return err_set(
            err, ERR_USAGE,
            "cannot listen on %s:%s, because this host cannot resolve the name (%s). Listen on "
            "0.0.0.0:%s, and set %s:%s as the address that other machines connect to",
            a->host, a->port, gai_strerror(rc), a->port, a->host, a->port);
    for (const struct addrinfo *i = list; i && n < PLACES_MAX; i = i->ai_next, n++) {
        out[n] = (struct place){.size = i->ai_addrlen};
        memcpy(&out[n].at, i->ai_addr, i->ai_addrlen);
        loopback += is_loopback(i->ai_addr);
    }
    if (list)
        freeaddrinfo(list);
    bool one = n == 1 && !loopback;
    *count = one || (n && host_is_localhost(a->host)) ? n : everywhere(a->port, out);
    return 0;
}

/* 0 or an errno value; *fd -1 then. */
static int bind_at(const struct place *p, int type, int *fd)
{
    int why;
    *fd = socket(p->at.ss_family, type | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (*fd < 0)
        return errno;
    if (p->at.ss_family != AF_UNIX)
        set(*fd, SOL_SOCKET, SO_REUSEADDR, 1);
    if (p->at.ss_family == AF_INET6)
        set(*fd, IPPROTO_IPV6, IPV6_V6ONLY, 0);
    if (bind(*fd, (const struct sockaddr *)&p->at, p->size) == 0)
        return 0;
    why = errno;
    close(*fd);
    *fd = -1;
    return why;
}

static bool not_here(int why)
{
    return why == EADDRNOTAVAIL || why == EAFNOSUPPORT;
}

static int bind_and_listen(const struct address *a, int type, int *fd, struct err *err)
{
    struct place place[PLACES_MAX];
    char where[ADDRESS_BYTES];
    unsigned count = 1;
    int why = EADDRNOTAVAIL;
    if (a->local)
        place[0].at = local_name(a->path, &place[0].size);
    else
        TRY(find_places(a, place, &count, err));
    for (unsigned i = 0; i < count && not_here(why); i++)
        why = bind_at(&place[i], type, fd);
    /* A free port is our own choice, and its host what others were told: a router may translate it
     * to one of ours. */
    if (not_here(why) && strcmp(a->port, "0") == 0) {
        count = everywhere(a->port, place);
        for (unsigned i = 0; i < count && not_here(why); i++)
            why = bind_at(&place[i], type, fd);
    }
    if (a->local)
        snprintf(where, sizeof where, "%s", a->path);
    else
        host_join("", a->host, a->port, where, sizeof where);
    if (why == EADDRINUSE)
        return err_set(err, ERR_CONFLICT, "another process listens on %s; choose another port",
                       where);
    if (not_here(why) && !a->local)
        return err_set(err, ERR_USAGE,
                       "cannot listen on %s, which is not an address of this host. Listen on "
                       "0.0.0.0:%s, and set %s as the address that other machines connect to",
                       where, a->port, where);
    if (why != 0)
        return err_errno(err, why, "cannot listen on %s", where);
    if ((a->local && chmod(a->path, 0600) != 0) || listen(*fd, SOMAXCONN) != 0) {
        why = errno;
        close(*fd);
        return err_errno(
            err, why, a->local ? "cannot set the permissions of %s" : "cannot listen on %s", where);
    }
    return 0;
}

static int real_address(int fd, const struct address *a, char *out, size_t out_size,
                        struct err *err)
{
    struct sockaddr_storage at;
    socklen_t size = sizeof at;
    char port[8];
    if (a->local) {
        snprintf(out, out_size, "unix:%s", a->path);
        return 0;
    }
    if (getsockname(fd, (struct sockaddr *)&at, &size) != 0)
        return err_errno(err, errno, "cannot find the port of %s", a->host);
    getnameinfo((struct sockaddr *)&at, size, NULL, 0, port, sizeof port, NI_NUMERICSERV);
    return host_join("tls:", a->host, port, out, out_size)
               ? 0
               : err_set(err, ERR_USAGE, "the address %s is too long", a->host);
}

int wire_listen(const struct address *a, int type, int *fd, char *out, size_t out_size,
                struct err *err)
{
    int s = -1;
    if (a->local)
        TRY(make_local_room(a->path, type, err));
    TRY(bind_and_listen(a, type, &s, err));
    int rc = real_address(s, a, out, out_size, err);
    if (rc < 0)
        close(s);
    else
        *fd = s;
    return rc;
}

/* ---- connect, accept ---- */
/* An IPv4 caller of a socket for both families has an address like ::ffff:10.0.0.1. */
static void plain_family(struct sockaddr_storage *at, socklen_t *size)
{
    struct sockaddr_in6 six;
    struct sockaddr_in four = {.sin_family = AF_INET};
    memcpy(&six, at, sizeof six);
    if (at->ss_family != AF_INET6 || !IN6_IS_ADDR_V4MAPPED(&six.sin6_addr))
        return;
    four.sin_port = six.sin6_port;
    memcpy(&four.sin_addr, six.sin6_addr.s6_addr + 12, sizeof four.sin_addr);
    memcpy(at, &four, sizeof four);
    *size = sizeof four;
}

void wire_own_host(const struct wire *w, char *out, size_t size)
{
    struct sockaddr_storage at;
    socklen_t length = sizeof at;
    bool known =
        getsockname(w->fd, (struct sockaddr *)&at, &length) == 0 && at.ss_family != AF_UNIX;
    if (known)
        plain_family(&at, &length);
    if (!known || getnameinfo((struct sockaddr *)&at, length, out, (socklen_t)size, NULL, 0,
                              NI_NUMERICHOST) != 0)
        out[0] = '\0';
}

int wire_connect(const struct sockaddr_storage *to, socklen_t size, int type, unsigned segment,
                 int *fd)
{
    int s = socket(to->ss_family, type | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (s < 0)
        return -errno;
    tune(s, to->ss_family == AF_UNIX);
    if (segment) /* before the connection opens it holds for both directions */
        set(s, IPPROTO_TCP, TCP_MAXSEG, (int)segment);
    if (connect(s, (const struct sockaddr *)to, size) != 0 && errno != EINPROGRESS) {
        int why = errno;
        close(s);
        return -why;
    }
    *fd = s;
    return 0;
}

int wire_accept(int listening, bool local, int *fd)
{
    int s = accept4(listening, NULL, NULL, SOCK_CLOEXEC | SOCK_NONBLOCK);
    if (s < 0)
        return -errno;
    tune(s, local);
    *fd = s;
    return 0;
}

int wire_check_user(int fd, struct err *err)
{
    struct ucred peer = {0};
    socklen_t size = sizeof peer;
    if (getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &peer, &size) != 0)
        return err_errno(err, errno, "cannot find the user of the peer");
    if (peer.uid == geteuid() || peer.uid == 0)
        return 0;
    return err_set(err, ERR_DENIED,
                   "the peer process belongs to user %u, this process belongs to user %u",
                   (unsigned)peer.uid, (unsigned)geteuid());
}

/* ---- descriptors ---- */
union one_descriptor {
    struct cmsghdr head;
    char bytes[CMSG_SPACE(sizeof(int))];
};

static struct msghdr packet(struct iovec *byte, union one_descriptor *control)
{
    memset(control, 0, sizeof *control);
    /* room for one only */
    return (struct msghdr){.msg_iov = byte,
                           .msg_iovlen = 1,
                           .msg_control = control,
                           .msg_controllen = CMSG_LEN(sizeof(int))};
}

static ssize_t send_with_file(int over, struct iovec bytes, int fd)
{
    union one_descriptor control;
    struct msghdr m = packet(&bytes, &control);
    struct cmsghdr *c = CMSG_FIRSTHDR(&m);
    c->cmsg_level = SOL_SOCKET;
    c->cmsg_type = SCM_RIGHTS;
    c->cmsg_len = CMSG_LEN(sizeof fd);
    memcpy(CMSG_DATA(c), &fd, sizeof fd);
    return sendmsg(over, &m, MSG_NOSIGNAL | MSG_DONTWAIT);
}

static ssize_t recv_with_file(int over, struct iovec bytes, int *fd)
{
    union one_descriptor control;
    struct msghdr m = packet(&bytes, &control);
    ssize_t n = recvmsg(over, &m, MSG_CMSG_CLOEXEC | MSG_DONTWAIT);
    const struct cmsghdr *c = n > 0 ? CMSG_FIRSTHDR(&m) : NULL;
    *fd = -1;
    if (c && c->cmsg_level == SOL_SOCKET && c->cmsg_type == SCM_RIGHTS &&
        c->cmsg_len == CMSG_LEN(sizeof *fd))
        memcpy(fd, CMSG_DATA(c), sizeof *fd);
    return n;
}

int wire_pass(int over, int fd)
{
    char mark = 'c';
    return send_with_file(over, (struct iovec){&mark, 1}, fd) < 0 ? -errno : 0;
}

int wire_take(int over, int *fd)
{
    char mark;
    ssize_t n = recv_with_file(over, (struct iovec){&mark, 1}, fd);
    return n > 0 ? 0 : n < 0 ? -errno : -EPIPE;
}

/* ---- bytes ---- */
static ssize_t socket_recv(struct wire *w, void *p, size_t n, struct err *err)
{
    ssize_t got = w->takes_file ? recv_with_file(w->fd, (struct iovec){p, n}, &w->file_in)
                                : recv(w->fd, p, n, 0);
    if (w->takes_file && w->file_in >= 0) {
        w->takes_file = false;
        w->has_file = true;
    }
    if (got > 0) {
        w->received += (uint64_t)got;
        return got;
    }
    if (got < 0 && (errno == EAGAIN || errno == EINTR))
        return 0;
    if (got == 0)
        return err_set(err, ERR_TEMPORARY, "the peer closed the connection");
    w->timed_out = w->timed_out || errno == ETIMEDOUT;
    return err_set(err, ERR_TEMPORARY, "connection lost: %s", strerror(errno));
}

static ssize_t socket_send(struct wire *w, const struct iovec *v, unsigned count, struct err *err)
{
    /* the kernel only reads it */
    struct msghdr m = {.msg_iov = (struct iovec *)(uintptr_t)v, .msg_iovlen = count};
    ssize_t put = w->passes_file ? send_with_file(w->fd, v[0], w->file_out) : -1;
    /* If the system refuses the descriptor, the bytes go alone. */
    w->passes_file = w->passes_file && put < 0 && (errno == EAGAIN || errno == EINTR);
    if (put < 0 && !w->passes_file)
        put = sendmsg(w->fd, &m, MSG_NOSIGNAL);
    if (put >= 0) {
        w->sent += (uint64_t)put;
        return put;
    }
    if (errno == EAGAIN || errno == EINTR || errno == ENOBUFS)
        return 0;
    w->timed_out = w->timed_out || errno == ETIMEDOUT;
    return err_set(err, ERR_TEMPORARY, "connection lost: %s", strerror(errno));
}

static int stream_error(const struct wire *w, struct err *err)
{
    const char *why = rdma_failure(w->rdma);
    return why ? err_set(err, ERR_TEMPORARY, "RDMA connection lost: %s", why) : 0;
}

ssize_t wire_recv(struct wire *w, void *p, size_t n, struct err *err)
{
    if (!w->rdma)
        return socket_recv(w, p, n, err);
    if (!rdma_readable(w->rdma, w->received)) {
        struct err end = ERR_INIT;
        ssize_t got = socket_recv(w, p, n, &end);
        w->rdma_lost = got == 0 && rdma_failure(w->rdma);
        if (got >= 0)
            return got > 0 ? got : stream_error(w, err);
        rdma_finish(w->rdma);
        if (!rdma_readable(w->rdma, w->received))
            return *err = end, got;
    }
    size_t got = rdma_read(w->rdma, w->received, p, n);
    w->received += got;
    return (ssize_t)got;
}

ssize_t wire_send(struct wire *w, const struct iovec *v, unsigned count, struct err *err)
{
    if (!w->sends_rdma)
        return socket_send(w, v, count, err);
    size_t put = rdma_write(w->rdma, w->sent, v->iov_base, v->iov_len);
    w->sent += put;
    TRY(stream_error(w, err));
    return (ssize_t)put;
}

bool wire_pending(const struct wire *w)
{
    return w->rdma && (rdma_readable(w->rdma, w->received) || rdma_failure(w->rdma));
}

bool wire_rdma_sending(const struct wire *w)
{
    return w->rdma && rdma_counts(w->rdma).unconfirmed > 0 && !rdma_failure(w->rdma);
}

void wire_shutdown(const struct wire *w)
{
    if (!wire_rdma_sending(w))
        shutdown(w->fd, SHUT_WR);
}

size_t wire_unconfirmed(const struct wire *w)
{
    int bytes = 0;
    bool known = w->fd >= 0 && ioctl(w->fd, SIOCOUTQ, &bytes) == 0 && bytes > 0;
    return (known ? (size_t)bytes : 0) + (w->rdma ? rdma_counts(w->rdma).unconfirmed : 0);
}

bool wire_in_flight(const struct wire *w, uint64_t *confirmed)
{
    struct tcp_info info = {0};
    socklen_t size = sizeof info;
    *confirmed = w->sent - wire_unconfirmed(w);
    if (wire_rdma_sending(w))
        return true;
    return getsockopt(w->fd, IPPROTO_TCP, TCP_INFO, &info, &size) == 0 && info.tcpi_unacked > 0;
}

unsigned wire_segment(const struct wire *w)
{
    int bytes = 0;
    socklen_t size = sizeof bytes;
    return getsockopt(w->fd, IPPROTO_TCP, TCP_MAXSEG, &bytes, &size) == 0 && bytes > 0
               ? (unsigned)bytes
               : 0;
}

#define LONG_WAY_US 5000

void wire_tune_distance(const struct wire *w)
{
    struct tcp_info info = {0};
    socklen_t size = sizeof info;
    if (getsockopt(w->fd, IPPROTO_TCP, TCP_INFO, &info, &size) == 0 && info.tcpi_rtt >= LONG_WAY_US)
        /* where it is missing, or not allowed to this user, cubic stays */
        setsockopt(w->fd, IPPROTO_TCP, TCP_CONGESTION, "bbr", 3);
}

void wire_reset_on_close(const struct wire *w)
{
    const struct linger at_once = {.l_onoff = 1, .l_linger = 0};
    setsockopt(w->fd, SOL_SOCKET, SO_LINGER, &at_once, sizeof at_once);
}
