/* The engine on a GPU against the engine on the CPU. Seeds are fixed: near a tie, rounding decides
 * which value a ReLU or a pool passes on, and both gradients are right. */
#include "tests/unit/unit.h"

#include <math.h>

#include "worker/engine/engine.h"

enum { SLOTS = 3, SAMPLES = 6, LANES = 3 };
#define TOLERANCE 3e-4 /* relative to the largest value of a tensor */

static struct device *cpu, *gpu;
static struct err e;

struct rig {
    struct graph *g;
    struct layout l;
    struct engine *on_cpu, *on_gpu;
    size_t bytes, lane_bytes;
    float *weights, *wanted, *got; /* pinned */
    float *gpu_weights, *gradient[SLOTS];
    uint8_t *pixels, labels[LANES * SAMPLES];
};

/* The copy is still under way when the lanes begin. */
static void set_weights(struct rig *r, uint64_t seed)
{
    struct test_random random = {seed, 0};
    graph_init_weights(r->g, &r->l, seed, r->weights);
    for (uint64_t i = 0; i < r->l.elems; i++)
        r->weights[i] += 0.05f * test_float(&random);
    assert_ok(engine_set_weights(r->on_cpu, r->weights, &e));
    assert_ok(stream_copy(engine_stream(r->on_gpu, 0), r->gpu_weights, SPACE_DEVICE, r->weights,
                          SPACE_HOST, r->bytes, NULL, &e));
    assert_ok(engine_set_weights(r->on_gpu, r->gpu_weights, &e));
}

static void rig_open(struct rig *r, struct model_config c)
{
    struct test_random random = {7, 0};
    for (unsigned i = 0; i < 4; i++) {
        c.mean[i] = 0.4f + 0.1f * i;
        c.deviation[i] = 0.3f - 0.05f * i;
    }
    assert_ok(graph_build(&c, &r->g, &e));
    assert_ok(graph_layout(r->g, &r->l, &e));
    assert_ok(engine_open(r->g, &r->l, cpu, 1, SAMPLES, &r->on_cpu, &e));
    assert_ok(engine_open(r->g, &r->l, gpu, SLOTS, SAMPLES, &r->on_gpu, &e));
    r->bytes = r->l.elems * sizeof(float);
    assert_ok(device_alloc_pinned(gpu, 3 * r->bytes, (void **)&r->weights, &e));
    r->wanted = r->weights + r->l.elems;
    r->got = r->wanted + r->l.elems;
    assert_ok(device_alloc(gpu, r->bytes, (void **)&r->gpu_weights, &e));
    for (unsigned i = 0; i < SLOTS; i++)
        assert_ok(device_alloc(gpu, r->bytes, (void **)&r->gradient[i], &e));
    r->lane_bytes = SAMPLES * c.channels * c.height * c.width;
    r->pixels = malloc(LANES * r->lane_bytes);
    for (size_t i = 0; i < LANES * r->lane_bytes; i++)
        r->pixels[i] = (uint8_t)test_u32(&random);
    for (size_t i = 0; i < sizeof r->labels; i++)
        r->labels[i] = (uint8_t)(test_u32(&random) % c.classes);
}

static void rig_close(struct rig *r)
{
    engine_close(r->on_cpu);
    engine_close(r->on_gpu);
    for (unsigned i = 0; i < SLOTS; i++)
        device_free(gpu, r->gradient[i], r->bytes);
    device_free(gpu, r->gpu_weights, r->bytes);
    device_free_pinned(gpu, r->weights, 3 * r->bytes);
    layout_fini(&r->l);
    graph_free(r->g);
    free(r->pixels);
}

static int begin(struct rig *r, unsigned slot, unsigned lane, uint32_t count, float *gradient)
{
    return engine_lane_begin(r->on_gpu, slot, r->pixels + lane * r->lane_bytes,
                             r->labels + lane * SAMPLES, count, gradient, &e);
}

static void same_metrics(struct lane_metrics got, struct lane_metrics wanted)
{
    assert_true(fabs(got.loss_sum - wanted.loss_sum) < 1e-4 * wanted.loss_sum);
    assert_int_equal(got.correct, wanted.correct);
    assert_int_equal(got.samples, wanted.samples);
    assert_int_equal(got.nonfinite, 0);
}

