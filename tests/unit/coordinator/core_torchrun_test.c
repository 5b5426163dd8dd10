/* `parallel: torchrun`: all sites start and die together. */
#include "coordinator/core/core_replace.h"
#include "tests/unit/coordinator/own_world.h"

static int torchrun_setup(void **state)
{
    int rc = own_setup(state);
    config.mode = MODE_TORCHRUN;
    config.grace_ms = 5 * LEASE_MS;
    return rc;
}
#define TORCHRUN_TEST(name) cmocka_unit_test_setup_teardown(name, torchrun_setup, teardown)

static void assert_launches(uint32_t a, uint32_t b)
{
    assert_int_equal(rank_of(0).instance, a);
    assert_int_equal(rank_of(1).instance, b);
}

static void starts_again(uint64_t step)
{
    for (uint8_t i = 0; i < 2; i++)
        if (has_lane(i))
            rank_joins(i);
    assert_true(exchange(0, OWN_MEETS));
    assert_true(exchange(step, 0));
}

static void test_one_death_restarts_all_sites_and_only_the_first_is_named(void **state)
{
    (void)state;
    trains(5);
    rank_dies(1);
    dies(core, now, ROLE_WORKER, 0, 0, 1);
    note_events();
    assert_launches(2, 2);
    assert_string_equal(events, "[dead]");
    rank_dies(1); /* before the next start */
    assert_launches(2, 3);
}

static void test_so_does_a_server_but_not_the_coordinator(void **state)
{
    (void)state;
    trains(5);
    restart(false);
    site_joins(0);
    site_joins(1);
    pass(5 * LEASE_MS);
    assert_launches(1, 1);
    dies(core, now, ROLE_PS, 1, 1, core_view(core)->slot[1].instance);
    assert_launches(2, 2);
}

static void test_a_death_after_the_last_round_restarts_one_site(void **state)
{
    (void)state;
    config.resume_lacks = "worker.resume_args";
    trains(5);
    assert_true(exchange(6, OWN_LAST));
    rank_dies(1);
    assert_launches(1, 2);
    assert_int_equal(core_phase(core), CORE_FINISHING);
}

static void test_a_program_that_cannot_resume_fails_at_its_first_death(void **state)
{
    (void)state;
    config.resume_lacks = "worker.resume_args";
    trains(5);
    rank_dies(1);
    assert_ended(STOP_FAILED, "site b: ");
    assert_ended(STOP_FAILED, "the spec has no worker.resume_args");
}

static void test_only_saves_are_progress_and_the_deaths_of_all_sites_add_up(void **state)
{
    uint64_t saved = 0;
    (void)state;
    b_visits();
    trains(5);
    for (unsigned i = 0; i < 10; i++) {
        starts_again(100 + i);
        saved += i < 7 ? 10 : 1;
        saves(0, saved, false, true);
        saves(1, saved, false, true);
        rank_dies(i % 2);
    }
    assert_ended(STOP_FAILED, "died 4 times without a new save");
    assert_null(strstr(events, "site failed"));
}

static void test_a_refusal_at_a_joined_site_ends_the_run(void **state)
{
    (void)state;
    b_visits();
    trains(5);
    struct msg_failed m = {.who = rank_of(1), .code = ERR_JOB, .text = "refused"};
    core_on_failed(core, now, &m, out);
    took();
    assert_ended(STOP_FAILED, "refused");
}

static void test_the_first_start_waits_for_a_joined_site(void **state)
{
    (void)state;
    b_visits();
    silent = 2;
    core = start();
    site_joins(0);
    pass(WAIT_MS - LEASE_MS);
    assert_true(has_lane(1));
    pass(2 * LEASE_MS);
    assert_false(has_lane(1));
}

static void has_ended(uint8_t site)
{
    core_on_ended(core, now, rank_of(site), out);
    took();
}

static bool asks_ranks(void)
{
    for (unsigned i = 0; i < out->count; i++)
        if (out->action[i].kind == CORE_SEND_KEEP)
            return true;
    return false;
}

static void b_leaves_after_a_save(void)
{
    b_visits();
    trains(5);
    const uint32_t launch = rank_of(1).instance;
    core_on_drain(core, now, 1, out);
    assert_true(asks_ranks());
    has_ended(1);
    assert_launches(1, launch);
    has_ended(0);
    assert_launches(2, launch + 1);
    silent = 2;
    rank_joins(0);
    pass(LEASE_MS);
}

