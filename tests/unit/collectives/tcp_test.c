/* Sums over several nodes: the same bits as on one node, only the bytes that must cross, and
 * deaths. */
#include "tests/unit/collectives/tcp_gang.h"

static const struct {
    unsigned ranks;
    uint16_t host[RANKS_LIMIT];
} splits[] = {{4, {0, 0, 1, 1}}, {3, {0, 1, 2}}, {4, {0, 1, 1, 1}},   {4, {5, 5, 5, 2}},
              {3, {0, 1, 0}},    {2, {1, 1}},    {5, {0, 1, 1, 2, 2}}};

/* A sanitizer pays for each element. So there most cases have short blocks, and only some have the
 * large layout, whose shares take several messages. The release build has it in all cases. */
static void choose_layout(bool large)
{
#if defined __SANITIZE_THREAD__ || defined __SANITIZE_ADDRESS__
    static const uint64_t elems[] = {4096, 4096, 1183, 33, 4096, 4096, 4096, 4096, 491};
    static struct layout other;
    static bool is_large = true;
    if (!other.tensors) {
        struct err e = ERR_INIT;
        struct tensor_desc t[ARRAY_LEN(elems)];
        for (unsigned i = 0; i < ARRAY_LEN(t); i++)
            t[i] = (struct tensor_desc){.name = {(char)('a' + i)},
                                        .kind = i < 4 ? TENSOR_PARAMETER : TENSOR_STATE,
                                        .dim_count = 1,
                                        .dims = {elems[i]}};
        assert_ok(layout_init(&other, t, ARRAY_LEN(t), &e));
    }
    if (large != is_large) {
        struct layout before = layout;
        layout = other;
        other = before;
        is_large = large;
    }
#else
    (void)large;
#endif
}

/* ---- the same bits, and what crosses ---- */
static void test_same_bits_for_any_split_over_hosts(void **state)
{
    (void)state;
    static const struct {
        unsigned lanes;
        struct lane_range gang;
    } cases[] = {{8, {0, 8}}, {7, {1, 6}}, {8, {4, 4}}, {5, {2, 4}}};
    for (unsigned k = 0; k < ARRAY_LEN(cases); k++) {
        struct result one[RANKS_LIMIT], many[RANKS_LIMIT];
        uint64_t elems_of_one = 0;
        for (unsigned i = 0; i < ARRAY_LEN(splits); i++) {
            struct setting s = {
                .ranks = 1, .lanes = cases[k].lanes, .gang = cases[k].gang, .rounds = 3};
            choose_layout(k == 1 && i < 3);
            if (elems_of_one != layout.elems)
                gang(&s, one);
            elems_of_one = layout.elems;
            assert_string_equal(one[0].text, "");
            s.ranks = splits[i].ranks;
            s.in_weights = i % 2;
            s.at_once = i % 3;
            s.reopened = i % 4;
            memcpy(s.host, splits[i].host, sizeof s.host);
            gang(&s, many);
            for (unsigned r = 0; r < s.ranks; r++) {
                assert_string_equal(many[r].text, "");
                assert_true(many[r].hash == one[0].hash && many[r].loss == one[0].loss);
            }
        }
    }
}

