/* Sites that join a run: when they compute, when they hold copies, how they leave. */
#include "tests/unit/coordinator/core_world.h"

/* A process that its agent launched after the site had left may have joined and become a copy: it
 * is not the one that the next arrival launches. */
static void test_who_arrives_again_holds_nothing(void **state)
{
    (void)state;
    config.placement.visiting = 2;
    config.placement.plan.shard_count = 1;
    struct core *c = start();
    const struct view *v = core_view(c);
    join(c, 1, ROLE_AGENT, 0, 0, 0);
    join(c, 1, ROLE_PS, 0, 0, 1);
    join(c, 1, ROLE_WORKER, 0, 0, 1);
    assert_false(v->gang[1].wanted);
    join(c, 2, ROLE_AGENT, 1, 0, 0);
    assert_true(v->gang[1].wanted);
    core_on_drain(c, 3, 1, out);
    keep_log();
    assert_false(v->gang[1].wanted);
    uint32_t instance = v->slot[1].instance;
    join(c, 4, ROLE_PS, 1, 1, instance);
    assert_int_equal(v->shard[0].copy[1].role, COPY_NONE);
    join(c, 6, ROLE_AGENT, 1, 0, 0);
    assert_int_equal(v->slot[1].instance, instance + 1);
    assert_true(v->gang[1].wanted);
    assert_int_equal(v->shard[0].copy[1].role, COPY_NONE);
    assert_int_equal(v->shard[0].copy[0].role, COPY_PRIMARY);
}

/* A report of the only shard with the lanes that each site has, at once. */
static void round_with(struct core *c, uint64_t now, uint64_t round, unsigned names)
{
    const struct name halves[2] = {{{0, 2}, 1}, {{2, 4}, 1}}, whole = {{0, 4}, 1};
    struct msg_prepared *m = calloc(1, sizeof *m);
    double norm = 1;
    *m = (struct msg_prepared){.view = core_view(c)->number,
                               .generation = core_view(c)->generation,
                               .version = round,
                               .name_count = (uint16_t)names,
                               .cover_count = (uint16_t)names,
                               .norm_count = 1,
                               .totals = {.samples = 8}};
    memcpy(m->name, names == 1 ? &whole : halves, names * sizeof whole);
    memcpy(m->cover, m->name, names * sizeof whole);
    core_on_prepared(c, now, primary(c, 0), m, &norm, NULL, out);
    keep_log();
    assert_non_null(find(CORE_COMMITTED));
    free(m);
}

/* Lanes when its ranks reach the shards; copies when a round with its lanes was short. */
static struct core *a_visitor_arrives(void)
{
    config.placement.visiting = 2;
    config.steps = 8;
    config.placement.plan.shard_count = 1;
    struct core *c = start();
    const struct view *v = core_view(c);
    join(c, 1, ROLE_AGENT, 0, 0, 0);
    join(c, 1, ROLE_PS, 0, 0, 1);
    join(c, 1, ROLE_WORKER, 0, 0, 1);
    round_with(c, 10, 0, 1);
    join(c, 11, ROLE_AGENT, 1, 0, 0);
    join(c, 12, ROLE_PS, 1, 1, v->slot[1].instance);
    join(c, 13, ROLE_WORKER, 1, 0, v->gang[1].incarnation);
    assert_int_equal(v->gang[0].lanes.hi, 4);
    struct msg_ready ready = {.who = {ROLE_WORKER, 1, 0, v->gang[1].incarnation}};
    core_on_ready(c, 14, &ready, out);
    keep_log();
    assert_int_equal(v->gang[0].lanes.hi, 4);
    round_with(c, 20, 1, 1);
    assert_int_equal(v->gang[0].lanes.hi, 2);
    assert_int_equal(v->gang[1].lanes.hi, 4);
    assert_int_equal(v->shard[0].copy[1].role, COPY_NONE);
    return c;
}

static void test_a_visitor_contributes_before_it_holds_copies(void **state)
{
    (void)state;
    struct core *c = a_visitor_arrives();
    round_with(c, 500, 2, 2);
    assert_int_equal(core_view(c)->shard[0].copy[1].role, COPY_COPYING);
}

static void test_a_visitor_behind_a_slow_link_holds_no_copies(void **state)
{
    (void)state;
    struct core *c = a_visitor_arrives();
    round_with(c, 5000, 2, 2);
    assert_int_equal(core_view(c)->shard[0].copy[1].role, COPY_NONE);
    round_with(c, 5500, 3, 2); /* the link is better now */
    assert_int_equal(core_view(c)->shard[0].copy[1].role, COPY_COPYING);
}

