/* Hosts of shards: from contributions to published weights. */
#include "lib/optim/optim.h"
#include "tests/unit/ps/host_rig.h"

static void test_a_pair_from_seed_to_published(void **state)
{
    struct rig *r = *state;
    float *first = malloc(r->floats * sizeof *first), *second = malloc(r->floats * sizeof *second),
          *want = fill(r, -1, 0);
    open_host(r, 0, NULL);
    open_host(r, 1, NULL);
    assert_int_equal(ask(r, 0, 0, 0, r->blocks), 0); /* no view yet: it waits */
    show(r);
    assert_int_equal(r->reply_count, 1);
    assert_int_equal(r->reply.status, PULL_NEED_SEED);
    assert_int_equal(ask(r, 1, 0, 0, r->blocks), 1);
    assert_int_equal(r->reply.status, PULL_NEED_SEED);
    seed(r);
    pull(r, 0, 0, first);
    pull(r, 1, 0, second);
    assert_memory_equal(first, want, r->floats * sizeof *first);
    assert_memory_equal(second, want, r->floats * sizeof *first);

    give(r, 0);
    assert_int_equal(r->prepared.cover_count, 2);
    assert_int_equal(r->prepared.norm_count, r->blocks);
    assert_int_equal(r->prepared.nonfinite, 0);
    assert_true(r->norms[0] > 0 && r->norms[r->blocks - 1] == 0); /* states have no norm */
    unsigned before = r->reply_count;
    assert_int_equal(ask(r, 1, 1, 0, r->blocks), 0);
    commit(r, 0, 0);
    assert_int_equal(r->reply_count, before + 1); /* the waiting pull */

    struct optim_config o = {.kind = OPTIM_ADAMW,
                             .weight_decay = 0.01f,
                             .beta1 = 0.9f,
                             .beta2 = 0.999f,
                             .eps = 1e-8f,
                             .state_momentum = 0.1f};
    uint64_t params = r->floats - 5;
    float *slot[2] = {calloc(r->floats, sizeof(float)), calloc(r->floats, sizeof(float))},
          *sum = malloc(r->floats * sizeof *sum);
    for (uint64_t i = 0; i < r->floats; i++)
        sum[i] = gradient_of(i, 0, 0) + gradient_of(i, 1, 0);
    optim_apply(&o, TENSOR_PARAMETER, want, slot, sum, params, 16, 0.01f, 1, 1);
    float *tail[2] = {slot[0] + params, slot[1] + params};
    optim_apply(&o, TENSOR_STATE, want + params, tail, sum + params, 5, 16, 0.01f, 1, 1);
    pull(r, 0, 1, first);
    pull(r, 1, 1, second);
    assert_memory_equal(first, want, r->floats * sizeof *first);
    assert_memory_equal(second, want, r->floats * sizeof *first);
    for (uint64_t round = 1; round < 40; round++)
        step(r, round, 0);
    pull(r, 0, 40, first);
    pull(r, 1, 40, second);
    assert_memory_equal(first, second, r->floats * sizeof *first);
    assert_int_equal(r->fail_count, 0);
    free(first);
    free(second);
    free(want);
    free(slot[0]);
    free(slot[1]);
    free(sum);
}

/* Two steps with contributions of that encoding, or with the floats that it gives back. */
static float *two_steps(enum encoding e, bool decoded)
{
    void *state;
    set_up(&state);
    struct rig *r = state;
    float *a = malloc(r->floats * sizeof *a), *b = malloc(r->floats * sizeof *b);
    r->plan.encoding = decoded ? ENCODING_FLOAT32 : e;
    rounded_as = decoded ? e : ENCODING_FLOAT32;
    start_pair(r);
    step(r, 0, 0);
    step(r, 1, 0);
    pull(r, 0, 2, a);
    pull(r, 1, 2, b);
    assert_memory_equal(a, b, r->floats * sizeof *a); /* both copies */
    broken = !decoded;
    give(r, 2);
    assert_true(!broken == !r->prepared.nonfinite);
    assert_int_equal(r->prepared.nonfinite_lanes.hi, broken ? 2 : 0);
    broken = false;
    rounded_as = ENCODING_FLOAT32;
    tear_down(&state);
    free(b);
    return a;
}

