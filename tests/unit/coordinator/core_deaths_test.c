/* Deaths of processes: other primaries, rollbacks, and when the job fails. */
#include "tests/unit/coordinator/core_world.h"

static void test_a_dead_primary_is_replaced_and_copied_afresh(void **state)
{
    (void)state;
    struct core *c = start();
    everyone_joins(c, 1);
    dies(c, 2, ROLE_PS, 0, 0, 1);
    const struct view *v = core_view(c);
    assert_int_equal(v->number, 2);
    assert_int_equal(v->generation, 1);
    assert_int_equal(v->slot[0].instance, 2);
    assert_int_equal(primary(c, 0).index, 1);
    assert_int_equal(v->shard[0].copy[0].role, COPY_NONE);
    assert_int_equal(v->shard[1].copy[1].role, COPY_NONE);
    dies(c, 3, ROLE_PS, 0, 0, 1);
    assert_int_equal(core_view(c)->number, 2); /* told twice */
    join(c, 4, ROLE_PS, 0, 0, 1);
    assert_non_null(find(CORE_DISOWN)); /* the old instance has no place */
    join(c, 5, ROLE_PS, 0, 0, 2);
    assert_int_equal(core_view(c)->shard[0].copy[0].role, COPY_COPYING);
    struct msg_prepared *m = calloc(1, sizeof *m);
    m->view = core_view(c)->number;
    m->generation = 1;
    m->complete_mask = 1;
    core_on_prepared(c, 6, primary(c, 0), m, NULL, NULL, out);
    assert_int_equal(core_view(c)->shard[0].copy[0].role, COPY_SYNC);
    free(m);
}

static void test_both_copies_dead_is_a_rollback(void **state)
{
    (void)state;
    struct core *c = start();
    everyone_joins(c, 1);
    commit_round(c, 2, 0);
    dies(c, 3, ROLE_PS, 0, 0, 1);
    dies(c, 3, ROLE_PS, 1, 1, 1);
    const struct view *v = core_view(c);
    assert_int_equal(v->generation, 2);
    assert_int_equal(v->base, 0);
    assert_int_equal(core_round(c), 0);
    assert_int_equal(v->gang[0].incarnation, 2);
    assert_int_equal(v->gang[1].incarnation, 2);
    assert_true(v->shard[0].copy[0].role == COPY_PRIMARY ||
                v->shard[0].copy[1].role == COPY_PRIMARY);
}

static void gangs_come_back(struct core *c)
{
    const struct view *v = core_view(c);
    for (uint8_t i = 0; i < 2; i++) {
        join(c, 2, ROLE_PS, i, i, v->slot[i].instance);
        join(c, 2, ROLE_WORKER, i, 0, core_view(c)->gang[i].incarnation);
    }
}

/* All copies are lost at the same step again and again. Each rollback commits the steps before it
 * once more. */
static void test_steps_done_again_are_no_progress(void **state)
{
    (void)state;
    config.placement.plan.checkpoint_every = 0;
    struct core *c = start();
    everyone_joins(c, 1);
    unsigned times = 0;
    for (; core_phase(c) != CORE_FAILED; times++) {
        assert_true(times < 10);
        uint64_t base = core_view(c)->base;
        assert_int_equal(base, 0);
        commit_round(c, 2, 0);
        commit_round(c, 2, 1);
        dies(c, 3, ROLE_PS, 0, 0, core_view(c)->slot[0].instance);
        dies(c, 3, ROLE_PS, 1, 1, core_view(c)->slot[1].instance);
        if (core_phase(c) != CORE_FAILED)
            gangs_come_back(c);
    }
    assert_int_equal(times, 4);
    assert_non_null(strstr(find(CORE_FAIL)->u.text, "without progress"));
    assert_non_null(strstr(find(CORE_FAIL)->u.text, "killed")); /* the cause */
}

/* A rollback may cost hours of steps. Workers that die now and then meanwhile are no reason to
 * end. */
