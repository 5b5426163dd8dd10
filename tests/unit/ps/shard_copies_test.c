/* A primary and its copies: what is sent, what is sent again, and who may become primary. */
#include "tests/unit/ps/shard_world.h"

/* An in-sync copy gets its first weights from its primary at slot 0. */
static void fill(struct shard *s, uint32_t view)
{
    for (uint32_t b = 0; b < BLOCKS; b++) {
        struct msg_block m = {.view = view, .generation = 1, .version = 0, .block = b};
        assert_int_equal(shard_on_block(s, 0, 1, &m), SHARD_STORE);
        shard_block_stored(s, 0, b, out);
    }
}

static void test_prepared_and_published_wait_for_the_copy(void **state)
{
    (void)state;
    struct shard *s = make(0, 1, BLOCKS);
    struct view v = view_of(1, 1, 2, (uint8_t[]){COPY_PRIMARY, COPY_SYNC});
    shard_on_view(s, 0, &v, out);
    seed(s, 1, BLOCKS);
    ack(s, 1, 1, 0, true, false);
    give(s, 1, 0, 0, LANES, 1, 0, BLOCKS);
    const struct shard_action *a = find(SHARD_SEND_REPLICATE);
    assert_non_null(a);
    assert_int_equal(a->u.replicate.with_data[0], 1);
    assert_null(find(SHARD_SEND_PREPARED));
    ack(s, 1, 1, 0, true, true);
    assert_int_equal(find(SHARD_SEND_PREPARED)->u.prepared.cover_count, 1);
    commit(s, 1, 0, 1);
    assert_non_null(find(SHARD_APPLY));
    assert_null(find(SHARD_PUBLISH));
    bool any;
    shard_published(s, &any);
    assert_false(any);
    assert_int_equal(find(SHARD_SEND_REPLICATE)->u.replicate.record_count, 1);
    ack(s, 1, 1, 1, true, false);
    assert_int_equal(find(SHARD_PUBLISH)->version, 1);
    free(s);
}

/* A primary, and a copy at site 1 that is level with it. */
static struct shard *primary_with_a_copy(void)
{
    struct shard *s = make(0, 1, BLOCKS);
    struct view v = view_of(1, 1, 2, (uint8_t[]){COPY_PRIMARY, COPY_SYNC});
    shard_on_view(s, 0, &v, out);
    seed(s, 1, BLOCKS);
    ack(s, 1, 1, 0, true, false);
    return s;
}

/* No clock sends data again: it asks, and the answer tells. */
static void test_data_are_sent_again_when_the_copy_lacks_them(void **state)
{
    (void)state;
    struct shard *s = primary_with_a_copy();
    give(s, 1, 0, 0, LANES, 1, 0, BLOCKS);
    uint32_t turn = find(SHARD_SEND_REPLICATE)->u.replicate.turn;
    shard_on_tick(s, 50, out);
    assert_null(find(SHARD_SEND_REPLICATE));
    shard_on_tick(s, 150, out);
    assert_int_equal(find(SHARD_SEND_REPLICATE)->u.replicate.name_count, 0);
    assert_int_equal(find(SHARD_SEND_REPLICATE)->u.replicate.turn, turn + 1);
    assert_non_null(find(SHARD_SEND_PREPARED));
    ack_at(s, 160, turn, 1, 1, 0, true, NULL); /* its data may still be coming */
    assert_null(find(SHARD_SEND_REPLICATE));
    ack_at(s, 170, turn + 1, 1, 1, 0, true, NULL);
    assert_int_equal(find(SHARD_SEND_REPLICATE)->u.replicate.name_count, 1);
    ack_at(s, 180, turn + 1, 1, 1, 0, true, NULL);
    assert_null(find(SHARD_SEND_REPLICATE));
    free(s);
}

