/* Links over RDMA, against the FAKE verbs library (tests/fake/verbs.h). With
 * VIADUCT_TEST_REAL_VERBS=1, the tests that inject no fault run on this machine's device. */
#include <dlfcn.h>
#include <libgen.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <utime.h>

#include "lib/net/link_private.h"
#include "tests/fake/verbs.h"
#include "tests/unit/net/link_bench.h"

#define SIZES 12 /* messages of the bench: one of each size */
#define SMALL 7  /* the first ones, which fit into the send queue together */
#define RUN_UNTIL(b, condition)                                              \
    for (uint64_t end_ms = clock_now_ms() + LIMIT_MS; !(condition); turn(b)) \
    assert_true(clock_now_ms() < end_ms)

static bool real;
static struct err unavailable;
static struct log journal;

/* ---- the bench ---- */
static const char *path_of(const struct bench *b, const char *name)
{
    static char path[128];
    snprintf(path, sizeof path, "%s/%s", b->dir, name);
    return path;
}

static bool file_has(const struct bench *b, const char *name, const void *bytes, size_t count)
{
    struct err e = ERR_INIT;
    void *all;
    size_t size;
    assert_ok(fs_read_file(&fs_real, path_of(b, name), 1 << 24, &all, &size, &e));
    bool found = memmem(all, size, bytes, count);
    free(all);
    return found;
}

static void expect_log(const struct bench *b, const char *text)
{
    if (!file_has(b, "log", text, strlen(text)))
        fail_msg("the log lacks: %s", text);
}

static struct fake_verbs_counts counts(const struct bench *b)
{
    struct fake_verbs_counts c = {0};
    FILE *f = fopen(path_of(b, "counts"), "r");
    assert_true(!f || (fread(&c, sizeof c, 1, f) == 1 && fclose(f) == 0));
    return c;
}

static void inject(const struct bench *b, const char *fault, int passes)
{
    FILE *f = fopen(path_of(b, fault), "w");
    fprintf(f, "%*s", passes, "");
    fclose(f);
}

static int begin(void **state)
{
    set_up(state);
    struct bench *b = *state;
    setenv("FAKE_VERBS_DIR", b->dir, 1);
    if (!real) {
        unsetenv("VIADUCT_RDMA");
        unsetenv("VIADUCT_NIC");
    }
    log_open(&journal, path_of(b, "log"), "test", "job-a");
    journal.stderr_level = real ? LOG_INFO : LOG_ERROR;
    loop_use_rdma(b->loop, "here", NULL, &journal);
    listen_as(b, true, b->ps, ROLE_PS, "job-a");
    return 0;
}

static int end(void **state)
{
    struct bench *b = *state;
    loop_free(b->loop);
    b->loop = NULL;
    log_close(&journal);
    assert_int_equal(counts(b).contexts, 0);
    return tear_down(state);
}

static struct bench *any_device(void **state)
{
    if (unavailable.code)
        test_skip(unavailable.text);
    return *state;
}

static struct bench *fake_device(void **state)
{
    if (real)
        test_skip("it needs the fake library");
    return any_device(state);
}

static void on_turn(void *arg)
{
    loop_stop(arg);
}

static void turn(struct bench *b)
{
    struct timer *t = timer_start(b->loop, 3, 3, on_turn, b->loop);
    loop_run(b->loop);
    timer_stop(t);
}

static void dial(struct bench *b)
{
    struct msg_hello h = hello_of(ROLE_WORKER, "job-a");
    b->dialer = b->server = (struct side){.b = b};
    dial_as(b, b->worker, &h);
}

static bool on_rdma(const struct side *s)
{
    assert_int_equal(s->closed, 0);
    return s->link && s->link->wire.sends_rdma;
}

static bool declined(const struct side *s)
{
    assert_false(on_rdma(s));
    return s->link && s->link->rdma.state == UPGRADE_DECLINED;
}

static void dial_rdma(struct bench *b)
{
    dial(b);
    RUN_UNTIL(b, (on_rdma(&b->dialer) && on_rdma(&b->server)) ||
                     b->dialer.link->rdma.state == UPGRADE_DECLINED);
    assert_true(on_rdma(&b->dialer));
}

static size_t send_all(struct side *s, unsigned from, unsigned to)
{
    size_t bytes = 0;
    for (unsigned i = from; i < to; i++) {
        send_numbered(s, s->link, i);
        bytes += size_of_message(i);
    }
    return bytes;
}

