/* Errors and hangs of workers: which are tried again, and what is saved before a run fails. */
#include "tests/unit/coordinator/own_world.h"

static void reports(enum role role, uint8_t site, int code, const char *text)
{
    struct msg_failed m = {.who = rank_of(site), .code = code};
    m.who.role = (uint8_t)role;
    snprintf(m.text, sizeof m.text, "%s", text);
    core_on_failed(core, now, &m, out);
    took();
}

/* ---- with lanes ---- */
static int lanes_setup(void **state)
{
    int rc = setup(state);
    config.steps = 100;
    config.placement.plan.checkpoint_every = 0;
    now = 1;
    silent = no_ranks = 0;
    events[0] = '\0';
    return rc;
}
#define LANES_TEST(name) cmocka_unit_test_setup_teardown(name, lanes_setup, teardown)

static void makes_a_step(void)
{
    commit_round(core, now, core_round(core));
    core_on_synced(core, now, log_count, out);
    took();
}

static void one_step_done(void)
{
    core = start();
    everyone_joins(core, now);
    makes_a_step();
}

static void assert_saves_then_fails(const char *words)
{
    assert_int_equal(core_phase(core), CORE_STOPPING);
    assert_int_equal(find(CORE_SEND_SAVE)->u.save.version, core_round(core));
    reports(ROLE_WORKER, 0, ERR_JOB, "another rank has the same mistake");
    assert_int_equal(core_phase(core), CORE_STOPPING);
    publish(core, now, 1, core_round(core));
    assert_ended(STOP_FAILED, words);
    assert_int_equal(core_failure(core), ERR_JOB);
}

static void test_a_passing_error_is_tried_again_after_each_progress(void **state)
{
    (void)state;
    one_step_done();
    for (uint32_t start = 2; start < 8; start++) {
        makes_a_step();
        reports(ROLE_WORKER, 1, ERR_TEMPORARY, "worker b/0: OSError");
        assert_string_equal(find(CORE_EVENT)->u.event.text, "OSError");
        assert_int_equal(rank_of(1).instance, start);
        rank_joins(1);
    }
    reports(ROLE_WORKER, 1, ERR_TEMPORARY, "OSError again");
    assert_saves_then_fails("OSError again");
}

static void test_an_error_of_unknown_kind_is_tried_again_once(void **state)
{
    (void)state;
    one_step_done();
    reports(ROLE_WORKER, 1, ERR_ABORTED, "no improvement");
    rank_joins(1);
    makes_a_step();
    reports(ROLE_WORKER, 1, ERR_ABORTED, "no improvement");
    assert_saves_then_fails("no improvement");
}

static void test_a_kill_does_not_use_up_the_try(void **state)
{
    (void)state;
    one_step_done();
    reports(ROLE_WORKER, 1, ERR_TEMPORARY, "OSError");
    rank_joins(1);
    makes_a_step();
    rank_dies(1);
    rank_joins(1);
    reports(ROLE_WORKER, 1, ERR_TEMPORARY, "OSError");
    assert_int_equal(core_phase(core), CORE_RUNNING);
}

static void test_crashes_without_progress_save_first(void **state)
{
    (void)state;
    one_step_done();
    for (unsigned i = 0; i < 4; i++)
        rank_dies(1);
    assert_saves_then_fails("died 4 times");
}

static void test_a_divergence_saves_nothing(void **state)
{
    (void)state;
    one_step_done();
    reports(ROLE_WORKER, 1, ERR_DIVERGED, "NaN");
    assert_ended(STOP_FAILED, "NaN");
}

static void test_the_first_cause_counts_when_the_disk_fails_too(void **state)
{
    (void)state;
    one_step_done();
    reports(ROLE_WORKER, 1, ERR_JOB, "the mistake");
    reports(ROLE_PS, 0, ERR_IO, "disk full");
    assert_non_null(strstr(events, "[not saved]"));
    assert_ended(STOP_FAILED, "the mistake");
}

static void test_a_failure_does_not_wait_for_ever_for_its_checkpoint(void **state)
{
    (void)state;
    one_step_done();
    reports(ROLE_WORKER, 1, ERR_JOB, "the mistake");
    pass(31 * LEASE_MS);
    assert_non_null(strstr(events, "[not saved]"));
    assert_ended(STOP_FAILED, "the mistake");
}

static void test_an_error_during_a_stop_does_not_fail_the_run(void **state)
{
    (void)state;
    one_step_done();
    core_on_stop(core, now, out);
    took();
    reports(ROLE_WORKER, 1, ERR_ABORTED, "a subprocess was terminated");
    publish(core, now, 1, 1);
    assert_ended(STOP_REQUESTED, "stopped");
}

static void test_the_key_lets_a_step_with_lanes_take_longer(void **state)
{
    (void)state;
    config.step_ms = HOUR_MS;
    one_step_done();
    report(core, now, 0, 1, 0, 0);
    report(core, now, 1, 1, 0, 0);
    pass(HOUR_MS - LEASE_MS);
    assert_true(rank_of(1).instance == 1 && core_waiting_ms(core, 1) > HOUR_MS / 2);
    pass(2 * LEASE_MS);
    assert_int_equal(rank_of(1).instance, 2);
}

/* ---- own loops ---- */
static void computes(uint8_t site, uint64_t ms)
{
    const struct msg_heartbeat m = {.who = {ROLE_AGENT, site, 0, 0}, .progress = 1};
    for (uint64_t until = now + ms; now < until; pass(LEASE_MS))
        core_on_heartbeat(core, now, &m, out);
}