static void test_a_new_link_repeats_no_data_unasked(void **state)
{
    (void)state;
    struct shard *s = primary_with_a_copy();
    give(s, 1, 0, 0, LANES, 1, 0, BLOCKS);
    shard_on_link(s, 10, 1, out);
    assert_int_equal(find(SHARD_SEND_REPLICATE)->u.replicate.name_count, 0);
    free(s);
}

/* SAID. The ranks of the copy's site give it their sum themselves. */
static void test_what_a_copy_gets_at_its_own_site_is_not_sent_there(void **state)
{
    (void)state;
    struct name name = all_lanes(1);
    struct shard *s = primary_with_a_copy();
    give_from(1, s, 1, 0, 0, LANES, 1, 0, BLOCKS);
    assert_null(find(SHARD_SEND_REPLICATE));
    assert_false(reported()); /* it has not said that it holds it */
    ack_at(s, 10, 0, 1, 1, 0, true, &name);
    assert_true(reported());
    free(s);
}

static void test_a_copy_that_lacks_it_after_a_while_is_sent_it(void **state)
{
    (void)state;
    struct shard *s = primary_with_a_copy();
    give_from(1, s, 1, 0, 0, LANES, 1, 0, BLOCKS);
    ack_at(s, 50, 9, 1, 1, 0, true, NULL);
    assert_null(find(SHARD_SEND_REPLICATE)); /* its ranks may still be at it */
    ack_at(s, 150, 9, 1, 1, 0, true, NULL);
    assert_int_equal(find(SHARD_SEND_REPLICATE)->u.replicate.name_count, 1);
    free(s);
}

/* The short way is the quick one: the copy may hold a name of which its primary has nothing yet. */
static void test_a_name_that_only_the_copy_holds_waits_for_its_data(void **state)
{
    (void)state;
    struct name name = all_lanes(1);
    struct shard *s = primary_with_a_copy();
    ack_at(s, 0, 0, 1, 1, 0, true, &name);
    assert_false(reported());
    struct msg_offer offer = {
        .view = 1, .generation = 1, .block_count = BLOCKS, .name_count = 1, .name = {name}};
    struct msg_wanted wanted;
    assert_true(shard_on_offer(s, &offer, &wanted));
    assert_int_equal(wanted.names, 1);
    assert_int_equal(give_from(1, s, 1, 0, 0, LANES, 1, 0, 1), SHARD_STORE);
    assert_false(reported());
    assert_int_equal(give_from(1, s, 1, 0, 0, LANES, 1, 1, BLOCKS - 1), SHARD_STORE);
    assert_true(reported());
    assert_int_equal(find(SHARD_SEND_PREPARED)->u.prepared.totals.samples, LANES);
    assert_true(shard_on_offer(s, &offer, &wanted));
    assert_int_equal(wanted.names, 0);
    offer.round = 1;
    assert_false(shard_on_offer(s, &offer, &wanted));
    free(s);
}

static void test_a_copy_takes_sums_and_says_so(void **state)
{
    (void)state;
    struct shard *s = make(1, 1, BLOCKS);
    struct view v = view_of(1, 1, 2, (uint8_t[]){COPY_PRIMARY, COPY_SYNC});
    shard_on_view(s, 0, &v, out);
    fill(s, 1);
    assert_int_equal(give_from(1, s, 1, 0, 0, LANES, 1, 0, 1), SHARD_STORE);
    assert_null(find(SHARD_SEND_ACK));
    assert_int_equal(give_from(1, s, 1, 0, 0, LANES, 1, 1, BLOCKS - 1), SHARD_STORE);
    assert_int_equal(find(SHARD_SEND_ACK)->u.ack.name_count, 1);
    v = view_of(2, 1, 2, (uint8_t[]){COPY_PRIMARY, COPY_COPYING});
    shard_on_view(s, 0, &v, out);
    assert_int_equal(give_from(1, s, 2, 0, 0, LANES, 2, 0, BLOCKS), SHARD_STALE);
    free(s);
}

/* While its link has not taken what was sent before, more of it would only make the link slower
 * (docs/design/protocol.md). */
