/* Steps of the optimizers against their formulas in double, and steps of pruned blocks against the
 * ordinary ones. */
#include "tests/unit/unit.h"

#include <math.h>

#include "lib/optim/optim.h"

static void test_steps_follow_the_formulas(void **state)
{
    (void)state;
    struct test_random r = {test_seed(), 0};
    enum { N = 259 };
    for (int kind = 0; kind < 4; kind++) {
        struct optim_config c = {.kind = kind == 0 ? OPTIM_ADAMW : OPTIM_SGD,
                                 .weight_decay = 0.01f,
                                 .beta1 = 0.9f,
                                 .beta2 = 0.999f,
                                 .eps = 1e-8f,
                                 .momentum = kind == 1 ? 0 : 0.9f,
                                 .nesterov = kind == 3,
                                 .state_momentum = 0.1f};
        float w[N], m[N] = {0}, v[N] = {0}, sum[N], *slots[2] = {m, v};
        double dw[N], dm[N] = {0}, dv[N] = {0};
        for (int i = 0; i < N; i++)
            dw[i] = (double)(w[i] = test_float(&r));
        for (uint64_t step = 1; step <= 20; step++) {
            float lr = 0.01f / (float)step, clip = step % 2 ? 1 : 0.5f;
            for (int i = 0; i < N; i++) {
                sum[i] = 64 * test_float(&r);
                double g = (double)sum[i] / 64 * (double)clip, a = (double)lr;
                if (kind == 0) {
                    dw[i] *= 1 - a * 0.01;
                    dm[i] = 0.9 * dm[i] + 0.1 * g;
                    dv[i] = 0.999 * dv[i] + 0.001 * g * g;
                    dw[i] -= a / (1 - pow(0.9, (double)step)) * dm[i] /
                             (sqrt(dv[i]) / sqrt(1 - pow(0.999, (double)step)) + 1e-8);
                } else {
                    g += 0.01 * dw[i];
                    dm[i] = (kind == 1 ? 0 : 0.9) * dm[i] + g;
                    dw[i] -= a * (kind == 1 ? g : kind == 3 ? g + 0.9 * dm[i] : dm[i]);
                }
            }
            optim_apply(&c, TENSOR_PARAMETER, w, slots, sum, N, 64, lr, clip, step);
        }
        for (int i = 0; i < N; i++)
            if (fabs((double)w[i] - dw[i]) > 2e-5 * (1 + fabs(dw[i])))
                fail_msg("kind %d: %.9g against %.9g", kind, (double)w[i], dw[i]);
        assert_int_equal(optim_slots(&c), kind == 0 ? 2 : kind == 1 ? 0 : 1);
    }
    struct optim_config c = {.kind = OPTIM_ADAMW, .state_momentum = 0.1f};
    float s = 1, sum = 30;
    /* neither rate nor clip touches a state */
    optim_apply(&c, TENSOR_STATE, &s, NULL, &sum, 1, 10, 0.1f, 0.5f, 1);
    assert_true(fabsf(s - 1.2f) < 1e-6f);
    float v[3] = {3, NAN, INFINITY};
    uint32_t bad;
    assert_true(block_square_sum(v, 1, &bad) == 9 && bad == 0);
    block_square_sum(v, 3, &bad);
    assert_int_equal(bad, 2);
}

/* Kept elements get the bits of the ordinary step; masked ones are zero with their moments,
 * whatever they were and whatever comes. */
static void test_masked_step(void **state)
{
    (void)state;
    enum { M = 9001 };
    struct test_random r = {test_seed(), 0};
    for (int kind = 0; kind < 3; kind++) {
        struct optim_config c = {.kind = kind == 0 ? OPTIM_ADAMW : OPTIM_SGD,
                                 .weight_decay = 0.01f,
                                 .beta1 = 0.9f,
                                 .beta2 = 0.999f,
                                 .eps = 1e-8f,
                                 .momentum = kind == 2 ? 0.9f : 0};
        static float w[M], m[M], v[M], sum[M], rw[M], rm[M], rv[M];
        static bool masked[M];
        float *slots[] = {m, v}, *reference[] = {rm, rv};
        for (unsigned i = 0; i < M; i++) {
            w[i] = i % 11 == 0 ? 0 : i % 13 == 0 ? -0.0f : test_float(&r);
            m[i] = test_float(&r);
            v[i] = fabsf(test_float(&r));
            masked[i] = w[i] == 0;
        }
        for (uint64_t step = 1; step <= 3; step++) {
            float threshold = step == 2 ? 0.25f : 0;
            for (unsigned i = 0; i < M; i++) {
                sum[i] = test_float(&r);
                masked[i] = masked[i] || fabsf(w[i]) < threshold;
            }
            memcpy(rw, w, sizeof w);
            memcpy(rm, m, sizeof m);
            memcpy(rv, v, sizeof v);
            optim_apply(&c, TENSOR_PARAMETER, rw, reference, sum, M, 64, 0.01f, 0.5f, step);
            optim_apply_masked(&c, w, slots, sum, M, 64, 0.01f, 0.5f, step, threshold);
            for (unsigned i = 0; i < M; i++) {
                if (masked[i]) {
                    assert_true(w[i] == 0 && !signbit(w[i]));
                    assert_true((kind == 1 || m[i] == 0) && (kind != 0 || v[i] == 0));
                } else {
                    assert_true(w[i] == rw[i] && m[i] == rm[i] && v[i] == rv[i]);
                }
            }
        }
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(test_steps_follow_the_formulas),
                                       cmocka_unit_test(test_masked_step)};
    return cmocka_run_group_tests_name("optimizer steps", tests, NULL, NULL);
}
