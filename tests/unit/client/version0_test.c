/* A program without viaduct_config.size is served as version 0, or told why it cannot be.
 * tests/compat runs real programs of that version. */
#include "tests/unit/unit.h"

#include "client/version0.h"

static void refused(const struct viaduct_config *c, const char *text)
{
    struct err e = ERR_INIT;
    struct viaduct_config out;
    struct viaduct_tensor *tensors;
    assert_int_equal(caller_of(c), CALLER_SOURCE);
    assert_int_equal(version0_config(CALLER_SOURCE, c, &out, &tensors, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, text));
    free(tensors);
}

static void a_forgotten_size_drops_no_setting(void **state)
{
    (void)state;
    struct viaduct_tensor t = {.name = "w", .dim_count = 1, .dims = {4}};
    struct viaduct_config c = {.rank = -1, .incarnation = -1, .tensor = &t, .tensor_count = 1};
    c.optimizer = VIADUCT_SGD;
    refused(&c, "viaduct_config.size");
    c.optimizer = 0;
    t.flags = VIADUCT_FROZEN;
    refused(&c, "viaduct_config.size");
    /* what becomes of {"w", false, 1, {4}} */
    t = (struct viaduct_tensor){.name = "w", .dims = {1, 4}};
    refused(&c, "names of its members");
}

static void callers_are_told_apart(void **state)
{
    (void)state;
    static const struct viaduct_tensor t;
    static const char *const transports[] = {NULL, "mpi"}, *const runs[] = {NULL, "/run"};
    for (unsigned i = 0; i < 8; i++) {
        struct viaduct_config binary = {0}, c = {.run_dir = runs[i & 1],
                                                 .transport = transports[i >> 1 & 1],
                                                 .rank = i & 4 ? 0 : -1,
                                                 .incarnation = i & 4 ? 1 : -1,
                                                 .tensor = &t};
        memcpy(&binary, (const char *)&c + sizeof c.size, sizeof c - sizeof c.size);
        assert_int_equal(caller_of(&binary), CALLER_BINARY);
        assert_int_equal(caller_of(&c), CALLER_SOURCE);
        c.size = sizeof c;
        assert_int_equal(caller_of(&c), CALLER_SIZED);
    }
}

static void long_names_are_cut_as_in_old_checkpoints(void **state)
{
    (void)state;
    char name[200] = {0};
    memset(name, 'n', sizeof name - 1);
    struct err e = ERR_INIT;
    struct viaduct_tensor t = {.name = name, .state = true}, *tensors;
    struct viaduct_config out, c = {.tensor = &t, .tensor_count = 1};
    assert_ok(version0_config(CALLER_SOURCE, &c, &out, &tensors, &e));
    assert_int_equal(strlen(out.tensor[0].name), 127);
    assert_int_equal(out.tensor[0].flags, VIADUCT_STATE);
    free(tensors);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(a_forgotten_size_drops_no_setting),
                                       cmocka_unit_test(callers_are_told_apart),
                                       cmocka_unit_test(long_names_are_cut_as_in_old_checkpoints)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