/* A model over the ranks of a host, of several such hosts, and over ranks of several hosts. */
static void test_model_over_several_ranks(void **state)
{
    (void)state;
    struct result of_layout[2], many[RANKS_LIMIT];
    struct setting s = {.ranks = 1, .lanes = 7, .gang = {1, 6}, .rounds = 3};
    static const struct {
        unsigned ranks, together;
        uint16_t host[RANKS_LIMIT];
    } split[] = {{4, 2, {0, 0, 1, 1}},
                 {6, 2, {0, 0, 1, 1, 1, 1}},
                 {6, 3, {0, 0, 0, 1, 1, 1}},
                 {2, 2, {0, 1}},
                 {4, 4, {0, 0, 0, 1}},
                 {3, 3, {2, 1, 0}},
                 {6, 3, {0, 0, 1, 1, 2, 2}},
                 {6, 2, {0, 1, 1, 1, 1, 0}},
                 {8, 2, {0, 0, 0, 0, 0, 1, 1, 1}},
                 {8, 4, {0, 0, 0, 1, 1, 1, 2, 2}}};
    for (unsigned large = 0; large < 2; large++) {
        choose_layout(large);
        gang(&s, &of_layout[large]);
    }
    for (unsigned i = 0; i < ARRAY_LEN(split); i++) {
        bool large = i % 5 == 0;
        const struct result *one = &of_layout[large];
        choose_layout(large);
        s.ranks = split[i].ranks;
        s.together = split[i].together;
        s.in_weights = i % 2;
        s.reopened = i % 3;
        memcpy(s.host, split[i].host, sizeof s.host);
        gang(&s, many);
        for (unsigned r = 0; r < s.ranks; r++) {
            assert_string_equal(many[r].text, "");
            assert_true(many[r].hash == one[0].hash && many[r].loss == one[0].loss);
        }
    }
}

static void test_two_reduces_in_a_row(void **state)
{
    (void)state;
    struct result one[RANKS_LIMIT], twice[RANKS_LIMIT];
    struct setting s = {.ranks = 1, .lanes = 6, .gang = {0, 6}, .rounds = 3};
    choose_layout(true);
    gang(&s, one);
    s.ranks = 3;
    s.host[0] = 1;
    s.twice = true;
    gang(&s, twice);
    for (unsigned r = 0; r < 3; r++) {
        assert_string_equal(twice[r].text, "");
        assert_true(twice[r].hash == one[0].hash);
    }
}

static void test_only_bytes_that_must_cross(void **state)
{
    (void)state;
    for (unsigned i = 0; i < ARRAY_LEN(splits); i++) {
        struct result r[RANKS_LIMIT];
        struct msg_gang where = {.rank_count = (uint16_t)splits[i].ranks};
        struct setting s = {.ranks = splits[i].ranks, .lanes = 8, .gang = {0, 8}, .rounds = 4};
        memcpy(s.host, splits[i].host, sizeof s.host);
        memcpy(where.host, s.host, sizeof s.host);
        struct coll_config c = {
            .where = &where, .ranks = s.ranks, .lanes = s.lanes, .gang = s.gang, .layout = &layout};
        choose_layout(i == 0);
        gang(&s, r);
        for (unsigned from = 0; from <= 5; from++)
            for (unsigned to = 0; to <= 5; to++) {
                struct coll_traffic sum = {0};
                unsigned links = 0;
                for (unsigned a = 0; a < s.ranks; a++)
                    for (unsigned b = 0; b < s.ranks; b++)
                        if (s.host[a] == from && s.host[b] == to) {
                            sum.payload += r[a].to[b].payload;
                            sum.wire += r[a].to[b].wire;
                            links++;
                        }
                if (links == 0)
                    continue;
                if (from == to) {
                    assert_true(sum.wire == 0);
                    continue;
                }
                /* Each chunk has a header and a body of 100 bytes, a start 300; TLS adds 22 bytes
                 * to 16 KiB; a handshake has certificates. */
                uint64_t least = s.rounds * coll_round_bytes(&c, from, to);
                assert_true(sum.payload == least);
                assert_true(sum.wire <= least + least / 200 + links * (s.rounds * 1500 + 8000));
            }
    }
    /* Two hosts with half of one tree each: a host's half of the sums, and its own weights. */
    struct msg_gang two = {.rank_count = 4, .host = {0, 0, 1, 1}};
    struct coll_config c = {
        .where = &two, .ranks = 4, .lanes = 8, .gang = {0, 8}, .layout = &layout};
    choose_layout(true);
    uint64_t both = coll_round_bytes(&c, 0, 1) + coll_round_bytes(&c, 1, 0);
    assert_true(both <= 2 * layout.elems * sizeof(float) + 8 * sizeof(struct lane_totals));
    assert_true(both > 2 * (layout.elems - 4 * LAYOUT_ALIGN) * sizeof(float));
}

