/* Links: messages both ways, addresses, the end of a link, the death of a peer. The speed is
 * printed, not asserted. */
#include <netinet/in.h>
#include <signal.h>
#include <sys/socket.h>
#include <sys/stat.h>

#include "tests/unit/net/link_bench.h"

/* With a port that this process holds, and on which it does not listen. */
static const char *closed_address(const char *host)
{
    static char text[64];
    static struct sockaddr_in6 held; /* the port lies where it does for IPv4 */
    socklen_t size = sizeof held;
    if (!held.sin6_port) {
        int fd = socket(held.sin6_family = AF_INET6, SOCK_STREAM | SOCK_CLOEXEC, 0);
        if (fd < 0)
            fd = socket(held.sin6_family = AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
        assert_int_equal(bind(fd, (struct sockaddr *)&held, size), 0);
        assert_int_equal(getsockname(fd, (struct sockaddr *)&held, &size), 0);
    }
    snprintf(text, sizeof text, "tls:%s:%u", host, ntohs(held.sin6_port));
    return text;
}

/* ---- messages ---- */
static void messages_local(void **state)
{
    exchange(*state, false);
}

static void messages_tls(void **state)
{
    exchange(*state, true);
}

static void opened_then_leave(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct side *s = arg;
    on_opened(arg, link, peer);
    for (unsigned i = 0; i < 12; i++)
        send_numbered(s, link, i);
    link_close(link);
    send_numbered(s, link, 0); /* swallowed */
    assert_int_equal(s->closed, 0);
}

/* What was queued before link_close arrives. */
static void farewell(struct bench *b, bool tls)
{
    static const struct link_ops ops = {opened_then_leave, on_message, on_closed};
    struct err e = ERR_INIT;
    listen_as(b, tls, tls ? b->ps : NULL, ROLE_PS, "job-a");
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    assert_ok(net_dial(b->loop, listener_address(b->listener), tls ? b->worker : NULL, &h, &ops,
                       &b->dialer, &b->dialer.link, &e));
    run(b);
    assert_int_equal(b->server.messages, 12);
    assert_int_equal(b->dialer.why.code, 0);
    assert_int_equal(b->server.why.code, ERR_TEMPORARY);
}

static void farewell_local(void **state)
{
    farewell(*state, false);
}

static void farewell_tls(void **state)
{
    farewell(*state, true);
}

static void queue_is_bounded(void **state)
{
    struct bench *b = *state;
    struct err e = ERR_INIT;
    struct msg_status m = {0};
    listen_as(b, false, NULL, ROLE_PS, "job-a");
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    dial_as(b, NULL, &h);
    size_t size = (size_t)48 << 20;
    uint8_t *p = calloc(1, (size_t)FRAME_PAYLOAD_MAX + 1);
    int rc = 0;
    unsigned sent = 0;
    for (; rc == 0 && sent < 10; sent++)
        rc = link_send(b->dialer.link, MSG_STATUS, 0, &m, &(struct bytes){p, size}, 1, &e);
    assert_int_equal(rc, ERR_TEMPORARY);
    assert_int_equal(sent, 6);
    link_limit_queue(b->dialer.link, 7 * size); /* its owner expects more */
    assert_int_equal(link_send(b->dialer.link, MSG_STATUS, 0, &m, &(struct bytes){p, size}, 1, &e),
                     0);
    link_limit_queue(b->dialer.link, size); /* or less than waits already */
    assert_int_equal(link_send(b->dialer.link, MSG_STATUS, 0, &m, NULL, 0, &e), ERR_TEMPORARY);
    assert_int_equal(link_send(b->dialer.link, MSG_STATUS, 0, &m,
                               &(struct bytes){p, (size_t)FRAME_PAYLOAD_MAX + 1}, 1, &e),
                     ERR_FAILED);
    free(p);
}

/* Sends only while less than a MiB waits, and again whenever it is told that the queue has
 * drained. */
#define KEPT ((size_t)1 << 20)

static struct {
    unsigned next, calls;
    size_t most;
} feed;

static void feed_link(void *arg, struct link *link)
{
    struct side *s = arg;
    while (feed.next < 60 && link_queued(link) < KEPT)
        send_numbered(s, link, feed.next++);
    feed.most = link_queued(link) > feed.most ? link_queued(link) : feed.most;
}

static void on_drained(void *arg, struct link *link)
{
    feed.calls++;
    assert_true(link_queued(link) < KEPT / 2);
    feed_link(arg, link);
}

static void opened_then_feed(void *arg, struct link *link, const struct msg_hello *peer)
{
    on_opened(arg, link, peer);
    link_on_drain(link, KEPT / 2, on_drained);
    feed_link(arg, link);
}

static void a_sender_is_told_when_its_queue_drains(void **state)
{
    struct bench *b = *state;
    static const struct link_ops ops = {opened_then_feed, on_message, on_closed};
    struct err e = ERR_INIT;
    memset(&feed, 0, sizeof feed);
    listen_as(b, true, b->ps, ROLE_PS, "job-a");
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    assert_ok(net_dial(b->loop, listener_address(b->listener), b->worker, &h, &ops, &b->dialer,
                       &b->dialer.link, &e));
    b->server.expect = 60;
    run(b);
    assert_int_equal(b->server.messages, 60);
    assert_true(feed.calls > 0);
    assert_true(feed.most < KEPT + BIG + 4096);
}

static void dial_and_close_at_once(void **state)
{
    struct bench *b = *state;
    listen_as(b, true, b->ps, ROLE_PS, "job-a");
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    dial_as(b, b->worker, &h);
    link_close(b->dialer.link);
    link_close(b->dialer.link);
    assert_int_equal(b->dialer.closed, 0);
    run(b);
    assert_int_equal(b->dialer.closed, 1);
    assert_int_equal(b->dialer.opened, 0);
    assert_int_equal(b->dialer.why.code, 0);
}

/* loop_free with links in every state; the sanitizer sees what is left behind. */
static void free_while_open(void **state)
{
    struct bench *b = *state;
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    struct err e = ERR_INIT;
    struct link *extra;
    listen_as(b, true, b->ps, ROLE_PS, "job-a");
    dial_as(b, b->worker, &h);
    for (unsigned ms = 0; ms < LIMIT_MS && !(b->dialer.opened && b->server.opened); ms += 20) {
        timer_start(b->loop, 20, 0, (void (*)(void *))loop_stop, b->loop);
        run(b);
    }
    assert_int_equal(b->dialer.opened, 1);
    send_numbered(&b->dialer, b->dialer.link, 9);
    assert_ok(net_dial(b->loop, listener_address(b->listener), b->worker, &h, &bench_ops,
                       &b->dialer, &extra, &e));
    assert_ok(net_dial(b->loop, closed_address("localhost"), b->worker, &h, &bench_ops, &b->dialer,
                       &extra, &e));
    assert_int_equal(b->dialer.closed, 0);
}

static void expect_unreachable(struct bench *b, const char *address)
{
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    struct err e = ERR_INIT;
    struct link *link;
    b->dialer.closed = 0;
    assert_ok(net_dial(b->loop, address, b->worker, &h, &bench_ops, &b->dialer, &link, &e));
    assert_int_equal(b->dialer.closed, 0);
    run(b);
    assert_int_equal(b->dialer.closed, 1);
    assert_int_equal(b->dialer.opened, 0);
    if (b->dialer.why.code != ERR_TEMPORARY || !strstr(b->dialer.why.text, address))
        fail_msg("%s: %d %s", address, b->dialer.why.code, b->dialer.why.text);
}

static void unreachable_addresses(void **state)
{
    struct bench *b = *state;
    struct err e = ERR_INIT;
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    struct link *link;
    char path[128];
    expect_unreachable(b, closed_address("127.0.0.1"));
    expect_unreachable(b, closed_address("[::1]"));
    expect_unreachable(b, closed_address("localhost"));
    snprintf(path, sizeof path, "unix:%s/none", b->dir);
    expect_unreachable(b, path);
    static const char *const bad[] = {"tcp:1",          "tls:",   "tls:host",      "tls:host:",
                                      "tls:host:70000", "tls::1", "unix:relative", "unix:"};
    for (unsigned i = 0; i < ARRAY_LEN(bad); i++)
        assert_int_equal(
            net_dial(b->loop, bad[i], b->worker, &h, &bench_ops, &b->dialer, &link, &e), ERR_USAGE);
    assert_int_equal(
        net_dial(b->loop, "tls:127.0.0.1:1", NULL, &h, &bench_ops, &b->dialer, &link, &e),
        ERR_USAGE);
}

static void local_path_is_replaced_when_stale(void **state)
{
    struct bench *b = *state;
    struct err e = ERR_INIT;
    struct msg_hello h = hello_of(ROLE_PS, "job-a");
    struct sockaddr_un at = {.sun_family = AF_UNIX};
    char address[ADDRESS_LIMIT];
    struct listener *second;
    snprintf(at.sun_path, sizeof at.sun_path, "%s/s", b->dir);
    snprintf(address, sizeof address, "unix:%s", at.sun_path);
    int fd = socket(AF_UNIX, SOCK_STREAM, 0);
    assert_int_equal(bind(fd, (struct sockaddr *)&at, sizeof at), 0);
    close(fd);
    listen_as(b, false, NULL, ROLE_PS, "job-a");
    assert_int_equal(net_listen(b->loop, address, NULL, &h, &server_ops, b, &second, &e),
                     ERR_CONFLICT);
    struct stat st;
    assert_int_equal(stat(at.sun_path, &st), 0);
    assert_int_equal(st.st_mode & 0777, 0600);
    listener_close(b->listener);
    assert_int_equal(stat(at.sun_path, &st), -1);
}

static void is_there_again(void *arg)
{
    struct bench *b = arg;
    char path[160];
    snprintf(path, sizeof path, "%s/s", b->dir);
    if (access(path, F_OK) == 0)
        loop_stop(b->loop);
}

/* A cleaner of /tmp takes the socket, or its folder too: callers find it again. */
static void local_path_is_made_again_when_removed(void **state)
{
    struct bench *b = *state;
    char path[160];
    listen_as(b, false, NULL, ROLE_PS, "job-a");
    snprintf(path, sizeof path, "%s/s", b->dir);
    assert_int_equal(unlink(path), 0);
    struct timer *look = timer_start(b->loop, 10, 10, is_there_again, b);
    loop_run(b->loop);
    timer_stop(look);
    struct stat st;
    assert_int_equal(stat(path, &st), 0);
    assert_int_equal(st.st_mode & 0777, 0600);
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    dial_as(b, NULL, &h);
    b->server.mirror = 1;
    b->dialer.expect = 1;
    send_numbered(&b->dialer, b->dialer.link, 0);
    run(b);
    assert_int_equal(b->dialer.messages, 1);
    listener_close(b->listener);
    assert_int_equal(stat(path, &st), -1);
}

/* 0.0.0.0 is every address, of both families. */
static void listens_at_both_families(void **state)
{
    struct bench *b = *state;
    struct err e = ERR_INIT;
    struct msg_hello h = hello_of(ROLE_PS, "job-a"), caller = hello_of(ROLE_WORKER, "job-a");
    static const char *const from[] = {"127.0.0.1", "[::1]"};
    int six = socket(AF_INET6, SOCK_STREAM, 0);
    struct sockaddr_in6 at = {.sin6_family = AF_INET6, .sin6_addr = IN6ADDR_LOOPBACK_INIT};
    bool has_six = six >= 0 && bind(six, (struct sockaddr *)&at, sizeof at) == 0;
    close(six);
    for (unsigned i = 0; i < 1u + has_six; i++) {
        char address[ADDRESS_LIMIT];
        b->dialer = (struct side){.b = b};
        b->server = (struct side){.b = b, .mirror = 1};
        assert_ok(
            net_listen(b->loop, "tls:0.0.0.0:0", b->ps, &h, &server_ops, b, &b->listener, &e));
        snprintf(address, sizeof address, "tls:%s%s", from[i],
                 strrchr(listener_address(b->listener), ':'));
        b->dialer.expect = 1;
        assert_ok(net_dial(b->loop, address, b->worker, &caller, &bench_ops, &b->dialer,
                           &b->dialer.link, &e));
        send_numbered(&b->dialer, b->dialer.link, 0);
        run(b);
        assert_int_equal(b->dialer.messages, 1);
        listener_close(b->listener);
    }
}

static void opened_then_flood(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct bench *b = arg;
    server_opened(arg, link, peer);
    for (unsigned i = 0; i < 10; i++)
        send_numbered(&b->server, link, 9);
    link_close(link);
}

/* The other end never reads: closing does not wait for ever. */
static void close_on_a_stuck_reader(void **state)
{
    static const struct link_ops ops = {opened_then_flood, on_message, server_closed};
    struct bench *b = *state;
    struct err e = ERR_INIT;
    struct msg_hello h = hello_of(ROLE_PS, "job-a"), w = hello_of(ROLE_WORKER, "job-a");
    char address[ADDRESS_LIMIT];
    uint8_t f[1024];
    snprintf(address, sizeof address, "unix:%s/s", b->dir);
    assert_ok(net_listen(b->loop, address, NULL, &h, &ops, b, &b->listener, &e));
    int fd = raw_local(b);
    size_t n = raw_frame(f, MSG_HELLO, &w, 0, "");
    assert_int_equal(write(fd, f, n), n);
    b->dialer.closed = 1;
    uint64_t start = clock_now_ms();
    run(b);
    assert_int_equal(b->server.why.code, 0);
    assert_in_range(clock_now_ms() - start, 1900, 30000);
    close(fd);
}

static void large_message(void *arg, struct link *link, enum msg_type type, void *msg,
                          const uint8_t *payload, size_t size)
{
    struct side *s = arg;
    (void)type;
    (void)msg;
    assert_int_equal(size, FRAME_PAYLOAD_MAX);
    assert_int_equal(payload[0], 1);
    assert_int_equal(payload[size - 1], 2);
    s->messages++;
    link_close(link);
}

static void largest(void **state)
{
    static const struct link_ops ops = {on_opened, large_message, on_closed};
    struct bench *b = *state;
    struct err e = ERR_INIT;
    struct msg_hello h = hello_of(ROLE_PS, "job-a"), w = hello_of(ROLE_WORKER, "job-a");
    uint8_t *p = calloc(1, FRAME_PAYLOAD_MAX);
    p[0] = 1;
    p[FRAME_PAYLOAD_MAX - 1] = 2;
    assert_ok(
        net_listen(b->loop, "tls:127.0.0.1:0", b->ps, &h, &ops, &b->server, &b->listener, &e));
    dial_as(b, b->worker, &w);
    assert_ok(link_send(b->dialer.link, MSG_STATUS, 0, &(struct msg_status){0},
                        &(struct bytes){p, FRAME_PAYLOAD_MAX}, 1, &e));
    free(p);
    run(b);
    assert_int_equal(b->server.messages, 1);
    assert_int_equal(b->server.why.code, 0);
}

/* ---- deaths ---- */
static void peer_process(struct bench *b, bool tls)
{
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    struct loop *l;
    struct link *link;
    struct err e = ERR_INIT;
    struct bench own = *b;
    if (loop_new(&l, &e) < 0)
        _exit(1);
    own.loop = l;
    own.dialer.b = own.server.b = &own;
    if (net_dial(l, listener_address(b->listener), tls ? b->worker : NULL, &h, &bench_ops,
                 &own.dialer, &link, &e) < 0)
        _exit(1);
    for (unsigned i = 0; i < 10; i++)
        send_numbered(&own.dialer, link, i);
    loop_run(l);
    _exit(0);
}

static void kill_opened(void *arg)
{
    struct death *d = arg;
    if (d->b->server.messages == 10)
        kill(d->pid, SIGKILL);
}

static void killed_peer(struct bench *b, bool tls)
{
    struct err e = ERR_INIT;
    struct process_watch *w;
    listen_as(b, tls, tls ? b->ps : NULL, ROLE_PS, "job-a");
    pid_t pid = fork();
    if (pid == 0)
        peer_process(b, tls);
    struct death d = {.b = b, .pid = pid};
    b->dialer.closed = 1;
    assert_ok(process_watch(b->loop, pid, on_death, &d, &w, &e));
    struct timer *t = timer_start(b->loop, 10, 10, kill_opened, &d);
    run(b);
    if (!d.calls)
        run(b);
    timer_stop(t);
    assert_int_equal(b->server.opened, 1);
    assert_int_equal(b->server.messages, 10);
    assert_int_equal(b->server.closed, 1);
    assert_int_equal(b->server.why.code, ERR_TEMPORARY);
    assert_int_equal(d.calls, 1);
    assert_int_equal(d.signo, SIGKILL);
    assert_int_equal(d.code, -1);
}

static void killed_peer_local(void **state)
{
    killed_peer(*state, false);
}

static void killed_peer_tls(void **state)
{
    killed_peer(*state, true);
}

/* ---- large messages, four in flight ---- */
#define RACE_BYTES ((size_t)1 << 20)
#define RACE_COUNT 30u

static void race_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct side *s = arg;
    on_opened(arg, link, peer);
    struct err e = ERR_INIT;
    for (unsigned i = 0; i < 4; i++)
        assert_ok(link_send(link, MSG_STATUS, 0, &(struct msg_status){0},
                            &(struct bytes){s->b->pattern, RACE_BYTES}, 1, &e));
}

