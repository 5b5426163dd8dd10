/* Each layer of lib/device/layers.h against its twin, a plain loop in double. Each array is an
 * allocation of its exact size, and results start as NaNs. An argument selects tests by name. */
#include "tests/unit/unit.h"

#include <math.h>

#include "lib/device/device.h"

#define OWN 1e-5     /* tolerance of our kernels, relative to the largest value of an array */
#define LIBRARY 1e-4 /* admits Winograd convolutions, but not TF32 */

static struct device *device;
static struct stream *stream;
static struct err e;
static struct test_random numbers;

enum type { BYTE = 1, FLOAT = 4, DOUBLE = 8 }; /* the size of an element */
struct array {
    enum type type;
    size_t n;
    double *v; /* the input, or the twin's result */
    void *host, *device;
};
static struct array arrays[32];
static unsigned array_count;

static void copy(const struct array *a, bool up)
{
    struct memory host = {.pointer = a->host}, gpu = {a->device, SPACE_DEVICE, stream};
    struct handle done;
    assert_ok(memory_copy(up ? gpu : host, up ? host : gpu, a->n * a->type, &done, &e));
    assert_ok(handle_wait(done, 60000, &e));
}

static struct array *result(enum type type, size_t n)
{
    CHECK(array_count < ARRAY_LEN(arrays));
    struct array *a = &arrays[array_count++];
    *a = (struct array){type, n, calloc(n, sizeof(double)), malloc(n * type), NULL};
    assert_ok(device_alloc(device, n * type, &a->device, &e));
    memset(a->host, 0xff, n * type);
    copy(a, true);
    return a;
}

static void upload(const struct array *a)
{
    for (size_t i = 0; i < a->n; i++)
        if (a->type == BYTE)
            ((uint8_t *)a->host)[i] = (uint8_t)a->v[i];
        else
            ((float *)a->host)[i] = (float)a->v[i];
    copy(a, true);
}

/* Random values on `levels` steps from lo to below hi. Few levels give ties and exact zeros. */
static struct array *input(enum type type, size_t n, double lo, double hi, uint32_t levels)
{
    struct array *a = result(type, n);
    for (size_t i = 0; i < n; i++)
        a->v[i] = (float)(lo + (hi - lo) * (test_u32(&numbers) % levels) / levels);
    upload(a);
    return a;
}

static struct array *floats(size_t n)
{
    return input(FLOAT, n, -1, 1, 1u << 24);
}

#define EXPECT(a, tolerance) expect(a, tolerance, #a)
static void expect(const struct array *a, double tolerance, const char *name)
{
    double largest = 0;
    copy(a, false);
    for (size_t i = 0; i < a->n; i++)
        largest = fmax(largest, fabs(a->v[i]));
    for (size_t i = 0; i < a->n; i++) {
        double got = a->type == BYTE    ? ((uint8_t *)a->host)[i]
                     : a->type == FLOAT ? ((float *)a->host)[i]
                                        : ((double *)a->host)[i];
        if (!(fabs(got - a->v[i]) <= tolerance * largest))
            fail_msg("%s[%zu] of %zu is %.9g, and the twin has %.9g", name, i, a->n, got, a->v[i]);
    }
}

static int release(void **state)
{
    (void)state;
    for (; array_count > 0; array_count--) {
        struct array *a = &arrays[array_count - 1];
        device_free(device, a->device, a->n * a->type);
        free(a->v);
        free(a->host);
    }
    numbers = (struct test_random){1, 0};
    return 0;
}

#define RUN(op, p, ...) run(op, p, (struct array *[LAYER_POINTERS]){__VA_ARGS__})
static void run(enum layer_op op, struct layer_params p, struct array *const *a)
{
    void *pointer[LAYER_POINTERS];
    for (unsigned i = 0; i < LAYER_POINTERS; i++)
        pointer[i] = a[i] ? a[i]->device : NULL;
    assert_ok(stream_layer(stream, op, &p, pointer, &e));
}

static struct layer_params shape(uint32_t count, uint32_t channels, uint32_t height, uint32_t width)
{
    return (struct layer_params){count, channels, height, width, .eps = 0.01f};
}

static size_t elems(struct layer_params p)
{
    return (size_t)p.count * p.channels * p.height * p.width;
}

static size_t channel_of(struct layer_params p, size_t i)
{
    return i / (p.height * p.width) % p.channels;
}

