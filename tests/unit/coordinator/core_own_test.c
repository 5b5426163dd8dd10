/* Own-loop runs: rounds and steps, deaths, and sites that are away. */
#include <math.h>
#include <stdio.h>

#include "tests/unit/coordinator/own_world.h"

static void test_a_record_says_what_the_totals_say(void **state)
{
    (void)state;
    trains(0);
    struct totals t = {.samples = 6, .lr = 0.5F, .own = {.step = 1, .pass = 2}};
    assert_true(shards_hold(3, true, t, 4));
    const struct record *r = &find(CORE_COMMITTED)->u.record;
    assert_int_equal(r->flags, RECORD_SKIPPED);
    assert_true(r->round == 1 && r->pass == 2 && r->count == 6 && r->lr == 0.5F);
    assert_true(exchange(1, 0));
    assert_true(core_round(core) == 3 && core_step(core) == 1);
}

static void test_a_cover_without_a_working_site_is_not_committed(void **state)
{
    (void)state;
    trains(1);
    assert_false(shards_hold(1, true, (struct totals){.own.step = 2}, 0));
}

static void test_shards_with_different_attempts_are_asked_for_one_cover(void **state)
{
    static struct msg_prepared m;
    (void)state;
    trains(1);
    m = (struct msg_prepared){.view = core_view(core)->number,
                              .generation = 1,
                              .version = 1,
                              .name_count = 2,
                              .cover_count = 2,
                              .name = {{{0, 1}, 8}, {{1, 2}, 9}, {{1, 2}, 17}},
                              .cover = {{{0, 1}, 8}, {{1, 2}, 9}}};
    core_on_prepared(core, now, primary(core, 0), &m, NULL, NULL, out);
    m.shard = 1;
    m.name_count = 3;
    m.cover[1].attempt = 17;
    core_on_prepared(core, now, primary(core, 1), &m, NULL, NULL, out);
    const struct msg_sum *sum = &find(CORE_SEND_SUM)->u.sum;
    assert_true(sum->cover_count == 2 && sum->cover[1].attempt == 9);
}

static void test_only_sites_that_have_met_take_steps_back(void **state)
{
    (void)state;
    trains(4);
    saves(0, 4, false, true);
    saves(1, 4, false, true);
    exchange(8, 0);
    saves(0, 8, false, true);
    saves(1, 8, false, true);
    exchange(0, OWN_MEETS);
    assert_int_equal(core_step(core), 8);
    exchange(4, 0);
    restart(false);
    assert_true(core_step(core) == 4 && core_own_checkpoint(core).step == 4);
}

static void test_a_rollback_keeps_round_and_step_and_a_resume_does_not(void **state)
{
    (void)state;
    trains(3);
    exchange(4, 0);
    servers_die();
    const struct view *v = core_view(core);
    assert_true(v->generation == 2 && v->base == 2 && v->base_from == BASE_SEED);
    assert_true(core_step(core) == 4 && rank_of(0).instance == 2 && rank_of(1).instance == 2);
    config.checkpoint.have = true;
    config.checkpoint.step = 3;
    config.checkpoint.sites = 1;
    restart(true);
    config.checkpoint.have = false;
    restart(false);
    assert_true(v->generation == 3 && v->base == 0 && v->base_from == BASE_SEED);
    assert_true(core_step(core) == 3 && core_own_checkpoint(core).sites == 1);
}

static void test_deaths_between_steps_go_on_and_between_meetings_end_the_job(void **state)
{
    (void)state;
    trains(1);
    for (uint64_t step = 2; step < 10; step++) {
        rank_dies(1);
        rank_joins(1);
        assert_true(exchange(step, 0));
    }
    for (unsigned i = 0; i < 3; i++) {
        rank_dies(1);
        rank_joins(1);
        assert_true(exchange(9, OWN_MEETS));
    }
    rank_dies(1);
    assert_non_null(find(CORE_SEND_KEEP));
    saves(0, 9, false, true);
    pass(2 * LEASE_MS);
    assert_ended(STOP_FAILED, "died 4 times without progress");
}

static void seals(uint8_t site, uint32_t step)
{
    core_on_progress(core, now, rank_of(site), &(struct msg_progress){.saved = step}, out);
    took();
}

static void test_only_a_further_seal_of_the_same_site_is_progress(void **state)
{
    (void)state;
    trains(1);
    for (uint32_t step = 2; step < 12; step++) {
        seals(0, step);
        seals(1, step < 9 ? step : 9);
        rank_dies(1);
        assert_null(find(CORE_SEND_KEEP));
        rank_joins(1);
    }
    rank_dies(1);
    saves(0, 1, false, true);
    pass(2 * LEASE_MS);
    assert_ended(STOP_FAILED, "died 4 times without progress");
}