static void test_nothing_is_sent_again_over_a_busy_link(void **state)
{
    (void)state;
    struct shard *s = make(0, 1, BLOCKS);
    struct view v = view_of(1, 1, 2, (uint8_t[]){COPY_PRIMARY, COPY_SYNC});
    shard_on_view(s, 0, &v, out);
    seed(s, 1, BLOCKS);
    ack(s, 1, 1, 0, true, false);
    give(s, 1, 0, 0, LANES, 1, 0, BLOCKS);
    for (uint64_t now = 50; now <= 1000; now += 50) {
        shard_on_busy(s, now, 1);
        shard_on_tick(s, now, out);
        assert_null(find(SHARD_SEND_REPLICATE));
    }
    shard_on_tick(s, 1150, out);
    assert_non_null(find(SHARD_SEND_REPLICATE));
    free(s);
}

static void test_another_instance_has_no_role(void **state)
{
    (void)state;
    /* restarted: the view still speaks of instance 1 */
    struct shard *s = make(0, 2, BLOCKS);
    struct view v = view_of(1, 1, 1, (uint8_t[]){COPY_PRIMARY});
    shard_on_view(s, 0, &v, out);
    assert_int_equal(shard_state(s), SHARD_NONE);
    assert_null(find(SHARD_LOAD_BASE));
    free(s);
}

static void test_a_copy_that_left_starts_blank(void **state)
{
    (void)state;
    struct shard *s = make(1, 1, BLOCKS);
    struct view v = view_of(1, 1, 2, (uint8_t[]){COPY_PRIMARY, COPY_SYNC});
    shard_on_view(s, 0, &v, out);
    fill(s, 1);
    v = view_of(2, 1, 2, (uint8_t[]){COPY_PRIMARY, COPY_COPYING});
    shard_on_view(s, 0, &v, out);
    assert_int_equal(shard_state(s), SHARD_COPYING);
    assert_false(find(SHARD_SEND_ACK)->u.ack.complete); /* its own state is never trusted */
    fill(s, 2);
    assert_true(find(SHARD_SEND_ACK)->u.ack.complete);
    free(s);
}

/* Slot 1 as an in-sync copy of `copies`, and what its primary sends it: one name, with all its
 * blocks. */
static struct shard *copy_in_sync(unsigned copies, struct msg_replicate **name)
{
    struct shard *s = make(1, 1, BLOCKS);
    struct view v = view_of(1, 1, copies, (uint8_t[]){COPY_PRIMARY, COPY_SYNC, COPY_SYNC});
    struct msg_replicate *m = calloc(1, sizeof *m);
    shard_on_view(s, 0, &v, out);
    fill(s, 1);
    m->view = m->generation = 1;
    m->name_count = 1;
    m->name[0] = all_lanes(0);
    m->with_data[0] = 1;
    m->block_count = BLOCKS;
    *name = m;
    return s;
}

/* Three copies; the primary passed a record to slot 1 only, and died. Slot 2 becomes primary and
 * must learn the record from slot 1. */
static void test_a_new_primary_that_lags_learns_the_record(void **state)
{
    (void)state;
    struct msg_replicate *m;
    struct shard *ahead = copy_in_sync(3, &m);
    uint16_t index[NAMES_LIMIT];
    assert_int_equal(shard_on_replicate(ahead, 0, 1, m, index), SHARD_STORE);
    shard_replicated(ahead, 0, 0, m, index, out);
    m->name_count = 0;
    m->version = 1;
    m->record_count = 1;
    m->record[0] = record_of(0, 1);
    assert_int_equal(shard_on_replicate(ahead, 0, 1, m, index), SHARD_STORE);
    shard_replicated(ahead, 0, 0, m, index, out);
    assert_int_equal(shard_version(ahead), 1);
    assert_null(find(SHARD_PUBLISH)); /* slot 2 may not hold it */

    struct view v = view_of(2, 1, 3, (uint8_t[]){COPY_NONE, COPY_SYNC, COPY_PRIMARY});
    shard_on_view(ahead, 0, &v, out);
    memset(m, 0, sizeof *m);
    m->view = 2;
    m->generation = 1;
    assert_int_equal(shard_on_replicate(ahead, 2, 1, m, index), SHARD_STORE);
    shard_replicated(ahead, 0, 2, m, index, out);
    const struct shard_action *a = find(SHARD_SEND_REPLICATE);
    assert_non_null(a);
    assert_int_equal(a->slot, 2);
    assert_int_equal(a->u.replicate.record[0].round, 0);
    bool any;
    shard_published(ahead, &any);
    assert_false(any);
    free(m);
    free(ahead);
}

