/* The ledger, for many sizes of data and batch: every sample of an epoch once, and no step that is
 * much smaller than the others. */
#include "tests/unit/unit.h"

#include <math.h>

#include "lib/base/training/ledger.h"

/* Hands out the epoch's samples one by one: each step is due samples / steps of them and gets
 * whole ones only; each lane likewise of its step. The library multiplies and divides instead. */
static void deal_epoch(struct ledger l, unsigned lanes, uint64_t steps)
{
    uint64_t next = 0, due = 0;
    for (uint64_t k = 0; k < steps; k++) {
        uint64_t first = next;
        for (due += l.samples; due >= steps; due -= steps)
            next++;
        struct ledger_span s = ledger_step(l, 3 * steps + k);
        assert_true(s.pass == 3 && s.first == first && s.first + s.count == next);
        uint64_t at = first, due_in_lane = 0;
        for (unsigned i = 0; i < lanes; i++) {
            struct ledger_span own = ledger_lane(l, 3 * steps + k, lanes, i);
            assert_true(own.pass == 3 && own.first == at);
            for (due_in_lane += next - first; due_in_lane >= lanes; due_in_lane -= lanes)
                at++;
            assert_int_equal(own.first + own.count, at);
        }
        assert_int_equal(at, next);
    }
    assert_int_equal(next, l.samples);
}

static void same_as_one_by_one(void **state)
{
    (void)state;
    for (uint64_t samples = 1; samples < 120; samples++)
        for (uint32_t batch = 1; batch < 130; batch += 1 + batch / 8) {
            struct ledger l = {samples, batch, 0};
            uint64_t steps = 0, half = 0;
            for (uint64_t room = 0; room < samples; room += batch)
                steps++;
            assert_int_equal(ledger_epoch_steps(l), steps);
            deal_epoch(l, 1 + (unsigned)(samples + batch) % 64, steps);
            while (2 * half < steps)
                half++;
            assert_int_equal(ledger_steps(l, 0.5), half);
            assert_int_equal(ledger_steps(l, 3.5), 3 * steps + half);
            assert_int_equal(ledger_run_steps(l, 0, 0.5), half);
            assert_int_equal(ledger_run_steps(l, 9, 0.5), 9);
            assert_true(ledger_epochs(l, 5 * steps) == 5);
        }
}

static void check_epoch(struct ledger l, uint32_t pass)
{
    uint64_t steps = ledger_epoch_steps(l), at = 0, fewest = UINT64_MAX, most = 0;
    for (uint64_t k = 0; k < steps; k++) {
        struct ledger_span s = ledger_step(l, pass * steps + k);
        assert_true(s.pass == pass && s.first == at && s.count > 0 && s.count <= l.batch);
        fewest = MIN(fewest, s.count);
        most = MAX(most, s.count);
        at += s.count;
    }
    assert_true(at == l.samples && most - fewest <= 1);
    assert_int_equal(ledger_step_min(l), fewest);
    assert_int_equal(ledger_step_max(l), most);
}

static void every_sample_once_in_even_steps(void **state)
{
    (void)state;
    for (uint64_t samples = 1; samples < 400; samples++)
        for (uint32_t batch = 1; batch < 410; batch += batch < 20 ? 1 : 13)
            check_epoch((struct ledger){samples, batch, 0}, (uint32_t)(samples % 3));
    check_epoch((struct ledger){60000, 256, 0}, 4);
    /* 228 or 227 samples, not eight times 256 and then 1 */
    check_epoch((struct ledger){2049, 256, 0}, 0);
    assert_int_equal(ledger_step_min((struct ledger){2049, 256, 0}), 227);
}

static void lanes_cut_a_step(void **state)
{
    (void)state;
    static const struct ledger ledgers[] = {{2049, 256, 0}, {60000, 256, 0}, {10, 4, 0},
                                            {3, 100, 0},    {257, 256, 0},   {1000, 8, 0}};
    for (unsigned i = 0; i < ARRAY_LEN(ledgers); i++)
        for (unsigned lanes = 1; lanes <= 64; lanes += 7) {
            uint32_t fewest = UINT32_MAX, most = 0;
            for (uint64_t step = 0; step < 2 * ledger_epoch_steps(ledgers[i]); step++) {
                struct ledger_span s = ledger_step(ledgers[i], step);
                uint64_t at = s.first;
                for (unsigned l = 0; l < lanes; l++) {
                    struct ledger_span own = ledger_lane(ledgers[i], step, lanes, l);
                    assert_true(own.pass == s.pass && own.first == at);
                    at += own.count;
                    fewest = MIN(fewest, own.count);
                    most = MAX(most, own.count);
                }
                assert_int_equal(at, s.first + s.count);
            }
            assert_int_equal(ledger_step_min(ledgers[i]) / lanes, fewest);
            assert_int_equal(ledger_lane_max(ledgers[i], lanes), most);
            /* an engine compiles a program for each size: two at most */
            assert_true(most - fewest <= 1);
        }
}

static void epochs_become_steps(void **state)
{
    (void)state;
    struct ledger l = {10, 4, 0}, unknown = {0, 4, 0};
    assert_int_equal(ledger_steps(l, 1), 3);
    assert_int_equal(ledger_steps(l, 2.5), 8);
    assert_int_equal(ledger_steps(l, 0.01), 1);
    /* a batch larger than the data: a step an epoch */
    assert_int_equal(ledger_steps((struct ledger){10, 4000, 0}, 7), 7);
    assert_int_equal(ledger_epoch_steps(unknown), 0);
    assert_int_equal(ledger_epoch_steps((struct ledger){10, 0, 0}), 0);
    assert_true(isnan(ledger_epochs(unknown, 7)));
}

static void large_data_sets_do_not_overflow(void **state)
{
    (void)state;
    struct ledger l = {(1ull << 52) + 1, 1u << 20, 0};
    uint64_t steps = ledger_epoch_steps(l);
    struct ledger_span last = ledger_step(l, steps - 1);
    assert_true(steps == (1ull << 32) + 1 && last.first + last.count == l.samples &&
                last.count <= l.batch);
}

/* 2049 samples: eight steps of 256 and one of 1, where even ones have 227 or 228. */
static void test_uneven_epochs_come_first(void **state)
{
    (void)state;
    const struct ledger even = {2049, 256, 0}, l = {2049, 256, 2};
    for (uint64_t step = 0; step < 27; step++) {
        struct ledger_span s = ledger_step(l, step), e = ledger_step(even, step);
        uint64_t k = step % 9;
        assert_int_equal(s.pass, step / 9);
        assert_int_equal(s.first, step < 18 ? 256 * k : e.first);
        assert_int_equal(s.count, step >= 18 ? e.count : k < 8 ? 256 : 1);
        assert_int_equal(ledger_uneven_epochs(even, step, s.first),
                         step < 18 && k ? s.pass + 1 : 0);
        assert_int_equal(ledger_uneven_epochs(even, step, e.first), 0);
    }
    assert_int_equal(ledger_uneven_epochs((struct ledger){2048, 256, 0}, 3, 768), 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(test_uneven_epochs_come_first),
                                       cmocka_unit_test(same_as_one_by_one),
                                       cmocka_unit_test(every_sample_once_in_even_steps),
                                       cmocka_unit_test(lanes_cut_a_step),
                                       cmocka_unit_test(epochs_become_steps),
                                       cmocka_unit_test(large_data_sets_do_not_overflow)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
