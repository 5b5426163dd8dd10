/* What the terminal gets of a program's output. */
#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "run/live/echo.h"
#include "lib/base/text/rows.h"
#include "tests/unit/unit.h"

static char dir[] = "/tmp/viaduct-test-XXXXXX", folder[64], log_path[96], shown[1 << 17];
static struct echo *echo;

static void append(const char *text, unsigned times)
{
    FILE *f = fopen(log_path, "ae");
    CHECK(f);
    while (times--)
        fputs(text, f);
    fclose(f);
}

static void follow(struct echo *e)
{
    while (echo_follow(e))
        continue;
}

static void draw(struct echo *e)
{
    follow(e);
    echo_draw(e, "live");
}

static const char *after(const char *output, void (*call)(struct echo *))
{
    FILE *f = tmpfile();
    CHECK(f);
    const int own = fcntl(STDERR_FILENO, F_DUPFD_CLOEXEC, 0);
    append(output, 1);
    dup2(fileno(f), STDERR_FILENO);
    echo = echo ? echo : echo_open(dir, "a");
    call(echo);
    echo = call == echo_close ? NULL : echo;
    dup2(own, STDERR_FILENO);
    close(own);
    assert_int_equal(fseek(f, 0, SEEK_SET), 0);
    shown[fread(shown, 1, sizeof shown - 1, f)] = '\0';
    fclose(f);
    return shown;
}

static int set_up(void **state)
{
    (void)state;
    return *after("of an earlier start\n", follow);
}

static void bars_are_redrawn_and_only_their_last_form_stays(void **state)
{
    (void)state;
    assert_string_equal(after("one\r\n\n\r1/9\r2/9", follow), "one\n\n");
    assert_string_equal(after("", echo_print_open), "2/9\n");
    assert_string_equal(after("", echo_print_open), "");
    assert_string_equal(after("\n\rinner 1\033[A\n\rinner 2\033[A", draw),
                        "\r\033[J\033[?7l2/9\ninner 2\n\033[?7hlive\r\033[2A");
    assert_string_equal(after("\n\r       \033[A\r   \rloss 1\n\r3/9", follow), "loss 1\n");
    assert_string_equal(after("\b\b\b9/9", echo_close), "9/9\n");
}

static void commands_for_the_terminal_and_stacks_are_dropped(void **state)
{
    (void)state;
    assert_string_equal(after("\033[2J\033[1;31mred\033]0;title\a \xff\n\033]open\n"
                              "barviaduct: stack: head\nviaduct: stack: frame\nend",
                              echo_close),
                        "red ?\n\nbar\nend\n");
}

static void a_secret_is_masked_wherever_it_is_cut(void **state)
{
    (void)state;
    assert_null(strstr(after("is zq81-", draw), "zq"));
    assert_string_equal(after("zq82-zq83-zq84\n", follow), "is [MY_TOKEN]*********\n");
    append("zq81-zq82-zq83-zq84 ", 60000);
    assert_non_null(strstr(after("zq81-zq82-zq83", echo_close), "bytes of output are left out"));
    assert_true(strlen(shown) > ROW_BYTES);
    assert_null(strstr(shown, "zq"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup(bars_are_redrawn_and_only_their_last_form_stays, set_up),
        cmocka_unit_test_setup(commands_for_the_terminal_and_stacks_are_dropped, set_up),
        cmocka_unit_test_setup(a_secret_is_masked_wherever_it_is_cut, set_up),
    };
    CHECK(mkdtemp(dir) != NULL);
    snprintf(folder, sizeof folder, "%s/log", dir);
    snprintf(log_path, sizeof log_path, "%s/worker-a-0.out", folder);
    mkdir(folder, 0700);
    if (getenv("CMOCKA_MESSAGE_OUTPUT")) /* the runner has set it */
        cmocka_set_message_output(CM_OUTPUT_TAP);
    clearenv(); /* the beginning of any other secret would be held back too */
    setenv("MY_TOKEN", "zq81-zq82-zq83-zq84", 1);
    const int failed = cmocka_run_group_tests(tests, NULL, NULL);
    unlink(log_path);
    rmdir(folder);
    rmdir(dir);
    return failed;
}
