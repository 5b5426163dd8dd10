/* Own-loop runs with a hub: site a has no ranks, and site b joins. The simulator has more. */
#include "tests/unit/coordinator/hub_world.h"

static void b_ends(uint64_t steps)
{
    b_trains(steps);
    assert_true(exchange(steps, OWN_LAST));
    saves(1, steps, true, true);
}

static void fetched(bool ok, bool site_failed)
{
    struct msg_saved m;
    assert_true(core_hub_source(core, &m) && m.site == 1);
    m.ok = ok;
    core_on_fetched(core, now, &m, site_failed, out);
    took();
}

static void drains(void)
{
    core_on_drain(core, now, 1, out);
    took();
}

static void test_the_last_site_saves_before_it_leaves_and_the_run_stays(void **state)
{
    (void)state;
    b_trains(7);
    drains();
    assert_true(find(CORE_SEND_KEEP) && !find(CORE_SEND_STOP));
    saves(1, 7, false, true);
    assert_int_equal(find(CORE_SEND_STOP)->u.stop.why, STOP_DRAINED);
    drains(); /* Slurm sends its signals more than once */
    silent = 2;
    pass(HOUR_MS);
    restart(false);
    assert_true(core_phase(core) < CORE_DONE && core_own_checkpoint(core).step == 7);
}

static void test_a_stop_while_the_last_site_saves_ends_the_run(void **state)
{
    (void)state;
    b_trains(7);
    drains();
    core_on_stop(core, now, out);
    took();
    saves(1, 7, false, true);
    assert_ended(STOP_REQUESTED, "on request");
}

static void test_a_stop_does_not_judge_a_takeover_by_a_log_that_may_lack_its_end(void **state)
{
    (void)state;
    config.takeover = (struct takeover){.leader = 1, .step = 7};
    b_trains(7);
    config.takeover.step = 9; /* of a site that joined later */
    restart(false);
    core_on_stop(core, now, out);
    took();
    pass(2000);
    assert_null(strstr(events, "[steps lost]"));
    saves(1, 9, false, true);
    assert_null(strstr(events, "[steps lost]"));
}

static void test_an_error_of_the_last_site_saves_and_fails_the_run(void **state)
{
    (void)state;
    const struct msg_failed m = {.who = {ROLE_WORKER, 1}, .code = ERR_JOB, .text = "bad batch"};
    b_trains(7);
    core_on_failed(core, now, &m, out);
    took();
    assert_non_null(find(CORE_SEND_KEEP));
    saves(1, 7, false, true);
    assert_ended(STOP_FAILED, "bad batch");
}

static void test_the_export_waits_for_the_last_checkpoint_however_long(void **state)
{
    (void)state;
    b_ends(7);
    assert_null(find(CORE_SEND_LAUNCH));
    silent = 2;
    pass(HOUR_MS);
    assert_true(strstr(events, "[site needed]") && core_site_wait(core, 1).awaited);
    assert_false(core_hub_source(core, &(struct msg_saved){0}));
    silent = 0;
    pass(LEASE_MS);
    fetched(true, false);
    assert_true(find(CORE_SEND_LAUNCH)->to.site == 0 && find(CORE_SEND_LAUNCH)->u.launch.step == 7);
}

static void test_a_last_checkpoint_that_is_gone_is_made_again(void **state)
{
    (void)state;
    b_ends(7);
    fetched(false, true);
    assert_true(strstr(events, "[rollback]") && core_phase(core) == CORE_RUNNING);
    assert_false(core_own_checkpoint(core).have);
}

static void test_a_hub_that_cannot_store_it_fails(void **state)
{
    (void)state;
    b_ends(7);
    fetched(false, false);
    assert_ended(STOP_FAILED, "the hub cannot fetch the checkpoint of step 7 from site b");
}