static void echo_and_close(struct bench *b, unsigned count)
{
    b->server.mirror = 1;
    b->dialer.expect = count;
    send_all(&b->dialer, 0, count);
    RUN_UNTIL(b, b->dialer.closed && b->server.closed);
    assert_int_equal(b->dialer.messages, count);
    assert_non_null(strstr(b->server.why.text, "the peer closed"));
    RUN_UNTIL(b, counts(b).contexts == 0);
}

static void expect_tcp(struct bench *b, const char *reason)
{
    assert_int_equal(truncate(path_of(b, "log"), 0), 0);
    dial(b);
    RUN_UNTIL(b, declined(&b->dialer) && declined(&b->server));
    assert_int_equal(counts(b).contexts, 0);
    expect_log(b, "uses TCP, not RDMA");
    expect_log(b, reason);
    echo_and_close(b, SMALL);
}

static void set(struct bench *b, const char *variable, const char *value)
{
    setenv(variable, value, 1);
    loop_use_rdma(b->loop, "here", NULL, &journal);
}

/* ---- data ---- */
static void on_drain(void *arg, struct link *link)
{
    link_on_drain(link, 0, NULL);
    send_all(arg, SIZES, 2 * SIZES);
}

static void test_both_ways_encrypted(void **state)
{
    struct bench *b = any_device(state);
    dial_rdma(b);
    size_t bytes = send_all(&b->server, 0, 2 * SIZES);
    send_all(&b->dialer, 0, SIZES);
    link_on_drain(b->dialer.link, 1, on_drain);
    RUN_UNTIL(b, b->dialer.messages == 2 * SIZES && b->server.messages == 2 * SIZES);
    RUN_UNTIL(b, link_under_way(b->dialer.link) == 0);
    assert_in_range(rdma_counts(b->dialer.link->rdma.stream).received, bytes, bytes + bytes / 100);
    if (real)
        return;
    expect_log(b, "uses RDMA: ib0:2:0 (InfiniBand)");
    assert_in_range(counts(b).bytes, 2 * bytes, 2 * bytes + bytes / 50);
    assert_false(file_has(b, "qp-1", b->pattern + 100, 32));
}

/* Packets overtake bytes that still wait in the socket. */
static void test_switch_in_mid_stream(void **state)
{
    struct bench *b = any_device(state);
    dial_rdma(b);
    b->dialer.link->wire.sends_rdma = false;
    watch_set(b->server.link->watch, false, false);
    send_all(&b->dialer, 0, 2 * SIZES);
    b->dialer.link->wire.sends_rdma = true;
    link_push(b->dialer.link);
    RUN_UNTIL(b, !wire_rdma_sending(&b->dialer.link->wire));
    link_set_interest(b->server.link);
    RUN_UNTIL(b, b->server.messages == 2 * SIZES);
    assert_true(rdma_counts(b->server.link->rdma.stream).received > 0);
}

static void test_messages_during_set_up(void **state)
{
    struct bench *b = any_device(state);
    unsigned sent = 0;
    dial(b);
    b->server.mirror = 1;
    while (!on_rdma(&b->dialer) || !on_rdma(&b->server)) {
        assert_int_not_equal(b->dialer.link->rdma.state, UPGRADE_DECLINED);
        send_all(&b->dialer, sent, sent + SIZES);
        sent += SIZES;
        RUN_UNTIL(b, b->server.messages >= sent - SIZES / 2);
    }
    RUN_UNTIL(b, b->dialer.messages == sent);
}

/* Lets the link believe that nothing has moved for a minute. */
static void age(struct link *link)
{
    link_on_look(link);
    link->moved_ms -= 60000;
    link_on_look(link);
}

static void test_busy_reader_stays_connected(void **state)
{
    struct bench *b = any_device(state);
    dial_rdma(b);
    watch_set(b->server.link->rdma.watch, false, false);
    send_all(&b->dialer, 0, SIZES);
    RUN_UNTIL(b, wire_unconfirmed(&b->dialer.link->wire) == 0);
    assert_true(link_queued(b->dialer.link) > 0);
    age(b->dialer.link);
    assert_int_equal(b->dialer.link->state, LINK_OPEN);
    watch_set(b->server.link->rdma.watch, true, false);
    RUN_UNTIL(b, b->server.messages == SIZES);
}

/* ---- ends ---- */
static void test_close_delivers(void **state)
{
    struct bench *b = any_device(state);
    dial_rdma(b);
    inject(b, "fault-hold", 0);
    inject(b, "fault-late", 0);
    send_all(&b->dialer, 0, SMALL);
    link_close(b->dialer.link);
    uint64_t until_ms = clock_now_ms() + 1200; /* longer than a link lingers without data */
    RUN_UNTIL(b, clock_now_ms() > until_ms);
    unlink(path_of(b, "fault-hold"));
    RUN_UNTIL(b, b->server.closed);
    assert_int_equal(b->server.messages, SMALL);
}

