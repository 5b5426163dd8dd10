/* Files of a model: they have its weights, bit by bit, and an evaluation finds the same. */
#include <math.h>

#include "worker/engine/engine.h"
#include "tests/unit/export/export_place.h"

static const struct model_config tiny = {.family = MODEL_MLP,
                                         .classes = 2,
                                         .channels = 1,
                                         .height = 1,
                                         .width = 2,
                                         .mean = {0.5f},
                                         .deviation = {0.25f, 1, 1, 1}};

static void logits_of(const struct exported_model *m, float *out, uint32_t count)
{
    struct err e = ERR_INIT;
    struct device *d;
    struct engine *engine;
    struct test_random random = {3, 0};
    float *pixels = malloc(sizeof *pixels * count * 63);
    for (uint32_t i = 0; i < count * 63; i++)
        pixels[i] = philox_unit(test_u32(&random));
    assert_ok(device_open("cpu", &d, &e));
    assert_ok(engine_open(m->graph, &m->layout, d, 1, count, &engine, &e));
    assert_ok(engine_set_weights(engine, m->weights, &e));
    assert_ok(engine_infer(engine, pixels, count, out, &e));
    engine_close(engine);
    device_close(d);
    free(pixels);
}

static void test_files_hold_the_same_model(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct place p;
    struct exported_model from_file, from_checkpoint;
    char path[200];
    float want[8 * 5], got[8 * 5];
    place_open(&p, "");
    assert_ok(exported_model_write(&p.m, p.run, EXPORT_ONNX | EXPORT_SAFETENSORS, &e));
    assert_int_equal(exported_model_write(&p.m, p.run, 0, &e), ERR_USAGE);
    snprintf(path, sizeof path, "%s/model.onnx", p.run);
    assert_ok(exported_model_open(path, &from_file, &e));
    snprintf(path, sizeof path, "%s/ckpt/cloud/step-00000003", p.run);
    assert_ok(exported_model_open(path, &from_checkpoint, &e));
    assert_memory_equal(from_file.weights, p.m.weights, p.m.weights_bytes);
    assert_memory_equal(from_checkpoint.weights, p.m.weights, p.m.weights_bytes);
    logits_of(&p.m, want, 8);
    logits_of(&from_file, got, 8);
    assert_memory_equal(want, got, sizeof want);
    logits_of(&from_checkpoint, got, 8);
    assert_memory_equal(want, got, sizeof want);
    exported_model_close(&from_file);
    exported_model_close(&from_checkpoint);
    snprintf(path, sizeof path, "%s/nothing", p.run);
    assert_int_equal(exported_model_open(path, &from_file, &e), ERR_NOT_FOUND);
    assert_int_equal(exported_model_open(p.run, &from_file, &e), ERR_NOT_FOUND);
    place_close(&p);
}

static void test_safetensors_bytes(void **state)
{
    (void)state;
    static const char header[] =
        "{\"__metadata__\":{\"format\":\"pt\",\"viaduct.labels\":\"[\\\"0\\\",\\\"1\\\"]\","
        "\"viaduct.model\":\"{\\\"batch_norm\\\":false,\\\"classes\\\":2,"
        "\\\"conv\\\":[],\\\"deviation\\\":[0.25,1,1,1],\\\"family\\\":\\\"mlp\\\",\\\"hidden\\\":["
        "],\\\"input\\\":[1,1,2],\\\"loss\\\":\\\"cross_entropy\\\","
        "\\\"mean\\\":[0.5,0,0,0]}\"},\"fc1.bias\":{\"dtype\":\"F32\",\"shape\":[2],\"data_"
        "offsets\":[0,8]},"
        "\"fc1.weight\":{\"dtype\":\"F32\",\"shape\":[2,2],\"data_offsets\":[8,24]}}";
    struct err e = ERR_INIT;
    struct exported_model m;
    void *image;
    size_t size;
    make(&m, &tiny, 1);
    for (int i = 0; i < 4; i++)
        m.weights[i] = (float)(i + 1);
    m.weights[64] = -1;
    m.weights[65] = 0.5f;
    assert_ok(safetensors_image(&m, &image, &size, &e));
    uint64_t length;
    memcpy(&length, image, 8);
    assert_int_equal(length % 8, 0);
    assert_int_equal(length, (sizeof header - 1 + 7) / 8 * 8);
    assert_int_equal(size, 8 + length + 24);
    assert_memory_equal((char *)image + 8, header, sizeof header - 1);
    for (uint64_t i = sizeof header - 1; i < length; i++)
        assert_int_equal(((char *)image)[8 + i], ' ');
    static const float data[6] = {-1, 0.5f, 1, 2, 3, 4};
    assert_memory_equal((char *)image + 8 + length, data, sizeof data);
    free(image);
    exported_model_close(&m);
}

