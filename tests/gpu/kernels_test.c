/* The data-path kernels against the CPU functions, bit by bit, through the device table.
 * VIADUCT_DEVICE names the device (default cuda:0). An argument selects tests: "test_codec*".
 * Whole arrays are compared, so a write between or behind the blocks fails, too. */
#include "tests/unit/unit.h"

#include <float.h>
#include <math.h>

#include "lib/base/training/magnitude.h"
#include "lib/device/device_ops.h"
#include "lib/optim/optim.h"

static struct device *device;
static struct stream *stream;
static struct handle done;
static struct err e;
static struct test_random randoms = {.seed = 1};

/* The CPU function works on `host`, and the kernel on `device`. */
struct pair {
    void *host, *device;
    size_t bytes;
};

static void copy(void *to, enum mem_space to_space, const void *from, enum mem_space from_space,
                 size_t bytes)
{
    assert_ok(stream_copy(stream, to, to_space, from, from_space, bytes, &done, &e));
    assert_ok(handle_wait(done, 120000, &e));
}

/* content: NULL fills the pair with a pattern. */
static struct pair pair_of(const void *content, size_t bytes)
{
    struct pair p = {malloc(bytes), NULL, bytes};
    assert_non_null(p.host);
    content ? memcpy(p.host, content, bytes) : memset(p.host, 0x5a, bytes);
    assert_ok(device_alloc(device, bytes, &p.device, &e));
    copy(p.device, device_space(device), p.host, SPACE_HOST, bytes);
    return p;
}

enum content { BYTES, FLOATS, DOUBLES };

static bool is_nan(enum content c, const void *array, size_t byte)
{
    return c == FLOATS ? isnan(((const float *)array)[byte / 4])
                       : c == DOUBLES && isnan(((const double *)array)[byte / 8]);
}

static void compare_and_free(struct pair p, enum content c, const char *name)
{
    uint8_t *got = malloc(p.bytes), *wanted = p.host;
    assert_non_null(got);
    copy(got, SPACE_HOST, p.device, device_space(device), p.bytes);
    for (size_t i = 0; i < p.bytes; i++)
        if (got[i] != wanted[i] && !(is_nan(c, got, i) && is_nan(c, wanted, i)))
            fail_msg("%s: byte %zu is %02x, the CPU has %02x", name, i, got[i], wanted[i]);
    device_free(device, p.device, p.bytes);
    free(wanted);
    free(got);
}

/* ---- inputs ---- */
#define THRESHOLD 0.25f

static float ordinary(size_t i)
{
    return ldexpf(test_float(&randoms), -(int)(i % 7));
}

static float positive(size_t i)
{
    return fabsf(ordinary(i));
}

/* The kind of value changes every 256 elements, so whole groups have one kind. */
static float awkward(size_t i)
{
    static const float rare[] = {INFINITY, -INFINITY, NAN, FLT_MAX, 0, -0.0f, THRESHOLD};
    float x = ordinary(i);
    switch (i / 256 % 11) {
    case 1: return x * 1e-38f; /* subnormal */
    case 2: return x * ENCODING_MAGNITUDE_MIN * 1.1f;
    case 3: return x * FLT_MAX;
    case 4: return x * 0;
    case 5: return i % 97 ? x : rare[i / 97 % ARRAY_LEN(rare)];
    case 6: return i % 64 ? roundf(x * 254) / 2 : 127; /* ties of int8 */
    case 7: return i % 64 ? roundf(x * 14) / 2 : 7;    /* ties of int4 */
    case 8: return x * 1e-20f;                         /* its square is subnormal */
    default: return x;
    }
}

static struct pair floats(size_t n, float (*value)(size_t))
{
    float *x = malloc(n * sizeof *x);
    assert_non_null(x);
    for (size_t i = 0; i < n; i++)
        x[i] = value(i);
    struct pair p = pair_of(x, n * sizeof *x);
    free(x);
    return p;
}

struct table {
    struct kernel_block row[160];
    uint32_t count;
    size_t elems, bytes;
};

