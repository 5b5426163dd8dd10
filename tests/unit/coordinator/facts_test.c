/* Which facts of two ranks count as different. */
#include "tests/unit/unit.h"

#include "coordinator/facts.h"

static bool differ(const char *known, const char *told)
{
    struct fact_difference d;
    return facts_next_difference(known, &told, &d);
}

static void only_common_keys_are_compared(void **state)
{
    const char *told = "numpy=2 torch=2.5 junk =x Python=3.9";
    struct fact_difference d;
    (void)state;
    assert_true(facts_next_difference("torch=2.4 Python=3.9 more=1", &told, &d));
    assert_string_equal(d.key, "torch");
    assert_string_equal(d.known, "2.4");
    assert_string_equal(d.told, "2.5");
    assert_false(facts_next_difference("torch=2.4 Python=3.9 more=1", &told, &d));
}

static void floats_may_differ_by_rounding(void **state)
{
    (void)state;
    assert_false(differ("a=ff~3.5~100", "a=ff~3.501~100.001"));
    assert_true(differ("a=ff~3.5~100", "a=ff~3.6~100"));
    assert_true(differ("a=ff~3.5~100", "a=ff~3.5~101"));
    assert_true(differ("a=ff~3.5~100", "a=fe~3.5~100"));
    assert_true(differ("a=ff~3.5~100", "a=ffe~3.5~100"));
    assert_true(differ("a=ff~3.5~100", "a=ff~nan~100"));
    assert_true(differ("a=ff~3.5~100", "a=f"));
}

static void the_first_value_stays(void **state)
{
    char known[12] = "a=1";
    (void)state;
    assert_true(facts_add(known, sizeof known, "a=2 toolong=123 b=3"));
    assert_string_equal(known, "a=1 b=3");
    assert_false(facts_add(known, sizeof known, "b=4"));
}

/* Another site writes them. */
static void any_text_equals_itself_and_stays_in_its_buffer(void **state)
{
    static const char alphabet[] = "ab =~1.e-";
    uint32_t random = 1;
    (void)state;
    for (unsigned round = 0; round < 5000; round++) {
        char text[300] = "", known[64] = "";
        for (unsigned i = 0; i < round % sizeof text; i++) {
            random = random * 1664525u + 1013904223u;
            text[i] = alphabet[(random >> 16) % (round % 2 ? sizeof alphabet - 1 : 2)];
        }
        (void)facts_add(known, sizeof known, text);
        assert_true(strlen(known) < sizeof known);
        assert_false(differ(known, known));
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(only_common_keys_are_compared),
        cmocka_unit_test(floats_may_differ_by_rounding),
        cmocka_unit_test(the_first_value_stays),
        cmocka_unit_test(any_text_equals_itself_and_stays_in_its_buffer),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