static void test_an_old_checkpoint_of_a_site_is_remembered(void **state)
{
    (void)state;
    b_trains(40);
    saves(1, 3, false, true);
    for (uint64_t step = 4; step <= 40; step++) { /* of a third site */
        const struct own_entry e = {.what = OWN_SAVED, .sites = 4, .step = step, .ok = true};
        log_entries[log_count] = (struct log_entry){LOG_OWN, log_count, .u.own = e};
        log_count++;
    }
    log_entries[log_count] =
        (struct log_entry){LOG_OWN, log_count, .u.own = {.what = OWN_GONE, .sites = 4}};
    log_count++;
    restart(true);
    assert_true(core_own_checkpoint(core).step == 3 && core_step(core) == 3 && has_lane(1));
}

static void test_a_site_that_has_just_got_the_state_does_not_wait_for_its_donor(void **state)
{
    (void)state;
    config.placement.hub = true; /* site a keeps its rank, and stands for a second one that joins */
    trains(1);
    assert_true(shards_hold(3, true, (struct totals){.with_state = 2, .own.step = 2}, 0));
    saves(1, 2, false, true);
    saves(0, 1, false, true);
    silent = 2;
    pass(WAIT_MS + (3 * LEASE_MS));
    assert_true(has_lane(1));
    saves(0, 2, false, true);
    pass(WAIT_MS + LEASE_MS);
    assert_true(!has_lane(1) && !strstr(events, "[steps lost]"));
}

static void test_a_resume_asks_a_site_whose_checkpoint_it_has_missed(void **state)
{
    (void)state;
    b_visits();
    config.placement.hub = true; /* site a keeps its rank, and stands for a second one that joins */
    trains(2);
    saves(1, 2, false, true);
    silent = 2;
    restart(true);
    site_joins(0);
    pass(WAIT_MS + (3 * LEASE_MS));
    assert_false(has_lane(1));
    assert_false(shards_hold(1, true, (struct totals){.offered = 1}, 0));
    assert_true(core_site_wait(core, 1).awaited);
}

/* Site b got the last round but not the state, and the only site with the state could not save. */
static void waits_for_newcomer(uint64_t wait_ms, uint64_t bound_ms)
{
    const struct totals last = {.with_state = 1, .own = {.step = 7, .flags = OWN_LAST | OWN_MEETS}};
    config.placement.hub = true; /* site a keeps its rank, and stands for a second one that joins */
    config.wait_ms = wait_ms;
    trains(7);
    assert_true(shards_hold(3, true, last, 0));
    saves(0, 7, true, false);
    pass(bound_ms - (5 * LEASE_MS));
    assert_true(core_phase(core) < CORE_DONE);
    pass(10 * LEASE_MS);
    assert_ended(STOP_FAILED, "saved the last step, 7");
}

static void test_a_late_site_without_state_gets_the_time_of_a_start(void **state)
{
    (void)state;
    waits_for_newcomer(WAIT_MS, GANG_MS);
}

static void test_a_late_site_without_state_gets_a_longer_wait(void **state)
{
    (void)state;
    waits_for_newcomer(2 * GANG_MS, 2 * GANG_MS);
}

static void test_a_late_site_without_state_is_not_awaited_for_ever(void **state)
{
    (void)state;
    waits_for_newcomer(WAIT_FOREVER_MS, 180 * LEASE_MS);
}

static void stops_without_agent(void)
{
    b_trains(7);
    core_on_gone(core, now, (struct process_id){.role = ROLE_AGENT, .site = 1}, out);
    core_on_stop(core, now, out);
    took();
    saves(1, 7, false, true);
    assert_true(core_phase(core) < CORE_DONE);
}

static void test_an_agent_that_restarts_hears_of_the_end(void **state)
{
    (void)state;
    static const struct msg_join agent = {.who = {ROLE_AGENT, 1}};
    stops_without_agent();
    core_on_join(core, now, &agent, out);
    took();
    assert_non_null(find(CORE_SEND_STOP));
    assert_ended(STOP_REQUESTED, "on request");
}

