/* Copies of a decided checkpoint: late ones count, and missing ones are named. */
#include "tests/unit/coordinator/core_world.h"

enum { LATE_MS = 7000 };

static unsigned events(const char *kind)
{
    unsigned n = 0;
    for (unsigned i = 0; i < out->count; i++)
        n += out->action[i].kind == CORE_EVENT && strcmp(out->action[i].u.event.kind, kind) == 0;
    return n;
}

static struct core *trained(uint64_t rounds, uint64_t of)
{
    config.steps = of;
    config.lease_ms = 1000000;
    config.relaunch_ms = 30000;
    struct core *c = start();
    everyone_joins(c, 1);
    for (uint64_t r = 0; r < rounds; r++)
        commit_round(c, 2, r);
    return c;
}

static void writes_part(struct core *c, uint64_t now, struct msg_part m)
{
    m.generation = 1;
    core_on_part(c, now, &m, out);
    keep_log();
}

static void writes(struct core *c, uint64_t now, uint8_t site, uint64_t step)
{
    for (uint8_t shard = 0; shard < 2; shard++)
        writes_part(c, now, (struct msg_part){.site = site, .shard = shard, .step = step});
}

static void answers(struct core *c, uint64_t now, uint8_t site, uint64_t step, bool ok)
{
    struct msg_published m = {.site = site, .generation = 1, .step = step, .ok = ok};
    core_on_published(c, now, &m, out);
    keep_log();
}

/* Returns how often people were told of few copies. */
static unsigned time_passes(struct core *c, uint64_t from, uint64_t to)
{
    unsigned told = 0;
    for (uint64_t now = from; now <= to; now += 500) {
        core_on_tick(c, now, out);
        keep_log();
        told += events("few copies");
    }
    return told;
}

/* Site 0 writes and publishes; site 1 is slow, and cannot read the other's folder. */
static void first_site_alone(struct core *c, uint64_t from, uint64_t step)
{
    writes(c, from, 0, step);
    time_passes(c, from, from + 5500);
    answers(c, from + 5500, 0, step, true);
    assert_int_equal(find(CORE_DURABLE)->u.checkpoint.site_mask, 1);
    answers(c, from + 5500, 1, step, false);
}

static void expect_asked(uint8_t site, uint64_t step)
{
    const struct core_action *a = find(CORE_SEND_MANIFEST);
    assert_non_null(a);
    assert_int_equal(a->to.role, ROLE_AGENT);
    assert_int_equal(a->to.site, site);
    assert_int_equal(a->u.checkpoint.step, step);
    assert_int_equal(a->u.checkpoint.site_mask, 3);
}

static void test_a_late_site_publishes_when_it_has_all_parts(void **state)
{
    (void)state;
    struct core *c = trained(2, 8);
    first_site_alone(c, 10, 2);
    writes_part(c, LATE_MS, (struct msg_part){.site = 1, .step = 2});
    assert_null(find(CORE_SEND_MANIFEST));
    writes(c, LATE_MS, 1, 2);
    expect_asked(1, 2);
    writes(c, LATE_MS, 1, 2); /* told again over a new link */
    assert_null(find(CORE_SEND_MANIFEST));
    answers(c, LATE_MS, 1, 2, true);
    assert_int_equal(time_passes(c, LATE_MS, 50000), 0);
}

static void test_also_when_a_newer_checkpoint_is_decided(void **state)
{
    (void)state;
    struct core *c = trained(4, 8);
    first_site_alone(c, 10, 2);
    first_site_alone(c, 6000, 4);
    for (uint64_t step = 2; step <= 4; step += 2) {
        writes(c, 12000, 1, step);
        expect_asked(1, step);
        answers(c, 12000, 1, step, true);
        assert_null(find(CORE_DURABLE));
    }
    assert_int_equal(time_passes(c, 12000, 50000), 0);
}

static void test_a_late_part_that_differs_is_refused(void **state)
{
    (void)state;
    struct core *c = trained(2, 8);
    first_site_alone(c, 10, 2);
    writes_part(c, LATE_MS, (struct msg_part){.site = 1, .step = 2, .sha256 = {9}});
    assert_non_null(find(CORE_FAIL));
    assert_non_null(strstr(find(CORE_FAIL)->u.text, "wrote different data"));
}

static struct core *restarted(void)
{
    config.fresh = false;
    struct core *c = core_init(memory, &config);
    for (size_t i = 0; i < log_count; i++)
        core_replay(c, &log_entries[i]);
    core_start(c, 12000, out);
    keep_log();
    return c;
}

static void test_the_next_coordinator_asks_a_late_site_again(void **state)
{
    (void)state;
    struct core *c = trained(4, 8);
    first_site_alone(c, 10, 2);
    first_site_alone(c, 6000, 4);
    writes(c, 12000, 1, 2);
    c = restarted();
    join(c, 12001, ROLE_AGENT, 1, 0, 0);
    expect_asked(1, 2);
}

