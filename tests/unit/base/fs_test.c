/* Reading a whole file whose size or identity changes meanwhile, and removing a tree. */
#include "lib/base/files/trees.h"
#include "tests/unit/unit.h"

#include <errno.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/files/fresh.h"

#define BYTES_MAX 20000

/* A file of `size` bytes, of which a cache tells another size. */
struct file {
    size_t size;
    int64_t told_size;
    unsigned stale_reads, open_count;
};

static int open_file(void *state, const char *path, int flags, int mode)
{
    (void)path, (void)flags, (void)mode;
    return (int)++((struct file *)state)->open_count;
}

static int close_file(void *state, int fd)
{
    (void)fd;
    ((struct file *)state)->open_count--;
    return 0;
}

static int64_t size_of(void *state, const char *path)
{
    (void)path;
    return ((struct file *)state)->told_size;
}

static ssize_t read_file(void *state, int fd, void *out, size_t n, off_t at)
{
    struct file *f = state;
    (void)fd;
    if (at > 0 && f->stale_reads > 0) {
        f->stale_reads--;
        return -ESTALE;
    }
    n = MIN(n, f->size - (size_t)at);
    memset(out, 'x', n);
    return (ssize_t)n;
}

static int read_whole(struct file f)
{
    const struct fs fs = {
        .state = &f, .open = open_file, .close = close_file, .size = size_of, .pread = read_file};
    void *bytes = NULL;
    size_t size = 0;
    int rc = fs_read_file(&fs, "file", BYTES_MAX, &bytes, &size, &(struct err)ERR_INIT);
    assert_int_equal(f.open_count, 0);
    if (rc == 0) {
        assert_int_equal(size, f.size);
        assert_int_equal(strlen(bytes), f.size);
    }
    free(bytes);
    return rc;
}

static void test_an_old_size_cuts_nothing_off(void **state)
{
    static const size_t sizes[] = {0, 1, 4095, 4096, 4097, 8192, BYTES_MAX};
    (void)state;
    for (unsigned i = 0; i < ARRAY_LEN(sizes); i++) {
        for (unsigned told = 0; told < ARRAY_LEN(sizes); told++)
            assert_int_equal(
                read_whole((struct file){.size = sizes[i], .told_size = (int64_t)sizes[told]}), 0);
        assert_int_equal(read_whole((struct file){.size = sizes[i], .told_size = -ENOENT}), 0);
    }
}

static void test_the_limit_holds_whatever_size_is_told(void **state)
{
    (void)state;
    assert_int_equal(read_whole((struct file){.size = BYTES_MAX + 1}), ERR_CORRUPT);
    assert_int_equal(read_whole((struct file){.size = SIZE_MAX}), ERR_CORRUPT);
    assert_int_equal(read_whole((struct file){.size = INT64_MAX, .told_size = INT64_MAX}),
                     ERR_CORRUPT);
}

static void test_a_stale_file_is_read_again(void **state)
{
    (void)state;
    assert_int_equal(read_whole((struct file){.size = 9, .stale_reads = FRESH_ATTEMPTS - 1}), 0);
    assert_true(read_whole((struct file){.size = 9, .stale_reads = FRESH_ATTEMPTS}) < 0);
}

static void test_a_removal_follows_no_link(void **state)
{
    char top[] = "/tmp/viaduct-trees-XXXXXX";
    (void)state;
    assert_non_null(mkdtemp(top));
    assert_int_equal(chdir(top), 0);
    static const char *const folders[] = {"kept", "kept/a", "tree", "tree/a", "tree/a/spared"};
    for (unsigned i = 0; i < ARRAY_LEN(folders); i++)
        assert_int_equal(mkdir(folders[i], S_IRWXU), 0);
    assert_int_equal(mkdir("tree/closed", 0), 0); /* as an overlay leaves one */
    assert_int_equal(symlink("../kept", "tree/link"), 0);
    assert_int_equal(symlink("kept", "link"), 0);

    assert_int_equal(tree_remove_checked("tree", "tree/a/spared", NULL), 0);
    assert_true(access("tree/a/spared", F_OK) == 0 && access("tree/link", F_OK) < 0);
    assert_int_equal(mkdir("tree/closed", 0), 0);
    assert_int_equal(symlink("../kept", "tree/link"), 0);
    tree_remove("tree");
    tree_remove("link/");
    tree_remove("");
    assert_true(access("tree", F_OK) < 0 && access("link", F_OK) < 0);
    assert_int_equal(access("kept/a", F_OK), 0);
    assert_int_equal(tree_remove_checked("tree", NULL, NULL), 0);

    assert_int_equal(chdir("/"), 0);
    tree_remove(top);
    assert_true(access(top, F_OK) < 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(test_an_old_size_cuts_nothing_off),
                                       cmocka_unit_test(test_the_limit_holds_whatever_size_is_told),
                                       cmocka_unit_test(test_a_stale_file_is_read_again),
                                       cmocka_unit_test(test_a_removal_follows_no_link)};
    return cmocka_run_group_tests_name("whole files", tests, NULL, NULL);
}
