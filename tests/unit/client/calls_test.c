/* Calls of viaduct.h at the wrong moment, or without a run: a program in another language makes
 * them easily, and must hear of it instead of crashing. */
#include "tests/unit/unit.h"

#include "client/client.h"

static struct viaduct_totals totals[4];
static struct viaduct_settings settings;
static struct viaduct_step step;
static struct viaduct_error error;
static float room[4];
static const struct viaduct_memory memory = {.pointer = room};

static void calls_out_of_order_are_told(void **state)
{
    struct viaduct *v = calloc(1, sizeof *v);
    (void)state;
    v->lanes = (struct lane_range){0, 4};
    assert_int_equal(viaduct_contribute(v, totals, &error), ERR_USAGE);
    assert_non_null(strstr(error.text, "viaduct_next"));
    assert_int_equal(viaduct_set_optimizer(v, &settings, 1, 0, &error), ERR_USAGE);
    assert_int_equal(viaduct_fetch_weights(v, memory, &error), ERR_USAGE);
    assert_int_equal(viaduct_put_gradient(v, 0, memory, &error), ERR_USAGE);
    assert_null(viaduct_gradient(v, 0));
    viaduct_lane_done(v, 0);
    v->in_step = true;
    /* the other ranks would take this one's gradients for given */
    assert_int_equal(viaduct_next(v, &step, &error), ERR_USAGE);
    assert_non_null(strstr(error.text, "viaduct_contribute"));
    assert_int_equal(viaduct_contribute(v, NULL, &error), ERR_USAGE);
    free(v);
}

/* Python has no handle any more after run.leave(). */
static void calls_without_a_run_are_told(void **state)
{
    uint64_t first;
    uint32_t count;
    (void)state;
    assert_int_equal(viaduct_value(NULL, "accuracy", 0.9, &error), ERR_USAGE);
    assert_non_null(strstr(error.text, "viaduct_leave"));
    assert_int_equal(viaduct_notice(NULL, "kind", "text", &error), ERR_USAGE);
    assert_int_equal(viaduct_next(NULL, &step, &error), ERR_USAGE);
    assert_int_equal(viaduct_contribute(NULL, totals, &error), ERR_USAGE);
    assert_int_equal(viaduct_fetch_weights(NULL, memory, &error), ERR_USAGE);
    assert_int_equal(viaduct_put_gradient(NULL, 0, memory, &error), ERR_USAGE);
    assert_int_equal(viaduct_set_optimizer(NULL, &settings, 1, 0, &error), ERR_USAGE);
    assert_null(viaduct_gradient(NULL, 0));
    viaduct_lane_done(NULL, 0);
    viaduct_data_wait(NULL, 1);
    viaduct_fail(NULL, ERR_JOB, "late");
    viaduct_leave(NULL);
    viaduct_lane(NULL, 0, &first, &count);
    assert_int_equal(count, 0);
    assert_int_equal(viaduct_elements(NULL) + viaduct_lanes(NULL) + viaduct_batch(NULL), 0);
    assert_true(viaduct_offset(NULL, 0) == UINT64_MAX);
}

static int open_gpu(struct err *e)
{
    struct membership *member;
    struct group *group = NULL;
    struct embedded *embedded;
    struct membership_place nowhere = {"/nonexistent", "a", 0, 1};
    assert_true(membership_open(nowhere, &member, e) < 0);
    int rc =
        embedded_new(&(struct embedded_config){.member = member, .has_gpu = true}, &embedded, e);
    if (rc == 0)
        rc = group_new(&(struct group_config){.member = member, .device = "gpu"}, &group, e);
    group_free(group);
    embedded_free(embedded);
    membership_close(member);
    return rc;
}

static void wrong_gpu_settings_are_named(void **state)
{
    static const char *const wrong[][2] = {{"VIADUCT_GPU_OPTIMIZER", "1"},
                                           {"VIADUCT_NCCL", "no"},
                                           {"VIADUCT_NCCL_TIMEOUT", "5m"},
                                           {"VIADUCT_NCCL_TIMEOUT", "0"}};
    struct err e = ERR_INIT;
    (void)state;
    for (unsigned i = 0; i < ARRAY_LEN(wrong); i++) {
        setenv(wrong[i][0], wrong[i][1], 1);
        assert_int_equal(open_gpu(&e), ERR_USAGE);
        assert_non_null(strstr(e.text, wrong[i][0]));
        unsetenv(wrong[i][0]);
    }
    assert_int_equal(open_gpu(&e), ERR_NOT_FOUND);
    assert_non_null(strstr(e.text, "cuda:N"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(calls_out_of_order_are_told),
                                       cmocka_unit_test(wrong_gpu_settings_are_named),
                                       cmocka_unit_test(calls_without_a_run_are_told)};
    return cmocka_run_group_tests_name("calls", tests, NULL, NULL);
}