static void test_a_hung_script_starts_again_and_then_has_twice_the_time(void **state)
{
    (void)state;
    trains(1);
    shards_hold(1, false, (struct totals){0}, 0);
    pass(179 * LEASE_MS);
    assert_true(rank_of(1).instance == 1 && core_waiting_ms(core, 1) && !core_waiting_ms(core, 0));
    pass(2 * LEASE_MS);
    assert_true(rank_of(1).instance == 2 && rank_of(0).instance == 1);
    rank_joins(1);
    shards_hold(1, false, (struct totals){0}, 0);
    pass(359 * LEASE_MS);
    assert_int_equal(rank_of(1).instance, 2);
    pass(2 * LEASE_MS);
    assert_int_equal(rank_of(1).instance, 3);
}

static void test_sites_that_all_hang_are_named(void **state)
{
    (void)state;
    config.step_ms = WAIT_FOREVER_MS;
    trains(1);
    shards_hold(0, false, (struct totals){0}, 0);
    pass(HOUR_MS);
    assert_string_equal(events, "[waiting][waiting]");
    assert_true(exchange(2, 0) && !core_is_waiting(core));
}

static void test_a_slow_restart_does_not_hide_a_later_hang(void **state)
{
    (void)state;
    trains(1);
    rank_dies(1);
    pass(15 * LEASE_MS);
    rank_joins(1);
    assert_true(exchange(2, 0));
    shards_hold(1, false, (struct totals){0}, 0);
    pass(8 * LEASE_MS);
    assert_true(core_waiting_ms(core, 1));
}

static void test_a_hang_is_named_before_the_key_ends_it(void **state)
{
    (void)state;
    config.step_ms = 20 * LEASE_MS;
    trains(1);
    shards_hold(1, false, (struct totals){0}, 0);
    pass(15 * LEASE_MS);
    assert_true(exchange(2, 0));
    shards_hold(1, false, (struct totals){0}, 0);
    pass(11 * LEASE_MS);
    assert_true(core_waiting_ms(core, 1));
}

static void test_the_key_also_limits_a_script_that_computes(void **state)
{
    (void)state;
    config.step_ms = 20 * LEASE_MS;
    trains(1);
    shards_hold(1, false, (struct totals){0}, 0);
    computes(1, 19 * LEASE_MS);
    assert_int_equal(rank_of(1).instance, 1);
    computes(1, 2 * LEASE_MS);
    assert_int_equal(rank_of(1).instance, 2);
}

static void test_steps_of_others_do_not_excuse_a_visitor_that_always_dies(void **state)
{
    (void)state;
    b_visits();
    no_ranks = 2;
    core = start();
    site_joins(0);
    site_joins(1);
    for (uint64_t step = 1; step <= 4; step++) {
        assert_null(strstr(events, "[site failed]"));
        assert_true(exchange(step, 0));
        rank_dies(1);
    }
    assert_non_null(strstr(events, "[site failed]"));
    assert_true(exchange(5, 0));
}

static void test_no_server_dies_at_a_site_that_has_left(void **state)
{
    (void)state;
    b_visits();
    core = start();
    site_joins(0);
    site_joins(1);
    assert_true(exchange(1, 0));
    core_on_failed(core, now, &(struct msg_failed){.who = rank_of(1), .code = ERR_JOB}, out);
    took();
    silent = 2;
    for (int starts = 0; starts < 2; starts++) {
        events[0] = 0;
        pass(GANG_MS + LEASE_MS);
        assert_false(core_view(core)->gang[1].wanted);
        assert_null(strstr(events, "[dead]"));
        restart(false);
        site_joins(0);
    }
}

static void test_a_slow_start_names_its_key(void **state)
{
    (void)state;
    config.gang_ms_is_set = true;
    no_ranks = 3;
    core = start();
    site_joins(0);
    site_joins(1);
    pass(2 * GANG_MS + LEASE_MS);
    assert_true(strstr(events, "[slow start]") && rank_of(0).instance == 2);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        LANES_TEST(test_a_passing_error_is_tried_again_after_each_progress),
        LANES_TEST(test_an_error_of_unknown_kind_is_tried_again_once),
        LANES_TEST(test_a_kill_does_not_use_up_the_try),
        LANES_TEST(test_crashes_without_progress_save_first),
        LANES_TEST(test_a_divergence_saves_nothing),
        LANES_TEST(test_the_first_cause_counts_when_the_disk_fails_too),
        LANES_TEST(test_a_failure_does_not_wait_for_ever_for_its_checkpoint),
        LANES_TEST(test_an_error_during_a_stop_does_not_fail_the_run),
        LANES_TEST(test_the_key_lets_a_step_with_lanes_take_longer),
        OWN_TEST(test_a_hung_script_starts_again_and_then_has_twice_the_time),
        OWN_TEST(test_sites_that_all_hang_are_named),
        OWN_TEST(test_a_slow_restart_does_not_hide_a_later_hang),
        OWN_TEST(test_a_hang_is_named_before_the_key_ends_it),
        OWN_TEST(test_the_key_also_limits_a_script_that_computes),
        OWN_TEST(test_steps_of_others_do_not_excuse_a_visitor_that_always_dies),
        OWN_TEST(test_no_server_dies_at_a_site_that_has_left),
        OWN_TEST(test_a_slow_start_names_its_key),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