static void test_sixty_steps_that_are_not_finite_end_the_job(void **state)
{
    (void)state;
    trains(0);
    for (uint64_t step = 0; step < 119; step++) { /* the second exchange of each is finite */
        assert_true(shards_hold(3, true, (struct totals){.own.step = step}, step != 59));
        assert_true(exchange(step, 0));
    }
    restart(false);
    assert_false(shards_hold(3, true, (struct totals){.own.step = 119}, 1));
    assert_ended(STOP_FAILED, "step 120: the sum of block 0 is NaN or infinite");
    assert_int_equal(core_failure(core), ERR_DIVERGED);
}

static void test_so_do_sixty_losses(void **state)
{
    (void)state;
    trains(0);
    for (uint64_t step = 1; step <= 60; step++)
        assert_int_equal(
            shards_hold(3, true, (struct totals){.loss_sum = NAN, .own.step = step}, 0), step < 60);
    assert_ended(STOP_FAILED, "step 60: the loss is NaN");
}

static void test_steps_in_one_seal_count_only_if_all_are_bad(void **state)
{
    (void)state;
    trains(0);
    for (uint64_t step = 0; step < 258; step++) { /* two in a seal; at first, one is finite */
        const struct totals sealed = {.loss_sum = step % 2 ? 0 : INFINITY,
                                      .own.step = step - step % 2};
        assert_true(shards_hold(3, true, sealed, step % 2 || step >= 140));
    }
    assert_false(shards_hold(3, true, (struct totals){.own.step = 258}, 1));
    assert_int_equal(core_failure(core), ERR_DIVERGED);
}

/* ---- sites that are away ---- */
static void test_a_silent_joined_site_keeps_its_lane_for_the_wait(void **state)
{
    (void)state;
    b_visits();
    trains(1);
    silent = 2;
    pass(WAIT_MS);
    struct site_wait w = core_site_wait(core, 1);
    assert_true(has_lane(1) && w.away && w.awaited && w.left_ms <= 2 * LEASE_MS);
    assert_false(core_site_wait(core, 0).awaited);
    assert_non_null(strstr(events, "[waiting]"));
    silent = 0;
    site_joins(1);
    pass(TICK_MS);
    assert_true(exchange(2, 0));
    silent = 2; /* the wait begins anew */
    pass(WAIT_MS);
    assert_true(has_lane(1));
    pass(3 * LEASE_MS);
    assert_non_null(strstr(events, "[lane lost][site left]"));
    assert_true(!has_lane(1) && exchange(3, 0));
}

static void test_a_site_that_lost_its_lane_gets_it_when_it_is_whole(void **state)
{
    (void)state;
    trains(1);
    rank_dies(0);
    pass(WAIT_MS + LEASE_MS);
    assert_true(!has_lane(0) && core_view(core)->gang[1].lanes.lo == 1);
    restart(false);
    site_joins(1);
    assert_true(!has_lane(0) && exchange(2, 0));
    rank_joins(0);
    assert_true(has_lane(0));
}

static void test_another_machine_takes_the_lane_over_and_a_drain_does_not_wait(void **state)
{
    (void)state;
    b_visits();
    trains(1);
    uint32_t incarnation = rank_of(1).instance;
    core_on_enrolled(core, now, 1, out);
    took();
    core_on_brings(core, now, 1, 8, out);
    took();
    assert_true(has_lane(1) && rank_of(1).instance > incarnation);
    assert_int_equal(core_view(core)->gang[1].ranks, 8);
    core_on_drain(core, now, 1, out);
    took();
    assert_false(has_lane(1));
    assert_non_null(strstr(events, "[lane lost]"));
}

static void test_a_joined_site_that_never_came_is_awaited_only_for_ever(void **state)
{
    (void)state;
    b_visits();
    silent = 2;
    core = start();
    assert_false(has_lane(1));
    config.wait_ms = WAIT_FOREVER_MS;
    restart(true);
    site_joins(0);
    shards_hold(1, false, (struct totals){0}, 0);
    pass(HOUR_MS);
    assert_true(has_lane(1) && core_phase(core) == CORE_RUNNING);
    silent = 0;
    site_joins(1);
    assert_true(exchange(1, 0));
}

static void test_the_last_permanent_site_keeps_its_lane(void **state)
{
    (void)state;
    b_visits();
    trains(1);
    rank_dies(0);
    pass(3 * WAIT_MS);
    assert_true(has_lane(0));
}

