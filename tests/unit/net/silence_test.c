/* Connections that open and then carry nothing. A filter at a socket drops what comes in, as a
 * firewall would on the way: all of it, or what is large. The cases run at the same time in one
 * loop, because each needs 10 s and more; each test then looks at one of them. */
#include "tests/unit/unit.h"

#include <errno.h>
#include <linux/filter.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include "lib/net/net.h"
#include "lib/net/paths.h"

#define SEGMENT 8000  /* bytes, as over a network with jumbo frames */
#define LARGE 4000    /* what the path drops */
#define BUSY_MS 18000 /* longer than a dead connection lasts */

struct end {
    struct link *link;
    unsigned opened, closed;
    bool silent;
    uint64_t closed_ms;
    struct err why;
};
static struct {
    struct loop *loop, *asleep; /* asleep: of a process that does not read */
    struct end dead, dead_end, idle, idle_end, first, second, path_end, busy, busy_end, hung,
        hung_end;
    uint64_t started_ms, cut_ms;
    unsigned path_port;
} all;

static struct identity *identity;
static const struct msg_hello hello = {.version_min = FRAME_VERSION,
                                       .version_max = FRAME_VERSION,
                                       .who = {.role = ROLE_WORKER, .index = 1},
                                       .job = "job-a",
                                       .build = "test"};

static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    (void)peer;
    ((struct end *)arg)->opened++;
    ((struct end *)arg)->link = link;
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *m,
                       const uint8_t *payload, size_t size)
{
    (void)arg, (void)link, (void)type, (void)m, (void)payload, (void)size;
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct end *s = arg;
    s->closed++;
    s->silent = link_silence(link) != NULL;
    s->link = NULL;
    s->closed_ms = clock_now_ms();
    s->why = *why;
}

static const struct link_ops ops = {on_opened, on_message, on_closed};

static unsigned port_of(const struct sockaddr_storage *a)
{
    return ntohs(((const struct sockaddr_in *)a)->sin_port);
}

/* Of every socket of this process at either end of a connection to that port, and of the one that
 * listens there. */
static void drop_at(unsigned port, unsigned larger_than)
{
    struct sock_filter drop[] = {{BPF_LD | BPF_W | BPF_LEN, 0, 0, 0},
                                 {BPF_JMP | BPF_JGT | BPF_K, 0, 1, larger_than},
                                 {BPF_RET | BPF_K, 0, 0, 0},
                                 {BPF_RET | BPF_K, 0, 0, UINT32_MAX}};
    struct sock_fprog program = {ARRAY_LEN(drop), drop};
    unsigned found = 0;
    for (int fd = 3; fd < 1024; fd++) {
        struct sockaddr_storage own = {0}, peer = {0};
        socklen_t own_size = sizeof own, peer_size = sizeof peer;
        if (getsockname(fd, (struct sockaddr *)&own, &own_size) != 0 || own.ss_family != AF_INET)
            continue;
        getpeername(fd, (struct sockaddr *)&peer, &peer_size);
        if (port_of(&own) != port && port_of(&peer) != port)
            continue;
        assert_int_equal(setsockopt(fd, SOL_SOCKET, SO_ATTACH_FILTER, &program, sizeof program), 0);
        assert_int_equal(setsockopt(fd, IPPROTO_TCP, TCP_MAXSEG, &(int){SEGMENT}, sizeof(int)), 0);
        found++;
    }
    assert_true(found > 0);
}

static struct listener *listen_in(struct loop *l, struct end *end)
{
    struct listener *s;
    struct err e = ERR_INIT;
    assert_ok(net_listen(l, "tls:127.0.0.1:0", identity, &hello, &ops, end, &s, &e));
    return s;
}

static unsigned port_at(const struct listener *s)
{
    return (unsigned)strtoul(strrchr(listener_address(s), ':') + 1, NULL, 10);
}

