/* Decisions about copies that need a fault at one exact place, which the simulator seldom meets. */
#include "ckpt/core.h"
#include "tests/unit/unit.h"

enum { STEP = 40, GENERATION = 2 };

static struct publish_core asked(uint64_t site_mask)
{
    struct publish_core c;
    publish_begin(&c, (struct publish_site){.index = 2, .site_count = 3},
                  (struct publish_ask){STEP, GENERATION, site_mask, NULL}, 0);
    return c;
}

static void does(struct publish_core *c, enum publish_op op, int rc, uint32_t generation)
{
    assert_int_equal(c->op, op);
    publish_done(c, 0, &(struct err){.code = rc}, generation);
}

static void answers(const struct publish_core *c, int rc)
{
    assert_int_equal(c->op, PUBLISH_ANSWER);
    assert_int_equal(c->result.code, rc);
}

static void a_copy_is_of_the_right_generation_and_prunes_nothing(void **state)
{
    (void)state;
    struct publish_core c = asked(3);
    does(&c, PUBLISH_LOOK, 0, GENERATION - 1);
    does(&c, PUBLISH_LOOK, 0, GENERATION);
    assert_int_equal(c.at, 1);
    does(&c, PUBLISH_COPY, 0, 0);
    answers(&c, 0);
}

static void a_void_manifest_makes_room_once(void **state)
{
    (void)state;
    struct publish_core c = asked(4);
    does(&c, PUBLISH_WRITE, ERR_CONFLICT, 0);
    does(&c, PUBLISH_LOOK, 0, GENERATION - 1);
    does(&c, PUBLISH_WITHDRAW, 0, 0);
    does(&c, PUBLISH_WRITE, ERR_CONFLICT, 0);
    answers(&c, ERR_CONFLICT);
}

static void a_newer_manifest_stays(void **state)
{
    (void)state;
    struct publish_core c = asked(4);
    does(&c, PUBLISH_WRITE, ERR_CONFLICT, 0);
    does(&c, PUBLISH_LOOK, 0, GENERATION + 1);
    answers(&c, ERR_CONFLICT);
}

static void a_copy_counts_although_pruning_fails(void **state)
{
    (void)state;
    struct publish_core c = asked(4);
    does(&c, PUBLISH_WRITE, 0, 0);
    does(&c, PUBLISH_PRUNE, ERR_IO, 0);
    answers(&c, 0);
}

static void own_parts_end_the_wait_for_another_site(void **state)
{
    (void)state;
    struct publish_queue q = {0};
    struct publish_ask skipped;
    struct publish_core c = asked(1);
    publish_push(&q, (struct publish_ask){STEP - 1, GENERATION, 5, NULL}, &skipped);
    publish_push(&q, (struct publish_ask){STEP + 1, GENERATION, 1, NULL}, &skipped);
    publish_hurry(&c, &q);
    does(&c, PUBLISH_LOOK, ERR_NOT_FOUND, 0);
    does(&c, PUBLISH_PAUSE, 0, 0);
    publish_push(&q, (struct publish_ask){STEP, GENERATION, 5, NULL}, &skipped);
    publish_hurry(&c, &q);
    does(&c, PUBLISH_LOOK, ERR_NOT_FOUND, 0);
    answers(&c, ERR_TEMPORARY);
}

static void an_ask_that_waits_learns_of_late_parts(void **state)
{
    (void)state;
    struct publish_queue q = {0};
    struct publish_ask ask;
    publish_push(&q, (struct publish_ask){STEP, GENERATION - 1, 1, NULL}, &ask);
    publish_push(&q, (struct publish_ask){STEP, GENERATION, 1, NULL}, &ask);
    publish_push(&q, (struct publish_ask){STEP, GENERATION, 5, NULL}, &ask);
    assert_true(publish_pop(&q, &ask) && ask.site_mask == 1);
    assert_true(publish_pop(&q, &ask) && ask.site_mask == 5);
}

