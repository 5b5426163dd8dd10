/* Where a script's time goes, and the notice about it, from given times. */
#include <math.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <string.h>

#include <cmocka.h>

#include "lib/base/base.h"
#include "coordinator/times.h"

struct given {
    float compute, sums, seals, link;
};

static struct time_book book;
static struct job_spec spec;
static uint64_t step;
static unsigned notices;
static char text[TEXT_LIMIT];

static int begin(void **state)
{
    (void)state;
    memset(&book, 0, sizeof book);
    memset(&spec, 0, sizeof spec);
    spec.mode = MODE_SCRIPT;
    spec.site_count = 2;
    spec.sites[0].ranks = spec.sites[1].ranks = 1;
    step = notices = 0;
    return 0;
}

static void tell(unsigned site, uint64_t at, struct given g)
{
    times_take(&book, &spec, site, 2,
               &(struct step_times){at, {g.compute, g.sums, g.link, -1, g.seals}});
}

static struct metric line(uint64_t at)
{
    struct metric m = {.step = at};
    times_of_line(&book, &spec, &m);
    return m;
}

static void train_unequal(unsigned steps, struct given a, struct given b)
{
    for (unsigned i = 0; i < steps; i++) {
        tell(0, ++step, a);
        tell(1, step, b);
        line(step);
        notices += overhead_notice(&book.overhead, &spec, step, text);
    }
}

static void train(unsigned steps, struct given both)
{
    train_unequal(steps, both, both);
}

static void train_rounds(float exchange_s)
{
    spec.between.mode = BETWEEN_LOCAL;
    spec.between.every = 200;
    for (unsigned round = 0; round < 10; round++) {
        train(199, (struct given){.compute = 1});
        train(1, (struct given){.compute = 1, .link = exchange_s});
    }
}

static void expect_notice(const char *words)
{
    assert_int_equal(notices, 1);
    if (!strstr(text, words))
        fail_msg("no '%s' in: %s", words, text);
    begin(NULL);
}

static void test_the_wait_for_a_site_is_not_the_link(void **state)
{
    (void)state;
    train_unequal(3, (struct given){1, 0.5F, 0.25F, 5}, (struct given){5, 0.5F, 0.25F, 1});
    train_unequal(1, (struct given){5, 0.5F, 0.25F, 1}, (struct given){1, 0.5F, 0.25F, 5});
    const struct time_split t = times_split(&book, &spec, false);
    char json[TIME_SPLIT_BYTES];
    const struct report names = {.site_count = 3, .site = {{"a", 1}, {"b", 1}, {"c", 1}}};
    assert_string_equal(time_split_json(&t, &names, json),
                        "{\"steps\":4,\"compute\":3,\"sums\":0.5,\"seals\":0.25,\"link\":1,"
                        "\"waiting_for\":{\"a\":0.5,\"b\":1.5}}");
    train(200, (struct given){.compute = 1});
    assert_true(times_split(&book, &spec, true).link_s == 0);
    assert_true(times_split(&book, &spec, false).link_s > 0);
}

static void test_each_site_has_its_idle_share(void **state)
{
    (void)state;
    char json[TIME_SPLIT_BYTES];
    const struct report names = {
        .mode = MODE_TORCHRUN, .site_count = 3, .site = {{"a", 1}, {"b", 1}, {"away", 1}}};
    train_unequal(4, (struct given){.compute = 1, .link = 3}, (struct given){3.5F, 0, 0, 0.5F});
    const struct time_split t = times_split(&book, &spec, false);
    assert_non_null(
        strstr(time_split_json(&t, &names, json), "},\"idle_share\":{\"a\":0.75,\"b\":0.125}}"));
}

static void test_late_repeated_and_absurd_times(void **state)
{
    (void)state;
    tell(0, 1, (struct given){.compute = 1});
    assert_true(isnan(line(1).part[TIME_COMPUTE]));
    tell(1, 1, (struct given){.compute = NAN});
    tell(1, 1, (struct given){.link = INFINITY});
    tell(SITES_LIMIT, 1, (struct given){.compute = 99});
    tell(1, 1, (struct given){.compute = 3});
    tell(1, 1, (struct given){.compute = 99});
    tell(0, 2, (struct given){.compute = 4});
    tell(1, 2, (struct given){.compute = 4});
    const struct metric m = line(2);
    assert_true(m.part[TIME_COMPUTE] == 3 && m.part_max[TIME_COMPUTE] == 3.5);
    assert_true(isnan(m.part[TIME_DATA]));
    train(2, (struct given){.compute = 99});
    assert_int_equal(book.all.steps, 2);
    times_go_back(&book, step = 0);
    train(1, (struct given){.compute = 1});
    step = UINT64_MAX - 1;
    train(1, (struct given){.compute = 1});
    assert_int_equal(book.all.steps, 4);
}

static void test_good_runs_get_no_notice(void **state)
{
    (void)state;
    train(5000, (struct given){0.91F, 0.03F, 0.03F, 0.03F});
    train(1, (struct given){.link = 7200}); /* an outage */
    train(100, (struct given){.compute = 1});
    train_unequal(5000, (struct given){.compute = 1, .link = 2}, (struct given){.compute = 3});
    train_unequal(5000, (struct given){.compute = 1, .sums = 2}, (struct given){.compute = 3});
    train_rounds(20);
    assert_int_equal(notices, 0);
    begin(NULL);
    spec.mode = MODE_TORCHRUN; /* its backward pass may hide this */
    train(5000, (struct given){.compute = 1, .link = 2});
    assert_int_equal(notices, 0);
}

/* No test program of CI may last so long, so no load gives its toy runs a notice. */
static void test_the_notice_comes_once_after_15_minutes(void **state)
{
    const struct given slow = {0.125F, 0.125F, 0, 0.75F};
    (void)state;
    train(899, slow);
    assert_int_equal(notices, 0);
    train(1, slow);
    assert_int_equal(notices, 1);
    train(200, (struct given){.compute = 1});
    train(5000, slow);
    expect_notice("about 88 % of the last 15 minutes of training, and the link alone took 75 %. "
                  "Send fewer bytes with sync.between.codec");
}

static void test_the_notice_names_the_key(void **state)
{
    (void)state;
    train(1000, (struct given){0.89F, 0.03F, 0.05F, 0.03F});
    expect_notice("seals alone took 5 %. Raise checkpoint.ram_every");
    train(1000, (struct given){.compute = 1, .sums = 1});
    expect_notice("sites[].ranks");
    spec.between.codec = ENCODING_INT4;
    train_rounds(30);
    expect_notice("with sync.between.overlap");
    spec.between.growth = 16;
    train_rounds(30);
    expect_notice("sync.between.growth");
    spec.mode = MODE_TORCHRUN;
    train(1000, (struct given){.compute = 1, .link = 9});
    expect_notice("the link alone took 70 %");
    spec.site_count = 1;
    train(1000, (struct given){.compute = 1, .link = 1});
    expect_notice("commits alone");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup(test_the_wait_for_a_site_is_not_the_link, begin),
        cmocka_unit_test_setup(test_each_site_has_its_idle_share, begin),
        cmocka_unit_test_setup(test_late_repeated_and_absurd_times, begin),
        cmocka_unit_test_setup(test_good_runs_get_no_notice, begin),
        cmocka_unit_test_setup(test_the_notice_comes_once_after_15_minutes, begin),
        cmocka_unit_test_setup(test_the_notice_names_the_key, begin)};
    return cmocka_run_group_tests_name("times", tests, NULL, NULL);
}
