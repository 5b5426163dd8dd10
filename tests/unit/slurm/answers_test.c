/* Slow, lost and partial answers of Slurm, and what a start concludes from them. */
#include "slurm/slurm.h"
#include "tests/unit/unit.h"

static void a_lost_answer_is_no_refusal(void **state)
{
    static const struct {
        const char *said;
        int rc;
        enum slurm_outcome outcome;
    } cases[] = {
        {"", 0, SLURM_DONE},
        {"", ERR_TEMPORARY, SLURM_LOST},
        {"", ERR_NOT_FOUND, SLURM_REFUSED},
        {"Invalid job id specified", ERR_FAILED, SLURM_REFUSED},
        {"Requested operation is presently disabled for job 7", ERR_FAILED, SLURM_REFUSED},
        {"Invalid account; contact your administrator", ERR_FAILED, SLURM_REFUSED},
        {"Unable to contact slurm controller (connect failure)", ERR_FAILED, SLURM_NOT_SENT},
        {"Unable to contact slurm controller (receive failure)", ERR_FAILED, SLURM_LOST},
        {"Socket timed out on send/recv operation\nSee the wiki", ERR_FAILED, SLURM_LOST},
        {"Socket timed out\nUnable to contact (connect failure)", ERR_FAILED, SLURM_LOST},
        {"Zero Bytes were transmitted or received", ERR_FAILED, SLURM_LOST},
    };
    (void)state;
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++)
        assert_int_equal(slurm_outcome_of(cases[i].rc, cases[i].said), cases[i].outcome);
}

static void lists_are_read_between_other_lines(void **state)
{
    const char *text = "Welcome 7\n7 nodes\n12+1|PENDING|/r/a|b/slurm/job.sh\n8|FAILED\nBye";
    static struct slurm_queued q;
    (void)state;
    assert_true(slurm_queue_next(&text, &q) && q.job == 12 && q.state == SLURM_PENDING);
    assert_string_equal(q.script, "/r/a|b/slurm/job.sh");
    assert_true(slurm_queue_next(&text, &q) && q.job == 8 && !q.script[0]);
    assert_false(slurm_queue_next(&text, &q));
    assert_true(slurm_node_is_down("state=idle\nstate=down*\n"));
    assert_true(slurm_node_is_down("state=allocated*"));
    assert_false(slurm_node_is_down("down for service *\nstate=draining\nstate=mixed\n*"));
}

static void accounting_that_lags_says_nothing(void **state)
{
    const char *text = "Welcome\n7|NODE_FAIL\n8|FAILED\n77|FAILED\n7|PREEMPTED\n7|RUNNING\nBye";
    (void)state;
    assert_int_equal(slurm_accounted(text, 7, 1), SLURM_PREEMPTED);
    assert_int_equal(slurm_accounted(text, 7, 2), SLURM_UNKNOWN);
    assert_int_equal(slurm_accounted("7|PREEMPTED\n", 7, 0), SLURM_PREEMPTED);
    assert_int_equal(slurm_why_silent(SLURM_REQUEUED), CAUSE_REQUEUED);
    assert_int_equal(slurm_why_silent(SLURM_NODE_FAIL), CAUSE_NODE_FAILURE);
}

#define FIRST "JobId=8 HetJobId=8 JobState=RUNNING EndTime=2026-11-25T01:30:00 PreemptTime=None\n"

static void every_component_counts(void **state)
{
    struct slurm_job first, job;
    (void)state;
    slurm_job_parse(FIRST, &first);
    slurm_job_parse(FIRST "JobId=9 HetJobId=8 JobState=TIMEOUT EndTime=2026-11-25T01:02:00\n",
                    &job);
    assert_true(job.state == SLURM_TIMEOUT && first.end_s - job.end_s == (int64_t)28 * 60);
    slurm_job_parse(FIRST "JobId=9 HetJobId=8 JobState=RUNNING PreemptTime=2026-11-25T01:02:00\n",
                    &job);
    assert_true(job.preempt_s && job.end_s == first.end_s);
    assert_true(slurm_job_is_whole("Welcome\n" FIRST));
    assert_false(slurm_job_is_whole("Welcome\n"));
    assert_false(slurm_job_is_whole(FIRST "JobId=9 HetJobId=8 JobState=RUNNING Preem"));
    assert_int_equal(slurm_drain_at_s(1000, 2800, 120), 2680);
    assert_int_equal(slurm_drain_at_s(1000, 1120, 120), 1060);
    assert_int_equal(slurm_drain_at_s(1000, 1060, 10), 1050);
}

static void causes_of_an_end(void **state)
{
    static const struct slurm_job none = {0}, runs = {.known = true, .state = SLURM_RUNNING},
                                  ends = {.known = true, .state = SLURM_COMPLETING},
                                  preempted = {.known = true, .preempt_s = 5},
                                  requeued = {.known = true, .restarts = 1};
    static const struct {
        struct slurm_ending end;
        const struct slurm_job *job;
        enum slurm_cause cause;
    } cases[] = {
        {{.completed = true, .terminated = true}, &preempted, CAUSE_NONE},
        {{.failed = true}, &preempted, CAUSE_PREEMPTION},
        {{.failed = true}, &runs, CAUSE_JOB_FAILURE},
        {{.failed = true}, &none, CAUSE_JOB_FAILURE},
        {{.failed = true}, &requeued, CAUSE_REQUEUED},
        {{.failed = true, .final = true}, &none, CAUSE_NONE},
        {{.failed = true, .terminated = true}, &ends, CAUSE_CANCELLED},
        {{.terminated = true}, &none, CAUSE_UNKNOWN},
        {{.terminated = true}, &requeued, CAUSE_REQUEUED},
        {{.terminated = true, .restart = 1}, &requeued, CAUSE_CANCELLED},
        {{.warned = true}, &none, CAUSE_TIME_LIMIT},
        {{.warned = true, .terminated = true}, &none, CAUSE_TIME_LIMIT},
        {{.warned = true, .terminated = true, .planned_end_s = 9}, &ends, CAUSE_CANCELLED},
        {{.terminated = true, .planned_end_s = 9, .now_s = 9}, &ends, CAUSE_TIME_LIMIT},
    };
    (void)state;
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++)
        if (slurm_why(&cases[i].end, cases[i].job) != cases[i].cause)
            fail_msg("case %u", i);
}

static void a_requeue_by_slurm_leaves_the_end_open(void **state)
{
    struct err e = ERR_INIT;
    struct slurm_book b;
    (void)state;
    assert_ok(slurm_book_parse("start 7 0 n1 100\nrequeued preemption 200\n", &b, &e));
    assert_true(b.open && b.requeued == CAUSE_PREEMPTION && b.last_s == 200);
    assert_int_equal(b.used[CAUSE_PREEMPTION], 0);
    assert_string_equal(b.node, "n1");
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(a_lost_answer_is_no_refusal),
                                       cmocka_unit_test(lists_are_read_between_other_lines),
                                       cmocka_unit_test(accounting_that_lags_says_nothing),
                                       cmocka_unit_test(every_component_counts),
                                       cmocka_unit_test(causes_of_an_end),
                                       cmocka_unit_test(a_requeue_by_slurm_leaves_the_end_open)};
    return cmocka_run_group_tests_name("answers", tests, NULL, NULL);
}
