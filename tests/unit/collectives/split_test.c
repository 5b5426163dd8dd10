/* The plans of a split model: all ranks in one process, with random shapes and cuts. */
#include "tests/unit/unit.h"

#include "collectives/split.h"
#include "tests/unit/collectives/split_parts.h"

#define TENSORS 12
#define POSITIONS 8
#define RANKS (2 * POSITIONS)
#define NOTHING (-1.0f)

static struct err e;
static struct test_random randoms;

static struct gang {
    struct layout layout;
    struct coll_config config;
    struct tensor_part parts[POSITIONS * TENSORS];
    struct coll_run run[LANES_MAX];
    struct split_plan plan[RANKS];
    float *arena[RANKS], *packed[RANKS];
} g;

static unsigned below(unsigned n)
{
    return test_u32(&randoms) % n;
}

static struct tensor_part *parts_of(unsigned rank)
{
    return g.parts + rank % g.config.model_ranks * g.layout.tensor_count;
}

static void random_layout(void)
{
    static const unsigned longest[] = {1, 100000, 400, 40, 9}; /* by number of dimensions */
    struct tensor_desc t[TENSORS] = {0};
    uint32_t count = 1 + below(TENSORS);
    for (uint32_t i = 0; i < count; i++) {
        t[i] = (struct tensor_desc){.kind = TENSOR_PARAMETER,
                                    .rules = below(5) ? 0 : TENSOR_FROZEN,
                                    .dim_count = below(ARRAY_LEN(longest))};
        for (uint32_t d = 0; d < t[i].dim_count; d++)
            t[i].dims[d] = 1 + below(below(4) ? longest[t[i].dim_count] : 3);
        if (t[i].dim_count == 2 && below(4) == 0) /* rows that are longer than a piece */
            t[i].dims[0] = 1 + below(5), t[i].dims[1] = 1 + below(10 * PATH_TILE);
        if (i > 0 && below(8) == 0)
            t[i] = t[0], t[i].alias = 1;
        snprintf(t[i].name, sizeof t[i].name, "t%u", i);
    }
    assert_ok(layout_init(&g.layout, t, count, &e));
}

/* A mesh of three dimensions. Each of them cuts any dimension of a tensor, or none. */
static void random_gang(void)
{
    static const unsigned meshes[][3] = {{2, 1, 1}, {3, 1, 1}, {2, 2, 1}, {2, 3, 1}, {2, 2, 2}};
    const unsigned *mesh = meshes[below(ARRAY_LEN(meshes))];
    unsigned positions = mesh[0] * mesh[1] * mesh[2];
    random_layout();
    g.config = (struct coll_config){
        .layout = &g.layout, .model_ranks = positions, .ranks = positions * (1 + below(2))};
    for (uint32_t i = 0; i < g.layout.tensor_count; i++) {
        const struct tensor_desc *t = &g.layout.tensors[i];
        unsigned dim[] = {below(3), below(4), below(5)};
        for (unsigned m = 0; m < positions; m++) {
            parts_of(m)[i] = whole_part(t);
            for (unsigned k = 0, rest = m; k < 3; rest /= mesh[k++])
                cut_part(t, &parts_of(m)[i], dim[k], rest % mesh[k], mesh[k]);
        }
    }
    for (unsigned m = 0; m < positions; m++)
        assert_ok(coll_place_parts(&g.layout, parts_of(m), &e));
    assert_ok(coll_runs(&g.config, g.run, &e));
}

/* Of the exact size, so that ASan checks all bounds. */
static float *nothing(uint64_t elems)
{
    float *x = malloc(MAX(elems * sizeof *x, 1));
    assert_non_null(x);
    for (uint64_t i = 0; i < elems; i++)
        x[i] = NOTHING;
    return x;
}