static void test_compressed_contributions(void **state)
{
    struct rig *r = *state;
    float *plain = two_steps(ENCODING_FLOAT32, false);
    for (enum encoding e = ENCODING_INT8; e < CODECS; e++) {
        float *sent = two_steps(e, false), *decoded = two_steps(e, true);
        assert_memory_equal(sent, decoded, r->floats * sizeof *sent);
        assert_memory_not_equal(sent, plain, r->floats * sizeof *sent);
        free(sent);
        free(decoded);
    }
    free(plain);
}

/* Tensor a has two dimensions: it alone is counted and pruned. */
static void test_pruning(void **state)
{
    struct rig *r = *state;
    const uint64_t prunable = 70 * 1001;
    const uint32_t *bins[1] = {r->bins};
    float *before = malloc(r->floats * sizeof *before), *first = malloc(r->floats * sizeof *first),
          *second = malloc(r->floats * sizeof *second);
    bool *gone = calloc(r->floats, sizeof *gone);
    /* the ramp: rounds 1 and 2 */
    r->plan.phases = (struct phases){2, {{PHASE_TRAIN, 1}, {PHASE_PRUNE, 6}}, 0.5, false};
    start_pair(r);
    give(r, 0);
    assert_int_equal(r->prepared.bin_count, 0);
    commit(r, 0, 0);
    for (uint64_t round = 1; round < 6; round++) {
        double share = phases_ramp(&r->plan.phases, round);
        pull(r, 0, round, before);
        give(r, round);
        assert_int_equal(r->prepared.bin_count, share > 0 ? MAGNITUDE_BINS : 0);
        threshold = share > 0 ? magnitude_threshold(bins, 1, share) : 0;
        uint64_t total = 0, zeros = 0;
        for (unsigned b = 0; share > 0 && b < MAGNITUDE_BINS; b++)
            total += r->bins[b];
        assert_true(share == 0 || total == prunable);
        for (uint64_t i = 0; i < prunable; i++) {
            gone[i] =
                gone[i] || before[i] == 0 || (before[i] < threshold && -before[i] < threshold);
            zeros += gone[i];
        }
        assert_true((double)zeros >= (round < 2 ? share : 0.5) * (double)prunable &&
                    (double)zeros < 0.52 * (double)prunable);
        commit(r, round, RECORD_MASKED);
        pull(r, 0, round + 1, first);
        pull(r, 1, round + 1, second);
        assert_memory_equal(first, second, r->floats * sizeof *first);
        for (uint64_t i = 0; i < r->floats; i++)
            assert_true((first[i] == 0) == gone[i]);
    }
    threshold = 0;
    assert_int_equal(r->fail_count, 0);
    free(before);
    free(first);
    free(second);
    free(gone);
}

/* Tensor b is frozen: its 33 elements are in no sum, no optimizer touches them, and they are pulled
 * only by who has none. */
static void test_a_frozen_tensor_takes_no_part(void **state)
{
    enum { AT = 70 * 1001, ELEMS = 33 };
    struct rig *r = *state;
    float *want = fill(r, -1, 0), *got = malloc(r->floats * sizeof *got);
    r->d.layout.tensors[1].rules = TENSOR_FROZEN;
    start_pair(r);
    for (uint16_t half = 0; half < 2; half++) {
        struct msg_contribute m = {.view = 1,
                                   .generation = 1,
                                   .name = {{(uint16_t)(2 * half), (uint16_t)(2 * half + 2)}, GANG},
                                   .totals = {.samples = 8},
                                   .block_count = r->blocks};
        float *g = fill(r, half, 0);
        ps_host_message(r->end[0].host, 9, 1, r, MSG_CONTRIBUTE, &m, (const uint8_t *)g,
                        r->floats * sizeof *g);
        assert_int_equal(r->prepared.cover_count, 0); /* with them it is no contribution */
        memmove(g + AT, g + AT + ELEMS, (r->floats - AT - ELEMS) * sizeof *g);
        ps_host_message(r->end[0].host, 9, 1, r, MSG_CONTRIBUTE, &m, (const uint8_t *)g,
                        (r->floats - ELEMS) * sizeof *g);
        free(g);
        pump(r);
    }
    assert_int_equal(r->prepared.cover_count, 2);
    assert_true(r->norms[0] > 0 && r->norms[2] == 0);
    commit(r, 0, 0);
    for (unsigned slot = 0; slot < 2; slot++) {
        pull(r, slot, 1, got);
        assert_memory_equal(got + AT, want + AT, ELEMS * sizeof *got);
        assert_true(got[0] != want[0] && got[AT - 1] != want[AT - 1]);
        assert_true(got[AT + ELEMS] != want[AT + ELEMS]);
        struct msg_pull m = {
            .view = 1, .generation = 1, .version = 1, .block_count = r->blocks, .moving = true};
        ps_host_message(r->end[slot].host, 9, 1, r, MSG_PULL, &m, NULL, 0);
        assert_int_equal(r->answer_size, (r->floats - ELEMS) * sizeof *got);
        assert_memory_equal(r->answer, got, AT * sizeof *got);
        assert_memory_equal(r->answer + AT, got + AT + ELEMS,
                            (r->floats - AT - ELEMS) * sizeof *got);
    }
    free(want);
    free(got);
}

