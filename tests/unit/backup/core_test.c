/* Which copies a store may lose, and which ones a resume fetches. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>

#include <cmocka.h>

#include "ckpt/backup/private.h"
#include "lib/base/rundir/leader.h"

static struct backup_copy at(uint64_t generation, uint64_t steps)
{
    return (struct backup_copy){
        .site = "a", .generation = generation, .steps = steps, .state = BACKUP_VERIFIED};
}

/* A bit for each of three copies. */
static unsigned deleted(struct backup_copy local, const struct backup_copy *stored, uint32_t keep)
{
    const struct holdings h = {&local, stored, 1, 3, keep, "a", NULL};
    unsigned bits = 0;
    for (unsigned i = 0; i < h.stored_count; i++)
        bits |= (unsigned)holdings_may_delete(&h, &stored[i]) << i;
    return bits;
}

static void test_only_own_verified_copies_replace_others(void **state)
{
    struct backup_copy stored[] = {at(1, 30), at(1, 20), at(1, 10)};
    (void)state;
    assert_int_equal(deleted(at(1, 40), stored, 2), 4);
    stored[0].state = BACKUP_DAMAGED;
    assert_int_equal(deleted(at(1, 40), stored, 2), 0);
    stored[0] = at(LEADER_SPAN, 30);
    stored[0].state = BACKUP_UNFINISHED;
    stored[1].site[0] = 'b';
    assert_int_equal(deleted(at(1, 40), stored, 1), 0);
}

static void test_a_void_copy_stays_until_its_step_is_made_again(void **state)
{
    struct backup_copy stored[] = {at(2, 20), at(1, 30), at(1, 10)};
    const struct holdings empty = {.local = stored, .local_count = 3};
    (void)state;
    assert_true(!holdings_lack(&empty, &stored[1]) && holdings_lack(&empty, &stored[2]));
    assert_int_equal(deleted(stored[0], stored, 2), 0);
    stored[0].steps = 30;
    assert_int_equal(deleted(stored[0], stored, 2), 2);
}

static void test_a_state_replaces_another_only_with_all_its_sites(void **state)
{
    struct backup_copy all[] = {at(1, 20), at(1, 20), at(1, 10)};
    const struct holdings h = {all, all, 2, 3, 1, NULL, NULL},
                          half = {all, all + 1, 2, 2, 1, NULL, NULL};
    (void)state;
    all[1].site_index = all[1].id.manifest[0] = 1;
    assert_false(holdings_may_delete(&half, &all[2]));
    assert_true(holdings_may_delete(&h, &all[2]));
}

static void test_a_begun_state_is_completed_first(void **state)
{
    struct backup_copy local[] = {at(1, 30), at(1, 20), at(1, 20)};
    struct holdings h = {local, local + 1, 3, 1, 2, NULL, NULL};
    (void)state;
    local[2].site_index = local[2].id.manifest[0] = 1;
    assert_int_equal(holdings_next(&h), 2);
    h.stored_count = 2;
    assert_int_equal(holdings_next(&h), 0);
}

static void test_a_fast_site_keeps_the_step_that_a_slow_one_will_send(void **state)
{
    struct backup_copy stored[] = {at(1, 90), at(1, 70), at(1, 60), at(1, 40), at(1, 40)};
    struct holdings h = {stored, stored, 1, 5, 1, "a", &stored[3]};
    (void)state;
    assert_true(landmark_step(40, 90) == 64 && landmark_step(64, 90) == 80);
    assert_true(landmark_step(6, 7) == 7 && landmark_step(0, UINT64_MAX) == 1ULL << 63);
    assert_null(holdings_awaited(&h));
    stored[4].site[0] = 'b';
    stored[4].site_index = 1;
    assert_ptr_equal(holdings_awaited(&h), &stored[1]);
    h.whole = &stored[2]; /* site b has left the run */
    assert_null(holdings_awaited(&h));
}

static void test_a_slow_site_is_no_error_but_a_stuck_one_is(void **state)
{
    const uint64_t unit_ms = LAG_LEAST_MS;
    struct lag l = {0};
    (void)state;
    assert_false(lag_is_overdue(&l, 10, false, unit_ms));
    assert_false(lag_is_overdue(&l, 10, true, 9 * unit_ms));
    assert_false(lag_is_overdue(&l, 20, true, 10 * unit_ms));
    assert_false(lag_is_overdue(&l, 20, true, 13 * unit_ms));
    assert_true(lag_is_overdue(&l, 20, true, 14 * unit_ms));
    assert_false(lag_is_overdue(&l, 90, false, 99 * unit_ms));
    assert_false(lag_is_overdue(&l, 90, false, 100 * unit_ms)); /* the outage is forgotten */
    assert_false(lag_is_overdue(&l, 90, true, 101 * unit_ms));
    assert_true(lag_is_overdue(&l, 90, true, 103 * unit_ms));
}

