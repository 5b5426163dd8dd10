/* A long metrics.jsonl: cuts at its end, and curves whose cache says what the file says. */
#include "tests/unit/unit.h"

#include <math.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/report/curves.h"

static char dir[64], path[128], cache[128];

static int set_up(void **state)
{
    (void)state;
    snprintf(dir, sizeof dir, "/tmp/viaduct-curves-XXXXXX");
    snprintf(path, sizeof path, "%s/state", mkdtemp(dir));
    int rc = mkdir(path, 0700);
    snprintf(path, sizeof path, "%s/metrics.jsonl", dir);
    snprintf(cache, sizeof cache, "%s/state/page-curves", dir);
    return rc;
}

static int tear_down(void **state)
{
    (void)state;
    unlink(path);
    unlink(cache);
    *strrchr(cache, '/') = '\0';
    return rmdir(cache) | rmdir(dir);
}

/* Cuts the file after `step`, and goes on up to `last` with that loss. */
static void go_on(uint64_t step, uint64_t last, double loss)
{
    struct err e = ERR_INIT;
    struct metric m;
    struct metric_values values;
    assert_ok(metrics_cut(dir, step, &m, &values, &e));
    assert_int_equal(m.step, step);
    assert_true(step ? values.count == 1 && values.at[0].value == (double)step : !values.count);
    FILE *f = fopen(path, "a");
    while (++step <= last) {
        m = (struct metric){.step = step, .epoch = 1 + step / 1000, .samples = 2, .loss = loss};
        values = (struct metric_values){.count = 1, .at = {{"own", (double)step}}};
        report_metric(f, &m, &values);
    }
    fputs("no line of ours\n{\"step\":1,\"epoch\":1,\"samples\":2}", f); /* and a torn one */
    fclose(f);
}

static void curves_have(uint64_t lines, double loss_sum)
{
    struct curves *c = curves_read(dir, true);
    double losses = 0, own = 0;
    for (unsigned i = 0; i < c->count; i++) {
        losses += c->point[i].loss.sum;
        own += c->point[i].value[0].sum;
    }
    assert_true(losses == loss_sum && own == (double)(lines * (lines + 1)) / 2);
    assert_in_range(c->count, MIN(lines, (uint64_t)POINTS / 4), POINTS);
    assert_true(curves_so_far(c).lines == lines && curves_so_far(c).epochs == 1 + lines / 1000);
    assert_int_equal(metrics_sums(dir).samples, 2 * lines);
    free(c);
}

static void the_cache_follows_cuts(void **state)
{
    (void)state;
    go_on(0, 3000, 1);
    curves_have(3000, 3000);
    go_on(3000, 5001, 1);
    curves_have(5001, 5001);
    go_on(2501, 6000, 2); /* longer than before, with other lines */
    curves_have(6000, 2501 + 2 * 3499);
    go_on(7, 9, 3);
    curves_have(9, 13);
}

static void lines_in_the_cache_are_not_read_again(void **state)
{
    (void)state;
    go_on(0, 2000, 1);
    curves_have(2000, 2000);
    FILE *f = fopen(path, "r+");
    CHECK(f);
    fputs("gone", f);
    fclose(f);
    curves_have(2000, 2000);
}

/* With the right checksum, too. */
static void a_damaged_cache_does_no_harm(void **state)
{
    size_t size;
    uint64_t random = 1;
    (void)state;
    go_on(0, 801, 1);
    curves_have(801, 801);
    uint8_t *bytes = cache_read(dir, "page-curves", &size);
    for (unsigned i = 0; i < 100; i++) {
        random = random * 6364136223846793005ULL + 1442695040888963407ULL;
        size_t at = (random >> 33) % (i % 2 ? size : 32);
        bytes[at] ^= 0x80;
        cache_write(dir, "page-curves", bytes, size - i % 3 / 2);
        struct curves *c = curves_read(dir, false);
        assert_in_range(c->count, 1, POINTS);
        free(c);
        bytes[at] ^= 0x80;
    }
    free(bytes);
    assert_int_equal(truncate(cache, (off_t)size / 2), 0);
    curves_have(801, 801);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(the_cache_follows_cuts, set_up, tear_down),
        cmocka_unit_test_setup_teardown(lines_in_the_cache_are_not_read_again, set_up, tear_down),
        cmocka_unit_test_setup_teardown(a_damaged_cache_does_no_harm, set_up, tear_down)};
    return cmocka_run_group_tests_name("curves", tests, NULL, NULL);
}