static void test_with_a_codec_copies_pay_over_any_link(void **state)
{
    (void)state;
    config.placement.plan.encoding = ENCODING_INT4;
    struct core *c = a_visitor_arrives();
    round_with(c, 5000, 2, 2);
    assert_int_equal(core_view(c)->shard[0].copy[1].role, COPY_COPYING);
}

/* Only the first site is heard. Returns when the visitor lost its replica. */
static uint64_t silence_that_costs_a_replica(struct core *c)
{
    round_with(c, 500, 2, 2);
    uint64_t now = 500;
    while (core_view(c)->shard[0].copy[1].role != COPY_NONE && now < 100000) {
        now += 500;
        beat(c, now, ROLE_AGENT, 0, 0, 0);
        beat(c, now, ROLE_PS, 0, 0, 1);
        beat(c, now, ROLE_WORKER, 0, 0, 1);
        core_on_tick(c, now, out);
        keep_log();
    }
    return now;
}

static void test_a_silent_visitor_is_waited_for_as_the_model_or_the_spec_says(void **state)
{
    (void)state;
    static const struct {
        uint64_t bytes, set_ms, waits_ms;
    } cases[] = {{1000, 0, 10000},
                 {3000000000, 0, 24000},
                 {96000000000, 0, 60000},
                 {1000, 45000, 45000},
                 {96000000000, 15000, 15000}};
    config.lease_ms = 10000;
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        log_count = 0;
        config.silence_ms = cases[i].set_ms;
        struct core *c = a_visitor_arrives();
        core_set_state_bytes(c, cases[i].bytes);
        assert_int_equal(silence_that_costs_a_replica(c), cases[i].waits_ms + 500);
    }
}

/* Returns when the workers that never join lose their lanes. */
static uint64_t start_that_costs_lanes(uint64_t state_bytes)
{
    log_count = 0;
    config.lease_ms = 1000000;
    struct core *c = start();
    for (uint8_t i = 0; i < 2; i++) {
        join(c, 0, ROLE_AGENT, i, 0, 0);
        join(c, 0, ROLE_PS, i, i, 1);
    }
    join(c, 0, ROLE_WORKER, 0, 0, 1);
    core_set_state_bytes(c, state_bytes);
    uint64_t now = 0;
    while (core_view(c)->gang[0].lanes.hi < 4 && now < 100000) {
        core_on_tick(c, now += 500, out);
        keep_log();
    }
    assert_int_equal(core_view(c)->gang[1].incarnation, 1);
    return now;
}

static void test_workers_of_a_large_model_have_longer_to_join(void **state)
{
    (void)state;
    assert_int_equal(start_that_costs_lanes(1000), 3500);
    assert_int_equal(start_that_costs_lanes(1000000000), 23500);
    config.gang_ms = 7000;
    config.gang_ms_is_set = true;
    assert_int_equal(start_that_costs_lanes(1000000000), 7500);
}

/* It has no slot there that would be vacated. */
static void test_a_visitor_without_shards_is_launched_at_once(void **state)
{
    (void)state;
    config.placement.visiting = 2;
    config.placement.plan.shard_count = config.placement.plan.slot_count = 1;
    struct core *c = start();
    join(c, 1, ROLE_AGENT, 0, 0, 0);
    join(c, 2, ROLE_AGENT, 1, 0, 0);
    assert_true(core_view(c)->gang[1].wanted);
}

static void visitor_fails(struct core *c, uint64_t now, bool other_data)
{
    join(c, now, ROLE_AGENT, 1, 0, 0);
    assert_true(core_view(c)->gang[1].wanted);
    if (other_data) {
        struct msg_join *m = calloc(1, sizeof *m);
        m->who = (struct process_id){ROLE_WORKER, 1, 0, core_view(c)->gang[1].incarnation};
        m->layout_hash = 5;
        m->samples_per_pass = 25;
        core_on_join(c, now + 1, m, out);
        free(m);
    } else {
        struct msg_failed m = {.who = {ROLE_PS, 1, 1, core_view(c)->slot[1].instance},
                               .text = "its disk is full"};
        core_on_failed(c, now + 1, &m, out);
    }
    keep_log();
    assert_null(find(CORE_FAIL));
    assert_int_equal(find(CORE_SEND_STOP)->to.site, 1);
    assert_int_equal(find(CORE_SEND_STOP)->u.stop.why, STOP_FAILED);
    assert_false(core_view(c)->gang[1].wanted);
}

