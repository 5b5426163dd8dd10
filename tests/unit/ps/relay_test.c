/* The relay's decisions. tests/torchrun/test_post.py has it with real connections. */
#include "lib/base/training/encoding.h"
#include "lib/base/patience.h"
#include "ps/relay.h"
#include "tests/unit/unit.h"

struct rank {
    struct relay_seat *seat;
    struct msg_mail open, last; /* last: of the counted messages that it got */
    uint64_t received, credit_bytes;
};

static struct relay relay;
static struct mail_world world;
static struct err e;
static uint8_t payload[MAIL_PAYLOAD_BYTES];
static struct rank a, b, c;

static void on_ready(void *peer)
{
    assert_non_null(peer);
}

static void on_replaced(void *peer)
{
    ((struct rank *)peer)->seat = NULL;
}

static unsigned fetch(struct rank *r)
{
    struct msg_mail m;
    const struct mail_item *item;
    unsigned count = 0;
    while (relay_next(r->seat, &m, &item)) {
        r->credit_bytes = m.credit_bytes;
        r->last = item ? m : r->last;
        count += item != NULL;
    }
    r->received += count;
    return count;
}

static int dial(struct rank *r)
{
    r->open.received = r->received;
    return relay_open(&relay, r, (uint8_t)mail_site_of(&world, r->open.rank), &r->open, &r->seat,
                      &e);
}

static unsigned enter(struct rank *r, uint16_t rank)
{
    *r = (struct rank){.open = {.kind = MAIL_OPEN, .rank = rank, .open = {.world = world}}};
    assert_int_equal(dial(r), 0);
    r->open.open.again = true;
    return fetch(r);
}

static int say(struct rank *r, enum mail_kind kind, uint8_t other, size_t body_bytes)
{
    struct msg_mail m = {.kind = kind, .rank = other, .received = r->received, .to_count = 1};
    payload[0] = other;
    return relay_receive(&relay, r->seat, &m, (struct bytes){payload, 2 + body_bytes}, NULL, &e);
}

static int set_up(void **state)
{
    (void)state;
    relay = (struct relay){.ready = on_ready, .replaced = on_replaced};
    world = (struct mail_world){.start = 7, .site_count = 2, .site = {1, 2}, .ranks = {1, 2}};
    return 0;
}

static int tear_down(void **state)
{
    (void)state;
    relay_fini(&relay);
    return relay.held_bytes || relay.seats;
}

static void a_large_world_has_small_windows_that_grow_with_use(void **state)
{
    (void)state;
    world.ranks[1] = RANKS_LIMIT - 1;
    enter(&a, 0);
    assert_int_equal(a.credit_bytes, RELAY_ROOM_BYTES / RANKS_LIMIT);
    assert_int_equal(say(&a, MAIL_DATA, 1, MAIL_BODY_BYTES), 0);
    assert_int_equal(enter(&b, 1), 1);
    fetch(&a);
    assert_int_equal(say(&a, MAIL_DATA, 1, 1), ERR_CORRUPT);
    for (unsigned i = 0; i < 140; i++) {
        assert_int_equal(say(&b, MAIL_ACK, 0, 0), 0);
        assert_int_equal(relay.held_bytes, 0);
        fetch(&a);
        assert_int_equal(say(&a, MAIL_DATA, 1, MAIL_BODY_BYTES), 0);
        assert_int_equal(fetch(&b), 1);
    }
    assert_int_equal(a.credit_bytes, 140 * mail_cost(MAIL_BODY_BYTES, 1) + RELAY_WINDOW_BYTES);
    assert_int_equal(relay.transit_bytes, 141ull * MAIL_BODY_BYTES);
}

static void a_new_connection_gets_what_the_old_one_lost(void **state)
{
    (void)state;
    enter(&a, 0);
    for (unsigned i = 0; i < 3; i++)
        assert_int_equal(say(&a, MAIL_DATA, 1, 1), 0);
    assert_int_equal(enter(&b, 1), 3);
    c = b;
    c.received = 1;
    assert_int_equal(dial(&c), 0);
    assert_null(b.seat);
    assert_int_equal(fetch(&c), 2);

    relay_detach(c.seat, 100);
    relay_tick(&relay, 99);
    assert_int_equal(dial(&c), 0);
    relay_tick(&relay, 100);
    assert_int_equal(fetch(&a) + fetch(&c), 0);

    relay_detach(c.seat, 200);
    relay_tick(&relay, 200);
    assert_int_equal(fetch(&a), 1);
    assert_true(a.last.kind == MAIL_DIED && a.last.rank == 1);
    assert_int_equal(dial(&c), ERR_ABORTED);
}