/* ---- our kernels ---- */
static void test_kernel_normalize(void **state)
{
    (void)state;
    struct layer_params p = {17, 3, 13, 11, .scale = {0.01f, 0.02f, 0.03f}, .shift = {-1, -2, 3}};
    struct array *pixels = input(BYTE, elems(p), 0, 256, 256), *y = result(FLOAT, elems(p));
    for (size_t i = 0; i < y->n; i++)
        y->v[i] = pixels->v[i] * p.scale[channel_of(p, i)] + p.shift[channel_of(p, i)];
    RUN(LAYER_NORMALIZE, p, pixels, y);
    EXPECT(y, OWN);
}

struct stage {
    struct layer_params p;
    struct array *x, *y, *where, *dy, *dx;
    struct array *gamma, *beta, *mean, *variance; /* NULL: no norm */
};

static struct stage stage_of(struct layer_params p, bool norm)
{
    size_t pooled = elems(shape(p.count, p.channels, p.height / 2, p.width / 2));
    struct stage s = {.p = p, .x = input(FLOAT, elems(p), -3, 2, 20)};
    s.y = result(FLOAT, pooled);
    s.where = result(BYTE, pooled);
    s.dy = floats(pooled);
    s.dx = result(FLOAT, elems(p));
    if (norm) {
        s.gamma = input(FLOAT, p.channels, 0.5, 2, 1000);
        s.gamma->v[0] *= -1; /* turns the order of the values around */
        upload(s.gamma);
        s.beta = input(FLOAT, p.channels, -0.4, 0.4, 1000);
    }
    return s;
}

static double inverse_of(const struct stage *s, size_t c)
{
    return 1 / sqrt(s->variance->v[c] + s->p.eps);
}

static double standardized(const struct stage *s, size_t i)
{
    size_t c = channel_of(s->p, i);
    return (s->x->v[i] - s->mean->v[c]) * inverse_of(s, c);
}

/* Computes y and where. dx gets the gradient between the norm and the ReLU. */
static void pool_twin(const struct stage *s)
{
    size_t width = s->p.width, height = s->p.height, out = 0;
    for (size_t plane = 0; plane < s->p.count * s->p.channels; plane++)
        for (size_t row = 0; row + 1 < height; row += 2)
            for (size_t column = 0; column + 1 < width; column += 2, out++) {
                size_t i = (plane * height + row) * width + column, c = channel_of(s->p, i);
                size_t at[4] = {i, i + 1, i + width, i + width + 1}, best = 0;
                double v[4];
                for (size_t k = 0; k < 4; k++) {
                    v[k] = s->gamma ? standardized(s, at[k]) * s->gamma->v[c] + s->beta->v[c]
                                    : s->x->v[at[k]];
                    best = v[k] > v[best] ? k : best;
                }
                s->y->v[out] = fmax(v[best], 0);
                s->where->v[out] = v[best] > 0 ? best : LAYER_CUT;
                s->dx->v[at[best]] = v[best] > 0 ? s->dy->v[out] : 0;
            }
}

static void test_kernel_pool_without_norm(void **state)
{
    (void)state;
    struct stage s = stage_of(shape(17, 3, 13, 11), false);
    pool_twin(&s);
    RUN(LAYER_POOL, s.p, s.x, s.y, s.where);
    RUN(LAYER_POOL_GRAD, s.p, s.dy, s.where, s.dx);
    EXPECT(s.y, 0);
    EXPECT(s.where, 0);
    EXPECT(s.dx, 0);
}

static void test_kernel_pool_with_running_statistics(void **state)
{
    (void)state;
    struct stage s = stage_of(shape(3, 5, 4, 6), true);
    s.mean = floats(5);
    s.variance = input(FLOAT, 5, 0.1, 2, 1000);
    pool_twin(&s);
    RUN(LAYER_POOL, s.p, s.x, s.y, s.where, s.gamma, s.beta, NULL, NULL, s.mean, s.variance);
    EXPECT(s.y, OWN);
}