/* The child sends some messages over RDMA. Then it frees its loop at once, or stops. */
static pid_t start_child(struct bench *b, bool stops)
{
    pid_t pid = fork();
    if (pid != 0)
        return pid;
    struct err e = ERR_INIT;
    setenv("CMOCKA_TEST_ABORT", "1", 1);
    assert_ok(loop_new(&b->loop, &e));
    loop_use_rdma(b->loop, "here", NULL, NULL);
    dial(b);
    RUN_UNTIL(b, on_rdma(&b->dialer));
    if (!stops)
        inject(b, "fault-hold", 0);
    send_all(&b->dialer, 0, SMALL);
    RUN_UNTIL(b, !stops || link_under_way(b->dialer.link) == 0);
    if (stops)
        raise(SIGSTOP);
    usleep(2000); /* the fake device now waits for its next retry */
    unlink(path_of(b, "fault-hold"));
    loop_free(b->loop);
    _exit(0);
}

static void test_exit_delivers(void **state)
{
    struct bench *b = any_device(state);
    pid_t pid = start_child(b, false);
    RUN_UNTIL(b, b->server.closed);
    waitpid(pid, NULL, 0);
    assert_int_equal(b->server.messages, SMALL);
}

/* Nothing is in flight, so the queue pair alone would never notice. */
static void test_killed_peer(void **state)
{
    struct bench *b = any_device(state);
    pid_t pid = start_child(b, true);
    RUN_UNTIL(b, b->server.messages == SMALL && on_rdma(&b->server));
    waitpid(pid, NULL, WUNTRACED);
    send_all(&b->server, 0, SIZES);
    RUN_UNTIL(b, !wire_rdma_sending(&b->server.link->wire));
    kill(pid, SIGKILL);
    waitpid(pid, NULL, 0);
    for (unsigned i = 0; i < 300 && !b->server.closed; i++)
        turn(b);
    assert_int_equal(b->server.why.code, ERR_TEMPORARY);
    assert_int_equal(counts(b).contexts, !real); /* the child's */
    unlink(path_of(b, "counts"));
}

static bool obeys_dontfork(void)
{
    int status;
    void *page = mmap(NULL, 1, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    assert_int_equal(madvise(page, 1, MADV_DONTFORK), 0);
    pid_t pid = fork();
    if (pid == 0)
        _exit(msync(page, 1, MS_ASYNC) == 0);
    waitpid(pid, &status, 0);
    munmap(page, 1);
    return status == 0;
}

static void test_class_level_and_partition(void **state)
{
    static const char *const settings[][2] = {{"FAKE_VERBS_TC", "106"}, {"NCCL_IB_TC", "106"},
                                              {"FAKE_VERBS_SL", "3"},   {"NCCL_IB_SL", "5"},
                                              {"VIADUCT_RDMA_SL", "3"}, {"FAKE_VERBS_PKEY", "1"},
                                              {"NCCL_IB_PKEY", "1"}};
    struct bench *b = fake_device(state);
    struct err e = ERR_INIT;
    struct verbs_port port;
    struct verbs_qp *q;
    for (unsigned i = 0; i < ARRAY_LEN(settings); i++)
        setenv(settings[i][0], settings[i][1], 1);
    set(b, "VIADUCT_RDMA", "roce0");
    dial_rdma(b);
    assert_ok(rdma_choose(&loop_rdma(b->loop)->choice, "", NULL, &port, &e));
    setenv("VIADUCT_RDMA_SL", "16", 1);
    assert_int_equal(verbs_open(&port, &q, &(struct rdma_endpoint){0}, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "VIADUCT_RDMA_SL is '16'"));
    for (unsigned i = 0; i < ARRAY_LEN(settings); i++)
        unsetenv(settings[i][0]);
    echo_and_close(b, SMALL);
}

static void test_fork(void **state)
{
    if (!obeys_dontfork())
        test_skip("MADV_DONTFORK has no effect, as under qemu-user");
    struct bench *b = any_device(state);
    struct err e = ERR_INIT;
    struct verbs_port port;
    struct verbs_qp *q;
    int status;
    dial_rdma(b);
    assert_ok(rdma_choose(&loop_rdma(b->loop)->choice, "", NULL, &port, &e));
    assert_ok(verbs_open(&port, &q, &(struct rdma_endpoint){0}, &e));
    pid_t pid = fork();
    if (pid == 0)
        raise(msync(verbs_buffer(q, 0), VERBS_LOCKED_BYTES, MS_ASYNC) ? SIGSTOP : SIGKILL);
    verbs_close(q);
    waitpid(pid, &status, WUNTRACED);
    assert_true(WIFSTOPPED(status)); /* it lives, and has no registered memory */
    echo_and_close(b, SIZES);
    kill(pid, SIGKILL);
    waitpid(pid, NULL, 0);
}

static void test_faults_end_the_link(void **state)
{
    static const char *const cases[][2] = {{"fault-cut", "RDMA connection lost: transport retry"},
                                           {"fault-post_send", "ibv_post_send failed"},
                                           {"fault-post_recv", "ibv_post_recv failed"},
                                           {"fault-flip", "TLS failed"},
                                           {"fault-garble", "invalid packet"},
                                           {"fault-hold", "none was acknowledged"}};
    struct bench *b = fake_device(state);
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        dial_rdma(b);
        RUN_UNTIL(b, link_under_way(b->dialer.link) == 0);
        inject(b, cases[i][0], 0);
        send_all(&b->dialer, 0, 1);
        if (strcmp(cases[i][0], "fault-hold") == 0)
            age(b->dialer.link);
        RUN_UNTIL(b, b->dialer.closed && b->server.closed);
        if (!strstr(b->dialer.why.text, cases[i][1]) && !strstr(b->server.why.text, cases[i][1]))
            fail_msg("%s: %s; %s", cases[i][0], b->dialer.why.text, b->server.why.text);
        unlink(path_of(b, cases[i][0]));
    }
}

