/* The run page without a browser: nothing a run says ends the data or becomes markup, the size has
 * a bound, what is missing stops nothing. */
#include "tests/unit/unit.h"

#include <math.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/output.h"
#include "lib/base/security/secrets.h"
#include "lib/report/report.h"

#define HOSTILE "</script><script>x&y<!--"

static char dir[64];

static int set_up(void **state)
{
    (void)state;
    snprintf(dir, sizeof dir, "/tmp/viaduct-page-XXXXXX");
    return mkdtemp(dir) ? 0 : -1;
}

static int tear_down(void **state)
{
    static const char *const files[] = {"report.json",
                                        "report.html",
                                        "metrics.jsonl",
                                        "events.jsonl",
                                        "topology.json",
                                        "log/worker-a-0.out",
                                        "log/worker-a-3.out",
                                        "log/joined-b.policy",
                                        "log",
                                        SECRETS_FILE,
                                        "state",
                                        ""};
    char path[128];
    (void)state;
    for (unsigned i = 0; i < ARRAY_LEN(files); i++) {
        snprintf(path, sizeof path, "%s/%s", dir, files[i]);
        remove(path);
    }
    return access(dir, F_OK) == 0 ? -1 : 0;
}

static FILE *create(const char *name)
{
    char path[128];
    snprintf(path, sizeof path, "%s/%s", dir, name);
    FILE *f = fopen(path, "w");
    assert_non_null(f);
    return f;
}

static void put_report(void)
{
    struct err e = ERR_INIT;
    struct restarts *b = restarts_open(dir, false);
    struct report r = {.name = HOSTILE,
                       .status = "failed",
                       .error = HOSTILE,
                       .epochs = NAN,
                       .wall_seconds = 1,
                       .samples_per_second = NAN,
                       .site_count = 1,
                       .lanes = 8,
                       .site = {{HOSTILE, 2}},
                       .train_loss = NAN};
    for (unsigned i = 0; i < 400; i++)
        restarts_died(b, HOSTILE HOSTILE, i,
                      HOSTILE HOSTILE HOSTILE HOSTILE HOSTILE HOSTILE HOSTILE HOSTILE HOSTILE
                          HOSTILE HOSTILE HOSTILE HOSTILE HOSTILE HOSTILE,
                      1);
    assert_ok(report_write(dir, &r, b, &e));
    restarts_close(b);
}

static char *page(size_t *size)
{
    struct err e = ERR_INIT;
    char path[128];
    void *text;
    assert_ok(page_write(dir, &e));
    snprintf(path, sizeof path, "%s/report.html", dir);
    assert_ok(fs_read_file(&fs_real, path, 1 << 20, &text, size, &e));
    return text;
}

static unsigned times_in(const char *text, const char *what)
{
    unsigned n = 0;
    for (const char *p = text; (p = strstr(p, what)); p++)
        n++;
    return n;
}

static void a_long_run_of_hostile_words(void **state)
{
    size_t size;
    (void)state;
    put_report();
    FILE *f = create("metrics.jsonl");
    for (unsigned i = 1; i <= 30000; i++) {
        struct metric m = {.step = i,
                           .epoch = 1 + i / 100,
                           .samples = 256,
                           .loss = i == 12345 ? 77.5 : 1.0 / i + 0.123456,
                           .lr = 0.01,
                           .seconds = i * 0.04,
                           .accuracy = 0.5,
                           .part = {0.0312345, 0.00412345, 0.0123456, 1e-6, 0},
                           .part_max = {0.0412345, 0.00512345, 0.0223456, 1e-6, 0}};
        report_metric(f, &m, NULL);
    }
    fputs("{\"step\":30001,\"epo", f);
    fclose(f);
    f = create("events.jsonl");
    for (unsigned i = 0; i < 2000; i++)
        report_event(f, HOSTILE, HOSTILE, i,
                     HOSTILE HOSTILE HOSTILE HOSTILE HOSTILE HOSTILE HOSTILE HOSTILE HOSTILE HOSTILE
                         HOSTILE HOSTILE HOSTILE HOSTILE HOSTILE);
    fclose(f);
    char *text = page(&size);
    assert_true(size > 100000 && size <= 500000);
    assert_int_equal(times_in(text, "<script"), 2);
    assert_int_equal(times_in(text, "</script"), 2);
    assert_null(strstr(text, "<!--"));
    assert_non_null(strstr(text, "<title>&lt;/script&gt;&lt;script&gt;x&amp;y"));
    assert_non_null(strstr(text, "\\u003c/script\\u003e"));
    assert_non_null(strstr(text, "\"lines\":30000"));
    assert_non_null(strstr(text, "77.5")); /* one step of thirty thousand */
    free(text);
}

