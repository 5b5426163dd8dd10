/* `parallel: torchrun`: silence alone restarts no rank. */
#include "lib/base/patience.h"
#include "coordinator/core/core_replace.h"
#include "tests/unit/coordinator/own_world.h"

enum { A = 1, B = 2 }; /* for `silent` */

static uint32_t launches[2];

static int pause_setup(void **state)
{
    int rc = own_setup(state);
    config.mode = MODE_TORCHRUN;
    config.wait_ms = WAIT_FOREVER_MS;
    config.grace_ms = HOUR_MS;
    return rc;
}
#define PAUSE_TEST(name) cmocka_unit_test_setup_teardown(name, pause_setup, teardown)

static void pauses(uint8_t sites, uint64_t ms)
{
    trains(5);
    for (uint8_t i = 0; i < 2; i++)
        launches[i] = rank_of(i).instance;
    silent = sites;
    pass(ms);
}

static bool has_restarted(void)
{
    const bool is_new = rank_of(0).instance != launches[0];
    assert_true(is_new || (rank_of(1).instance == launches[1] && !strstr(events, "[dead]")));
    return is_new;
}

static struct process_id server_of(uint8_t site)
{
    return (struct process_id){ROLE_PS, site, site, core_view(core)->slot[site].instance};
}

static void connections_end(uint8_t site)
{
    const struct process_id all[] = {
        {.role = ROLE_AGENT, .site = site}, server_of(site), rank_of(site)};
    for (unsigned i = 0; i < 3; i++) {
        core_on_gone(core, now, all[i], out);
        took();
    }
}

static void only_the_agent_of_b_beats(uint64_t ms)
{
    for (uint64_t end = now + ms; now < end; pass(TICK_MS))
        beat(core, now, ROLE_AGENT, 1, 0, 0);
}

static void assert_continues(void)
{
    silent = 0;
    pass(10 * LEASE_MS);
    assert_true(exchange(6, 0));
    assert_false(has_restarted() || core_site_wait(core, 1).away || core_is_waiting(core));
}

static void test_a_silent_site_is_named_and_awaited(void **state)
{
    (void)state;
    b_visits();
    pauses(B, LEASE_MS);
    assert_string_equal(events, "");
    pass(TICK_MS);
    assert_string_equal(events, "[waiting]");
    pass(2 * HOUR_MS);
    assert_true(core_site_wait(core, 1).awaited && core_waiting_ms(core, 1) > HOUR_MS);
    assert_false(core_site_wait(core, 0).awaited || core_waiting_ms(core, 0));
    assert_continues();
}

static void test_connections_may_end_and_return_one_by_one(void **state)
{
    (void)state;
    b_visits();
    pauses(B, 2 * LEASE_MS);
    connections_end(1);
    pass(HOUR_MS);
    join(core, now, ROLE_AGENT, 1, 0, 0);
    only_the_agent_of_b_beats(PATIENCE_RETURN_MS - LEASE_MS);
    site_joins(1);
    assert_continues();
}

static void test_all_sites_may_be_silent_whatever_the_wait(void **state)
{
    (void)state;
    config.wait_ms = WAIT_MS;
    pauses(A | B, HOUR_MS);
    assert_true(core_waiting_ms(core, 0) && core_waiting_ms(core, 1));
    assert_continues();
}

static void test_sites_that_have_never_come_are_still_named(void **state)
{
    (void)state;
    silent = A | B;
    core = start();
    pass(10 * LEASE_MS);
    assert_string_equal(events, "[waiting][waiting]");
}

static void test_a_new_coordinator_waits_too(void **state)
{
    (void)state;
    pauses(B, 5 * LEASE_MS);
    restart(false);
    site_joins(0);
    pass(HOUR_MS);
    join(core, now, ROLE_PS, 1, 1, server_of(1).instance);
    rank_joins(1);
    assert_continues();
}

static void test_step_timeout_begins_again_after_a_pause(void **state)
{
    (void)state;
    config.step_ms = 20 * LEASE_MS;
    pauses(0, LEASE_MS);
    assert_true(exchange(6, 0));
    pass(LEASE_MS);
    assert_false(shards_hold(B, false, (struct totals){0}, 0)); /* a waits for a replica at b */
    silent = B;
    pass(HOUR_MS);
    assert_continues();
    pass(PATIENCE_RETURN_MS + config.step_ms);
    assert_true(has_restarted());
}

static void test_a_rank_that_is_silent_at_a_site_that_answers_is_dead(void **state)
{
    (void)state;
    pauses(B, 0);
    only_the_agent_of_b_beats(2 * LEASE_MS);
    assert_true(has_restarted());
}

static void test_so_is_one_that_does_not_return_with_its_site(void **state)
{
    (void)state;
    pauses(B, HOUR_MS);
    only_the_agent_of_b_beats(PATIENCE_RETURN_MS + LEASE_MS);
    assert_true(has_restarted());
}

static void test_a_hiccup_excuses_a_rank_only_briefly(void **state)
{
    (void)state;
    pauses(B, LEASE_MS / 2);
    only_the_agent_of_b_beats(2 * LEASE_MS);
    assert_false(has_restarted());
    only_the_agent_of_b_beats(2 * LEASE_MS);
    assert_true(has_restarted());
}

