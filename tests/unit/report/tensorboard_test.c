/* Events files: every record is framed and summed as TFRecord asks; together they hold each step
 * once. */
#include "tests/unit/unit.h"

#include <dirent.h>
#include <math.h>
#include <unistd.h>

#include "lib/report/report.h"

/* The last one, and how many there are: a TensorBoard that watches reads them in the order of their
 * names. */
static unsigned last_file(const char *dir, char path[400])
{
    struct dirent **list;
    unsigned files = 0;
    int n = scandir(dir, &list, NULL, alphasort);
    for (int i = 0; i < n; i++) {
        if (list[i]->d_name[0] != '.') {
            files++;
            snprintf(path, 400, "%s/%.255s", dir, list[i]->d_name);
        }
        free(list[i]);
    }
    free(list);
    return files;
}

static void remove_files(const char *dir)
{
    char path[400];
    while (last_file(dir, path))
        assert_int_equal(unlink(path), 0);
    assert_int_equal(rmdir(dir), 0);
}

struct read {
    unsigned records, steps, starts;
    uint64_t last_step;
    float loss;
};

static void read_event(const uint8_t *data, size_t size, struct read *out)
{
    struct pb_reader r = pb_over(data, size), inner, value;
    struct pb_field f, g, v;
    while (pb_next(&r, &f)) {
        if (f.number == 2)
            out->last_step = f.value;
        out->starts += f.number == 7;
        out->steps += f.number == 5;
        inner = f.number == 5 ? pb_over(f.bytes, f.size) : pb_over(NULL, 0);
        while (pb_next(&inner, &g)) {
            bool loss = false;
            value = pb_over(g.bytes, g.size);
            while (pb_next(&value, &v)) {
                loss = loss ||
                       (v.number == 1 && v.size == 10 && memcmp(v.bytes, "train/loss", 10) == 0);
                uint32_t bits = (uint32_t)v.value;
                if (v.number == 2 && loss)
                    memcpy(&out->loss, &bits, sizeof bits);
            }
            assert_false(value.bad);
        }
        assert_false(inner.bad);
    }
    assert_false(r.bad);
}

static struct read read_all(const char *path)
{
    struct err e = ERR_INIT;
    struct read out = {0};
    void *bytes;
    size_t n;
    assert_ok(fs_read_file(&fs_real, path, 1 << 20, &bytes, &n, &e));
    struct reader r = reader_over(bytes, n);
    while (reader_left(&r)) {
        const uint8_t *at = r.data + r.pos;
        uint64_t size = get_u64(&r);
        assert_int_equal(get_u32(&r), crc32c_masked(at, 8));
        const uint8_t *data = get_bytes(&r, size);
        assert_non_null(data);
        assert_int_equal(get_u32(&r), crc32c_masked(data, size));
        read_event(data, size, &out);
        out.records++;
    }
    assert_true(reader_done(&r));
    free(bytes);
    return out;
}

static void checksums_are_the_standard_ones(void **state)
{
    uint8_t zeros[32] = {0}, rising[32];
    (void)state;
    for (unsigned i = 0; i < 32; i++)
        rising[i] = (uint8_t)i;
    assert_int_equal(crc32c_of("123456789", 9), 0xe3069283u);
    assert_int_equal(crc32c_of(zeros, 32), 0x8a9136aau); /* RFC 3720, B.4 */
    assert_int_equal(crc32c_of(rising, 32), 0x46dd794eu);
    assert_int_equal(crc32c_of("", 0), 0);
}

/* Opens the folder for what follows `step`, and writes up to `last`. Returns the newest before. */
static uint64_t write_steps(const char *dir, uint64_t step, uint64_t last)
{
    struct err e = ERR_INIT;
    struct tb *t;
    uint64_t newest;
    struct metric m = {
        .epoch = 1, .samples = 4, .lr = 0.1, .accuracy = NAN, .part = {0.1, NAN, NAN, NAN, NAN}};
    assert_ok(tb_open(dir, step, &newest, &t, &e));
    for (m.step = newest + 1; m.step <= last; m.step++) {
        m.loss = m.step == 4 ? NAN : 0.5 * (double)m.step;
        tb_step(t, &m, NULL, 1e9 + (double)m.step, 100);
    }
    assert_true(tb_flush(t));
    tb_close(t);
    return newest;
}

static void the_files_hold_each_step_once(void **state)
{
    char dir[] = "/tmp/viaduct-tb-XXXXXX", first[400], second[400], path[400];
    struct err e = ERR_INIT;
    struct tb *t;
    uint64_t newest;
    (void)state;
    assert_non_null(mkdtemp(dir));
    assert_int_equal(write_steps(dir, 0, 5), 0);
    assert_int_equal(write_steps(dir, 9, 3000), 5); /* nothing is cut: the file goes on */
    assert_int_equal(last_file(dir, first), 1);
    struct read got = read_all(first);
    assert_true(got.steps == 3000 && got.starts == 1 && got.records == 3002 && got.loss == 1500);
    assert_int_equal(write_steps(dir, 4, 10), 4);
    assert_int_equal(last_file(dir, second), 2);
    got = read_all(first);
    assert_true(got.steps == 4 && got.loss == 1.5f); /* what is not finite is left out */
    got = read_all(second);
    assert_true(got.steps == 6 && got.starts == 1 && got.last_step == 10);
    FILE *torn = fopen(second, "a");
    fputs("half a record", torn);
    fclose(torn);
    assert_int_equal(write_steps(dir, 10, 11), 10);
    assert_int_equal(read_all(second).steps, 6);
    assert_int_equal(write_steps(dir, 2, 3), 2); /* through several files */
    assert_int_equal(last_file(dir, path), 4);
    assert_true(read_all(first).steps == 2 && read_all(second).records == 0 &&
                read_all(path).steps == 1);
    remove_files(dir);
    assert_int_equal(tb_open("/proc/none/tb", 0, &newest, &t, &e) < 0, 1);
}

/* A TensorBoard that reads a file finds it again after some starts; the clock may have gone back;
 * other programs' files stay. */
static void names_go_forward_and_stay_for_a_while(void **state)
{
    char dir[] = "/tmp/viaduct-tb-XXXXXX", path[400], first[400], other[100];
    struct err e = ERR_INIT;
    (void)state;
    assert_non_null(mkdtemp(dir));
    snprintf(first, sizeof first, "%s/events.out.tfevents.9000000000.123456.viaduct", dir);
    snprintf(other, sizeof other, "%s/events.out.tfevents.0000000001.host", dir);
    assert_ok(fs_write_file(&fs_real, first, "x", 1, &e));
    assert_ok(fs_write_file(&fs_real, other, "", 0, &e));
    for (unsigned start = 1; start <= 30; start++) {
        write_steps(dir, 0, 0);
        assert_int_equal(last_file(dir, path), 2 + (start < 20 ? start : 20));
        assert_true(strcmp(path, first) > 0 && read_all(path).starts == 1);
        assert_int_equal(access(first, F_OK) == 0, start <= 20);
    }
    assert_int_equal(access(other, F_OK), 0);
    remove_files(dir);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(checksums_are_the_standard_ones),
                                       cmocka_unit_test(the_files_hold_each_step_once),
                                       cmocka_unit_test(names_go_forward_and_stay_for_a_while)};
    return cmocka_run_group_tests_name("tensorboard", tests, NULL, NULL);
}
