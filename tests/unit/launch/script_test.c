/* How a training script is started. */
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/jobs.h"
#include "jobs/launch/launch.h"
#include "tests/unit/unit.h"

static void make_program(const char *path)
{
    struct err e = ERR_INIT;
    assert_ok(fs_write_file(&fs_real, path, "#!/bin/sh\n", 10, &e));
    assert_int_equal(chmod(path, 0700), 0);
}

static const char *variable_of(const struct worker_command *c, const char *name)
{
    size_t n = strlen(name);
    const char *found = NULL;
    for (const char **e = c->env; *e; e++)
        if (strncmp(*e, name, n) == 0 && (*e)[n] == '=') {
            assert_null(found); /* each name once */
            found = *e + n + 1;
        }
    return found;
}

static void test_the_command_of_a_worker(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    char dir[] = "/tmp/viaduct-test-XXXXXX", python[80], path[80];
    assert_non_null(mkdtemp(dir));
    unsetenv("PYTHONHASHSEED");
    snprintf(python, sizeof python, "%s/python3", dir);
    snprintf(path, sizeof path, "PATH=/nonexistent:%s:/usr/bin", dir);
    const char *const args[] = {"--depth", "4"}, *const env[] = {path, "PYTHONUNBUFFERED=0", "A=1",
                                                                 "A=2"};
    struct job_worker w = {.program = "/jobs/train.py",
                           .args = args,
                           .arg_count = 2,
                           .env = env,
                           .env_count = 4,
                           .seed = 9,
                           .shard = 2,
                           .tensor = 1};
    struct worker_command c;
    make_program(python);
    assert_ok(worker_command(&w, &c, &e));
    assert_string_equal(c.program, python); /* the first of PATH: a virtual environment's */
    assert_string_equal(c.argv[0], "/jobs/train.py");
    assert_string_equal(c.argv[2], "4");
    assert_null(c.argv[3]);
    assert_string_equal(variable_of(&c, "PYTHONUNBUFFERED"), "0");
    assert_string_equal(variable_of(&c, "A"), "1");
    assert_string_equal(variable_of(&c, "PYTHONHASHSEED"), "9");
    assert_int_equal(c.tell.seed.value, 9);
    assert_string_equal(c.tell.parallel, "shard=2,tensor=1");
    worker_command_free(&c);
    assert_int_equal(unlink(python), 0);
    w.env_count = 1;
    snprintf(path, sizeof path, "PATH=%s", dir);
    assert_int_equal(worker_command(&w, &c, &e), ERR_NOT_FOUND);
    assert_non_null(strstr(e.text, "there is no python3 on the PATH"));
    worker_command_free(&c);
    w.program = "/jobs/trainer";
    assert_ok(worker_command(&w, &c, &e));
    assert_string_equal(c.program, "/jobs/trainer");
    assert_string_equal(c.argv[0], "--depth");
    assert_string_equal(variable_of(&c, "PYTHONUNBUFFERED"), "1");
    worker_command_free(&c);
    assert_int_equal(rmdir(dir), 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(test_the_command_of_a_worker)};
    return cmocka_run_group_tests_name("training scripts", tests, NULL, NULL);
}
