/* Control groups as text files: /proc and /sys of a machine are a folder here. */
#include "tests/unit/unit.h"

#include <errno.h>
#include <limits.h>
#include <sys/stat.h>

#include "lib/device/limits.h"

static char root[PATH_MAX / 4];

static void put(const char *path, const char *text)
{
    char full[PATH_MAX];
    snprintf(full, sizeof full, "%s%s", root, path);
    for (char *p = full + strlen(root) + 1; (p = strchr(p, '/')); p++) {
        *p = '\0';
        assert_true(mkdir(full, 0700) == 0 || errno == EEXIST);
        *p = '/';
    }
    FILE *f = fopen(full, "w");
    assert_non_null(f);
    fputs(text, f);
    assert_int_equal(fclose(f), 0);
}

static int set_up(void **state)
{
    (void)state;
    snprintf(root, sizeof root, "%s/viaduct-limits-XXXXXX",
             getenv("TMPDIR") ? getenv("TMPDIR") : "/tmp");
    return mkdtemp(root) ? 0 : -1;
}

static int tear_down(void **state)
{
    (void)state;
    char command[PATH_MAX];
    snprintf(command, sizeof command, "rm -r '%s'", root);
    return system(command);
}

#define V1_MOUNTS(from)                                                               \
    "25 1 0:22 / /proc rw shared:1 - proc proc rw\n"                                  \
    "31 25 0:27 " from                                                                \
    " /sys/fs/cgroup/cpu,cpuacct rw,nosuid shared:9 - cgroup cgroup rw,cpu,cpuacct\n" \
    "32 25 0:28 " from " /sys/fs/cgroup/memory rw,nosuid shared:10 - cgroup cgroup rw,memory\n"
#define V2_MOUNTS(from) \
    "30 23 0:26 " from " /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
#define NO_LIMIT "9223372036854771712\n"

/* Slurm's task/cgroup: the step may use more than the job. */
static void test_version_1_nested(void **state)
{
    (void)state;
    struct group_limits g;
    put("/proc/self/cgroup", "9:name=systemd:/\n5:cpu,cpuacct:/slurm/uid_0/job_7\n4:memory:/slurm/"
                             "uid_0/job_7/step_0\n0::/\n");
    put("/proc/self/mountinfo", V1_MOUNTS("/"));
    put("/sys/fs/cgroup/memory/memory.limit_in_bytes", NO_LIMIT);
    put("/sys/fs/cgroup/memory/slurm/uid_0/memory.limit_in_bytes", NO_LIMIT);
    put("/sys/fs/cgroup/memory/slurm/uid_0/job_7/memory.limit_in_bytes", "209715200\n");
    put("/sys/fs/cgroup/memory/slurm/uid_0/job_7/step_0/memory.limit_in_bytes", "419430400\n");
    put("/sys/fs/cgroup/memory/slurm/uid_0/job_7/step_0/memory.oom_control",
        "oom_kill_disable 0\nunder_oom 0\noom_kill 4\n");
    put("/sys/fs/cgroup/cpu,cpuacct/slurm/uid_0/job_7/cpu.cfs_quota_us", "-1\n");
    put("/sys/fs/cgroup/cpu,cpuacct/slurm/uid_0/job_7/cpu.cfs_period_us", "100000\n");
    put("/sys/fs/cgroup/cpu,cpuacct/slurm/cpu.cfs_quota_us", "150000\n");
    put("/sys/fs/cgroup/cpu,cpuacct/slurm/cpu.cfs_period_us", "100000\n");
    group_limits_read(root, &g);
    assert_int_equal(g.memory_bytes, 209715200);
    assert_true(g.cpus > 1.49 && g.cpus < 1.51);
    assert_true(g.slurm);
    assert_int_equal(group_oom_kills(root), 4);
    put("/sys/fs/cgroup/memory/slurm/uid_0/job_7/memory.stat",
        "total_cache 99999\ntotal_rss 200000000\ntotal_shmem 9000000\n");
    assert_int_equal(group_free_bytes(root), 715200);
    put("/proc/meminfo", "MemFree: 1 kB\nMemAvailable:   100 kB\n");
    assert_int_equal(group_free_bytes(root), 102400);
}

/* docker with version 1: the path is the host's, and only the own group is mounted. */
static void test_version_1_in_a_container(void **state)
{
    (void)state;
    struct group_limits g;
    put("/proc/self/cgroup", "5:cpu,cpuacct:/docker/abc\n4:memory:/docker/abc\n");
    put("/proc/self/mountinfo", V1_MOUNTS("/docker/abc"));
    put("/sys/fs/cgroup/memory/memory.limit_in_bytes", "377487360\n");
    put("/sys/fs/cgroup/memory/memory.oom_control",
        "oom_kill_disable 0\nunder_oom 0\noom_kill 1\n");
    group_limits_read(root, &g);
    assert_int_equal(g.memory_bytes, 377487360);
    assert_true(g.cpus <= 0 && !g.slurm);
    assert_int_equal(group_oom_kills(root), 1);
}

static void test_version_2(void **state)
{
    (void)state;
    struct group_limits g;
    put("/proc/self/cgroup", "0::/system.slice/run.scope\n");
    put("/proc/self/mountinfo", V2_MOUNTS("/"));
    put("/sys/fs/cgroup/system.slice/run.scope/memory.max", "max\n");
    put("/sys/fs/cgroup/system.slice/run.scope/cpu.max", "max 100000\n");
    put("/sys/fs/cgroup/system.slice/run.scope/memory.events",
        "low 0\nhigh 0\nmax 12\noom 2\noom_kill 2\noom_group_kill 0\n");
    put("/sys/fs/cgroup/system.slice/memory.max", "1073741824\n");
    put("/sys/fs/cgroup/system.slice/memory.high", "536870912\n");
    put("/sys/fs/cgroup/system.slice/cpu.max", "50000 100000\n");
    group_limits_read(root, &g);
    assert_int_equal(g.memory_bytes, 536870912);
    assert_true(g.cpus > 0.49 && g.cpus < 0.51);
    assert_int_equal(group_oom_kills(root), 2);
}

/* A container with a namespace of its own sees "/", and its own files at the mount point. */
static void test_version_2_in_a_container(void **state)
{
    (void)state;
    struct group_limits g;
    put("/proc/self/cgroup", "0::/\n");
    put("/proc/self/mountinfo", V2_MOUNTS("/"));
    put("/sys/fs/cgroup/memory.max", "157286400\n");
    group_limits_read(root, &g);
    assert_int_equal(g.memory_bytes, 157286400);
}

static void test_no_groups(void **state)
{
    (void)state;
    struct group_limits g;
    put("/proc/vmstat", "nr_free_pages 17\noom_kill 3\n");
    group_limits_read(root, &g);
    assert_true(g.memory_bytes == UINT64_MAX && g.cpus <= 0);
    assert_int_equal(group_oom_kills(root), 3);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(test_version_1_nested, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_version_1_in_a_container, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_version_2, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_version_2_in_a_container, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_no_groups, set_up, tear_down),
    };
    return cmocka_run_group_tests_name("limits of control groups", tests, NULL, NULL);
}
