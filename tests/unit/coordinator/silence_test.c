/* Whom a round waits for, and when the others go on without it. The lease is 1 s here. */
#include "tests/unit/coordinator/core_world.h"

#include <stdio.h>

static char named[1000]; /* events since the last call of pass() */

/* Time passes; all processes beat. stuck[i]: the worker of site i reports that it does not reach
 * the other site's shard process. */
static void pass(struct core *c, uint64_t from, uint64_t until, const bool stuck[2])
{
    static uint64_t since[2];
    named[0] = '\0';
    for (uint64_t now = from; now <= until; now += 250) {
        for (uint8_t i = 0; i < 2; i++) {
            beat(c, now, ROLE_AGENT, i, 0, 0);
            beat(c, now, ROLE_PS, i, i, core_view(c)->slot[i].instance);
            beat(c, now, ROLE_WORKER, i, 0, core_view(c)->gang[i].incarnation);
            since[i] = stuck[i] && since[i] ? since[i] : now;
            struct msg_stuck m = {{ROLE_WORKER, i, 0, core_view(c)->gang[i].incarnation},
                                  1u << (1 - i),
                                  (uint32_t)(now - since[i])};
            if (stuck[i])
                core_on_stuck(c, now, &m, out);
        }
        core_on_tick(c, now, out);
        keep_log();
        for (unsigned k = 0; k < out->count; k++)
            if (out->action[k].kind == CORE_EVENT)
                snprintf(named + strlen(named), sizeof named - strlen(named), "%s: %s\n",
                         out->action[k].u.event.kind, out->action[k].u.event.text);
    }
    since[0] = since[1] = 0;
}

static struct core *two_sites(void)
{
    snprintf(config.placement.plan.site_name[0], 64, "home");
    snprintf(config.placement.plan.site_name[1], 64, "edge");
    config.steps = 40;
    struct core *c = start();
    everyone_joins(c, 1);
    commit_round(c, 2, 0);
    return c;
}

/* ASIDE */
static void test_a_site_that_no_data_reaches_is_named_then_set_aside(void **state)
{
    (void)state;
    struct core *c = two_sites();
    const struct view *v = core_view(c);
    const bool stuck[2] = {true, true};
    pass(c, 250, 3500, stuck);
    assert_non_null(strstr(named, "waiting: step 2 has been waiting for site edge for 1 s: no data "
                                  "between worker 0 of site"));
    assert_int_equal(v->gang[1].lanes.hi - v->gang[1].lanes.lo, 2);
    pass(c, 3750, 8500, stuck);
    assert_non_null(strstr(named, "set aside: no data between it and site home"));
    assert_int_equal(v->gang[0].lanes.hi - v->gang[0].lanes.lo, 4);
    assert_int_equal(v->gang[1].incarnation, 1); /* its processes live on */
    for (unsigned s = 0; s < 2; s++) {
        assert_int_equal(primary(c, s).site, 0);
        for (unsigned i = 0; i < 2; i++)
            assert_int_equal(v->shard[s].copy[i].role, v->slot[v->shard[s].copy[i].slot].site == 0
                                                           ? COPY_PRIMARY
                                                           : COPY_NONE);
    }
}

static void test_it_comes_back_when_it_reaches_every_shard(void **state)
{
    (void)state;
    struct core *c = two_sites();
    const struct view *v = core_view(c);
    const bool stuck[2] = {true, true}, well[2] = {false, false};
    pass(c, 250, 8500, stuck);
    assert_int_equal(v->gang[1].lanes.hi, v->gang[1].lanes.lo);
    pass(c, 8750, 12000, well);
    assert_int_equal(v->gang[1].lanes.hi, v->gang[1].lanes.lo);
    struct msg_ready ready = {.who = {ROLE_WORKER, 1, 0, 1}};
    core_on_ready(c, 12000, &ready, out);
    keep_log();
    pass(c, 12250, 14000, well);
    assert_int_equal(v->gang[1].lanes.hi - v->gang[1].lanes.lo, 2);
    bool copies = false;
    for (unsigned i = 0; i < 2; i++)
        copies = copies || v->shard[0].copy[i].role == COPY_COPYING;
    assert_true(copies);
}