static void race_dialer(void *arg, struct link *link, enum msg_type type, void *msg,
                        const uint8_t *payload, size_t size)
{
    struct side *s = arg;
    struct err e = ERR_INIT;
    (void)type;
    (void)msg;
    (void)payload;
    (void)size;
    if (++s->messages == RACE_COUNT)
        link_close(link);
    else
        assert_ok(link_send(link, MSG_STATUS, 0, &(struct msg_status){0},
                            &(struct bytes){s->b->pattern, RACE_BYTES}, 1, &e));
}

static void race_server(void *arg, struct link *link, enum msg_type type, void *msg,
                        const uint8_t *payload, size_t size)
{
    struct err e = ERR_INIT;
    (void)arg;
    (void)payload;
    (void)size;
    assert_ok(link_send(link, type, 0, msg, NULL, 0, &e));
}

static void race(struct bench *b, bool tls)
{
    static const struct link_ops dialer = {race_opened, race_dialer, on_closed},
                                 server = {on_opened, race_server, on_closed};
    struct err e = ERR_INIT;
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a"), s = hello_of(ROLE_PS, "job-a");
    char address[ADDRESS_LIMIT];
    snprintf(address, sizeof address, tls ? "tls:localhost:0" : "unix:%s/s", b->dir);
    assert_ok(net_listen(b->loop, address, tls ? b->ps : NULL, &s, &server, &b->server,
                         &b->listener, &e));
    assert_ok(net_dial(b->loop, listener_address(b->listener), tls ? b->worker : NULL, &h, &dialer,
                       &b->dialer, &b->dialer.link, &e));
    run(b);
    assert_int_equal(b->dialer.messages, RACE_COUNT);
}

static void pipelined_local(void **state)
{
    race(*state, false);
}

static void pipelined_tls(void **state)
{
    race(*state, true);
}

#define T(f) cmocka_unit_test_setup_teardown(f, set_up, tear_down)
int main(void)
{
    const struct CMUnitTest tests[] = {
        T(messages_local),
        T(messages_tls),
        T(farewell_local),
        T(farewell_tls),
        T(queue_is_bounded),
        T(a_sender_is_told_when_its_queue_drains),
        T(dial_and_close_at_once),
        T(free_while_open),
        T(local_path_is_made_again_when_removed),
        T(listens_at_both_families),
        T(unreachable_addresses),
        T(local_path_is_replaced_when_stale),
        T(close_on_a_stuck_reader),
        T(largest),
        T(killed_peer_local),
        T(killed_peer_tls),
        T(pipelined_local),
        T(pipelined_tls),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