static void add_block(struct table *t, uint32_t elems, unsigned encoding, unsigned update)
{
    assert_true(t->count < ARRAY_LEN(t->row));
    struct kernel_block b = {(t->elems + 7) / 4 * 4, t->bytes + 4, elems, (uint16_t)encoding,
                             (uint16_t)update};
    t->row[t->count++] = b;
    t->elems = b.offset + elems;
    t->bytes = b.offset_bytes + encoding_bytes(encoding, elems);
}

static struct pair rows_of(const struct table *t)
{
    return pair_of(t->row, t->count * sizeof *t->row);
}

/* Around the ends of a float4, a 16-bit unit, a group and a tile. */
static const uint32_t sizes[] = {BLOCK_ELEMS, 4097, 4096, 4095, 1030, 131, 129, 128, 127, 65, 64,
                                 63,          49,   17,   16,   7,    5,   4,   3,   2,   1};

/* ---- tests ---- */
static void check_sum(unsigned lanes, struct lane_range total, const struct lane_range *nodes,
                      unsigned count, size_t n, bool in_place)
{
    struct pair part[LANES_MAX + 1];
    const float *on_host[LANES_MAX + 1], *on_device[LANES_MAX + 1];
    float *scratch = malloc((LANE_DEPTH_MAX + 1) * n * sizeof *scratch);
    for (unsigned i = 0; i <= count; i++) {
        part[i] = floats(n + in_place, awkward);
        on_host[i] = part[i].host;
        on_device[i] = part[i].device;
    }
    struct pair sum = part[in_place ? count / 2 : count];
    lane_sum_f32(lanes, total, nodes, on_host, count, scratch, n, scratch + n);
    memcpy(sum.host, scratch, n * sizeof *scratch);
    assert_ok(
        stream_lane_sum(stream, lanes, total, nodes, on_device, count, sum.device, n, &done, &e));
    for (unsigned i = 0; i <= count; i++)
        compare_and_free(part[i], FLOATS, "lane sum");
    free(scratch);
}

static void test_sums_of_lanes(void **state)
{
    static const unsigned cases[][3] = {/* lanes, ranks, elements */
                                        {8, 8, 5003}, {1, 1, 1025}, {2, 2, 2048},
                                        {3, 3, 1},    {7, 7, 130},  {13, 5, 131},
                                        {64, 7, 66},  {37, 37, 65}, {64, 64, 64}};
    struct lane_range nodes[LANES_MAX + LANE_NODES_MAX];
    (void)state;
    for (size_t c = 0; c < ARRAY_LEN(cases); c++) {
        unsigned lanes = cases[c][0], ranks = cases[c][1], count = 0;
        for (unsigned r = 0; r < ranks; r++)
            count += lane_nodes(lanes, lanes_of_part(lanes, r, ranks), nodes + count);
        check_sum(lanes, (struct lane_range){0, (uint16_t)lanes}, nodes, count, cases[c][2], c % 2);
    }
    const struct lane_range right[] = {{5, 6}, {6, 8}, {8, 9}, {9, 11}};
    check_sum(11, (struct lane_range){5, 11}, right, 4, 99, true);
}

static void test_pieces_are_packed_and_unpacked(void **state)
{
    static const uint16_t widths[] = {1, 3, 64, 1000, PATH_TILE};
    struct kernel_piece row[ARRAY_LEN(widths) * (ARRAY_LEN(sizes) - 2)];
    uint64_t flat_elems = 0, packed_elems = 0;
    (void)state;
    for (size_t i = 0; i < ARRAY_LEN(row); i++) {
        uint16_t elems = (uint16_t)sizes[2 + i / ARRAY_LEN(widths)];
        uint16_t width = widths[i % ARRAY_LEN(widths)];
        uint32_t skip = i % 2 ? width - 1u : width / 3u;
        row[i] = (struct kernel_piece){flat_elems + 1, packed_elems + 1, i % 4, elems, width, skip};
        flat_elems += 1 + elems + (skip + elems - 1) / width * row[i].gap;
        packed_elems += 1 + elems;
    }
    for (enum piece_direction way = PIECE_PACK; way <= PIECE_UNPACK; way++) {
        struct pair rows = pair_of(row, sizeof row), flat = floats(flat_elems, awkward);
        struct pair packed = floats(packed_elems, ordinary);
        for (size_t i = 0; i < ARRAY_LEN(row); i++)
            piece_copy(&row[i], way, flat.host, packed.host);
        assert_ok(stream_pieces(stream, rows.device, ARRAY_LEN(row), way, flat.device,
                                packed.device, &done, &e));
        compare_and_free(flat, BYTES, "flat");
        compare_and_free(packed, BYTES, "packed");
        compare_and_free(rows, BYTES, "table");
    }
}