/* Minutes of one step are no silence: its workers beat, and nothing that they sent is under way. */
static void test_a_long_step_is_waited_for(void **state)
{
    (void)state;
    struct core *c = two_sites();
    const bool well[2] = {false, false};
    report(c, 100, 0, 1, 0, 0); /* a shard is at version 1 and has no contribution */
    pass(c, 250, 170000, well);
    assert_non_null(
        strstr(named, "waiting for site edge for 1 s: its ranks have not contributed yet"));
    assert_null(strstr(named, "dead"));
    assert_int_equal(core_view(c)->gang[1].incarnation, 1);
    assert_int_equal(core_view(c)->gang[1].lanes.hi - core_view(c)->gang[1].lanes.lo, 2);
    pass(c, 170250, 182000, well); /* 180 leases */
    assert_non_null(strstr(named, "dead: its ranks contributed nothing to a step for too long"));
}

/* A link of 1 Mbit/s needs an hour for 450 MB. Then the worker computes, and only then it hangs. */
static void test_data_that_moves_slowly_is_waited_for(void **state)
{
    (void)state;
    struct core *c = two_sites();
    const bool well[2] = {false, false};
    report(c, 100, 0, 1, 0, 0);
    for (uint64_t now = 1000; now <= 360000; now += 1000) {
        struct msg_heartbeat m = {.who = {ROLE_WORKER, 1, 0, 1}, .wan_sent_bytes = now * 125};
        core_on_heartbeat(c, now, &m, out);
        pass(c, now, now + 750, well);
        assert_null(strstr(named, "dead"));
    }
    pass(c, 361000, 530000, well);
    assert_null(strstr(named, "dead"));
    pass(c, 530250, 545000, well);
    assert_non_null(strstr(named, "dead: its ranks contributed nothing to a step for too long"));
}

/* A first step may compute for hours: it is waited for as long as lanes are finished. */
static void test_a_trainer_that_gets_on_is_waited_for(void **state)
{
    (void)state;
    struct core *c = two_sites();
    const bool well[2] = {false, false};
    report(c, 100, 0, 1, 0, 0);
    for (uint64_t now = 100000, lanes = 1; now <= 700000; now += 100000, lanes++) {
        struct msg_heartbeat m = {.who = {ROLE_WORKER, 1, 0, 1}, .progress = lanes};
        core_on_heartbeat(c, now, &m, out);
        pass(c, now, now + 99750, well);
        assert_null(strstr(named, "dead"));
    }
    pass(c, 800000, 900000, well); /* nothing for 180 leases */
    assert_non_null(strstr(named, "dead: its ranks contributed nothing to a step for too long"));
}

/* After a resume the first step waits for shards that read a checkpoint. */
static void test_a_shard_that_reads_slowly_is_waited_for(void **state)
{
    (void)state;
    struct core *c = two_sites();
    const bool well[2] = {false, false};
    for (uint64_t now = 500, bytes = 1; now <= 600500; now += 100000, bytes += 4096) {
        struct msg_heartbeat m = {.who = {ROLE_PS, 0, 0, 1}, .progress = bytes};
        core_on_heartbeat(c, now, &m, out);
        pass(c, now, now + 99750, well);
        assert_null(strstr(named, "dead"));
    }
    pass(c, 700500, 900500, well);
    assert_non_null(strstr(named, "dead: it was not ready for too long"));
}

