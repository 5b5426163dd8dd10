/* What a link refuses: another job, version, authority or role, damaged frames, silence. */
#include <sys/stat.h>
#include <sys/wait.h>

#include "tests/unit/net/link_bench.h"

static void loop_turn(struct bench *b)
{
    timer_start(b->loop, 1, 0, (void (*)(void *))loop_stop, b->loop);
    loop_run(b->loop);
}

static void wrong_job(void **state)
{
    struct msg_hello h = hello_of(ROLE_WORKER, "job-b");
    refused(*state, false, NULL, NULL, &h);
}

static void wrong_version(void **state)
{
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    h.version_min = h.version_max = 9;
    refused(*state, false, NULL, NULL, &h);
}

static void an_older_release_is_named(void **state)
{
    struct bench *b = *state;
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    strcpy(h.build, "0.1.0");
    h.version_min = h.version_max = 3;
    refused(b, true, b->worker, b->ps, &h);
    assert_non_null(strstr(b->dialer.why.text, "upgrade the libviaduct of a rank at site here,"));
}

static void a_newer_release_is_told_from_an_older_one_by_number(void **state)
{
    struct bench *b = *state;
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    strcpy(h.build, "0.100.0");
    refused(b, false, NULL, NULL, &h);
    assert_non_null(strstr(b->server.why.text, "upgrade this site,"));
}

static void wrong_authority_of_dialer(void **state)
{
    struct bench *b = *state;
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    refused(b, true, b->foreign, b->ps, &h);
}

static void wrong_authority_of_server(void **state)
{
    struct bench *b = *state;
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    refused(b, true, b->worker, b->foreign, &h);
}

static void copy_file(const char *from_dir, const char *to_dir, const char *name)
{
    char path[160];
    struct err e = ERR_INIT;
    void *bytes;
    size_t n;
    snprintf(path, sizeof path, "%s/%s", from_dir, name);
    assert_ok(fs_read_file(&fs_real, path, 100000, &bytes, &n, &e));
    snprintf(path, sizeof path, "%s/%s", to_dir, name);
    assert_ok(fs_write_file(&fs_real, path, bytes, n, &e));
    free(bytes);
}

/* The dialing end trusts the server, whose refusal comes when its own handshake is over. */
static void server_alone_refuses(void **state)
{
    struct bench *b = *state;
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    struct err e = ERR_INIT;
    struct identity *mixed;
    copy_file(b->tls, b->strange, "ca.pem");
    assert_ok(identity_load(b->strange, "here", ROLE_WORKER, &mixed, &e));
    refused(b, true, mixed, b->ps, &h);
    assert_non_null(strstr(b->dialer.why.text, "rejected the certificate of this process"));
    assert_non_null(strstr(b->server.why.text, "certificate of the peer is invalid"));
    identity_free(mixed);
}

static void lie_about_role(void **state)
{
    struct bench *b = *state;
    struct msg_hello h = hello_of(ROLE_COORDINATOR, "job-a");
    refused(b, true, b->worker, b->ps, &h);
    assert_non_null(strstr(b->server.why.text, "certificate is for worker"));
    assert_non_null(strstr(b->dialer.why.text, "certificate is for worker"));
}

static void lie_about_role_of_server(void **state)
{
    struct bench *b = *state;
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    listen_as(b, true, b->worker, ROLE_COORDINATOR, "job-a");
    dial_as(b, b->worker, &h);
    run(b);
    assert_int_equal(b->dialer.opened, 0);
    assert_int_equal(b->dialer.why.code, ERR_DENIED);
}

/* Who scrapes metrics has a role that no HELLO can carry, who shows them a certificate of a host:
 * neither is a process of the run. */
static void a_viewer_is_no_process(void **state)
{
    struct bench *b = *state;
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    struct err e = ERR_INIT;
    struct identity *viewer;
    assert_ok(identity_issue(b->tls, "job-a", "scraper", ROLE_VIEWER, &e));
    assert_ok(identity_load(b->tls, "scraper", ROLE_VIEWER, &viewer, &e));
    refused(b, true, viewer, b->ps, &h);
    assert_non_null(strstr(b->server.why.text, "certificate is for viewer"));
    identity_free(viewer);
}