static void test_a_site_leaves_and_enters_after_a_save_without_a_death(void **state)
{
    (void)state;
    b_leaves_after_a_save();
    assert_false(has_lane(1));
    starts_again(5);
    silent = 0;
    site_joins(1);
    pass(WAIT_MS); /* the next save may be hours away, so there is no grace */
    assert_true(exchange(6, 0));
    assert_true(!has_lane(1) && rank_of(0).instance == 2);
    has_ended(0);
    assert_true(has_lane(1) && rank_of(0).instance == 3);
    assert_null(strstr(events, "[dead]"));
}

static void added_b_enters(void)
{
    config.wait_ms = WAIT_FOREVER_MS;
    config.added_sites = 2;
    b_visits();
    silent = 2;
    core = start();
    site_joins(0);
    starts_again(5);
    assert_int_equal(core_note_step(core), 0);
    silent = 0;
    site_joins(1);
    assert_true(exchange(6, 0));
    has_ended(0);
    assert_true(has_lane(1));
    starts_again(6);
}

static void fails_for_good(uint8_t site)
{
    struct msg_failed m = {.who = rank_of(site), .code = ERR_JOB, .text = "refused"};
    core_on_failed(core, now, &m, out);
    took();
}

static void test_an_error_at_any_rank_sends_an_added_site_away(void **state)
{
    (void)state;
    added_b_enters();
    fails_for_good(0);
    assert_true(has_lane(0) && !has_lane(1) && core_site_has_left(core, 1));
    starts_again(6);
    fails_for_good(0);
    assert_ended(STOP_FAILED, "refused");
}

static void test_so_do_its_deaths(void **state)
{
    (void)state;
    added_b_enters();
    for (unsigned i = 0; i < 4; i++) {
        assert_true(has_lane(1));
        rank_dies(1);
        starts_again(6);
    }
    assert_true(has_lane(0) && !has_lane(1) && !core_failure(core));
}

static void finds_harm(bool sites_differ)
{
    core_on_harm(core, now, 0, sites_differ ? NOTICE_STOPS_OR_SENDS_AWAY : NOTICE_STOPS, "harm",
                 out);
    took();
}

static void test_a_difference_at_the_start_ends_the_run(void **state)
{
    (void)state;
    b_visits();
    trains(5);
    pass(LEASE_MS);
    finds_harm(true);
    assert_ended(STOP_FAILED, "harm");
}

static void b_returns(void)
{
    b_leaves_after_a_save();
    starts_again(5);
    pass(LEASE_MS);
    silent = 0;
    site_joins(1);
    assert_true(exchange(6, 0));
    pass(LEASE_MS);
    saves(0, 6, false, true);
    has_ended(0);
    starts_again(6);
    pass(LEASE_MS);
}

static void test_a_site_that_returns_with_a_difference_is_sent_away(void **state)
{
    (void)state;
    b_returns();
    finds_harm(true);
    assert_true(has_lane(0) && !core_failure(core));
    assert_non_null(strstr(events, "site failed"));
}

static void test_other_harm_is_not_blamed_on_it(void **state)
{
    (void)state;
    b_returns();
    finds_harm(false);
    assert_ended(STOP_FAILED, "harm");
}

static void test_nor_is_a_difference_once_a_checkpoint_has_its_steps(void **state)
{
    (void)state;
    b_returns();
    assert_true(exchange(9, 0));
    saves(0, 9, false, true);
    saves(1, 9, false, true);
    pass(LEASE_MS);
    finds_harm(true);
    assert_ended(STOP_FAILED, "harm");
}

static void test_nobody_waits_for_an_added_site_that_differs_after_its_first_step(void **state)
{
    (void)state;
    added_b_enters();
    pass(LEASE_MS);
    assert_int_equal(core_note_step(core), 2);
    finds_harm(true);
    assert_true(has_lane(0) && !has_lane(1) && !core_failure(core));
}

static void test_after_a_step_it_is_a_site_like_the_others(void **state)
{
    (void)state;
    added_b_enters();
    assert_int_equal(core_note_step(core), 2);
    fails_for_good(1);
    assert_ended(STOP_FAILED, "refused");
}

static void test_a_drained_site_is_awaited_without_a_finite_wait(void **state)
{
    (void)state;
    config.wait_ms = WAIT_FOREVER_MS;
    b_leaves_after_a_save();
    pass(2 * WAIT_MS);
    assert_true(has_lane(1));
}

static void test_the_ranks_hear_of_a_second_drain(void **state)
{
    unsigned told = 0;
    (void)state;
    b_visits();
    struct msg_plan *plan = &config.placement.plan;
    config.placement.visiting = 6;
    plan->lanes = plan->site_count = 3;
    plan->site_name[2][0] = 'c';
    config.placement.gang[2] = (struct view_gang){.lanes = {2, 3}, .ranks = 1};
    trains(5);
    core_on_drain(core, now, 1, out);
    core_on_drain(core, now, 2, out);
    for (unsigned i = 0; i < out->count; i++)
        if (out->action[i].kind == CORE_SEND_KEEP)
            told = (unsigned)out->action[i].u.keep.version;
    assert_int_equal(told, 6);
    has_ended(1);
    assert_false(asks_ranks());
}

