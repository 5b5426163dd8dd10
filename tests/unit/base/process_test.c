/* What a process takes from its parent and gives to its children; how children ended; signals as
 * wishes. Each case is a child of its own. */
#include "lib/base/process_status.h"
#include "tests/unit/unit.h"

#include <fcntl.h>
#include <signal.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/process.h"

static bool blocked(int signo)
{
    sigset_t now;
    sigprocmask(SIG_BLOCK, NULL, &now);
    return sigismember(&now, signo);
}

static rlim_t soft(int resource)
{
    struct rlimit now;
    getrlimit(resource, &now);
    return now.rlim_cur;
}

/* A parent that is unkind to its children. */
static void spoil(void)
{
    sigset_t all;
    struct rlimit files;
    signal(SIGCHLD, SIG_IGN);
    signal(SIGUSR1, SIG_IGN);
    signal(SIGHUP, SIG_IGN);
    signal(SIGPIPE, SIG_DFL);
    sigfillset(&all);
    sigprocmask(SIG_BLOCK, &all, NULL);
    getrlimit(RLIMIT_NOFILE, &files);
    files.rlim_cur = 32;
    setrlimit(RLIMIT_NOFILE, &files);
    umask(0777);
    close(STDIN_FILENO);
    close(STDERR_FILENO);
}

/* The number of the line that was wrong; 0: none. */
#define NEEDS(condition)           \
    do {                           \
        if (!(condition))          \
            return __LINE__ % 256; \
    } while (0)

static int takes_what_it_relies_on(void)
{
    int pipes[2], inherited = dup(STDOUT_FILENO);
    NEEDS(pipe(pipes) == 0 && dup2(pipes[1], STDOUT_FILENO) >= 0 &&
          fcntl(pipes[1], F_SETFL, O_NONBLOCK) == 0);
    spoil();
    process_begin(true);
    NEEDS(fcntl(STDIN_FILENO, F_GETFD) >= 0 && fcntl(STDERR_FILENO, F_GETFD) >= 0);
    NEEDS(!(fcntl(STDOUT_FILENO, F_GETFL) & O_NONBLOCK));
    NEEDS(fcntl(pipes[1], F_GETFL) & O_NONBLOCK); /* the parent's own is as it was */
    NEEDS(fcntl(inherited, F_GETFD) & FD_CLOEXEC);
    NEEDS(!process_ignores(SIGCHLD) && !process_ignores(SIGUSR1));
    NEEDS(process_ignores(SIGPIPE) && process_ignores(SIGXFSZ) && process_ignores(SIGHUP));
    NEEDS(!blocked(SIGTERM) && !blocked(SIGCHLD));
    NEEDS(soft(RLIMIT_NOFILE) > 32);
    NEEDS((umask(0) & 0700) == 0);
    return 0;
}

static int gives_the_default(void)
{
    signal(SIGUSR1, SIG_IGN);
    struct rlimit files;
    getrlimit(RLIMIT_NOFILE, &files);
    files.rlim_cur = 32;
    setrlimit(RLIMIT_NOFILE, &files);
    process_begin(true);
    signal(SIGTERM, SIG_IGN);
    pid_t child = process_fork();
    if (child == 0) {
        if (!blocked(SIGTERM))
            _exit(2);
        process_before_exec(false);
        for (int signo = 1; signo < 32; signo++)
            if (process_ignores(signo) || blocked(signo))
                _exit(signo);
        _exit(soft(RLIMIT_NOFILE) == 32 ? 0 : 3);
    }
    struct process_end end;
    NEEDS(!blocked(SIGTERM));
    NEEDS(process_wait(child, &end) == PROCESS_ENDED && end.code == 0 && end.signo == 0);
    child = process_fork();
    if (child == 0) {
        process_before_exec(true);
        _exit(process_ignores(SIGTERM) && process_ignores(SIGINT) && process_ignores(SIGHUP) &&
                      !process_ignores(SIGPIPE)
                  ? 0
                  : 1);
    }
    NEEDS(process_wait(child, &end) == PROCESS_ENDED && end.code == 0);
    return 0;
}

