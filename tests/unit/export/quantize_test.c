/* Quantized models: the accuracy gate, the ways to pass it, ranges of values. */
#include <math.h>

#include "tests/unit/export/export_place.h"

#define QUANTIZE \
    "export: {quantize: {images: 64}, gate: {max_drop: %s}, to: [onnx, safetensors, triton]}"

static const char *const whole[] = {
    "export/float/model.onnx",      "export/float/model.safetensors",
    "export/quantized/model.onnx",  "export/quantized/model.safetensors",
    "export/triton/t/config.pbtxt", "export/triton/t/labels.txt",
    "export/triton/t/1/model.onnx", "export/card/model-card.json",
    "export/card/model-card.md",    "export/card/model-card.html"};

static void quantize_place(struct place *p, const char *max_drop)
{
    char more[200];
    snprintf(more, sizeof more, QUANTIZE, max_drop);
    place_open(p, more);
}

static bool same_file(const struct place *p, const char *a, const char *b)
{
    struct err e = ERR_INIT;
    char path[2][200];
    void *text[2];
    size_t n[2];
    snprintf(path[0], sizeof path[0], "%s/%s", p->run, a);
    snprintf(path[1], sizeof path[1], "%s/%s", p->run, b);
    for (int i = 0; i < 2; i++)
        assert_ok(fs_read_file(&fs_real, path[i], 1 << 24, &text[i], &n[i], &e));
    bool same = n[0] == n[1] && memcmp(text[0], text[1], n[0]) == 0;
    free(text[0]);
    free(text[1]);
    return same;
}

static void test_quantized_is_published(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct place p;
    static struct job job;
    struct exported_model m;
    struct evaluation one, other;
    char path[200], want[100];
    quantize_place(&p, "0.2");
    assert_int_equal(attempt(&p, "1", "3", NULL, 0), 0);
    for (unsigned i = 0; i < ARRAY_LEN(whole); i++)
        assert_true(exists(&p, whole[i]));
    assert_true(same_file(&p, "export/triton/t/1/model.onnx", "export/quantized/model.onnx"));
    snprintf(path, sizeof path, "%s/spec.yaml", p.run);
    assert_ok(job_load(&job, path, NULL, 0, false, &e));
    snprintf(path, sizeof path, "%s/export/quantized/model.onnx", p.run);
    assert_ok(exported_model_open(path, &m, &e));
    assert_true(m.quantized && !m.graph);
    assert_ok(exported_model_evaluate(&m, &job.spec, 1, &one, &e));
    for (unsigned threads = 2; threads < 5; threads++) {
        assert_ok(exported_model_evaluate(&m, &job.spec, threads, &other, &e));
        assert_true(other.loss == one.loss && other.accuracy == one.accuracy &&
                    other.samples == SAMPLES);
    }
    char *text = text_of(&p, "export/result.json");
    snprintf(want, sizeof want, "\"quantized\":{\"accuracy\":%.17g,\"bytes\":", one.accuracy);
    assert_non_null(strstr(text, want));
    assert_non_null(strstr(text, "\"passed\":true"));
    assert_non_null(strstr(text, "\",\"rung\":\"mse ranges of 64 images\"}}"));
    free(text);
    exported_model_close(&m);
    job_fini(&job);
    place_close(&p);
}

/* The same bytes from another attempt; and what an earlier one published goes when the spec no
 * longer asks for it. */
static void test_quantized_again_and_not_any_more(void **state)
{
    (void)state;
    struct place p;
    char a[200], b[200];
    quantize_place(&p, "0.2");
    assert_int_equal(attempt(&p, "1", "3", NULL, 0), 0);
    for (unsigned i = 0; i < 7; i++) { /* but the card, which holds measured times */
        snprintf(a, sizeof a, "%s/%s", p.run, whole[i]);
        snprintf(b, sizeof b, "%s/before-%u", p.run, i);
        assert_int_equal(link(a, b), 0);
    }
    assert_int_equal(attempt(&p, "2", "3", NULL, 0), 0);
    for (unsigned i = 0; i < 7; i++) {
        snprintf(b, sizeof b, "before-%u", i);
        assert_true(same_file(&p, whole[i], b));
    }
    with_eval(p.run, "");
    assert_int_equal(attempt(&p, "3", "3", NULL, 0), 0);
    check_result(&p, true);
    assert_false(exists(&p, "export/quantized"));
    assert_false(exists(&p, "export/triton"));
    assert_true(is_swept(&p));
    place_close(&p);
}

