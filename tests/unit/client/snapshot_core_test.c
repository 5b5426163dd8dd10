/* When a snapshot is due, and which one a restarted rank loads. */
#include "tests/unit/unit.h"

#include "client/snapshot_core.h"

static void test_only_a_snapshot_of_the_same_weights_counts(void **state)
{
    (void)state;
    struct rank_origin now = {.version = 5, .generation = 3};
    assert_int_equal(snapshot_steps(&now, (struct snapshot_label){5, 3, 7}), 7);
    assert_int_equal(snapshot_steps(&now, (struct snapshot_label){4, 3, 7}), 0);
    assert_int_equal(snapshot_steps(&now, (struct snapshot_label){5, 2, 7}), 0);
    now.inherited = true;
    assert_int_equal(snapshot_steps(&now, (struct snapshot_label){5, 2, 7}), 7);
    assert_int_equal(snapshot_steps(&now, (struct snapshot_label){5, 1, 7}), 0);
}

static void test_the_newest_snapshot_is_loaded_and_not_overwritten(void **state)
{
    (void)state;
    const struct rank_origin now = {.version = 5, .generation = 3};
    struct snapshot_label slot[] = {{5, 3, 6}, {5, 3, 4}};
    assert_int_equal(snapshot_newest(&now, slot, UINT32_MAX), 0);
    assert_int_equal(snapshot_newest(&now, slot, 5), 1);
    assert_int_equal(snapshot_newest(&now, slot, 3), -1);
    assert_int_equal(snapshot_target(&now, slot), 1);
    slot[0].version = 4;
    assert_int_equal(snapshot_target(&now, slot), 0);
}

#define DUE(...) snapshot_due(&(struct snapshot_moment){.round_steps = 10, __VA_ARGS__})

static void test_snapshots_are_due_by_steps_or_by_their_cost(void **state)
{
    (void)state;
    assert_false(DUE(.every = 4, .steps = 7, .saved_steps = 4, .unsaved_ms = 99999));
    assert_true(DUE(.every = 4, .steps = 8, .saved_steps = 4));
    assert_true(DUE(.every = 4, .steps = 10, .saved_steps = 8));
    assert_false(DUE(.every = 11, .steps = 10));
    assert_false(DUE(.steps = 3, .unsaved_ms = 999));
    assert_true(DUE(.steps = 3, .unsaved_ms = 1000, .cost_ms = 10));
    assert_false(DUE(.steps = 3, .unsaved_ms = 49999, .cost_ms = 500));
    assert_true(DUE(.steps = 3, .unsaved_ms = 50000, .cost_ms = 500));
    assert_false(DUE(.steps = 3, .unsaved_ms = 599999, .cost_ms = 3600000));
    assert_true(DUE(.steps = 3, .unsaved_ms = 600000, .cost_ms = 3600000));
}

static void test_only_two_slow_snapshots_in_a_row_raise_the_cost(void **state)
{
    (void)state;
    const uint64_t took_ms[] = {90000, 500, 70000, 400, 2000, 3000};
    const uint64_t cost_ms[] = {1501, 500, 500, 400, 400, 2000};
    struct snapshot_cost cost = snapshot_cost_guess(1500000000);
    for (unsigned i = 0; i < ARRAY_LEN(took_ms); i++) {
        snapshot_cost_add(&cost, took_ms[i]);
        assert_int_equal(cost.ms, cost_ms[i]);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_only_a_snapshot_of_the_same_weights_counts),
        cmocka_unit_test(test_the_newest_snapshot_is_loaded_and_not_overwritten),
        cmocka_unit_test(test_snapshots_are_due_by_steps_or_by_their_cost),
        cmocka_unit_test(test_only_two_slow_snapshots_in_a_row_raise_the_cost)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