static void test_sums_of_squares(void **state)
{
    struct table t = {0};
    (void)state;
    for (size_t i = 0; i < ARRAY_LEN(sizes); i++)
        add_block(&t, sizes[i], 0, 0);
    for (int finite = 0; finite < 2; finite++) {
        struct pair rows = rows_of(&t), x = floats(t.elems, finite ? ordinary : awkward);
        struct pair squares = pair_of(NULL, t.count * 8), bad = pair_of(NULL, t.count * 4);
        for (uint32_t b = 0; b < t.count; b++)
            ((double *)squares.host)[b] = block_square_sum(
                (float *)x.host + t.row[b].offset, t.row[b].elems, (uint32_t *)bad.host + b);
        assert_ok(stream_square_sums(stream, rows.device, t.count, x.device, squares.device,
                                     bad.device, &done, &e));
        compare_and_free(squares, DOUBLES, "squares");
        compare_and_free(bad, BYTES, "non-finite counts");
        compare_and_free(x, BYTES, "input");
        compare_and_free(rows, BYTES, "table");
    }
}

static void check_conversion(enum local_rule rule, size_t n, unsigned into)
{
    struct pair x[] = {floats(n + 1, awkward), floats(n + 1, into ? awkward : ordinary),
                       floats(n + 1, ordinary)};
    optim_convert(rule, 0.3f, x[0].host, x[1].host, x[into].host, n);
    assert_ok(
        stream_convert(stream, rule, 0.3f, x[0].device, x[1].device, x[into].device, n, &done, &e));
    for (size_t i = 0; i < ARRAY_LEN(x); i++)
        compare_and_free(x[i], FLOATS, "conversion");
}

static void test_conversions_of_local_steps(void **state)
{
    (void)state;
    for (unsigned rule = LOCAL_CHANGE; rule <= LOCAL_SECOND_MOMENT; rule++)
        for (unsigned into = 0; into < 3; into++) {
            check_conversion(rule, 9 * PATH_SWEEP + into, into);
            check_conversion(rule, 3, into);
        }
}

static void check_codecs(const struct table *t, float (*value)(size_t))
{
    struct pair rows = rows_of(t), x = floats(t->elems, value);
    struct pair bytes = pair_of(NULL, t->bytes), back = pair_of(NULL, x.bytes);
    for (const struct kernel_block *b = t->row; b < t->row + t->count; b++) {
        uint8_t *encoded = (uint8_t *)bytes.host + b->offset_bytes;
        encoding_write(b->encoding, (float *)x.host + b->offset, b->elems, encoded);
        encoding_read(b->encoding, encoded, 0, b->elems, (float *)back.host + b->offset);
    }
    assert_ok(stream_encode(stream, rows.device, t->count, x.device, bytes.device, &done, &e));
    assert_ok(stream_decode(stream, rows.device, t->count, bytes.device, back.device, &done, &e));
    compare_and_free(bytes, BYTES, "encoded");
    compare_and_free(back, FLOATS, "decoded");
    compare_and_free(x, BYTES, "input");
    compare_and_free(rows, BYTES, "table");
}

static void test_codecs_in_one_table(void **state)
{
    struct table t = {0};
    (void)state;
    for (unsigned encoding = 0; encoding < ENCODINGS; encoding++)
        add_block(&t, PATH_TILE + 131, encoding, 0);
    check_codecs(&t, awkward);
}

