/* The memory of sparse sums. Their arithmetic is in host_own_test.c. */
#include "ps/sums.h"
#include "tests/unit/unit.h"

enum { BLOCKS = 1000, BLOCK_BYTES = BLOCK_ELEMS * sizeof(float) };

static struct layout layout;
static struct sum_pool pool;
static struct block_set given[2], sum;

static int set_up(void **state)
{
    const struct tensor_desc tensor = {
        .name = "weight", .kind = TENSOR_PARAMETER, .dim_count = 2, .dims = {BLOCKS, BLOCK_ELEMS}};
    struct err e = ERR_INIT;
    (void)state;
    pool = (struct sum_pool){0};
    given[0] = given[1] = sum = (struct block_set){.pool = &pool, .block_count = BLOCKS};
    return layout_init(&layout, &tensor, 1, &e);
}

static int tear_down(void **state)
{
    (void)state;
    block_set_fini(&given[0]);
    block_set_fini(&given[1]);
    block_set_fini(&sum);
    sum_pool_fini(&pool);
    layout_fini(&layout);
    return pool.bytes != 0;
}

static void store(struct block_set *set, uint32_t block, uint32_t elems)
{
    static uint8_t payload[BLOCK_BYTES + 64];
    struct sparse_reader reader;
    sparse_put_head(payload, 1);
    sparse_put_entry(payload, 0, 0, elems);
    assert_true(
        sparse_open(&reader, (struct sparse_range){&layout, block, 1, 0}, payload, sizeof payload));
    assert_true(block_set_store(set, block, &reader));
}

/* Two sites give one block. */
static void round_with(uint32_t elems)
{
    store(&given[0], 700, elems);
    store(&given[1], 700, elems);
    block_set_clear(&sum, 0, BLOCKS);
    assert_true(block_set_add(&sum, &given[0]) && block_set_add(&sum, &given[1]));
    sum_pool_trim(&pool);
    assert_non_null(block_set_sum(&sum, 700));
}

static void memory_follows_what_is_present(void **state)
{
    (void)state;
    for (unsigned round = 0; round < 3 * SUM_POOL_ROUNDS; round++) {
        round_with(BLOCK_ELEMS);
        /* two contributions, and the version before */
        assert_int_equal(pool.bytes, (size_t)(round ? 3 : 2) * BLOCK_BYTES);
    }
    for (unsigned round = 0; round < 2 * SUM_POOL_ROUNDS; round++)
        round_with(1);
    assert_true(pool.bytes < 1024);
}

static void present_blocks_are_found_in_order(void **state)
{
    static const uint32_t blocks[] = {0, 63, 64, 130, 131, BLOCKS - 1};
    (void)state;
    assert_int_equal(block_set_next(&sum, 0), BLOCKS);
    for (size_t i = ARRAY_LEN(blocks); i-- > 0;)
        store(&sum, blocks[i], 1);
    for (size_t i = 0; i < ARRAY_LEN(blocks); i++) {
        assert_int_equal(block_set_nth(&sum, i), blocks[i]);
        assert_int_equal(block_set_next(&sum, i ? blocks[i - 1] + 1 : 0), blocks[i]);
    }
    assert_int_equal(block_set_nth(&sum, ARRAY_LEN(blocks)), BLOCKS);
    block_set_clear(&sum, 63, 68);
    assert_int_equal(sum.present, 3);
    assert_int_equal(block_set_next(&sum, 1), 131);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(memory_follows_what_is_present, set_up, tear_down),
        cmocka_unit_test_setup_teardown(present_blocks_are_found_in_order, set_up, tear_down),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