/* The last checkpoint on a slow disk: each piece that is written counts. */
static void test_a_part_that_is_written_slowly_is_waited_for(void **state)
{
    (void)state;
    struct core *c = two_sites();
    const bool well[2] = {false, false};
    for (unsigned i = 0; i < 2; i++)
        report(c, 100, i, 1, 0, 0);
    core_on_stop(c, 250, out);
    keep_log();
    for (uint64_t now = 500, bytes = 1; now <= 600500; now += 100000, bytes += 4096) {
        struct msg_heartbeat m = {.who = {ROLE_PS, 0, 0, core_view(c)->slot[0].instance},
                                  .progress = bytes};
        struct msg_heartbeat w = {.who = {ROLE_WORKER, 1, 0, 1}, .progress = bytes};
        core_on_heartbeat(c, now, &m, out);
        core_on_heartbeat(c, now, &w, out); /* the open step goes on, too */
        pass(c, now, now + 99750, well);
        assert_int_equal(core_phase(c), CORE_STOPPING);
    }
    pass(c, 700500, 800500, well);
    assert_int_equal(core_phase(c), CORE_DONE);
}

/* When neither can go on alone the job ends with the cause, and not at once. */
static void test_two_sites_that_need_each_other(void **state)
{
    (void)state;
    config.placement.copies = 1;
    config.placement.plan.slot_site[1] = 0; /* all shards at home, and home has no workers */
    config.placement.gang[0] = (struct view_gang){.ranks = 0};
    config.placement.gang[1].lanes = (struct lane_range){0, 4};
    config.steps = 40;
    struct core *c = start();
    for (uint16_t s = 0; s < 2; s++)
        join(c, 1, ROLE_PS, 0, s, 1);
    join(c, 1, ROLE_AGENT, 0, 0, 0);
    join(c, 1, ROLE_AGENT, 1, 0, 0);
    join(c, 1, ROLE_WORKER, 1, 0, 1);
    const struct core_action *fail = NULL;
    for (uint64_t now = 250; now <= 182000 && !fail; now += 250) {
        struct msg_stuck m = {{ROLE_WORKER, 1, 0, 1}, 1, (uint32_t)now};
        for (uint16_t s = 0; s < 2; s++)
            beat(c, now, ROLE_PS, 0, s, 1);
        beat(c, now, ROLE_AGENT, 0, 0, 0);
        beat(c, now, ROLE_AGENT, 1, 0, 0);
        beat(c, now, ROLE_WORKER, 1, 0, 1);
        core_on_stuck(c, now, &m, out);
        core_on_tick(c, now, out);
        keep_log();
        fail = find(CORE_FAIL);
        assert_true(!fail || now >= 180000);
    }
    assert_non_null(fail);
    assert_non_null(strstr(fail->u.text, "no data between worker 0 of site"));
}

static void test_a_stop_ends_when_nothing_is_saved(void **state)
{
    (void)state;
    struct core *c = two_sites();
    const bool well[2] = {false, false};
    core_on_stop(c, 250, out);
    keep_log();
    pass(c, 500, 180000, well);
    assert_int_equal(core_phase(c), CORE_STOPPING);
    pass(c, 180250, 180500, well);
    assert_int_equal(core_phase(c), CORE_DONE);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(test_a_site_that_no_data_reaches_is_named_then_set_aside,
                                        setup, teardown),
        cmocka_unit_test_setup_teardown(test_it_comes_back_when_it_reaches_every_shard, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_a_long_step_is_waited_for, setup, teardown),
        cmocka_unit_test_setup_teardown(test_data_that_moves_slowly_is_waited_for, setup, teardown),
        cmocka_unit_test_setup_teardown(test_a_trainer_that_gets_on_is_waited_for, setup, teardown),
        cmocka_unit_test_setup_teardown(test_a_shard_that_reads_slowly_is_waited_for, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_a_part_that_is_written_slowly_is_waited_for, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_two_sites_that_need_each_other, setup, teardown),
        cmocka_unit_test_setup_teardown(test_a_stop_ends_when_nothing_is_saved, setup, teardown),
    };
    return cmocka_run_group_tests_name("whom a round waits for", tests, NULL, NULL);
}