static void a_web_server_is_no_process(void **state)
{
    struct bench *b = *state;
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    struct err e = ERR_INIT;
    struct identity *web;
    assert_ok(identity_issue_web(b->tls, "127.0.0.1", &e));
    assert_ok(identity_load_web(b->tls, &web, &e));
    listen_as(b, true, web, ROLE_PS, "job-a");
    dial_as(b, b->worker, &h);
    run(b);
    assert_int_equal(b->dialer.opened, 0);
    assert_int_equal(b->dialer.why.code, ERR_DENIED);
    assert_int_equal(identity_issue_web(b->tls, "a,DNS:b", &e), ERR_USAGE);
    identity_free(web);
}

/* The certificate is of job-a; both say job-b. */
static void lie_about_job(void **state)
{
    struct bench *b = *state;
    struct msg_hello h = hello_of(ROLE_WORKER, "job-b");
    listen_as(b, true, b->ps, ROLE_PS, "job-b");
    b->server.link = (struct link *)&h;
    dial_as(b, b->worker, &h);
    expect_refused(b, ERR_DENIED, ERR_DENIED);
}

/* ---- raw bytes ---- */
/* Says hello, then the bytes; the link must end with the code. */
static void expect_end(struct bench *b, bool say_hello, const uint8_t *bytes, size_t n, int code,
                       const char *text)
{
    uint8_t first[1024];
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    int fd = raw_local(b);
    b->dialer.closed = 1;
    b->server = (struct side){.b = b};
    if (say_hello) {
        size_t size = raw_frame(first, MSG_HELLO, &h, 0, "");
        assert_int_equal(write(fd, first, size), size);
    }
    assert_int_equal(write(fd, bytes, n), n);
    if (code == ERR_TEMPORARY)
        close(fd);
    run(b);
    if (code != ERR_TEMPORARY)
        close(fd);
    assert_int_equal(b->server.opened, say_hello);
    if (b->server.why.code != code || !strstr(b->server.why.text, text))
        fail_msg("expected %s: %d %s", text, b->server.why.code, b->server.why.text);
}

static void garbage(void **state)
{
    struct bench *b = *state;
    listen_as(b, false, NULL, ROLE_PS, "job-a");
    expect_end(
        b, false,
        (const uint8_t
             *)"GET / HTTP/1.1\r\nHost: nobody at all, just enough bytes for a header\r\n\r\n",
        70, ERR_CORRUPT, "magic");
    uint8_t f[2048];
    struct msg_status m = {0};
    size_t n = raw_frame(f, MSG_STATUS, &m, 0, "");
    expect_end(b, false, f, n, ERR_CORRUPT, "first message is not HELLO");
}

/* A token's certificate opens no link but to a coordinator: whoever holds one that is used takes no
 * place at a shard, and no other process of the run, whose certificate is as good, can take the
 * machine over that asks with one. */
static void a_token_and_a_coordinator_speak_to_nobody_else(void **state)
{
    struct bench *b = *state;
    struct msg_hello token = hello_of(ROLE_JOIN, "job-a"), other = hello_of(ROLE_WORKER, "job-a");
    uint8_t f[1024];
    size_t n = raw_frame(f, MSG_HELLO, &token, 0, "");
    listen_as(b, false, NULL, ROLE_JOIN, "job-a"); /* not for a kept token */
    expect_end(b, false, f, n, ERR_DENIED, "only works with the coordinator");
    listener_close(b->listener);
    listen_as(b, false, NULL, ROLE_PS, "job-a");
    expect_end(b, false, f, n, ERR_DENIED, "only works with the coordinator");
    listener_close(b->listener);

    struct err e = ERR_INIT;
    struct sockaddr_un at = {.sun_family = AF_UNIX};
    char address[ADDRESS_LIMIT];
    snprintf(at.sun_path, sizeof at.sun_path, "%s/raw", b->dir);
    snprintf(address, sizeof address, "unix:%s", at.sun_path);
    int listening = socket(AF_UNIX, SOCK_STREAM, 0);
    assert_true(bind(listening, (struct sockaddr *)&at, sizeof at) == 0 &&
                listen(listening, 1) == 0);
    b->dialer = (struct side){.b = b};
    b->server = (struct side){.b = b};
    assert_ok(
        net_dial(b->loop, address, NULL, &token, &bench_ops, &b->dialer, &b->dialer.link, &e));
    int fd = accept(listening, NULL, NULL);
    n = raw_frame(f, MSG_HELLO, &other, 0, "");
    assert_int_equal(write(fd, f, n), n);
    run(b);
    assert_int_equal(b->dialer.opened, 0);
    assert_int_equal(b->dialer.why.code, ERR_DENIED);
    close(fd);
    close(listening);
}

