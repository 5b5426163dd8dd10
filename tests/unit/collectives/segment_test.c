/* Ranks that end their gang at the same time all report the same reason. */
#include "tests/unit/unit.h"

#include <signal.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include "collectives/segment.h"

static char *slow_reason;

static void pause_at_first_read(int signal_number)
{
    (void)signal_number;
    raise(SIGSTOP);
    mprotect(slow_reason, SEGMENT_WHY_BYTES, PROT_READ);
}

/* Returns a rank that has stopped inside segment_abort, as if the scheduler had preempted it. */
static pid_t abort_slowly(struct segment s)
{
    int status;
    pid_t pid = fork();
    if (pid == 0) {
        slow_reason = mmap(NULL, SEGMENT_WHY_BYTES, PROT_READ | PROT_WRITE,
                           MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
        snprintf(slow_reason, SEGMENT_WHY_BYTES, "a later reason");
        mprotect(slow_reason, SEGMENT_WHY_BYTES, PROT_NONE);
        signal(SIGSEGV, pause_at_first_read);
        s.rank = 1;
        segment_abort(&s, slow_reason, false);
        _exit(0);
    }
    assert_int_equal(waitpid(pid, &status, WUNTRACED), pid);
    assert_true(WIFSTOPPED(status));
    return pid;
}

static void test_a_preempted_rank_does_not_hide_the_reason(void **state)
{
    (void)state;
    struct segment s = {0};
    struct segment_shape shape = {.members = 1, .lanes = 1, .arenas = 1, .elems = 1};
    struct err during = ERR_INIT, after = ERR_INIT;
    char name[64];
    int status;
    snprintf(name, sizeof name, "/viaduct-test-%d-reason", getpid());
    assert_int_equal(segment_open(&s, name, &shape, 1000, &during), 0);
    pid_t slow = abort_slowly(s);
    segment_abort(&s, "rank 3: its process died", true);
    segment_given_up(&s, &during);
    kill(slow, SIGCONT);
    waitpid(slow, &status, 0);
    segment_abort(&s, "a consequence", false);
    segment_given_up(&s, &after);
    bool blames = segment_blames(&s);
    segment_close(&s);
    assert_int_equal(status, 0);
    assert_string_equal(during.text, "rank 3: its process died");
    assert_string_equal(after.text, during.text);
    assert_true(blames);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_a_preempted_rank_does_not_hide_the_reason),
    };
    return cmocka_run_group_tests_name("the end of a segment", tests, NULL, NULL);
}
