/* What trainers measured themselves: means that do not depend on who came first, and what a
 * rollback or a restart keeps of them. */
#include "tests/unit/unit.h"

#include <math.h>
#include <unistd.h>

#include "coordinator/shell/shell.h"

static void give(struct value_book *b, uint8_t site, uint16_t rank, uint64_t round,
                 const char *name, double value)
{
    struct given_value v = {.round = round, .value = value};
    snprintf(v.name, sizeof v.name, "%s", name);
    values_take(b, (struct process_id){ROLE_WORKER, site, rank, 1}, &v);
}

static void the_mean_does_not_depend_on_the_order(void **state)
{
    /* sums of these differ with the order of their terms */
    static const double value[4] = {1e16, 1, -1e16, 3};
    double first = 0;
    (void)state;
    for (unsigned turn = 0; turn < 24; turn++) {
        struct value_book b = {0};
        struct metric_values v;
        bool given[4] = {false};
        for (unsigned left = 4, code = turn; left > 0; code /= left--) {
            unsigned k = 0, skip = code % left;
            while (given[k] || skip-- > 0)
                k++;
            given[k] = true;
            give(&b, (uint8_t)(k / 2), (uint16_t)(k % 2), 5, "x", value[k]);
        }
        values_close(&b, 5, &v);
        assert_int_equal(v.count, 1);
        first = turn ? first : v.at[0].value;
        assert_true(v.at[0].value == first);
        values_free(&b);
    }
}

static void the_last_value_of_a_rank_counts_and_only_of_its_round(void **state)
{
    struct value_book b = {0};
    struct metric_values v;
    (void)state;
    give(&b, 0, 0, 3, "acc", 9);
    give(&b, 0, 0, 4, "acc", 100);
    give(&b, 0, 0, 3, "acc", 1);
    give(&b, 0, 1, 3, "acc", 2);
    give(&b, 0, 1, 3, "Loss/val", 7);
    give(&b, 0, 1, 2, "late", 7);
    values_close(&b, 3, &v);
    assert_int_equal(v.count, 2);
    assert_string_equal(v.at[0].name, "Loss/val");
    assert_true(v.at[0].value == 7 && v.at[1].value == 1.5);
    values_close(&b, 4, &v);
    assert_int_equal(v.count, 1);
    assert_true(v.at[0].value == 100);
    assert_int_equal(b.count, 0);
    give(&b, 0, 0, 5, "acc", 1);
    values_forget(&b);
    values_close(&b, 5, &v);
    assert_int_equal(v.count, 0);
    values_free(&b);
}

static void all_values_of_a_large_site_count(void **state)
{
    struct value_book b = {.ranks = RANKS_LIMIT};
    struct metric_values v;
    (void)state;
    for (uint16_t rank = 0; rank < RANKS_LIMIT; rank++)
        for (uint64_t round = 0; round < 20; round++)
            give(&b, 0, rank, round, "x", rank);
    values_close(&b, 0, &v);
    assert_true(v.count == 1 && v.at[0].value == (RANKS_LIMIT - 1) / 2.0);
    values_free(&b);
}

static void a_flood_keeps_the_newest(void **state)
{
    struct value_book b = {0};
    struct metric_values v;
    (void)state;
    for (uint64_t r = 0; r < 65600; r++)
        give(&b, 0, 0, r, "x", (double)r);
    assert_true(b.count <= 65536);
    values_close(&b, 65599, &v);
    assert_true(v.count == 1 && v.at[0].value == 65599);
    values_free(&b);
}

static void too_many_names_are_noted_and_leave_the_loss_its_place(void **state)
{
    struct value_book b = {0};
    struct metric_values v;
    (void)state;
    for (unsigned round = 0; round < 2; round++) {
        for (unsigned i = 0; i < METRIC_VALUES_MAX - 1 + 9 * round; i++) {
            struct given_value given = {.round = round};
            snprintf(given.name, sizeof given.name, "rank%u/norm", i);
            values_take(&b, (struct process_id){0}, &given);
        }
        values_take(&b, (struct process_id){0}, &(struct given_value){round, "viaduct.loss", 2.5});
        values_close_all(&b, round, &v);
        assert_int_equal(v.has_dropped, round);
        assert_true(v.count == METRIC_VALUES_MAX && v.at[v.count - 1].value == 2.5);
    }
    values_free(&b);
}

static void names_are_text_that_needs_no_escape(void **state)
{
    static const char *const refused[] = {
        "", "a b", "a\"", "a\\", "a<", "a\n", "\xe6\x8d", "caf\xe9", "a\xc2\x9b", "a\xe2\x80\xa8"};
    (void)state;
    assert_true(value_name_is_sound("val/\u635f\u5931") && value_name_is_ascii("val/loss"));
    assert_false(value_name_is_ascii("val/\u635f\u5931"));
    for (unsigned i = 0; i < ARRAY_LEN(refused); i++)
        assert_false(value_name_is_sound(refused[i]));
}

static void the_longest_line_is_read_whole(void **state)
{
    struct metric m = {.step = UINT32_MAX, .epoch = 1, .samples = 1}, back;
    struct metric_values v = {.count = METRIC_VALUES_MAX}, again;
    char *text = NULL;
    size_t size;
    (void)state;
    for (unsigned i = 0; i < METRIC_VALUES_MAX; i++) {
        snprintf(v.at[i].name, METRIC_NAME_BYTES, "%063u", i);
        v.at[i].value = -1.2345678901234567e-300;
    }
    FILE *f = open_memstream(&text, &size);
    report_metric(f, &m, &v);
    fclose(f);
    assert_true(size < METRIC_LINE_BYTES);
    assert_true(metric_read(text, &back));
    metric_read_values(text, &again);
    assert_int_equal(again.count, v.count);
    assert_memory_equal(again.at, v.at, sizeof v.at);
    for (size_t n = 0; n < size; n += 7) { /* cut anywhere: what is whole, no more */
        text[size - 1 - n] = '\0';
        metric_read_values(text, &again);
        assert_true(again.count <= METRIC_VALUES_MAX);
    }
    free(text);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(too_many_names_are_noted_and_leave_the_loss_its_place),
        cmocka_unit_test(names_are_text_that_needs_no_escape),
        cmocka_unit_test(the_mean_does_not_depend_on_the_order),
        cmocka_unit_test(the_last_value_of_a_rank_counts_and_only_of_its_round),
        cmocka_unit_test(all_values_of_a_large_site_count),
        cmocka_unit_test(a_flood_keeps_the_newest),
        cmocka_unit_test(the_longest_line_is_read_whole),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