static void test_a_reported_death_counts_at_once(void **state)
{
    (void)state;
    pauses(B, 5 * LEASE_MS);
    rank_dies(0);
    assert_true(has_restarted() && rank_of(1).instance != launches[1]);
}

static void test_the_key_for_silence_still_means_death(void **state)
{
    (void)state;
    config.silence_ms = 5 * LEASE_MS;
    pauses(B, 4 * LEASE_MS);
    assert_false(has_restarted());
    pass(2 * LEASE_MS);
    assert_true(has_restarted());
}

static void test_the_others_continue_after_a_finite_wait_and_not_before(void **state)
{
    (void)state;
    b_visits();
    config.wait_ms = WAIT_MS;
    pauses(B, WAIT_MS);
    assert_false(has_restarted());
    pass(2 * LEASE_MS);
    assert_true(has_restarted() && core_site_has_left(core, 1));
}

static void test_another_machine_takes_the_place(void **state)
{
    const struct applicant next = {.site = 1, .has_predecessor = true};
    (void)state;
    b_visits();
    pauses(B, LEASE_MS / 2);
    const struct process_id old = rank_of(1);
    assert_int_equal(core_on_applicant(core, now, &next, out), ADMIT_TAKEN);
    pass(LEASE_MS);
    assert_int_equal(core_on_applicant(core, now, &next, out), ADMIT_NOW);
    core_on_admitted(core, now, &next, out);
    took();
    assert_true(has_restarted());
    join(core, now, ROLE_WORKER, 1, 0, old.instance);
    assert_int_equal(out->action[0].kind, CORE_DISOWN);
}

static void test_a_stop_does_not_wait_for_a_silent_site(void **state)
{
    (void)state;
    pauses(B, 5 * LEASE_MS);
    core_on_stop(core, now, out);
    took();
    pass(LEASE_MS);
    assert_ended(STOP_REQUESTED, "on request");
    assert_non_null(strstr(events, "[not saved]"));
}

static void test_but_its_save_has_the_grace_to_outlast_a_pause(void **state)
{
    (void)state;
    pauses(0, 0);
    core_on_stop(core, now, out);
    took();
    pass(LEASE_MS);
    silent = B;
    pass(config.grace_ms - 2 * LEASE_MS);
    assert_int_equal(core_phase(core), CORE_RUNNING);
    pass(2 * LEASE_MS);
    assert_ended(STOP_REQUESTED, "on request");
}

static void test_a_drain_does_not_wait_for_a_silent_site(void **state)
{
    (void)state;
    b_visits();
    pauses(A, 5 * LEASE_MS);
    core_on_drain(core, now, 1, out);
    took();
    pass(LEASE_MS);
    assert_true(core_site_has_left(core, 1));
}

/* Ranks send their messages through it, although it holds no copy. */
static void test_all_hear_of_a_new_server_without_a_role(void **state)
{
    (void)state;
    config.placement.plan.shard_count = 1;
    config.placement.plan.slot_count = 3;
    config.placement.plan.slot_site[2] = 0;
    trains(5);
    join(core, now, ROLE_PS, 0, 2, core_view(core)->slot[2].instance);
    dies(core, now, ROLE_PS, 0, 2, core_view(core)->slot[2].instance);
    assert_false(core_view(core)->slot[2].up);
    join(core, now, ROLE_PS, 0, 2, core_view(core)->slot[2].instance);
    bool to_all = false;
    for (unsigned i = 0; i < out->count; i++)
        to_all |= out->action[i].kind == CORE_SEND_VIEW && out->action[i].to.role != ROLE_PS;
    assert_true(to_all && core_view(core)->slot[2].up);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        PAUSE_TEST(test_a_silent_site_is_named_and_awaited),
        PAUSE_TEST(test_connections_may_end_and_return_one_by_one),
        PAUSE_TEST(test_all_sites_may_be_silent_whatever_the_wait),
        PAUSE_TEST(test_sites_that_have_never_come_are_still_named),
        PAUSE_TEST(test_a_new_coordinator_waits_too),
        PAUSE_TEST(test_step_timeout_begins_again_after_a_pause),
        PAUSE_TEST(test_a_rank_that_is_silent_at_a_site_that_answers_is_dead),
        PAUSE_TEST(test_so_is_one_that_does_not_return_with_its_site),
        PAUSE_TEST(test_a_hiccup_excuses_a_rank_only_briefly),
        PAUSE_TEST(test_a_reported_death_counts_at_once),
        PAUSE_TEST(test_the_key_for_silence_still_means_death),
        PAUSE_TEST(test_the_others_continue_after_a_finite_wait_and_not_before),
        PAUSE_TEST(test_another_machine_takes_the_place),
        PAUSE_TEST(test_a_stop_does_not_wait_for_a_silent_site),
        PAUSE_TEST(test_but_its_save_has_the_grace_to_outlast_a_pause),
        PAUSE_TEST(test_a_drain_does_not_wait_for_a_silent_site),
        PAUSE_TEST(test_all_hear_of_a_new_server_without_a_role),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
