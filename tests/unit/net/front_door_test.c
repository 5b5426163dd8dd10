/* The gateway of a site: each client reaches the process whose name it asks for. */
#include "tests/unit/net/front_door_bench.h"

static bool first_closed(struct bench *b)
{
    return b->guest[0].closed == 1;
}

static void each_reaches_its_own(void **state)
{
    struct bench *b = *state;
    serve(b, "ps-1.here.job-a", 1);
    serve(b, "ps-2.here.job-a", 2);
    wait_for(b, registered, 2);
    for (unsigned i = 0; i < 4; i++)
        dial(b, i, i % 2 ? "ps-2.here.job-a" : "ps-1.here.job-a");
    wait_for(b, spoke, 4);
    for (unsigned i = 0; i < 4; i++) {
        assert_int_equal(b->guest[i].answered_by, 1 + i % 2);
        assert_false(b->guest[i].closed);
    }
    assert_int_equal(counts(b).passed, 4);
}

static void addresses(void **state)
{
    struct bench *b = *state;
    static const char *const bad[] = {"tls:127.0.0.1:1/",
                                      "tls:127.0.0.1:1/../x",
                                      "tls:127.0.0.1:1/a/b",
                                      "tls:127.0.0.1:1/A",
                                      "tls:127.0.0.1:1/.a",
                                      "tls:127.0.0.1/a",
                                      "tls:/a",
                                      "tls:127.0.0.1:1 /a",
                                      "tls:127.0.0.1:1/"
                                      "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"
                                      "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"};
    struct msg_hello h = hello_of(ROLE_WORKER, 0);
    struct listener *s;
    struct link *link;
    for (unsigned i = 0; i < ARRAY_LEN(bad); i++) {
        struct err e = ERR_INIT;
        assert_int_equal(
            net_dial(b->loop, bad[i], b->worker, &h, &guest_ops, &b->guest[0], &link, &e),
            ERR_USAGE);
        assert_non_null(strstr(e.text, "tls:"));
    }
    struct err e = ERR_INIT;
    assert_int_equal(net_listen(b->loop, "tls:127.0.0.1:0/a", b->ps, &h, &serve_ops, NULL, &s, &e),
                     ERR_USAGE);
    struct door_place place = {.address = b->address, .passing = b->passing, .name = "../a"};
    assert_int_equal(net_listen_at_door(b->loop, &place, b->ps, &h, &serve_ops, NULL, &s, &e),
                     ERR_USAGE);
    place = (struct door_place){.address = b->address, .passing = "tls:127.0.0.1:1", .name = "a"};
    assert_int_equal(net_listen_at_door(b->loop, &place, b->ps, &h, &serve_ops, NULL, &s, &e),
                     ERR_USAGE);
    char host[ADDRESS_LIMIT];
    snprintf(host, sizeof host, "tls:%0330d:1", 0);
    place = (struct door_place){
        .address = host, .passing = b->passing, .name = "a-name-that-makes-it-too-long.here.job-a"};
    assert_int_equal(net_listen_at_door(b->loop, &place, b->ps, &h, &serve_ops, NULL, &s, &e),
                     ERR_USAGE);
    assert_non_null(strstr(e.text, "shorter host name"));
}

/* An address without a name works as ever at a listener, and gets nobody through a door. */
static void without_a_name(void **state)
{
    struct bench *b = *state;
    struct err e = ERR_INIT;
    struct msg_hello h = hello_of(ROLE_WORKER, 0);
    serve(b, "ps-1.here.job-a", 1);
    wait_for(b, registered, 1);
    assert_ok(net_dial(b->loop, b->address, b->worker, &h, &guest_ops, &b->guest[0],
                       &b->guest[0].link, &e));
    wait_for(b, first_closed, 1);
    assert_int_equal(b->guest[0].why.code, ERR_TEMPORARY);
    assert_int_equal(counts(b).bad, 1);
}

/* It may be a process that is on its way: the caller may try again. */
static void unknown_name(void **state)
{
    struct bench *b = *state;
    serve(b, "ps-1.here.job-a", 1);
    wait_for(b, registered, 1);
    dial(b, 0, "ps-2.here.job-a");
    wait_for(b, first_closed, 1);
    assert_int_equal(b->guest[0].why.code, ERR_TEMPORARY);
    assert_int_equal(counts(b).unknown, 1);
    assert_int_equal(counts(b).passed, 0);
}