static void test_quantized_killed_anywhere(void **state)
{
    (void)state;
    static const char *const at[] = {"export-write:kill:3",  "export-write:kill:5",
                                     "export-rename:kill",   "export-rename:kill:2",
                                     "export-rename:kill:3", "export-rename:kill:4"};
    for (unsigned i = 0; i < ARRAY_LEN(at); i++) {
        struct place p;
        quantize_place(&p, "0.2");
        assert_true(WIFSIGNALED(attempt(&p, "1", "3", at[i], 0)));
        assert_false(exists(&p, "export/result.json"));
        assert_int_equal(attempt(&p, "2", "3", at[i], 0), 0);
        for (unsigned k = 0; k < ARRAY_LEN(whole); k++)
            assert_true(exists(&p, whole[k]));
        assert_true(is_swept(&p));
        /* while all is there: whatever moment the next one dies at, every folder is whole */
        assert_true(WIFSIGNALED(attempt(
                        &p, "3", "3", i % 2 ? "export-rename:kill:2" : "export-write:kill:5", 0)) ||
                    i == 1 || i == 3);
        for (unsigned k = 0; k < ARRAY_LEN(whole); k++)
            assert_true(exists(&p, whole[k]));
        place_close(&p);
    }
}

static void test_failed_gate(void **state)
{
    (void)state;
    struct place p;
    quantize_place(&p, "0.2");
    assert_int_equal(attempt(&p, "1", "3", NULL, 0), 0);
    char more[200];
    snprintf(more, sizeof more, QUANTIZE, "-1"); /* every sample won: out of reach */
    with_eval(p.run, more);
    for (unsigned again = 2; again < 4; again++) {
        assert_int_equal(WEXITSTATUS(attempt(&p, again == 2 ? "2" : "3", "3", NULL, 0)), 3);
        char *out = text_of(&p, "out"), *text = text_of(&p, "export/result.json");
        assert_non_null(strstr(out, "viaduct: export: the gate failed"));
        assert_non_null(strstr(out, "export/float"));
        assert_true(exists(&p, "export/float/model.onnx"));
        /* not even the earlier one: it is not of this stage */
        assert_false(exists(&p, "export/quantized"));
        assert_true(same_file(&p, "export/triton/t/1/model.onnx", "export/float/model.onnx"));
        assert_non_null(strstr(text, "\"passed\":false"));
        assert_non_null(strstr(text, "\"quantized\":null}"));
        /* each rung is named */
        assert_non_null(strstr(text, "percentile ranges of 64 images\""));
        assert_non_null(strstr(text, "mse ranges of 64 images\""));
        assert_non_null(strstr(text, "ranges of 256 images\""));
        assert_non_null(strstr(text, ", in float: "));
        assert_true((again == 2) == !strstr(out, "the gate failed before"));
        free(out);
        free(text);
    }
    snprintf(more, sizeof more, "%s/labels", p.run); /* corrected where they lie: decided anew */
    int fd = open(more, O_WRONLY);
    assert_int_equal(pwrite(fd, (uint8_t[]){4}, 1, 8 + SAMPLES / 2), 1);
    assert_int_equal(pwrite(fd, (uint8_t[]){3}, 1, 8 + SAMPLES / 2 + 1), 1);
    close(fd);
    assert_int_equal(WEXITSTATUS(attempt(&p, "5", "3", NULL, 0)), 3);
    char *anew = text_of(&p, "out");
    assert_non_null(strstr(anew, "the gate failed: the best of "));
    free(anew);
    /* another spec: decided anew */
    with_eval(p.run, "export: {quantize: {images: 64}, gate: {max_drop: 0.2}}");
    assert_int_equal(attempt(&p, "4", "3", NULL, 0), 0);
    assert_true(exists(&p, "export/quantized/model.onnx"));
    place_close(&p);
}

