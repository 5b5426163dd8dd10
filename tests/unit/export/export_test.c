/* The export of a run: complete or not there, whatever dies, is damaged or is missing. */
#include "tests/unit/export/export_place.h"

static void test_killed_anywhere_and_started_again(void **state)
{
    (void)state;
    static const char *const at[] = {"export-start:kill", "export-write:kill",
                                     "export-write:kill:2", "export-rename:kill",
                                     "export-write:exit"};
    for (unsigned i = 0; i < ARRAY_LEN(at); i++) {
        struct place p;
        place_open(&p, "");
        int status = attempt(&p, "1", "3", at[i], 0);
        assert_true(WIFSIGNALED(status) || (WIFEXITED(status) && WEXITSTATUS(status) == 1));
        assert_false(exists(&p, "export/result.json"));
        assert_false(exists(&p, "export/float"));
        /* a failpoint fires once in a run */
        assert_int_equal(attempt(&p, "2", "3", at[i], 0), 0);
        check_result(&p, true);
        assert_true(is_swept(&p));
        /* and when the files are there already: another killed attempt leaves them whole, one more
         * replaces them */
        attempt(&p, "3", "3", i == 2 ? "export-rename:kill" : "export-write:kill:2", 0);
        check_result(&p, true);
        assert_int_equal(attempt(&p, "4", "3", NULL, 0), 0);
        check_result(&p, true);
        assert_true(is_swept(&p));
        place_close(&p);
    }
}

/* A resume counts attempts from 1 again. One of the start before that was stopped and goes on does
 * not meet the new one's files. */
static void test_late_process_of_the_same_number(void **state)
{
    (void)state;
    struct place p;
    place_open(&p, "");
    pid_t late = attempt_start(&p, "1", "3", "export-write:stop", 0);
    assert_true(WIFSTOPPED(ended(late)));
    pid_t next = attempt_start(&p, "1", "3", "export-rename:stop", 0);
    assert_true(WIFSTOPPED(ended(next)));
    kill(late, SIGCONT);
    assert_int_equal(WEXITSTATUS(ended(late)), 4);
    assert_false(exists(&p, "export/float"));
    kill(next, SIGCONT);
    assert_int_equal(ended(next), 0);
    check_result(&p, true);
    assert_true(is_swept(&p));
    place_close(&p);
}

static void test_later_step_replaces(void **state)
{
    (void)state;
    struct place p;
    place_open(&p, "export: {to: [onnx, safetensors]}");
    assert_int_equal(attempt(&p, "1", "3", NULL, 0), 0);
    check_result(&p, true);
    exported_model_close(&p.m);
    make(&p.m, &cnn, 6);
    write_checkpoint(p.run, "cloud", &p.m, p.json, 8); /* own site has no copy of this one */
    assert_int_equal(attempt(&p, "2", "8", NULL, 0), 0);
    check_result(&p, true);
    struct err e = ERR_INIT;
    struct exported_model m;
    char path[200];
    snprintf(path, sizeof path, "%s/export/float/model.onnx", p.run);
    assert_ok(exported_model_open(path, &m, &e));
    assert_memory_equal(m.weights, p.m.weights, p.m.weights_bytes);
    exported_model_close(&m);
    place_close(&p);
}

static void refuses_what_needs_a_graph(const char *run)
{
    char path[200];
    const char *why;
    struct exported_model m;
    struct evaluation ev;
    struct err e = ERR_INIT;
    struct job_spec spec = {.has_eval = true, .eval = {"a", "b"}};
    snprintf(path, sizeof path, "%s/ckpt/onprem/step-00000004", run);
    assert_ok(exported_model_open(path, &m, &e));
    assert_int_equal(exported_model_formats(&m, EXPORT_ONNX | EXPORT_SAFETENSORS, &why),
                     EXPORT_SAFETENSORS);
    assert_non_null(strstr(why, "contains only tensors"));
    assert_int_equal(exported_model_write(&m, "/nowhere", EXPORT_ONNX, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "contains only tensors"));
    assert_int_equal(exported_model_evaluate(&m, &spec, 1, &ev, &e), ERR_USAGE);
    exported_model_close(&m);
}

