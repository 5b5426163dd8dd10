/* Sparse payloads: their bytes, and what a reader refuses. */
#include "lib/base/training/sparse.h"
#include "tests/unit/unit.h"

enum { WEIGHT_ELEMS = 130, NOTE_ELEMS = 8, ROOM_BYTES = 2048 };

static struct layout layout;
static uint8_t payload[ROOM_BYTES];

static int set_up(void **state)
{
    static const struct tensor_desc tensors[] = {
        {.name = "before", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {1}},
        {.name = "weight", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {WEIGHT_ELEMS}},
        {.name = "note", .kind = TENSOR_STATE, .dim_count = 1, .dims = {NOTE_ELEMS}}};
    struct err e = ERR_INIT;
    (void)state;
    return layout_init(&layout, tensors, ARRAY_LEN(tensors), &e);
}

static int tear_down(void **state)
{
    (void)state;
    layout_fini(&layout);
    return 0;
}

/* Of the weight and the note, with two entries. */
static bool opens(enum encoding e, const uint32_t entries[4], size_t size,
                  struct sparse_reader *reader)
{
    sparse_put_head(payload, 2);
    sparse_put_entry(payload, 0, entries[0], entries[1]);
    sparse_put_entry(payload, 1, entries[2], entries[3]);
    return sparse_open(reader, (struct sparse_range){&layout, 1, 2, e}, payload, size);
}

static void blocks_follow_their_table(void **state)
{
    static const uint8_t table[] = {2, 0, 0, 0, 0, 0, 0, 0, 130, 0, 0, 0, 1, 0, 0, 0, 3, 0, 0, 0};
    const uint32_t entries[] = {0, WEIGHT_ELEMS, 1, 3};
    size_t encoded = encoding_bytes(ENCODING_INT8, WEIGHT_ELEMS);
    struct sparse_reader reader;
    struct sparse_block b;
    (void)state;
    assert_true(opens(ENCODING_INT8, entries, ROOM_BYTES, &reader));
    assert_memory_equal(payload, table, sizeof table);
    assert_int_equal(reader.bytes, sizeof table + encoded + 3 * sizeof(float));
    assert_true(sparse_next(&reader, &b));
    assert_true(b.block == 0 && b.encoding == ENCODING_INT8 && b.data == payload + sizeof table);
    assert_true(sparse_next(&reader, &b));
    assert_true(b.block == 1 && b.elems == 3 && b.encoding == ENCODING_FLOAT32);
    assert_ptr_equal(b.data, payload + sizeof table + encoded);
    assert_false(sparse_next(&reader, &b));
    for (size_t size = reader.bytes; size-- > 0;)
        assert_false(opens(ENCODING_INT8, entries, size, &reader));
}

static void unsound_tables_are_refused(void **state)
{
    static const struct {
        enum encoding encoding;
        uint32_t entries[4];
        bool sound;
    } cases[] = {
        {ENCODING_FLOAT32, {0, 5, 1, NOTE_ELEMS}, true},
        {ENCODING_INT4, {0, 5 | SPARSE_RAW, 1, 1}, true},
        {ENCODING_INT4, {0, 5, 1, 1}, false}, /* encoded, but not whole */
        {ENCODING_FLOAT32, {0, 5, 1, NOTE_ELEMS + 1}, false},
        {ENCODING_FLOAT32, {0, 0, 1, 1}, false},
        {ENCODING_FLOAT32, {0, SPARSE_RAW, 1, 1}, false},
        {ENCODING_FLOAT32, {1, 1, 0, 1}, false},
        {ENCODING_FLOAT32, {1, 1, 1, 1}, false},
        {ENCODING_FLOAT32, {0, 1, 2, 1}, false},
        {ENCODING_FLOAT32, {UINT32_MAX, 1, 0, 1}, false},
    };
    struct sparse_reader reader;
    (void)state;
    for (size_t i = 0; i < ARRAY_LEN(cases); i++)
        assert_int_equal(opens(cases[i].encoding, cases[i].entries, ROOM_BYTES, &reader),
                         cases[i].sound);
    sparse_put_head(payload, 0);
    assert_true(sparse_open(&reader, (struct sparse_range){&layout, 3, 0, 0}, payload, 4));
    assert_false(sparse_open(&reader, (struct sparse_range){&layout, 3, 1, 0}, payload, 4));
    assert_false(
        sparse_open(&reader, (struct sparse_range){&layout, UINT32_MAX, 2, 0}, payload, 4));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(blocks_follow_their_table),
        cmocka_unit_test(unsound_tables_are_refused),
    };
    return cmocka_run_group_tests(tests, set_up, tear_down);
}