/* 613 samples cannot tell a drop of 0.4 %. */
static void test_few_samples(void **state)
{
    (void)state;
    for (unsigned i = 0; i < 2; i++) {
        struct place p;
        quantize_place(&p, i ? "0.004" : "0.005");
        attempt(&p, "1", "3", NULL, 0);
        char *text = text_of(&p, "log/export-onprem-1.jsonl");
        assert_non_null(text);
        assert_int_equal(strstr(text, "can stay undetected") != NULL, i);
        free(text);
        place_close(&p);
    }
}

/* Quantization may well hold the accuracy of a model that answers with NaN: it is refused
 * before. */
static void test_diverged(void **state)
{
    (void)state;
    struct place p;
    quantize_place(&p, "0.2");
    for (uint32_t t = 0; t < p.m.layout.tensor_count; t++)
        p.m.weights[p.m.layout.tensors[t].offset] = NAN;
    write_checkpoint(p.run, "onprem", &p.m, p.json, 4);
    assert_int_equal(WEXITSTATUS(attempt(&p, "1", "4", NULL, 0)), 3);
    char *out = text_of(&p, "out");
    assert_non_null(strstr(out, "diverged"));
    free(out);
    assert_false(exists(&p, "export/float"));
    assert_false(exists(&p, "export/result.json"));
    place_close(&p);
}

/* A layer that sums too much stays in float at every rung; one of the others stays integer, to the
 * last rung. */
static void test_ladder_of_a_deep_layer(void **state)
{
    (void)state;
    static const struct model_config deep = {.family = MODEL_MLP,
                                             .classes = 5,
                                             .channels = 1,
                                             .height = 182,
                                             .width = 182,
                                             .hidden_count = 2,
                                             .hidden = {4, 4},
                                             .mean = {0.5f},
                                             .deviation = {0.25f, 1, 1, 1}};
    static struct job_spec spec = {.quantize = {.images = 16, .max_drop = -1}};
    static uint8_t with_float[32];
    static struct ladder l;
    struct err e = ERR_INIT;
    struct place p;
    struct exported_model m;
    struct dataset data;
    struct log log;
    char images[200], labels[200];
    place_open(&p, "");
    write_images(p.run, 32, 182, 182);
    snprintf(images, sizeof images, "%s/images", p.run);
    snprintf(labels, sizeof labels, "%s/labels", p.run);
    assert_ok(dataset_open_idx(&data, images, labels, 1, 182, 182, 5, &e));
    make(&m, &deep, 5);
    log_open(&log, "/dev/null", "test", "");
    struct ladder_input in = {&m, &data, &data, with_float, &spec, &log, with_float};
    assert_ok(ladder_climb(&in, &l, &e));
    /* four ways, more images, one of two layers back to float */
    assert_int_equal(l.count, 6);
    for (unsigned i = 0; i < l.count; i++)
        assert_true(!(l.rung[i].layers & 1) && l.rung[i].layers && !l.rung[i].gate.passed);
    ladder_close(&l);
    log_close(&log);
    exported_model_close(&m);
    dataset_close(&data);
    place_close(&p);
}

