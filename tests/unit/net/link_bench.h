/* Two ends of a link in one loop, over local sockets and TLS, and what they do. */
#ifndef VIADUCT_TESTS_UNIT_NET_LINK_BENCH_H
#define VIADUCT_TESTS_UNIT_NET_LINK_BENCH_H

#include <netinet/in.h>
#include <sys/un.h>

#include "lib/net/frame.h"
#include "tests/unit/unit.h"

#define LIMIT_MS 60000 /* sanitizers on a shared machine */
#define BIG ((size_t)3 << 20)

/* ---- a bench: one loop, two folders of certificates, the two ends ---- */
struct bench;

struct side {
    struct bench *b;
    struct link *link;
    unsigned opened, messages, closed;
    struct msg_hello peer;
    struct err why;
    unsigned mirror; /* answers every message with its payload */
    unsigned expect; /* closes after so many */
};

struct bench {
    struct loop *loop;
    char dir[64], tls[96], strange[96];
    struct identity *worker, *ps, *foreign;
    struct listener *listener;
    struct side dialer, server; /* server: the last accepted link */
    const uint8_t *pattern;
    bool timed_out;
};

static inline struct msg_hello hello_of(enum role role, const char *job)
{
    return hello_from((struct process_id){.role = (uint8_t)role, .index = 1}, job);
}

static inline void on_limit(void *arg)
{
    struct bench *b = arg;
    b->timed_out = true;
    loop_stop(b->loop);
}

static inline void run(struct bench *b)
{
    struct timer *limit = timer_start(b->loop, LIMIT_MS, 0, on_limit, b);
    loop_run(b->loop);
    assert_false(b->timed_out);
    timer_stop(limit);
}

/* Made once for all tests, because it is slow under sanitizers. */
static inline const uint8_t *random_pattern(void)
{
    static uint32_t words[(BIG + 8192) / 4];
    static struct test_random r = {.seed = 7};
    for (size_t i = r.at; i < ARRAY_LEN(words); i++)
        words[i] = test_u32(&r);
    return (const uint8_t *)words;
}

static inline int set_up(void **state)
{
    struct bench *b = calloc(1, sizeof *b);
    struct err e = ERR_INIT;
    snprintf(b->dir, sizeof b->dir, "/tmp/viaduct-link-XXXXXX");
    assert_non_null(mkdtemp(b->dir));
    snprintf(b->tls, sizeof b->tls, "%s/tls", b->dir);
    snprintf(b->strange, sizeof b->strange, "%s/strange", b->dir);
    assert_ok(loop_new(&b->loop, &e));
    assert_ok(identity_make_ca(b->tls, "job-a", &e));
    assert_ok(identity_issue(b->tls, "job-a", "here", ROLE_WORKER, &e));
    assert_ok(identity_issue(b->tls, "job-a", "here", ROLE_PS, &e));
    assert_ok(identity_load(b->tls, "here", ROLE_WORKER, &b->worker, &e));
    assert_ok(identity_load(b->tls, "here", ROLE_PS, &b->ps, &e));
    assert_ok(identity_make_ca(b->strange, "job-a", &e));
    assert_ok(identity_issue(b->strange, "job-a", "here", ROLE_WORKER, &e));
    assert_ok(identity_load(b->strange, "here", ROLE_WORKER, &b->foreign, &e));
    b->dialer.b = b->server.b = b;
    b->pattern = random_pattern();
    *state = b;
    return 0;
}

static inline int tear_down(void **state)
{
    struct bench *b = *state;
    char command[128];
    loop_free(b->loop);
    identity_free(b->worker);
    identity_free(b->ps);
    identity_free(b->foreign);
    snprintf(command, sizeof command, "rm -rf '%s'", b->dir);
    assert_int_equal(system(command), 0);
    free(b);
    return 0;
}

/* ---- what the ends do ---- */
static inline void both_closed(struct bench *b)
{
    if (b->dialer.closed && (b->server.closed || !b->server.link))
        loop_stop(b->loop);
}

static inline void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct side *s = arg;
    s->opened++;
    s->link = link;
    s->peer = *peer;
    assert_memory_equal(link_peer(link), peer, sizeof *peer);
    assert_string_equal(link_peer_site(link), link_is_tls(link) ? "here" : "");
}

static inline void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct side *s = arg;
    struct err e = ERR_INIT;
    s->closed++;
    s->why = *why;
    link_close(link); /* both are harmless here */
    struct msg_status m = {0};
    assert_ok(link_send(link, MSG_STATUS, 0, &m, NULL, 0, &e));
    s->link = NULL;
    both_closed(s->b);
}

static inline size_t size_of_message(unsigned i)
{
    static const size_t sizes[] = {0, 1, 15, 16, 17, 4096, 65535, 262144, 1000001, BIG, 3, 100000};
    return sizes[i % ARRAY_LEN(sizes)];
}

/* Message i: what = i, payload: pattern from i on, in three pieces. */
static inline void send_numbered(struct side *s, struct link *link, unsigned i)
{
    struct err e = ERR_INIT;
    struct msg_status m = {.what = (uint8_t)i};
    size_t n = size_of_message(i), third = n / 3;
    const uint8_t *from = s->b->pattern + i % 4096;
    struct bytes pieces[] = {
        {from, third}, {from + third, third}, {from + 2 * third, n - 2 * third}};
    assert_ok(link_send(link, MSG_STATUS, i, &m, pieces, 3, &e));
}

