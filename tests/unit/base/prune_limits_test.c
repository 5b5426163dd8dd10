/* Which tensors pruning spares, and the limit of each block. */
#include "lib/base/training/prune.h"

#include <math.h>
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "tests/unit/unit.h"

#define COUNT 10000

/* A name that begins with '=' is tied to the first tensor; one with '!' is frozen. */
static struct layout matrices(const char *const *names, uint32_t count)
{
    struct tensor_desc t[8];
    memset(t, 0, sizeof t);
    struct layout l;
    struct err err = ERR_INIT;
    for (uint32_t i = 0; i < count; i++) {
        t[i] = (struct tensor_desc){.kind = TENSOR_PARAMETER,
                                    .rules = names[i][0] == '!' ? TENSOR_FROZEN : 0,
                                    .alias = names[i][0] == '=',
                                    .dim_count = strstr(names[i], "bias") ? 1 : 2,
                                    .dims = {4, 4}};
        snprintf(t[i].name, sizeof t[i].name, "%s", names[i]);
    }
    assert_int_equal(layout_init(&l, t, count, &err), 0);
    return l;
}

/* cut: an 'x' for each tensor that is pruned. refusal: words of prune_check, or NULL. */
static void expect(const char *const *names, const char *cut, const char *refusal)
{
    struct err err = ERR_INIT;
    struct layout l = matrices(names, (uint32_t)strlen(cut));
    for (uint32_t i = 0; cut[i]; i++)
        assert_int_equal(prune_cuts(&l, i), cut[i] == 'x');
    assert_int_equal(prune_check(&l, &err), refusal ? ERR_JOB : 0);
    assert_true(!refusal || strstr(err.text, refusal));
    layout_fini(&l);
}
#define NAMES(...) ((const char *const[]){__VA_ARGS__})

static void test_embeddings_heads_and_frozen_tensors_stay(void **state)
{
    (void)state;
    expect(NAMES("conv1.weight", "layer1.weight", "fc.weight", "fc.bias"), "xx--", NULL);
    expect(NAMES("words", "t.wpe.weight", "attn.heads.0.key", "mlp", "=out"), "--xx-", NULL);
    expect(NAMES("Embeddings.word", "!a", "b", "c", "classifier"), "--xx-", NULL);
    expect(NAMES("only.weight", "only.bias"), "x-", NULL);
    expect(NAMES("embed.weight", "!dense"), "--", "nothing to prune");
    expect(NAMES("!q.base_layer", "q.lora_A.weight", "q.lora_B.weight"), "-x-", "adapters");
}

static double zeros_after(const float *weights, float threshold, double limit)
{
    float own = fminf(threshold, prune_ceiling(weights, COUNT, limit));
    unsigned zeros = 0;
    for (unsigned i = 0; i < COUNT; i++)
        zeros += fabsf(weights[i]) < own;
    return (double)zeros / COUNT;
}

/* One threshold alone would take all of the small weights, and none of the large ones. */
static void test_a_block_of_small_weights_keeps_its_largest(void **state)
{
    (void)state;
    static float small[COUNT], large[COUNT];
    static uint32_t bins[MAGNITUDE_BINS];
    for (unsigned i = 0; i < COUNT; i++) {
        small[i] = (i % 2 ? 1e-3f : -1e-3f) * (float)(i + 1) / COUNT;
        large[i] = 0.01f + (float)i / COUNT;
    }
    double limit = prune_limit(0.5);
    prune_count(bins, small, COUNT, limit);
    prune_count(bins, large, COUNT, limit);
    float threshold = magnitude_threshold((const uint32_t *[]){bins}, 1, 0.5);
    double of_small = zeros_after(small, threshold, limit),
           of_large = zeros_after(large, threshold, limit);
    assert_true(of_small > 0.74 && of_small <= 0.75);
    assert_true(of_small + of_large >= 1 && of_small + of_large < 1.01);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_embeddings_heads_and_frozen_tensors_stay),
        cmocka_unit_test(test_a_block_of_small_weights_keeps_its_largest)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