/* A full disk or another data set at a site that visits is that site's own trouble. */
static void test_a_visitor_that_fails_is_sent_away(void **state)
{
    (void)state;
    config.placement.visiting = 2;
    config.placement.plan.shard_count = 1;
    struct core *c = start();
    join(c, 1, ROLE_AGENT, 0, 0, 0);
    join(c, 1, ROLE_PS, 0, 0, 1);
    join(c, 1, ROLE_WORKER, 0, 0, 1);
    visitor_fails(c, 2, false);
    visitor_fails(c, 4, true);
    struct msg_failed m = {.who = {ROLE_PS, 0, 0, 1}, .text = "its disk is full"};
    core_on_failed(c, 6, &m, out);
    assert_non_null(strstr(find(CORE_FAIL)->u.text, "disk is full"));
}

/* The agent of a visiting site, with so many ranks. */
static void arrive(struct core *c, uint64_t now, uint16_t ranks)
{
    core_on_brings(c, now, 1, ranks, out);
    keep_log();
    join(c, now, ROLE_AGENT, 1, 0, 0);
}

/* Its ranks join and reach the shards, and a round is committed. */
static void get_ready(struct core *c, uint64_t now, uint64_t round)
{
    const struct view_gang *g = &core_view(c)->gang[1];
    for (uint16_t r = 0; r < g->ranks; r++) {
        struct msg_ready ready = {.who = {ROLE_WORKER, 1, r, g->incarnation}};
        join(c, now, ROLE_WORKER, 1, r, g->incarnation);
        core_on_ready(c, now, &ready, out);
        keep_log();
    }
    round_with(c, now, round, 1);
}

static void test_a_visitor_brings_its_own_number_of_ranks(void **state)
{
    (void)state;
    config.placement.visiting = 2;
    config.placement.plan.shard_count = 1;
    config.placement.plan.lanes = 8;
    config.placement.gang[0].lanes = (struct lane_range){0, 4};
    config.placement.gang[1].lanes = (struct lane_range){4, 8};
    struct core *c = start();
    const struct view *v = core_view(c);
    join(c, 1, ROLE_AGENT, 0, 0, 0);
    join(c, 1, ROLE_PS, 0, 0, 1);
    join(c, 1, ROLE_WORKER, 0, 0, 1);
    arrive(c, 2, 3);
    assert_int_equal(v->gang[1].ranks, 3);
    get_ready(c, 3, 0);
    assert_int_equal(v->gang[0].lanes.hi, 2); /* one rank of four */
    assert_int_equal(v->gang[1].lanes.lo, 2);
    uint32_t incarnation = v->gang[1].incarnation;
    arrive(c, 4, 3); /* its agent was started again */
    assert_int_equal(v->gang[1].incarnation, incarnation);
    /* another world, before anybody missed the first */
    arrive(c, 5, 1);
    assert_true(v->gang[1].wanted && v->gang[1].incarnation > incarnation);
    assert_int_equal(v->gang[1].ranks, 1);
    get_ready(c, 6, 1);
    assert_int_equal(v->gang[0].lanes.hi, 4);
    core_on_brings(c, 7, 1, 8, out); /* nine ranks, eight lanes */
    keep_log();
    assert_non_null(find(CORE_SEND_STOP));
    join(c, 7, ROLE_AGENT, 1, 0, 0);
    assert_false(v->gang[1].wanted);
    assert_int_equal(v->gang[0].lanes.hi, 8);
    arrive(c, 8, 0); /* as the spec says */
    assert_true(v->gang[1].wanted);
    assert_int_equal(v->gang[1].ranks, 1);
}

/* Both of its orders: what the visitor wrote came before what the site that stays wrote, or
 * after. */
static void test_a_part_that_differs_at_a_visitor_costs_the_visitor_only(void **state)
{
    for (unsigned first = 0; first < 2; first++) {
        struct core_config keep = config;
        config.placement.visiting = 2;
        struct core *c = start();
        everyone_joins(c, 1);
        commit_round(c, 2, 0);
        commit_round(c, 3, 1);
        part(c, 1, 0, 6);
        part(c, (uint8_t)first, 1, first ? 8 : 7);
        part(c, (uint8_t)!first, 1, first ? 7 : 8);
        assert_null(find(CORE_FAIL));
        assert_int_equal(find(CORE_SEND_STOP)->to.site, 1);
        assert_int_equal(find(CORE_SEND_STOP)->u.stop.why, STOP_FAILED);
        part(c, 0, 0, 6);
        const struct log_entry *e = &log_entries[log_count - 1];
        while (e->kind != LOG_CHECKPOINT)
            assert_true(e-- > log_entries);
        assert_int_equal(e->u.checkpoint.site_mask, 1);
        assert_int_equal(e->u.checkpoint.part[1].sha256[0], 7);
        config = keep;
        log_count = 0;
    }
    (void)state;
}