static void test_the_only_site_with_servers_is_awaited_too(void **state)
{
    (void)state;
    b_visits();
    trains(1);
    silent = 1;
    pass(WAIT_MS);
    assert_int_equal(core_view(core)->generation, 2);
    pass(HOUR_MS);
    assert_ended(STOP_FAILED, "all replicas of a shard were lost");
}

static void test_a_site_may_take_hours_to_start_or_to_contribute(void **state)
{
    (void)state;
    no_ranks = 3;
    core = start();
    site_joins(0);
    site_joins(1);
    pass(HOUR_MS);
    rank_joins(0);
    pass(GANG_MS - LEASE_MS); /* longer than the wait: it has not gone, it is slow to start */
    rank_joins(1);
    assert_true(rank_of(1).instance == 1 && has_lane(1) && !strstr(events, "[lane lost]"));
    shards_hold(1, false, (struct totals){0}, 0);
    for (uint64_t until = now + HOUR_MS; now < until; pass(10 * LEASE_MS)) /* it evaluates */
        core_on_heartbeat(core, now, &(struct msg_heartbeat){{ROLE_AGENT, 1, 0, 0}, .progress = 1},
                          out);
    assert_true(core_site_wait(core, 1).awaited && !core_site_wait(core, 1).away);
    shards_hold(3, false, (struct totals){0}, 0);
    pass(LEASE_MS);
    assert_true(rank_of(1).instance == 1 && exchange(1, 0));
}

static void test_a_site_that_no_data_reaches_keeps_its_lane_for_the_wait(void **state)
{
    (void)state;
    b_visits();
    trains(1);
    for (uint32_t ms = 0; ms <= WAIT_MS + LEASE_MS; ms += TICK_MS) {
        assert_true(has_lane(1) || ms > WAIT_MS);
        core_on_stuck(core, now, &(struct msg_stuck){rank_of(1), 1, ms}, out);
        pass(TICK_MS);
    }
    assert_false(has_lane(1));
    assert_non_null(strstr(events, "[lane lost]"));
}

static void test_the_only_site_with_the_state_is_given_up_late_and_aloud(void **state)
{
    (void)state;
    trains(1);
    assert_true(shards_hold(3, true, (struct totals){.with_state = 2, .own.step = 2}, 0));
    silent = 2;
    pass(GANG_MS);
    assert_true(has_lane(1) && !strstr(events, "[steps lost]"));
    pass(WAIT_MS + 2 * LEASE_MS);
    assert_non_null(strstr(events, "[lane lost][steps lost]"));
}

static void test_no_site_is_given_up_for_one_that_has_just_lost_its_state(void **state)
{
    (void)state;
    trains(1);
    assert_true(shards_hold(3, true, (struct totals){.with_state = 3, .own.step = 2}, 0));
    const struct msg_progress asks = {.version = core_round(core), .contributed = true};
    core_on_progress(core, now, rank_of(0), &asks, out);
    took();
    silent = 2;
    pass(GANG_MS);
    assert_true(has_lane(1));
    pass(WAIT_MS + 2 * LEASE_MS);
    assert_non_null(strstr(events, "[lane lost][steps lost]"));
}

static void test_a_joined_site_that_alone_has_the_state_may_restart(void **state)
{
    (void)state;
    b_visits();
    trains(1);
    assert_true(shards_hold(3, true, (struct totals){.with_state = 2, .own.step = 2}, 0));
    rank_dies(1);
    pass(3 * WAIT_MS);
    assert_true(has_lane(1) && !strstr(events, "[steps lost]"));
    silent = 2;
    pass(GANG_MS + WAIT_MS);
    assert_non_null(strstr(events, "[lane lost][steps lost]"));
}

/* ---- with a quorum ---- */
static void gives(uint8_t site, uint8_t merges)
{
    const struct msg_progress m = {
        .version = core_round(core), .steps = merges, .lanes = 1, .contributed = true};
    core_on_progress(core, now, rank_of(site), &m, out);
    took();
}

/* Rounds of 20 s, so the grace has 5 s. Site b is always 8 s behind. */
static void trains_unequally(void)
{
    config.quorum = 1;
    trains(1);
    for (uint64_t step = 2; step < 8; step++) {
        gives(0, true);
        pass(8000);
        gives(1, true);
        assert_true(shards_hold(3, true, (struct totals){.own.step = step, .with_state = 3}, 0));
        pass(12000);
    }
}

static bool has_just_told(const char *words)
{
    for (unsigned i = 0; i < out->count; i++)
        if (out->action[i].kind == CORE_EVENT && strstr(out->action[i].u.event.text, words))
            return true;
    return false;
}

