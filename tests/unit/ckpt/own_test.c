/* Checkpoints of own-loop runs: their files are synced and copied, and the format stays. */
#include <errno.h>
#include <ftw.h>
#include <limits.h>

#include "lib/base/base.h"
#include "ckpt/ckpt.h"
#include "tests/unit/unit.h"

#define GOLDEN "tests/fixtures/manifest-v2.json"

static char root[64];

static int set_up(void **state)
{
    (void)state;
    snprintf(root, sizeof root, "/tmp/viaduct-own-XXXXXX");
    return mkdtemp(root) ? 0 : -1;
}

static int remove_one(const char *path, const struct stat *st, int kind, struct FTW *at)
{
    (void)st, (void)kind, (void)at;
    return remove(path);
}

static int tear_down(void **state)
{
    (void)state;
    return nftw(root, remove_one, 8, FTW_DEPTH | FTW_PHYS);
}

/* Tensor 0 is of fp32, and tensor 3 of int64. */
static int count_up(void *arg, uint32_t tensor, uint64_t first, uint64_t count, void *out)
{
    (void)arg;
    for (uint64_t i = 0; i < count; i++)
        if (tensor == 0)
            ((float *)out)[i] = (float)(first + i);
        else
            ((int64_t *)out)[i] = INT64_MAX - (int64_t)(first + i);
    return 0;
}

static uint64_t sequence = 12;

static int write_own(const struct fs *fs, const char *site, const char *state, char dir[128])
{
    static const struct tensor_desc tensor[] = {
        {.name = "weight", .kind = TENSOR_PARAMETER, .dim_count = 2, .dims = {7, 10000}},
        {.name = "none", .kind = TENSOR_STATE, .dim_count = 2, .dims = {0, 3}},
        {.name = "tied", .kind = TENSOR_PARAMETER, .alias = 1, .dim_count = 2, .dims = {7, 10000}},
        {.name = "n", .kind = TENSOR_STATE, .type = TENSOR_INT64, .dim_count = 1, .dims = {9000}}};
    static const char *const file[] = {"state.bin"};
    struct ckpt_own own = {.meta = {.step = 5,
                                    .generation = 1,
                                    .samples_per_pass = 1,
                                    .sequence = sequence,
                                    .script_json = "{\"label\": {}}"},
                           .tensor = tensor,
                           .tensor_count = ARRAY_LEN(tensor),
                           .file = file,
                           .file_count = 1,
                           .read = count_up};
    struct err e = ERR_INIT;
    char path[160];
    snprintf(dir, 128, "%s/%s", root, site);
    snprintf(path, sizeof path, "%s/state.bin", dir);
    assert_ok(fs_mkdirs(&fs_real, dir, &e));
    assert_ok(fs_write_file(&fs_real, path, state, strlen(state), &e));
    return ckpt_own_write(fs, dir, &own, &e);
}

static void check_whole(const char *dir)
{
    static int64_t got[1000];
    struct err e = ERR_INIT;
    struct ckpt_manifest m;
    struct ckpt_reader *r;
    assert_ok(ckpt_open(&fs_real, dir, &m, &e));
    assert_int_equal(m.file_count, 1);
    assert_ok(ckpt_verify(&fs_real, dir, &m, &e));
    assert_ok(ckpt_verify_model(&fs_real, dir, &m, &e));
    assert_ok(ckpt_reader_open(dir, &m, &r, &e));
    assert_ok(ckpt_reader_own(r, 2, 8000, 1000, got, &e)); /* from two blocks */
    for (int64_t i = 0; i < 1000; i++)
        assert_true(got[i] == INT64_MAX - 8000 - i);
    assert_int_equal(ckpt_reader_own(r, 2, 1, UINT64_MAX, got, &e), ERR_USAGE);
    ckpt_reader_close(r);
    ckpt_manifest_fini(&m);
}

static void test_a_copy_has_the_files_and_harms_no_other_checkpoint(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    char a[128], b[128], copy[128], path[160];
    assert_ok(write_own(&fs_real, "a", "of a", a));
    assert_ok(write_own(&fs_real, "b", "of b", b));
    snprintf(copy, sizeof copy, "%s/copy", root);
    assert_ok(ckpt_copy(&fs_real, a, copy, &e));
    check_whole(copy);
    assert_int_equal(ckpt_copy(&fs_real, a, b, &e), ERR_CONFLICT);
    check_whole(b);
    snprintf(path, sizeof path, "%s/state.bin", a);
    assert_ok(fs_write_file(&fs_real, path, "of x", 4, &e));
    snprintf(copy, sizeof copy, "%s/damaged", root);
    assert_int_equal(ckpt_copy(&fs_real, a, copy, &e), ERR_CORRUPT);
    assert_non_null(strstr(e.text, "state.bin"));
}

/* Takes at most so many pieces of the checkpoint of step 5 at `site` into ROOT/hub. The caller
 * closes it. NULL: it is not the last one. */
