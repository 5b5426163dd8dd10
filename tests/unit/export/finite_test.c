/* The rule for NaN in an export. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/training/finite.h"
#include "tests/unit/unit.h"

static void the_cases_hold(void **state)
{
    (void)state;
    char line[200];
    unsigned count = 0;
    FILE *cases = fopen("tests/fixtures/finite.txt", "re");
    CHECK(cases);
    while (fgets(line, sizeof line, cases)) {
        uint64_t n[6];
        char *at = strchr(line, ' ');
        if (*line == '#')
            continue;
        assert_non_null(at);
        *at++ = '\0';
        for (unsigned i = 0; i < 6; i++)
            n[i] = strtoull(at, &at, 10);
        const struct finite_tensor t = {.name = line,
                                        .has_counter = n[0],
                                        .nan = n[2],
                                        .total = n[3],
                                        .minus_infinity = n[3] - n[1] - n[2],
                                        .rows = n[3] / n[4]};
        if (finite_is_broken(&t) != n[5])
            fail_msg("case %u, %s", count, line);
        count++;
    }
    (void)fclose(cases);
    assert_true(count > 10);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(the_cases_hold)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
