/* What a trainer may declare, what it is told when it may not, and which older and newer programs
 * fit this library. No run is needed. */
#include "tests/unit/unit.h"

#include "client/client.h"

static void first_weights(void *arg, uint64_t seed, float *arena)
{
    (void)arg;
    (void)seed;
    (void)arena;
}

static struct viaduct_config config_of(const struct viaduct_tensor *t, uint32_t count)
{
    return (struct viaduct_config){.size = sizeof(struct viaduct_config),
                                   .tensor = t,
                                   .tensor_count = count,
                                   .init = first_weights};
}

/* The declaration must survive its encoding; returned as a rank at another site reads it. */
static struct declaration declared(const struct viaduct_config *c)
{
    struct declaration d, back;
    struct err e = ERR_INIT;
    void *bytes;
    size_t size;
    assert_ok(config_declare(c, &d, &e));
    assert_ok(declaration_encode(&d, &bytes, &size, &e));
    assert_ok(declaration_decode(&back, bytes, size, &e));
    for (size_t n = 0; n < size; n++) {
        struct declaration cut;
        assert_int_equal(declaration_decode(&cut, bytes, n, &e), ERR_CORRUPT);
    }
    char text[400];
    assert_false(declaration_difference(&d, "a", &back, "b", text, sizeof text));
    assert_true(layout_hash(&d.layout) == layout_hash(&back.layout));
    declaration_fini(&d);
    free(bytes);
    return back;
}

static void refused(const struct viaduct_config *c, const char *text)
{
    struct declaration d = {0};
    struct err e = ERR_INIT;
    void *bytes = NULL;
    size_t size;
    int rc = config_declare(c, &d, &e);
    if (rc == 0)
        rc = declaration_encode(&d, &bytes, &size, &e);
    declaration_fini(&d);
    assert_int_equal(rc, ERR_USAGE);
    if (!strstr(e.text, text))
        fail_msg("'%s' does not say '%s'", e.text, text);
}

/* ---- versions ---- */
static void a_program_of_another_version_fits_or_is_told(void **state)
{
    struct viaduct_tensor t = {.name = "w", .dim_count = 1, .dims = {3}};
    struct {
        struct viaduct_config known;
        uint64_t later;
    } c = {.known = config_of(&t, 1)};
    struct viaduct_config taken;
    struct err e = ERR_INIT;
    (void)state;
    c.known.optimizer = 7; /* behind the end of the struct of a program that knows no optimizers */
    c.known.size = offsetof(struct viaduct_config, optimizer);
    assert_ok(config_take(&c.known, &taken, &e));
    assert_int_equal(taken.optimizer, 0);
    assert_true(taken.init == first_weights);
    c.known.optimizer = 0;
    c.known.size = sizeof c; /* a newer one, which asks for nothing new */
    assert_ok(config_take(&c.known, &taken, &e));
    c.later = 1;
    assert_int_equal(config_take(&c.known, &taken, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, VIADUCT_VERSION));
    c.known.size = 0;
    assert_int_equal(config_take(&c.known, &taken, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "sizeof(struct viaduct_config)"));
    c.known.size = (uintptr_t)&t;
    assert_int_equal(config_take(&c.known, &taken, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "sizeof(struct viaduct_config)"));
}

/* Programs are compiled against these sizes and places; they never change. */
static void the_binary_interface_stays(void **state)
{
    (void)state;
    assert_int_equal(VIADUCT_API_VERSION, viaduct_api_version());
    assert_int_equal(sizeof(struct viaduct_error), 772);
    assert_int_equal(sizeof(struct viaduct_tensor), 128);
    assert_int_equal(offsetof(struct viaduct_tensor, flags), 80);
    assert_int_equal(offsetof(struct viaduct_config, optimizer), 112);
    assert_int_equal(sizeof(struct viaduct_part), 152);
    assert_int_equal(offsetof(struct viaduct_config, part), 144);
    assert_int_equal(sizeof(struct viaduct_settings), 20);
    assert_int_equal(sizeof(struct viaduct_memory), 24);
    assert_int_equal(sizeof(struct viaduct_totals), 56);
    assert_int_equal(sizeof(struct viaduct_step), 112);
    assert_int_equal(offsetof(struct viaduct_step, norm), 72);
    assert_true(sizeof(struct viaduct_config) >= 128);
}

