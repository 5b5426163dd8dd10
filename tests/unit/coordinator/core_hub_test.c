/* Own-loop runs with a hub: site a has no ranks, and site b joins. The simulator has more. */
#include "coordinator/core_replace.h"
#include "tests/unit/coordinator/own_world.h"

static void b_trains(uint64_t steps)
{
    b_visits();
    config.placement.hub = true;
    config.placement.gang[0].ranks = 0;
    config.checkpoint_replicas = 1;
    no_ranks = 1;
    core = start();
    site_joins(0);
    site_joins(1);
    pass(2000);
    assert_true(shards_hold(2, true, (struct totals){.with_state = 2, .own.step = steps}, 0));
    events[0] = '\0';
}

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
static void resumes_with_a_site_behind(void)
{
    struct msg_plan *plan = &config.placement.plan;
    b_trains(7);
    log_entries[log_count] = (struct log_entry){
        LOG_OWN, log_count, .u.own = {.what = OWN_SAVED, .sites = 4, .step = 4, .ok = true}};
    log_count++;
    plan->lanes = plan->slot_count = plan->site_count = 3;
    plan->slot_site[2] = 2;
    config.placement.visiting = 6;
    config.placement.gang[2] = (struct view_gang){.lanes = {2, 3}, .ranks = 1};
    restart(true);
    for (uint8_t site = 0; site < 3; site++)
        site_joins(site);
}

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

/* ---- reusable tokens ---- */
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
        OWN_TEST(test_a_run_ends_rather_than_lose_its_only_checkpoints),
        OWN_TEST(test_an_empty_machine_never_displaces_unsaved_steps),
        OWN_TEST(test_an_older_copy_of_the_folder_does_not_displace_it),
        OWN_TEST(test_an_older_copy_that_goes_on_from_a_store_reports_the_loss),
        OWN_TEST(test_after_a_kill_a_store_does_not_stand_in_for_seals),
        OWN_TEST(test_an_older_disk_does_not_displace_the_newest_checkpoint),
        OWN_TEST(test_a_store_that_fell_behind_does_not_stand_in),
        OWN_TEST(test_a_preemption_during_an_upload_needs_no_person),
        OWN_TEST(test_ranks_that_restart_elsewhere_do_not_keep_a_new_machine_out),
        OWN_TEST(test_a_machine_that_restarts_elsewhere_may_have_lost_its_seals),
        OWN_TEST(test_machines_that_start_slowly_get_more_time),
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