/* Of a sum of the ranks 2, 0 and 1, in that order. */
static int give(struct rank *r, uint8_t encoding, const void *body, size_t size)
{
    const struct msg_mail m = {
        .kind = MAIL_ADDEND, .received = r->received, .to_count = 3, .encoding = encoding};
    memcpy(payload, (uint16_t[]){2, 0, 1}, 6);
    memcpy(payload + 6, body, size);
    const int rc = relay_receive(&relay, r->seat, &m, (struct bytes){payload, 6 + size}, NULL, &e);
    memset(payload, 0, 6);
    return rc;
}

static void assert_sum(struct rank *r, const void *body, size_t size)
{
    struct msg_mail m;
    const struct mail_item *item;
    assert_true(relay_next(r->seat, &m, &item) && m.kind == MAIL_DATA && m.rank == 2);
    assert_int_equal(item->size, size);
    assert_memory_equal(item->payload, body, size);
    r->received++;
}

static void addends_are_added_in_their_listed_order_and_hold_no_credit(void **state)
{
    (void)state;
    enter(&a, 0), enter(&b, 1), enter(&c, 2);
    assert_int_equal(give(&b, ENCODING_FLOAT32, (float[]){1, 2}, 8), 0);
    assert_int_equal(give(&a, ENCODING_FLOAT32, (float[]){-1e20f, 3}, 8), 0);
    assert_int_equal(fetch(&a), 0);
    assert_int_equal(a.credit_bytes, RELAY_WINDOW_BYTES + mail_cost(8, 3));
    assert_int_equal(give(&c, ENCODING_FLOAT32, (float[]){1e20f, 4}, 8), 0);
    for (struct rank **r = (struct rank *[]){&a, &b, &c, NULL}; *r; r++) {
        assert_sum(*r, (float[]){1, 9}, 8);
        assert_int_equal(say(*r, MAIL_ACK, 0, 0), 0);
    }
    assert_int_equal(relay.held_bytes, 0);
    assert_int_equal(relay.transit_bytes, 3 * 8);
    assert_int_equal(give(&a, ENCODING_FLOAT32, (float[]){1}, 4), 0);
    assert_int_equal(give(&a, ENCODING_FLOAT32, (float[]){1}, 4), ERR_CORRUPT);
    assert_int_equal(give(&b, ENCODING_BFLOAT16 + 1, "", 0), ERR_CORRUPT);
}

static void addends_that_do_not_fit_together_give_an_empty_sum(void **state)
{
    (void)state;
    const int32_t right[] = {2, 0x40003f80}; /* a span of 1 and 2, as bfloat16 */
    const int32_t wrong[][3] = {{1, 0}, {3, 0}, {0, 0}, {-2, 0}, {INT32_MIN, 0}, {2, 0, 2}};
    enter(&a, 0), enter(&b, 1), enter(&c, 2);
    for (unsigned i = 0; i <= ARRAY_LEN(wrong); i++) {
        const bool fits = i == ARRAY_LEN(wrong);
        assert_int_equal(give(&c, ENCODING_BFLOAT16, right, 8), 0);
        assert_int_equal(give(&a, ENCODING_BFLOAT16, right, 8), 0);
        assert_int_equal(give(&b, ENCODING_BFLOAT16, fits ? right : wrong[i], i == 5 ? 12 : 8), 0);
        assert_sum(&a, (int32_t[]){2, 0x40c04040}, fits ? 8 : 0);
    }
}

static void c_talks(uint64_t from_ms, uint64_t until_ms)
{
    for (uint64_t now_ms = from_ms; now_ms <= until_ms; now_ms += 1000) {
        assert_int_equal(say(&c, MAIL_ACK, 0, 0), 0);
        relay_tick(&relay, now_ms);
    }
}

/* Rank a is at the relay's site. The other two are at another site, and b loses its connection. */
static void b_is_cut_off(void)
{
    relay.outlasts_pauses = true;
    relay.site = 1;
    enter(&a, 0);
    enter(&b, 1);
    enter(&c, 2);
    c_talks(10000, 10000);
    relay_detach(b.seat, 15000);
}

static void a_rank_dies_in_time_while_its_site_is_heard(void **state)
{
    (void)state;
    b_is_cut_off();
    c_talks(11000, 15000);
    assert_int_equal(fetch(&a), 1);
}