/* ---- tensors ---- */
static void every_kind_of_tensor(void **state)
{
    char longest[TENSOR_NAME_MAX];
    memset(longest, 'n', sizeof longest - 1);
    longest[sizeof longest - 1] = '\0';
    const struct viaduct_tensor t[] = {
        {.name = longest, .dim_count = 2, .dims = {300, 500}, .type = VIADUCT_BF16, .group = 1},
        {.name = "scalar", .flags = VIADUCT_FROZEN},
        {.name = "head", .dim_count = 2, .dims = {300, 500}, .alias = 1},
        {.name = "head.again", .dim_count = 2, .dims = {300, 500}, .alias = 3},
        {.name = "counter",
         .dim_count = 1,
         .dims = {8},
         .flags = VIADUCT_STATE | VIADUCT_DELTA,
         .type = VIADUCT_INT64},
        {.name = "moment",
         .dim_count = 1,
         .dims = {8},
         .flags = VIADUCT_STATE | VIADUCT_DELTA | VIADUCT_ROUNDED}};
    struct viaduct_config c = config_of(t, ARRAY_LEN(t));
    c.optimizer = VIADUCT_ADAMW;
    c.group_count = 2;
    c.skip_nonfinite = true;
    (void)state;
    struct declaration d = declared(&c);
    const struct tensor_desc *is = d.layout.tensors;
    assert_string_equal(is[0].name, longest);
    assert_int_equal(is[0].type, TENSOR_BF16);
    assert_int_equal(is[1].elems, 1);
    assert_int_equal(is[1].rules, TENSOR_FROZEN);
    for (int i = 2; i < 4; i++) {
        assert_int_equal(is[i].alias, 1);
        assert_int_equal(is[i].offset, is[0].offset);
        assert_int_equal(is[i].elems, 150000);
        assert_int_equal(is[i].block_count, 0);
        assert_int_equal(is[i].group, 1);
    }
    assert_int_equal(is[4].rules, TENSOR_DELTA);
    assert_int_equal(is[4].kind, TENSOR_STATE);
    assert_int_equal(is[5].rules, TENSOR_DELTA | TENSOR_ROUNDED);
    assert_int_equal(layout_block_encoding(&d.layout, is[4].first_block, ENCODING_INT4),
                     ENCODING_FLOAT32);
    assert_int_equal(layout_block_encoding(&d.layout, is[5].first_block, ENCODING_INT4),
                     ENCODING_SIGN);
    assert_int_equal(layout_block_encoding(&d.layout, is[5].first_block, ENCODING_FLOAT32),
                     ENCODING_FLOAT32);
    assert_int_equal(d.layout.block_count, 3 + 1 + 1 + 1);
    assert_true(d.layout.elems < 150000 + 4 * LAYOUT_ALIGN);
    assert_int_equal(d.optimizer.kind, DECLARED_ADAMW);
    assert_true(d.optimizer.skip_nonfinite && !d.optimizer.momentum);
    declaration_fini(&d);
}

static void what_is_wrong_with_a_tensor_is_told_by_name(void **state)
{
    char name[TENSOR_NAME_MAX + 1];
    memset(name, 'n', sizeof name - 1);
    name[sizeof name - 1] = '\0';
    struct viaduct_tensor t[] = {{.name = "w", .dim_count = 1, .dims = {3}},
                                 {.name = name, .dim_count = 1, .dims = {3}}};
    struct viaduct_config c = config_of(t, 2);
    (void)state;
    refused(&c, "tensor 1 has 256 bytes; at most 255");
    t[1].name = "";
    refused(&c, "tensor 1 (the first is 0) has no name");
    t[1].name = NULL;
    refused(&c, "has no name");
    t[1].name = "w";
    refused(&c, "two tensors are named 'w'");
    t[1].name = "caf\xe9";
    refused(&c, "UTF-8");
    t[1].name = "b";
    t[1].alias = 2;
    refused(&c, "'b'");
    t[1].alias = 1;
    t[1].dims[0] = 4;
    refused(&c, "'b' is an alias of 'w' and has another shape");
    t[1].alias = 0;
    t[1].flags = VIADUCT_DELTA;
    refused(&c, "'b'");
    t[1].flags = 64;
    refused(&c, "'b'");
    t[1].flags = 0;
    t[1].reserved[3] = 1;
    refused(&c, "reserved");
    t[1].reserved[3] = 0;
    t[1].group = 1;
    refused(&c, "'b' is in parameter group 1");
    t[1].group = 0;
    t[1].dim_count = 9;
    refused(&c, "9 dimensions");
    t[1].dim_count = 1;
    t[1].dims[0] = 0;
    refused(&c, "'b'");
    t[1].dims[0] = 1;
    c.optimizer = VIADUCT_SGD;
    refused(&c, "1 to 1024 parameter groups");
    c.group_count = 1025;
    refused(&c, "1 to 1024 parameter groups");
}

