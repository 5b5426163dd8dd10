/* Buffers with several holders, and payloads that pass through a link in them. */
#include "lib/net/link_private.h"
#include "tests/unit/net/link_bench.h"

#define COUNT 24

static void a_spare_serves_again_until_nobody_needs_it(void **state)
{
    (void)state;
    struct buffer *first = buffer_new(BUFFER_USUAL_BYTES);
    assert_true(buffer_is_shared(buffer_hold(first)));
    buffer_release(first);
    assert_false(buffer_is_shared(first));
    struct buffer *second = buffer_new(BUFFER_USUAL_BYTES);
    assert_ptr_not_equal(first, second);
    buffer_release(first);
    buffer_release(second);
    buffer_release(buffer_new(BUFFER_USUAL_BYTES + 1));
    assert_ptr_equal(buffer_new(BUFFER_USUAL_BYTES - 1000), first);
    buffer_release(first);
    assert_int_equal(buffer_trim(), 1);
    assert_int_equal(buffer_trim(), 1);
    assert_int_equal(buffer_trim(), 0);
}

/* Holds all payloads while later ones arrive, and then returns them faster than they can leave. */
static void hold_then_return(void *arg, struct link *link, enum msg_type type, void *msg,
                             const uint8_t *payload, size_t size)
{
    static struct buffer *held[COUNT];
    static struct bytes came[COUNT];
    struct err e = ERR_INIT;
    unsigned number = ((struct msg_status *)msg)->what;
    (void)arg;
    held[number] = buffer_hold(link_buffer(link));
    came[number] = (struct bytes){payload, size};
    for (unsigned i = 0; number == COUNT - 1 && i < COUNT; i++) {
        struct msg_status m = {.what = (uint8_t)i};
        assert_ok(link_send_from(link, type, &m, came[i], held[i], &e));
        buffer_release(held[i]);
        held[i] = NULL;
    }
}

static void adopt(void *arg, struct link *link, const struct msg_hello *peer)
{
    static const struct link_ops ops = {on_opened, hold_then_return, on_closed};
    server_opened(arg, link, peer);
    link->ops = ops;
}

static void send_all(void *arg, struct link *link, const struct msg_hello *peer)
{
    on_opened(arg, link, peer);
    for (unsigned i = 0; i < COUNT; i++)
        send_numbered(arg, link, i);
}

static unsigned there_and_back(struct bench *b, bool tls)
{
    static const struct link_ops ops = {adopt, on_message, server_closed};
    struct err e = ERR_INIT;
    struct msg_hello server = hello_of(ROLE_PS, "job-a"), dialer = hello_of(ROLE_WORKER, "job-a");
    char address[ADDRESS_LIMIT];
    snprintf(address, sizeof address, tls ? "tls:127.0.0.1:0" : "unix:%s/s", b->dir);
    b->server = b->dialer = (struct side){.b = b, .expect = COUNT};
    assert_ok(net_listen(b->loop, address, b->ps, &server, &ops, b, &b->listener, &e));
    dial_as(b, b->worker, &dialer);
    b->dialer.link->ops.opened = send_all;
    run(b);
    listener_close(b->listener);
    return b->dialer.messages;
}

static void held_payloads_stay_as_they_came(void **state)
{
    assert_int_equal(there_and_back(*state, false), COUNT);
    assert_int_equal(there_and_back(*state, true), COUNT);
}

#define T(f) cmocka_unit_test_setup_teardown(f, set_up, tear_down)
int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_spare_serves_again_until_nobody_needs_it),
        T(held_payloads_stay_as_they_came),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
