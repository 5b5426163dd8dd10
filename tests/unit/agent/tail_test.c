/* Which lines of a rank's file go to the coordinator. */
#include "run/agent/tail.h"
#include "tests/unit/unit.h"

#define SECRET "zq81-zq82\nzq83-zq84"

static char dir[] = "/tmp/viaduct-test-XXXXXX", stem[64], got[1 << 18];
static struct secrets masks;
static struct tail tail;
static uint64_t now_ms, ages_ms[4];

static void write_to(const char *ending, const char *mode, const char *text, unsigned times)
{
    char path[80];
    (void)snprintf(path, sizeof path, "%s.%s", stem, ending);
    FILE *f = fopen(path, mode);
    CHECK(f);
    while (times--)
        (void)fputs(text, f);
    assert_int_equal(fclose(f), 0);
}

static void print(const char *text, unsigned times)
{
    write_to("out", "ae", text, times);
}

static int set_up(void **state)
{
    (void)state;
    write_to("out", "we", "", 0);
    write_to("times", "we", "", 0);
    tail = tail_at((struct printed_place){0});
    now_ms = output_time_parse("2027-01-04T12:00:10.000Z");
    return 0;
}

static const char *sent(bool is_last)
{
    uint8_t batch[OUTPUT_BATCH_BYTES];
    struct output_line line;
    char *end = got;
    unsigned count = 0;
    *end = '\0';
    for (bool has_news = true; has_news;) {
        struct writer w = writer_over(batch, sizeof batch);
        const uint64_t before = tail.read_end;
        has_news = tail_read(&tail, &(struct tail_source){stem, &masks, now_ms}, is_last, &w) ||
                   tail.read_end != before;
        for (struct reader r = reader_over(batch, w.pos); output_line_get(&r, &line); count++) {
            ages_ms[count % ARRAY_LEN(ages_ms)] = line.age_ms;
            end = stpcpy(stpcpy(end, line.text), "\n");
        }
    }
    return got;
}

static void lines_have_the_age_of_their_printing(void **state)
{
    (void)state;
    print("one\r\n\nthree\nfour\n", 1);
    write_to("times", "ae", "6 2027-01-04T12:00:01.500Z\n12 2027-01-04T12:00:09.000Z\n17 2027", 1);
    assert_string_equal(sent(false), "one\n\nthree\nfour\n");
    assert_memory_equal(ages_ms, ((uint64_t[]){8500, 8500, 1000, 0}), sizeof ages_ms);
    assert_string_equal(sent(true), "");
}

static void a_bar_is_sent_now_and_then_as_it_stands(void **state)
{
    (void)state;
    print("\r10%", 50000);
    assert_string_equal(sent(false), "");
    print("\r20%", 1);
    now_ms += TAIL_OPEN_LINE_MS;
    assert_string_equal(sent(false), "20%\n");
    now_ms += 2ULL * TAIL_OPEN_LINE_MS;
    tail = tail_at(tail.sent); /* a new link */
    assert_string_equal(sent(true), "");
    print("\nnext\n\r30%\r40%\r", 1);
    assert_string_equal(sent(false), "next\n");
    assert_string_equal(sent(true), "40%\n");
}

static void a_long_line_is_cut_between_characters(void **state)
{
    (void)state;
    print("損", 30000);
    print("\n", 1);
    assert_int_equal(strlen(sent(false)), 90000 + 23);
    assert_null(strchr(got, '?'));
}

static void a_secret_is_masked_wherever_it_is_cut(void **state)
{
    print("\033[1;31mzq8\033[0m1-zq82\n", 1);
    assert_string_equal(sent(false), "*********\n");
    print("is zq81-zq82\n", 1);
    assert_string_equal(sent(false), "");
    print("zq83-zq84.\nor zq81-zq8...\nor zq81-zq", 1);
    assert_string_equal(sent(true), "is [MY_TOKEN]*********.\nor ********...\nor *******\n");
    for (unsigned shift = 0; shift < sizeof SECRET; shift++) {
        set_up(state);
        print(SECRET " ", 10000);
        tail_limit(&tail, stem, 100000, 70000 + shift);
        assert_true(strlen(sent(true)) > 60000);
        assert_null(strstr(got, "zq"));
    }
}

static void a_flood_is_left_out_and_an_emptied_file_begins_again(void **state)
{
    (void)state;
    print("123456789\n", 100);
    assert_int_equal(tail_limit(&tail, stem, 1000, 25), 1000);
    assert_int_equal(tail.sent.end, 0);
    tail_limit(&tail, stem, 999, 25);
    assert_int_equal(tail.sent.end, 975);
    assert_string_equal(sent(false), "123456789\n123456789\n");
    write_to("out", "we", "new\n", 1);
    tail_limit(&tail, stem, 999, 25);
    assert_string_equal(sent(false), "new\n");
}

static void consent_is_remembered_and_never_assumed(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    assert_int_equal(output_policy_of(output_consent_read(dir).choice, false, false),
                     OUTPUT_NOT_AGREED);
    assert_ok(output_consent_write(dir, OUTPUT_KEEP, &e));
    assert_ok(output_consent_write(dir, OUTPUT_DEFAULT, &e));
    const struct output_consent kept = output_consent_read(dir);
    assert_int_equal(output_policy_of(kept.choice, false, false), OUTPUT_DECLINED);
    assert_ok(output_consent_write(dir, OUTPUT_SEND, &e));
    const uint64_t stream = output_consent_read(dir).stream;
    assert_int_not_equal(stream, kept.stream);
    assert_ok(output_consent_write(dir, OUTPUT_SEND, &e));
    assert_int_equal(output_consent_read(dir).stream, stream);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup(lines_have_the_age_of_their_printing, set_up),
        cmocka_unit_test_setup(a_bar_is_sent_now_and_then_as_it_stands, set_up),
        cmocka_unit_test_setup(a_long_line_is_cut_between_characters, set_up),
        cmocka_unit_test_setup(a_secret_is_masked_wherever_it_is_cut, set_up),
        cmocka_unit_test_setup(a_flood_is_left_out_and_an_emptied_file_begins_again, set_up),
        cmocka_unit_test(consent_is_remembered_and_never_assumed),
    };
    char path[80];
    CHECK(mkdtemp(dir) != NULL);
    (void)snprintf(stem, sizeof stem, "%s/rank", dir);
    (void)snprintf(path, sizeof path, "%s/state", dir);
    CHECK(fs_mkdirs(&fs_real, path, &(struct err)ERR_INIT) == 0);
    secrets_add(&masks, SECRET_MASK "MY_TOKEN", SECRET, strlen(SECRET));
    const int failed = cmocka_run_group_tests(tests, NULL, NULL);
    static const char *const made[] = {"rank.out", "rank.times", "state/output", "state", ""};
    for (unsigned i = 0; i < ARRAY_LEN(made); i++) {
        (void)snprintf(path, sizeof path, "%s/%s", dir, made[i]);
        (void)remove(path);
    }
    secrets_free(&masks);
    return failed;
}
