/* Last words of scripts, and how their ends are kept. */
#include <errno.h>
#include <fcntl.h>
#include <sys/file.h>
#include <sys/syscall.h>
#include <sys/vfs.h>
#include <unistd.h>

#include "run/agent/scripts.h"
#include "tests/unit/unit.h"

static const struct {
    const char *printed, *last;
} cases[] = {
    {"step 1\nTraceback (most recent call last):\n  File \"t.py\", line 1, in <module>\n    import "
     "x\n"
     "ModuleNotFoundError: No module named 'x'\n",
     "ModuleNotFoundError: No module named 'x'"},
    /* what is said after the error does not hide it */
    {"Traceback (most recent call last):\n  File \"t.py\", line 1\nValueError: bad\nwarning: "
     "leaked "
     "semaphores\n",
     "ValueError: bad"},
    /* the last of a chain */
    {"Traceback (most recent call last):\n  File \"t.py\", line 1\nKeyError: 'a'\n\nDuring "
     "handling of "
     "the above exception, another exception occurred:\n\nTraceback (most recent call last):\n  "
     "File "
     "\"t.py\", line 2\nRuntimeError: no a\n",
     "RuntimeError: no a"},
    {"  File \"t.py\", line 1\n    a b\n      ^\nSyntaxError: invalid syntax\n",
     "SyntaxError: invalid syntax"},
    {"usage: t.py [-h]\nt.py: error: unrecognized arguments: --dpth 4\n\n",
     "t.py: error: unrecognized arguments: --dpth 4"},
    {"no data\n------------\nPrimary job  ended\n------------\n------------\nmpirun saw it\n"
     "  Exit code: 1\n------------\n",
     "no data"},
    {"", ""},
};

/* In place of libc's, as on SMB: a flock makes writes through other descriptors fail. */
int statfs(const char *path, struct statfs *out)
{
    const int rc = (int)syscall(SYS_statfs, path, out);
    out->f_type = 0xfe534d42;
    return rc;
}

ssize_t write(int fd, const void *bytes, size_t size)
{
    if (fd > STDERR_FILENO && (fcntl(fd, F_GETFL) & O_APPEND) && flock(fd, LOCK_SH | LOCK_NB) < 0) {
        errno = EACCES;
        return -1;
    }
    return syscall(SYS_write, fd, bytes, size);
}

static void test_last_words(void **state)
{
    (void)state;
    static const char before[] =
        "Traceback (most recent call last):\nOldError: of the launch before\n";
    char path[] = "/tmp/viaduct-test-XXXXXX", got[300];
    int fd = mkstemp(path);
    assert_true(fd >= 0);
    for (unsigned i = 0; i < ARRAY_LEN(cases); i++) {
        assert_int_equal(ftruncate(fd, 0), 0);
        assert_int_equal(pwrite(fd, before, sizeof before - 1, 0), sizeof before - 1);
        size_t n = strlen(cases[i].printed);
        assert_int_equal(pwrite(fd, cases[i].printed, n, sizeof before - 1), n);
        script_last_words(path, sizeof before - 1, got, sizeof got);
        assert_string_equal(got, cases[i].last);
    }
    close(fd);
    unlink(path);
}

static void test_ends_are_read_as_they_were_written(void **state)
{
    (void)state;
    struct script_end told[] = {{.site = "onprem-2", .rank = 3, .code = 1, .from = 10, .to = 99},
                                {.site = "b", .signo = 11, .code = -1, .when = SCRIPT_AFTER},
                                {.site = "b", .rank = 63, .when = SCRIPT_LATE, .to = 1ull << 40}},
                      got;
    struct err e = ERR_INIT;
    char dir[] = "/tmp/viaduct-test-XXXXXX", path[80];
    assert_non_null(mkdtemp(dir));
    snprintf(path, sizeof path, "%s/state", dir);
    assert_ok(fs_mkdirs(&fs_real, path, &e));
    for (unsigned i = 0; i < ARRAY_LEN(told); i++)
        assert_ok(script_end_add(dir, &told[i], &e));
    snprintf(path, sizeof path, "%s/state/scripts", dir);
    FILE *f = fopen(path, "re");
    assert_non_null(f);
    for (unsigned i = 0; i < ARRAY_LEN(told); i++) {
        assert_true(script_end_read(f, &got));
        assert_string_equal(got.site, told[i].site);
        assert_true(got.rank == told[i].rank && got.code == told[i].code &&
                    got.signo == told[i].signo && got.when == told[i].when &&
                    got.from == told[i].from && got.to == told[i].to);
    }
    assert_false(script_end_read(f, &got));
    fclose(f);
    unlink(path);
    snprintf(path, sizeof path, "%s/state/scripts-lock", dir);
    assert_int_equal(unlink(path), 0);
    snprintf(path, sizeof path, "%s/state", dir);
    rmdir(path);
    rmdir(dir);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_last_words),
        cmocka_unit_test(test_ends_are_read_as_they_were_written),
    };
    return cmocka_run_group_tests_name("scripts", tests, NULL, NULL);
}