/* It has deleted older ones for it. */
static void test_a_rollback_goes_to_a_late_copy(void **state)
{
    (void)state;
    struct core *c = trained(4, 8);
    publish(c, 5, 1, 2);
    first_site_alone(c, 10, 4);
    writes(c, LATE_MS, 1, 4);
    answers(c, LATE_MS, 1, 4, true);
    core_on_gone(c, LATE_MS, (struct process_id){.role = ROLE_AGENT}, out);
    dies(c, LATE_MS, ROLE_PS, 0, 0, 1);
    dies(c, LATE_MS, ROLE_PS, 1, 1, 1);
    assert_int_equal(core_view(c)->generation, 2);
    assert_int_equal(core_view(c)->base, 4);
}

static void test_and_to_a_folder_that_a_site_has_copied(void **state)
{
    (void)state;
    struct core *c = trained(4, 8);
    publish(c, 5, 1, 2);
    writes(c, 10, 0, 4);
    time_passes(c, 10, LATE_MS);
    answers(c, LATE_MS, 0, 4, true);
    answers(c, LATE_MS, 1, 4, true);
    assert_int_equal(find(CORE_APPEND_SYNC)->u.entry.u.checkpoint.site_mask, 3);
    expect_asked(1, 4); /* now it may prune step 2 */
    answers(c, LATE_MS, 1, 4, true);
    assert_null(find(CORE_SEND_MANIFEST));
    core_on_gone(c, LATE_MS, (struct process_id){.role = ROLE_AGENT}, out);
    dies(c, LATE_MS, ROLE_PS, 0, 0, 1);
    dies(c, LATE_MS, ROLE_PS, 1, 1, 1);
    assert_int_equal(core_view(c)->base, 4);
}

static void site_alone_writes(struct core *c, uint64_t from, uint8_t site, uint64_t step)
{
    uint32_t generation = core_view(c)->generation;
    for (uint8_t shard = 0; shard < 2; shard++) {
        struct msg_part m = {.site = site, .shard = shard, .generation = generation, .step = step};
        core_on_part(c, from, &m, out);
        keep_log();
    }
    time_passes(c, from, from + 5500);
}

/* Returns the base of the rollback that follows. */
static uint64_t servers_die_without(struct core *c, uint64_t now, uint8_t site)
{
    uint32_t generation = core_view(c)->generation;
    core_on_gone(c, now, (struct process_id){.role = ROLE_AGENT, .site = site}, out);
    keep_log();
    for (uint8_t slot = 0; slot < 2 && core_view(c)->generation == generation; slot++)
        dies(c, now, ROLE_PS, slot, slot, core_view(c)->slot[slot].instance);
    assert_int_equal(core_view(c)->generation, generation + 1);
    return core_view(c)->base;
}

/* No server can read a visitor's folder, and the first site has pruned its own. */
static void test_no_rollback_goes_to_a_visitors_older_copy(void **state)
{
    (void)state;
    config.placement.visiting = 2;
    struct core *c = trained(4, 8);
    publish(c, 5, 1, 2);
    site_alone_writes(c, 10, 0, 4);
    assert_int_equal(servers_die_without(c, LATE_MS, 0), 4);
}

/* The site that is away may have had the only copy, and pruned it. */
static void test_nor_to_the_checkpoint_of_a_resume(void **state)
{
    (void)state;
    config.checkpoint.have = true;
    config.checkpoint.step = 2;
    config.checkpoint.generation = 1;
    struct core *c = trained(0, 8);
    commit_round(c, 2, 2);
    commit_round(c, 2, 3);
    site_alone_writes(c, 10, 0, 4);
    assert_int_equal(servers_die_without(c, LATE_MS, 0), 4);
}

static void test_nor_to_one_that_a_site_pruned_for_a_void_one(void **state)
{
    (void)state;
    struct core *c = trained(4, 8);
    publish(c, 5, 1, 2);
    site_alone_writes(c, 10, 0, 4);
    assert_int_equal(servers_die_without(c, LATE_MS, 0), 2);
    join(c, LATE_MS, ROLE_AGENT, 0, 0, 0);
    for (uint8_t slot = 0; slot < 2; slot++)
        join(c, LATE_MS, ROLE_PS, slot, slot, core_view(c)->slot[slot].instance);
    commit_round(c, LATE_MS, 2);
    commit_round(c, LATE_MS, 3);
    site_alone_writes(c, LATE_MS, 1, 4);
    assert_int_equal(servers_die_without(c, 13000, 1), 4);
}

static void test_a_slow_publisher_makes_older_checkpoints_durable(void **state)
{
    (void)state;
    struct core *c = trained(4, 8);
    for (uint64_t step = 2; step <= 4; step += 2) {
        writes(c, 10, 0, step);
        writes(c, 10, 1, step);
    }
    answers(c, 20, 0, 2, true);
    answers(c, 20, 1, 2, true);
    assert_non_null(find(CORE_DURABLE));
    assert_int_equal(find(CORE_DURABLE)->u.checkpoint.step, 2);
}

