/* Encoded gradients: how far they are from the floats, and that the bytes are always the same. */
#include "tests/unit/unit.h"

#include <math.h>

#include "lib/base/training/encoding.h"

enum { ELEMS = 5000 };
static const struct {
    enum encoding e;
    unsigned group, steps;
    double bits;
} CODEC[] = {{ENCODING_INT8, 128, 127, 8.125}, {ENCODING_INT4, 64, 7, 4.25}};

/* Their size changes from group to group. */
static void draw(float *x, unsigned count, struct test_random *r)
{
    for (unsigned i = 0; i < count; i++)
        x[i] = ldexpf(test_float(r), 3 - (int)(i / 64 % 30));
}

static void test_each_element_is_near(void **state)
{
    (void)state;
    static float x[ELEMS], y[ELEMS];
    static uint8_t bytes[ELEMS * 4];
    struct test_random r = {.seed = 7};
    for (unsigned c = 0; c < ARRAY_LEN(CODEC); c++)
        for (unsigned count = 0; count < ELEMS; count = count * 2 + 1) {
            draw(x, count, &r);
            encoding_write(CODEC[c].e, x, count, bytes);
            encoding_read(CODEC[c].e, bytes, 0, count, y);
            for (unsigned i = 0; i < count; i++) {
                double largest = 0;
                unsigned first = i - i % CODEC[c].group;
                for (unsigned k = first; k < MIN(first + CODEC[c].group, count); k++)
                    largest = fmax(largest, fabs((double)x[k]));
                /* half a step; the scale's rounding makes steps larger by 1 / 128 at most */
                assert_true(fabs((double)y[i] - (double)x[i]) <=
                            0.51 * largest / CODEC[c].steps * (1 + 1.0 / 128));
            }
        }
}

static void test_sizes(void **state)
{
    (void)state;
    for (unsigned c = 0; c < ARRAY_LEN(CODEC); c++) {
        assert_int_equal(encoding_bytes(CODEC[c].e, 0), 0);
        assert_true((double)encoding_bytes(CODEC[c].e, 65536) == 65536 * CODEC[c].bits / 8);
        for (unsigned count = 1; count < 300; count++) {
            size_t size = encoding_bytes(CODEC[c].e, count);
            assert_true(size % 4 == 0 && size >= encoding_bytes(CODEC[c].e, count - 1));
            float x[300] = {0};
            uint8_t bytes[700];
            memset(bytes, 0xa5, sizeof bytes);
            encoding_write(CODEC[c].e, x, count, bytes);
            for (unsigned i = 0; i < size; i++)
                assert_int_equal(bytes[i], 0);
            assert_int_equal(bytes[size], 0xa5);
        }
    }
    assert_int_equal(encoding_bytes(ENCODING_FLOAT32, 3), 12);
}

static void test_parts_of_a_block(void **state)
{
    (void)state;
    static float x[ELEMS], whole[ELEMS], part[ELEMS];
    static uint8_t bytes[ELEMS * 4 + 1];
    struct test_random r = {.seed = 3};
    draw(x, ELEMS, &r);
    for (enum encoding e = ENCODING_FLOAT32; e <= ENCODING_BFLOAT16; e++) {
        encoding_write(e, x, ELEMS, bytes + 1); /* at no multiple of anything */
        encoding_read(e, bytes + 1, 0, ELEMS, whole);
        for (unsigned at = 0; at < ELEMS; at += 1024)
            encoding_read(e, bytes + 1, at, MIN(ELEMS - at, 1024u), part + at);
        assert_memory_equal(whole, part, sizeof whole);
    }
}

/* A step with such a gradient is skipped, or ends the job: it must not look like a number. */
static void test_what_is_not_finite(void **state)
{
    (void)state;
    const float bad[] = {NAN, INFINITY, -INFINITY};
    for (unsigned c = 0; c < ARRAY_LEN(CODEC); c++)
        for (unsigned k = 0; k < ARRAY_LEN(bad); k++) {
            float x[256] = {1, 2, 3}, y[256];
            uint8_t bytes[300];
            x[200] = bad[k];
            encoding_write(CODEC[c].e, x, 256, bytes);
            encoding_read(CODEC[c].e, bytes, 0, 256, y);
            assert_true(isnan(y[200]) && isfinite(y[0]) && isfinite(y[100]));
        }
}

static void test_extremes(void **state)
{
    (void)state;
    const float size[] = {0, 1e-45f, 1e-38f, 1e-30f, 1e-20f, 3e38f};
    for (unsigned c = 0; c < ARRAY_LEN(CODEC); c++)
        for (unsigned k = 0; k < ARRAY_LEN(size); k++) {
            float x[64], y[64];
            uint8_t bytes[300];
            for (unsigned i = 0; i < 64; i++)
                x[i] = i % 2 ? size[k] : -size[k];
            encoding_write(CODEC[c].e, x, 64, bytes);
            encoding_read(CODEC[c].e, bytes, 0, 64, y);
            for (unsigned i = 0; i < 64; i++) {
                assert_true(isfinite(y[i]));
                assert_true(fabsf(y[i] - x[i]) <= fmaxf(0.01f * size[k], 1e-30f));
            }
        }
}

