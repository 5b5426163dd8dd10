/* When the Slurm job of a joined site gives up, because its program gets no further. */
#include <time.h>

#include "lib/base/files/trees.h"
#include "run/join/join_leader.h"
#include "run/launchers/preemption.h"
#include "tests/unit/unit.h"

static char dir[] = "/tmp/viaduct-test-XXXXXX";

static void make(const char *name)
{
    char path[100];
    struct err e = ERR_INIT;
    snprintf(path, sizeof path, "%s/%s", dir, name);
    assert_ok(fs_mkdirs(&fs_real, path, &e));
}

static void only_a_new_copy_is_progress(void **state)
{
    (void)state;
    make("state");
    assert_false(preemption_gets_no_further(dir, "join", "COMMAND"));
    make("ckpt/a/step-00000007");
    for (unsigned jobs = 0; jobs <= 3; jobs++)
        assert_int_equal(preemption_gets_no_further(dir, "join", "COMMAND"), jobs == 3);
}

static void a_job_that_only_waits_has_not_run_the_program(void **state)
{
    (void)state;
    const int64_t now_s = time(NULL);
    assert_false(preemption_has_run(dir, now_s - 60));
    make("state/program-a.json");
    assert_true(preemption_has_run(dir, now_s - 60));
    assert_false(preemption_has_run(dir, now_s + 3600));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(only_a_new_copy_is_progress),
        cmocka_unit_test(a_job_that_only_waits_has_not_run_the_program)};
    if (!mkdtemp(dir))
        return 1;
    const int failed = cmocka_run_group_tests_name("preemption", tests, NULL, NULL);
    tree_remove(dir);
    return failed;
}