static void test_a_slow_site_does_not_keep_frequent_checkpoints_undecided(void **state)
{
    (void)state;
    struct core *c = trained(10, 12);
    for (uint64_t step = 2; step <= 8; step += 2)
        writes(c, 10, 0, step);
    writes_part(c, 10, (struct msg_part){.step = 10});
    assert_non_null(find(CORE_SEND_MANIFEST));
    assert_int_equal(find(CORE_SEND_MANIFEST)->u.checkpoint.step, 2);
}

static void test_a_copy_that_never_comes_is_named_once(void **state)
{
    (void)state;
    struct core *c = trained(4, 8);
    first_site_alone(c, 10, 2);
    first_site_alone(c, 6000, 4);
    assert_int_equal(time_passes(c, 12000, 30000), 0);
    assert_int_equal(time_passes(c, 30000, 50000), 1);
}

static struct core *finishing(void)
{
    struct core *c = trained(2, 2);
    for (uint8_t site = 0; site < 2; site++) {
        core_on_leave(c, 5, &(struct msg_leave){.who = {ROLE_WORKER, site, 0, 1}}, out);
        keep_log();
    }
    first_site_alone(c, 10, 2);
    assert_int_equal(core_phase(c), CORE_FINISHING);
    return c;
}

static void test_the_end_waits_for_a_copy_that_is_being_written(void **state)
{
    (void)state;
    struct core *c = finishing();
    writes(c, LATE_MS, 1, 2);
    assert_int_equal(core_phase(c), CORE_FINISHING);
    answers(c, LATE_MS, 1, 2, true);
    assert_int_equal(core_phase(c), CORE_DONE);
    assert_int_equal(events("few copies"), 0);
}

static void test_but_not_for_ever(void **state)
{
    (void)state;
    struct core *c = finishing();
    assert_int_equal(time_passes(c, 6000, 40000), 1);
    assert_int_equal(core_phase(c), CORE_DONE);
}

static void test_nor_for_a_disk_that_has_failed(void **state)
{
    (void)state;
    struct core *c = finishing();
    writes(c, LATE_MS, 1, 2);
    answers(c, LATE_MS, 1, 2, false);
    assert_int_equal(events("few copies"), 1);
    assert_int_equal(core_phase(c), CORE_DONE);
}

static void test_nor_when_a_stop_is_asked(void **state)
{
    (void)state;
    struct core *c = finishing();
    core_on_stop(c, 6000, out);
    assert_int_equal(core_phase(c), CORE_DONE);
}

static bool saves(struct core *c, uint64_t now_ms)
{
    commit_round(c, now_ms, core_round(c));
    return find(CORE_COMMITTED)->u.record.flags & RECORD_CHECKPOINT;
}

static void test_a_checkpoint_by_time_follows_the_one_before(void **state)
{
    (void)state;
    config.placement.plan.checkpoint_every = 0;
    config.checkpoint_ms = 100;
    config.steps = 9;
    struct core *c = start();
    everyone_joins(c, 1);
    assert_false(saves(c, 99));
    assert_true(saves(c, 150));
    assert_false(saves(c, 249));
    assert_true(saves(c, 250));
    assert_false(saves(c, 251));
    /* a rollback voids both */
    dies(c, 252, ROLE_PS, 0, 0, 1);
    dies(c, 252, ROLE_PS, 1, 1, 1);
    assert_int_equal(core_round(c), 0);
    assert_true(saves(c, 253));
    assert_false(saves(c, 254));
    /* the next coordinator does not know the time of the last one */
    config.fresh = false;
    c = core_init(memory, &config);
    for (size_t i = 0; i < log_count; i++)
        core_replay(c, &log_entries[i]);
    core_start(c, 255, out);
    keep_log();
    assert_true(saves(c, 256));
    assert_false(saves(c, 257));
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(test_a_late_site_publishes_when_it_has_all_parts),
        TEST(test_also_when_a_newer_checkpoint_is_decided),
        TEST(test_a_late_part_that_differs_is_refused),
        TEST(test_the_next_coordinator_asks_a_late_site_again),
        TEST(test_a_rollback_goes_to_a_late_copy),
        TEST(test_and_to_a_folder_that_a_site_has_copied),
        TEST(test_no_rollback_goes_to_a_visitors_older_copy),
        TEST(test_nor_to_the_checkpoint_of_a_resume),
        TEST(test_nor_to_one_that_a_site_pruned_for_a_void_one),
        TEST(test_a_slow_publisher_makes_older_checkpoints_durable),
        TEST(test_a_slow_site_does_not_keep_frequent_checkpoints_undecided),
        TEST(test_a_copy_that_never_comes_is_named_once),
        TEST(test_the_end_waits_for_a_copy_that_is_being_written),
        TEST(test_but_not_for_ever),
        TEST(test_nor_for_a_disk_that_has_failed),
        TEST(test_nor_when_a_stop_is_asked),
        TEST(test_a_checkpoint_by_time_follows_the_one_before),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