/* ---- a checkpoint as safetensors files ---- */
/* What a file says of a tensor: its dtype, and where its data begins. */
static const char *tensor_in(const char *file, const char *name, const char *dtype)
{
    uint64_t length, from;
    char key[100], header[5000];
    memcpy(&length, file, 8);
    snprintf(header, sizeof header, "%.*s", (int)length, file + 8);
    snprintf(key, sizeof key, "\"%s\":{\"dtype\":\"%s\",", name, dtype);
    const char *at = strstr(header, key);
    assert_non_null(at);
    assert_int_equal(sscanf(strstr(at, "data_offsets"), "data_offsets\":[%lu,", &from), 1);
    return file + 8 + length + from;
}

static char *file_of(const char *dir, const char *name)
{
    struct err e = ERR_INIT;
    char path[300];
    void *bytes;
    size_t size;
    snprintf(path, sizeof path, "%s/%s", dir, name);
    assert_ok(fs_read_file(&fs_real, path, 1 << 20, &bytes, &size, &e));
    return bytes;
}

static void convert_sample(const char *dir, const char *type, const char *file_bytes,
                           struct converted *done)
{
    struct err e = ERR_INIT;
    struct ckpt_manifest m;
    struct conversion how;
    char from[200], out[200];
    snprintf(from, sizeof from, "%s/ckpt", dir);
    snprintf(out, sizeof out, "%s/m.safetensors", dir);
    assert_ok(conversion_parse(out, type, file_bytes, &how, &e));
    assert_ok(ckpt_open(&fs_real, from, &m, &e));
    assert_ok(checkpoint_convert(from, &m, &how, done, &e));
    ckpt_manifest_fini(&m);
}

static unsigned files_in(const char *dir)
{
    unsigned n = 0;
    DIR *d = opendir(dir);
    for (struct dirent *e; (e = readdir(d));)
        n += e->d_name[0] == 'm';
    closedir(d);
    return n;
}

static void test_conversion(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct sample s;
    struct converted done;
    char dir[] = "/tmp/viaduct-convert-XXXXXX", path[100];
    assert_non_null(mkdtemp(dir));
    snprintf(path, sizeof path, "%s/ckpt", dir);
    assert_ok(sample_open(&s, 200, &e));
    assert_ok(sample_write(&s, &fs_real, path, &e));
    convert_sample(dir, NULL, NULL, &done);
    assert_int_equal(done.tensors, 4);
    assert_int_equal(done.files, 1);
    char *file = file_of(dir, "m.safetensors");
    for (uint32_t t = 0; t < s.l.tensor_count; t++) {
        const struct tensor_desc *d = &s.l.tensors[t];
        assert_memory_equal(tensor_in(file, d->name, "F32"), s.weights + d->offset, d->elems * 4);
    }
    free(file);

    /* 0.28 MB and a rest: the first tensor alone is larger than a file may be */
    struct conversion how;
    assert_int_equal(conversion_parse("m.safetensors", NULL, "5Gb", &how, &e), ERR_USAGE);
    assert_int_equal(conversion_parse("m.safetensors", "fp8", NULL, &how, &e), ERR_USAGE);
    assert_int_equal(conversion_parse("m.bin", NULL, NULL, &how, &e), ERR_USAGE);
    assert_ok(conversion_parse("m.safetensors", "bf16", "1.5GB", &how, &e));
    assert_int_equal(how.file_bytes, 1500000000);
    struct ckpt_manifest m;
    snprintf(path, sizeof path, "%s/ckpt", dir);
    assert_ok(ckpt_open(&fs_real, path, &m, &e));
    snprintf(path, sizeof path, "%s/m.safetensors", dir);
    how = (struct conversion){
        .out = path, .one_type = true, .type = TENSOR_FP16, .file_bytes = 100000};
    char from[100];
    snprintf(from, sizeof from, "%s/ckpt", dir);
    assert_ok(checkpoint_convert(from, &m, &how, &done, &e));
    ckpt_manifest_fini(&m);
    assert_int_equal(done.files, 2);
    assert_int_equal(files_in(dir), 3); /* the file of before is gone */
    file = file_of(dir, "m.safetensors.index.json");
    assert_non_null(strstr(file, "\"fc/weight\": \"m-00001-of-00002.safetensors\""));
    assert_non_null(strstr(file, "\"running_mean\": \"m-00002-of-00002.safetensors\""));
    free(file);
    file = file_of(dir, "m-00002-of-00002.safetensors");
    uint16_t half;
    memcpy(&half, tensor_in(file, "running_mean", "F16"), 2);
    assert_int_equal(half, 0x7c00); /* 71,304 is too large for it */
    free(file);

    convert_sample(dir, "bf16", NULL, &done);
    assert_int_equal(files_in(dir), 1);
    sample_close(&s);
    snprintf(path, sizeof path, "rm -r %s", dir);
    assert_int_equal(system(path), 0);
}

/* As a PyTorch script declares its model: half precision, a tied weight, a counter, and what the
 * script keeps for itself. */
