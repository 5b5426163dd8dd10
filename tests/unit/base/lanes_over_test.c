/* Which lanes each site gets. */
#include "tests/unit/unit.h"

#include "lib/base/base.h"

/* Every cut into n ranges: turns of the busiest part and nodes; a cut in which somebody is idle
 * though there are lanes enough does not count. */
struct every {
    unsigned lanes, n, most_turns, fewest_nodes, fewest_turns;
    const uint32_t *units;
};

static void try_cuts(struct every *e, unsigned part, unsigned lo, unsigned turns, unsigned nodes,
                     unsigned enough)
{
    struct lane_range node[LANE_NODES_MAX];
    if (part == e->n) {
        if (lo != e->lanes)
            return;
        e->fewest_turns = turns < e->fewest_turns ? turns : e->fewest_turns;
        if (turns <= e->most_turns && nodes < e->fewest_nodes)
            e->fewest_nodes = nodes;
        return;
    }
    uint32_t units = e->units[part];
    for (unsigned hi = lo + (enough ? units : units > 0); hi <= (units ? e->lanes : lo); hi++) {
        unsigned mine = units ? (hi - lo + units - 1) / units : 0;
        try_cuts(
            e, part + 1, hi, mine > turns ? mine : turns,
            nodes + lane_nodes(e->lanes, (struct lane_range){(uint16_t)lo, (uint16_t)hi}, node),
            enough);
    }
}

static void test_lanes_over_parts_are_quick_cuts_of_fewest_nodes(void **state)
{
    (void)state;
    struct lane_range out[LANE_PARTS_MAX], node[LANE_NODES_MAX];
    for (unsigned lanes = 1; lanes <= 18; lanes++)
        for (unsigned mix = 1; mix < 6 * 6 * 6; mix++) {
            const uint32_t units[3] = {mix % 6, mix / 6 % 6, mix / 36};
            uint32_t total = units[0] + units[1] + units[2],
                     parts = (units[0] > 0) + (units[1] > 0) + (units[2] > 0);
            if (parts > lanes)
                continue;
            unsigned turns = 0, nodes = 0, lo = 0;
            lanes_over(lanes, units, NULL, 3, out);
            for (unsigned i = 0; i < 3; i++) {
                unsigned width = out[i].hi - out[i].lo;
                assert_int_equal(out[i].lo, lo);
                assert_true(units[i] ? width >= (total <= lanes ? units[i] : 1) : width == 0);
                lo = out[i].hi;
                turns = units[i] && (width + units[i] - 1) / units[i] > turns
                            ? (width + units[i] - 1) / units[i]
                            : turns;
                nodes += lane_nodes(lanes, out[i], node);
            }
            assert_int_equal(lo, lanes);
            struct every e = {lanes, 3, 0, UINT32_MAX, UINT32_MAX, units};
            try_cuts(&e, 0, 0, 0, 0, total <= lanes);
            e.most_turns = e.fewest_turns + e.fewest_turns / 8;
            try_cuts(&e, 0, 0, 0, 0, total <= lanes);
            assert_true(turns <= e.most_turns);
            assert_int_equal(nodes, e.fewest_nodes);
        }
}

static void test_lanes_over_known_parts(void **state)
{
    (void)state;
    struct lane_range out[LANE_PARTS_MAX];
    const uint32_t one_two[] = {1, 2}, even[] = {2, 0, 2}, nobody[] = {0, 0},
                   eight[] = {9, 9, 9, 9, 9, 9, 9, 9};
    /* a third would be [0, 1) and two sums for the other; this takes two turns as well */
    lanes_over(4, one_two, NULL, 2, out);
    assert_true(lane_range_eq(out[0], (struct lane_range){0, 2}) &&
                lane_range_eq(out[1], (struct lane_range){2, 4}));
    lanes_over(64, one_two, NULL, 2, out);
    assert_true(lane_range_eq(out[0], (struct lane_range){0, 16}) &&
                lane_range_eq(out[1], (struct lane_range){16, 64}));
    lanes_over(8, even, NULL, 3, out);
    assert_true(lane_range_eq(out[0], (struct lane_range){0, 4}) && out[1].lo == out[1].hi &&
                lane_range_eq(out[2], (struct lane_range){4, 8}));
    lanes_over(8, nobody, NULL, 2, out);
    assert_true(out[0].hi == 0 && out[1].hi == 0);
    lanes_over(64, eight, NULL, 8, out);
    assert_true(lane_range_eq(out[7], (struct lane_range){56, 64}));
    lanes_over(3, eight, NULL, 8, out); /* more parts than lanes */
    assert_int_equal(out[7].hi, 3);
}

/* Of all ways in which each part has a lane: what the busiest part takes in the quickest. */
static uint64_t best_time(unsigned lanes, const uint32_t units[3], const uint32_t turn[3])
{
    uint64_t best = UINT64_MAX;
    for (unsigned a = 1; a < lanes - 1; a++)
        for (unsigned b = a + 1; b < lanes; b++) {
            const unsigned width[3] = {a, b - a, lanes - b};
            uint64_t most = 0;
            for (unsigned i = 0; i < 3; i++)
                most = MAX(most, (uint64_t)((width[i] + units[i] - 1) / units[i]) * turn[i]);
            best = MIN(best, most);
        }
    return best;
}

static void test_slow_parts_get_fewer_lanes(void **state)
{
    (void)state;
    struct lane_range out[LANE_PARTS_MAX];
    const uint32_t one[] = {1, 1}, three_times[] = {LANE_TURN, 3 * LANE_TURN},
                   very[] = {LANE_TURN_MAX, LANE_TURN};
    lanes_over(8, one, three_times, 2, out);
    assert_true(lane_range_eq(out[0], (struct lane_range){0, 6}) &&
                lane_range_eq(out[1], (struct lane_range){6, 8}));
    lanes_over(16, one, very, 2, out);
    assert_true(lane_range_eq(out[0], (struct lane_range){0, 1}));
    struct test_random r = {.seed = 9};
    for (unsigned n = 0; n < 3000; n++) {
        unsigned lanes = 3 + (unsigned)(test_u32(&r) % 30);
        uint32_t units[3], turn[3];
        uint64_t most = 0;
        for (unsigned i = 0; i < 3; i++) {
            units[i] = 1 + (uint32_t)(test_u32(&r) % 3);
            turn[i] = LANE_TURN + (uint32_t)(test_u32(&r) % 40);
        }
        turn[test_u32(&r) % 3] = LANE_TURN + 40; /* not all alike */
        lanes_over(lanes, units, turn, 3, out);
        for (unsigned i = 0; i < 3; i++) {
            assert_int_equal(out[i].lo, i ? out[i - 1].hi : 0);
            assert_true(out[i].hi > out[i].lo);
            most =
                MAX(most, (uint64_t)((out[i].hi - out[i].lo + units[i] - 1) / units[i]) * turn[i]);
        }
        assert_int_equal(out[2].hi, lanes);
        uint64_t best = best_time(lanes, units, turn);
        assert_true(most <= best + best / 8);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_lanes_over_parts_are_quick_cuts_of_fewest_nodes),
        cmocka_unit_test(test_lanes_over_known_parts),
        cmocka_unit_test(test_slow_parts_get_fewer_lanes),
    };
    return cmocka_run_group_tests_name("lanes", tests, NULL, NULL);
}
