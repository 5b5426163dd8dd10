/* What our processes tell each other arrives, for each member of the struct. */
#include <stdlib.h>

#include "jobs/launch/variables.h"
#include "tests/unit/unit.h"

static size_t size_of(const struct launch_variable *row)
{
    return row->number ? sizeof(struct launch_number) : sizeof(char *);
}

/* A member without a row would leave a hole. */
static void test_every_member_has_a_name(void **state)
{
    (void)state;
    uint8_t rows[sizeof(struct launch_variables)] = {0};
    for (unsigned i = 0; i < launch_variable_count; i++) {
        const struct launch_variable *row = &launch_variable_table[i];
        for (size_t at = 0; at < size_of(row); at++)
            rows[row->offset + at]++;
        for (unsigned k = 0; k < i; k++)
            assert_string_not_equal(row->name, launch_variable_table[k].name);
    }
    for (size_t at = 0; at < sizeof rows; at++)
        if (rows[at] != 1)
            fail_msg("the member at byte %zu of struct launch_variables has %u rows", at, rows[at]);
}

static void set(struct launch_variables *v, unsigned row, struct launch_number number,
                const char *text)
{
    char *member = (char *)v + launch_variable_table[row].offset;
    if (launch_variable_table[row].number)
        memcpy(member, &number, sizeof number);
    else
        memcpy(member, &text, sizeof text);
}

static void put(char **variables)
{
    for (char **v = variables; *v; v++)
        assert_int_equal(putenv(*v), 0);
}

static void expect_equal(const struct launch_variables *got, const struct launch_variables *want)
{
    for (unsigned i = 0; i < launch_variable_count; i++) {
        const struct launch_variable *row = &launch_variable_table[i];
        const char *a = (const char *)got + row->offset, *b = (const char *)want + row->offset;
        const struct launch_number *n = (const void *)a, *m = (const void *)b;
        const char *const *s = (const void *)a, *const *t = (const void *)b;
        if (row->number ? n->set != m->set || n->value != m->value
                        : !*s != !*t || (*s && strcmp(*s, *t) != 0))
            fail_msg("%s does not arrive", row->name);
    }
}

static void test_every_value_arrives(void **state)
{
    (void)state;
    struct launch_variables sent = {0}, none = {0}, emptied = {0}, got;
    static char text[64][16];
    assert_true(launch_variable_count <= ARRAY_LEN(text));
    for (unsigned i = 0; i < launch_variable_count; i++) {
        snprintf(text[i], sizeof text[i], "text %u", i);
        set(&sent, i, LAUNCH_NUMBER(i), text[i]);
        set(&emptied, i, LAUNCH_NUMBER(-1), "");
    }
    char **all = launch_variables_write(&sent), **nothing = launch_variables_write(&none),
         **empty = launch_variables_write(&emptied);
    put(all);
    got = launch_variables_read();
    expect_equal(&got, &sent);
    put(nothing); /* what is not set stays */
    got = launch_variables_read();
    expect_equal(&got, &sent);
    put(empty);
    got = launch_variables_read();
    expect_equal(&got, &none);
    struct err e = ERR_INIT;
    assert_ok(launch_variables_keep(&sent, &e));
    got = launch_variables_read();
    expect_equal(&got, &sent);
    free(all);
    free(nothing);
    free(empty);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(test_every_member_has_a_name),
                                       cmocka_unit_test(test_every_value_arrives)};
    return cmocka_run_group_tests_name("variables between processes", tests, NULL, NULL);
}