static void test_conversion_of_types(void **state)
{
    (void)state;
    static const struct tensor_desc tensors[] = {
        {.name = "embed",
         .kind = TENSOR_PARAMETER,
         .type = TENSOR_BF16,
         .dim_count = 1,
         .dims = {3}},
        {.name = "count",
         .kind = TENSOR_STATE,
         .rules = TENSOR_DELTA,
         .type = TENSOR_INT64,
         .dim_count = 2,
         .dims = {2, 8}},
        {.name = "head", .kind = TENSOR_PARAMETER, .alias = 1, .dim_count = 1, .dims = {3}},
        {.name = "wide", .kind = TENSOR_PARAMETER, .type = TENSOR_FP64, .dim_count = 0},
        {.name = "viaduct.schedule", .kind = TENSOR_STATE, .dim_count = 1, .dims = {5}}};
    static const int64_t counts[] = {-1, 1234567890123456789};
    static const uint16_t bf16[] = {0x3f80, 0xc040, 0x3f81};
    struct err e = ERR_INIT;
    struct sample s = {0};
    struct converted done;
    char dir[] = "/tmp/viaduct-convert-XXXXXX", path[100];
    assert_non_null(mkdtemp(dir));
    snprintf(path, sizeof path, "%s/ckpt", dir);
    assert_ok(layout_init(&s.l, tensors, ARRAY_LEN(tensors), &e));
    s.weights = calloc(s.l.elems, 4);
    s.slot[0] = calloc(s.l.elems, 4);
    s.slot[1] = calloc(s.l.elems, 4);
    s.shard = calloc(s.l.block_count, sizeof *s.shard);
    s.shard[s.l.block_count - 1] = 1;
    s.meta = (struct ckpt_meta){.generation = 1,
                                .step = 3,
                                .samples_per_pass = 60,
                                .phase = "train",
                                .optimizer = "adamw",
                                .slot_count = 2,
                                .slot_name = {"exp_avg", "exp_avg_sq"}};
    memcpy(s.weights, (float[]){1, -3, 1.0066f}, 12);
    for (unsigned i = 0; i < sizeof counts; i++)
        s.weights[s.l.tensors[1].offset + i] = ((const uint8_t *)counts)[i];
    s.weights[s.l.tensors[3].offset] = 0.1f;
    assert_ok(sample_write(&s, &fs_real, path, &e));
    convert_sample(dir, NULL, NULL, &done);
    assert_int_equal(done.tensors, 4);
    char *file = file_of(dir, "m.safetensors");
    assert_memory_equal(tensor_in(file, "embed", "BF16"), bf16, sizeof bf16);
    assert_memory_equal(tensor_in(file, "head", "BF16"), bf16, sizeof bf16);
    assert_memory_equal(tensor_in(file, "count", "I64"), counts, sizeof counts);
    double wide = 0.1f;
    assert_memory_equal(tensor_in(file, "wide", "F64"), &wide, sizeof wide);
    free(file);
    convert_sample(dir, "fp32", NULL, &done); /* integers stay */
    file = file_of(dir, "m.safetensors");
    assert_memory_equal(tensor_in(file, "head", "F32"), s.weights, 12);
    assert_memory_equal(tensor_in(file, "count", "I64"), counts, sizeof counts);
    free(file);
    sample_close(&s);
    snprintf(path, sizeof path, "rm -r %s", dir);
    assert_int_equal(system(path), 0);
}

static void test_evaluation(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct place p;
    static struct job job;
    struct dataset data;
    struct device *d;
    struct engine *engine;
    struct lane_metrics want;
    struct evaluation one, other;
    char path[200], labels[200];
    place_open(&p, "");
    snprintf(path, sizeof path, "%s/spec.yaml", p.run);
    assert_ok(job_load(&job, path, NULL, 0, false, &e));
    snprintf(path, sizeof path, "%s/images", p.run);
    snprintf(labels, sizeof labels, "%s/labels", p.run);
    assert_ok(dataset_open_idx(&data, path, labels, 1, 9, 7, 5, &e));
    assert_ok(device_open("cpu", &d, &e));
    assert_ok(engine_open(p.m.graph, &p.m.layout, d, 1, 64, &engine, &e));
    assert_ok(engine_set_weights(engine, p.m.weights, &e));
    assert_ok(engine_eval(engine, data.pixels, data.labels, data.count, &want, &e));
    assert_ok(exported_model_evaluate(&p.m, &job.spec, 1, &one, &e));
    assert_int_equal(one.samples, SAMPLES);
    assert_true(fabs(one.loss - want.loss_sum / SAMPLES) < 1e-6 * one.loss);
    assert_true(one.accuracy == (double)want.correct / SAMPLES);
    for (unsigned threads = 0; threads < 6; threads++) {
        assert_ok(exported_model_evaluate(&p.m, &job.spec, threads, &other, &e));
        assert_true(other.loss == one.loss && other.accuracy == one.accuracy &&
                    other.samples == one.samples);
    }
    engine_close(engine);
    device_close(d);
    dataset_close(&data);
    job_fini(&job);
    place_close(&p);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_files_hold_the_same_model),
        cmocka_unit_test(test_safetensors_bytes),
        cmocka_unit_test(test_conversion),
        cmocka_unit_test(test_conversion_of_types),
        cmocka_unit_test(test_evaluation),
    };
    return cmocka_run_group_tests_name("model files", tests, NULL, NULL);
}
