/* Own-loop runs: copies of checkpoints, and every way to end. */
#include <stdio.h>

#include "tests/unit/coordinator/own_world.h"

static void stops(void)
{
    core_on_stop(core, now, out);
    took();
}

static void script_fails(uint8_t site, int code)
{
    core_on_failed(core, now,
                   &(struct msg_failed){.who = rank_of(site), .code = code, .text = "bad batch"},
                   out);
    took();
}

static void exported(uint8_t site)
{
    core_on_exited(core, now, &(struct msg_exited){.who = {ROLE_EXPORT, site, 0, 1}}, out);
    took();
}

/* ---- copies ---- */
static void test_a_checkpoint_with_few_copies_is_named_and_a_late_copy_counts(void **state)
{
    (void)state;
    trains(4);
    saves(0, 4, false, true);
    assert_false(core_own_checkpoint(core).have);
    pass(config.relaunch_ms + LEASE_MS);
    assert_true(core_own_checkpoint(core).sites == 1 && strstr(events, "[few copies]"));
    saves(1, 4, false, true);
    assert_int_equal(find(CORE_DURABLE)->u.checkpoint.site_mask, 3);
    saves(1, 4, false, true); /* over a new link */
    assert_int_equal(out->count, 0);
    restart(false);
    assert_true(core_own_checkpoint(core).step == 4 && core_own_checkpoint(core).sites == 3);
}

static void test_copies_of_a_visitor_alone_are_not_durable(void **state)
{
    (void)state;
    b_visits();
    config.checkpoint_replicas = 1;
    trains(40);
    saves(0, 1, false, true);
    for (uint64_t step = 2; step <= 40; step++)
        saves(1, step, false, true);
    assert_int_equal(core_own_checkpoint(core).step, 1);
}

static void test_a_checkpoint_that_no_permanent_site_can_write_ends_the_job(void **state)
{
    (void)state;
    trains(5);
    saves(0, 4, false, false);
    assert_null(find(CORE_SEND_KEEP));
    saves(1, 4, false, false);
    assert_non_null(find(CORE_SEND_KEEP));
    saves(0, 5, false, false);
    saves(1, 5, false, false);
    assert_ended(STOP_FAILED, "no site could save the checkpoint of step 4: disk full");
}

/* ---- the script ends ---- */
static void test_the_end_needs_each_sites_answer_and_then_the_export(void **state)
{
    (void)state;
    trains(4);
    assert_true(exchange(5, OWN_LAST));
    assert_true(find(CORE_COMMITTED)->u.record.flags & RECORD_LAST);
    assert_false(exchange(6, 0));
    saves(1, 5, true, true);
    assert_int_equal(out->action[0].kind, CORE_APPEND_SYNC);
    assert_true(find(CORE_SEND_SAVED)->u.saved.site == 1 && !find(CORE_SEND_LAUNCH));
    rank_dies(1); /* after its loop */
    rank_dies(0);
    assert_true(rank_of(1).instance == 1 && rank_of(0).instance == 2);
    restart(false);
    join(core, now, ROLE_AGENT, 0, 0, 0);
    rank_joins(1);
    assert_true(find(CORE_SEND_SAVED) && find(CORE_SEND_SAVED)->to.site == 1);
    rank_joins(0);
    saves(0, 5, true, true);
    const struct core_action *launch = find(CORE_SEND_LAUNCH);
    assert_true(launch->to.site == 0 && launch->u.launch.step == 5);
    assert_int_equal(launch->u.launch.generation, 1);
    exported(0);
    assert_ended(STOP_FINISHED, "finished");
}

static void test_the_end_goes_on_without_a_site_that_stays_away(void **state)
{
    (void)state;
    config.wait_ms = WAIT_FOREVER_MS;
    trains(5);
    saves(0, 5, false, true);
    saves(1, 5, false, true);
    exchange(5, OWN_LAST);
    silent = 1;
    saves(1, 5, true, true);
    pass(GANG_MS + 3 * LEASE_MS);
    exported(1);
    assert_ended(STOP_FINISHED, "finished");
    assert_int_equal(core_own_checkpoint(core).sites, 2); /* site a has the state before it */
}

static void test_the_first_copy_of_the_last_step_may_take_hours_but_not_fail(void **state)
{
    (void)state;
    trains(4);
    exchange(5, OWN_LAST);
    pass(HOUR_MS);
    rank_dies(1);
    saves(0, 5, true, false);
    assert_int_equal(core_phase(core), CORE_FINISHING);
    rank_joins(1);
    saves(1, 5, true, false);
    assert_ended(STOP_FAILED, "no permanent site saved the last step, 5: disk full");
}

