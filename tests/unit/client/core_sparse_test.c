/* The core of an own-loop rank: stripes, answers that bring only their beginning, and a rank that
 * owns nothing. */
#include "tests/unit/unit.h"

#include "client/core.h"

enum { BLOCKS = 100, STRIPE = 25, SHARDS = 2, ASK_MS = 250 };
struct rig {
    struct rank_core c;
    struct rank_out out;
    uint64_t held[SHARDS * BLOCKS];
    struct view view;
};

static int set_up(void **state)
{
    struct rig *r = *state = calloc(1, sizeof *r);
    r->c.config = (struct rank_config){.instance = 3,
                                       .index = 1,
                                       .sparse = true,
                                       .shard_count = SHARDS,
                                       .shard = {{0, BLOCKS}, {BLOCKS, BLOCKS}},
                                       .block_count = SHARDS * BLOCKS,
                                       .held = r->held,
                                       .rounds = OWN_ROUNDS,
                                       .ask_again_ms = ASK_MS,
                                       .offer_ms = 500,
                                       .at_once = 16,
                                       .window = BLOCKS / STRIPE};
    r->view = (struct view){.number = 7, .generation = 2, .shard_count = SHARDS, .slot_count = 1};
    r->view.shard[0] = r->view.shard[1] = (struct view_shard){1, {{0, COPY_PRIMARY}}};
    r->view.gang[0] = (struct view_gang){.lanes = {0, 1}, .incarnation = 3};
    rank_on_view(&r->c, 0, &r->view, &r->out);
    return 0;
}

static int tear_down(void **state)
{
    struct rig *r = *state;
    assert_false(r->c.wrong_move);
    free(r);
    return 0;
}

static void wait_for(struct rig *r, uint64_t version)
{
    rank_seek(&r->c, version);
    rank_wait(&r->c);
    rank_on_trainer(&r->c, 0, &r->out);
}

static void answer(struct rig *r, uint64_t version, uint32_t first, uint32_t count)
{
    struct msg_pullreply m = {
        .view = 7, .generation = 2, .version = version, .block_first = first, .block_count = count};
    assert_true(rank_on_reply(&r->c, 0, &m, &r->out));
    rank_stored(&r->c, 0, &m, &r->out);
}

static void assert_pull(const struct rig *r, unsigned index, uint32_t first, uint32_t count)
{
    assert_true(index < r->out.count && r->out.action[index].kind == RANK_PULL);
    assert_int_equal(r->out.action[index].u.pull.block_first, first);
    assert_int_equal(r->out.action[index].u.pull.block_count, count);
}

static void a_short_answer_is_followed_once(void **state)
{
    struct rig *r = *state;
    rank_open(&r->c, (struct lane_range){0, 1}, 10, BLOCKS - 10); /* stripes of 23 */
    wait_for(r, 5);
    assert_int_equal(r->out.count, 4);
    assert_pull(r, 1, 33, 23);
    assert_pull(r, 3, 79, 21);
    answer(r, 5, 33, 4);
    assert_int_equal(r->out.count, 1);
    assert_pull(r, 0, 37, 19);
    answer(r, 5, 33, 4);
    assert_int_equal(r->out.count, 0);
    answer(r, 5, 10, 23);
    assert_int_equal(r->out.count, 0);
    /* after a silence, only what is missing */
    rank_on_tick(&r->c, ASK_MS + 1, &(struct rank_traffic){0}, &r->out);
    assert_int_equal(r->out.count, 3);
    assert_pull(r, 0, 37, 19);
    answer(r, 5, 37, 19);
    answer(r, 5, 56, 23);
    assert_false(rank_level(&r->c));
    answer(r, 5, 79, 21);
    assert_true(rank_level(&r->c) && r->out.count == 0);
}

static void two_versions_never_mix(void **state)
{
    struct rig *r = *state;
    rank_open(&r->c, (struct lane_range){0, 1}, 0, BLOCKS);
    wait_for(r, 0);
    for (uint32_t at = 0; at < BLOCKS - STRIPE; at += STRIPE)
        answer(r, 5, at, STRIPE);
    answer(r, 6, BLOCKS - STRIPE, STRIPE);
    assert_false(rank_level(&r->c));
    assert_int_equal(r->out.count, 3);
    for (uint32_t at = 0; at < BLOCKS - STRIPE; at += STRIPE)
        answer(r, 6, at, STRIPE);
    assert_true(rank_level(&r->c) && r->c.target == 6);
}

