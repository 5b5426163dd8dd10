/* Appending to a file of lines whose end a power cut has damaged, and sizes as text. */
#include "tests/unit/unit.h"

#include "lib/base/text/size_text.h"

/* The file begins as `before`. Then a process opens it twice, and appends "new\n". */
static void check(const char *before, size_t before_bytes, const char *added)
{
    char path[] = "/tmp/viaduct-lines-XXXXXX", found[32];
    int fd = mkstemp(path);
    assert_int_equal(write(fd, before, before_bytes), before_bytes);
    FILE *first = lines_append(path), *second = lines_append(path);
    unlink(path);
    assert_true(first && second && fputs("new\n", second) >= 0);
    assert_int_equal(fclose(second), 0);
    assert_int_equal(fclose(first), 0);
    assert_int_equal(pread(fd, found, sizeof found, 0), before_bytes + strlen(added));
    assert_memory_equal(found, before, before_bytes);
    assert_memory_equal(found + before_bytes, added, strlen(added));
    close(fd);
}

static void test_whole_lines_get_no_empty_line(void **state)
{
    (void)state;
    check("", 0, "new\n");
    check("old\n", 4, "new\n");
}

static void test_a_damaged_end_does_not_swallow_the_next_line(void **state)
{
    (void)state;
    check("old\nha", 6, "\nnew\n");
    check("old\n\0\0\0", 7, "\nnew\n");
}

static void test_sizes_have_the_text_that_python_gives(void **state)
{
    (void)state;
    char line[80], *text;
    unsigned count = 0;
    FILE *cases = fopen("tests/fixtures/sizes.txt", "re");
    CHECK(cases);
    for (; fgets(line, sizeof line, cases); count++) {
        line[strcspn(line, "\n")] = '\0';
        const double size_bytes = strtod(line, &text);
        assert_string_equal(SIZE_TEXT(size_bytes), text + 1);
    }
    (void)fclose(cases);
    assert_true(count > 10);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_whole_lines_get_no_empty_line),
        cmocka_unit_test(test_a_damaged_end_does_not_swallow_the_next_line),
        cmocka_unit_test(test_sizes_have_the_text_that_python_gives)};
    return cmocka_run_group_tests_name("files of lines", tests, NULL, NULL);
}