/* ---- staying on TCP ---- */
static void test_failed_set_up(void **state)
{
    static const struct {
        const char *fault, *reason;
        int occasions; /* of both ends together */
    } cases[] = {{"fault-down", "no InfiniBand or RoCE port is active", 1},
                 {"fault-open_device", "ibv_open_device", 4},
                 {"fault-alloc_pd", "ibv_alloc_pd", 2},
                 {"fault-reg_mr", "ulimit -l", 2},
                 {"fault-create_comp_channel", "ibv_create_comp_channel", 2},
                 {"fault-create_cq", "ibv_create_cq", 2},
                 {"fault-create_qp", "ibv_create_qp", 2},
                 {"fault-modify_qp", "ibv_modify_qp", 6},
                 {"fault-post_recv", "ibv_post_recv", 1},
                 {"fault-post_send", "ibv_post_send", 2},
                 {"fault-cut", "the probe failed", 2},
                 {"fault-mtu", "the probe failed", 1},
                 {"fault-route", "no route to the peer", 2}};
    struct bench *b = fake_device(state);
    setrlimit(RLIMIT_MEMLOCK, &(struct rlimit){65536, 65536});
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++)
        for (int passes = 0; passes < cases[i].occasions; passes++) {
            set(b, "VIADUCT_RDMA", "auto");
            inject(b, cases[i].fault, passes);
            expect_tcp(b, cases[i].reason);
            unlink(path_of(b, cases[i].fault));
        }
    expect_tcp(b, "an earlier attempt: no route");
}

static void test_repeated_failures(void **state)
{
    struct bench *b = fake_device(state);
    mkdir(path_of(b, "state"), 0700);
    loop_use_rdma(b->loop, "here", b->dir, &journal);
    for (unsigned i = 0; i < 2; i++) {
        dial_rdma(b);
        echo_and_close(b, SMALL); /* an orderly end does not count */
        dial_rdma(b);
        RUN_UNTIL(b, link_under_way(b->dialer.link) == 0);
        inject(b, "fault-hold", 0);
        send_all(&b->dialer, 0, 1);
        send_all(&b->server, 0, 1);
        age(b->dialer.link); /* two reports of one failure count once */
        age(b->server.link);
        RUN_UNTIL(b, b->dialer.closed && b->server.closed && counts(b).contexts == 0);
        unlink(path_of(b, "fault-hold"));
    }
    *loop_rdma(b->loop) = (struct loop_rdma){0}; /* as in a restarted process */
    loop_use_rdma(b->loop, "here", b->dir, &journal);
    expect_tcp(b, "RDMA failed repeatedly");
    struct utimbuf old = {.modtime = time(NULL) - 3601};
    assert_int_equal(utime(path_of(b, "state/rdma-failures-here"), &old), 0);
    dial_rdma(b);
}