static void test_a_checkpoint_that_only_a_visitor_has_is_none(void **state)
{
    (void)state;
    config.placement.visiting = 2;
    struct core *c = start();
    everyone_joins(c, 1);
    commit_round(c, 2, 0);
    commit_round(c, 3, 1);
    for (uint8_t shard = 0; shard < 2; shard++)
        part(c, 1, shard, shard);
    for (uint64_t now = 500; now < 60000; now += 500) {
        for (uint8_t site = 0; site < 2; site++) {
            beat(c, now, ROLE_AGENT, site, 0, 0);
            beat(c, now, ROLE_PS, site, site, 1);
            beat(c, now, ROLE_WORKER, site, 0, 1);
        }
        core_on_tick(c, now, out);
        keep_log();
        assert_null(find(CORE_SEND_MANIFEST));
    }
}

/* Its parts lie at both sites; the manifest is what makes it one. A visitor's alone goes away with
 * it, and a home whose disk is full has lost what it says is safe. */
static void test_a_visitors_manifest_makes_nothing_durable(void **state)
{
    for (unsigned fails = 0; fails < 2; fails++) {
        struct core_config keep = config;
        config.placement.visiting = 2;
        config.checkpoint_replicas = 1;
        struct core *c = start();
        everyone_joins(c, 1);
        commit_round(c, 2, 0);
        commit_round(c, 3, 1);
        for (uint8_t site = 0; site < 2; site++)
            for (uint8_t shard = 0; shard < 2; shard++)
                part(c, site, shard, shard);
        struct msg_published m = {.site = 1, .generation = 1, .step = 2, .ok = true};
        core_on_published(c, 5, &m, out);
        assert_null(find(CORE_DURABLE));
        m = (struct msg_published){
            .site = 0, .generation = 1, .step = 2, .ok = !fails, .text = "No space left on device"};
        core_on_published(c, 6, &m, out);
        assert_true(fails ? find(CORE_FAIL) && strstr(find(CORE_FAIL)->u.text, "No space left")
                          : find(CORE_DURABLE) != NULL);
        config = keep;
        log_count = 0;
    }
    (void)state;
}

static void test_the_end_waits_for_a_machine_that_has_just_enrolled(void **state)
{
    (void)state;
    config.placement.visiting = 2;
    config.placement.plan.shard_count = 1;
    config.has_export = false;
    struct core *c = start();
    join(c, 1, ROLE_AGENT, 0, 0, 0);
    join(c, 1, ROLE_PS, 0, 0, 1);
    join(c, 1, ROLE_WORKER, 0, 0, 1);
    for (uint64_t round = 0; round < 4; round++)
        round_with(c, 10, round, 1);
    core_on_enrolled(c, 11, 1, out);
    core_on_leave(c, 11, &(struct msg_leave){.who = {ROLE_WORKER, 0, 0, 1}}, out);
    core_on_part(c, 12, &(struct msg_part){.generation = 1, .step = 4}, out);
    keep_log();
    core_on_published(c, 12, &(struct msg_published){.generation = 1, .step = 4, .ok = true}, out);
    keep_log();
    assert_int_equal(core_phase(c), CORE_FINISHING);
    join(c, 13, ROLE_AGENT, 1, 0, 0);
    assert_int_equal(core_phase(c), CORE_DONE);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(test_a_visitor_brings_its_own_number_of_ranks, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_who_arrives_again_holds_nothing, setup, teardown),
        cmocka_unit_test_setup_teardown(test_a_visitor_contributes_before_it_holds_copies, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_a_visitor_behind_a_slow_link_holds_no_copies, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_with_a_codec_copies_pay_over_any_link, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_a_visitor_without_shards_is_launched_at_once, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(
            test_a_silent_visitor_is_waited_for_as_the_model_or_the_spec_says, setup, teardown),
        cmocka_unit_test_setup_teardown(test_workers_of_a_large_model_have_longer_to_join, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_a_visitor_that_fails_is_sent_away, setup, teardown),
        cmocka_unit_test_setup_teardown(
            test_a_part_that_differs_at_a_visitor_costs_the_visitor_only, setup, teardown),
        cmocka_unit_test_setup_teardown(test_a_checkpoint_that_only_a_visitor_has_is_none, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_a_visitors_manifest_makes_nothing_durable, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_the_end_waits_for_a_machine_that_has_just_enrolled,
                                        setup, teardown),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