static void test_codecs_at_each_size(void **state)
{
    (void)state;
    for (unsigned encoding = 0; encoding < ENCODINGS; encoding++) {
        struct table t = {0};
        for (size_t i = 0; i < ARRAY_LEN(sizes); i++)
            add_block(&t, sizes[i], encoding, 0);
        check_codecs(&t, ordinary);
        check_codecs(&t, awkward);
    }
}

/* The mean is next to a rounding boundary of the scale, so the order of the sum decides. */
static float near_boundary(size_t i)
{
    static float offset;
    offset = i % 2 ? -offset : test_float(&randoms);
    return 1 + 1.0f / 256 + offset;
}

static void test_codecs_add_magnitudes_in_order(void **state)
{
    struct table t = {0};
    (void)state;
    add_block(&t, 4 * PATH_TILE + 46, ENCODING_SIGN, 0);
    check_codecs(&t, near_boundary);
}

static void check_optimizer(const struct table *t, struct optim_config c)
{
    struct kernel_step s = {
        .config = c, .samples = 48, .lr = 0.03f, .clip = 0.7f, .threshold = THRESHOLD};
    struct pair rows = rows_of(t), sum = floats(t->elems, awkward), w = floats(t->elems, awkward);
    struct pair m = floats(t->elems, awkward), v = floats(t->elems, positive);
    for (s.step = 1; s.step <= 2; s.step++, s.threshold = 0) {
        for (const struct kernel_block *b = t->row; b < t->row + t->count; b++) {
            float *slots[] = {(float *)m.host + b->offset, (float *)v.host + b->offset};
            float *weights = (float *)w.host + b->offset, *g = (float *)sum.host + b->offset;
            if (b->update == UPDATE_PRUNED)
                optim_apply_masked(&c, weights, slots, g, b->elems, s.samples, s.lr, s.clip, s.step,
                                   s.threshold);
            else if (b->update == UPDATE_DELTA)
                optim_add_mean(weights, g, b->elems, (uint32_t)s.samples);
            else if (b->update == UPDATE_MASK)
                optim_mask(&c, weights, slots, b->elems, s.threshold);
            else if (b->update != UPDATE_NONE)
                optim_apply(&c, b->update == UPDATE_AVERAGE ? TENSOR_STATE : TENSOR_PARAMETER,
                            weights, slots, g, b->elems, s.samples, s.lr, s.clip, s.step);
        }
        float *slots[] = {m.device, v.device};
        assert_ok(stream_optimize(stream, rows.device, t->count, &s, w.device, slots, sum.device,
                                  &done, &e));
    }
    compare_and_free(w, FLOATS, optim_name(&c));
    compare_and_free(m, FLOATS, "first slot");
    compare_and_free(v, FLOATS, "second slot");
    compare_and_free(sum, BYTES, "sum");
    compare_and_free(rows, BYTES, "table");
}

static void test_optimizers_and_pruning_masks(void **state)
{
    struct optim_config c = {.weight_decay = 0.1f,
                             .beta1 = 0.9f,
                             .beta2 = 0.95f,
                             .eps = 1e-8f,
                             .state_momentum = STATE_MOMENTUM};
    struct table t = {0};
    (void)state;
    for (unsigned update = UPDATE_NONE; update <= UPDATE_MASK; update++) {
        add_block(&t, PATH_TILE + update, 0, update);
        add_block(&t, 3, 0, update);
    }
    c.kind = OPTIM_ADAM;
    check_optimizer(&t, c);
    c.kind = OPTIM_SGD;
    check_optimizer(&t, c);
    c.momentum = 0.8f;
    check_optimizer(&t, c);
    c.nesterov = true;
    check_optimizer(&t, c);
    c.kind = OPTIM_ADAMW;
    add_block(&t, BLOCK_ELEMS, 0, UPDATE_PRUNED);
    check_optimizer(&t, c);
}

