/* How a worker's starts lead from one level of trust in its GPU to the next. */
#include "tests/unit/unit.h"

#include "lib/device/device.h"

#define MINUTE_MS 60000

static struct trust_record file;

static int fresh(void **state)
{
    (void)state;
    file = (struct trust_record){.first_step = -1};
    return 0;
}

enum end { DIES, LEAVES };

/* A start that begins so many steps. Only what the rules ask to be written reaches the file. */
static enum gpu_trust start(uint64_t first_step, unsigned steps, uint64_t step_ms, enum end end)
{
    struct trust t;
    trust_begin(&t, &file);
    file = t.record;
    for (unsigned i = 0; i < steps; i++)
        if (trust_step(&t, first_step + i, 1 + i * step_ms))
            file = t.record;
    if (end == LEAVES) {
        trust_end(&t);
        file = t.record;
    }
    return t.level;
}

static void expect_all_levels(unsigned steps)
{
    static const enum gpu_trust wanted[] = {TRUST_ALL, TRUST_ALL, TRUST_COPIES, TRUST_NOTHING,
                                            TRUST_NOTHING};
    fresh(NULL);
    for (unsigned i = 0; i < sizeof wanted / sizeof *wanted; i++)
        assert_int_equal(start(40, steps, 10, DIES), wanted[i]);
}

/* A run gives up after four deaths without progress. */
static void test_the_fourth_start_uses_no_gpu_code(void **state)
{
    (void)state;
    expect_all_levels(0);
    expect_all_levels(2);
    expect_all_levels(50); /* each start loses its steps */
}

static void test_deaths_between_progress_cost_no_trust(void **state)
{
    (void)state;
    for (uint64_t i = 0; i < 10; i++) {
        assert_int_equal(start(5 * i, 0, 10, DIES), TRUST_ALL);
        assert_int_equal(start(5 * i, 6, 10, DIES), TRUST_ALL);
    }
}

static void test_a_long_life_makes_up_for_lost_steps(void **state)
{
    (void)state;
    for (unsigned i = 0; i < 5; i++)
        assert_int_equal(start(0, 12, MINUTE_MS, DIES), TRUST_ALL);
}

static void test_a_level_that_works_stays(void **state)
{
    (void)state;
    start(0, 0, 10, DIES);
    start(0, 0, 10, DIES);
    for (uint64_t i = 0; i < 5; i++)
        assert_int_equal(start(10 * i, 10, 10, i % 2 ? DIES : LEAVES), TRUST_COPIES);
}

static void test_graceful_ends_do_not_count(void **state)
{
    (void)state;
    for (unsigned i = 0; i < 5; i++)
        assert_int_equal(start(0, i, 10, LEAVES), TRUST_ALL);
    assert_true(file.failures == 0 && file.first_step == -1);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup(test_the_fourth_start_uses_no_gpu_code, fresh),
        cmocka_unit_test_setup(test_deaths_between_progress_cost_no_trust, fresh),
        cmocka_unit_test_setup(test_a_long_life_makes_up_for_lost_steps, fresh),
        cmocka_unit_test_setup(test_a_level_that_works_stays, fresh),
        cmocka_unit_test_setup(test_graceful_ends_do_not_count, fresh),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
