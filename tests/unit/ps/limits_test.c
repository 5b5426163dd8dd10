/* The largest model that a run can have: 100,000 tensors with 70 billion elements and the longest
 * names goes through every table and message that tells of tensors or blocks. No weights are
 * allocated. Each part says how long it took; what grows with the square of the tensors would take
 * minutes. */
#include "tests/unit/unit.h"

#include "coordinator/shell/shell.h"
#include "ps/shard.h"

enum { TENSORS = LAYOUT_TENSORS_MAX, EACH = 700000, SHARDS = 32 };

static struct declaration d;
static uint64_t since_ms;

/* Generous: sanitizers are slow. */
static void took(const char *what, unsigned at_most_ms)
{
    uint64_t now = cpu_time_ms();
    fprintf(stderr, "# %s: %llu ms\n", what, (unsigned long long)(now - since_ms));
    assert_true(now - since_ms < at_most_ms);
    since_ms = cpu_time_ms();
}

static int make(void **state)
{
    struct err e = ERR_INIT;
    struct tensor_desc *t = calloc(TENSORS, sizeof *t);
    (void)state;
    assert_non_null(t);
    for (unsigned i = 0; i < TENSORS; i++) {
        /* the difference comes last, where a comparison finds it late */
        memset(t[i].name, 'n', TENSOR_NAME_MAX - 1);
        snprintf(t[i].name + TENSOR_NAME_MAX - 7, 7, "%06u", (i * 7919u) % TENSORS);
        t[i].kind = TENSOR_PARAMETER;
        t[i].type = i % 2 ? TENSOR_BF16 : TENSOR_FP32;
        t[i].dim_count = 2;
        t[i].dims[0] = EACH / 100;
        t[i].dims[1] = 100;
    }
    since_ms = cpu_time_ms();
    assert_ok(layout_init(&d.layout, t, TENSORS, &e));
    took("layout", 20000);
    free(t);
    return 0;
}

static int drop(void **state)
{
    (void)state;
    declaration_fini(&d);
    return 0;
}

static void it_is_declared(void **state)
{
    struct err e = ERR_INIT;
    struct declaration back;
    void *bytes;
    size_t size;
    char text[600];
    (void)state;
    assert_true(d.layout.elems >= (uint64_t)TENSORS * EACH && d.layout.block_count > 1000000);
    since_ms = cpu_time_ms();
    assert_ok(declaration_encode(&d, &bytes, &size, &e));
    assert_ok(declaration_decode(&back, bytes, size, &e));
    took("declaration there and back", 20000);
    assert_true(size <= DECLARATION_BYTES_MAX && size <= FRAME_PAYLOAD_MAX);
    fprintf(stderr, "# declaration: %zu MB; a layout in memory: %zu MB\n", size >> 20,
            (d.layout.tensor_count * sizeof *d.layout.tensors +
             d.layout.block_count * sizeof *d.layout.blocks) >>
                20);
    assert_true(layout_hash(&back.layout) == layout_hash(&d.layout));
    assert_false(declaration_difference(&d, "a", &back, "b", text, sizeof text));
    for (unsigned i = 0; i < TENSORS; i++)
        assert_int_equal(layout_find(&back.layout, d.layout.tensors[i].name), i);
    took("hashes, differences and names", 20000);
    free(bytes);
    declaration_fini(&back);
}

static void its_blocks_are_shared_out(void **state)
{
    uint32_t *of = malloc(d.layout.block_count * sizeof *of), next = 0;
    (void)state;
    since_ms = cpu_time_ms();
    layout_shards(&d.layout, SHARDS, of);
    for (uint32_t s = 0; s < SHARDS; s++) {
        uint32_t first, count;
        layout_shard(&d.layout, SHARDS, s, &first, &count);
        assert_int_equal(first, next);
        assert_true(of[first] == s && of[first + count - 1] == s);
        next = first + count;
    }
    assert_int_equal(next, d.layout.block_count);
    took("blocks of every shard", 20000);
    /* the norms of one shard's blocks are one message */
    assert_true(d.layout.block_count * sizeof(double) <= FRAME_PAYLOAD_MAX);
    free(of);
}

static void a_shard_seeds_its_blocks(void **state)
{
    struct shard_config c = {.lanes = 8, .block_count = d.layout.block_count, .resend_ms = 1000};
    struct shard_out *out = malloc(sizeof *out);
    struct view v = {.number = 1, .generation = 1, .shard_count = 1, .slot_count = 1};
    (void)state;
    v.shard[0].copy_count = 1;
    v.shard[0].copy[0].role = COPY_PRIMARY;
    void *memory = aligned_alloc(16, (shard_size(&c) + 15) & ~(size_t)15);
    since_ms = cpu_time_ms();
    struct shard *s = shard_init(memory, &c);
    out->count = 0;
    shard_on_view(s, 1, &v, out);
    for (uint32_t b = 0; b < c.block_count; b += 64) {
        uint32_t n = MIN(c.block_count - b, 64u);
        struct msg_seed m = {.view = 1, .generation = 1, .block_first = b, .block_count = n};
        assert_int_equal(shard_on_seed(s, &m), SHARD_STORE);
        out->count = 0;
        shard_seeded(s, 1, b, n, out);
    }
    took("a shard with every block", 20000);
    assert_int_equal(shard_state(s), SHARD_SERVING);
    free(memory);
    free(out);
}

static void its_manifest_fits(void **state)
{
    static struct history h;
    struct err e = ERR_INIT;
    struct msg_plan plan = {
        .rounds = 10, .samples_per_pass = 100, .batch = 10, .lanes = 8, .shard_count = SHARDS};
    struct manifest_source from = {&h, &plan, &d, "viaduct: v1\n", "job"};
    struct checkpoint_entry entry = {.generation = 1, .step = 0, .part_count = SHARDS};
    struct ckpt_manifest m;
    char *text;
    size_t size;
    (void)state;
    for (uint8_t i = 0; i < SHARDS; i++)
        entry.part[i].shard = i;
    since_ms = cpu_time_ms();
    assert_ok(history_manifest(&from, &entry, &text, &size, &e));
    took("manifest written", 30000);
    fprintf(stderr, "# manifest: %zu MB\n", size >> 20);
    assert_true(size <= FRAME_PAYLOAD_MAX);
    assert_ok(ckpt_manifest_decode(text, size, &m, &e));
    took("manifest read", 60000);
    assert_true(layout_hash(&m.layout) == layout_hash(&d.layout));
    ckpt_manifest_fini(&m);
    free(text);
}

/* One more of anything is refused, by its name. */
static void more_is_refused(void **state)
{
    struct err e = ERR_INIT;
    struct layout l;
    struct tensor_desc t = {.name = "w", .kind = TENSOR_PARAMETER, .dim_count = 1};
    (void)state;
    t.dims[0] = (uint64_t)LAYOUT_BLOCKS_MAX * BLOCK_ELEMS + 1;
    assert_int_equal(layout_init(&l, &t, 1, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "1200000 blocks"));
    assert_int_equal(layout_init(&l, d.layout.tensors, TENSORS + 1, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "100000 tensors"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(it_is_declared),           cmocka_unit_test(its_blocks_are_shared_out),
        cmocka_unit_test(a_shard_seeds_its_blocks), cmocka_unit_test(its_manifest_fits),
        cmocka_unit_test(more_is_refused),
    };
    return cmocka_run_group_tests(tests, make, drop);
}
