/* Appending to a file of lines whose end a power cut has damaged. */
#include "tests/unit/unit.h"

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

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_whole_lines_get_no_empty_line),
        cmocka_unit_test(test_a_damaged_end_does_not_swallow_the_next_line)};
    return cmocka_run_group_tests_name("files of lines", tests, NULL, NULL);
}