static void end_and_compare(struct rig *r, unsigned slot, unsigned lane, uint32_t count,
                            const float *gradient)
{
    struct lane_metrics got, wanted;
    struct handle done;
    assert_ok(engine_lane_end(r->on_gpu, slot, &got, &e));
    assert_ok(stream_copy(engine_stream(r->on_gpu, slot), r->got, SPACE_HOST, gradient,
                          SPACE_DEVICE, r->bytes, &done, &e));
    assert_ok(handle_wait(done, 60000, &e));
    assert_ok(engine_lane(r->on_cpu, 0, r->pixels + lane * r->lane_bytes,
                          r->labels + lane * SAMPLES, count, r->wanted, &wanted, &e));
    same_metrics(got, wanted);
    for (const struct tensor_desc *t = r->l.tensors; t < r->l.tensors + r->l.tensor_count; t++) {
        const float *a = r->got + t->offset, *b = r->wanted + t->offset;
        double largest = 0;
        for (uint64_t i = 0; i < t->elems; i++)
            largest = fmax(largest, fabs(b[i]));
        assert_true(largest > 0);
        for (uint64_t i = 0; i < t->elems; i++)
            if (!(fabs(a[i] - b[i]) <= TOLERANCE * largest))
                fail_msg("%s[%zu]: GPU %.9g, CPU %.9g", t->name, (size_t)i, a[i], b[i]);
    }
}

/* A replay must see new weights and samples. Another size or address needs another recording. */
static void check_model(struct model_config c, unsigned steps)
{
    static const uint32_t counts[] = {SAMPLES, SAMPLES, 1, SAMPLES, SAMPLES};
    struct lane_metrics got, wanted;
    struct rig r;
    rig_open(&r, c);
    for (unsigned step = 0; step < steps; step++) {
        uint32_t count = counts[step % ARRAY_LEN(counts)];
        float *gradient = r.gradient[step % ARRAY_LEN(counts) == 4];
        set_weights(&r, step + 1);
        assert_ok(begin(&r, 1, step % LANES, count, gradient));
        end_and_compare(&r, 1, step % LANES, count, gradient);
    }
    assert_ok(engine_eval(r.on_gpu, r.pixels, r.labels, 2 * SAMPLES + 1, &got, &e));
    assert_ok(engine_eval(r.on_cpu, r.pixels, r.labels, 2 * SAMPLES + 1, &wanted, &e));
    same_metrics(got, wanted);
    rig_close(&r);
}

static struct model_config cnn(uint32_t first, uint32_t second, uint32_t hidden, bool norm)
{
    return (struct model_config){.family = MODEL_CNN,
                                 .classes = 5,
                                 .channels = 2,
                                 .height = 11,
                                 .width = 9,
                                 .conv_count = 2,
                                 .conv = {first, second},
                                 .hidden_count = hidden > 0,
                                 .hidden = {hidden},
                                 .batch_norm = norm};
}

static void test_mlp(void **state)
{
    (void)state;
    check_model((struct model_config){.family = MODEL_MLP,
                                      .classes = 4,
                                      .channels = 3,
                                      .height = 3,
                                      .width = 7,
                                      .hidden_count = 2,
                                      .hidden = {17, 33}},
                20);
}

static void test_cnn(void **state)
{
    (void)state;
    check_model(cnn(3, 5, 7, true), 5);
    check_model(cnn(4, 3, 0, false), 5);
    check_model(cnn(48, 96, 128, true), 2);
}

/* The first pass runs directly, and the second replays. */
static void test_same_bits_on_overlapping_slots(void **state)
{
    (void)state;
    struct rig r;
    rig_open(&r, cnn(3, 5, 7, true));
    set_weights(&r, 1);
    float *first = malloc(LANES * r.bytes);
    for (unsigned pass = 0; pass < 2; pass++) {
        for (unsigned slot = 0; slot < SLOTS; slot++)
            assert_ok(begin(&r, slot, (slot + pass) % LANES, SAMPLES, r.gradient[slot]));
        for (unsigned slot = 0; slot < SLOTS; slot++) {
            unsigned lane = (slot + pass) % LANES;
            end_and_compare(&r, slot, lane, SAMPLES, r.gradient[slot]);
            if (pass == 0)
                memcpy(first + lane * r.l.elems, r.got, r.bytes);
            else
                assert_memory_equal(first + lane * r.l.elems, r.got, r.bytes);
        }
    }
    free(first);
    rig_close(&r);
}

static void test_large_lanes(void **state)
{
    (void)state;
    struct rig r;
    struct engine *refused;
    rig_open(&r, cnn(2048, 2, 0, true));
    assert_int_equal(engine_overlap(r.g, &r.l, gpu, 1), 8);
    assert_int_equal(engine_overlap(r.g, &r.l, gpu, 10000), 1);
    assert_int_equal(engine_overlap(r.g, &r.l, cpu, 1), 1);
    assert_int_equal(engine_open(r.g, &r.l, gpu, 1, 11000, &refused, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "raise train.lanes"));
    rig_close(&r);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_mlp),
        cmocka_unit_test(test_cnn),
        cmocka_unit_test(test_same_bits_on_overlapping_slots),
        cmocka_unit_test(test_large_lanes),
    };
    const char *name = getenv("VIADUCT_DEVICE");
    if (device_open("cpu", &cpu, &e) < 0 || device_open(name ? name : "cuda:0", &gpu, &e) < 0) {
        fprintf(stderr, "%s\n", e.text);
        return 1;
    }
    int failed = cmocka_run_group_tests(tests, NULL, NULL);
    device_close(gpu);
    device_close(cpu);
    return failed;
}
