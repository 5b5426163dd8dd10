/* How the coordinator keeps the output of a joined site. */
#include <dirent.h>
#include <sys/stat.h>

#include "coordinator/output_store.h"
#include "tests/unit/unit.h"

#define TIME "2027-01-04T12:00:10.000Z"

static char dir[] = "/tmp/viaduct-test-XXXXXX";
static struct output_rank rank = {dir, "far-1", 3, 1000};
static struct err e;

/* Returns the bytes of all segments. */
static uint64_t visit_files(bool removes)
{
    struct stat st;
    uint64_t bytes = 0;
    DIR *d = opendir(dir);
    for (const struct dirent *f; d && (f = readdir(d));) {
        if (output_segment_parse(f->d_name, &(struct output_segment){0}) &&
            fstatat(dirfd(d), f->d_name, &st, 0) == 0)
            bytes += (uint64_t)st.st_size;
        if (removes)
            unlinkat(dirfd(d), f->d_name, 0);
    }
    if (d)
        closedir(d);
    return bytes;
}

static int clear(void **state)
{
    (void)state;
    visit_files(true);
    return 0;
}

static uint64_t ask(uint64_t stream, uint64_t floor)
{
    struct printed_place place;
    assert_ok(output_store_ask(&rank, &(struct msg_printed){.stream = stream, .from = floor},
                               &place, &e));
    return place.end;
}

static int store(uint64_t from, uint64_t end, const char *text)
{
    uint8_t batch[OUTPUT_BATCH_BYTES];
    struct writer w = writer_over(batch, sizeof batch);
    assert_true(output_line_put(&w, 2000, text));
    return output_store_lines(&rank,
                              &(struct msg_printed){.stream = 7, .from = from, .place = {end}},
                              (struct bytes){batch, w.pos}, output_time_parse(TIME) + 2000, &e);
}

static void segment_path(unsigned number, char out[100])
{
    (void)snprintf(out, 100, OUTPUT_SEGMENT_FILE, dir, rank.site, rank.rank, number);
}

static void assert_first_segment(const char *want)
{
    char path[100];
    void *text = NULL;
    size_t size = 0;
    segment_path(0, path);
    assert_ok(fs_read_file(&fs_real, path, 1000, &text, &size, &e));
    assert_string_equal(text, want);
    free(text);
}

static void a_stream_continues_and_a_gap_is_named(void **state)
{
    (void)state;
    assert_int_equal(ask(7, 100), 100);
    assert_ok(store(100, 110, "one\nline \033[2J"));
    assert_int_equal(ask(7, 100), 110);
    assert_ok(store(150, 160, "two"));
    assert_first_segment(TIME " one?line ?[2J\n" TIME " [40 bytes of output are left out here; "
                              "`viaduct logs` at the site has them]\n" TIME " two\n");
    assert_int_equal(ask(7, 500), 500); /* the site has kept the bytes between */
    assert_int_equal(ask(8, 0), 0);     /* another machine */
}

static void lines_that_the_disk_refuses_count_as_a_gap(void **state)
{
    (void)state;
    char path[100];
    segment_path(0, path);
    assert_int_equal(ask(7, 0), 0);
    assert_int_equal(symlink("/dev/full", path), 0);
    assert_true(store(0, 4, "one") < 0);
    assert_int_equal(unlink(path), 0);
    assert_ok(store(4, 8, "two"));
    assert_first_segment(TIME " [4 bytes of output are left out here; `viaduct logs` at the site "
                              "has them]\n" TIME " two\n");
}

static void two_segments_stay_also_after_a_power_cut(void **state)
{
    (void)state;
    char place[100];
    unsigned newest = 0;
    (void)snprintf(place, sizeof place, "%s/joined-far-1-3.place", dir);
    for (uint64_t i = 0; i < 200; i++) {
        if (i == 100)
            assert_int_equal(truncate(place, 0), 0);
        assert_ok(store(i, i + 1, "with its time: 50 bytes."));
        assert_in_range(visit_files(false), MIN(50 * (i + 1), 1050), 2000);
    }
    assert_true(output_segment_newest(dir, rank.site, rank.rank, &newest));
    assert_int_equal(newest, 9);
    for (unsigned ranks = 1; ranks <= RANKS_LIMIT; ranks++)
        assert_in_range(2 * output_segment_bytes(ranks) * ranks, 16 << 20, 256 << 20);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_teardown(a_stream_continues_and_a_gap_is_named, clear),
        cmocka_unit_test_teardown(lines_that_the_disk_refuses_count_as_a_gap, clear),
        cmocka_unit_test_teardown(two_segments_stay_also_after_a_power_cut, clear),
    };
    CHECK(mkdtemp(dir) != NULL);
    const int failed = cmocka_run_group_tests(tests, NULL, NULL);
    rmdir(dir);
    return failed;
}