static void test_a_pruned_copy_needs_the_last_trained_one(void **state)
{
    struct backup_copy stored[] = {at(1, 40), at(1, 30), at(1, 20), at(1, 10)};
    const struct backup_catalog c = {.copy = stored, .count = 4};
    (void)state;
    stored[0].pruned = stored[1].pruned = true;
    for (uint32_t i = 0; i < c.count; i++)
        assert_int_equal(backup_goes_with(&c, 0, i), i == 2);
}

static void test_the_present_history_leaves_out_what_was_abandoned(void **state)
{
    struct backup_copy all[] = {at(9, 50), at(2, 30), at(2, 20), at(1, 10), at(3, 5)};
    (void)state;
    for (unsigned i = 0; i < 4; i++)
        all[i].branch = 7;
    all[1].sequence = 60;
    all[2].sequence = 90; /* the sites went back within generation 2 */
    all[2].state = BACKUP_DAMAGED;
    qsort(all, 5, sizeof *all, copy_order);
    assert_int_equal(backup_select_history(all, 5, "another", BACKUP_ANY, 8), 0);
    assert_int_equal(backup_select_history(all, 5, "", 8, 8), 0);
    assert_int_equal(backup_select_history(all, 5, "", BACKUP_ANY, 8), 2);
    assert_true(all[0].steps == 20 && all[1].steps == 10);
}

static void test_only_a_later_start_is_beyond_a_directory(void **state)
{
    struct backup_copy copy = at(3, 10);
    (void)state;
    copy.branch = 7;
    assert_true(backup_is_beyond(&copy, 7, 2) && backup_is_beyond(&copy, 0, 9));
    assert_false(backup_is_beyond(&copy, 7, 3) || backup_is_beyond(&copy, 8, 1));
    assert_false(backup_is_beyond(&copy, 0, LEADER_SPAN));
}

static void test_a_site_waits_for_another_upload_only_while_that_advances(void **state)
{
    const uint64_t all = 4 * (uint64_t)TURN_LEAST_BYTES, late_ms = TURN_STUCK_MS + 1000;
    struct turn t = {0};
    struct turn_view v = {.lacking_bytes = all, .absent_bytes = all};
    (void)state;
    assert_false(turn_waits(&t, v, 1));
    v.sites_before = 1;
    assert_true(turn_waits(&t, v, TURN_MS));
    assert_false(turn_waits(&t, v, 1 + TURN_MS));
    v.begun_bytes = all;
    assert_true(turn_waits(&t, v, TURN_STUCK_MS));
    v.absent_bytes = all / 2;
    assert_true(turn_waits(&t, v, late_ms));
    v.absent_bytes = all; /* the other site begins again, and comes no further */
    assert_true(turn_waits(&t, v, late_ms + 1));
    v.absent_bytes = all / 2;
    assert_false(turn_waits(&t, v, 2 * late_ms));
    assert_false(turn_waits(&(struct turn){0}, (struct turn_view){1, 99, 99, 99, 99}, 1));
    v.largest_bytes = 1ull << 40;
    assert_false(turn_waits(&t, v, late_ms + 900000));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_only_own_verified_copies_replace_others),
        cmocka_unit_test(test_a_void_copy_stays_until_its_step_is_made_again),
        cmocka_unit_test(test_a_state_replaces_another_only_with_all_its_sites),
        cmocka_unit_test(test_the_present_history_leaves_out_what_was_abandoned),
        cmocka_unit_test(test_only_a_later_start_is_beyond_a_directory),
        cmocka_unit_test(test_a_fast_site_keeps_the_step_that_a_slow_one_will_send),
        cmocka_unit_test(test_a_site_waits_for_another_upload_only_while_that_advances),
        cmocka_unit_test(test_a_begun_state_is_completed_first),
        cmocka_unit_test(test_a_slow_site_is_no_error_but_a_stuck_one_is),
        cmocka_unit_test(test_a_pruned_copy_needs_the_last_trained_one)};
    cmocka_set_message_output(CM_OUTPUT_TAP);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
