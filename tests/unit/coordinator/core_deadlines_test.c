/* What a run says while it waits, and that each deadline names the key that moves it. */
#include "tests/unit/coordinator/own_world.h"

#define SILENCE_KEY "raise coordinator.silence_seconds"

static int lanes_setup(void **state)
{
    int rc = setup(state);
    config.steps = 1;
    config.has_export = true;
    config.placement.plan.checkpoint_every = 0;
    now = 1;
    silent = no_ranks = 0;
    events[0] = '\0';
    return rc;
}
#define LANES_TEST(name) cmocka_unit_test_setup_teardown(name, lanes_setup, teardown)

static bool says_within(uint64_t ms, const char *words)
{
    for (uint64_t until = now + ms; now < until && core_phase(core) < CORE_DONE;) {
        pass(TICK_MS);
        for (unsigned i = 0; i < out->count; i++) {
            const struct core_action *a = &out->action[i];
            if ((a->kind == CORE_EVENT && strstr(a->u.event.text, words)) ||
                (a->kind == CORE_FAIL && strstr(a->u.text, words)))
                return true;
        }
    }
    return false;
}

static void both_sites_join(void)
{
    core = start();
    site_joins(0);
    site_joins(1);
}

static void assert_silence_lasts(uint64_t state_bytes, uint64_t ms)
{
    both_sites_join();
    core_set_state_bytes(core, state_bytes);
    pass(TICK_MS);
    silent = 2;
    assert_false(says_within(ms - TICK_MS, SILENCE_KEY));
    assert_true(says_within(LEASE_MS, SILENCE_KEY));
}

static void test_silence_follows_the_size_of_the_model(void **state)
{
    (void)state;
    assert_silence_lasts(3000000000, 24000);
}

static void test_silence_follows_its_key(void **state)
{
    (void)state;
    config.silence_ms = 100000;
    assert_silence_lasts(3000000000, 100000);
}

static void last_step_done(void)
{
    core = start();
    everyone_joins(core, now);
    commit_round(core, now, 0);
    core_on_synced(core, now, log_count, out);
    took();
}

static void test_a_checkpoint_that_never_comes(void **state)
{
    (void)state;
    last_step_done();
    assert_true(says_within(10 * LEASE_MS, "a disk is slow or hangs"));
    assert_true(says_within(180 * LEASE_MS, "raise coordinator.step_timeout"));
}

static void test_an_export_has_no_deadline(void **state)
{
    (void)state;
    last_step_done();
    publish(core, now, 1, 1);
    assert_true(says_within(70 * LEASE_MS, "`viaduct stop` ends it and keeps the checkpoint"));
    pass(HOUR_MS);
    assert_true(core_phase(core) < CORE_DONE);
}

static void test_a_site_that_is_away_is_named_with_its_key(void **state)
{
    (void)state;
    both_sites_join();
    assert_true(exchange(1, 0));
    silent = 2;
    assert_true(says_within(WAIT_MS, "site b is away; the others wait up to 20 s for it (sync."));
}

static void test_with_a_quorum_no_long_wait_is_announced(void **state)
{
    (void)state;
    config.quorum = 1;
    both_sites_join();
    const struct msg_progress m = {.version = core_round(core), .lanes = 1, .contributed = true};
    core_on_progress(core, now, rank_of(0), &m, out);
    took();
    assert_true(exchange(1, 0));
    silent = 2;
    assert_true(says_within(WAIT_MS, "site b is away; the others go on without it"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        LANES_TEST(test_silence_follows_the_size_of_the_model),
        LANES_TEST(test_silence_follows_its_key),
        LANES_TEST(test_a_checkpoint_that_never_comes),
        LANES_TEST(test_an_export_has_no_deadline),
        OWN_TEST(test_silence_follows_the_size_of_the_model),
        OWN_TEST(test_silence_follows_its_key),
        OWN_TEST(test_a_site_that_is_away_is_named_with_its_key),
        OWN_TEST(test_with_a_quorum_no_long_wait_is_announced),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
