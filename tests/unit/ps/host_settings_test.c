/* Optimizers of training scripts: their settings travel behind the gradient. */
#include "lib/optim/optim.h"
#include "tests/unit/ps/host_rig.h"

/* Tensor a is in group 1, b is frozen, the state is exact. */
static void bring_own_optimizer(struct rig *r)
{
    struct tensor_desc *t = r->d.layout.tensors;
    t[0].group = 1;
    t[1].rules = TENSOR_FROZEN;
    t[2].rules = TENSOR_DELTA;
    r->d.optimizer = (struct declared_optimizer){
        .kind = DECLARED_ADAM, .group_count = GROUPS, .skip_nonfinite = true};
    settings[0] = (struct group_settings){9, 9, 0.5f, 0.5f, 1};
    settings[1] = (struct group_settings){0.02f, 0.1f, 0.9f, 0.95f, 1e-8f};
    broken = false;
    skipped = 0;
}

static void own_step(struct rig *r, uint64_t round, bool skips)
{
    broken = skips;
    skipped += skips;
    settings[1].lr = 0.02f / (float)(round + 1);
    give(r, round);
    assert_int_equal(r->prepared.nonfinite, skips);
    assert_int_equal(r->prepared.skipped, skipped - skips);
    commit(r, round, skips ? RECORD_SKIPPED : 0);
}

/* What the primary has after three steps, of which the second was skipped. */
static void test_an_optimizer_of_the_trainers_own(void **state)
{
    struct rig *r = *state;
    const uint64_t n = 70 * 1001, tail = r->floats - 5;
    float *got = malloc(r->floats * sizeof *got), *want = fill(r, -1, 0),
          *slot[2] = {calloc(n, sizeof(float)), calloc(n, sizeof(float))},
          *sum = malloc(r->floats * sizeof *sum);
    bring_own_optimizer(r);
    start_pair(r);
    for (uint64_t round = 0; round < 3; round++) {
        own_step(r, round, round == 1);
        for (uint64_t i = 0; i < r->floats; i++)
            sum[i] = gradient_of(i, 0, round) + gradient_of(i, 1, round);
        const struct optim_config o = {
            .kind = OPTIM_ADAM, .weight_decay = 0.1f, .beta1 = 0.9f, .beta2 = 0.95f, .eps = 1e-8f};
        if (round != 1)
            optim_apply(&o, TENSOR_PARAMETER, want, slot, sum, n, 200, settings[1].lr, 1,
                        round ? 2 : 1);
        optim_add_mean(want + tail, sum + tail, 5, 16);
    }
    /* tensor a has two blocks */
    assert_true(r->norms[1] > 0 && r->norms[2] == 0 && r->norms[3] == 0);
    for (unsigned i = 0; i < 2; i++) {
        pull(r, i, 3, got);
        assert_memory_equal(got, want, r->floats * sizeof *got);
    }
    assert_int_equal(r->fail_count, 0);
    free(got);
    free(want);
    free(slot[0]);
    free(slot[1]);
    free(sum);
}

/* It counts steps as the others do, and knows what became of the one before. */
static void test_a_late_copy_knows_of_skipped_steps(void **state)
{
    struct rig *r = *state;
    float *first = malloc(r->floats * sizeof *first), *second = malloc(r->floats * sizeof *second);
    bring_own_optimizer(r);
    r->view.shard[0].copy[1].role = COPY_NONE;
    open_host(r, 0, NULL);
    show(r);
    seed(r);
    own_step(r, 0, false);
    own_step(r, 1, true);
    r->view.number = 2;
    r->view.shard[0].copy[1].role = COPY_COPYING;
    open_host(r, 1, NULL);
    show(r);
    assert_int_equal(r->prepared.complete_mask, 2);
    r->view.number = 3;
    r->view.shard[0].copy[1].role = COPY_SYNC;
    show(r);
    own_step(r, 2, false);
    pull(r, 0, 3, first);
    pull(r, 1, 3, second);
    assert_memory_equal(first, second, r->floats * sizeof *first);
    assert_int_equal(r->reply.record.skipped, 1);
    free(first);
    free(second);
}

/* Two sites whose schedules differ: the one that sums names group, values and sites. */
static void test_settings_that_differ_end_the_job(void **state)
{
    struct rig *r = *state;
    bring_own_optimizer(r);
    r->view.gang[0].lanes = (struct lane_range){0, 2};
    r->view.gang[1].lanes = (struct lane_range){2, 4};
    start_pair(r);
    give_blocks(r, 0, 0, 0, r->blocks, 0);
    settings[1].weight_decay = 0.25f;
    give_blocks(r, 0, 1, 0, r->blocks, 0);
    pump(r);
    assert_true(r->fail_count > 0);
    assert_non_null(strstr(r->fail_text, "step 1: the optimizers differ: param_groups[1]"
                                         "['weight_decay'] is 0.1 at site left and 0.25 at "
                                         "site right"));
    r->fail_count = 0; /* two ranks of one site */
    settings[1].lr = 3;
    give_blocks(r, 0, 1, 0, r->blocks, 0);
    assert_int_equal(r->prepared.cover_count, 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(test_an_optimizer_of_the_trainers_own, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_a_late_copy_knows_of_skipped_steps, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_settings_that_differ_end_the_job, set_up, tear_down),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