/* Copies of a shard compare what they hold, and a worker that starts again sends it again. */
static void test_the_bytes_are_pinned(void **state)
{
    (void)state;
    static float x[ELEMS];
    static uint8_t bytes[ELEMS * 4];
    const uint64_t wanted[] = {0xe45ca6673c3996a2, 0x93d1e2d7b0e0bd50};
    struct test_random r = {.seed = 11};
    draw(x, ELEMS, &r);
    for (unsigned c = 0; c < ARRAY_LEN(CODEC); c++) {
        encoding_write(CODEC[c].e, x, ELEMS, bytes);
        assert_int_equal(xxh64_of(bytes, encoding_bytes(CODEC[c].e, ELEMS), 0), wanted[c]);
    }
}

/* Moments: rounding errors are large, but small beside what the group holds, and nothing stays
 * nothing. */
static void test_signs(void **state)
{
    (void)state;
    static float x[ELEMS], y[ELEMS];
    static uint8_t bytes[ELEMS];
    struct test_random r = {.seed = 5};
    for (unsigned i = 0; i < ELEMS; i++) /* nearly normal: a sum of four */
        x[i] = test_float(&r) + test_float(&r) + test_float(&r) + test_float(&r);
    memset(x + 64, 0, 64 * sizeof *x);
    assert_true((double)encoding_bytes(ENCODING_SIGN, 65536) == 65536 * 1.25 / 8);
    encoding_write(ENCODING_SIGN, x, ELEMS, bytes);
    encoding_read(ENCODING_SIGN, bytes, 0, ELEMS, y);
    double square = 0, error = 0, product = 0;
    for (unsigned i = 0; i < ELEMS; i++) {
        square += (double)x[i] * (double)x[i];
        product += (double)x[i] * (double)y[i];
        error += ((double)x[i] - (double)y[i]) * ((double)x[i] - (double)y[i]);
        assert_true(i / 64 != 1 || y[i] == 0.0f);
        assert_true(i / 64 == 1 || x[i] * y[i] > 0); /* the same sign */
    }
    /* the best two levels leave 1 - 2 / pi = 0.363 of a normal distribution (Max 1960) */
    assert_true(error / square < 0.38 && product / square > 0.6);
    assert_int_equal(xxh64_of(bytes, encoding_bytes(ENCODING_SIGN, ELEMS), 0), 0x127102b527fda698);
    x[3] = NAN;
    encoding_write(ENCODING_SIGN, x, 64, bytes);
    encoding_read(ENCODING_SIGN, bytes, 0, 64, y);
    assert_true(isnan(y[0]) && isnan(y[63]));
}

static void test_bfloat16(void **state)
{
    (void)state;
    static const uint32_t cases[][2] = {
        {0x3f808000, 0x3f80}, {0x3f818000, 0x3f82}, /* ties */
        {0x3f808001, 0x3f81}, {0xbf817fff, 0xbf81}, /* beside them */
        {0x80000000, 0x8000}, {0x00018000, 0x0002}, /* -0, subnormal */
        {0x7f7f7fff, 0x7f7f}, {0x7f7f8000, 0x7f80}, /* the largest, and overflow */
        {0x7f800000, 0x7f80}, {0xff800000, 0xff80}, /* infinities */
        {0x7f800001, 0x7fc0}, {0xffffffff, 0x7fc0}, /* NaNs that rounding would lose */
    };
    enum { COUNT = 37 }; /* whole vectors, a rest, and filling */
    assert_int_equal(encoding_bytes(ENCODING_BFLOAT16, COUNT), 2 * COUNT + 2);
    for (unsigned i = 0; i < ARRAY_LEN(cases) * COUNT; i++) {
        const uint32_t *pair = cases[i / COUNT], back = pair[1] << 16, at = i % COUNT;
        float x[COUNT] = {0};
        uint16_t code[COUNT + 1] = {[COUNT] = 1};
        memcpy(x + at, pair, sizeof *x);
        encoding_write(ENCODING_BFLOAT16, x, COUNT, (uint8_t *)code);
        assert_true(code[at] == pair[1] && code[COUNT] == 0);
        encoding_read(ENCODING_BFLOAT16, (uint8_t *)code, 0, COUNT, x);
        assert_memory_equal(x + at, &back, sizeof back);
        assert_int_equal(encoding_is_below(ENCODING_BFLOAT16, (uint8_t *)code, COUNT, 1),
                         fabsf(x[at]) < 1);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(test_each_element_is_near),
                                       cmocka_unit_test(test_sizes),
                                       cmocka_unit_test(test_parts_of_a_block),
                                       cmocka_unit_test(test_what_is_not_finite),
                                       cmocka_unit_test(test_extremes),
                                       cmocka_unit_test(test_the_bytes_are_pinned),
                                       cmocka_unit_test(test_bfloat16),
                                       cmocka_unit_test(test_signs)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