static void test_the_end_waits_only_briefly_for_a_lost_agent(void **state)
{
    (void)state;
    stops_without_agent();
    silent = 2;
    pass(LEASE_MS);
    assert_ended(STOP_REQUESTED, "on request");
}

/* Site b has left, and the hub could end at once. */
static void stops_after_enrolment(bool is_reusable)
{
    b_trains(0);
    drains();
    core_on_gone(core, now, (struct process_id){.role = ROLE_AGENT, .site = 1}, out);
    silent = 2;
    pass(2 * LEASE_MS);
    if (is_reusable)
        core_on_admitted(core, now, &(struct applicant){.site = 1}, out);
    else
        core_on_enrolled(core, now, 1, out);
    took();
    core_on_stop(core, now, out);
    took();
    assert_true(core_phase(core) < CORE_DONE);
}

static void test_a_machine_that_has_just_enrolled_hears_of_the_end(void **state)
{
    (void)state;
    static const struct msg_join agent = {.who = {ROLE_AGENT, 1}};
    stops_after_enrolment(false);
    core_on_join(core, now, &agent, out);
    took();
    assert_non_null(find(CORE_SEND_STOP));
    assert_ended(STOP_REQUESTED, "on request");
}

static void test_the_end_waits_only_briefly_for_an_admitted_machine(void **state)
{
    (void)state;
    stops_after_enrolment(true);
    pass(LEASE_MS);
    assert_ended(STOP_REQUESTED, "on request");
}

static void test_a_coordinator_that_restarts_at_the_end_waits_for_the_agents(void **state)
{
    (void)state;
    stops_without_agent();
    restart(false);
    site_joins(0);
    assert_true(core_phase(core) < CORE_DONE);
    join(core, now, ROLE_AGENT, 1, 0, 0);
    assert_ended(STOP_REQUESTED, "on request");
}

/* ---- resumes after a kill ---- */
static void resumes_twice(uint64_t saved_step)
{
    b_trains(7);
    if (saved_step)
        saves(1, saved_step, false, true);
    restart(true);
    restart(true);
    assert_true(has_lane(1));
    site_joins(0);
    site_joins(1);
}

static void b_goes_on_from(uint64_t step)
{
    assert_true(shards_hold(2, true, (struct totals){.with_state = 2, .own.step = step}, 0));
}

static void test_a_drain_reaches_an_agent_that_reconnects(void **state)
{
    (void)state;
    b_trains(7);
    restart(true);
    site_joins(0);
    assert_true(core_site_reconnects(core, 1));
    site_joins(1);
    drains();
    b_goes_on_from(7);
    assert_non_null(find(CORE_SEND_KEEP));
    saves(1, 7, false, true);
    assert_int_equal(find(CORE_SEND_STOP)->u.stop.why, STOP_DRAINED);
}

static void test_a_drain_waits_only_briefly_for_a_lost_agent(void **state)
{
    (void)state;
    b_trains(7);
    restart(true);
    site_joins(0);
    silent = 2;
    pass(LEASE_MS);
    assert_false(core_site_reconnects(core, 1));
    drains();
    assert_false(has_lane(1));
}

static void test_a_drained_site_saves_the_steps_of_a_killed_run(void **state)
{
    (void)state;
    resumes_twice(4);
    drains();
    b_goes_on_from(7);
    saves(1, 7, false, true);
    assert_true(!has_lane(1) && !strstr(events, "[not saved]"));
}

static void test_a_site_that_had_saved_leaves_at_once(void **state)
{
    (void)state;
    resumes_twice(7);
    restart(false);
    site_joins(0);
    site_joins(1);
    drains();
    assert_false(has_lane(1));
}

static void test_a_resume_does_not_wait_for_seals_that_were_given_up(void **state)
{
    (void)state;
    resumes_twice(0);
    core_on_given_up(core, now, 1, out);
    took();
    restart(true);
    assert_false(has_lane(1));
}