static void test_a_hub_outlives_the_only_site_with_the_last_step(void **state)
{
    (void)state;
    const struct totals last = {.with_state = 2, .own = {.step = 5, .flags = OWN_LAST}};
    b_visits();
    config.placement.hub = true;
    config.placement.gang[0].ranks = 0;
    no_ranks = 1;
    core = start();
    site_joins(0);
    site_joins(1);
    pass(2000);
    assert_true(shards_hold(2, true, last, 0));
    silent = 2;
    pass(GANG_MS - LEASE_MS);
    assert_true(core_phase(core) == CORE_FINISHING && core_view(core)->generation == 1);
    pass(HOUR_MS);
    assert_true(core_phase(core) < CORE_DONE && core_view(core)->generation == 2);
    assert_non_null(strstr(events, "[not saved]"));
}

static void test_a_site_that_was_left_out_repeats_a_last_step_that_is_lost(void **state)
{
    (void)state;
    const struct totals last = {.with_state = 2, .own = {.step = 5, .flags = OWN_LAST}};
    trains(4);
    rank_dies(0);
    pass(WAIT_MS + LEASE_MS);
    assert_true(!has_lane(0) && shards_hold(2, true, last, 0));
    for (silent = 2; core_phase(core) == CORE_FINISHING;)
        pass(LEASE_MS);
    assert_true(core_phase(core) < CORE_DONE && strstr(events, "[not saved][rollback]"));
    site_joins(0);
    pass(3 * LEASE_MS);
    assert_true(has_lane(0) && !has_lane(1));
}

static void test_a_vanished_site_with_the_only_state_is_awaited_once(void **state)
{
    (void)state;
    trains(4);
    assert_true(shards_hold(3, true, (struct totals){.with_state = 2, .own.step = 5}, 0));
    silent = 2;
    pass(GANG_MS - LEASE_MS);
    assert_true(has_lane(1));
    pass(3 * LEASE_MS);
    assert_false(has_lane(1));
}

static void test_lost_sums_take_the_end_back_until_it_is_saved(void **state)
{
    (void)state;
    trains(4);
    exchange(5, OWN_LAST);
    servers_die();
    assert_true(core_view(core)->generation == 2 && core_phase(core) == CORE_RUNNING);
    site_joins(0);
    site_joins(1);
    assert_true(exchange(5, OWN_LAST));
    saves(0, 5, true, true);
    servers_die();
    pass(2 * LEASE_MS); /* site b cannot get the last sum any more */
    exported(0);
    assert_int_equal(core_view(core)->generation, 2);
    assert_ended(STOP_FINISHED, "finished");
}

/* ---- stops and failures ---- */
static void test_a_stop_ends_the_commits_and_waits_for_the_seals(void **state)
{
    (void)state;
    trains(4);
    stops();
    assert_non_null(find(CORE_SEND_KEEP));
    assert_int_equal(out->action[0].kind, CORE_APPEND_SYNC);
    assert_true(find(CORE_SEND_KEEP)->u.keep.step == 4 &&
                find(CORE_SEND_KEEP)->u.keep.version == 1);
    assert_false(exchange(5, 0));
    servers_die();
    restart(false);
    rank_joins(0);
    assert_non_null(find(CORE_SEND_KEEP));
    assert_true(core_view(core)->generation == 1 && core_phase(core) == CORE_STOPPING);
    rank_joins(1);
    saves(0, 3, false, true); /* begun earlier */
    saves(1, 4, false, true);
    assert_int_equal(core_phase(core), CORE_STOPPING);
    saves(0, 4, false, true);
    assert_ended(STOP_REQUESTED, "stopped on request");
    assert_int_equal(core_own_checkpoint(core).sites, 3);
}

static void test_a_stop_with_nothing_to_save_ends_at_once(void **state)
{
    (void)state;
    trains(0);
    stops();
    assert_ended(STOP_REQUESTED, "stopped on request");
    config.checkpoint.have = true;
    config.checkpoint.step = 8;
    restart(true);
    stops();
    assert_ended(STOP_REQUESTED, "stopped on request");
}

static void test_a_stop_does_not_wait_for_a_site_that_is_away(void **state)
{
    (void)state;
    config.wait_ms = WAIT_FOREVER_MS;
    trains(4);
    silent = 2;
    pass(3 * LEASE_MS);
    stops();
    saves(0, 4, false, true);
    pass(2 * LEASE_MS);
    assert_ended(STOP_REQUESTED, "stopped on request");
    assert_true(core_own_checkpoint(core).sites == 1 && strstr(events, "[few copies]"));
}

static void test_a_failure_saves_first_also_through_a_killed_coordinator(void **state)
{
    (void)state;
    trains(4);
    script_fails(0, ERR_JOB);
    assert_non_null(find(CORE_SEND_KEEP));
    restart(false);
    site_joins(0);
    site_joins(1);
    saves(0, 4, false, true);
    saves(1, 4, false, true);
    assert_ended(STOP_FAILED, "bad batch");
    assert_true(core_failure(core) == ERR_JOB && core_own_checkpoint(core).step == 4);
}

