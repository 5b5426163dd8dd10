/* The live line: what stands in it, and what goes first when the terminal is narrow. */
#include "tests/unit/unit.h"

#include <sys/stat.h>
#include <unistd.h>

#include "run/live/export_progress.h"
#include "run/live/live.h"

static const char running[] =
    "{\"phase\":\"running\",\"step\":41,\"steps\":150,\"loss\":0.4994,\"samples_per_second\":3429."
    "4,\"eta_seconds\":75,"
    "\"wan_bytes_per_second\":2700000,\"sites\":[{\"name\":\"onprem\",\"ranks\":2,\"up\":2,"
    "\"shards\":1,\"shards_up\":1},"
    "{\"name\":\"cloud\",\"ranks\":1,\"up\":0,\"shards\":1,\"shards_up\":1}]}";

static void says(const char *json, unsigned width, const char *wanted)
{
    char line[512];
    live_line(json, width, line, sizeof line);
    if (strcmp(line, wanted) != 0)
        fail_msg("width %u: '%s' instead of '%s'", width, line, wanted);
}

static void a_narrow_terminal_drops_the_least_important(void **state)
{
    (void)state;
    const char *all = "running  step 41/150  loss 0.4994  3429 samples/s  ETA 1m15s  onprem 2/2 ps "
                      "1/1  cloud 0/1 ps 1/1  WAN 2.7 MB/s";
    says(running, 0, all);
    says(running, (unsigned)strlen(all), all);
    says(running, 100,
         "running  step 41/150  loss 0.4994  3429 samples/s  ETA 1m15s  ranks 2/3  ps 2/2  WAN 2.7 "
         "MB/s");
    says(running, 79,
         "running  step 41/150  loss 0.4994  3429 samples/s  ETA 1m15s  ranks 2/3  ps 2/2");
    says(running, 70, "running  step 41/150  loss 0.4994  3429 samples/s  ETA 1m15s");
    says(running, 50, "running  step 41/150  loss 0.4994  ETA 1m15s");
    says(running, 40, "running  step 41/150  loss 0.4994");
    says(running, 30, "running  step 41/150");
    says(running, 10, "running  s");
}

static void a_stopped_run_is_not_done(void **state)
{
    (void)state;
    says("{\"phase\":\"done\",\"status\":\"stopped\",\"step\":12,\"steps\":3000}", 0,
         "stopped  step 12/3000");
    says("{\"phase\":\"done\",\"status\":\"completed\",\"step\":12,\"steps\":12}", 0,
         "done  step 12/12");
}

static void what_is_not_known_is_not_shown(void **state)
{
    (void)state;
    says("{\"phase\":\"starting\",\"step\":0,\"steps\":0,\"loss\":null,\"sites\":[{\"name\":\"a\","
         "\"ranks\":2,\"up\":1,\"shards\":0,\"shards_up\":0}]}",
         0, "starting  a 1/2");
    says("no JSON", 0, "starting");
}

static void a_run_that_ends_has_no_rates_and_misses_nobody(void **state)
{
    (void)state;
    says("{\"phase\":\"stopping\",\"step\":41,\"steps\":150,\"loss\":0.5,\"samples_per_second\":"
         "3429.4,\"eta_seconds\":75,\"wan_bytes_per_second\":2700000,\"sites\":[{\"name\":\"a\","
         "\"ranks\":2,\"up\":0,\"shards\":0,\"shards_up\":0}]}",
         0, "stopping  step 41/150  loss 0.5000");
}