static struct ckpt_incoming *fetch(const char *site, unsigned pieces)
{
    static char data[50000];
    struct err e = ERR_INIT;
    struct ckpt_incoming *in = NULL;
    struct ckpt_file file;
    char from[128], hub[128];
    size_t size = sizeof data;
    uint64_t at = 0;
    snprintf(from, sizeof from, "%s/%s", root, site);
    snprintf(hub, sizeof hub, "%s/hub", root);
    assert_ok(ckpt_read_piece(from, 5, CKPT_MANIFEST_NAME, 0, data, &size, &e));
    const struct ckpt_wanted last = {"", 1, 5, 0}, too_large = {"", 1, 5, UINT64_MAX - 1},
                             others[] = {{"", 1, 6, 0}, {"", 2, 5, 0}, {"another", 1, 5, 0}};
    for (unsigned i = 0; i < ARRAY_LEN(others); i++)
        assert_int_equal(ckpt_incoming_open(hub, &others[i], data, size, &in, &e), ERR_CORRUPT);
    assert_int_equal(ckpt_incoming_open(hub, &last, data, size / 2, &in, &e), ERR_CORRUPT);
    if (ckpt_incoming_open(hub, &too_large, data, size, &in, &e) == ERR_CORRUPT)
        return NULL;
    assert_non_null(strstr(e.text, "B are free"));
    assert_ok(ckpt_incoming_open(hub, &last, data, size, &in, &e));
    for (uint32_t i = 0; ckpt_incoming_file(in, i, &file, &at); i++)
        for (; at < file.size_bytes && pieces > 0; at += size, pieces--) {
            size = sizeof data;
            assert_ok(ckpt_read_piece(from, 5, file.name, at, data, &size, &e));
            assert_ok(ckpt_incoming_write(in, file.name, at, data, size, &e));
        }
    return in;
}

static void expect_published(struct ckpt_incoming *in, int code)
{
    struct err e = ERR_INIT;
    assert_int_equal(ckpt_incoming_publish(in, &e), code);
    ckpt_incoming_close(in);
}

static void test_a_checkpoint_comes_in_pieces_and_counts_only_when_whole(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct ckpt_file file;
    char a[128], b[128], at_hub[128], path[160];
    uint64_t have_bytes = 0;
    size_t size = sizeof path;
    assert_ok(write_own(&fs_real, "c/step-00000005", "of c", a));
    assert_null(fetch("c", 0));
    sequence++;
    assert_ok(write_own(&fs_real, "a/step-00000005", "of a", a));
    assert_ok(write_own(&fs_real, "b/step-00000005", "of b", b));
    sequence--;
    snprintf(at_hub, sizeof at_hub, "%s/hub/step-00000005", root);
    assert_int_equal(ckpt_read_piece(root, 5, "../a", 0, path, &size, &e), ERR_USAGE);

    ckpt_incoming_close(fetch("a", 2));
    struct ckpt_incoming *in = fetch("a", 0);
    assert_true(ckpt_incoming_file(in, 0, &file, &have_bytes) && have_bytes == 100000);
    ckpt_incoming_close(in);
    expect_published(fetch("a", UINT_MAX), 0);
    check_whole(at_hub);

    snprintf(path, sizeof path, "%s/state.bin", b);
    assert_ok(fs_write_file(&fs_real, path, "of x", 4, &e));
    expect_published(fetch("b", UINT_MAX), ERR_CORRUPT);
    check_whole(at_hub);
    assert_ok(fs_write_file(&fs_real, path, "of b", 4, &e));
    expect_published(fetch("b", UINT_MAX), 0);
    check_whole(at_hub);
    snprintf(a, sizeof a, "%s/hub", root);
    assert_ok(ckpt_read_piece(a, 5, "state.bin", 3, path, &size, &e));
    assert_true(size == 1 && path[0] == 'b');
}

static int state_fd = -1;

static int noting_open(void *s, const char *path, int flags, int mode)
{
    int fd = fs_real.open(s, path, flags, mode);
    state_fd = strstr(path, "state.bin") ? fd : -1;
    return fd;
}

static int failing_fsync(void *s, int fd)
{
    return fd == state_fd ? -EIO : fs_real.fsync(s, fd);
}

static void test_a_file_that_cannot_be_synced_publishes_nothing(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct ckpt_manifest m;
    struct fs fs = fs_real;
    char dir[128];
    fs.open = noting_open;
    fs.fsync = failing_fsync;
    assert_int_equal(write_own(&fs, "a", "of a", dir), ERR_IO);
    assert_int_equal(ckpt_open(&fs_real, dir, &m, &e), ERR_NOT_FOUND);
}

/* Changed bytes mean a new version, never a new fixture. */
static void test_golden_manifest_version_2(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct ckpt_manifest m;
    char dir[128], *got;
    void *want;
    size_t size;
    assert_ok(write_own(&fs_real, "a", "of a", dir));
    assert_ok(ckpt_open(&fs_real, dir, &m, &e));
    m.part[0] = (struct ckpt_part){0}; /* depends on the version of HDF5 */
    assert_ok(ckpt_manifest_encode(&m, &got, &size, &e));
    if (getenv("VIADUCT_WRITE_GOLDEN"))
        assert_ok(fs_write_file(&fs_real, GOLDEN, got, size, &e));
    assert_ok(fs_read_file(&fs_real, GOLDEN, 1 << 16, &want, &size, &e));
    assert_string_equal(got, want);
    ckpt_manifest_fini(&m);
    free(got);
    free(want);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(
            test_a_checkpoint_comes_in_pieces_and_counts_only_when_whole, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_a_copy_has_the_files_and_harms_no_other_checkpoint,
                                        set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_a_file_that_cannot_be_synced_publishes_nothing, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(test_golden_manifest_version_2, set_up, tear_down)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
