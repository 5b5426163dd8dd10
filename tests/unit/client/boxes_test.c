/* Outbox and inbox: what is packed from the one arrives in the other. */
#include "tests/unit/unit.h"

#include "client/boxes.h"

enum { OTHER, NOTE, WEIGHT, FIRST_TINY, TENSORS = FIRST_TINY + PARCEL_BLOCKS_MAX + 10 };
enum { WEIGHT_ELEMS = 9 * BLOCK_ELEMS + 3 };
struct rig {
    struct layout layout;
    struct boxes *boxes;
    uint32_t first, count;
    struct parcel parcel;
    uint8_t payload[sizeof(struct parcel)];
    size_t size;
};

static int set_up(void **state)
{
    static struct tensor_desc t[TENSORS];
    struct rig *r = *state = calloc(1, sizeof *r);
    struct err e = ERR_INIT;
    for (unsigned i = 0; i < TENSORS; i++) {
        t[i] = (struct tensor_desc){.kind = i == NOTE ? TENSOR_STATE : TENSOR_PARAMETER,
                                    .dim_count = 1,
                                    .dims = {i <= WEIGHT ? WEIGHT_ELEMS : 2}};
        snprintf(t[i].name, sizeof t[i].name, "t%u", i);
    }
    assert_ok(layout_init(&r->layout, t, TENSORS, &e));
    assert_int_equal(boxes_open(&r->layout, NOTE, TENSORS, &r->boxes, &e), ERR_USAGE);
    assert_ok(boxes_open(&r->layout, NOTE, TENSORS - 1, &r->boxes, &e));
    boxes_blocks(r->boxes, &r->first, &r->count);
    return 0;
}

static int tear_down(void **state)
{
    struct rig *r = *state;
    boxes_close(r->boxes);
    layout_fini(&r->layout);
    free(r);
    return 0;
}

static void use(struct rig *r, uint32_t tensor, uint32_t elems)
{
    struct err e = ERR_INIT;
    for (uint32_t i = 0; i < elems; i++)
        boxes_outbox(r->boxes, tensor)[i] = (float)(tensor + i);
    assert_ok(boxes_use(r->boxes, tensor, elems, &e));
}

static struct sparse_range pack(struct rig *r, uint32_t done, enum encoding encoding)
{
    struct sparse_range range = {&r->layout, r->first + done, r->count - done, encoding};
    boxes_pack(r->boxes, range, &r->parcel);
    r->size = 0;
    for (unsigned i = 0; i < r->parcel.pieces; i++) {
        memcpy(r->payload + r->size, r->parcel.piece[i].data, r->parcel.piece[i].size);
        r->size += r->parcel.piece[i].size;
    }
    range.count = r->parcel.block_count;
    return range;
}

/* Returns the number of messages. */
static unsigned pass_all(struct rig *r)
{
    unsigned messages = 0;
    for (uint32_t done = 0; done < r->count; done += r->parcel.block_count, messages++) {
        struct sparse_range range = pack(r, done, ENCODING_FLOAT32);
        assert_true(boxes_store(r->boxes, range.first, range.count, r->payload, r->size));
    }
    return messages;
}

static void assert_received(const struct rig *r, uint32_t tensor, size_t elems)
{
    assert_int_equal(boxes_received(r->boxes, tensor), elems);
    assert_memory_equal(boxes_inbox(r->boxes, tensor), boxes_outbox(r->boxes, tensor),
                        elems * sizeof(float));
}

static void messages_are_cut_by_what_is_present(void **state)
{
    struct rig *r = *state;
    use(r, WEIGHT, WEIGHT_ELEMS);
    assert_int_equal(pass_all(r), 3);
    assert_received(r, WEIGHT, WEIGHT_ELEMS);
    boxes_begin(r->boxes, false);
    use(r, NOTE, BLOCK_ELEMS);
    assert_int_equal(pass_all(r), 1);
    assert_received(r, NOTE, BLOCK_ELEMS);
    assert_received(r, WEIGHT, 0);
    boxes_begin(r->boxes, false);
    for (uint32_t t = FIRST_TINY; t < TENSORS; t++)
        use(r, t, 1);
    assert_int_equal(pass_all(r), 2);
    assert_received(r, TENSORS - 1, 1);
    assert_null(boxes_inbox(r->boxes, OTHER));
}

