/* What a file system lacks, found by trying: the error names folder, file system, lack and remedy;
 * ways around are no errors. */
#include "tests/unit/unit.h"

#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "lib/base/files/fsprobe.h"

/* In place of libc's: each fails with its code, if it has one. */
static int rename_fails, folder_sync_fails, lock_fails, chmod_fails;

static int answer(int code)
{
    errno = code;
    return -1;
}

int rename(const char *from, const char *to)
{
    return rename_fails ? answer(rename_fails)
                        : (int)syscall(SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0);
}

int fsync(int fd)
{
    struct stat st;
    return folder_sync_fails && fstat(fd, &st) == 0 && S_ISDIR(st.st_mode)
               ? answer(folder_sync_fails)
               : 0;
}

int chmod(const char *path, mode_t mode)
{
    return chmod_fails ? answer(chmod_fails) : fchmodat(AT_FDCWD, path, mode, 0);
}

#undef fcntl
int fcntl(int fd, int command, ...);
int fcntl(int fd, int command, ...)
{
    va_list ap;
    va_start(ap, command);
    void *arg = va_arg(ap, void *);
    va_end(ap);
    return lock_fails && command == F_SETLK ? answer(lock_fails)
                                            : (int)syscall(SYS_fcntl, fd, command, arg);
}
#undef fcntl64
int fcntl64(int fd, int command, ...) __attribute__((alias("fcntl")));

static char dir[64];

static int set_up(void **state)
{
    (void)state;
    rename_fails = folder_sync_fails = lock_fails = chmod_fails = 0;
    snprintf(dir, sizeof dir, "/tmp/viaduct-test-XXXXXX");
    return mkdtemp(dir) ? 0 : -1;
}

/* Nothing may be left in it. */
static int tear_down(void **state)
{
    (void)state;
    return rmdir(dir);
}

static void test_files(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    char type[24];
    assert_ok(fs_probe(dir, &e));
    rename_fails = EPERM;
    assert_int_equal(fs_probe(dir, &e), ERR_IO);
    assert_non_null(strstr(e.text, dir));
    assert_non_null(strstr(e.text, fs_type_name(dir, type)));
    assert_non_null(strstr(e.text, "cannot replace a file that is open"));
    assert_non_null(strstr(e.text, "Choose a folder on another file system"));
    rename_fails = ENOSPC; /* a full disk lacks nothing */
    assert_ok(fs_probe(dir, &e));
    rename_fails = 0;
    assert_int_equal(fs_probe("/proc/self", &e), ERR_NOT_FOUND);
    assert_string_equal(fs_type_name("/proc", type), "type 0x9fa0");
}

/* Whoever needs the room says so; the probe's own file, which was never created, is not missed. */
static void test_no_room_for_another_file(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    if (mount("viaduct-test", dir, "tmpfs", 0, "nr_inodes=1") < 0)
        test_skip("no mounts here");
    int rc = fs_probe(dir, &e);
    assert_int_equal(umount(dir), 0);
    assert_ok(rc);
}

static void test_folders_that_cannot_be_synced(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    static const int lacks[] = {EINVAL, ENOSYS, EOPNOTSUPP};
    for (unsigned i = 0; i < ARRAY_LEN(lacks); i++) {
        folder_sync_fails = lacks[i];
        assert_ok(fs_fsync_dir(&fs_real, dir, &e));
        assert_ok(fs_probe(dir, &e));
    }
    folder_sync_fails = EIO;
    assert_int_equal(fs_fsync_dir(&fs_real, dir, &e), ERR_IO);
}

static void test_databases(void **state)
{
    (void)state;
    char path[100];
    snprintf(path, sizeof path, "%s/log.db", dir);
    assert_true(fs_probe_locks(path) && fs_probe_wal(path));
    lock_fails = ENOLCK;
    assert_false(fs_probe_locks(path) || fs_probe_wal(path));
}

static void test_options_that_keep_locks_local(void **state)
{
    (void)state;
    assert_true(fs_options_keep_locks_local(" rw,vers=3,hard,nolock,proto=tcp,local_lock=all\n"));
    assert_true(fs_options_keep_locks_local(" rw,vers=4.2,local_lock=posix,addr=10.0.0.1\n"));
    assert_true(fs_options_keep_locks_local("rw,localflock"));
    assert_false(fs_options_keep_locks_local(" rw,vers=4.2,local_lock=none,addr=10.0.0.1\n"));
    assert_false(fs_options_keep_locks_local("rw,flock,nolocker,"));
    assert_false(fs_options_keep_locks_local(""));
}

static void test_options_that_keep_old_files(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    assert_true(fs_options_keep_old_files(" rw,vers=4.2,hard,nocto,proto=tcp\n"));
    assert_true(fs_options_keep_old_files(" rw,acregmin=0,acregmax=0,nocto\n"));
    assert_false(fs_options_keep_old_files(" rw,acregmax=0,acdirmax=0,nocto,noac\n"));
    assert_false(fs_options_keep_old_files(" rw,vers=4.2,hard,proto=tcp\n"));
    assert_ok(fs_check_shared(dir, &e));
    assert_ok(fs_check_shared("not/there/yet", &e));
}

static void test_private_folders(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    bool open_to_others = true;
    assert_int_equal(fchmodat(AT_FDCWD, dir, 0755, 0), 0);
    assert_ok(fs_make_private(dir, &open_to_others, &e));
    assert_false(open_to_others);
    assert_int_equal(fchmodat(AT_FDCWD, dir, 0755, 0), 0);
    chmod_fails = EPERM;
    assert_ok(fs_make_private(dir, &open_to_others, &e));
    assert_true(open_to_others);
    chmod_fails = EIO;
    assert_int_equal(fs_make_private(dir, &open_to_others, &e), ERR_IO);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(test_files, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_no_room_for_another_file, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_folders_that_cannot_be_synced, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_databases, set_up, tear_down),
        cmocka_unit_test(test_options_that_keep_locks_local),
        cmocka_unit_test(test_options_that_keep_old_files),
        cmocka_unit_test_setup_teardown(test_private_folders, set_up, tear_down),
    };
    return cmocka_run_group_tests_name("file systems", tests, NULL, NULL);
}
