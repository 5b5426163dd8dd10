/* When the pulse vouches for a loop, in virtual time. See also tests/e2e/test_pulse.py. */
#include "tests/unit/unit.h"

#include "ps/pulse.h"

enum { START_MS = 5000, LONG_MS = 3 * PULSE_SPIN_MS };
enum state { TURNS, WORKS, SPINS, SLEEPS };

struct heard {
    unsigned beats;
    uint64_t last_ms, longest_silence_ms; /* from START_MS on */
};

/* The loop beats at START_MS, and is then in this state. */
static struct heard watch(enum state state)
{
    struct pulse_watch w = {0};
    struct pulse_signs signs = {START_MS, 7, 1000};
    struct heard h = {0};
    for (uint64_t ms = 0; ms < LONG_MS; ms += PULSE_LOOK_MS) {
        if (pulse_due(&w, START_MS + ms, signs)) {
            h.beats++;
            h.longest_silence_ms = MAX(h.longest_silence_ms, ms - h.last_ms);
            h.last_ms = ms;
        }
        if (state == TURNS && ms % HEARTBEAT_MS == 0)
            signs.beat_ms = START_MS + ms;
        signs.works += state == WORKS;
        signs.cpu_ns += state == SPINS || state == TURNS;
    }
    return h;
}

static void a_loop_that_turns_beats_itself(void **state)
{
    (void)state;
    assert_int_equal(watch(TURNS).beats, 0);
}

static void work_that_gets_on_may_take_any_time(void **state)
{
    struct heard h = watch(WORKS);
    (void)state;
    assert_true(h.longest_silence_ms <= HEARTBEAT_MS + PULSE_LOOK_MS);
    assert_true(h.last_ms + h.longest_silence_ms >= LONG_MS);
}

static void mere_use_of_the_cpu_counts_for_a_while(void **state)
{
    struct heard h = watch(SPINS);
    (void)state;
    assert_true(h.longest_silence_ms <= HEARTBEAT_MS + PULSE_LOOK_MS);
    assert_in_range(h.last_ms, PULSE_SPIN_MS - h.longest_silence_ms, PULSE_SPIN_MS);
}

static void a_loop_that_sleeps_in_a_call_is_silent(void **state)
{
    (void)state;
    assert_int_equal(watch(SLEEPS).beats, 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(a_loop_that_turns_beats_itself),
                                       cmocka_unit_test(work_that_gets_on_may_take_any_time),
                                       cmocka_unit_test(mere_use_of_the_cpu_counts_for_a_while),
                                       cmocka_unit_test(a_loop_that_sleeps_in_a_call_is_silent)};
    return cmocka_run_group_tests_name("pulse", tests, NULL, NULL);
}