static void dial(unsigned port, struct end *end)
{
    char address[64];
    struct err e = ERR_INIT;
    snprintf(address, sizeof address, "tls:127.0.0.1:%u", port);
    assert_ok(net_dial(all.loop, address, identity, &hello, &ops, end, &end->link, &e));
}

static void run_for(struct loop *l, uint64_t ms)
{
    timer_start(l, ms, 0, (void (*)(void *))loop_stop, l);
    loop_run(l);
}

static void send_much(struct end *end, unsigned messages)
{
    static const uint8_t nothing[WARM_PIECE_BYTES];
    struct msg_warm m = {0};
    struct bytes piece = {nothing, sizeof nothing};
    struct err e = ERR_INIT;
    for (unsigned i = 0; i < messages; i++)
        assert_ok(link_send(end->link, MSG_WARM, 0, &m, &piece, 1, &e));
}

/* As an owner does: what closed is dialled again. */
static void dial_again(void *unused)
{
    (void)unused;
    if (all.first.closed && !all.second.link && !all.second.opened)
        dial(all.path_port, &all.second);
}

static int run_all(void **state)
{
    char dir[] = "/tmp/viaduct-silence-XXXXXX", command[64];
    struct err e = ERR_INIT;
    (void)state;
    assert_non_null(mkdtemp(dir));
    assert_ok(identity_make_ca(dir, "job-a", &e));
    assert_ok(identity_issue(dir, "job-a", "here", ROLE_WORKER, &e));
    assert_ok(identity_load(dir, "here", ROLE_WORKER, &identity, &e));
    snprintf(command, sizeof command, "rm -rf '%s'", dir);
    assert_int_equal(system(command), 0);
    assert_ok(loop_new(&all.loop, &e));
    assert_ok(loop_new(&all.asleep, &e));
    unsigned dead = port_at(listen_in(all.loop, &all.dead_end)),
             idle = port_at(listen_in(all.loop, &all.idle_end));
    unsigned busy = port_at(listen_in(all.asleep, &all.busy_end));
    all.path_port = port_at(listen_in(all.loop, &all.path_end));
    drop_at(all.path_port, LARGE);
    dial(dead, &all.dead);
    dial(idle, &all.idle);
    dial(busy, &all.busy);
    all.started_ms = clock_now_ms();
    dial(all.path_port, &all.first);
    for (unsigned i = 0;
         i < 1000 && !(all.dead_end.opened && all.idle_end.opened && all.dead.opened &&
                       all.idle.opened && all.busy.opened && all.busy_end.opened);
         i++) {
        run_for(all.loop, 5);
        run_for(all.asleep, 5);
    }
    assert_true(all.dead.opened && all.idle.opened && all.busy.opened);
    run_for(all.asleep, 1200); /* long enough for a look at what is confirmed */
    run_for(all.loop, 100);    /* likewise, so its links are idle */
    drop_at(dead, 0);
    drop_at(idle, 0);
    all.cut_ms = clock_now_ms();
    send_much(&all.dead, 2);
    send_much(&all.busy, 400);
    dial(port_at(listen_in(all.asleep, &all.hung_end)), &all.hung);
    timer_start(all.loop, 200, 200, dial_again, NULL);
    run_for(all.loop, 24000);
    drop_at(busy, 0); /* what the busy process sends first is not confirmed at once */
    send_much(&all.busy_end, 1);
    run_for(all.asleep, 500);
    return 0;
}

static int end_all(void **state)
{
    (void)state;
    loop_free(all.loop);
    loop_free(all.asleep);
    identity_free(identity);
    return 0;
}

static void the_end_that_sends_notices(void **state)
{
    struct tcp_info info;
    socklen_t size = sizeof info;
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    (void)state;
    assert_int_equal(getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &size), 0);
    close(fd);
    if (size <= sizeof(int))
        test_skip("TCP_INFO is cut short, as under qemu-user");
    assert_int_equal(all.dead.closed, 1);
    assert_true(all.dead.silent);
    assert_in_range(all.dead.closed_ms - all.cut_ms, 14000, 19000);
    assert_non_null(strstr(all.dead.why.text, "the connection is dead"));
}

