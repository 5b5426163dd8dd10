/* Own-loop runs with a site of the largest size, and with servers on other nodes than the first. */
#include "tests/unit/coordinator/own_world.h"

static struct process_id large_rank(unsigned rank)
{
    return (struct process_id){ROLE_WORKER, 1, (uint16_t)rank, rank_of(1).instance};
}

static void ranks_join(unsigned first, unsigned end)
{
    for (unsigned rank = first; rank < end; rank++) {
        join(core, now, ROLE_WORKER, 1, (uint16_t)rank, rank_of(1).instance);
        core_on_ready(core, now, &(struct msg_ready){large_rank(rank)}, out);
        took();
    }
}

/* The ranks of site b from `end` on are silent. */
static void pass_with(unsigned end, uint64_t ms)
{
    for (uint64_t over = now + ms; now < over;) {
        for (unsigned rank = 1; rank < end; rank++)
            beat(core, now, ROLE_WORKER, 1, (uint16_t)rank, rank_of(1).instance);
        pass(TICK_MS);
    }
}

static void large_site_trains(void)
{
    config.placement.gang[1].ranks = RANKS_LIMIT;
    core = start();
    site_joins(0);
    site_joins(1);
    ranks_join(1, RANKS_LIMIT);
    pass_with(RANKS_LIMIT, 2 * LEASE_MS);
    assert_true(has_lane(0) && has_lane(1) && exchange(1, 0));
    assert_int_equal(rank_of(1).instance, 1);
}

static void the_silence_of_the_last_rank_restarts_its_site(void **state)
{
    (void)state;
    large_site_trains();
    pass_with(RANKS_LIMIT - 1, LEASE_MS + 2ULL * TICK_MS);
    assert_true(rank_of(0).instance == 1 && rank_of(1).instance == 2);
}

static void only_further_ranks_and_agents_of_a_large_site_beat_rarely(void **state)
{
    (void)state;
    config.silence_ms = 60000;
    large_site_trains();
    assert_int_equal(core_beat_seconds(core, large_rank(1)), 20);
    assert_int_equal(core_beat_seconds(core, (struct process_id){ROLE_AGENT, 1, 1, 0}), 60);
    assert_int_equal(core_beat_seconds(core, large_rank(0)), 1);
    assert_int_equal(core_beat_seconds(core, (struct process_id){ROLE_AGENT, 1, 0, 0}), 1);
    assert_int_equal(core_beat_seconds(core, (struct process_id){ROLE_PS, 1, 1, 1}), 1);
    assert_int_equal(core_beat_seconds(core, (struct process_id){ROLE_WORKER, 0, 1, 1}), 1);
    config.step_ms = 15000;
    restart(false);
    assert_int_equal(core_beat_seconds(core, large_rank(1)), 5);
}

static void a_restarted_coordinator_knows_the_large_site(void **state)
{
    (void)state;
    large_site_trains();
    restart(false);
    assert_int_equal(core_view(core)->gang[1].ranks, RANKS_LIMIT);
    site_joins(0);
    site_joins(1);
    ranks_join(1, RANKS_LIMIT);
    assert_true(exchange(2, 0));
    dies(core, now, ROLE_WORKER, 1, RANKS_LIMIT - 1, 1);
    assert_int_equal(rank_of(1).instance, 2);
}

static void a_joined_site_works_when_its_last_rank_is_there(void **state)
{
    (void)state;
    b_visits();
    config.placement.gang[1].ranks = RANKS_LIMIT;
    core = start();
    site_joins(0);
    site_joins(1);
    ranks_join(1, RANKS_LIMIT - 1);
    pass_with(RANKS_LIMIT - 1, 2 * LEASE_MS);
    assert_false(has_lane(1));
    ranks_join(RANKS_LIMIT - 1, RANKS_LIMIT);
    pass_with(RANKS_LIMIT, 2 * LEASE_MS);
    assert_true(has_lane(1));
}

static uint32_t server_of_b(void)
{
    return core_view(core)->slot[1].instance;
}

static void only_its_own_agent_can_say_that_a_server_is_gone(void **state)
{
    (void)state;
    config.placement.slot_node[1] = 1;
    core = start();
    join(core, now, ROLE_AGENT, 1, 1, 0);
    join(core, now, ROLE_AGENT, 1, 0, 0);
    join(core, now, ROLE_AGENT, 1, 2, 0);
    assert_int_equal(server_of_b(), 1);
    join(core, now, ROLE_AGENT, 1, 1, 0); /* again, and without a living server */
    assert_int_equal(server_of_b(), 2);
}

static void a_server_is_awaited_from_when_its_own_agent_is_there(void **state)
{
    (void)state;
    config.placement.slot_node[1] = 1;
    core = start();
    site_joins(0);
    join(core, now, ROLE_AGENT, 1, 0, 0);
    pass(4ULL * config.relaunch_ms);
    assert_int_equal(server_of_b(), 2); /* once, to give its roles to others */
    join(core, now, ROLE_AGENT, 1, 1, 0);
    pass(config.relaunch_ms + 2ULL * TICK_MS);
    assert_int_equal(server_of_b(), 3);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        OWN_TEST(the_silence_of_the_last_rank_restarts_its_site),
        OWN_TEST(only_further_ranks_and_agents_of_a_large_site_beat_rarely),
        OWN_TEST(a_restarted_coordinator_knows_the_large_site),
        OWN_TEST(a_joined_site_works_when_its_last_rank_is_there),
        OWN_TEST(only_its_own_agent_can_say_that_a_server_is_gone),
        OWN_TEST(a_server_is_awaited_from_when_its_own_agent_is_there),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
