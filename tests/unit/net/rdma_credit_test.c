/* Two ends with the credit core, under random schedules. The model counts buffers by itself. */
#include "lib/net/rdma_credit.h"
#include "tests/unit/unit.h"

#define PACKETS 300

struct end {
    struct credit credit;
    enum rdma_packet packet[2 * PACKETS];
    /* of its packets: posted, arrived at the peer, completed here, seen by the peer */
    unsigned sent, arrived, completed, seen;
    unsigned written, unread, read; /* data */
    unsigned buffers, fewest_buffers;
};
enum action { WRITE, GRANT, ARRIVE, COMPLETE, SEE, READ, ACTIONS };

static bool send_one(struct end *e, enum rdma_packet kind)
{
    if (!credit_send(&e->credit, kind))
        return false;
    e->packet[e->sent++] = kind;
    e->written += kind == PACKET_DATA;
    assert_true(e->sent - e->completed <= RDMA_SENDS);
    return true;
}

static bool act(struct end *e, struct end *peer, enum action action)
{
    if (action == WRITE)
        return e->written < PACKETS && send_one(e, PACKET_DATA);
    if (action == GRANT)
        return send_one(e, PACKET_GRANT);
    if (action == ARRIVE && e->arrived < e->sent) {
        assert_true(peer->buffers-- > 0);
        peer->fewest_buffers = MIN(peer->fewest_buffers, peer->buffers);
        e->arrived++;
    } else if (action == COMPLETE && e->completed < e->arrived) {
        credit_on_sent(&e->credit);
        e->completed++;
    } else if (action == SEE && peer->seen < peer->arrived) {
        enum rdma_packet kind = peer->packet[peer->seen++];
        assert_true(credit_on_packet(&e->credit, kind));
        e->buffers += kind == PACKET_GRANT;
        e->unread += kind == PACKET_DATA;
    } else if (action == READ && e->unread > 0) {
        credit_on_read(&e->credit);
        e->unread--, e->read++, e->buffers++;
    } else {
        return false;
    }
    return true;
}

/* Repeats one action, so that queues become full and empty. false: no action is possible. */
static bool burst(struct end end[2], struct test_random *r)
{
    unsigned first = test_u32(r) % (2 * ACTIONS), times = 1 + test_u32(r) % 60, done = 0;
    for (unsigned i = first; i < first + 2 * ACTIONS && done == 0; i++)
        while (done < times && act(&end[i % 2], &end[1 - i % 2], (enum action)(i / 2 % ACTIONS)))
            done++;
    return done > 0;
}

static void test_no_overrun_no_deadlock(void **state)
{
    struct test_random r = {.seed = test_seed()};
    unsigned fewest = RDMA_RECEIVES;
    (void)state;
    for (unsigned run = 0; run < 3000; run++) {
        const struct end fresh = {.buffers = RDMA_RECEIVES, .fewest_buffers = RDMA_RECEIVES};
        struct end end[2] = {fresh, fresh};
        unsigned back = run % 4 ? PACKETS : 0;
        end[1].written = PACKETS - back;
        while (burst(end, &r))
            continue;
        assert_int_equal(end[1].read, PACKETS);
        assert_int_equal(end[0].read, back);
        fewest = MIN(fewest, MIN(end[0].fewest_buffers, end[1].fewest_buffers));
    }
    assert_int_equal(fewest, 0); /* the schedules have reached the worst case */
}

static void test_peer_breaks_rules(void **state)
{
    struct credit c = {0};
    (void)state;
    assert_false(credit_on_packet(&c, PACKET_GRANT));
    for (unsigned i = 0; i < RDMA_WINDOW; i++)
        assert_true(credit_on_packet(&c, PACKET_DATA));
    credit_on_read(&c);
    assert_false(credit_on_packet(&c, PACKET_DATA));
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(test_no_overrun_no_deadlock),
                                       cmocka_unit_test(test_peer_breaks_rules)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