static void check_batch_norm(struct layer_params p)
{
    struct stage s = stage_of(p, true);
    struct array *sums = result(DOUBLE, p.channels * LAYER_PARTS_MAX * 2);
    struct array *stats = result(FLOAT, p.channels * LAYER_STATS);
    struct array *dgamma = result(FLOAT, p.channels), *dbeta = result(FLOAT, p.channels);
    double n = elems(p) / p.channels, *g = s.dx->v;
    s.mean = result(FLOAT, p.channels);
    s.variance = result(FLOAT, p.channels);
    for (size_t i = 0; i < elems(p); i++)
        s.mean->v[channel_of(p, i)] += s.x->v[i] / n;
    for (size_t i = 0; i < elems(p); i++)
        s.variance->v[channel_of(p, i)] += pow(s.x->v[i] - s.mean->v[channel_of(p, i)], 2) / n;
    pool_twin(&s);
    for (size_t i = 0; i < elems(p); i++) {
        dgamma->v[channel_of(p, i)] += g[i] * standardized(&s, i);
        dbeta->v[channel_of(p, i)] += g[i];
    }
    for (size_t i = 0; i < elems(p); i++) {
        size_t c = channel_of(p, i);
        g[i] -= (dbeta->v[c] + standardized(&s, i) * dgamma->v[c]) / n;
        g[i] *= s.gamma->v[c] * inverse_of(&s, c);
    }
    for (size_t c = 0; c < p.channels; c++) {
        s.mean->v[c] *= p.count;
        s.variance->v[c] *= p.count * n / (n - 1);
    }
    RUN(LAYER_NORM_SUMS, p, s.x, sums);
    RUN(LAYER_POOL, p, s.x, s.y, s.where, s.gamma, s.beta, sums, stats);
    EXPECT(s.y, OWN);
    EXPECT(s.where, 0);
    RUN(LAYER_POOL_SUMS, p, s.dy, s.where, s.x, stats, sums);
    RUN(LAYER_POOL_GRAD, p, s.dy, s.where, s.dx, s.x, stats, sums, s.gamma, dgamma, dbeta, s.mean,
        s.variance);
    EXPECT(s.dx, OWN);
    EXPECT(dgamma, OWN);
    EXPECT(dbeta, OWN);
    EXPECT(s.mean, OWN);
    EXPECT(s.variance, OWN);
    release(NULL);
}

static void test_kernel_batch_norm(void **state)
{
    (void)state;
    check_batch_norm(shape(1, 2, 2, 2));
    check_batch_norm(shape(23, 3, 13, 11));
    check_batch_norm(shape(2, 2, 260, 256)); /* reaches LAYER_PARTS_MAX */
}

static void test_kernel_bias_grad(void **state)
{
    (void)state;
    for (unsigned relu = 0; relu < 2; relu++) {
        struct layer_params p = relu ? shape(21, 70, 1, 1) : shape(3, 32, 1, 1);
        struct array *dy = floats(elems(p)), *dbias = result(FLOAT, p.channels);
        struct array *y = relu ? input(FLOAT, elems(p), 0, 1, 3) : NULL;
        for (size_t i = 0; i < elems(p); i++) {
            dy->v[i] *= !y || y->v[i] > 0;
            dbias->v[i % p.channels] += dy->v[i];
        }
        RUN(LAYER_BIAS_GRAD, p, dy, dbias, y);
        EXPECT(dy, 0);
        EXPECT(dbias, OWN);
    }
}

static void check_loss(uint32_t count, uint32_t classes)
{
    struct layer_params p = shape(count, classes, 1, 1);
    struct array *logits = input(FLOAT, elems(p), 100, 104, 8); /* expf(100) overflows */
    struct array *labels = input(BYTE, count, 0, classes, classes);
    struct array *totals = result(DOUBLE, LAYER_TOTALS), *dlogits = result(FLOAT, elems(p));
    for (size_t n = 0; n < count; n++) {
        double *z = logits->v + n * classes, sum = 0;
        size_t best = 0, label = (size_t)labels->v[n];
        for (size_t k = 0; k < classes; k++) {
            best = z[k] > z[best] ? k : best;
            sum += exp(z[k]);
        }
        for (size_t k = 0; k < classes; k++)
            dlogits->v[n * classes + k] = exp(z[k]) / sum - (k == label);
        totals->v[TOTAL_LOSS] += log(sum) - z[label];
        totals->v[TOTAL_CORRECT] += best == label;
    }
    RUN(LAYER_LOSS, p, logits, labels, totals, dlogits);
    EXPECT(totals, OWN);
    EXPECT(dlogits, OWN);
    logits->v[1] = NAN;
    logits->v[logits->n - 1] = INFINITY;
    upload(logits);
    RUN(LAYER_LOSS, p, logits, labels, totals);
    copy(totals, false);
    assert_true(((double *)totals->host)[TOTAL_NONFINITE] == 2);
}

static void test_kernel_loss(void **state)
{
    (void)state;
    check_loss(300, 5);
    check_loss(2, 256);
}

