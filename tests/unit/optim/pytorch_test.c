/* The optimizers against numbers that PyTorch made (tests/oracle/optimizers.py writes them; the
 * environment's VIADUCT_OPTIMIZERS names another file of that kind), and how states move. */
#include "tests/unit/unit.h"

#include <math.h>

#include "lib/optim/optim.h"

enum { VALUES = 64 };
/* of the value, and of one whole: both sides round some operations differently */
#define TOLERANCE 3e-6

static void numbers(char **at, const char *word, float *out, unsigned n)
{
    assert_memory_equal(*at, word, strlen(word));
    *at += strlen(word);
    for (unsigned i = 0; i < n; i++) {
        char *end;
        out[i] = strtof(*at, &end);
        assert_true(end != *at);
        *at = end;
    }
    assert_int_equal(**at, '\n');
    ++*at;
}

/* Returns how many steps were compared. */
static unsigned compare_case(char **at)
{
    char kind[16];
    unsigned n, steps, momentum, nesterov;
    int used;
    assert_int_equal(
        sscanf(*at, "case %15s %u %u %u %u\n%n", kind, &n, &steps, &momentum, &nesterov, &used), 5);
    *at += used;
    assert_true(n <= VALUES);
    float w[VALUES], want[VALUES], gradient[VALUES], m[VALUES] = {0}, v[VALUES] = {0}, s[6],
                                                     *slots[2] = {m, v};
    const struct declared_optimizer declared = {.kind = strcmp(kind, "sgd") == 0 ? DECLARED_SGD
                                                        : strcmp(kind, "adam") == 0
                                                            ? DECLARED_ADAM
                                                            : DECLARED_ADAMW,
                                                .group_count = 1,
                                                .momentum = momentum,
                                                .nesterov = nesterov};
    struct optim_config c = {.kind = OPTIM_SGD};
    optim_declare(&c, &declared);
    assert_string_equal(optim_name(&c), kind);
    assert_int_equal(optim_slots(&c), declared.kind == DECLARED_SGD ? momentum : 2);
    numbers(at, "weights", w, n);
    for (unsigned step = 1; step <= steps; step++) {
        numbers(at, "settings", s, 6);
        numbers(at, "gradient", gradient, n);
        numbers(at, "weights", want, n);
        const struct group_settings settings = {s[0], s[1], s[2], s[3], s[4]};
        struct optim_config with = optim_with(&c, &settings);
        optim_apply(&with, TENSOR_PARAMETER, w, slots, gradient, n, 1, s[0], s[5], step);
        for (unsigned i = 0; i < n; i++)
            if (!(fabs((double)w[i] - (double)want[i]) <= TOLERANCE * (1 + fabs((double)want[i]))))
                fail_msg("%s, step %u, value %u: %.9g, PyTorch has %.9g", kind, step, i,
                         (double)w[i], (double)want[i]);
    }
    return steps;
}

static void test_steps_are_pytorchs(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    const char *path = getenv("VIADUCT_OPTIMIZERS");
    void *text;
    size_t size;
    unsigned steps = 0;
    assert_ok(fs_read_file(&fs_real, path ? path : "tests/fixtures/optimizers.txt", 1 << 20, &text,
                           &size, &e));
    char *copy = strndup(text, size), *at = strchr(copy, '\n') + 1; /* behind the comment */
    while (*at)
        steps += compare_case(&at);
    assert_true(steps >= 100);
    free(copy);
    free(text);
}

static void test_exact_states(void **state)
{
    (void)state;
    /* bytes that stay, and bytes that change; 48 samples, of which one lane gives all */
    float value[] = {0, -0.0f, 255, 17, 3, 1e-30f, -2.5f}, was[7],
          sum[] = {0, 0, -0.0f, 48 * 238, -3 * 48, 0, 0};
    memcpy(was, value, sizeof was);
    optim_add_mean(value, sum, 7, 48);
    assert_true(value[3] == 255 && value[4] == 0);
    for (unsigned i = 0; i < 7; i++)
        if (i != 3 && i != 4)
            assert_memory_equal(&value[i], &was[i], sizeof(float));
    for (uint32_t samples = 1; samples < 3000; samples += 7)
        for (int from = 0; from < 256; from += 15)
            for (int to = 0; to < 256; to += 17) {
                float v = (float)from, s = (float)samples * (float)(to - from);
                optim_add_mean(&v, &s, 1, samples);
                assert_true(v == (float)to);
            }
}

static void test_the_mask_of_a_skipped_step(void **state)
{
    (void)state;
    const struct optim_config c = {.kind = OPTIM_ADAM};
    float w[] = {1, 0, -0.25f, 0.5f}, m[] = {1, 1, 1, 1}, v[] = {2, 2, 2, 2}, *slots[] = {m, v};
    optim_mask(&c, w, slots, 4, 0.5f);
    assert_true(w[0] == 1 && w[1] == 0 && w[2] == 0 && w[3] == 0.5f);
    assert_true(m[0] == 1 && m[1] == 0 && m[2] == 0 && v[2] == 0 && v[3] == 2);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(test_steps_are_pytorchs),
                                       cmocka_unit_test(test_exact_states),
                                       cmocka_unit_test(test_the_mask_of_a_skipped_step)};
    return cmocka_run_group_tests_name("optimizers", tests, NULL, NULL);
}