static void test_without_export_or_eval_or_model(void **state)
{
    (void)state;
    struct place p;
    place_open(&p, "export: null");
    assert_int_equal(attempt(&p, "1", "3", NULL, 0), 0);
    check_result(&p, false);
    write_checkpoint(p.run, "onprem", &p.m, "", 4);
    with_eval(p.run, "");
    assert_int_equal(attempt(&p, "2", "4", NULL, 0), 0);
    char *text = text_of(&p, "export/result.json");
    assert_non_null(strstr(text, "{\"eval_accuracy\":null,\"eval_loss\":null,\"export\":{"));
    assert_non_null(strstr(text, "\"float\":"
                                 "{\"accuracy\":null,\"bytes\":"));
    /* its tensors; nobody knows its graph */
    assert_non_null(
        strstr(text, "\"latency_ms\":null,\"path\":\"export/float/model.safetensors\""));
    free(text);
    assert_true(exists(&p, "export/float/model.safetensors"));
    assert_false(exists(&p, "export/float/model.onnx"));
    refuses_what_needs_a_graph(p.run);
    write_spec(p.run, "");
    assert_int_equal(attempt(&p, "3", "3", NULL, 0), 0);
    text = text_of(&p, "export/result.json");
    assert_non_null(strstr(text, "{\"eval_accuracy\":null,\"eval_loss\":null,\"export\":{"));
    assert_non_null(strstr(text, "\"float\":{\"accuracy\":null,\"bytes\":"));
    free(text);
    place_close(&p);
}

static void damage(const struct place *p, const char *site)
{
    char dir[200], path[300];
    snprintf(dir, sizeof dir, "%s/ckpt/%s/step-00000003", p->run, site);
    sample_part(dir, 2, 3, path, sizeof path);
    FILE *f = fopen(path, "r+");
    assert_non_null(f);
    fseek(f, 2000, SEEK_SET);
    fputc(0x55, f);
    fclose(f);
}

static void test_damage_and_loss(void **state)
{
    (void)state;
    struct place p;
    place_open(&p, "");
    damage(&p, "onprem");
    assert_int_equal(attempt(&p, "1", "3", NULL, 0), 0); /* the other site's copy */
    check_result(&p, true);
    damage(&p, "cloud");
    assert_int_equal(WEXITSTATUS(attempt(&p, "2", "3", NULL, 0)), 3);
    char *out = text_of(&p, "out");
    assert_non_null(strstr(out, "viaduct: export: no checkpoint of step 3 in "));
    assert_non_null(strstr(out, "part-0002-00000003-00-"));
    free(out);
    assert_int_equal(WEXITSTATUS(attempt(&p, "3", "5", NULL, 0)), 4);
    place_close(&p);
}

/* What lies behind a link in RUN/export is not ours: the link goes, or is replaced. */
static void test_links_are_not_followed(void **state)
{
    (void)state;
    static const char *const link_name[] = {"export/triton", "export/float", "export/old~trash",
                                            "export/attempt-7.tmp"};
    struct place p;
    char path[200];
    place_open(&p, "");
    assert_int_equal(attempt(&p, "1", "3", NULL, 0), 0);
    snprintf(path, sizeof path, "%s/elsewhere", p.run);
    assert_int_equal(mkdir(path, 0755), 0);
    write_at(path, "kept", "x", 1);
    snprintf(path, sizeof path, "%s/export/float", p.run);
    char *argv[] = {"rm", "-rf", path, NULL};
    pid_t pid = fork();
    if (pid == 0)
        execvp("rm", argv), _exit(1);
    waitpid(pid, NULL, 0);
    for (unsigned i = 0; i < ARRAY_LEN(link_name); i++) {
        snprintf(path, sizeof path, "%s/%s", p.run, link_name[i]);
        assert_int_equal(symlink("../elsewhere", path), 0);
    }
    assert_int_equal(attempt(&p, "2", "3", NULL, 0), 0);
    check_result(&p, true);
    assert_true(exists(&p, "elsewhere/kept"));
    assert_false(exists(&p, "elsewhere/model.onnx"));
    for (unsigned i = 0; i < ARRAY_LEN(link_name); i++)
        assert_true(i == 1 || !exists(&p, link_name[i]));
    place_close(&p);
}

static void test_full_disk(void **state)
{
    (void)state;
    struct place p;
    place_open(&p, "");
    assert_int_equal(WEXITSTATUS(attempt(&p, "1", "3", NULL, 1500)), 3);
    char *out = text_of(&p, "out");
    assert_non_null(strstr(out, ".tmp/float/model.onnx"));
    free(out);
    assert_false(exists(&p, "export/result.json"));
    assert_true(is_swept(&p)); /* its room is free again */
    assert_int_equal(attempt(&p, "2", "3", NULL, 0), 0);
    check_result(&p, true);
    place_close(&p);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_killed_anywhere_and_started_again),
        cmocka_unit_test(test_late_process_of_the_same_number),
        cmocka_unit_test(test_later_step_replaces),
        cmocka_unit_test(test_without_export_or_eval_or_model),
        cmocka_unit_test(test_damage_and_loss),
        cmocka_unit_test(test_full_disk),
        cmocka_unit_test(test_links_are_not_followed),
    };
    return cmocka_run_group_tests_name("export", tests, NULL, NULL);
}