static void damage(void **state)
{
    struct bench *b = *state;
    uint8_t f[2048];
    struct msg_status m = {0};
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    listen_as(b, false, NULL, ROLE_PS, "job-a");
    size_t n = raw_frame(f, MSG_STATUS, &m, 1, "payload");
    expect_end(b, true, f, n - 20, ERR_TEMPORARY, "closed the connection");
    for (size_t at = 0; at < n; at++) {
        raw_frame(f, MSG_STATUS, &m, 1, "payload");
        f[at] ^= 0x10;
        expect_end(b, true, f, n, ERR_CORRUPT,
                   at < 4                  ? "magic"
                   : at < FRAME_HEAD_BYTES ? "checksum of a header"
                                           : "checksum of a message (status)");
    }
    n = raw_frame(f, MSG_STATUS, &m, 2, "");
    expect_end(b, true, f, n, ERR_CORRUPT, "received message 2 instead of 1");
    n = raw_frame(f, MSG_HELLO, &h, 1, "");
    expect_end(b, true, f, n, ERR_CORRUPT, "second HELLO");
    struct frame_head head = {.version = FRAME_VERSION,
                              .type = MSG_STATUS,
                              .job_hash = xxh64_of("job-a", 5, 0),
                              .sequence = 1};
    head.payload_size = FRAME_PAYLOAD_MAX + 1;
    frame_head_encode(&head, f);
    expect_end(b, true, f, FRAME_HEAD_BYTES, ERR_CORRUPT, "over its limit");
    head.payload_size = 0;
    head.type = MSG_TYPES;
    frame_head_encode(&head, f);
    expect_end(b, true, f, FRAME_HEAD_BYTES, ERR_CORRUPT, "unknown type");
    head.type = MSG_STATUS;
    head.job_hash = 1;
    frame_finish(&head, f);
    expect_end(b, true, f, FRAME_HEAD_BYTES, ERR_CORRUPT, "another job");
    head.job_hash = xxh64_of("job-a", 5, 0);
    frame_finish(&head, f);
    expect_end(b, true, f, FRAME_HEAD_BYTES, ERR_CORRUPT, "cannot decode");
}

/* A frame that comes one byte at a time is one message. */
static void drip(void **state)
{
    struct bench *b = *state;
    uint8_t f[2048];
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    struct msg_status m = {.what = 0};
    listen_as(b, false, NULL, ROLE_PS, "job-a");
    size_t n = raw_frame(f, MSG_HELLO, &h, 0, "");
    n += raw_frame(f + n, MSG_STATUS, &m, 1, "");
    int fd = raw_local(b);
    b->dialer.closed = 1;
    b->server.expect = 1;
    struct timer *turn = timer_start(b->loop, 0, 1, (void (*)(void *))loop_stop, b->loop);
    for (size_t i = 0; i < n; i++) {
        assert_int_equal(write(fd, f + i, 1), 1);
        run(b);
    }
    timer_stop(turn);
    if (!b->server.closed)
        run(b);
    assert_int_equal(b->server.messages, 1);
    close(fd);
}

static void silent_closed(void *arg, struct link *link, const struct err *why)
{
    struct side *s = arg;
    (void)link;
    s->closed++;
    s->why = *why;
    if (s->b->dialer.closed && s->b->server.closed)
        loop_stop(s->b->loop);
}

/* One end connects and says nothing; another dials where nobody accepts. Both end after 10 s. */
static void silence(void **state)
{
    static const struct link_ops ops = {on_opened, on_message, silent_closed};
    struct bench *b = *state;
    struct err e = ERR_INIT;
    struct msg_hello h = hello_of(ROLE_PS, "job-a");
    char address[ADDRESS_LIMIT];
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t size = sizeof at;
    snprintf(address, sizeof address, "unix:%s/s", b->dir);
    assert_ok(net_listen(b->loop, address, NULL, &h, &ops, &b->server, &b->listener, &e));
    int quiet = raw_local(b), full = socket(AF_INET, SOCK_STREAM, 0), filler[2];
    assert_int_equal(bind(full, (struct sockaddr *)&at, sizeof at), 0);
    assert_int_equal(listen(full, 0), 0);
    assert_int_equal(getsockname(full, (struct sockaddr *)&at, &size), 0);
    for (unsigned i = 0; i < 2; i++) {
        filler[i] = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
        connect(filler[i], (struct sockaddr *)&at, sizeof at);
    }
    snprintf(address, sizeof address, "tls:127.0.0.1:%u", ntohs(at.sin_port));
    uint64_t start = clock_now_ms();
    assert_ok(net_dial(b->loop, address, b->worker, &h, &ops, &b->dialer, &b->dialer.link, &e));
    run(b);
    assert_in_range(clock_now_ms() - start, 9900, 40000);
    assert_int_equal(b->server.why.code, ERR_TEMPORARY);
    assert_int_equal(b->dialer.why.code, ERR_TEMPORARY);
    assert_non_null(strstr(b->server.why.text, "no identification"));
    assert_non_null(strstr(b->dialer.why.text, "no answer"));
    close(quiet);
    close(full);
    close(filler[0]);
    close(filler[1]);
}

