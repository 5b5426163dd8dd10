/* Sites of unequal speed: what the shell measures, and which lanes the core gives them. */
#include "coordinator/shell/shell.h"
#include "tests/unit/coordinator/core_world.h"

static struct core *four_lanes(void)
{
    config.steps = 8;
    config.placement.plan.lanes = 4;
    struct core *c = start();
    everyone_joins(c, 1);
    return c;
}

static void measured(struct core *c, uint64_t now, uint32_t first_us, uint32_t second_us)
{
    core_on_busy(c, now, (uint32_t[SITES_LIMIT]){first_us, second_us}, out);
    keep_log();
}

static void test_lanes_move_with_the_next_commit(void **state)
{
    (void)state;
    struct core *c = four_lanes();
    const struct view *v = core_view(c);
    measured(c, 10, 1000, 3000);
    assert_int_equal(v->gang[0].lanes.hi, 2); /* a step is under way */
    commit_round(c, 11, 0);
    assert_int_equal(v->gang[0].lanes.hi, 3);
    assert_int_equal(v->gang[1].lanes.lo, 3);
    assert_true(count(CORE_EVENT) > 0);
    /* with these lanes both take as long */
    measured(c, 20, 1500, 1500);
    commit_round(c, 21, 1);
    assert_int_equal(v->gang[0].lanes.hi, 3);
    /* the second site is as fast as the first one now */
    measured(c, 30, 1500, 500);
    commit_round(c, 31, 2);
    assert_int_equal(v->gang[0].lanes.hi, 2);
}

/* Nobody has measured anything since the restart, and a step is under way with these lanes. */
static void test_a_restarted_coordinator_keeps_the_lanes(void **state)
{
    (void)state;
    struct core *c = four_lanes();
    measured(c, 10, 1000, 3000);
    commit_round(c, 11, 0);
    size_t entries = log_count;
    config.fresh = false;
    c = core_init(memory, &config);
    for (size_t i = 0; i < entries; i++)
        core_replay(c, &log_entries[i]);
    core_start(c, 20, out);
    keep_log();
    assert_int_equal(core_view(c)->gang[0].lanes.hi, 3);
    everyone_joins(c, 21);
    assert_int_equal(core_view(c)->gang[0].lanes.hi, 3);
}

/* A shard passes on what the commit lets it do, and ranks go on at once. */
static void test_the_view_leaves_before_the_commit(void **state)
{
    (void)state;
    struct core *c = four_lanes();
    measured(c, 10, 1000, 3000);
    report(c, 11, 0, 0, 8, 0);
    report(c, 11, 1, 0, 8, 0);
    unsigned view = UINT32_MAX, commit = UINT32_MAX;
    for (unsigned i = 0; i < out->count; i++) {
        if (out->action[i].kind == CORE_SEND_VIEW)
            view = MIN(view, i);
        if (out->action[i].kind == CORE_SEND_COMMIT)
            commit = MIN(commit, i);
    }
    assert_true(view < commit && commit < out->count);
}

static void test_small_and_unknown_differences_change_nothing(void **state)
{
    (void)state;
    struct core *c = four_lanes();
    uint32_t view = core_view(c)->number;
    const uint32_t times[][2] = {{1000, 1300}, {1000, 0}, {0, 0}, {1, 1}};
    for (unsigned i = 0; i < 4; i++) {
        measured(c, 10 + 2 * i, times[i][0], times[i][1]);
        commit_round(c, 11 + 2 * i, i);
    }
    assert_int_equal(core_view(c)->number, view);
}

/* ---- busy.c ---- */
enum { STEP_MS = 500 };

/* A window of steps at both sites; the second one's take that long. */
static bool window(struct busy *b, const struct view *v, uint64_t *now, double seconds,
                   uint32_t busy_us[SITES_LIMIT])
{
    for (uint64_t end = *now + BUSY_MS + STEP_MS; *now < end; *now += STEP_MS)
        for (uint8_t site = 0; site < 2; site++)
            busy_take(b, v, *now, (struct process_id){ROLE_WORKER, site, 0, 1}, 1,
                      site ? seconds : 0.1);
    return busy_whole(b, v, *now, busy_us);
}

static void test_a_moment_without_progress_is_not_a_slow_site(void **state)
{
    (void)state;
    struct busy b = {0};
    struct view v = {.number = 3,
                     .site_count = 2,
                     .gang = {{.lanes = {0, 2}, .ranks = 1}, {.lanes = {2, 4}, .ranks = 1}}};
    uint32_t us[SITES_LIMIT];
    uint64_t now = 1000;
    assert_false(window(&b, &v, &now, 0.1, us));
    assert_true(window(&b, &v, &now, 0.9, us));
    assert_in_range(us[1], 99000, 101000);
    assert_true(window(&b, &v, &now, 0.9, us));
    assert_in_range(us[0], 99000, 101000);
    assert_in_range(us[1], 890000, 910000);
    v.number++; /* other lanes */
    assert_false(window(&b, &v, &now, 0.9, us));
    assert_true(window(&b, &v, &now, 0.9, us));
}

static void test_all_sites_are_measured(void **state)
{
    (void)state;
    struct busy b = {0};
    const struct view v = {
        .number = 3, .site_count = 2, .gang = {{.lanes = {0, 2}}, {.lanes = {2, 4}}}};
    uint32_t us[SITES_LIMIT];
    for (uint64_t now = 1; now < 5 * BUSY_MS; now += STEP_MS) {
        busy_take(&b, &v, now, (struct process_id){ROLE_WORKER, 0, 0, 1}, 1, 0.1);
        assert_false(busy_whole(&b, &v, now, us));
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(test_lanes_move_with_the_next_commit, setup, teardown),
        cmocka_unit_test_setup_teardown(test_a_restarted_coordinator_keeps_the_lanes, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(test_the_view_leaves_before_the_commit, setup, teardown),
        cmocka_unit_test_setup_teardown(test_small_and_unknown_differences_change_nothing, setup,
                                        teardown),
        cmocka_unit_test(test_a_moment_without_progress_is_not_a_slow_site),
        cmocka_unit_test(test_all_sites_are_measured),
    };
    return cmocka_run_group_tests_name("speed", tests, NULL, NULL);
}