/* A gang may have version 0 from its own site's copy while the primary still waits for seeds. */
static void test_a_primary_without_seeds_asks_who_contributes(void **state)
{
    struct rig *r = *state;
    open_host(r, 0, NULL);
    open_host(r, 1, NULL);
    show(r);
    give_blocks(r, 0, 0, 0, 1, 0);
    assert_int_equal(r->reply_count, 1);
    assert_int_equal(r->reply.status, PULL_NEED_SEED);
    assert_int_equal(r->reply.block_count, 1);
}

/* A question that crosses its answer, or is asked again while a slow link still moves it. */
static void test_an_answer_under_way_is_not_sent_again(void **state)
{
    struct rig *r = *state;
    start_pair(r);
    r->busy = true;
    assert_int_equal(ask(r, 0, 0, 0, r->blocks), 1);
    assert_int_equal(ask(r, 0, 0, 0, r->blocks), 0);
    assert_int_equal(ask(r, 0, 0, 1, 1), 1); /* other blocks */
    /* of the next version, which is answered when it is there */
    assert_int_equal(ask(r, 0, 1, 0, r->blocks), 0);
    step(r, 0, 0);
    assert_int_equal(r->reply.version, 1);
    assert_int_equal(ask(r, 0, 1, 0, r->blocks), 0);
    /* it went, and who asks did not take it */
    r->busy = false;
    assert_int_equal(ask(r, 0, 1, 0, r->blocks), 1);
}

/* A rank asks for a large shard in thousands of pieces. What grows with their square would take a
 * minute here. */
static void test_many_pulls_are_answered_quickly(void **state)
{
    enum { TENSORS = 60000 };
    struct rig *r = *state;
    struct err e = ERR_INIT;
    struct tensor_desc *t = calloc(TENSORS, sizeof *t);
    for (unsigned i = 0; i < TENSORS; i++) {
        snprintf(t[i].name, sizeof t[i].name, "%u", i);
        t[i].kind = TENSOR_PARAMETER;
    }
    layout_fini(&r->d.layout);
    assert_ok(layout_init(&r->d.layout, t, TENSORS, &e));
    free(t);
    r->blocks = r->d.layout.block_count;
    r->floats = TENSORS;
    r->view.shard[0].copy_count = 1;
    open_host(r, 0, NULL);
    show(r);
    seed(r);
    uint64_t since_ms = cpu_time_ms();
    for (uint32_t b = 0; b < TENSORS; b++)
        assert_int_equal(ask(r, 0, 0, b, 1), 1);
    assert_true(cpu_time_ms() - since_ms < 5000);
    ps_host_forget(r->end[0].host, r);
    assert_int_equal(ask(r, 0, 0, 0, 1), 1);
}

/* A step of a large model keeps the loop for longer than a process may be silent. */
static void test_work_on_every_block_is_told(void **state)
{
    struct rig *r = *state;
    start_pair(r);
    r->works = 0;
    give(r, 0);
    assert_true(r->works >= r->blocks); /* the norms of the sum */
    r->works = 0;
    commit(r, 0, 0);
    assert_true(r->works >= 2 * r->blocks); /* both copies apply it */
}

