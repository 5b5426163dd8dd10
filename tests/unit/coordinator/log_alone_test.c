/* The decision log on a file system without POSIX locks: order, what a reader leaves alone, and an
 * old leader that wakes up. */
#include "tests/unit/unit.h"

#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "coordinator/log/log.h"

/* In place of libc's, also for SQLite: a lock fails as on NFS without lockd. */
static int without_locks(int fd, int cmd, void *arg)
{
    if (cmd == F_SETLK || cmd == F_SETLKW || cmd == F_GETLK) {
        errno = ENOLCK;
        return -1;
    }
    return (int)syscall(SYS_fcntl, fd, cmd, arg);
}

#define PASS_ON(name)                       \
    int name(int fd, int cmd, ...);         \
    int name(int fd, int cmd, ...)          \
    {                                       \
        va_list ap;                         \
        va_start(ap, cmd);                  \
        void *arg = va_arg(ap, void *);     \
        va_end(ap);                         \
        return without_locks(fd, cmd, arg); \
    }
#undef fcntl
#undef fcntl64
PASS_ON(fcntl)
PASS_ON(fcntl64)

static const struct decision_log_ops *const ops = &decision_log_sqlite;
static char dir[64], path[128];

static int set_up(void **state)
{
    (void)state;
    snprintf(dir, sizeof dir, "/tmp/viaduct-log-XXXXXX");
    if (!mkdtemp(dir))
        return -1;
    snprintf(path, sizeof path, "%s/log.db", dir);
    return 0;
}

static int tear_down(void **state)
{
    (void)state;
    char command[100];
    snprintf(command, sizeof command, "rm -rf %s", dir);
    return system(command);
}

static int append(struct decision_log *l, uint64_t round, struct err *e)
{
    struct log_entry commit = {.kind = LOG_COMMIT};
    uint64_t at;
    commit.u.record =
        (struct record){.round = round, .generation = 1, .view = 2, .count = 256, .cover_count = 1};
    commit.u.record.cover[0] = (struct name){{0, 8}, 0};
    return ops->append(l, &commit, NULL, 0, false, &at, e);
}

static int count(void *arg, const struct log_entry *entry, const void *blob, size_t blob_size,
                 struct err *err)
{
    (void)blob, (void)blob_size, (void)err;
    assert_int_equal(entry->u.record.round, *(unsigned *)arg);
    ++*(unsigned *)arg;
    return 0;
}

static unsigned entries_of(struct decision_log *l)
{
    struct err e = ERR_INIT;
    unsigned n = 0;
    assert_ok(ops->replay(l, count, &n, &e));
    return n;
}

static void test_an_old_leader_writes_no_more(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct decision_log *old, *new, *reader;
    uint64_t first, second;
    assert_ok(ops->open(path, &old, &e));
    assert_ok(ops->take_over(old, &first, &e));
    for (uint64_t i = 0; i < 5; i++)
        assert_ok(append(old, i, &e));
    assert_ok(ops->open(path, &reader, &e)); /* while it is led */
    assert_int_equal(entries_of(reader), 5);
    ops->close(reader);
    assert_ok(append(old, 5, &e));
    assert_ok(ops->open(path, &new, &e));
    assert_ok(append(old, 6, &e)); /* told to others: the new leader must have it */
    assert_ok(ops->take_over(new, &second, &e));
    assert_true(second > first);
    assert_int_equal(entries_of(new), 7);
    assert_ok(append(new, 7, &e));
    assert_int_equal(append(old, 7, &e), ERR_CONFLICT);
    assert_non_null(strstr(e.text, "newer coordinator"));
    assert_ok(append(new, 8, &e));
    ops->close(old); /* removes nothing of the new leader's */
    assert_ok(append(new, 9, &e));
    ops->close(new);
    assert_ok(ops->open(path, &reader, &e));
    assert_int_equal(entries_of(reader), 10);
    ops->close(reader);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(test_an_old_leader_writes_no_more, set_up, tear_down)};
    return cmocka_run_group_tests_name("log without locks", tests, NULL, NULL);
}
