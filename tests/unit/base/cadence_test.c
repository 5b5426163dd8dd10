/* The heartbeats of a large site, in virtual time. */
#include "tests/unit/unit.h"

#include "lib/base/cadence.h"

enum { RANKS = 1024, SECONDS = 32, START_MS = 5300 };

static void the_interval_follows_the_size_within_the_deadline(void **state)
{
    (void)state;
    assert_int_equal(cadence_seconds(0, 60000), 1);
    assert_int_equal(cadence_seconds(64, 60000), 1);
    assert_int_equal(cadence_seconds(65, 60000), 2);
    assert_int_equal(cadence_seconds(RANKS, UINT64_MAX), SECONDS);
    assert_int_equal(cadence_seconds(RANKS, 10000), 3);
    assert_int_equal(cadence_seconds(RANKS, 1000), 1);
}

static void without_an_interval_each_look_sends(void **state)
{
    (void)state;
    for (uint16_t seconds = 0; seconds <= 1; seconds++) {
        struct cadence c = cadence_begin(seconds, 7, START_MS);
        assert_true(cadence_due(&c, START_MS));
        assert_true(cadence_due(&c, START_MS + 1));
    }
}

static void each_sends_once_and_all_evenly(struct cadence *of, uint64_t from_ms)
{
    bool sent[RANKS] = {0};
    for (uint64_t second = 0; second < SECONDS; second++) {
        unsigned beats = 0;
        for (unsigned rank = 0; rank < RANKS; rank++) {
            bool due = cadence_due(&of[rank], from_ms + 1000 * second);
            assert_false(due && sent[rank]);
            sent[rank] |= due;
            beats += due;
        }
        assert_int_equal(beats, RANKS / SECONDS);
    }
}

static void ranks_are_spread_also_after_a_pause(void **state)
{
    static struct cadence of[RANKS];
    const uint64_t later_ms = 100500;
    (void)state;
    for (unsigned rank = 0; rank < RANKS; rank++)
        of[rank] = cadence_begin(SECONDS, rank, START_MS);
    each_sends_once_and_all_evenly(of, START_MS);
    for (unsigned rank = 0; rank < RANKS; rank++)
        assert_true(cadence_due(&of[rank], later_ms));
    each_sends_once_and_all_evenly(of, later_ms + 1000);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(the_interval_follows_the_size_within_the_deadline),
        cmocka_unit_test(without_an_interval_each_look_sends),
        cmocka_unit_test(ranks_are_spread_also_after_a_pause)};
    return cmocka_run_group_tests_name("cadence", tests, NULL, NULL);
}
