/* The folder as the only lock of a database, as on a mount without locks. */
#include <signal.h>
#include <stdatomic.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "export/registry/registry_lock.h"
#include "export/registry/registry_sql.h"
#include "tests/unit/unit.h"

#define ABANDONED_MS 1000
#define LONG_MS 60000

static char dir[64], path[100], folder[100];

/* Lets the holder stop in the thread that renews the lock, just before that thread's call. */
static atomic_bool stops_in_renewal;
static bool has_stop_in_renewal;

// NOLINTNEXTLINE(readability-inconsistent-declaration-parameter-name)
int utimensat(int at, const char *name, const struct timespec times[2], int flags)
{
    if (stops_in_renewal) {
        (void)raise(SIGSTOP);
        stops_in_renewal = false;
    }
    return (int)syscall(SYS_utimensat, at, name, times, flags);
}

static void stop_in_renewal(void)
{
    for (stops_in_renewal = true; stops_in_renewal;)
        usleep(1000);
}

struct user {
    sqlite3 *db;
    struct registry_lock *lock;
};

static struct user connect_for(int busy_ms)
{
    struct user u;
    assert_int_equal(registry_lock_open(path, &u.db, SQLITE_OPEN_READWRITE | SQLITE_OPEN_CREATE,
                                        "unix-none", ABANDONED_MS, &u.lock),
                     0);
    sqlite3_busy_timeout(u.db, busy_ms);
    return u;
}

static int run(struct user u, const char *sql)
{
    return sqlite3_exec(u.db, sql, NULL, NULL, NULL);
}

static void leave(struct user u)
{
    sqlite3_close(u.db);
    registry_lock_free(u.lock);
}

static int set_up(void **state)
{
    (void)state;
    has_stop_in_renewal = false;
    (void)snprintf(dir, sizeof dir, "/tmp/viaduct-test-XXXXXX");
    assert_non_null(mkdtemp(dir));
    (void)snprintf(path, sizeof path, "%s/registry.db", dir);
    (void)snprintf(folder, sizeof folder, "%s/registry.db.lock", dir);
    const struct user u = connect_for(0);
    const int rc = run(u, "CREATE TABLE t (n UNIQUE)");
    leave(u);
    return rc;
}

/* No lock may be left. */
static int tear_down(void **state)
{
    (void)state;
    return unlink(path) + rmdir(dir);
}

static void a_slow_holder_keeps_the_lock(void **state)
{
    (void)state;
    const struct user holder = connect_for(0);
    const struct user waiter = connect_for(2 * ABANDONED_MS);
    assert_int_equal(run(holder, "BEGIN IMMEDIATE; INSERT INTO t VALUES (1)"), SQLITE_OK);
    assert_int_equal(run(waiter, "SELECT * FROM t"), SQLITE_BUSY);
    assert_int_equal(run(holder, "COMMIT"), SQLITE_OK);
    assert_int_equal(run(waiter, "INSERT INTO t VALUES (1)"), SQLITE_CONSTRAINT);
    leave(holder);
    leave(waiter);
}

/* It gets the signal in the middle of a change. Its exit code is the result of the commit. */
static pid_t start_holder(int signo, const char *change)
{
    int status;
    const pid_t pid = fork();
    if (pid == 0) {
        const struct user u = connect_for(0);
        if (run(u, change) == SQLITE_OK)
            has_stop_in_renewal ? stop_in_renewal() : (void)raise(signo);
        const int rc = run(u, "COMMIT");
        leave(u);
        _exit(rc);
    }
    assert_int_equal(waitpid(pid, &status, WUNTRACED), pid);
    assert_int_equal(access(folder, F_OK), 0);
    return pid;
}

static void a_killed_holder_loses_the_lock(void **state)
{
    (void)state;
    start_holder(SIGKILL, "BEGIN IMMEDIATE; INSERT INTO t VALUES (1)");
    const struct user next = connect_for(LONG_MS);
    assert_int_equal(run(next, "INSERT INTO t VALUES (1)"), SQLITE_OK);
    leave(next);
}

static void wake_up_too_late(const char *change)
{
    int status;
    const pid_t pid = start_holder(SIGSTOP, change);
    const struct user next = connect_for(LONG_MS);
    const int rc = run(next, "INSERT INTO t VALUES (2); BEGIN IMMEDIATE");
    kill(pid, SIGCONT);
    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_int_equal(rc, SQLITE_OK);
    assert_int_equal(WEXITSTATUS(status), SQLITE_IOERR);
    assert_int_equal(access(folder, F_OK), 0);
    assert_int_equal(run(next, "INSERT INTO t VALUES (1); COMMIT"), SQLITE_OK);
    leave(next);
}

static void a_holder_that_wakes_up_too_late_does_not_commit(void **state)
{
    (void)state;
    wake_up_too_late("BEGIN IMMEDIATE; INSERT INTO t VALUES (1)");
}

static void nor_does_one_that_had_its_last_lock(void **state)
{
    (void)state;
    wake_up_too_late("BEGIN EXCLUSIVE; INSERT INTO t VALUES (1)");
}

static void nor_does_one_that_stalled_while_it_renewed_the_lock(void **state)
{
    (void)state;
    has_stop_in_renewal = true;
    wake_up_too_late("BEGIN IMMEDIATE; INSERT INTO t VALUES (1)");
}

static void a_late_holder_leaves_the_journal_of_the_next_one_alone(void **state)
{
    (void)state;
    int status;
    const pid_t pid = start_holder(SIGSTOP, "BEGIN IMMEDIATE; INSERT INTO t VALUES (1)");
    const struct user next = connect_for(LONG_MS);
    const int rc = run(next, "BEGIN IMMEDIATE; INSERT INTO t VALUES (2)");
    kill(pid, SIGCONT);
    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_int_equal(rc, SQLITE_OK);
    assert_int_equal(WEXITSTATUS(status), SQLITE_IOERR);
    assert_int_equal(run(next, "INSERT INTO t VALUES (1); COMMIT"), SQLITE_OK);
    leave(next);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(a_late_holder_leaves_the_journal_of_the_next_one_alone,
                                        set_up, tear_down),
        cmocka_unit_test_setup_teardown(a_slow_holder_keeps_the_lock, set_up, tear_down),
        cmocka_unit_test_setup_teardown(a_killed_holder_loses_the_lock, set_up, tear_down),
        cmocka_unit_test_setup_teardown(nor_does_one_that_had_its_last_lock, set_up, tear_down),
        cmocka_unit_test_setup_teardown(a_holder_that_wakes_up_too_late_does_not_commit, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(nor_does_one_that_stalled_while_it_renewed_the_lock, set_up,
                                        tear_down)};
    return cmocka_run_group_tests_name("registry_lock", tests, NULL, NULL);
}