static void test_a_death_lets_a_drained_site_go(void **state)
{
    (void)state;
    b_visits();
    trains(5);
    core_on_drain(core, now, 1, out);
    assert_false(core_site_has_left(core, 1));
    rank_dies(0);
    assert_true(core_site_has_left(core, 1));
}

static void test_a_stop_waits_for_the_save_of_all_sites(void **state)
{
    (void)state;
    trains(5);
    core_on_stop(core, now, out);
    assert_true(asks_ranks());
    rank_joins(1); /* its link was broken */
    assert_true(asks_ranks());
    has_ended(0);
    assert_true(exchange(6, 0));
    has_ended(1);
    assert_ended(STOP_REQUESTED, "on request");
    assert_string_equal(events, "");
}

static void test_the_grace_ends_a_stop(void **state)
{
    (void)state;
    trains(5);
    core_on_stop(core, now, out);
    pass(config.grace_ms);
    assert_int_equal(core_phase(core), CORE_RUNNING);
    pass(LEASE_MS);
    assert_ended(STOP_REQUESTED, "on request");
    assert_non_null(strstr(events, "[not saved]"));
}

static void test_an_end_that_nobody_has_asked_for_is_a_death(void **state)
{
    (void)state;
    trains(5);
    has_ended(0);
    has_ended(1);
    assert_launches(2, 2);
    assert_string_equal(events, "[dead]");
}

static void stays_at(uint64_t step, uint64_t leases)
{
    for (uint64_t i = 0; i < leases && !*events; i++) {
        assert_true(exchange(step, 0));
        pass(LEASE_MS);
    }
}

static void test_step_timeout_counts_from_the_first_step_of_a_start(void **state)
{
    (void)state;
    config.step_ms = 5 * LEASE_MS;
    trains(5);
    stays_at(5, 10);
    stays_at(6, 4);
    stays_at(7, 4);
    core_on_heartbeat(core, now, &(struct msg_heartbeat){.who = rank_of(0), .progress = 1}, out);
    stays_at(7, 4);
    assert_launches(1, 1);
    stays_at(7, 2);
    assert_launches(2, 2);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        TORCHRUN_TEST(test_one_death_restarts_all_sites_and_only_the_first_is_named),
        TORCHRUN_TEST(test_so_does_a_server_but_not_the_coordinator),
        TORCHRUN_TEST(test_a_death_after_the_last_round_restarts_one_site),
        TORCHRUN_TEST(test_a_program_that_cannot_resume_fails_at_its_first_death),
        TORCHRUN_TEST(test_only_saves_are_progress_and_the_deaths_of_all_sites_add_up),
        TORCHRUN_TEST(test_a_refusal_at_a_joined_site_ends_the_run),
        TORCHRUN_TEST(test_the_first_start_waits_for_a_joined_site),
        TORCHRUN_TEST(test_a_site_leaves_and_enters_after_a_save_without_a_death),
        TORCHRUN_TEST(test_an_error_at_any_rank_sends_an_added_site_away),
        TORCHRUN_TEST(test_so_do_its_deaths),
        TORCHRUN_TEST(test_a_difference_at_the_start_ends_the_run),
        TORCHRUN_TEST(test_a_site_that_returns_with_a_difference_is_sent_away),
        TORCHRUN_TEST(test_other_harm_is_not_blamed_on_it),
        TORCHRUN_TEST(test_nor_is_a_difference_once_a_checkpoint_has_its_steps),
        TORCHRUN_TEST(test_nobody_waits_for_an_added_site_that_differs_after_its_first_step),
        TORCHRUN_TEST(test_after_a_step_it_is_a_site_like_the_others),
        TORCHRUN_TEST(test_a_drained_site_is_awaited_without_a_finite_wait),
        TORCHRUN_TEST(test_the_ranks_hear_of_a_second_drain),
        TORCHRUN_TEST(test_a_death_lets_a_drained_site_go),
        TORCHRUN_TEST(test_a_stop_waits_for_the_save_of_all_sites),
        TORCHRUN_TEST(test_the_grace_ends_a_stop),
        TORCHRUN_TEST(test_an_end_that_nobody_has_asked_for_is_a_death),
        TORCHRUN_TEST(test_step_timeout_counts_from_the_first_step_of_a_start),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
