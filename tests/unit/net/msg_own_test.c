/* What own-loop runs add to messages arrives whole, and costs other runs no byte. */
#include "lib/net/msg.h"
#include "tests/unit/unit.h"

static uint8_t body[MSG_BODY_MAX];

/* The size of the body; 0: it cannot be encoded. */
static size_t there_and_back(enum msg_type type, const void *in, void *out)
{
    struct writer w = writer_over(body, sizeof body);
    if (!msg_encode(type, in, &w))
        return 0;
    struct reader r = reader_over(body, w.pos);
    assert_true(msg_decode(type, &r, out));
    return w.pos;
}

static void totals_have_their_own_part_only_in_such_runs(void **state)
{
    struct msg_contribute in = {.totals = {.samples = 5}};
    struct msg_contribute out = {0};
    (void)state;
    assert_int_equal(there_and_back(MSG_CONTRIBUTE, &in, &out), 65);
    in.totals.own = (struct own_totals){1ULL << 40, 7, OWN_PRESENT | OWN_LAST};
    assert_int_equal(there_and_back(MSG_CONTRIBUTE, &in, &out), 65 + 14);
    in.totals.weight = 3;
    assert_int_not_equal(there_and_back(MSG_CONTRIBUTE, &in, &out), 0);
    assert_true(out.totals.samples == 5 && out.totals.weight == 3 && out.totals.own.pass == 7);
    assert_true(out.totals.own.step == 1ULL << 40 && out.totals.own.flags == in.totals.own.flags);
    in.totals.own.flags = OWN_MEETS;
    assert_int_equal(there_and_back(MSG_CONTRIBUTE, &in, &out), 0);
    in.totals.own.flags = 0; /* a step without OWN_PRESENT is not dropped in silence */
    assert_int_equal(there_and_back(MSG_CONTRIBUTE, &in, &out), 0);
}

static void a_plan_says_it_in_one_bit(void **state)
{
    struct msg_plan in = {.rounds = OWN_ROUNDS, .encoding = ENCODING_INT4};
    struct msg_plan out = {0};
    (void)state;
    size_t size = there_and_back(MSG_PLAN, &in, &out);
    assert_false(out.own);
    in.own = true;
    assert_int_equal(there_and_back(MSG_PLAN, &in, &out), size);
    assert_true(out.own && !out.embedded && out.encoding == ENCODING_INT4);
    in.encoding = ENCODING_BFLOAT16;
    assert_int_equal(there_and_back(MSG_PLAN, &in, &out), size);
    assert_int_equal(out.encoding, ENCODING_BFLOAT16);
    in.own = false;
    assert_int_equal(there_and_back(MSG_PLAN, &in, &out), 0);
    in.own = in.embedded = true;
    assert_int_equal(there_and_back(MSG_PLAN, &in, &out), 0);
}

static void saved_keep_and_notice_arrive(void **state)
{
    static struct msg_saved saved = {3, 4, 5, true, false, "the disk is full"};
    static struct msg_keep keep = {6, 7, 8};
    static struct msg_notice notice = {"replicas", 9, "two sites differ"};
    union {
        struct msg_saved saved;
        struct msg_keep keep;
        struct msg_notice notice;
    } out;
    (void)state;
    assert_int_not_equal(there_and_back(MSG_SAVED, &saved, &out), 0);
    assert_memory_equal(&out, &saved, sizeof saved);
    assert_int_not_equal(there_and_back(MSG_KEEP, &keep, &out), 0);
    assert_memory_equal(&out, &keep, sizeof keep);
    assert_int_not_equal(there_and_back(MSG_NOTICE, &notice, &out), 0);
    assert_memory_equal(&out, &notice, sizeof notice);
}

static void a_cadence_arrives(void **state)
{
    (void)state;
    static struct msg_cadence in = {300}, out;
    assert_int_equal(there_and_back(MSG_CADENCE, &in, &out), 2);
    assert_int_equal(out.seconds, in.seconds);
}

static void the_messages_of_a_hub_arrive(void **state)
{
    (void)state;
    static const struct msg_fetch fetch = {7, 1ULL << 40, 1ULL << 33, "state-00000.safetensors"};
    static const struct msg_piece piece = {7, "no such file"};
    static struct msg_drain drain = {.site = 7, .gives_up = true};
    static struct msg_contribute in = {
        .name.lanes = {0, 1},
        .totals = {.own.flags = OWN_PRESENT | OWN_MEETS | OWN_OFFERS, .offered = 1ULL << 35}};
    static union {
        struct msg_fetch fetch;
        struct msg_piece piece;
        struct msg_drain drain;
        struct msg_contribute contribute;
    } out;
    assert_int_not_equal(there_and_back(MSG_FETCH, &fetch, &out), 0);
    assert_memory_equal(&out, &fetch, sizeof fetch);
    assert_int_not_equal(there_and_back(MSG_PIECE, &piece, &out), 0);
    assert_memory_equal(&out, &piece, sizeof piece);
    assert_int_equal(there_and_back(MSG_DRAIN, &drain, &out), 1);
    assert_true(out.drain.site == 7 && out.drain.gives_up);
    assert_int_not_equal(there_and_back(MSG_CONTRIBUTE, &in, &out), 0);
    assert_int_equal(out.contribute.totals.offered, 1ULL << 35);
}

static void a_mirror_has_a_step_that_a_run_can_reach(void **state)
{
    (void)state;
    static struct msg_mirror in = {9U << 20, OWN_ROUNDS}, out;
    uint8_t bytes[16];
    assert_int_equal(there_and_back(MSG_MIRROR, &in, &out), 12);
    assert_memory_equal(&out, &in, sizeof in);
    memset(bytes, 0xff, sizeof bytes);
    struct reader r = reader_over(bytes, 12);
    assert_false(msg_decode(MSG_MIRROR, &r, &out));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(totals_have_their_own_part_only_in_such_runs),
        cmocka_unit_test(a_plan_says_it_in_one_bit),
        cmocka_unit_test(saved_keep_and_notice_arrive),
        cmocka_unit_test(a_cadence_arrives),
        cmocka_unit_test(the_messages_of_a_hub_arrive),
        cmocka_unit_test(a_mirror_has_a_step_that_a_run_can_reach),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