/* The primary passes records on, so that no copy is ahead of it. */
static void test_a_copy_takes_records_from_its_primary_only(void **state)
{
    (void)state;
    struct msg_replicate *m;
    struct shard *s = copy_in_sync(2, &m);
    uint16_t index[NAMES_LIMIT];
    assert_int_equal(shard_on_replicate(s, 0, 1, m, index), SHARD_STORE);
    shard_replicated(s, 0, 0, m, index, out);
    commit(s, 1, 0, 1);
    assert_null(find(SHARD_APPLY));
    assert_int_equal(shard_version(s), 0);
    free(m);
    free(s);
}

/* Half of a name is no name, and asks for nothing; the other half may come first, and either
 * twice. */
static void test_a_large_name_reaches_a_copy_in_pieces(void **state)
{
    (void)state;
    struct msg_replicate *m;
    struct shard *s = copy_in_sync(2, &m);
    uint16_t index[NAMES_LIMIT];
    static const struct {
        uint32_t first, count;
        bool whole;
    } piece[] = {{1, BLOCKS - 1, false}, {1, BLOCKS - 1, false}, {0, 1, true}};
    for (size_t i = 0; i < sizeof piece / sizeof piece[0]; i++) {
        m->block_first = piece[i].first;
        m->block_count = piece[i].count;
        assert_int_equal(shard_on_replicate(s, 0, 1, m, index), SHARD_STORE);
        assert_int_not_equal(index[0], UINT16_MAX);
        shard_replicated(s, 0, 0, m, index, out);
        const struct shard_action *ack = find(SHARD_SEND_ACK);
        assert_true(piece[i].whole ? ack && ack->u.ack.name_count == 1 : !ack);
    }
    assert_int_equal(shard_on_replicate(s, 0, 1, m, index), SHARD_STORE);
    assert_int_equal(index[0], UINT16_MAX); /* it has all of it */
    m->block_count = BLOCKS + 1;
    assert_int_equal(shard_on_replicate(s, 0, 1, m, index), SHARD_REFUSE);
    m->block_first = m->block_count = UINT32_MAX;
    assert_int_equal(shard_on_replicate(s, 0, 1, m, index), SHARD_REFUSE);
    free(m);
    free(s);
}

static void test_first_weights_come_from_the_primary(void **state)
{
    (void)state;
    struct shard *s = make(1, 1, BLOCKS);
    struct view v = view_of(1, 1, 2, (uint8_t[]){COPY_PRIMARY, COPY_SYNC});
    struct msg_seed m = {.view = 1, .generation = 1, .block_count = BLOCKS};
    shard_on_view(s, 0, &v, out);
    /* other ranks may make other bits */
    assert_int_equal(shard_on_seed(s, &m), SHARD_DUPLICATE);
    fill(s, 1);
    assert_int_equal(shard_state(s), SHARD_SERVING);
    free(s);
}

/* A primary alone commits `rounds`, of which `synced` are durable; then slot 1 copies it, and may
 * say that it has nothing: what is it sent? */