static void an_own_loop_has_steps_without_a_total_and_names_whom_it_waits_for(void **state)
{
    (void)state;
    const char *waits =
        "{\"phase\":\"running\",\"own_loop\":true,\"step\":41,\"steps\":null,\"loss\":null,"
        "\"checkpoint\":{\"replicas\":2,\"verified_sites\":[\"a\"]},\"sites\":["
        "{\"name\":\"a\",\"ranks\":1,\"up\":1,\"takes_part\":true,\"awaited\":false},"
        "{\"name\":\"b\",\"ranks\":1,\"up\":0,\"takes_part\":true,\"awaited\":true,"
        "\"wait_seconds\":75}]}";
    says(waits, 0,
         "running  step 41  waiting for b (1m15s left)  checkpoint copies 1/2  a 1/1  b 0/1");
    says(waits, 50, "running  step 41  waiting for b (1m15s left)");
    says("{\"phase\":\"running\",\"own_loop\":true,\"step\":4,\"steps\":9,\"eta_seconds\":5}", 0,
         "running  step 4/9  ETA 5s");
    says("{\"phase\":\"running\",\"own_loop\":true,\"step\":4,\"step_age_seconds\":75}", 0,
         "running  step 4 (1m15s ago)");
    says("{\"phase\":\"running\",\"own_loop\":true,\"step\":4,\"step_age_seconds\":3}", 0,
         "running  step 4");
#define DESERTED(awaited)                                                                \
    "{\"phase\":\"running\",\"own_loop\":true,\"step\":4,\"steps\":9,\"eta_seconds\":5," \
    "\"sites\":[{\"name\":\"a\",\"ranks\":1,\"up\":0,\"awaited\":" awaited "}]}"
    says(DESERTED("true"), 0, "running  step 4/9  waiting for a  a 0/1");
    says(DESERTED("false"), 0, "running  step 4/9  waiting for a site  a 0/1");
}

static void an_unchanged_program_shows_its_start_its_copy_and_awaited_ranks(void **state)
{
    (void)state;
#define PROGRAM(more) "{\"phase\":\"running\",\"own_loop\":true," more "}"
    says(PROGRAM("\"step\":0,\"before_first_step\":true"), 0, "started  no step yet");
    says(PROGRAM("\"step\":8,\"before_first_step\":true"), 0, "started  step 8, no new step yet");
    says(PROGRAM("\"step\":8,\"copy_age_seconds\":61"), 0, "running  step 8  copy 1m01s old");
    says(PROGRAM("\"step\":8,\"sites\":[{\"name\":\"a\",\"up\":1,\"awaited_rank\":0}]"), 46,
         "running  step 8  waiting for rank 0 (site a)");
}

static char *summary_of(const char *report, char dir[static 32])
{
    char path[64], *text;
    size_t size;
    struct err e = ERR_INIT;
    strcpy(dir, "/tmp/viaduct-live-XXXXXX");
    assert_non_null(mkdtemp(dir));
    snprintf(path, sizeof path, "%s/report.json", dir);
    assert_ok(fs_write_file(&fs_real, path, report, strlen(report), &e));
    FILE *out = open_memstream(&text, &size);
    live_summary(dir, out);
    fclose(out);
    unlink(path);
    rmdir(dir);
    return text;
}

static void paths_of_the_summary_can_be_opened(void **state)
{
    (void)state;
    char dir[32], wanted[100];
    char *text = summary_of("{\"name\":\"a\",\"status\":\"completed\",\"checkpoint\":{\"path\":"
                            "\"ckpt/a/step-00000003\",\"step\":3},"
                            "\"export\":{\"float\":{\"path\":\"export/float/"
                            "model.onnx\"},\"quantized\":{\"path\":\"/q/model.onnx\"}}}",
                            dir);
    snprintf(wanted, sizeof wanted, " %s/export/float/model.onnx\n", dir);
    assert_non_null(strstr(text, wanted));
    snprintf(wanted, sizeof wanted, " %s/ckpt/a/step-00000003, step 3", dir);
    assert_non_null(strstr(text, wanted));
    assert_non_null(strstr(text, " /q/model.onnx\n"));
    free(text);
}

static void each_file_stands_beside_the_original(void **state)
{
    (void)state;
#define SPEED(ms) "{\"ms\":" #ms ",\"per\":\"sample\",\"engine\":\"E\"}"
    char dir[32];
    char *text = summary_of(
        "{\"export\":{\"trained_bytes\":7697660,\"trained_speed\":" SPEED(
            4.6) ",\"models\":["
                 "{\"folder\":\"float\",\"method\":\"pruned\",\"bytes\":206939,\"metric\":"
                 "\"accuracy\","
                 "\"score\":0.8478,\"trained_score\":0.8637,\"speed\":" SPEED(
                     1.3) "},"
                          "{\"folder\":\"quantized\",\"bytes\":67468,\"metric\":\"accuracy\","
                          "\"score\":0.8477,"
                          "\"speed\":" SPEED(
                              1.9) "}],\"served\":{\"folder\":\"quantized\"},"
                                   "\"faster\":{\"folder\":\"float\",\"text\":\"It is slower.\"}}}",
        dir);
    assert_non_null(
        strstr(text, "as trained      7.7 MB, accuracy 0.8637, 4.6 ms per sample in E"));
    assert_non_null(
        strstr(text, "float         206.9 kB, accuracy 0.8478, 1.3 ms per sample in E"));
    assert_non_null(
        strstr(text, "quantized      67.5 kB, accuracy 0.8477, 1.9 ms per sample in E"));
    assert_non_null(strstr(text, "/export/float\n                     It is slower.\n"));
    free(text);
}

