/* When a machine with a reusable token replaces the site of a hub. */
#include "tests/unit/coordinator/hub_world.h"

static const struct applicant empty = {.site = 1, .has_predecessor = true};

/* Returns for how long it has asked until its admission, or UINT64_MAX. */
static uint64_t asks_for(struct applicant a, uint64_t longest_ms)
{
    for (uint64_t began = now; now - began < longest_ms && core_phase(core) < CORE_DONE;) {
        enum admission admission = core_on_applicant(core, now, &a, out);
        if (admission == ADMIT_NOW)
            core_on_admitted(core, now, &a, out);
        took();
        if (admission == ADMIT_NOW)
            return now - began;
        pass(LEASE_MS / 2);
    }
    return UINT64_MAX;
}

static void test_a_run_ends_rather_than_lose_its_only_checkpoints(void **state)
{
    (void)state;
    struct applicant with_copy = empty;
    b_trains(7);
    saves(1, 7, false, true);
    silent = 2;
    assert_true(asks_for(empty, HOUR_MS) == UINT64_MAX);
    assert_ended(STOP_FAILED, "only the earlier machine of site b has the state, up to step 7");
    restart(true);
    site_joins(0);
    with_copy.brought_step = 7;
    assert_true(asks_for(with_copy, HOUR_MS) <= 2 * LEASE_MS);
    assert_true(core_own_checkpoint(core).step == 7 && !strstr(events, "[given up]"));
}

static void test_an_empty_machine_never_displaces_unsaved_steps(void **state)
{
    (void)state;
    b_trains(7);
    silent = 2;
    assert_true(asks_for(empty, HOUR_MS) == UINT64_MAX);
    assert_ended(STOP_FAILED, "has the state, up to step 7");
    restart(true);
    site_joins(0);
    assert_true(asks_for(empty, 10 * LEASE_MS) == UINT64_MAX);
    core_on_given_up(core, now, 1, out);
    took();
    assert_true(asks_for(empty, HOUR_MS) == 0);
}

static void test_an_older_copy_of_the_folder_does_not_displace_it(void **state)
{
    (void)state;
    struct applicant a = {.site = 1, .is_holder = true, .brought_step = 2};
    b_trains(7);
    saves(1, 4, false, true);
    silent = 2;
    assert_true(asks_for(a, 10 * LEASE_MS) == UINT64_MAX);
    a.brought_step = 4;
    assert_true(asks_for(a, HOUR_MS) == 0 && !strstr(events, "[given up]"));
}

static void test_an_older_copy_that_goes_on_from_a_store_reports_the_loss(void **state)
{
    (void)state;
    const struct applicant a = {.site = 1, .is_holder = true, .stored_step = 2};
    b_trains(7);
    saves(1, 4, false, true);
    silent = 2;
    assert_true(asks_for(a, HOUR_MS) < HOUR_MS);
    assert_true(strstr(events, "[given up]") && core_own_checkpoint(core).step < 4);
}

static void test_after_a_kill_a_store_does_not_stand_in_for_seals(void **state)
{
    (void)state;
    struct applicant a = empty;
    b_trains(7);
    saves(1, 4, false, true);
    silent = 2;
    restart(true);
    site_joins(0);
    a.stored_step = 4;
    assert_in_range(asks_for(a, HOUR_MS), WAIT_MS, WAIT_MS + GANG_MS + LEASE_MS);
    assert_true(strstr(events, "[given up]") && !core_own_checkpoint(core).have);
}

static uint64_t asks_after_three_checkpoints(uint64_t brought_step, uint64_t stored_step)
{
    struct applicant a = empty;
    a.brought_step = brought_step;
    a.stored_step = stored_step;
    b_trains(7);
    for (uint64_t step = 2; step <= 6; step += 2)
        saves(1, step, false, true);
    silent = 2;
    return asks_for(a, HOUR_MS);
}

static void test_an_older_disk_does_not_displace_the_newest_checkpoint(void **state)
{
    (void)state;
    assert_true(asks_after_three_checkpoints(4, 0) == UINT64_MAX);
    assert_ended(STOP_FAILED, "--site b --give-up");
}

static void test_a_store_that_fell_behind_does_not_stand_in(void **state)
{
    (void)state;
    assert_true(asks_after_three_checkpoints(0, 2) == UINT64_MAX);
    assert_ended(STOP_FAILED, "up to step 7");
}

static void test_a_preemption_during_an_upload_needs_no_person(void **state)
{
    (void)state;
    assert_in_range(asks_after_three_checkpoints(0, 4), WAIT_MS, WAIT_MS + GANG_MS + LEASE_MS);
    assert_non_null(strstr(events, "[given up]"));
}

static void test_machines_that_start_slowly_get_more_time(void **state)
{
    (void)state;
    b_trains(0);
    assert_true(asks_for(empty, 10 * LEASE_MS) == UINT64_MAX);
    assert_true(asks_for((struct applicant){1, .is_holder = true}, LEASE_MS) == UINT64_MAX);
    silent = 2;
    assert_in_range(asks_for(empty, HOUR_MS), LEASE_MS, 2 * LEASE_MS);
    for (uint64_t ms = config.relaunch_ms; ms <= 4 * config.relaunch_ms; ms *= 2)
        assert_in_range(asks_for(empty, HOUR_MS), ms, ms + LEASE_MS);
}

/* Site b is killed, and the ranks of a third site restart before the next step. */
static void loses_b_while_ranks_restart(void)
{
    config.wait_ms = WAIT_FOREVER_MS;
    resumes_with_a_site_behind();
    core_on_admitted(core, now, &(struct applicant){2, .is_holder = true, .brought_step = 4}, out);
    took();
    site_joins(2);
    pass(2000);
    assert_true(shards_hold(6, true, (struct totals){.with_state = 6, .own.step = 8}, 0));
    silent = 2;
    rank_dies(2);
}

static void test_ranks_that_restart_elsewhere_do_not_keep_a_new_machine_out(void **state)
{
    (void)state;
    loses_b_while_ranks_restart();
    rank_joins(2);
    assert_true(asks_for(empty, 10 * LEASE_MS) <= 2 * LEASE_MS);
    assert_null(strstr(events, "[given up]"));
}

static void test_a_machine_that_restarts_elsewhere_may_have_lost_its_seals(void **state)
{
    (void)state;
    loses_b_while_ranks_restart();
    site_joins(2);
    assert_true(asks_for(empty, 10 * LEASE_MS) == UINT64_MAX);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        OWN_TEST(test_a_run_ends_rather_than_lose_its_only_checkpoints),
        OWN_TEST(test_an_empty_machine_never_displaces_unsaved_steps),
        OWN_TEST(test_an_older_copy_of_the_folder_does_not_displace_it),
        OWN_TEST(test_an_older_copy_that_goes_on_from_a_store_reports_the_loss),
        OWN_TEST(test_after_a_kill_a_store_does_not_stand_in_for_seals),
        OWN_TEST(test_an_older_disk_does_not_displace_the_newest_checkpoint),
        OWN_TEST(test_a_store_that_fell_behind_does_not_stand_in),
        OWN_TEST(test_a_preemption_during_an_upload_needs_no_person),
        OWN_TEST(test_machines_that_start_slowly_get_more_time),
        OWN_TEST(test_ranks_that_restart_elsewhere_do_not_keep_a_new_machine_out),
        OWN_TEST(test_a_machine_that_restarts_elsewhere_may_have_lost_its_seals),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