static void only_whole_blocks_of_parameters_are_encoded(void **state)
{
    struct rig *r = *state;
    for (unsigned raw = 0; raw < 2; raw++) {
        const enum encoding wanted[] = {ENCODING_FLOAT32, raw ? ENCODING_FLOAT32 : ENCODING_INT8,
                                        ENCODING_FLOAT32};
        struct sparse_reader reader;
        struct sparse_block block;
        boxes_begin(r->boxes, raw);
        use(r, NOTE, BLOCK_ELEMS);
        use(r, WEIGHT, BLOCK_ELEMS + 1);
        struct sparse_range range = pack(r, 0, ENCODING_INT8);
        assert_true(sparse_open(&reader, range, r->payload, r->size) && reader.bytes == r->size);
        for (unsigned i = 0; i < ARRAY_LEN(wanted); i++)
            assert_true(sparse_next(&reader, &block) && block.encoding == wanted[i]);
        assert_false(sparse_next(&reader, &block));
    }
}

static uint64_t hash_of_messages(struct rig *r, enum encoding encoding)
{
    uint64_t hash = 0;
    for (uint32_t done = 0; done < r->count; done += r->parcel.block_count) {
        pack(r, done, encoding);
        hash = xxh64_of(r->payload, r->size, hash);
    }
    return hash;
}

static void the_codebox_gives_the_same_messages(void **state)
{
    struct rig *r = *state;
    struct err e = ERR_INIT;
    uint64_t bytes = 0;
    assert_ok(boxes_open_codebox(r->boxes, ENCODING_INT4, &e));
    use(r, NOTE, 5);
    use(r, WEIGHT, WEIGHT_ELEMS);
    use(r, FIRST_TINY, 2);
    uint64_t wanted = hash_of_messages(r, ENCODING_INT4);
    uint8_t *code = boxes_codebox(r->boxes, WEIGHT, &bytes);
    assert_int_equal(bytes, encoding_bytes(ENCODING_INT4, WEIGHT_ELEMS));
    encoding_write(ENCODING_INT4, boxes_outbox(r->boxes, WEIGHT), WEIGHT_ELEMS, code);
    memset(boxes_outbox(r->boxes, WEIGHT), 0, WEIGHT_ELEMS * sizeof(float));
    assert_ok(boxes_use_code(r->boxes, WEIGHT, WEIGHT_ELEMS, &e));
    assert_int_equal(hash_of_messages(r, ENCODING_INT4), wanted);
    memset(code, 0, bytes);
    use(r, WEIGHT, WEIGHT_ELEMS);
    assert_int_equal(hash_of_messages(r, ENCODING_INT4), wanted);

    assert_int_equal(boxes_use_code(r->boxes, WEIGHT, BLOCK_ELEMS, &e), ERR_USAGE);
    assert_int_equal(boxes_use_code(r->boxes, NOTE, WEIGHT_ELEMS, &e), ERR_USAGE);
    boxes_begin(r->boxes, true);
    assert_int_equal(boxes_use_code(r->boxes, WEIGHT, WEIGHT_ELEMS, &e), ERR_USAGE);
}

static void a_payload_of_the_wrong_size_changes_nothing(void **state)
{
    struct rig *r = *state;
    use(r, NOTE, 5);
    pass_all(r);
    assert_false(boxes_store(r->boxes, r->first, r->count, r->payload, r->size - 1));
    assert_false(boxes_store(r->boxes, r->first, r->count, r->payload, r->size + 1));
    assert_received(r, NOTE, 5);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(the_codebox_gives_the_same_messages, set_up, tear_down),
        cmocka_unit_test_setup_teardown(messages_are_cut_by_what_is_present, set_up, tear_down),
        cmocka_unit_test_setup_teardown(only_whole_blocks_of_parameters_are_encoded, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(a_payload_of_the_wrong_size_changes_nothing, set_up,
                                        tear_down),
    };
    return cmocka_run_group_tests_name("boxes", tests, NULL, NULL);
}
