/* A resume waits for the joined sites of its last step, and a run for one that has left. */
#include "tests/unit/coordinator/own_world.h"

/* As after a takeover by site b, which then never returns. */
static void resumes_without_b(void)
{
    b_visits();
    trains(1);
    assert_int_equal(core_returns(core).trained, 2);
    config.returns = (struct returns){.trained = 2, .awaited = 2};
    silent = 2;
    restart(true);
    site_joins(0);
    shards_hold(1, false, (struct totals){0}, 0);
    pass(HOUR_MS);
    assert_true(has_lane(1) && core_phase(core) == CORE_RUNNING);
    assert_false(shards_hold(1, true, (struct totals){.own = {.step = 2}}, 0));
    assert_true(core_site_wait(core, 1).left_ms == WAIT_FOREVER_MS);
    assert_non_null(strstr(events, "[site needed]"));
}

static void test_a_resume_waits_for_the_sites_of_its_last_step(void **state)
{
    (void)state;
    resumes_without_b();
    silent = 0;
    site_joins(1);
    assert_true(exchange(2, 0));
    assert_int_equal(core_returns(core).awaited, 0);
    silent = 2; /* from now on, the wait is that of the spec */
    pass(WAIT_MS + (3 * LEASE_MS));
    assert_true(!has_lane(1) && exchange(3, 0));
    assert_int_equal(core_returns(core).trained, 0);
}

static void test_only_a_person_ends_that_wait(void **state)
{
    (void)state;
    resumes_without_b();
    core_on_drain(core, now, 1, out);
    took();
    pass(3 * LEASE_MS);
    assert_true(!has_lane(1) && exchange(2, 0));
    assert_int_equal(core_returns(core).trained | core_returns(core).awaited, 0);
}

static void test_so_it_is_with_an_unchanged_program(void **state)
{
    config.mode = MODE_TORCHRUN;
    test_only_a_person_ends_that_wait(state);
}

static void test_so_it_is_with_a_quorum(void **state)
{
    config.quorum = 1;
    test_only_a_person_ends_that_wait(state);
}

static void b_gets_a_signal(void)
{
    b_visits();
    trains(1);
    core_on_signalled(core, now, 1, out);
    took();
    silent = 2;
}

static void test_the_others_wait_for_a_site_that_has_left_after_a_signal(void **state)
{
    (void)state;
    config.wait_ms = WAIT_FOREVER_MS;
    b_gets_a_signal();
    pass(HOUR_MS);
    assert_true(has_lane(1) && core_phase(core) == CORE_RUNNING);
    assert_false(shards_hold(1, true, (struct totals){.own = {.step = 2}}, 0));
    assert_non_null(strstr(events, "[waiting]"));
    core_on_drain(core, now, 1, out);
    took();
    pass(3 * LEASE_MS);
    assert_true(!has_lane(1) && exchange(2, 0));
}

static void test_with_a_finite_wait_they_continue_at_once(void **state)
{
    (void)state;
    b_gets_a_signal();
    assert_false(has_lane(1));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        OWN_TEST(test_a_resume_waits_for_the_sites_of_its_last_step),
        OWN_TEST(test_only_a_person_ends_that_wait),
        OWN_TEST(test_so_it_is_with_an_unchanged_program),
        OWN_TEST(test_so_it_is_with_a_quorum),
        OWN_TEST(test_the_others_wait_for_a_site_that_has_left_after_a_signal),
        OWN_TEST(test_with_a_finite_wait_they_continue_at_once),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
