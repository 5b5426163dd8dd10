/* What scripts start is found by its variables, and its work counts as theirs. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <cmocka.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <sys/wait.h>
#include <unistd.h>

#include "run/agent/offspring.h"

static char run[64];

/* Returns when the shell runs, with these variables. */
static pid_t start(const char *command, const char *more)
{
    char variable[100], byte;
    int ready[2];
    snprintf(variable, sizeof variable, "VIADUCT_RUN=%s", run);
    const char *const env[] = {
        variable, "VIADUCT_SITE=a", "VIADUCT_RANK=1", "VIADUCT_INCARNATION=2", more, NULL};
    assert_int_equal(pipe(ready), 0);
    pid_t pid = fork();
    if (pid == 0) {
        dup2(ready[1], STDOUT_FILENO);
        execle("/bin/sh", "sh", "-c", command, NULL, env);
        _exit(1);
    }
    assert_int_equal(read(ready[0], &byte, 1), 1);
    close(ready[0]);
    close(ready[1]);
    return pid;
}

static void test_only_the_scripts_of_that_launch_are_found(void **state)
{
    (void)state;
    pid_t script = start("echo; kill -STOP $$", "VIADUCT_RANKS=2"),
          server = start("echo; kill -STOP $$", NULL);
    assert_int_equal(offspring_signal(&(struct lineage){run, "a", 1, 0, 2}, 0), 0);
    assert_int_equal(offspring_signal(&(struct lineage){run, "b", 2, 0, 2}, 0), 0);
    assert_int_equal(offspring_signal(&(struct lineage){run, "a", 2, 2, 4}, 0), 0);
    assert_int_equal(offspring_signal(&(struct lineage){run, "a", 2, 0, 2}, SIGKILL), 1);
    assert_int_equal(waitpid(script, NULL, 0), script);
    assert_int_equal(waitpid(server, NULL, WNOHANG), 0);
    kill(server, SIGKILL);
    waitpid(server, NULL, 0);
}

static void test_the_work_of_a_subprocess_counts(void **state)
{
    (void)state;
    pid_t script = start("(echo; while :; do :; done) & wait", "VIADUCT_RANKS=2");
    for (unsigned i = 0; i < 3000 && offspring_cpu_ms(script) < 100; i++)
        usleep(10000);
    uint64_t cpu_ms = offspring_cpu_ms(script);
    assert_int_equal(offspring_signal(&(struct lineage){run, "a", 2, 0, 2}, SIGKILL), 2);
    waitpid(script, NULL, 0);
    assert_true(cpu_ms >= 100);
}

static void *measure_from_a_thread(void *cpu_ms)
{
    uint64_t before = offspring_cpu_ms(getpid());
    pid_t child = fork();
    if (child == 0)
        for (;;)
            getppid();
    for (unsigned i = 0; i < 3000 && offspring_cpu_ms(child) < 300; i++)
        usleep(10000);
    *(uint64_t *)cpu_ms = offspring_cpu_ms(getpid()) - before;
    kill(child, SIGKILL);
    waitpid(child, NULL, 0);
    return NULL;
}

static void test_so_does_that_of_one_that_a_thread_started(void **state)
{
    (void)state;
    pthread_t thread;
    uint64_t cpu_ms = 0;
    assert_int_equal(pthread_create(&thread, NULL, measure_from_a_thread, &cpu_ms), 0);
    pthread_join(thread, NULL);
    assert_true(cpu_ms >= 300);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_only_the_scripts_of_that_launch_are_found),
        cmocka_unit_test(test_the_work_of_a_subprocess_counts),
        cmocka_unit_test(test_so_does_that_of_one_that_a_thread_started),
    };
    snprintf(run, sizeof run, "/offspring-test-%d", (int)getpid());
    return cmocka_run_group_tests(tests, NULL, NULL);
}