static void a_rank_that_owns_nothing_learns_the_version_and_gives_nothing(void **state)
{
    struct rig *r = *state;
    rank_open(&r->c, (struct lane_range){0, 1}, 0, 0);
    wait_for(r, 0);
    assert_false(rank_level(&r->c));
    assert_pull(r, 0, 0, 0);
    answer(r, 9, 0, 0);
    assert_true(rank_level(&r->c) && r->c.target == 9);
    rank_vote(&r->c, false);
    rank_compute(&r->c);
    rank_give(&r->c, 9);
    rank_on_trainer(&r->c, 0, &r->out);
    assert_true(r->out.count == 0 && r->c.target == 10 && !rank_level(&r->c));
}

/* ---- early sums: site 1 may have been launched again ---- */
static bool takes(struct rig *r, struct msg_pullreply m, uint32_t launch)
{
    m.view = r->view.number;
    m.generation = r->view.generation;
    m.record = (struct record){
        .cover_count = 2,
        .cover = {{{0, 1}, name_attempt(0, 3, 1)}, {{1, 2}, name_attempt(1, launch, 1)}}};
    bool taken = rank_on_reply(&r->c, 0, &m, &r->out);
    if (taken)
        rank_stored(&r->c, 0, &m, &r->out);
    return taken;
}

static struct msg_pullreply early(uint32_t first, uint32_t count)
{
    return (struct msg_pullreply){
        .status = PULL_EARLY, .version = 6, .block_first = first, .block_count = count};
}

static void fetch_early(struct rig *r, uint32_t count)
{
    rank_open(&r->c, (struct lane_range){0, 1}, 0, BLOCKS);
    rank_give(&r->c, 5);
    rank_fetch_early(&r->c);
    rank_wait(&r->c);
    rank_on_trainer(&r->c, 0, &r->out);
    assert_pull(r, 1, 0, BLOCKS);
    assert_true(r->out.count == 2 && r->out.action[1].u.pull.early);
    assert_true(takes(r, early(0, 10), 1) && takes(r, early(10, count - 10), 1));
    assert_false(rank_level(&r->c));
}

static void assert_fetches_all(const struct rig *r)
{
    assert_false(rank_level(&r->c));
    assert_int_equal(r->out.count, BLOCKS / STRIPE);
    assert_pull(r, 0, 0, STRIPE);
    assert_false(r->out.action[0].u.pull.early);
}

static void early_sums_count_once_they_are_published(void **state)
{
    struct rig *r = *state;
    fetch_early(r, BLOCKS);
    assert_true(takes(r, (struct msg_pullreply){.version = 6}, 1));
    assert_true(rank_level(&r->c) && r->out.count == 0);
}

static void early_sums_have_no_gap_and_one_cover(void **state)
{
    struct rig *r = *state;
    fetch_early(r, 80);
    assert_false(takes(r, early(81, 4), 1) || takes(r, early(76, 4), 1));
    assert_false(takes(r, early(80, 4), 2) || takes(r, early(80, 21), 1));
    assert_true(takes(r, (struct msg_pullreply){.version = 6}, 1));
    assert_int_equal(r->out.count, 1);
    assert_pull(r, 0, 80, 20);
    assert_false(takes(r, early(80, 4), 1) || rank_level(&r->c));
}

static void early_sums_of_another_cover_are_void(void **state)
{
    fetch_early(*state, BLOCKS);
    assert_true(takes(*state, (struct msg_pullreply){.version = 6}, 2));
    assert_fetches_all(*state);
}

static void early_sums_of_another_round_are_void(void **state)
{
    fetch_early(*state, BLOCKS);
    assert_true(takes(*state, (struct msg_pullreply){.version = 7}, 1));
    assert_fetches_all(*state);
}

static void early_sums_of_another_view_are_void(void **state)
{
    struct rig *r = *state;
    fetch_early(r, BLOCKS);
    r->view.number++;
    rank_on_view(&r->c, 0, &r->view, &r->out);
    assert_true(takes(r, (struct msg_pullreply){.version = 6}, 1));
    assert_false(rank_level(&r->c));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(early_sums_count_once_they_are_published, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(early_sums_have_no_gap_and_one_cover, set_up, tear_down),
        cmocka_unit_test_setup_teardown(early_sums_of_another_cover_are_void, set_up, tear_down),
        cmocka_unit_test_setup_teardown(early_sums_of_another_round_are_void, set_up, tear_down),
        cmocka_unit_test_setup_teardown(early_sums_of_another_view_are_void, set_up, tear_down),
        cmocka_unit_test_setup_teardown(a_short_answer_is_followed_once, set_up, tear_down),
        cmocka_unit_test_setup_teardown(two_versions_never_mix, set_up, tear_down),
        cmocka_unit_test_setup_teardown(
            a_rank_that_owns_nothing_learns_the_version_and_gives_nothing, set_up, tear_down),
    };
    return cmocka_run_group_tests_name("core_sparse", tests, NULL, NULL);
}