static void test_never_between_sites(void **state)
{
    struct bench *b = fake_device(state);
    struct err e = ERR_INIT;
    struct msg_rdma offer = {.step = RDMA_ENDPOINT, .endpoint.address.mtu = 1};
    loop_use_rdma(b->loop, "there", NULL, &journal);
    dial(b);
    echo_and_close(b, SMALL);
    dial(b);
    assert_ok(link_send(b->dialer.link, MSG_RDMA, 0, &offer, NULL, 0, &e));
    RUN_UNTIL(b, b->server.closed);
    assert_int_equal(b->server.why.code, ERR_CORRUPT);
    assert_int_equal(counts(b).queue_pairs, 0);
}

static void test_messages_out_of_order(void **state)
{
    struct bench *b = fake_device(state);
    struct err e = ERR_INIT;
    for (struct msg_rdma m = {.endpoint.address.mtu = 1}; m.step <= RDMA_DECLINE; m.step++) {
        dial_rdma(b);
        assert_ok(link_send(b->dialer.link, MSG_RDMA, 0, &m, NULL, 0, &e));
        RUN_UNTIL(b, b->server.closed && b->dialer.closed);
        assert_int_equal(b->server.why.code, ERR_CORRUPT);
    }
}

/* ---- the choice of a port ---- */
static void expect_port(struct bench *b, const char *port)
{
    dial_rdma(b);
    assert_string_equal(b->dialer.link->rdma.port, port);
    assert_string_equal(b->server.link->rdma.port, port);
    echo_and_close(b, SMALL);
}

static void test_choice(void **state)
{
    struct bench *b = fake_device(state);
    set(b, "VIADUCT_RDMA", "off");
    expect_tcp(b, "VIADUCT_RDMA is off");
    assert_int_not_equal(access(path_of(b, "counts"), F_OK), 0); /* no device was opened */
    set(b, "VIADUCT_RDMA", "roce");
    expect_tcp(b, "VIADUCT_RDMA=roce matches no active port");
    set(b, "VIADUCT_RDMA", "ib0:1");
    expect_tcp(b, "matches no active port");
    set(b, "VIADUCT_RDMA", "roce1:1:4");
    expect_port(b, "roce1:1:4 (RoCE v1)");
    set(b, "VIADUCT_RDMA", "roce0:1:1");
    expect_port(b, "roce0:1:1 (RoCE v2 over IPv6)");
    inject(b, "fault-ib-down", 0);
    set(b, "VIADUCT_RDMA", "");
    expect_port(b, "roce0:1:7 (RoCE v2 over IPv4)"); /* the address of the TCP connection */
    set(b, "VIADUCT_NIC", "roce1");
    expect_port(b, "roce1:1:5 (RoCE v2 over IPv4)");

    struct err e = ERR_INIT;
    struct verbs_port port;
    struct rdma_address peer = {.fabric = FABRIC_ROCE2_IPV4, .gid = {[10] = 255, 255, 10, 0, 0, 9}};
    assert_ok(rdma_choose(&loop_rdma(b->loop)->choice, "", &peer, &port, &e));
    assert_string_equal(port.device, "roce0"); /* the peer's subnet counts more than nearness */
    peer.fabric = FABRIC_INFINIBAND;
    assert_int_equal(rdma_choose(&loop_rdma(b->loop)->choice, "", &peer, &port, &e), ERR_FAILED);
}

int main(int argc, char **argv)
{
    char text[4096];
    (void)argc;
    real = getenv("VIADUCT_TEST_REAL_VERBS");
    /* Once it is loaded, its soname finds the fake. */
    snprintf(text, sizeof text, "%s/../../../fake/libibverbs.so.1", dirname(argv[0]));
    if (!real && !dlopen(text, RTLD_NOW))
        err_set(&unavailable, ERR_NOT_FOUND, "the fake needs libibverbs-dev: %s", dlerror());
    if (real && net_rdma_check(text, sizeof text, &unavailable) != ERR_NOT_FOUND)
        unavailable.code = 0;
#define TEST(name) cmocka_unit_test_setup_teardown(name, begin, end)
    const struct CMUnitTest tests[] = {
        TEST(test_both_ways_encrypted),
        TEST(test_switch_in_mid_stream),
        TEST(test_messages_during_set_up),
        TEST(test_busy_reader_stays_connected),
        TEST(test_close_delivers),
        TEST(test_exit_delivers),
        TEST(test_killed_peer),
        TEST(test_class_level_and_partition),
        TEST(test_fork),
        TEST(test_faults_end_the_link),
        TEST(test_failed_set_up),
        TEST(test_repeated_failures),
        TEST(test_never_between_sites),
        TEST(test_messages_out_of_order),
        TEST(test_choice),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