static void test_gate(void **state)
{
    (void)state;
    enum { N = 10000 };
    static uint8_t labels[N], floats[N], integers[N];
    memset(labels, 1, N);
    memset(floats, 1, N);
    memset(integers, 1, N);
    struct gate g = gate_decide(labels, floats, integers, N, 1, 0);
    assert_true(g.passed && g.drop == 0 && g.low95 == 0);
    memset(integers, 2, 40);
    memset(floats + 40, 2, 20);
    g = gate_decide(labels, floats, integers, N, 1, 0.005);
    /* won 20, lost 40 of 10,000: the bound is near the normal one, -0.002 - 1.645 * sqrt(60) /
     * 10000 */
    assert_true(fabs(g.drop - 0.002) < 1e-12);
    assert_true(fabs(g.low95 - (-0.002 - 1.645 * sqrt(60) / N)) < 1.5e-4);
    assert_true(g.passed && !gate_decide(labels, floats, integers, N, 1, 0.003).passed);
    struct gate same = gate_decide(labels, floats, integers, N, 1, 0.005),
                other = gate_decide(labels, floats, integers, N, 2, 0.005);
    assert_true(same.low95 == g.low95 && fabs(other.low95 - g.low95) < 1e-4);
    memset(floats, 1, N);
    memset(integers, 2, N);
    g = gate_decide(labels, floats, integers, N, 1, 0.5);
    assert_true(!g.passed && g.drop == 1 && g.low95 == -1);
}

/* Ranges: what the methods cut of one long tail, and that order and batches do not matter. */
static void test_calibration(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct place p;
    struct dataset data;
    struct quantized_model *m;
    struct calibration *few, *all;
    static struct value_range range[4][GRAPH_EDGES_MAX];
    char images[200], labels[200];
    place_open(&p, "");
    snprintf(images, sizeof images, "%s/images", p.run);
    snprintf(labels, sizeof labels, "%s/labels", p.run);
    assert_ok(dataset_open_idx(&data, images, labels, 1, 9, 7, 5, &e));
    assert_ok(quantized_model_fold(p.m.graph, &p.m.layout, p.m.weights, &m, &e));
    assert_ok(calibration_measure(m, &data, 7, 100, &few, &e));
    assert_ok(calibration_measure(m, &data, 7, 1000000, &all, &e));
    assert_int_equal(calibration_images(few), 100);
    assert_int_equal(calibration_images(all), SAMPLES);
    bool seen[SAMPLES] = {false};
    for (unsigned i = 0; i < SAMPLES; i++) {
        uint64_t at = calibration_sample(7, SAMPLES, i);
        assert_true(at < SAMPLES && !seen[at]);
        seen[at] = true;
    }
    for (int how = CALIBRATION_MSE; how <= CALIBRATION_MINMAX; how++)
        calibration_ranges(all, (enum job_calibration)how, range[how]);
    unsigned looked = 0;
    for (uint32_t n = 0; n < m->graph->node_count; n++) {
        uint16_t edge = m->graph->node[n].out[0];
        struct value_range whole_range = range[CALIBRATION_MINMAX][edge];
        if (m->graph->node[n].op == OP_NORMALIZE)
            assert_true(fabsf(whole_range.lo + 0.4f / 0.3f) < 1e-6f &&
                        fabsf(whole_range.hi - 2) < 1e-6f);
        if (m->graph->node[n].op != OP_RELU)
            continue;
        looked++;
        assert_true(whole_range.lo == 0 && whole_range.hi > 0);
        for (int how = CALIBRATION_MSE; how < CALIBRATION_MINMAX; how++) {
            assert_true(range[how][edge].lo == 0 && range[how][edge].hi <= whole_range.hi);
            assert_true(range[how][edge].hi > 0.2f * whole_range.hi);
        }
    }
    assert_int_equal(looked, 3);
    calibration_free(few);
    calibration_free(all);
    quantized_model_free(m);
    dataset_close(&data);
    place_close(&p);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_quantized_is_published),
        cmocka_unit_test(test_quantized_again_and_not_any_more),
        cmocka_unit_test(test_quantized_killed_anywhere),
        cmocka_unit_test(test_failed_gate),
        cmocka_unit_test(test_ladder_of_a_deep_layer),
        cmocka_unit_test(test_diverged),
        cmocka_unit_test(test_few_samples),
        cmocka_unit_test(test_gate),
        cmocka_unit_test(test_calibration),
    };
    return cmocka_run_group_tests_name("quantized models", tests, NULL, NULL);
}