/* ---- what goes wrong ---- */
static void test_a_killed_rank_ends_the_gang_and_is_named(void **state)
{
    (void)state;
    static const struct {
        unsigned ranks;
        uint16_t host[4];
        int victim;
    } cases[] = {
        {4, {0, 0, 1, 1}, 3}, {4, {0, 0, 1, 1}, 0}, {3, {0, 1, 2}, 1}, {4, {0, 1, 1, 1}, 2}};
    for (unsigned k = 0; k < ARRAY_LEN(cases); k++) {
        struct result r[RANKS_LIMIT];
        struct setting s = {.ranks = cases[k].ranks,
                            .lanes = 8,
                            .gang = {0, 8},
                            .rounds = 3,
                            .victim = cases[k].victim,
                            .fate = DIE};
        char name[16], host[16];
        memcpy(s.host, cases[k].host, sizeof cases[k].host);
        snprintf(name, sizeof name, "rank %d (host", s.victim);
        snprintf(host, sizeof host, "(host %u,", s.host[s.victim]);
        choose_layout(k == 0);
        uint64_t begin = clock_now_ms();
        gang(&s, r);
        assert_true(clock_now_ms() - begin < 15000); /* not by the deadline */
        for (int i = 0; i < (int)s.ranks; i++) {
            if (i == s.victim)
                continue;
            assert_int_equal(r[i].code, ERR_ABORTED);
            /* On its own host the agent's abort may come first, and be told to others before they
             * see its link break. */
            bool first = strstr(r[i].text, "a rank died") &&
                         (s.host[i] == s.host[s.victim] || strstr(r[i].text, host));
            if (!strstr(r[i].text, name) && !first)
                fail_msg("rank %d of case %u is told: %s", i, k, r[i].text);
        }
    }
}

static void test_a_paused_rank_meets_the_deadline(void **state)
{
    (void)state;
    struct result r[RANKS_LIMIT];
    struct setting s = {.ranks = 4,
                        .lanes = 8,
                        .gang = {0, 8},
                        .rounds = 3,
                        .host = {0, 0, 1, 2},
                        .victim = 2,
                        .fate = PAUSE,
                        .timeout_ms = 1500};
    choose_layout(true);
    gang(&s, r);
    for (int i = 0; i < 4; i++) {
        if (i == 2)
            continue;
        assert_int_equal(r[i].code, ERR_ABORTED);
        assert_non_null(strstr(r[i].text, "rank 2 (host 1"));
        assert_non_null(strstr(r[i].text, "exceeded the time limit of 1500 ms"));
    }
}

static void test_an_abort_reaches_every_host(void **state)
{
    (void)state;
    struct result r[RANKS_LIMIT];
    struct setting s = {.ranks = 4,
                        .lanes = 8,
                        .gang = {0, 8},
                        .rounds = 3,
                        .host = {0, 0, 1, 2},
                        .victim = 1,
                        .fate = ABORT};
    choose_layout(true);
    gang(&s, r);
    for (int i = 0; i < 4; i++) {
        assert_int_equal(r[i].code, ERR_ABORTED);
        assert_non_null(strstr(r[i].text, "rank 1 (host 0"));
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_same_bits_for_any_split_over_hosts),
        cmocka_unit_test(test_model_over_several_ranks),
        cmocka_unit_test(test_two_reduces_in_a_row),
        cmocka_unit_test(test_only_bytes_that_must_cross),
        cmocka_unit_test(test_a_killed_rank_ends_the_gang_and_is_named),
        cmocka_unit_test(test_a_paused_rank_meets_the_deadline),
        cmocka_unit_test(test_an_abort_reaches_every_host),
    };
    return cmocka_run_group_tests_name("collectives over hosts", tests, set_up, tear_down);
}