static struct msg_replicate *sent_to_a_new_copy(struct shard *s, uint64_t rounds, uint64_t synced,
                                                bool heard)
{
    struct view v = view_of(1, 1, 2, (uint8_t[]){COPY_PRIMARY, COPY_NONE});
    struct msg_commit *c = calloc(1, sizeof *c);
    shard_on_view(s, 0, &v, out);
    seed(s, 1, BLOCKS);
    *c = (struct msg_commit){.view = 1, .generation = 1, .synced = synced, .record_count = 1};
    for (uint64_t r = 0; r < rounds; r++) {
        give(s, 1, r, 0, LANES, 1, 0, BLOCKS);
        c->record[0] = record_of(r, 1);
        shard_on_commit(s, 0, c, out);
    }
    free(c);
    assert_int_equal(shard_version(s), rounds);
    v = view_of(2, 1, 2, (uint8_t[]){COPY_PRIMARY, COPY_COPYING});
    shard_on_view(s, 0, &v, out);
    if (heard)
        ack(s, 2, 1, 0, false, false);
    assert_non_null(find(SHARD_SEND_REPLICATE));
    struct msg_replicate *m = malloc(sizeof *m);
    assert_non_null(m);
    *m = find(SHARD_SEND_REPLICATE)->u.replicate;
    return m;
}

/* Returns the version that a new copy has after it was sent `m`. */
static uint64_t version_after(const struct msg_replicate *m)
{
    struct shard *s = make(1, 1, BLOCKS);
    struct view v = view_of(2, 1, 2, (uint8_t[]){COPY_PRIMARY, COPY_COPYING});
    uint16_t index[NAMES_LIMIT];
    shard_on_view(s, 0, &v, out);
    assert_int_equal(shard_on_replicate(s, 0, 1, m, index), SHARD_STORE);
    shard_replicated(s, 0, 0, m, index, out);
    uint64_t version = shard_version(s);
    free(s);
    return version;
}

static void test_a_copy_that_skips_ahead_takes_the_last_record(void **state)
{
    (void)state;
    struct shard *s = make(0, 1, BLOCKS);
    /* the log needs none of them any more */
    struct msg_replicate *m = sent_to_a_new_copy(s, 2, 2, false);
    assert_int_equal(m->record_count, 1);
    assert_int_equal(m->record[0].round, 1);
    assert_int_equal(version_after(m), 2);
    free(m);
    free(s);
}

static void test_a_copy_far_behind_is_sent_the_newest_records(void **state)
{
    (void)state;
    struct shard *s = make(0, 1, BLOCKS);
    struct msg_replicate *m = sent_to_a_new_copy(s, RECORDS_LIMIT + 4, RECORDS_LIMIT, true);
    assert_int_equal(m->record[m->record_count - 1].round, RECORDS_LIMIT + 3);
    assert_int_equal(version_after(m), RECORDS_LIMIT + 4);
    free(m);
    free(s);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_prepared_and_published_wait_for_the_copy),
        cmocka_unit_test(test_data_are_sent_again_when_the_copy_lacks_them),
        cmocka_unit_test(test_a_new_link_repeats_no_data_unasked),
        cmocka_unit_test(test_what_a_copy_gets_at_its_own_site_is_not_sent_there),
        cmocka_unit_test(test_a_copy_that_lacks_it_after_a_while_is_sent_it),
        cmocka_unit_test(test_a_name_that_only_the_copy_holds_waits_for_its_data),
        cmocka_unit_test(test_a_copy_takes_sums_and_says_so),
        cmocka_unit_test(test_nothing_is_sent_again_over_a_busy_link),
        cmocka_unit_test(test_another_instance_has_no_role),
        cmocka_unit_test(test_a_copy_that_left_starts_blank),
        cmocka_unit_test(test_a_new_primary_that_lags_learns_the_record),
        cmocka_unit_test(test_a_copy_takes_records_from_its_primary_only),
        cmocka_unit_test(test_a_large_name_reaches_a_copy_in_pieces),
        cmocka_unit_test(test_first_weights_come_from_the_primary),
        cmocka_unit_test(test_a_copy_that_skips_ahead_takes_the_last_record),
        cmocka_unit_test(test_a_copy_far_behind_is_sent_the_newest_records),
    };
    return cmocka_run_group_tests(tests, setup, teardown);
}
