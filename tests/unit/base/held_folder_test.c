/* A process stalls before each of its calls in turn, and a rival takes the lock meanwhile. */
#include <errno.h>
#include <fcntl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "lib/base/files/folder_lock.h"
#include "lib/base/files/held_folder.h"
#include "tests/unit/unit.h"

#define ATTEMPTS 8

static char dir[64], folder[100];
static struct held_folder rival;
static int calls_until_stall;

/* Without patience, so it removes any holder. */
static bool take(struct held_folder *h, int attempts)
{
    int error = EEXIST;
    while (error == EEXIST && attempts--)
        error = held_folder_try(h, folder, 0, 0);
    assert_true(error == 0 || error == EEXIST);
    return !error;
}

static void count_call(void)
{
    if (calls_until_stall && !--calls_until_stall)
        assert_true(take(&rival, ATTEMPTS));
}

// NOLINTBEGIN(readability-inconsistent-declaration-parameter-name)
int mkdir(const char *path, mode_t mode)
{
    count_call();
    return (int)syscall(SYS_mkdirat, AT_FDCWD, path, mode);
}

int rmdir(const char *path)
{
    count_call();
    return (int)syscall(SYS_unlinkat, AT_FDCWD, path, AT_REMOVEDIR);
}

int remove(const char *path)
{
    return rmdir(path);
}

int utimensat(int at, const char *path, const struct timespec times[2], int flags)
{
    count_call();
    return (int)syscall(SYS_utimensat, at, path, times, flags);
}
// NOLINTEND(readability-inconsistent-declaration-parameter-name)

static int set_up(void **state)
{
    (void)state;
    (void)snprintf(dir, sizeof dir, "/tmp/viaduct-test-XXXXXX");
    assert_non_null(mkdtemp(dir));
    (void)snprintf(folder, sizeof folder, "%s/lock", dir);
    return 0;
}

/* No lock may be left. */
static int tear_down(void **state)
{
    (void)state;
    return rmdir(dir);
}

/* Returns the number of calls at which it has let `work` stall. */
static int stall_at_each_call(void (*work)(struct held_folder *), bool after_a_death)
{
    for (int call = 1;; call++) {
        struct held_folder late = {0}, dead = {0};
        if (after_a_death) {
            assert_true(take(&dead, 1));
            assert_false(take(&late, 1));
        }
        calls_until_stall = call;
        work(&late);
        if (calls_until_stall) {
            calls_until_stall = 0;
            held_folder_release(&late);
            return call - 1;
        }
        assert_false(held_folder_renew(&late));
        held_folder_release(&late);
        held_folder_release(&dead);
        assert_true(held_folder_renew(&rival));
        held_folder_release(&rival);
    }
}

static void try_once(struct held_folder *h)
{
    (void)take(h, 1);
}

static void hold(struct held_folder *h)
{
    if (take(h, 1)) {
        (void)held_folder_renew(h);
        held_folder_release(h);
    }
}

static void a_late_holder_leaves_the_next_one_alone(void **state)
{
    (void)state;
    assert_int_equal(stall_at_each_call(hold, false), 5);
}

static void a_late_taker_does_not_share_the_lock(void **state)
{
    (void)state;
    assert_int_equal(stall_at_each_call(try_once, false), 2);
}

static void a_late_waiter_removes_only_the_dead_holder(void **state)
{
    (void)state;
    assert_int_equal(stall_at_each_call(try_once, true), 3);
}

static void each_writer_of_the_folder_above_may_remove_a_dead_holder(void **state)
{
    (void)state;
    static const mode_t modes[] = {0700, 0770};
    const mode_t was = umask(077);
    for (unsigned i = 0; i < 2; i++) {
        struct stat st;
        assert_int_equal(chmod(dir, modes[i]), 0);
        assert_true(take(&rival, 1));
        assert_int_equal(stat(folder, &st), 0);
        assert_int_equal(st.st_mode & 0777, modes[i]);
        held_folder_release(&rival);
    }
    umask(was);
}

static void the_holder_of_a_folder_lock_learns_of_its_loss(void **state)
{
    (void)state;
    struct err err = ERR_INIT;
    struct folder_lock lock = {.fd = -1, .file = dir, .folder = folder, .written = dir};
    assert_int_equal(folder_lock_take(&lock, &err), 0);
    assert_int_equal(folder_lock_check(&lock, &err), 0);
    assert_true(take(&rival, ATTEMPTS));
    assert_int_equal(folder_lock_check(&lock, &err), ERR_TEMPORARY);
    assert_false(folder_lock_release(&lock));
    assert_true(held_folder_renew(&rival));
    held_folder_release(&rival);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(a_late_holder_leaves_the_next_one_alone), TEST(a_late_taker_does_not_share_the_lock),
        TEST(a_late_waiter_removes_only_the_dead_holder),
        TEST(each_writer_of_the_folder_above_may_remove_a_dead_holder),
        TEST(the_holder_of_a_folder_lock_learns_of_its_loss)};
    return cmocka_run_group_tests_name("held_folder", tests, NULL, NULL);
}