/* A name stays with its holder; when the holder ends, who waited for it has it. */
static void name_is_held(void **state)
{
    struct bench *b = *state;
    struct listener *first = serve(b, "ps-1.here.job-a", 1);
    wait_for(b, registered, 1);
    serve(b, "ps-1.here.job-a", 2);
    wait_for(b, strange, 2); /* it tried, and tried again */
    dial(b, 0, "ps-1.here.job-a");
    wait_for(b, spoke, 1);
    assert_int_equal(b->guest[0].answered_by, 1);
    listener_close(first);
    /* In this turn the door sees the close. The name may be free too briefly to wait for that. */
    wait_for(b, strange, 2);
    wait_for(b, registered, 1);
    b->guest[1].messages = 0;
    dial(b, 1, "ps-1.here.job-a");
    wait_for(b, spoke, 2);
    assert_int_equal(b->guest[1].answered_by, 2);
}

/* The door dies with streams open; the next one stands at the same address, and the processes come
 * by themselves. */
static void streams_outlive_the_door(void **state)
{
    struct bench *b = *state;
    struct err e = ERR_INIT;
    serve(b, "ps-1.here.job-a", 1);
    wait_for(b, registered, 1);
    dial(b, 0, "ps-1.here.job-a");
    wait_for(b, spoke, 1);
    front_door_close(b->door);
    b->door = NULL;
    b->guest[0].messages = 0;
    say(&b->guest[0]);
    wait_for(b, spoke, 1);
    assert_ok(front_door_open(b->loop, &b->log, b->address, b->passing, &b->door, &e));
    assert_string_equal(front_door_address(b->door), b->address);
    wait_for(b, registered, 1);
    dial(b, 1, "ps-1.here.job-a");
    wait_for(b, spoke, 2);
    b->guest[0].messages = 0;
    say(&b->guest[0]);
    wait_for(b, spoke, 1);
    assert_int_equal(b->guest[0].opened + b->guest[1].opened, 2);
    assert_int_equal(b->guest[0].closed + b->guest[1].closed, 0);
}

static void two_doors(void **state)
{
    struct bench *b = *state;
    struct err e = ERR_INIT;
    struct front_door *second;
    assert_int_equal(
        front_door_open(b->loop, &b->log, b->address, "unix:/tmp/viaduct-front-none", &second, &e),
        ERR_CONFLICT);
    assert_int_equal(front_door_open(b->loop, &b->log, "tls:127.0.0.1:0", b->passing, &second, &e),
                     ERR_CONFLICT);
    assert_int_equal(
        front_door_open(b->loop, &b->log, "tls:127.0.0.1:0/a", b->passing, &second, &e), ERR_USAGE);
    assert_int_equal(front_door_open(b->loop, &b->log, b->passing, b->passing, &second, &e),
                     ERR_USAGE);
}

static int by_size(const void *a, const void *b)
{
    double x = *(const double *)a, y = *(const double *)b;
    return (x > y) - (x < y);
}

static double dial_us(struct bench *b, const char *address)
{
    struct err e = ERR_INIT;
    struct msg_hello h = hello_of(ROLE_WORKER, 0);
    struct guest *g = &b->guest[0];
    *g = (struct guest){.b = b};
    uint64_t start = clock_now_ns();
    assert_ok(net_dial(b->loop, address, b->worker, &h, &guest_ops, g, &g->link, &e));
    wait_for(b, spoke, 1);
    link_close(g->link);
    wait_for(b, first_closed, 1);
    return (double)(g->opened_ns - start) * 1e-3;
}

/* From dialling to opened, through the door and at a port of the process's own, in turns. */
static void cost(void **state)
{
    struct bench *b = *state;
    struct err e = ERR_INIT;
    struct listener *behind = serve(b, "ps-1.here.job-a", 1), *own;
    struct msg_hello h = hello_of(ROLE_PS, 1);
    double took[2][51];
    assert_ok(net_listen(b->loop, "tls:127.0.0.1:0", b->ps, &h, &serve_ops, NULL, &own, &e));
    wait_for(b, registered, 1);
    for (unsigned i = 0; i < 51; i++) {
        took[0][i] = dial_us(b, listener_address(own));
        took[1][i] = dial_us(b, listener_address(behind));
    }
    for (unsigned i = 0; i < 2; i++)
        qsort(took[i], 51, sizeof(double), by_size);
    fprintf(stderr,
            "# dialled and opened, median of 51, all in one thread: %.0f us at a port of its own, "
            "%.0f us through the door\n",
            took[0][25], took[1][25]);
    assert_int_equal(counts(b).passed, 51);
}

#define T(f) cmocka_unit_test_setup_teardown(f, set_up, tear_down)
int main(void)
{
    const struct CMUnitTest tests[] = {
        T(each_reaches_its_own),
        T(addresses),
        T(without_a_name),
        T(unknown_name),
        T(name_is_held),
        T(streams_outlive_the_door),
        T(two_doors),
        T(cost),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