static void test_a_site_that_is_cut_off_is_not_called_slow(void **state)
{
    (void)state;
    trains_unequally();
    gives(0, true);
    pass(13000);
    silent = 2;
    core_on_gone(core, now, (struct process_id){.role = ROLE_AGENT, .site = 1}, out);
    pass(TICK_MS);
    assert_true(!has_lane(1) && has_just_told("its connection is lost"));
}

static void test_a_late_site_loses_its_lane_and_restarts_at_its_next_exchange(void **state)
{
    (void)state;
    trains_unequally();
    const uint32_t instance = rank_of(1).instance;
    gives(0, true);
    pass(13000);
    assert_true(has_lane(1));
    pass(TICK_MS);
    assert_true(!has_lane(1) && has_just_told("later than the grace"));
    core_on_ready(core, now, &(struct msg_ready){rank_of(1)}, out);
    pass(5000);
    assert_true(!has_lane(1) && rank_of(1).instance == instance);
    gives(1, true);
    assert_int_equal(rank_of(1).instance, instance + 1);
    site_joins(1);
    pass(2000);
    assert_true(has_lane(1));
}

static void test_a_site_is_late_only_a_round_after_its_evaluation(void **state)
{
    (void)state;
    trains_unequally();
    gives(0, true);
    for (unsigned i = 0; i < 60; i++) {
        pass(1000);
        core_note_evaluation(core, 1);
    }
    pass(20000 + 13000);
    assert_true(has_lane(1));
    pass(TICK_MS);
    assert_false(has_lane(1));
}

static void test_a_site_that_hangs_in_an_evaluation_is_left_out(void **state)
{
    (void)state;
    trains_unequally();
    gives(0, true);
    for (uint64_t waited_ms = 0; waited_ms < 180 * config.lease_ms; waited_ms += 1000) {
        core_note_evaluation(core, 1);
        pass(1000);
    }
    assert_true(has_lane(1));
    pass(TICK_MS);
    assert_true(!has_lane(1) && has_just_told("later than the grace"));
}

static void test_other_exchanges_wait_for_a_late_site_but_not_for_a_dead_one(void **state)
{
    (void)state;
    trains_unequally();
    gives(0, false);
    pass(30000);
    assert_true(has_lane(1));
    rank_dies(1);
    pass(5000);
    assert_true(has_lane(1));
    pass(TICK_MS);
    assert_false(has_lane(1));
}

static void test_a_check_inside_a_round_has_the_grace_and_its_own_usual_delay(void **state)
{
    enum { CHECK_INSIDE = 2 };
    (void)state;
    trains_unequally();
    gives(0, CHECK_INSIDE);
    pass(12000);
    gives(1, CHECK_INSIDE);
    assert_true(shards_hold(3, true, (struct totals){.own.step = 7, .with_state = 3}, 0));
    gives(0, CHECK_INSIDE);
    pass(17000);
    assert_true(has_lane(1));
    pass(TICK_MS);
    assert_false(has_lane(1));
}

static void test_the_only_reader_of_a_source_may_be_late(void **state)
{
    (void)state;
    config.source_sites[0] = 2;
    trains_unequally();
    gives(0, true);
    pass(30000);
    assert_true(has_lane(1));
}

static unsigned events_with(const char *words)
{
    unsigned count = 0;
    for (unsigned i = 0; i < out->count; i++)
        count += out->action[i].kind == CORE_EVENT && strstr(out->action[i].u.event.text, words);
    return count;
}

static void test_a_visitor_without_the_state_is_not_said_to_contribute(void **state)
{
    (void)state;
    b_visits();
    for (uint8_t with_state = 1; with_state <= 3; with_state += 2) {
        log_count = 0;
        now = 1;
        core = start();
        site_joins(0);
        site_joins(1);
        pass(2000);
        assert_true(shards_hold(3, true, (struct totals){.with_state = with_state}, 0));
        assert_int_equal(events_with("contributes"), with_state == 3);
        assert_int_equal(events_with("once it has the state"), with_state == 1);
    }
}

static void test_only_a_process_with_a_connection_may_be_slow(void **state)
{
    unsigned slow = 0, cut_off = 0;
    (void)state;
    trains(4);
    core_on_gone(core, now, rank_of(1), out);
    core_on_gone(core, now, (struct process_id){ROLE_PS, 1, 1, core_view(core)->slot[1].instance},
                 out);
    for (uint64_t end = now + 2 * LEASE_MS; now < end; now += TICK_MS) {
        beat(core, now, ROLE_PS, 0, 0, core_view(core)->slot[0].instance);
        slow += events_with("only slow");
        cut_off += events_with("no connection");
        core_on_tick(core, now, out);
        took();
        slow += events_with("only slow");
        cut_off += events_with("no connection");
    }
    assert_int_equal(slow, 1); /* the rank of site a */
    assert_int_equal(cut_off, 2);
}