static int outlives(void)
{
    process_outlive_signals();
    raise(SIGTERM);
    raise(SIGINT);
    raise(SIGHUP);
    return process_ignores(SIGTERM); /* by a handler, which exec does not pass on */
}

static int ends_its_fork(void)
{
    struct process_end end;
    process_outlive_signals();
    pid_t child = fork();
    if (child == 0) {
        alarm(60);
        for (;;)
            pause();
    }
    kill(child, SIGTERM);
    return process_wait(child, &end) != PROCESS_ENDED || end.signo != SIGTERM;
}

static void in_a_child(int (*work)(void))
{
    struct process_end end;
    pid_t child = fork();
    if (child == 0)
        _exit(work());
    assert_int_equal(process_wait(child, &end), PROCESS_ENDED);
    assert_int_equal(end.signo, 0);
    assert_int_equal(end.code, 0);
}

static void test_begins_well(void **state)
{
    (void)state;
    in_a_child(takes_what_it_relies_on);
}
static void test_gives_the_default(void **state)
{
    (void)state;
    in_a_child(gives_the_default);
}
static void test_outlives_signals(void **state)
{
    (void)state;
    in_a_child(outlives);
    in_a_child(ends_its_fork);
}

static void test_says_how_a_child_ended(void **state)
{
    (void)state;
    struct process_end end;
    pid_t child = fork();
    if (child == 0) {
        pause();
        _exit(1);
    }
    assert_int_equal(process_look(child, &end), PROCESS_RUNS);
    kill(child, SIGKILL);
    assert_int_equal(process_wait(child, &end), PROCESS_ENDED);
    assert_int_equal(end.signo, SIGKILL);
    assert_int_equal(process_exit_code(end), 128 + SIGKILL);
    assert_int_equal(process_look(child, &end), PROCESS_LOST);
    assert_int_equal(process_wait(child, &end), PROCESS_LOST);
    assert_int_equal(process_exit_code(end), 1);
}

static bool is(void *arg, pid_t child)
{
    return *(pid_t *)arg == child;
}

static void test_reaps_only_what_it_did_not_start(void **state)
{
    (void)state;
    struct process_end end;
    pid_t adopted = fork();
    if (adopted == 0)
        _exit(0);
    pid_t none = 0;
    /* /proc shows a zombie too early if the child has a second thread, as under qemu-user */
    assert_int_equal(waitid(P_PID, (id_t)adopted, &(siginfo_t){0}, WEXITED | WNOWAIT), 0);
    assert_int_equal(process_start_ticks(adopted), 0);
    process_reap_adopted(is, &adopted);
    assert_int_equal(process_look(adopted, &end), PROCESS_ENDED);
    process_reap_adopted(is, &none);
    assert_int_equal(process_look(adopted, &end), PROCESS_LOST);
}

static void test_a_name_does_not_shift_the_status(void **state)
{
    (void)state;
    const uint64_t start_ticks = process_start_ticks(getpid());
    assert_int_equal(prctl(PR_SET_NAME, "a) Z 1 (b)"), 0);
    const struct process_status own = process_status_of(getpid());
    assert_string_equal(own.name, "a) Z 1 (b)");
    assert_int_equal(own.parent, getppid());
    assert_true(start_ticks > 0 && own.start_ticks == start_ticks);
    assert_int_equal(process_status_of(-1).state, 0);
}

static void test_signals_within_a_second_are_one_wish(void **state)
{
    (void)state;
    struct process_wishes w = {0};
    assert_int_equal(process_wish(&w, 5000), WISH_FIRST);
    assert_int_equal(process_wish(&w, 5010), WISH_SAME);
    assert_int_equal(process_wish(&w, 5800), WISH_SAME);
    assert_false(w.again);
    assert_int_equal(process_wish(&w, 6000), WISH_AGAIN);
    assert_true(w.again);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_begins_well),
        cmocka_unit_test(test_gives_the_default),
        cmocka_unit_test(test_outlives_signals),
        cmocka_unit_test(test_says_how_a_child_ended),
        cmocka_unit_test(test_reaps_only_what_it_did_not_start),
        cmocka_unit_test(test_a_name_does_not_shift_the_status),
        cmocka_unit_test(test_signals_within_a_second_are_one_wish),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