static struct ckpt_found folder(char site, uint64_t step, uint32_t generation)
{
    return (struct ckpt_found){.site = {site},
                               .step = step,
                               .generation = generation,
                               .published = true,
                               .part_generation = generation};
}

static void a_reader_waits_until_its_void_manifest_is_replaced(void **state)
{
    (void)state;
    struct load_core l;
    struct ckpt_found found[] = {folder('a', STEP, GENERATION), folder('b', STEP, GENERATION - 1)};
    load_init(&l, "b", STEP, GENERATION, 100);
    load_listed(&l, found, 2, 0);
    assert_ptr_equal(load_next(&l), &found[1]);
    assert_false(load_accepts(&l, found[1].generation));
    assert_false(load_read(&l, ERR_NOT_FOUND));
    assert_ptr_equal(load_next(&l), &found[0]);
    assert_true(load_read(&l, ERR_CORRUPT));
    assert_null(load_next(&l));
    assert_int_equal(load_verdict(&l, 99), LOAD_AGAIN);
    assert_int_equal(load_verdict(&l, 100), LOAD_FAILED);
    assert_int_equal(l.rc, ERR_CORRUPT);
}

static void another_copy_stands_in_for_a_damaged_one(void **state)
{
    (void)state;
    struct load_core l;
    struct ckpt_found found[] = {folder('a', STEP, GENERATION), folder('b', STEP, GENERATION)};
    load_init(&l, "a", STEP, GENERATION, 100);
    load_listed(&l, found, 2, 0);
    assert_ptr_equal(load_next(&l), &found[0]);
    load_read(&l, ERR_CORRUPT);
    assert_ptr_equal(load_next(&l), &found[1]);
    load_read(&l, 0);
    assert_int_equal(load_verdict(&l, 0), LOAD_DONE);
}

/* The base of a rollback is published again, under a void checkpoint that the site has copied. */
static void a_checkpoint_is_not_pruned_for_a_later_one(void **state)
{
    (void)state;
    struct ckpt_found all[] = {folder('a', 60, 1), folder('a', 40, 1), folder('a', 20, 1)};
    struct ckpt_keep keep = {.count = 1, .step = 40, .generation = 1};
    assert_int_equal(ckpt_to_prune(all, 3, keep), 1);
    assert_int_equal(all[0].step, 20);
}

static void a_void_checkpoint_does_not_prune_newer_parts(void **state)
{
    (void)state;
    struct ckpt_found all[] = {folder('a', 60, 1), {.step = 40, .part_generation = 2}};
    assert_int_equal(ckpt_to_prune(all, 2, (struct ckpt_keep){1, 0, 60, 1}), 0);
}

static void a_part_is_overtaken_by_a_later_generation_too(void **state)
{
    (void)state;
    struct ckpt_found all[] = {folder('a', 60, 2)};
    assert_true(ckpt_overtaken(all, 1, "a", 40, 1));
    assert_false(ckpt_overtaken(all, 1, "a", 40, 3));
    assert_false(ckpt_overtaken(all, 1, "a", 60, 2));
    assert_false(ckpt_overtaken(all, 1, "b", 40, 2));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_copy_is_of_the_right_generation_and_prunes_nothing),
        cmocka_unit_test(a_void_manifest_makes_room_once),
        cmocka_unit_test(a_newer_manifest_stays),
        cmocka_unit_test(a_copy_counts_although_pruning_fails),
        cmocka_unit_test(own_parts_end_the_wait_for_another_site),
        cmocka_unit_test(an_ask_that_waits_learns_of_late_parts),
        cmocka_unit_test(a_reader_waits_until_its_void_manifest_is_replaced),
        cmocka_unit_test(another_copy_stands_in_for_a_damaged_one),
        cmocka_unit_test(a_checkpoint_is_not_pruned_for_a_later_one),
        cmocka_unit_test(a_void_checkpoint_does_not_prune_newer_parts),
        cmocka_unit_test(a_part_is_overtaken_by_a_later_generation_too),
    };
    return cmocka_run_group_tests_name("ckpt core", tests, NULL, NULL);
}