static void the_time_of_a_rank_begins_again_after_a_pause_of_its_site(void **state)
{
    (void)state;
    b_is_cut_off();
    relay_tick(&relay, 14000);
    relay_tick(&relay, 1000000);
    c_talks(1001000, 1000000 + PATIENCE_RETURN_MS - 1);
    assert_int_equal(fetch(&a), 0);
    c_talks(1000000 + PATIENCE_RETURN_MS, 1000000 + PATIENCE_RETURN_MS);
    assert_int_equal(fetch(&a), 1);
}

static void a_pause_spares_neither_the_own_site_nor_an_earlier_start(void **state)
{
    (void)state;
    b_is_cut_off();
    assert_int_equal(say(&a, MAIL_DATA, 1, 1), 0);
    relay_detach(a.seat, 15000);
    relay_tick(&relay, 20000);
    assert_true(fetch(&c) == 1 && c.last.kind == MAIL_DIED && c.last.rank == 0);
    relay_detach(c.seat, 25000);
    world.start++;
    enter(&a, 0);
    relay_tick(&relay, 20000 + PATIENCE_RETURN_MS);
    assert_int_equal(relay.held_bytes, 0);
}

static void a_close_follows_the_last_message_and_goes_to_those_who_ask(void **state)
{
    (void)state;
    enter(&a, 0);
    enter(&b, 1);
    assert_int_equal(say(&b, MAIL_WATCH, 0, 0), 0);
    assert_int_equal(say(&a, MAIL_DATA, 1, 1), 0);
    assert_int_equal(say(&a, MAIL_CLOSED, 0, 0), 0);
    assert_int_equal(say(&a, MAIL_DATA, 1, 1), ERR_CORRUPT);
    assert_int_equal(fetch(&b), 2);
    assert_int_equal(b.last.kind, MAIL_CLOSED);
    assert_int_equal(say(&b, MAIL_DATA, 0, 1), 0);
    assert_int_equal(relay.held_bytes, 0);
    assert_int_equal(enter(&c, 2), 0);
    for (unsigned i = 0; i < 2; i++)
        assert_int_equal(say(&c, MAIL_WATCH, 0, 0), 0);
    assert_int_equal(fetch(&c), 1);
}

static void an_earlier_start_goes_with_its_last_rank(void **state)
{
    (void)state;
    enter(&a, 0);
    assert_int_equal(say(&a, MAIL_DATA, 1, 1), 0);
    world.start++;
    assert_int_equal(enter(&b, 1), 0);
    relay_tick(&relay, 0);
    assert_int_equal(relay.held_bytes, mail_cost(1, 1));
    relay_detach(a.seat, 0);
    relay_tick(&relay, 0);
    assert_int_equal(relay.held_bytes + fetch(&b), 0);
    assert_int_equal(dial(&a), ERR_ABORTED);
}

static void bad_input_is_refused(void **state)
{
    (void)state;
    enter(&a, 0);
    assert_int_equal(say(&a, MAIL_DATA, 3, 1), ERR_CORRUPT);
    assert_int_equal(say(&a, MAIL_DATA, 1, MAIL_BODY_BYTES + 1), ERR_CORRUPT);
    assert_int_equal(say(&a, MAIL_WATCH, 3, 0), ERR_CORRUPT);
    assert_int_equal(say(&a, MAIL_DIED, 1, 0), ERR_CORRUPT);
    b = a;
    a.received++;
    assert_int_equal(say(&a, MAIL_ACK, 0, 0), ERR_CORRUPT);
    assert_int_equal(relay_open(&relay, &b, 2, &b.open, &b.seat, &e), ERR_DENIED);
    b.open.open.world.ranks[0] = 2;
    assert_int_equal(dial(&b), ERR_CONFLICT);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)
int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(a_large_world_has_small_windows_that_grow_with_use),
        TEST(a_new_connection_gets_what_the_old_one_lost),
        TEST(addends_are_added_in_their_listed_order_and_hold_no_credit),
        TEST(addends_that_do_not_fit_together_give_an_empty_sum),
        TEST(a_rank_dies_in_time_while_its_site_is_heard),
        TEST(the_time_of_a_rank_begins_again_after_a_pause_of_its_site),
        TEST(a_pause_spares_neither_the_own_site_nor_an_earlier_start),
        TEST(a_close_follows_the_last_message_and_goes_to_those_who_ask),
        TEST(an_earlier_start_goes_with_its_last_rank),
        TEST(bad_input_is_refused),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