static void test_workers_may_die_while_steps_are_done_again(void **state)
{
    (void)state;
    config.steps = 100;
    config.placement.plan.checkpoint_every = 0;
    struct core *c = start();
    everyone_joins(c, 1);
    for (uint64_t r = 0; r < 10; r++) {
        commit_round(c, 2, r);
        core_on_synced(c, 2, log_count, out);
    }
    dies(c, 3, ROLE_PS, 0, 0, 1);
    dies(c, 3, ROLE_PS, 1, 1, 1);
    gangs_come_back(c);
    for (uint64_t r = 0; r < 8; r++) {
        commit_round(c, 4, r);
        core_on_synced(c, 4, log_count, out);
        dies(c, 5, ROLE_WORKER, 1, 0, core_view(c)->gang[1].incarnation);
        assert_int_equal(core_phase(c), CORE_RUNNING);
        join(c, 5, ROLE_WORKER, 1, 0, core_view(c)->gang[1].incarnation);
    }
    for (unsigned i = 0; i < 3; i++) { /* but not again and again in one step */
        assert_int_equal(core_phase(c), CORE_RUNNING);
        dies(c, 6, ROLE_WORKER, 1, 0, core_view(c)->gang[1].incarnation);
        if (core_phase(c) == CORE_RUNNING)
            join(c, 6, ROLE_WORKER, 1, 0, core_view(c)->gang[1].incarnation);
    }
    publish(c, 7, 2, 8); /* the committed steps are saved first */
    assert_int_equal(core_phase(c), CORE_FAILED);
}

/* The workers die at each checkpoint, but the steps go on: nothing is ever saved. */
static void test_deaths_at_each_checkpoint_end_the_job(void **state)
{
    (void)state;
    config.steps = 100;
    struct core *c = start();
    everyone_joins(c, 1);
    uint64_t r = 0;
    for (; core_phase(c) != CORE_FAILED; r++) {
        assert_true(r < 20);
        commit_round(c, 2, r);
        core_on_synced(c, 2, log_count, out);
        if (r % 2 == 1) { /* checkpoint_every */
            dies(c, 3, ROLE_WORKER, 1, 0, core_view(c)->gang[1].incarnation);
            if (core_phase(c) != CORE_FAILED)
                join(c, 3, ROLE_WORKER, 1, 0, core_view(c)->gang[1].incarnation);
        }
    }
    assert_int_equal(r, 8);
    assert_non_null(strstr(find(CORE_FAIL)->u.text, "4 checkpoints in a row were not saved"));
}

static void test_silence_is_death_and_lanes_move(void **state)
{
    (void)state;
    struct core *c = start();
    everyone_joins(c, 0);
    for (uint64_t now = 500; now <= 5000; now += 500) {
        beat(c, now, ROLE_PS, 0, 0, 1);
        beat(c, now, ROLE_PS, 1, 1, 1);
        beat(c, now, ROLE_WORKER, 0, 0, 1); /* site 1's gang is silent */
        core_on_tick(c, now, out);
        keep_log();
        if (now == 1500) {
            assert_int_equal(core_view(c)->gang[1].incarnation, 2);
            assert_int_equal(core_view(c)->gang[1].lanes.lo, 2);
        }
    }
    assert_int_equal(core_view(c)->gang[0].lanes.hi, 4);
    assert_int_equal(core_view(c)->gang[1].lanes.hi - core_view(c)->gang[1].lanes.lo, 0);
    join(c, 5100, ROLE_WORKER, 1, 0, 2);
    assert_int_equal(core_view(c)->gang[1].lanes.lo, 2);
    assert_int_equal(core_view(c)->gang[0].lanes.hi, 2);
}

/* A script that imports its libraries for a minute is no death, and its lanes wait. */
static void test_workers_that_start_slowly_keep_their_lanes(void **state)
{
    (void)state;
    for (unsigned patient = 0; patient < 2; patient++) {
        log_count = 0;
        config.relaunch_ms = 2000;
        config.gang_ms = patient ? 600000 : 0;
        struct core *c = start();
        join(c, 0, ROLE_AGENT, 0, 0, 0);
        join(c, 0, ROLE_AGENT, 1, 0, 0);
        join(c, 0, ROLE_PS, 0, 0, 1);
        join(c, 0, ROLE_PS, 1, 1, 1);
        join(c, 0, ROLE_WORKER, 0, 0, 1);
        for (uint64_t now = 500; now <= 60000; now += 500) {
            for (uint8_t i = 0; i < 2; i++) {
                beat(c, now, ROLE_AGENT, i, 0, 0);
                beat(c, now, ROLE_PS, i, i, 1);
            }
            beat(c, now, ROLE_WORKER, 0, 0, 1);
            core_on_tick(c, now, out);
            keep_log();
        }
        const struct view_gang *late = &core_view(c)->gang[1];
        assert_int_equal(late->incarnation == 1, patient);
        assert_int_equal(late->lanes.lo < late->lanes.hi, patient);
    }
    config.gang_ms = 0;
}