static inline void on_message(void *arg, struct link *link, enum msg_type type, void *msg,
                              const uint8_t *payload, size_t size)
{
    struct side *s = arg;
    const struct msg_status *m = msg;
    unsigned i = s->messages++;
    assert_int_equal(type, MSG_STATUS);
    assert_int_equal(m->what, (uint8_t)i);
    assert_int_equal(size, size_of_message(i));
    assert_int_equal((uintptr_t)payload % 16, 0);
    assert_memory_equal(payload, s->b->pattern + i % 4096, size);
    if (s->mirror)
        send_numbered(s, link, i);
    if (s->expect && s->messages == s->expect)
        link_close(link);
}

static const struct link_ops bench_ops = {on_opened, on_message, on_closed};

/* The server adopts the link, as an owner does after opened(). */
static inline void server_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct bench *b = arg;
    link_set_arg(link, &bench_ops, &b->server);
    on_opened(&b->server, link, peer);
}

static inline void server_closed(void *arg, struct link *link, const struct err *why)
{
    struct bench *b = arg;
    on_closed(&b->server, link, why);
}

static const struct link_ops server_ops = {server_opened, on_message, server_closed};

static inline void listen_as(struct bench *b, bool tls, const struct identity *identity,
                             enum role role, const char *job)
{
    struct err e = ERR_INIT;
    char address[ADDRESS_LIMIT];
    struct msg_hello h = hello_of(role, job);
    snprintf(address, sizeof address, tls ? "tls:127.0.0.1:0" : "unix:%s/s", b->dir);
    assert_ok(net_listen(b->loop, address, identity, &h, &server_ops, b, &b->listener, &e));
}

static inline void dial_as(struct bench *b, const struct identity *identity,
                           const struct msg_hello *h)
{
    struct err e = ERR_INIT;
    assert_ok(net_dial(b->loop, listener_address(b->listener), identity, h, &bench_ops, &b->dialer,
                       &b->dialer.link, &e));
}

/* ---- messages ---- */
static inline void exchange(struct bench *b, bool tls)
{
    const unsigned count = 60;
    listen_as(b, tls, tls ? b->ps : NULL, ROLE_PS, "job-a");
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    dial_as(b, tls ? b->worker : NULL, &h);
    b->server.mirror = 1;
    b->dialer.expect = count;
    for (unsigned i = 0; i < count; i++) /* before it is even connected */
        send_numbered(&b->dialer, b->dialer.link, i);
    run(b);
    assert_int_equal(b->dialer.opened, 1);
    assert_int_equal(b->server.opened, 1);
    assert_int_equal(b->dialer.messages, count);
    assert_int_equal(b->server.messages, count);
    assert_int_equal(b->dialer.closed, 1);
    assert_int_equal(b->server.closed, 1);
    assert_int_equal(b->dialer.why.code, 0);
    assert_int_equal(b->server.why.code, ERR_TEMPORARY);
    assert_non_null(strstr(b->server.why.text, "from worker 0/1"));
    assert_int_equal(b->dialer.peer.who.role, ROLE_PS);
    assert_int_equal(b->server.peer.who.role, ROLE_WORKER);
}

/* ---- refusals ---- */
static inline void expect_refused(struct bench *b, int dialer, int server)
{
    run(b);
    assert_int_equal(b->dialer.closed, 1);
    assert_int_equal(b->dialer.opened, 0);
    assert_int_equal(b->server.opened, 0);
    if (b->dialer.why.code != dialer)
        fail_msg("dialer: %s", b->dialer.why.text);
    if (b->server.why.code != server)
        fail_msg("server: %s", b->server.why.text);
    fprintf(stderr, "# dialer: %s\n# server: %s\n", b->dialer.why.text, b->server.why.text);
}

/* Stops only when both have told. */
static inline void refused(struct bench *b, bool tls, const struct identity *dialer,
                           const struct identity *server, const struct msg_hello *h)
{
    static int both;
    listen_as(b, tls, server, ROLE_PS, "job-a");
    b->server.link = (struct link *)&both; /* so that both_closed waits */
    dial_as(b, dialer, h);
    expect_refused(b, ERR_DENIED, ERR_DENIED);
}

/* ---- raw bytes ---- */
static inline int raw_local(struct bench *b)
{
    struct sockaddr_un at = {.sun_family = AF_UNIX};
    snprintf(at.sun_path, sizeof at.sun_path, "%s/s", b->dir);
    int fd = socket(AF_UNIX, SOCK_STREAM, 0);
    assert_int_equal(connect(fd, (struct sockaddr *)&at, sizeof at), 0);
    return fd;
}

static inline size_t raw_frame(uint8_t *out, enum msg_type type, const void *msg, uint64_t sequence,
                               const char *payload)
{
    struct frame_head h = {.version = FRAME_VERSION,
                           .type = (uint16_t)type,
                           .job_hash = xxh64_of("job-a", 5, 0),
                           .sequence = sequence};
    uint8_t body[1024];
    struct writer w = writer_over(body, sizeof body);
    assert_true(msg_encode(type, msg, &w));
    h.body_size = (uint32_t)w.pos;
    h.payload_size = (uint32_t)strlen(payload);
    memcpy(out + FRAME_HEAD_BYTES, body, w.pos);
    memcpy(out + FRAME_HEAD_BYTES + frame_padded(w.pos), payload, h.payload_size);
    frame_finish(&h, out);
    return frame_total(&h);
}

/* ---- deaths ---- */
struct death {
    struct bench *b;
    pid_t pid;
    int code, signo;
    unsigned calls;
};

static inline void on_death(void *arg, pid_t pid, int code, int signo)
{
    struct death *d = arg;
    d->pid = pid;
    d->code = code;
    d->signo = signo;
    d->calls++;
    if (!d->b->server.link)
        loop_stop(d->b->loop);
}

#endif
