/* Which network a launched worker's NCCL is told to use. */
#include "tests/unit/unit.h"

#include <sys/wait.h>

#include "jobs/launch/launch.h"

static void expect(int64_t host_index, const char *address, const char *own, const char *wanted)
{
    struct err e = ERR_INIT;
    const char *argv[] = {"-c", "test \"${NCCL_SOCKET_IFNAME-unset}\" = \"$0\"", wanted, NULL};
    const char *env[] = {own, NULL};
    struct launch what = {.program = "/bin/sh", .argv = argv, .env = env, .keep_fd = -1};
    pid_t pid;
    int status;
    what.tell.host_index = LAUNCH_NUMBER(host_index);
    what.tell.host_address = address;
    assert_ok(launch_local(&what, &pid, &e));
    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_int_equal(status, 0);
}

static void test_nodes_use_the_interface_of_their_address(void **state)
{
    (void)state;
    unsetenv("NCCL_SOCKET_IFNAME");
    expect(1, "127.0.0.1", NULL, "=lo");
    expect(0, "localhost", NULL, "=lo");
    expect(-1, "0.0.0.0", NULL, "=lo");  /* a site with one node */
    expect(1, "0.0.0.0", NULL, "unset"); /* no interface has it */
}

static void test_the_users_choice_counts(void **state)
{
    (void)state;
    expect(1, "127.0.0.1", "NCCL_SOCKET_IFNAME=ib0", "ib0");
    expect(-1, NULL, "NCCL_SOCKET_IFNAME=ib0", "ib0");
    setenv("NCCL_SOCKET_IFNAME", "eth7", 1);
    expect(1, "127.0.0.1", NULL, "eth7");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_nodes_use_the_interface_of_their_address),
        cmocka_unit_test(test_the_users_choice_counts),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