/* ---- convolutions and dense layers ---- */
/* The twin treats a dense layer as a 1 x 1 convolution. */
static void check_product(enum layer_op op, struct layer_params p, uint32_t outputs, bool relu)
{
    size_t side = op == LAYER_CONV ? 3 : 1, depth = p.channels * side * side;
    struct layer_params out = shape(p.count, outputs, p.height, p.width);
    struct array *x = floats(elems(p)), *w = floats(outputs * depth), *dy = floats(elems(out));
    struct array *dx = result(FLOAT, x->n), *dw = result(FLOAT, w->n), *y = result(FLOAT, dy->n);
    struct array *bias = op == LAYER_DENSE ? floats(outputs) : NULL;
    for (size_t i = 0; i < y->n; i++) {
        size_t sample = i / (y->n / p.count), o = channel_of(out, i);
        for (size_t k = 0; k < depth; k++) {
            size_t row = i / p.width % p.height + k / side % side - side / 2;
            size_t column = i % p.width + k % side - side / 2, c = k / (side * side);
            size_t at = ((sample * p.channels + c) * p.height + row) * p.width + column;
            if (row >= p.height || column >= p.width)
                continue;
            y->v[i] += x->v[at] * w->v[o * depth + k];
            dx->v[at] += dy->v[i] * w->v[o * depth + k];
            dw->v[o * depth + k] += dy->v[i] * x->v[at];
        }
        y->v[i] = fmax(y->v[i] + (bias ? bias->v[o] : 0), relu ? 0 : -INFINITY);
    }
    p.outputs = outputs;
    p.relu = relu;
    RUN(op, p, x, w, y, bias);
    RUN(bias ? LAYER_DENSE_DX : LAYER_CONV_DX, p, dx, w, dy);
    RUN(bias ? LAYER_DENSE_DW : LAYER_CONV_DW, p, x, dw, dy);
    EXPECT(y, LIBRARY);
    EXPECT(dx, LIBRARY);
    EXPECT(dw, LIBRARY);
    release(NULL);
}

static void test_kernel_conv_dw(void **state)
{
    (void)state;
    check_product(LAYER_CONV, shape(3, 2, 11, 9), 5, false);
}

static void test_dense_layers(void **state)
{
    (void)state;
    check_product(LAYER_DENSE, shape(5, 21, 1, 1), 17, false);
    check_product(LAYER_DENSE, shape(5, 21, 1, 1), 17, true);
    check_product(LAYER_DENSE, shape(8, 2352, 1, 1), 128, true);
    check_product(LAYER_DENSE, shape(1, 7, 1, 1), 10, false);
    check_product(LAYER_DENSE, shape(3, 1, 1, 1), 1, false);
}

static void test_convolutions(void **state)
{
    (void)state;
    check_product(LAYER_CONV, shape(2, 63, 4, 5), 70, false); /* cuDNN also computes dw */
    check_product(LAYER_CONV, shape(2, 1, 28, 28), 24, false);
    check_product(LAYER_CONV, shape(1, 24, 14, 14), 48, false);
    check_product(LAYER_CONV, shape(1, 1, 2, 2), 1, false);
}

static void test_misaligned_array(void **state)
{
    (void)state;
    struct layer_params p = shape(1, 1, 1, 1);
    void *pointer[LAYER_POINTERS] = {floats(1)->device, (float *)floats(8)->device + 4};
    assert_int_equal(stream_layer(stream, LAYER_BIAS_GRAD, &p, pointer, &e), ERR_USAGE);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup(test_kernel_normalize, release),
        cmocka_unit_test_setup(test_kernel_pool_without_norm, release),
        cmocka_unit_test_setup(test_kernel_pool_with_running_statistics, release),
        cmocka_unit_test_setup(test_kernel_bias_grad, release),
        cmocka_unit_test_setup(test_kernel_loss, release),
        cmocka_unit_test_setup(test_kernel_conv_dw, release),
        cmocka_unit_test_setup(test_kernel_batch_norm, release),
        cmocka_unit_test_setup(test_dense_layers, release),
        cmocka_unit_test_setup(test_convolutions, release),
        cmocka_unit_test_setup(test_misaligned_array, release),
    };
    const char *name = getenv("VIADUCT_DEVICE");
    if (device_open(name ? name : "cuda:0", &device, &e) < 0 ||
        stream_open(device, &stream, &e) < 0) {
        fprintf(stderr, "%s\n", e.text);
        return 1;
    }
    if (argc > 1)
        cmocka_set_test_filter(argv[1]);
    int failed = cmocka_run_group_tests(tests, NULL, release);
    stream_close(stream);
    device_close(device);
    return failed;
}