static void a_part_of_an_epoch_is_no_pass(void **state)
{
    (void)state;
    char dir[32];
    char *text = summary_of("{\"status\":\"stopped\",\"samples\":1280,\"epochs\":0.0213,\"ledger\":"
                            "{\"passes\":1,\"missing\":0,\"duplicated\":0}}",
                            dir);
    assert_non_null(
        strstr(text, "1280 samples trained (0.02 epochs), 0 samples missing, 0 duplicated\n"));
    free(text);
    text = summary_of("{\"status\":\"completed\",\"samples\":120000,\"epochs\":2.0,\"ledger\":{"
                      "\"passes\":2,\"missing\":0,\"duplicated\":0}}",
                      dir);
    assert_non_null(strstr(text, " 2 epochs, 0 samples missing, 0 duplicated\n"));
    free(text);
    text = summary_of("{\"epochs\":2.0,\"ledger\":{\"passes\":2,\"missing\":0,\"duplicated\":0},"
                      "\"status\":\"completed\",\"notices\":[{\"kind\":\"data_differ\"}]}",
                      dir);
    assert_non_null(strstr(text, "0 duplicated (not reliable"));
    free(text);
}

static void the_end_is_told_without_control_characters(void **state)
{
    (void)state;
    static const char report[] = "{\"name\":\"a\\u001b]0;x\\u0007\",\"status\":\"failed\","
                                 "\"error\":\"said \\u001b[31m\",\"steps\":3}";
    char dir[32], *text = summary_of(report, dir);
    assert_non_null(strstr(text, "a?]0;x?: failed\n"));
    assert_non_null(strstr(text, "said ?[31m\n"));
    assert_null(strchr(text, 033));
    free(text);
}

static void an_export_shows_its_newest_whole_line(void **state)
{
    (void)state;
    char dir[] = "/tmp/viaduct-live-XXXXXX", logs[40], path[80], line[80] = "finishing";
    assert_non_null(mkdtemp(dir));
    snprintf(logs, sizeof logs, "%s/log", dir);
    snprintf(path, sizeof path, "%s/export-a-0.out", logs);
    assert_false(export_progress(dir, 0, line, sizeof line));
    assert_int_equal(mkdir(logs, 0700), 0);
    FILE *log = fopen(path, "w");
    assert_non_null(log);
    fputs("viaduct export: first\nviaduct export: gguf\033: writing\nnoise\nviaduct export: ha",
          log);
    fclose(log);
    assert_false(export_progress(dir, time(NULL) + 1000, line, sizeof line)); /* of a run before */
    assert_string_equal(line, "finishing");
    assert_true(export_progress(dir, 0, line, sizeof line));
    assert_string_equal(line, "exporting  gguf?: writing");
    assert_int_equal(unlink(path) | rmdir(logs) | rmdir(dir), 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_narrow_terminal_drops_the_least_important),
        cmocka_unit_test(what_is_not_known_is_not_shown),
        cmocka_unit_test(a_stopped_run_is_not_done),
        cmocka_unit_test(a_run_that_ends_has_no_rates_and_misses_nobody),
        cmocka_unit_test(an_unchanged_program_shows_its_start_its_copy_and_awaited_ranks),
        cmocka_unit_test(an_own_loop_has_steps_without_a_total_and_names_whom_it_waits_for),
        cmocka_unit_test(paths_of_the_summary_can_be_opened),
        cmocka_unit_test(each_file_stands_beside_the_original),
        cmocka_unit_test(a_part_of_an_epoch_is_no_pass),
        cmocka_unit_test(the_end_is_told_without_control_characters),
        cmocka_unit_test(an_export_shows_its_newest_whole_line),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