/* A coordinator whose disk takes longer than a second for each sync is slow, not asleep: who is
 * silent is noticed all the same. */
static void test_a_slow_coordinator_notices_silence(void **state)
{
    (void)state;
    config.lease_ms = 10000;
    config.relaunch_ms = 30000;
    struct core *c = start();
    everyone_joins(c, 1);
    bool noticed = false;
    for (uint64_t now = 1200; now < 40000 && !noticed; now += 1200) {
        for (uint8_t i = 0; i < 2; i++) {
            beat(c, now - 1, ROLE_AGENT, i, 0, 0);
            beat(c, now - 1, ROLE_WORKER, i, 0, 1);
        }
        beat(c, now - 1, ROLE_PS, 0, 0, 1);
        core_on_tick(c, now, out);
        keep_log();
        const struct core_action *a = find(CORE_EVENT);
        noticed = a && a->u.event.died;
        assert_true(!noticed ||
                    (a->u.event.who.role == ROLE_PS && a->u.event.who.index == 1 && now > 10000));
    }
    assert_true(noticed);
}

static void test_a_gang_that_keeps_dying_fails_the_job(void **state)
{
    (void)state;
    struct core *c = start();
    everyone_joins(c, 0);
    for (uint32_t i = 1; i <= 4; i++) {
        assert_int_not_equal(core_phase(c), CORE_FAILED);
        dies(c, i, ROLE_WORKER, 1, 0, i);
    }
    assert_int_equal(core_phase(c), CORE_FAILED);
    assert_non_null(strstr(find(CORE_FAIL)->u.text, "killed"));

    /* killed before it could say so: the next one says it */
    config.fresh = false;
    c = core_init(memory, &config);
    for (size_t i = 0; i < log_count; i++)
        core_replay(c, &log_entries[i]);
    core_start(c, 100, out);
    assert_int_equal(core_phase(c), CORE_FAILED);
    assert_non_null(strstr(find(CORE_FAIL)->u.text, "killed"));
}

/* Ten launches each save more of one round. Then the next ones all die at the same step. */
static void test_new_snapshots_are_progress(void **state)
{
    (void)state;
    struct core *c = start();
    everyone_joins(c, 0);
    for (uint32_t i = 1; i <= 13; i++) {
        struct msg_progress m = {.generation = 1, .lanes = 1, .steps = i, .saved = i < 10 ? i : 10};
        assert_int_not_equal(core_phase(c), CORE_FAILED);
        join(c, i, ROLE_WORKER, 1, 0, i);
        core_on_progress(c, i, (struct process_id){ROLE_WORKER, 1, 0, i}, &m, out);
        dies(c, i, ROLE_WORKER, 1, 0, i);
    }
    assert_int_equal(core_phase(c), CORE_FAILED);
}

/* Over a link that breaks again and again an agent joins anew each time and lists nothing: no
 * reason to fail. */
static void test_an_agent_that_keeps_joining_fails_nothing(void **state)
{
    (void)state;
    struct core *c = start();
    for (uint64_t i = 0; i < 20; i++) {
        join(c, i, ROLE_AGENT, 1, 0, 0);
        assert_int_not_equal(core_phase(c), CORE_FAILED);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(test_new_snapshots_are_progress, setup, teardown),
        cmocka_unit_test_setup_teardown(test_a_dead_primary_is_replaced_and_copied_afresh, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_both_copies_dead_is_a_rollback, setup, teardown),
        cmocka_unit_test_setup_teardown(test_steps_done_again_are_no_progress, setup, teardown),
        cmocka_unit_test_setup_teardown(test_workers_may_die_while_steps_are_done_again, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_deaths_at_each_checkpoint_end_the_job, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_silence_is_death_and_lanes_move, setup, teardown),
        cmocka_unit_test_setup_teardown(test_workers_that_start_slowly_keep_their_lanes, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_a_slow_coordinator_notices_silence, setup, teardown),
        cmocka_unit_test_setup_teardown(test_a_gang_that_keeps_dying_fails_the_job, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_an_agent_that_keeps_joining_fails_nothing, setup,
                                        teardown),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