static void test_optimizers_count_magnitudes(void **state)
{
    struct table t = {0};
    (void)state;
    add_block(&t, PATH_TILE + 77, 0, UPDATE_PRUNED);
    add_block(&t, 50, 0, UPDATE_PARAMETER);
    add_block(&t, 3, 0, UPDATE_PRUNED);
    struct pair rows = rows_of(&t), w = floats(t.elems, awkward);
    struct pair bins = pair_of(NULL, MAGNITUDE_BINS * sizeof(uint32_t));
    for (unsigned i = 0; i < t.count; i += 2)
        magnitude_count(bins.host, (float *)w.host + t.row[i].offset, t.row[i].elems);
    assert_ok(stream_magnitudes(stream, rows.device, t.count, w.device, bins.device, &done, &e));
    compare_and_free(bins, BYTES, "bins");
    compare_and_free(w, BYTES, "weights");
    compare_and_free(rows, BYTES, "table");
}

/* Values on a grid add up exactly, so the order of the kernel's sums does not show. */
static float on_grid(size_t i)
{
    return roundf(ordinary(i) * 4096) / 4096;
}

static void check_checksum(struct checksum_params p, float (*value)(size_t))
{
    struct checksum before[CHECKSUM_CELLS + 1];
    for (unsigned i = 0; i < ARRAY_LEN(before); i++)
        before[i] = (struct checksum){i, 2.0 * i, 3.0 * i};
    struct pair x = floats(p.n + 1, value), cells = pair_of(before, sizeof before);
    path_checksum_twin((void *const[]){(float *)x.host + 1, cells.host}, &p);
    assert_true(memcmp(before, cells.host, sizeof before) != 0);
    assert_ok(stream_checksum(stream, &p, (float *)x.device + 1, cells.device, &e));
    compare_and_free(cells, BYTES, "cells");
    compare_and_free(x, BYTES, "input");
}

static void test_checksums(void **state)
{
    (void)state;
    check_checksum((struct checksum_params){2 * PATH_TILE + 3, 7, -1, 0}, awkward);
    check_checksum((struct checksum_params){PATH_TILE + 300, 9, 5, 1}, on_grid);
    check_checksum((struct checksum_params){CHECKSUM_CELLS * PATH_TILE + 5, 0, 1, 0}, ordinary);
}

static void test_empty_and_misaligned_calls(void **state)
{
    struct pair x = floats(8, ordinary);
    struct lane_range one = {0, 1};
    const float *part = x.device;
    (void)state;
    assert_ok(stream_encode(stream, NULL, 0, NULL, NULL, &done, &e));
    assert_ok(stream_lane_sum(stream, 1, one, &one, &part, 1, x.device, 0, &done, &e));
    part++;
    assert_int_equal(stream_lane_sum(stream, 1, one, &one, &part, 1, x.device, 4, &done, &e),
                     ERR_USAGE);
    assert_int_equal(
        stream_encode(stream, x.device, 1, x.device, (uint8_t *)x.device + 2, &done, &e),
        ERR_USAGE);
    compare_and_free(x, BYTES, "untouched");
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_sums_of_squares),
        cmocka_unit_test(test_sums_of_lanes),
        cmocka_unit_test(test_pieces_are_packed_and_unpacked),
        cmocka_unit_test(test_conversions_of_local_steps),
        cmocka_unit_test(test_codecs_in_one_table),
        cmocka_unit_test(test_codecs_at_each_size),
        cmocka_unit_test(test_codecs_add_magnitudes_in_order),
        cmocka_unit_test(test_optimizers_count_magnitudes),
        cmocka_unit_test(test_optimizers_and_pruning_masks),
        cmocka_unit_test(test_checksums),
        cmocka_unit_test(test_empty_and_misaligned_calls),
    };
    const char *name = getenv("VIADUCT_DEVICE");
    if (device_open(name ? name : "cuda:0", &device, &e) < 0 ||
        stream_open(device, &stream, &e) < 0) {
        fprintf(stderr, "%s\n", e.text);
        return 1;
    }
    if (argc > 1)
        cmocka_set_test_filter(argv[1]);
    int failed = cmocka_run_group_tests(tests, NULL, NULL);
    stream_close(stream);
    device_close(device);
    return failed;
}
