/* Both ends of a TLS link update their keys while messages flow, and none is damaged or lost. */
#include <openssl/ssl.h>

#include "lib/net/tls.h"
#include "tests/unit/net/link_bench.h"

#define MESSAGES 12

struct seen {
    unsigned updates, records, most_records; /* that arrive; records: with one key */
};

static void on_tls(int sent, int version, int type, const void *bytes, size_t size, SSL *ssl,
                   void *arg)
{
    struct seen *s = arg;
    const uint8_t *first = bytes;
    (void)version;
    (void)ssl;
    if (sent || size == 0)
        return;
    if (type == SSL3_RT_HANDSHAKE && *first == SSL3_MT_KEY_UPDATE) {
        s->updates++;
        s->records = 0;
    } else if (type == SSL3_RT_INNER_CONTENT_TYPE && *first == SSL3_RT_APPLICATION_DATA) {
        s->records++;
        s->most_records = MAX(s->most_records, s->records);
    }
}

static void mirror_messages(struct bench *b, uint32_t records_per_key, struct seen seen[2])
{
    struct identity *ends[] = {b->worker, b->ps};
    const struct msg_hello hello = hello_of(ROLE_WORKER, "job-a");
    for (unsigned i = 0; i < 2; i++) {
        ends[i]->records_per_key = records_per_key;
        SSL_CTX_set_msg_callback(ends[i]->ctx, on_tls);
        SSL_CTX_set_msg_callback_arg(ends[i]->ctx, &seen[i]);
    }
    b->server.mirror = 1;
    b->dialer.expect = MESSAGES;
    listen_as(b, true, b->ps, ROLE_PS, "job-a");
    dial_as(b, b->worker, &hello);
    for (unsigned i = 0; i < MESSAGES; i++)
        send_numbered(&b->dialer, b->dialer.link, i);
    run(b);
    assert_int_equal(b->server.messages, MESSAGES);
    assert_int_equal(b->dialer.messages, MESSAGES);
}

static void expect_updates(struct bench *b, uint32_t records_per_key)
{
    struct seen seen[2] = {{0}};
    mirror_messages(b, records_per_key, seen);
    for (unsigned i = 0; i < 2; i++) {
        assert_int_equal(seen[i].most_records, records_per_key);
        assert_true(seen[i].updates >= BIG / 16384 / records_per_key);
    }
}

static void no_key_is_used_beyond_its_limit(void **state)
{
    expect_updates(*state, 7);
}

/* Then an update also falls on each end of the send buffer. */
static void a_key_per_record(void **state)
{
    expect_updates(*state, 1);
}

static void a_short_link_keeps_its_keys(void **state)
{
    struct seen seen[2] = {{0}};
    mirror_messages(*state, 0, seen);
    assert_int_equal(seen[0].updates + seen[1].updates, 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(no_key_is_used_beyond_its_limit, set_up, tear_down),
        cmocka_unit_test_setup_teardown(a_key_per_record, set_up, tear_down),
        cmocka_unit_test_setup_teardown(a_short_link_keeps_its_keys, set_up, tear_down),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