/* Pairs the spans of both ends in their order, as NCCL does. */
static void transfer(unsigned rank, unsigned owner, enum piece_direction way)
{
    const struct split_plan *from = &g.plan[rank], *to = &g.plan[owner];
    const struct split_span *x = from->mine, *x_end = x + from->mine_count;
    for (const struct split_span *y = to->theirs; y < to->theirs + to->theirs_count; y++) {
        if (y->peer != rank % g.config.model_ranks)
            continue;
        while (x < x_end && x->peer != owner)
            x++;
        assert_true(x < x_end && x->offset == y->offset && x->elems == y->elems && x->elems > 0);
        assert_true(x->given == y->given && x->frozen == y->frozen);
        float *arena = g.arena[rank] + x->offset, *packed = g.packed[owner] + y->packed_offset;
        if (way == PIECE_PACK)
            memcpy(arena, packed, x->elems * sizeof(float));
        else if (x->given && !x->frozen)
            memcpy(packed, arena, x->elems * sizeof(float));
        x++;
    }
    for (; x < x_end; x++)
        assert_int_not_equal(x->peer, owner);
}

/* Each element's value is its place in the flat arena. */
static void check_weights(void)
{
    float *flat = nothing(g.layout.elems);
    for (uint64_t i = 0; i < g.layout.elems; i++)
        flat[i] = (float)i;
    for (unsigned owner = 0; owner < g.config.ranks; owner++) {
        for (uint32_t i = 0; i < g.plan[owner].piece_count; i++)
            piece_copy(&g.plan[owner].piece[i], PIECE_PACK, flat + g.run[owner].first_offset,
                       g.packed[owner]);
        for (unsigned r = 0; r < g.config.ranks; r++)
            transfer(r, owner, PIECE_PACK);
    }
    for (unsigned r = 0; r < g.config.ranks; r++)
        for (uint32_t i = 0; i < g.layout.tensor_count; i++)
            for (uint64_t k = 0; k < parts_of(r)[i].elems; k++)
                if (g.arena[r][parts_of(r)[i].offset + k] !=
                    (float)flat_place(&g.layout.tensors[i], &parts_of(r)[i], k))
                    fail_msg("rank %u, tensor %u: element %lu is wrong", r, i, k);
    free(flat);
}

/* The last model returns its weights as a gradient. Parts that it does not give are spoiled. */
static void check_gradient(void)
{
    float *flat = nothing(g.layout.elems);
    for (unsigned r = 0; r < g.config.ranks; r++)
        for (const struct tensor_part *p = parts_of(r); p < parts_of(r) + g.layout.tensor_count;
             p++)
            memset(g.arena[r] + p->offset, 0xff, p->gives ? 0 : p->elems * sizeof(float));
    for (unsigned owner = 0; owner < g.config.ranks; owner++) {
        memset(g.packed[owner], 0xff, g.plan[owner].packed_elems * sizeof(float));
        for (unsigned r = g.config.ranks - g.config.model_ranks; r < g.config.ranks; r++)
            transfer(r, owner, PIECE_UNPACK);
        for (uint32_t i = 0; i < g.plan[owner].moving_pieces; i++)
            piece_copy(&g.plan[owner].piece[i], PIECE_UNPACK, flat + g.run[owner].first_offset,
                       g.packed[owner]);
    }
    for (uint32_t b = 0; b < g.layout.block_count; b++)
        for (uint64_t i = g.layout.blocks[b].offset, end = i + g.layout.blocks[b].elems; i < end;
             i++)
            if (flat[i] != (layout_block_frozen(&g.layout, b) ? NOTHING : (float)i))
                fail_msg("block %u: element %lu is wrong", b, i);
    free(flat);
}