/* Site b has step 7 in its seals, and a third site has a checkpoint of step 4. */
static void test_an_older_checkpoint_does_not_stand_in_for_a_drained_site(void **state)
{
    (void)state;
    resumes_with_a_site_behind();
    drains();
    assert_true(has_lane(1) && has_lane(2));
}

static void test_a_site_that_is_behind_saves_if_no_other_is_left(void **state)
{
    (void)state;
    resumes_with_a_site_behind();
    core_on_given_up(core, now, 1, out);
    core_on_drain(core, now, 2, out);
    assert_true(!has_lane(1) && has_lane(2));
}

static void test_a_step_that_was_given_up_does_not_replace_those_made_since(void **state)
{
    (void)state;
    const struct totals b_offers = {.offered = 7, .own.flags = OWN_MEETS};
    resumes_with_a_site_behind();
    silent = 2;
    core_on_given_up(core, now, 1, out);
    took();
    pass(LEASE_MS);
    assert_true(shards_hold(4, true, (struct totals){.with_state = 4, .own.step = 5}, 0));
    core_on_drain(core, now, 2, out);
    took();
    saves(2, 5, false, true);
    silent = 4;
    site_joins(1);
    pass(2 * LEASE_MS);
    assert_true(has_lane(1) && !has_lane(2));
    assert_false(shards_hold(2, true, b_offers, 0));
    assert_true(core_site_wait(core, 2).awaited);
    core_on_given_up(core, now, 2, out); /* then it is the best that is left */
    took();
    assert_true(shards_hold(2, true, b_offers, 0));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        OWN_TEST(test_a_resume_asks_a_site_whose_checkpoint_it_has_missed),
        OWN_TEST(test_an_agent_that_restarts_hears_of_the_end),
        OWN_TEST(test_the_end_waits_only_briefly_for_a_lost_agent),
        OWN_TEST(test_a_machine_that_has_just_enrolled_hears_of_the_end),
        OWN_TEST(test_the_end_waits_only_briefly_for_an_admitted_machine),
        OWN_TEST(test_a_coordinator_that_restarts_at_the_end_waits_for_the_agents),
        OWN_TEST(test_a_drain_reaches_an_agent_that_reconnects),
        OWN_TEST(test_a_drain_waits_only_briefly_for_a_lost_agent),
        OWN_TEST(test_a_drained_site_saves_the_steps_of_a_killed_run),
        OWN_TEST(test_a_site_that_had_saved_leaves_at_once),
        OWN_TEST(test_a_resume_does_not_wait_for_seals_that_were_given_up),
        OWN_TEST(test_an_older_checkpoint_does_not_stand_in_for_a_drained_site),
        OWN_TEST(test_a_site_that_is_behind_saves_if_no_other_is_left),
        OWN_TEST(test_a_step_that_was_given_up_does_not_replace_those_made_since),
        OWN_TEST(test_a_late_site_without_state_gets_the_time_of_a_start),
        OWN_TEST(test_a_late_site_without_state_gets_a_longer_wait),
        OWN_TEST(test_a_late_site_without_state_is_not_awaited_for_ever),
        OWN_TEST(test_a_site_that_has_just_got_the_state_does_not_wait_for_its_donor),
        OWN_TEST(test_the_last_site_saves_before_it_leaves_and_the_run_stays),
        OWN_TEST(test_a_stop_while_the_last_site_saves_ends_the_run),
        OWN_TEST(test_a_stop_does_not_judge_a_takeover_by_a_log_that_may_lack_its_end),
        OWN_TEST(test_an_error_of_the_last_site_saves_and_fails_the_run),
        OWN_TEST(test_the_export_waits_for_the_last_checkpoint_however_long),
        OWN_TEST(test_a_last_checkpoint_that_is_gone_is_made_again),
        OWN_TEST(test_a_hub_that_cannot_store_it_fails),
        OWN_TEST(test_an_old_checkpoint_of_a_site_is_remembered)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