static void test_a_failure_waits_only_so_long(void **state)
{
    (void)state;
    trains(4);
    script_fails(0, ERR_JOB);
    pass(31 * LEASE_MS);
    assert_ended(STOP_FAILED, "bad batch");
    assert_non_null(strstr(events, "[not saved]"));
}

static void test_a_divergence_is_not_saved(void **state)
{
    (void)state;
    trains(4);
    script_fails(0, ERR_DIVERGED);
    assert_ended(STOP_FAILED, "bad batch");
}

static void test_a_visitor_that_fails_is_away_and_ends_nothing(void **state)
{
    (void)state;
    b_visits();
    trains(4);
    script_fails(1, ERR_JOB);
    assert_true(has_lane(1) && !find(CORE_SEND_KEEP) && find(CORE_SEND_STOP)->to.site == 1);
    pass(WAIT_MS + LEASE_MS);
    assert_true(!core_view(core)->gang[1].wanted && exchange(5, 0));
}

static void both_leave_after(uint64_t steps)
{
    trains(steps - 1);
    assert_true(shards_hold(
        3, true, (struct totals){.with_state = 3, .own = {.step = steps, .flags = OWN_LAST}}, 0));
}

static void test_a_last_step_that_all_have_lost_is_made_again(void **state)
{
    (void)state;
    both_leave_after(5);
    saves(0, 0, true, false);
    assert_int_equal(core_view(core)->generation, 1);
    saves(1, 0, true, false);
    assert_int_equal(core_view(core)->generation, 2);
    assert_int_equal(core_phase(core), CORE_RUNNING);
    assert_null(strstr(events, "[not saved]")); /* the sites have said so themselves */
}

static void test_a_last_step_that_all_disks_refuse_is_not_made_again(void **state)
{
    (void)state;
    both_leave_after(5);
    saves(0, 5, true, false);
    saves(1, 5, true, false);
    assert_ended(STOP_FAILED, "disk full");
}

static void test_a_faulty_site_stays_away_and_the_last_one_ends_the_job(void **state)
{
    (void)state;
    trains(1);
    const struct msg_failed fault = {.who = rank_of(0), .code = ERR_CORRUPT, .text = "NaN"};
    for (int times = 0; times < 2; times++) { /* each of its ranks says so */
        core_on_failed(core, now, &fault, out);
        took();
    }
    assert_non_null(strstr(events, "[site failed][lane lost]"));
    assert_true(!has_lane(0) && exchange(2, 0));
    restart(false);
    site_joins(1);
    assert_true(!core_view(core)->gang[0].wanted && exchange(3, 0));
    script_fails(1, ERR_CORRUPT);
    pass(HOUR_MS);
    assert_ended(STOP_FAILED, "bad batch");
    restart(true);
    assert_true(core_view(core)->gang[0].wanted);
}

static void test_nobody_waits_for_a_faulty_visitor(void **state)
{
    (void)state;
    b_visits();
    trains(1);
    script_fails(1, ERR_CORRUPT);
    assert_true(!has_lane(1) && exchange(2, 0));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        OWN_TEST(test_a_faulty_site_stays_away_and_the_last_one_ends_the_job),
        OWN_TEST(test_nobody_waits_for_a_faulty_visitor),
        OWN_TEST(test_a_last_step_that_all_have_lost_is_made_again),
        OWN_TEST(test_a_last_step_that_all_disks_refuse_is_not_made_again),
        OWN_TEST(test_a_checkpoint_with_few_copies_is_named_and_a_late_copy_counts),
        OWN_TEST(test_copies_of_a_visitor_alone_are_not_durable),
        OWN_TEST(test_a_checkpoint_that_no_permanent_site_can_write_ends_the_job),
        OWN_TEST(test_the_end_needs_each_sites_answer_and_then_the_export),
        OWN_TEST(test_the_end_goes_on_without_a_site_that_stays_away),
        OWN_TEST(test_the_first_copy_of_the_last_step_may_take_hours_but_not_fail),
        OWN_TEST(test_a_hub_outlives_the_only_site_with_the_last_step),
        OWN_TEST(test_a_site_that_was_left_out_repeats_a_last_step_that_is_lost),
        OWN_TEST(test_a_vanished_site_with_the_only_state_is_awaited_once),
        OWN_TEST(test_lost_sums_take_the_end_back_until_it_is_saved),
        OWN_TEST(test_a_stop_ends_the_commits_and_waits_for_the_seals),
        OWN_TEST(test_a_stop_with_nothing_to_save_ends_at_once),
        OWN_TEST(test_a_stop_does_not_wait_for_a_site_that_is_away),
        OWN_TEST(test_a_failure_saves_first_also_through_a_killed_coordinator),
        OWN_TEST(test_a_failure_waits_only_so_long),
        OWN_TEST(test_a_divergence_is_not_saved),
        OWN_TEST(test_a_visitor_that_fails_is_away_and_ends_nothing),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