static void nothing_but_a_report(void **state)
{
    size_t size;
    (void)state;
    put_report();
    char *text = page(&size);
    assert_non_null(strstr(text, "\"loss\":null"));
    assert_non_null(strstr(text, "\"topology\":null"));
    free(text);
    struct topology t = {.site_count = 1,
                         .shard_count = 1,
                         .site = {{HOSTILE, 2, 12345}},
                         .shard = {{1, {{0, 0, true}}}}};
    struct err e = ERR_INIT;
    assert_ok(topology_write(dir, &t, &e));
    assert_int_equal(topology_sent_before(dir, HOSTILE), 12345);
    assert_int_equal(topology_sent_before(dir, "other"), 0);
    text = page(&size);
    assert_non_null(strstr(text, "\"wan_sent_bytes\":12345"));
    free(text);
}

static void put_run_with_secret(const char *secret)
{
    char path[128];
    struct err e = ERR_INIT;
    struct secrets masks = {0};
    struct restarts *b = restarts_open(dir, false);
    restarts_died(b, "worker a/3", 1, "exit code 1", 1);
    restarts_died(b, "ps a/1", 1, "killed", 1);
    assert_ok(report_write(
        dir, &(struct report){.mode = MODE_TORCHRUN, .site_count = 2, .site = {{"a", 4}, {"b", 1}}},
        b, &e));
    restarts_close(b);
    for (unsigned i = 0; i < 2; i++) {
        snprintf(path, sizeof path, "%s/%s", dir, i ? "log" : "state");
        assert_ok(mkdir(path, 0700));
    }
    assert_true(secrets_note(&masks, "MY_TOKEN", secret));
    assert_ok(secrets_write(&masks, dir, &e));
    secrets_free(&masks);
}

static void the_last_lines_are_plain_masked_and_few(void **state)
{
    size_t size;
    (void)state;
    put_run_with_secret("zq81zq82zq83zq84");
    FILE *f = create("log/worker-a-0.out");
    for (unsigned i = 0; i < 20000; i++)
        fprintf(f, "line %u;\n", i);
    fputs(HOSTILE "\n1/2\r2/2\nzq81zq82zq83zq84 zq81zq82\033[1mzq83zq84\ncaf\xe9 zq81z", f);
    fclose(f);
    f = create("log/worker-a-3.out");
    for (unsigned i = 0; i < 100000; i++)
        fputs("<<<<", f);
    fprintf(f, "\n%01000d", 0);
    fputs("\nValueError\nviaduct: stack: train.py\n", f);
    fclose(f);
    f = create("log/joined-b.policy");
    fprintf(f, "%d\n", OUTPUT_DECLINED);
    fclose(f);
    char *text = page(&size);
    assert_non_null(strstr(text, "\"2/2\",\"[MY_TOKEN]****** [MY_TOKEN]******\",\"caf?\"]"));
    assert_non_null(strstr(text, "\"lines\":[\"line 19974;"));
    assert_non_null(strstr(text, "...\",\"ValueError\"]"));
    assert_non_null(strstr(text, "{\"site\":\"b\",\"index\":0,\"withheld\":\"it has joined"));
    assert_null(strstr(text, "zq8"));
    assert_int_equal(times_in(text, "</script"), 2);
    assert_true(size < 100000);
    free(text);
}

static void no_run(void **state)
{
    struct err e = ERR_INIT;
    (void)state;
    assert_int_equal(page_write(dir, &e), ERR_NOT_FOUND);
    FILE *f = create("report.json");
    fputs("{\"name\": \"cut", f);
    fclose(f);
    assert_int_equal(page_write(dir, &e), ERR_NOT_FOUND);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(a_long_run_of_hostile_words, set_up, tear_down),
        cmocka_unit_test_setup_teardown(nothing_but_a_report, set_up, tear_down),
        cmocka_unit_test_setup_teardown(the_last_lines_are_plain_masked_and_few, set_up, tear_down),
        cmocka_unit_test_setup_teardown(no_run, set_up, tear_down)};
    return cmocka_run_group_tests_name("run page", tests, NULL, NULL);
}