static void the_end_that_only_receives_notices(void **state)
{
    (void)state;
    assert_int_equal(all.dead_end.closed, 1);
    assert_true(all.dead_end.silent);
    assert_true(all.idle.closed == 1 && all.idle.silent);
    assert_true(all.idle_end.closed == 1 && all.idle_end.silent);
    assert_in_range(all.idle.closed_ms - all.cut_ms, 10000, 23500);
}

static void a_reader_that_is_busy_is_not_dead(void **state)
{
    (void)state;
    assert_true(clock_now_ms() - all.cut_ms > BUSY_MS);
    assert_int_equal(all.busy.closed, 0);
    assert_true(link_queued(all.busy.link) > 0);
}

static void a_process_that_stood_still_keeps_its_links(void **state)
{
    (void)state;
    assert_int_equal(all.busy_end.closed, 0);
}

/* On the loopback no packet is too large: the other process hangs. */
static void a_process_that_hangs_is_no_narrow_path(void **state)
{
    (void)state;
    assert_true(all.hung.opened == 0 && all.hung.closed == 1 && !all.hung.silent);
    assert_null(strstr(all.hung.why.text, "large packets"));
}

static void a_path_that_drops_large_packets_gets_small_ones(void **state)
{
    (void)state;
    assert_true(all.first.opened == 0 && all.first.closed == 1 && all.first.silent);
    assert_in_range(all.first.closed_ms - all.started_ms, 4000, 14000);
    assert_non_null(strstr(all.first.why.text, "may drop large packets"));
    assert_non_null(strstr(all.first.why.text, "1220 bytes"));
    assert_true(all.second.opened == 1 && all.second.closed == 0);
}

static void what_is_known_of_paths(void **state)
{
    struct paths p = {0};
    char host[32];
    (void)state;
    assert_int_equal(paths_segment(&p, "a"), 0);
    assert_int_equal(paths_narrow(&p, "a", 0), 1220);
    assert_int_equal(paths_narrow(&p, "a", 0),
                     1220); /* another link, which failed at the same time */
    assert_int_equal(paths_segment(&p, "a"), 1220);
    assert_int_equal(paths_segment(&p, "b"), 0);
    assert_int_equal(paths_narrow(&p, "a", 1220), 516);
    assert_int_equal(paths_narrow(&p, "a", 516), 516);
    for (unsigned i = 0; i < PATHS_MAX; i++) {
        snprintf(host, sizeof host, "h%u", i);
        paths_narrow(&p, host, 0);
    }
    assert_int_equal(paths_segment(&p, "a"), 0); /* the oldest gives way */
    assert_int_equal(paths_segment(&p, "h15"), 1220);
}

/* Newer kernels allow filters on TCP sockets only with CAP_NET_ADMIN. */
static bool may_filter(void)
{
    struct sock_filter keep = {BPF_RET | BPF_K, 0, 0, UINT32_MAX};
    struct sock_fprog program = {1, &keep};
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    bool denied = setsockopt(fd, SOL_SOCKET, SO_ATTACH_FILTER, &program, sizeof program) < 0 &&
                  errno == EPERM;
    close(fd);
    return !denied;
}

int main(void)
{
    if (!may_filter()) {
        puts("1..1\nok 1 - silent connections # SKIP this user may not filter TCP sockets");
        return 0;
    }
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(what_is_known_of_paths),
        cmocka_unit_test(the_end_that_sends_notices),
        cmocka_unit_test(the_end_that_only_receives_notices),
        cmocka_unit_test(a_reader_that_is_busy_is_not_dead),
        cmocka_unit_test(a_process_that_stood_still_keeps_its_links),
        cmocka_unit_test(a_process_that_hangs_is_no_narrow_path),
        cmocka_unit_test(a_path_that_drops_large_packets_gets_small_ones),
    };
    return cmocka_run_group_tests(tests, run_all, end_all);
}