static void parts_are_checked_and_placed(void **state)
{
    const struct viaduct_tensor t[] = {
        {.name = "w", .dim_count = 2, .dims = {30, 5}},
        {.name = "tied", .dim_count = 2, .dims = {30, 5}, .alias = 1},
        {.name = "scalar"}};
    struct viaduct_part part[3] = {{{0, 2, 99}, {30, 3, 99}, true, {0}}, {.reserved = {1}}};
    struct viaduct_config c = config_of(t, 3), taken;
    struct declaration d = declared(&c);
    static struct viaduct v;
    struct err e = ERR_INIT;
    (void)state;
    c.part = part;
    assert_int_equal(config_take(&c, &taken, &e), ERR_USAGE);
    c.model_ranks = 2;
    c.device = "cuda:0";
    assert_ok(config_take(&c, &taken, &e));
    v.layout = d.layout;
    assert_true(viaduct_part_offset(&v, 2) == 192 && viaduct_part_elements(&v) == d.layout.elems);
    assert_ok(config_parts(&c, &d.layout, &v.parts, &e));
    assert_true(viaduct_part_offset(&v, 1) == 0 && viaduct_part_offset(&v, 2) == 128);
    assert_true(viaduct_part_offset(&v, 3) == UINT64_MAX && viaduct_part_elements(&v) == 129);
    free(v.parts);
    part[2].reserved[1] = 1;
    assert_int_equal(config_parts(&c, &d.layout, &v.parts, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "'scalar'"));
    free(v.parts);
    c.part = NULL;
    assert_int_equal(config_take(&c, &taken, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "needs viaduct_config.part"));
    declaration_fini(&d);
}

static void a_long_description_is_taken_and_a_longer_one_is_not(void **state)
{
    struct viaduct_tensor t = {.name = "w", .dim_count = 1, .dims = {3}};
    struct viaduct_config c = config_of(&t, 1);
    char *text = malloc(DECLARATION_MODEL_MAX + 1);
    struct declaration d, back;
    struct err e = ERR_INIT;
    void *bytes;
    size_t size;
    (void)state;
    memset(text, 'x', DECLARATION_MODEL_MAX);
    text[DECLARATION_MODEL_MAX - 1] = '\0';
    c.model_json = text;
    assert_ok(config_declare(&c, &d, &e));
    assert_ok(declaration_encode(&d, &bytes, &size, &e));
    assert_ok(declaration_decode(&back, bytes, size, &e));
    assert_string_equal(back.model, text);
    declaration_fini(&d);
    declaration_fini(&back);
    free(bytes);
    text[DECLARATION_MODEL_MAX - 1] = 'x';
    text[DECLARATION_MODEL_MAX] = '\0';
    refused(&c, "description of the model");
    free(text);
}

/* ---- two ranks ---- */
static void told(const struct viaduct_config *a, const struct viaduct_config *b, const char *want)
{
    struct declaration x = declared(a), y = declared(b);
    char text[600];
    assert_true(declaration_difference(&x, "worker a/0", &y, "worker b/1", text, sizeof text));
    assert_string_equal(text, want);
    declaration_fini(&x);
    declaration_fini(&y);
}

static void the_first_difference_between_two_ranks_is_named(void **state)
{
    const struct viaduct_tensor a[] = {{.name = "w", .dim_count = 2, .dims = {3, 4}},
                                       {.name = "b", .dim_count = 1, .dims = {3}}};
    struct viaduct_tensor b[] = {a[0], a[1]};
    struct viaduct_config x = config_of(a, 2), y = config_of(b, 2);
    (void)state;
    b[0].dims[1] = 5;
    told(&x, &y, "tensor 'w' is fp32 [3, 4] at worker a/0 and fp32 [3, 5] at worker b/1");
    b[0] = a[0];
    b[1].type = VIADUCT_BF16;
    told(&x, &y, "tensor 'b' is fp32 [3] at worker a/0 and bf16 [3] at worker b/1");
    b[1] = a[1];
    b[1].flags = VIADUCT_FROZEN;
    told(&x, &y, "tensor 'b' is frozen at worker b/1 and not at worker a/0");
    b[1] = a[1];
    b[1].name = "c";
    told(&x, &y, "tensor 1 is 'b' at worker a/0 and 'c' at worker b/1");
    y.tensor_count = 1;
    told(&x, &y, "worker a/0 has 2 tensors and worker b/1 has 1; only one of them has 'b'");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_program_of_another_version_fits_or_is_told),
        cmocka_unit_test(the_binary_interface_stays),
        cmocka_unit_test(every_kind_of_tensor),
        cmocka_unit_test(what_is_wrong_with_a_tensor_is_told_by_name),
        cmocka_unit_test(parts_are_checked_and_placed),
        cmocka_unit_test(a_long_description_is_taken_and_a_longer_one_is_not),
        cmocka_unit_test(the_first_difference_between_two_ranks_is_named),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