static void three_sites_train(uint8_t quorum)
{
    struct msg_plan *plan = &config.placement.plan;
    plan->lanes = plan->slot_count = plan->site_count = 3;
    plan->slot_site[2] = 2;
    config.placement.gang[2] = (struct view_gang){.lanes = {2, 3}, .ranks = 1};
    config.quorum = quorum;
    trains(1);
}

static void test_a_faulty_site_does_not_make_a_sound_quorum_wait(void **state)
{
    (void)state;
    three_sites_train(1);
    for (uint64_t step = 2; step < 7; step++) {
        for (unsigned site = 0; site < 3; site++)
            gives(site, true);
        assert_true(shards_hold(7, true, (struct totals){.own.step = step, .with_state = 7}, 0));
    }
    gives(0, true);
    gives(1, false);
    pass(10000);
    assert_true(has_lane(0) && has_lane(1) && !has_lane(2));
}

static void test_a_faulty_site_is_no_part_of_the_quorum_against_a_late_one(void **state)
{
    (void)state;
    three_sites_train(2);
    for (uint64_t step = 2; step < 8; step++) {
        const bool is_faulty = step == 7;
        gives(0, !is_faulty);
        gives(1, true);
        pass(is_faulty ? 5000 : 0);
        assert_true(has_lane(2));
        gives(2, true);
        assert_true(shards_hold(7, true, (struct totals){.own.step = step, .with_state = 7}, 0));
    }
    gives(0, true);
    gives(1, true);
    pass(10000);
    assert_false(has_lane(2));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        OWN_TEST(test_a_visitor_without_the_state_is_not_said_to_contribute),
        OWN_TEST(test_only_a_process_with_a_connection_may_be_slow),
        OWN_TEST(test_a_site_that_is_cut_off_is_not_called_slow),
        OWN_TEST(test_a_late_site_loses_its_lane_and_restarts_at_its_next_exchange),
        OWN_TEST(test_other_exchanges_wait_for_a_late_site_but_not_for_a_dead_one),
        OWN_TEST(test_a_check_inside_a_round_has_the_grace_and_its_own_usual_delay),
        OWN_TEST(test_a_site_is_late_only_a_round_after_its_evaluation),
        OWN_TEST(test_a_site_that_hangs_in_an_evaluation_is_left_out),
        OWN_TEST(test_a_faulty_site_is_no_part_of_the_quorum_against_a_late_one),
        OWN_TEST(test_a_faulty_site_does_not_make_a_sound_quorum_wait),
        OWN_TEST(test_the_only_reader_of_a_source_may_be_late),
        OWN_TEST(test_the_only_site_with_the_state_is_given_up_late_and_aloud),
        OWN_TEST(test_a_joined_site_that_alone_has_the_state_may_restart),
        OWN_TEST(test_no_site_is_given_up_for_one_that_has_just_lost_its_state),
        OWN_TEST(test_a_record_says_what_the_totals_say),
        OWN_TEST(test_a_cover_without_a_working_site_is_not_committed),
        OWN_TEST(test_shards_with_different_attempts_are_asked_for_one_cover),
        OWN_TEST(test_only_sites_that_have_met_take_steps_back),
        OWN_TEST(test_a_rollback_keeps_round_and_step_and_a_resume_does_not),
        OWN_TEST(test_deaths_between_steps_go_on_and_between_meetings_end_the_job),
        OWN_TEST(test_only_a_further_seal_of_the_same_site_is_progress),
        OWN_TEST(test_sixty_steps_that_are_not_finite_end_the_job),
        OWN_TEST(test_so_do_sixty_losses),
        OWN_TEST(test_steps_in_one_seal_count_only_if_all_are_bad),
        OWN_TEST(test_a_silent_joined_site_keeps_its_lane_for_the_wait),
        OWN_TEST(test_a_site_that_lost_its_lane_gets_it_when_it_is_whole),
        OWN_TEST(test_another_machine_takes_the_lane_over_and_a_drain_does_not_wait),
        OWN_TEST(test_a_joined_site_that_never_came_is_awaited_only_for_ever),
        OWN_TEST(test_the_last_permanent_site_keeps_its_lane),
        OWN_TEST(test_the_only_site_with_servers_is_awaited_too),
        OWN_TEST(test_a_site_may_take_hours_to_start_or_to_contribute),
        OWN_TEST(test_a_site_that_no_data_reaches_keeps_its_lane_for_the_wait),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
