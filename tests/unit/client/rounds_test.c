/* What the core's shell does with an answer, and with a stop. */
#include "tests/unit/unit.h"

#include <unistd.h>

#include "client/client.h"
#include "client/membership_private.h"

enum { BLOCKS = 3 }; /* the last one of 64 elements */
struct rig {
    struct viaduct v;
    float payload[2 * BLOCK_ELEMS + 64];
};

static int set_up(void **state)
{
    struct rig *r = calloc(1, sizeof *r);
    struct viaduct *v = &r->v;
    struct err e = ERR_INIT;
    struct tensor_desc t[] = {
        {.name = "w", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {BLOCK_ELEMS}},
        {.name = "x", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {BLOCK_ELEMS + 64}}};
    t[0].rules = TENSOR_FROZEN;
    assert_ok(layout_init(&v->layout, t, 2, &e));
    /* a membership without a run or links, which this test tells what they would */
    struct membership_place nowhere = {"/nonexistent", "a", 0, 3};
    assert_true(membership_open(nowhere, &v->member, &e) < 0);
    struct standing *is = &v->member->is;
    v->is = is;
    v->declaration.layout = v->layout;
    v->member->offer.declaration = &v->declaration;
    assert_ok(loop_new(&is->loop, &e));
    log_open(is->log, NULL, "test", "");
    snprintf(is->run.path, sizeof is->run.path, "/nonexistent");
    snprintf(is->run.job, sizeof is->run.job, "rounds-test-%d", (int)getpid());
    is->who = (struct process_id){.role = ROLE_WORKER, .instance = 3};
    is->plan = (struct msg_plan){
        .shard_count = 1, .lanes = 4, .rounds = 5, .batch = 8, .samples_per_pass = 40};
    is->view = (struct view){.number = 7, .generation = 2};
    is->view.gang[0] = (struct view_gang){.lanes = {0, 4}, .ranks = 1, .incarnation = 3};
    struct group_config group = {.member = v->member, .layout = &v->layout, .transport = "shm"};
    assert_ok(group_new(&group, &v->group, &e));
    assert_ok(embedded_new(&(struct embedded_config){.member = v->member}, &v->embedded, &e));
    assert_ok(snapshots_new(v->member, 1, v->layout.elems, &v->snapshots, &e));
    membership_lock(v->member);
    assert_ok(group_open(v->group, (struct group_opening){.lanes = {0, 4}}, &e));
    membership_unlock(v->member);
    v->held = calloc(BLOCKS, sizeof *v->held);
    v->block = calloc(BLOCKS, sizeof *v->block);
    rounds_view(v);
    rounds_configure(v);
    rank_open(&v->core, is->view.gang[0].lanes, 0, BLOCKS);
    v->core.target = 5;
    rank_wait(&v->core);
    for (unsigned i = 0; i < ARRAY_LEN(r->payload); i++)
        r->payload[i] = (float)i;
    *state = r;
    return 0;
}

static int tear_down(void **state)
{
    struct rig *r = *state;
    group_free(r->v.group);
    embedded_free(r->v.embedded);
    snapshots_free(r->v.snapshots);
    membership_close(r->v.member);
    layout_fini(&r->v.layout);
    free(r->v.held);
    free(r->v.block);
    free(r);
    return 0;
}

static bool taken(struct rig *r, const struct msg_pullreply *m, size_t size)
{
    rounds_reply(&r->v, m, (const uint8_t *)r->payload, size);
    return rank_level(&r->v.core);
}

static void blocks_go_to_their_places(void **state)
{
    struct rig *r = *state;
    struct msg_pullreply m = {
        .view = 7, .generation = 2, .version = 5, .block_count = BLOCKS, .record = {.round = 4}};
    const float *weights = coll_weights(group_coll(r->v.group));
    assert_false(taken(r, &m, sizeof r->payload - 4));
    assert_true(weights[63] == 0.0f);
    assert_true(taken(r, &m, sizeof r->payload));
    assert_true(weights[63] == 63.0f);
    assert_true(weights[BLOCK_ELEMS + 1] == (float)(BLOCK_ELEMS + 1));
    /* the frozen tensor is here: its block is not in the payload */
    m.version = 6;
    m.moving = true;
    assert_false(taken(r, &m, sizeof r->payload) && r->v.core.target == 6);
    assert_true(taken(r, &m, sizeof r->payload - BLOCK_ELEMS * sizeof(float)));
    assert_int_equal(r->v.core.target, 6);
    assert_true(weights[63] == 63.0f);
    assert_true(weights[BLOCK_ELEMS + 1] == 1.0f);
}

/* Else a script would save the weights of an earlier step, or of two, as what it has trained. */
static void a_stop_before_the_last_weights_is_no_whole_run(void **state)
{
    struct rig *r = *state;
    struct viaduct_step step;
    r->v.step = (struct viaduct_step){.step = 4, .steps = 5};
    r->v.version = 4;
    membership_stop(r->v.member);
    assert_int_equal(viaduct_next(&r->v, &step, NULL), 0);
    assert_true(step.finished);
    assert_int_equal(step.step, 4);
}

static void a_stop_after_the_last_weights_takes_them_from_nobody(void **state)
{
    struct rig *r = *state;
    struct viaduct_step step;
    struct msg_pullreply m = {
        .view = 7, .generation = 2, .version = 5, .block_count = BLOCKS, .record = {.round = 4}};
    r->v.step = (struct viaduct_step){.step = 4, .steps = 5};
    r->v.version = 4;
    assert_true(taken(r, &m, sizeof r->payload));
    membership_stop(r->v.member);
    assert_int_equal(viaduct_next(&r->v, &step, NULL), 0);
    assert_true(step.finished);
    assert_int_equal(step.step, 5);
    assert_true(step.weights[63] == 63.0f);
}

/* A defect of ours must not end somebody's program. */
static void a_move_that_the_table_lacks_is_an_error(void **state)
{
    struct rig *r = *state;
    struct viaduct_step step;
    struct viaduct_error e = {0};
    r->v.core.phase = RANK_OUT;
    assert_int_equal(viaduct_next(&r->v, &step, &e), ERR_FAILED);
    assert_non_null(strstr(e.text, "this is a bug in Viaduct"));
}

static void a_trainer_that_gives_no_first_values_is_told(void **state)
{
    struct viaduct *v = NULL;
    struct viaduct_config c = {.size = sizeof c, .rank = -1, .incarnation = -1};
    struct viaduct_error e = {0};
    (void)state;
    assert_int_equal(viaduct_join(&c, &v, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "init"));
    assert_null(v);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(blocks_go_to_their_places, set_up, tear_down),
        cmocka_unit_test_setup_teardown(a_stop_before_the_last_weights_is_no_whole_run, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(a_stop_after_the_last_weights_takes_them_from_nobody,
                                        set_up, tear_down),
        cmocka_unit_test_setup_teardown(a_move_that_the_table_lacks_is_an_error, set_up, tear_down),
        cmocka_unit_test(a_trainer_that_gives_no_first_values_is_told),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