/* The front door has its own test of this. */
static void a_silent_crowd_keeps_nobody_out(void **state)
{
    struct bench *b = *state;
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    int quiet[300];
    listen_as(b, true, b->ps, ROLE_PS, "job-a");
    at.sin_port =
        htons((uint16_t)strtoul(strrchr(listener_address(b->listener), ':') + 1, NULL, 10));
    for (unsigned i = 0; i < ARRAY_LEN(quiet); i++) {
        quiet[i] = socket(AF_INET, SOCK_STREAM, 0);
        assert_int_equal(connect(quiet[i], (struct sockaddr *)&at, sizeof at), 0);
        if (i % 16 == 15)
            loop_turn(b); /* no more wait to be accepted than may */
    }
    dial_as(b, b->worker, &h);
    b->dialer.expect = 1;
    b->server.mirror = 1;
    send_numbered(&b->dialer, b->dialer.link, 0);
    run(b);
    assert_int_equal(b->dialer.opened, 1);
    assert_int_equal(b->dialer.messages, 1);
    for (unsigned i = 0; i < ARRAY_LEN(quiet); i++)
        close(quiet[i]);
}

static void nobody_connects(struct bench *b)
{
    char byte;
    if (setgid(65534) != 0 || setuid(65534) != 0)
        _exit(1);
    int fd = raw_local(b);
    _exit(read(fd, &byte, 1) == 0 ? 0 : 1);
}

static void another_user(void **state)
{
    struct bench *b = *state;
    char path[160];
    int status;
    if (geteuid() != 0)
        test_skip("only root can act as another user");
    listen_as(b, false, NULL, ROLE_PS, "job-a");
    snprintf(path, sizeof path, "%s/s", b->dir);
    assert_int_equal(chmod(b->dir, 0755), 0);
    assert_int_equal(chmod(path, 0666), 0);
    pid_t pid = fork();
    if (pid == 0)
        nobody_connects(b);
    b->dialer.closed = 1;
    run(b);
    assert_int_equal(b->server.opened, 0);
    assert_int_equal(b->server.why.code, ERR_DENIED);
    assert_non_null(strstr(b->server.why.text, "belongs to user 65534"));
    listener_close(b->listener);
    loop_run(b->loop);
    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_int_equal(status, 0);
}

static void garbage_on_tls(void **state)
{
    struct bench *b = *state;
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    listen_as(b, true, b->ps, ROLE_PS, "job-a");
    at.sin_port = htons((uint16_t)atoi(strrchr(listener_address(b->listener), ':') + 1));
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    assert_int_equal(connect(fd, (struct sockaddr *)&at, sizeof at), 0);
    assert_int_equal(write(fd, "GET / HTTP/1.1\r\n\r\n", 18), 18);
    b->dialer.closed = 1;
    run(b);
    assert_int_equal(b->server.opened, 0);
    assert_int_equal(b->server.why.code, ERR_CORRUPT);
    close(fd);
}

#define T(f) cmocka_unit_test_setup_teardown(f, set_up, tear_down)
int main(void)
{
    const struct CMUnitTest tests[] = {
        T(wrong_job),
        T(wrong_version),
        T(an_older_release_is_named),
        T(a_newer_release_is_told_from_an_older_one_by_number),
        T(wrong_authority_of_dialer),
        T(wrong_authority_of_server),
        T(server_alone_refuses),
        T(lie_about_role),
        T(lie_about_role_of_server),
        T(a_viewer_is_no_process),
        T(a_web_server_is_no_process),
        T(lie_about_job),
        T(garbage),
        T(a_token_and_a_coordinator_speak_to_nobody_else),
        T(damage),
        T(drip),
        T(garbage_on_tls),
        T(another_user),
        T(silence),
        T(a_silent_crowd_keeps_nobody_out),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
