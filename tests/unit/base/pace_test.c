/* Rounds of local steps: they follow each other, cover each step once, and end with the epoch. */
#include "tests/unit/unit.h"

#include "lib/base/training/phases.h"

/* One round after the other, as the header says it. */
static uint32_t length_of(struct pace p, uint64_t epoch, uint64_t step)
{
    uint64_t most = p.every ? p.every : 1, left = epoch - step % epoch;
    if (p.growth && step / p.growth < most)
        most = step / p.growth ? step / p.growth : 1;
    if (p.span_epochs)
        left = most;
    for (unsigned i = 0; i < p.cut_count; i++)
        if (p.cut[i] > step && p.cut[i] - step < left)
            left = p.cut[i] - step;
    return (uint32_t)(most < left ? most : left);
}

static void check(struct pace p, struct ledger l, uint64_t rounds)
{
    uint64_t epoch = ledger_epoch_steps(l), step = 0, sample = 0;
    uint32_t pass = 0;
    for (uint64_t round = 0; round < rounds; round++) {
        struct round_steps r = pace_round(p, l, round);
        assert_int_equal(r.first, step);
        assert_int_equal(r.count, length_of(p, epoch, step));
        assert_true(r.samples.pass == pass && r.samples.first == sample);
        for (uint64_t asked = step + 1; asked <= step + r.count; asked++)
            assert_int_equal(pace_rounds(p, l, asked), round + 1);
        step += r.count;
        sample += r.samples.count;
        pass += (uint32_t)(sample / l.samples);
        sample %= l.samples;
        assert_true(pass == step / epoch && (sample == 0) == (step % epoch == 0));
    }
    assert_int_equal(pace_rounds(p, l, 0), 0);
}

static void rounds_cover_all_steps(void **state)
{
    (void)state;
    static const struct ledger ledgers[] = {{1, 1, 0},    {7, 1, 0},    {64, 8, 0},
                                            {1000, 8, 0}, {999, 10, 0}, {50, 64, 0}};
    for (unsigned i = 0; i < ARRAY_LEN(ledgers); i++)
        for (uint32_t every = 0; every < 60; every += 1 + every / 3)
            for (uint32_t growth = 0; growth < 20; growth += 5)
                check((struct pace){.every = every, .growth = growth}, ledgers[i], 300);
}

static uint64_t end_of(struct pace p, struct ledger l, uint64_t steps)
{
    return pace_round(p, l, pace_rounds(p, l, steps)).first;
}

static void phases_end_exactly_and_trained_rounds_stay(void **state)
{
    (void)state;
    const struct ledger l = {999, 40, 0};
    for (uint32_t i = 0; i < 200; i++) {
        struct pace p = {.every = 2 + i / 2, .growth = i % 3 * 4, .span_epochs = i % 2};
        struct phases phases;
        p = phases_pace(p, l, 0, 333, 0);
        uint64_t trained = pace_rounds(p, l, 333);
        assert_int_equal(end_of(p, l, 333), 333);
        struct pace longer = phases_pace(p, l, trained, 777, 31);
        check(longer, l, 500);
        for (uint64_t round = 0; round <= trained; round++)
            assert_int_equal(pace_round(longer, l, round).first, pace_round(p, l, round).first);
        assert_true(end_of(longer, l, 777) == 777 && end_of(longer, l, 808) == 808);
        phases_plan(&phases, longer, l, 777, 31);
        assert_true(pace_is_sound(&longer) && phases.at[1].end - phases.at[0].end >= 4);
        for (uint64_t round = trained; round <= phases.at[1].end; round++) {
            struct pace resumed = phases_pace(longer, l, round, 777, 31);
            assert_memory_equal(resumed.cut, longer.cut, sizeof longer.cut);
        }
    }
}

static void synchronous_rounds_are_steps(void **state)
{
    (void)state;
    struct ledger l = {60000, 256, 0};
    for (uint32_t every = 0; every < 2; every++)
        for (uint64_t step = 0; step < 500; step += 7) {
            struct round_steps r = pace_round((struct pace){.every = every, .growth = 16}, l, step);
            struct ledger_span s = ledger_step(l, step);
            assert_true(r.first == step && r.count == 1 && r.samples.pass == s.pass &&
                        r.samples.first == s.first && r.samples.count == s.count);
            assert_int_equal(pace_rounds((struct pace){.every = every, .growth = 16}, l, step),
                             step);
        }
}

/* Also far into a long run, and before the number of samples is known. */
static void long_runs_and_unknown_data(void **state)
{
    (void)state;
    struct pace p = {.every = 50, .growth = 16};
    struct ledger l = {1ull << 40, 8, 0};
    uint64_t rounds = pace_rounds(p, l, 1ull << 37);
    assert_true(rounds > (1ull << 37) / 50 && rounds < (1ull << 37) / 50 + 100);
    assert_true(pace_round(p, l, rounds).first >= 1ull << 37);
    assert_int_equal(pace_rounds(p, (struct ledger){0, 8, 0}, 9), 9);
    struct round_steps unknown = pace_round(p, (struct ledger){0, 8, 0}, 9);
    assert_int_equal(unknown.first, 9);
    assert_int_equal(unknown.count, 1);
    assert_int_equal(unknown.samples.count, 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(phases_end_exactly_and_trained_rounds_stay),
                                       cmocka_unit_test(rounds_cover_all_steps),
                                       cmocka_unit_test(synchronous_rounds_are_steps),
                                       cmocka_unit_test(long_runs_and_unknown_data)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
