/* The lines of metrics.jsonl in an own-loop run, and its entries in the log. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <cmocka.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "coordinator/shell/shell.h"

static struct steps st;

static int64_t commit(uint64_t step, uint8_t flags)
{
    struct record r = {.totals = {.own = {.step = step, .flags = flags}}};
    return steps_record(&st, &r, 0, 0);
}

/* Cuts a file with the lines of steps 1 to 5 and a torn one; returns how many stay. */
static unsigned cut_five(void)
{
    char dir[] = "/tmp/viaduct-steps-XXXXXX", path[64], line[METRIC_LINE_BYTES];
    struct err err = ERR_INIT;
    struct metric_values values;
    unsigned lines = 0;
    snprintf(path, sizeof path, "%s/metrics.jsonl", mkdtemp(dir));
    FILE *f = fopen(path, "w");
    for (uint64_t step = 1; step <= 5; step++)
        report_metric(f, &(struct metric){.step = step, .epoch = 1, .samples = 2}, NULL);
    fputs("{\"step\":6,\"epoch\":1,\"samples\":2}", f);
    fclose(f);
    assert_int_equal(steps_cut(&st, dir, &values, &err), 0);
    f = fopen(path, "r");
    while (fgets(line, sizeof line, f))
        lines++;
    fclose(f);
    unlink(path);
    assert_int_equal(rmdir(dir), 0);
    assert_int_equal(st.written.step, lines);
    return lines;
}

static void test_lines_that_only_the_log_has_are_due(void **state)
{
    (void)state;
    st = (struct steps){0};
    for (uint64_t step = 0; step <= 7; step++) {
        assert_int_equal(commit(step, 0), step > 0);
        assert_int_equal(commit(step, 0), 0);
    }
    assert_int_equal(cut_five(), 5);
    assert_true(steps_due(&st)->metric.step == 6 && st.count == 2 && st.newest.step == 7);
}

static void test_the_file_is_cut_where_the_sites_went_back_and_not_in_a_meeting(void **state)
{
    (void)state;
    st = (struct steps){0};
    assert_int_equal(cut_five(), 5); /* the log is lost */
    assert_int_equal(commit(0, OWN_MEETS), 0);
    assert_int_equal(commit(3, 0), -2);
    assert_int_equal(cut_five(), 3);
    assert_true(!steps_due(&st) && steps_samples(&st) == 6 && st.newest.step == 3);
}

static void test_the_checkpoint_of_a_start_has_no_line_and_memory_is_bounded(void **state)
{
    (void)state;
    st = (struct steps){.base = 8};
    assert_int_equal(commit(8, OWN_MEETS), 0);
    for (uint64_t step = 9; step < 1000; step++)
        assert_int_equal(commit(step, 0), 1);
    assert_int_equal(steps_due(&st)->metric.step, 1000 - STEPS_DUE);
}

static void test_steps_below_the_expected_start_get_lines(void **state)
{
    (void)state;
    st = (struct steps){.base = 8};
    assert_int_equal(commit(4, 0), 0);
    assert_int_equal(commit(5, 0), 1);
    assert_true(st.count == 1 && steps_due(&st)->metric.step == 5);
}

static uint64_t tell(uint64_t step, uint32_t samples)
{
    struct record r = {.totals = {.samples = samples, .own = {.step = step}}};
    steps_record(&st, &r, 0, 0);
    return st.newest.samples;
}

static void test_skipped_batches_count_once_in_the_next_line(void **state)
{
    (void)state;
    st = (struct steps){0};
    assert_true(tell(1, 4) == 4 && tell(1, 3) == 4 && tell(2, 4) == 7 && tell(3, 4) == 4);
    commit(0, OWN_MEETS); /* a resume tells the step of its checkpoint again */
    assert_true(tell(3, 4) == 4 && tell(4, 4) == 4);
}

static void test_a_checkpoint_between_two_lines_gets_its_own_when_it_is_told(void **state)
{
    (void)state;
    st = (struct steps){.base = 7};
    steps_move_to(&st, 7);
    assert_int_equal(cut_five(), 5);
    assert_true(commit(7, 0) == 0 && !steps_due(&st));
    assert_true(tell(7, 4) == 4 && steps_due(&st)->metric.step == 7);
    assert_true(tell(10, 6) == 6 && steps_samples(&st) == 20);
}

static void test_the_log_alone_gives_that_line_too(void **state)
{
    (void)state;
    st = (struct steps){0};
    assert_true(tell(5, 2) == 2 && tell(10, 10) == 10 && tell(7, 4) == 4);
    assert_int_equal(cut_five(), 5);
    assert_true(st.count == 1 && steps_due(&st)->metric.step == 7);
}

static void test_an_entry_comes_back_whole_or_is_refused(void **state)
{
    uint8_t bytes[1024];
    static struct log_entry e, back;
    (void)state;
    e = (struct log_entry){.kind = LOG_OWN,
                           .u.own = {OWN_KEPT, 5, 77, true, true, STOP_FAILED, -3, "why"}};
    struct writer w = writer_over(bytes, sizeof bytes);
    assert_true(log_entry_encode(&e, &w));
    struct reader r = reader_over(bytes, w.pos);
    assert_true(log_entry_decode(LOG_OWN, &r, &back));
    const struct own_entry *own = &back.u.own;
    assert_true(own->what == OWN_KEPT && own->sites == 5 && own->step == 77 && own->final);
    assert_true(own->ok && own->why == STOP_FAILED && own->code == -3);
    assert_string_equal(own->text, "why");
    bytes[0] = OWN_SAVED; /* of one site only */
    r = reader_over(bytes, w.pos);
    assert_false(log_entry_decode(LOG_OWN, &r, &back));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_lines_that_only_the_log_has_are_due),
        cmocka_unit_test(test_the_file_is_cut_where_the_sites_went_back_and_not_in_a_meeting),
        cmocka_unit_test(test_the_checkpoint_of_a_start_has_no_line_and_memory_is_bounded),
        cmocka_unit_test(test_steps_below_the_expected_start_get_lines),
        cmocka_unit_test(test_skipped_batches_count_once_in_the_next_line),
        cmocka_unit_test(test_a_checkpoint_between_two_lines_gets_its_own_when_it_is_told),
        cmocka_unit_test(test_the_log_alone_gives_that_line_too),
        cmocka_unit_test(test_an_entry_comes_back_whole_or_is_refused),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