static void test_wrong_sizes_change_nothing(void **state)
{
    struct rig *r = *state;
    static const float junk[16] = {1};
    start_pair(r);
    unsigned before = r->prepared_count;
    for (uint16_t half = 0; half < 2; half++) {
        give_blocks(r, 0, half, 0, r->blocks, -4);
        give_blocks(r, 0, half, 0, r->blocks, 4 - (long)(r->floats * sizeof(float)));
        give_blocks(r, 0, half, 0, r->blocks - 1, 4);
        give_blocks(r, 0, half, 1, UINT32_MAX, 0); /* first + count overflows */
        give_blocks(r, 0, half, UINT32_MAX, 1, 0);
        give_blocks(r, 0, half, r->blocks + 1, 0, 0);
        give_blocks(r, 0, half, 0, 0, 0); /* no blocks: nothing, but no harm */
        give_blocks(r, 0, half, r->blocks, 0, 0);
    }
    assert_int_equal(ask(r, 0, 0, 1, UINT32_MAX), 0);
    assert_int_equal(ask(r, 0, 0, r->blocks + 1, 0), 0);
    assert_int_equal(ask(r, 0, 0, r->blocks, 0), 1);
    assert_int_equal(r->answer_size, 0);
    struct msg_replicate *rep = calloc(1, sizeof *rep);
    rep->view = rep->generation = 1;
    rep->name_count = 1;
    rep->name[0] = (struct name){{0, LANES}, 1};
    rep->with_data[0] = 1;
    rep->block_count = r->blocks;
    ps_host_message(r->end[1].host, 0, 1, NULL, MSG_REPLICATE, rep, (const uint8_t *)junk,
                    sizeof junk);
    rep->block_first = UINT32_MAX; /* first + count overflows */
    ps_host_message(r->end[1].host, 0, 1, NULL, MSG_REPLICATE, rep, (const uint8_t *)junk,
                    sizeof junk);
    rep->block_first = 0;
    rep->with_data[1] = ~0ull; /* data for names that it does not have */
    ps_host_message(r->end[1].host, 0, 1, NULL, MSG_REPLICATE, rep, (const uint8_t *)junk,
                    sizeof junk);
    free(rep);
    struct msg_block block = {.view = 1, .generation = 1, .block = 0};
    ps_host_message(r->end[1].host, 0, 1, NULL, MSG_BLOCK, &block, (const uint8_t *)junk,
                    sizeof junk);
    block.block = UINT32_MAX;
    ps_host_message(r->end[1].host, 0, 1, NULL, MSG_BLOCK, &block, (const uint8_t *)junk,
                    sizeof junk);
    struct msg_seed m = {.view = 1, .generation = 1, .block_first = 1, .block_count = UINT32_MAX};
    ps_host_message(r->end[0].host, 9, 1, r, MSG_SEED, &m, (const uint8_t *)junk, sizeof junk);
    pump(r);
    assert_int_equal(r->prepared_count, before);
    /* and the round goes on as if nothing had been */
    step(r, 0, 0);
    float *w = malloc(r->floats * sizeof *w);
    pull(r, 1, 1, w);
    free(w);
    assert_int_equal(r->fail_count, 0);
}

/* A copy that comes late says that it has nothing, however far the others are: it still becomes
 * complete. */
static void test_a_late_copy_becomes_complete(void **state)
{
    struct rig *r = *state;
    float *first = malloc(r->floats * sizeof *first), *second = malloc(r->floats * sizeof *second);
    r->view.shard[0].copy[1].role = COPY_NONE;
    open_host(r, 0, NULL);
    show(r);
    seed(r);
    for (uint64_t round = 0; round < 50; round++)
        step(r, round, 0);
    r->view.number = 2;
    r->view.shard[0].copy[1].role = COPY_COPYING;
    ps_host_view(r->end[0].host, &r->view);
    /* what the primary says first finds nobody */
    pump(r);
    open_host(r, 1, NULL);
    ps_host_view(r->end[1].host, &r->view);
    pump(r);
    step(r, 50, 0);
    step(r, 51, 0);
    assert_int_equal(r->prepared.complete_mask, 2);
    r->view.number = 3;
    r->view.shard[0].copy[1].role = COPY_SYNC;
    show(r);
    pull(r, 0, 52, first);
    pull(r, 1, 52, second);
    assert_memory_equal(first, second, r->floats * sizeof *first);
    free(first);
    free(second);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(test_a_pair_from_seed_to_published, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_pruning, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_compressed_contributions, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_a_frozen_tensor_takes_no_part, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_a_primary_without_seeds_asks_who_contributes, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(test_an_answer_under_way_is_not_sent_again, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(test_many_pulls_are_answered_quickly, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_work_on_every_block_is_told, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_wrong_sizes_change_nothing, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_a_late_copy_becomes_complete, set_up, tear_down),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
