/* The final loss leaves out the steps that rollbacks and dropped rounds have undone. */
#include "tests/unit/unit.h"

#include <math.h>
#include <unistd.h>

#include "lib/report/report.h"

enum { ROUND_STEPS = 10 };
static char dir[64], metrics[128], events[128];

/* Two epochs of 50 steps. A line has ten steps, and the last of them is its loss. */
static int set_up(void **state)
{
    (void)state;
    snprintf(dir, sizeof dir, "/tmp/viaduct-kept-XXXXXX");
    snprintf(metrics, sizeof metrics, "%s/metrics.jsonl", mkdtemp(dir));
    snprintf(events, sizeof events, "%s/events.jsonl", dir);
    FILE *f = fopen(metrics, "we");
    for (uint64_t step = 10; step <= 100; step += 10) {
        const struct metric m = {
            .step = step, .epoch = step > 50 ? 2 : 1, .samples = 8, .loss = (double)step};
        report_metric(f, &m, NULL);
    }
    return fclose(f);
}

static int tear_down(void **state)
{
    (void)state;
    return unlink(metrics) | unlink(events) | rmdir(dir);
}

/* -1: the mean of all lines stands. */
static double loss_after(const char *kind, uint64_t step, const char *text)
{
    double mean = -1;
    FILE *f = fopen(events, "ae");
    CHECK(f);
    report_event(f, "view", "coordinator", step, text);
    report_notice(f, "worker a/0", &(struct notice){kind, "a", text, step});
    fclose(f);
    bool differs = metrics_kept_loss(dir, ROUND_STEPS, &mean);
    assert_true(differs == (mean != -1));
    return mean;
}

static void other_notices_and_earlier_epochs_change_nothing(void **state)
{
    (void)state;
    assert_true(loss_after("other", 90, "they return to step 60") == -1);
    assert_true(loss_after("round_dropped", 4, "") == -1);
    assert_true(loss_after("rolled_back", 50, "they return to step 20, and") == -1);
}

static void each_line_with_an_undone_step_is_left_out(void **state)
{
    (void)state;
    assert_true(loss_after("round_dropped", 100, "") == (60 + 70 + 80 + 90) / 4.0);
    assert_true(loss_after("rolled_back", 70, "return to step 60, and") == (60 + 80 + 90) / 3.0);
    assert_true(loss_after("rolled_back", 71, "return to step 60, and") == (60 + 90) / 2.0);
    assert_true(isnan(loss_after("rolled_back", 90, "return to step 0, and")));
}

static void steps_that_a_resume_repeats_count_again(void **state)
{
    (void)state;
    loss_after("rolled_back", 70, "return to step 60, and");
    assert_true(loss_after("rolled_back", 100, "return to step 80, and") == (60 + 80) / 2.0);
    FILE *f = fopen(events, "ae");
    CHECK(f);
    report_event(f, EVENT_STEPS_REPEATED, "coordinator", 70, "");
    fclose(f);
    assert_true(loss_after("other", 0, "") == (60 + 80 + 90 + 100) / 4.0);
    assert_true(loss_after("round_dropped", 100, "") == (60 + 80 + 90) / 3.0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(steps_that_a_resume_repeats_count_again, set_up, tear_down),
        cmocka_unit_test_setup_teardown(other_notices_and_earlier_epochs_change_nothing, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(each_line_with_an_undone_step_is_left_out, set_up,
                                        tear_down)};
    return cmocka_run_group_tests_name("kept_loss", tests, NULL, NULL);
}