static void each_element_reaches_its_owner_and_returns(void **state)
{
    (void)state;
    randoms.seed = test_seed();
    for (unsigned trial = 0; trial < 40; trial++) {
        random_gang();
        for (unsigned r = 0; r < g.config.ranks; r++) {
            g.config.rank = r;
            assert_ok(split_plan_init(&g.plan[r], &g.config, g.parts, g.run, &e));
            g.arena[r] =
                nothing(coll_in_parts(&g.layout, parts_of(r), coll_whole(&g.layout)).elems);
            g.packed[r] = nothing(g.plan[r].packed_elems);
            /* Equal parts of several ranks take room only once. */
            assert_true(g.plan[r].packed_elems <=
                        g.run[r].elems + POSITIONS * TENSORS * LAYOUT_ALIGN);
        }
        check_weights();
        check_gradient();
        for (unsigned r = 0; r < g.config.ranks; r++) {
            split_plan_fini(&g.plan[r]);
            free(g.arena[r]);
            free(g.packed[r]);
        }
        layout_fini(&g.layout);
    }
}

static void use_matrices(uint32_t count)
{
    struct tensor_desc t[TENSORS];
    for (uint32_t i = 0; i < count; i++)
        t[i] = (struct tensor_desc){
            .name = {(char)('a' + i)}, .kind = TENSOR_PARAMETER, .dim_count = 2, .dims = {6, 10}};
    assert_ok(layout_init(&g.layout, t, count, &e));
    g.config = (struct coll_config){.layout = &g.layout, .model_ranks = 2, .ranks = 2};
    assert_ok(coll_runs(&g.config, g.run, &e));
}

static void neighbours_travel_together(void **state)
{
    (void)state;
    use_matrices(TENSORS);
    for (unsigned m = 0; m < 2; m++) {
        for (uint32_t i = 0; i < TENSORS; i++) {
            parts_of(m)[i] = whole_part(&g.layout.tensors[i]);
            cut_part(&g.layout.tensors[i], &parts_of(m)[i], i % 2, m, 2);
        }
        assert_ok(coll_place_parts(&g.layout, parts_of(m), &e));
    }
    assert_ok(split_plan_init(g.plan, &g.config, g.parts, g.run, &e));
    assert_int_equal(g.plan->mine_count, 2);
    assert_int_equal(g.plan->theirs_count, 2);
    split_plan_fini(g.plan);
    layout_fini(&g.layout);
}

static void wrong_parts_are_refused_by_name(void **state)
{
    static const struct {
        struct tensor_part second;
        const char *text;
    } cases[] = {{{{3, 0}, {3, 10}, .gives = 0}, "only 30 of the 60 elements of tensor 'a'"},
                 {{{4, 0}, {2, 10}, .gives = 1}, "only 50 of the 60 elements of tensor 'a'"},
                 {{{2, 0}, {3, 10}, .gives = 1}, "ranks 0 and 1 of a model overlap in tensor 'a'"},
                 {{{0, 0}, {3, 10}, .gives = 1}, "ranks 0 and 1 of a model overlap in tensor 'a'"},
                 {{{3, 1}, {3, 10}, .gives = 1}, "in dimension 1, whose size is 10"},
                 {{{7, 0}, {UINT64_MAX, 10}, .gives = 1}, "in dimension 0, whose size is 6"}};
    (void)state;
    use_matrices(1);
    g.parts[0] = (struct tensor_part){.count = {3, 10}, .gives = 1};
    assert_ok(coll_place_parts(&g.layout, g.parts, &e));
    for (size_t i = 0; i < ARRAY_LEN(cases); i++) {
        g.parts[1] = cases[i].second;
        int rc = coll_place_parts(&g.layout, g.parts + 1, &e);
        if (rc == 0) {
            rc = split_plan_init(g.plan, &g.config, g.parts, g.run, &e);
            split_plan_fini(g.plan);
        }
        if (rc != ERR_USAGE || !strstr(e.text, cases[i].text))
            fail_msg("case %zu: %d: %s", i, rc, e.text);
    }
    layout_fini(&g.layout);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(each_element_reaches_its_owner_and_returns),
        cmocka_unit_test(neighbours_travel_together),
        cmocka_unit_test(wrong_parts_are_refused_by_name),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
