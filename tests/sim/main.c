/* sim [--seeds N] [--from S] [--script | --hub | --takeover] [--verbose]: one summary line; exit 1
 * at the first violation, which names the seed to replay. --script: own-loop runs; --hub: those
 * with a hub; --takeover: with a hub that is lost.
 * Without arguments: TAP, fixed seeds and fresh ones. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "tests/sim/sim.h"

struct sums {
    uint64_t seeds, events, rounds, faults, gave_up;
};

/* D1, in some of the seeds: a digest says all that its entries say. */
static void compare_with_whole_log(uint64_t seed, enum sim_kind kind, struct sim_result *r)
{
    struct sim_result whole;
    if (r->violated || seed % 7)
        return;
    sim_run(seed, kind, false, false, &whole);
    r->violated = whole.events != r->events || whole.rounds != r->rounds ||
                  whole.end_us != r->end_us || whole.violated;
    snprintf(r->text, sizeof r->text, "D1: the run goes another way without digests");
}

static bool campaign(uint64_t from, uint64_t count, enum sim_kind kind, bool verbose,
                     struct sums *sums, const char *comment)
{
    for (uint64_t s = from; s < from + count; s++) {
        struct sim_result r;
        sim_run(s, kind, true, verbose, &r);
        compare_with_whole_log(s, kind, &r);
        sums->seeds++;
        sums->events += r.events;
        sums->rounds += r.rounds;
        sums->faults += r.faults;
        sums->gave_up += r.gave_up;
        if (r.violated) {
            printf("%sseed %" PRIu64 ": %s\n", comment, s, r.text);
            return false;
        }
    }
    return true;
}

static void say(const char *comment, const struct sums *s, double seconds)
{
    printf("%s%" PRIu64 " seeds, %" PRIu64 " faults, %" PRIu64 " rounds, %" PRIu64
           " events, %" PRIu64 " gave up as they should, %.1f s\n",
           comment, s->seeds, s->faults, s->rounds, s->events, s->gave_up, seconds);
}

static double now_s(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (double)t.tv_sec + (double)t.tv_nsec * 1e-9;
}

static int tap(void)
{
    struct sums sums = {0};
    double start = now_s();
    const char *seed = getenv("VIADUCT_TEST_SEED");
    uint64_t fresh = 1000 * (1 + (seed ? strtoull(seed, NULL, 10) : 1));
    bool fixed_ok = campaign(1, 1500, SIM_LANES, false, &sums, "# ");
    printf("1..5\n%s 1 - simulator, seeds 1 to 1500\n", fixed_ok ? "ok" : "not ok");
    fflush(stdout);
    bool fresh_ok = campaign(fresh, 700, SIM_LANES, false, &sums, "# ");
    printf("%s 2 - simulator, 700 more seeds from %" PRIu64 "\n", fresh_ok ? "ok" : "not ok",
           fresh);
    fflush(stdout);
    bool script_ok = campaign(fresh, 1000, SIM_SCRIPT, false, &sums, "# ");
    printf("%s 3 - simulator, 1000 own-loop runs from %" PRIu64 "\n", script_ok ? "ok" : "not ok",
           fresh);
    fflush(stdout);
    bool hub_ok = campaign(fresh, 500, SIM_HUB, false, &sums, "# ");
    printf("%s 4 - simulator, 500 runs with a hub from %" PRIu64 "\n", hub_ok ? "ok" : "not ok",
           fresh);
    fflush(stdout);
    bool takeover_ok = campaign(fresh, 300, SIM_TAKEOVER, false, &sums, "# ");
    printf("%s 5 - simulator, 300 runs with takeovers from %" PRIu64 "\n",
           takeover_ok ? "ok" : "not ok", fresh);
    say("# ", &sums, now_s() - start);
    return fixed_ok && fresh_ok && script_ok && hub_ok && takeover_ok ? 0 : 1;
}

int main(int argc, char **argv)
{
    uint64_t from = 1, seeds = 1000;
    enum sim_kind kind = SIM_LANES;
    bool verbose = false;
    if (argc == 1)
        return tap();
    for (int i = 1; i < argc; i++) {
        if (!strcmp(argv[i], "--seeds") && i + 1 < argc)
            seeds = strtoull(argv[++i], NULL, 10);
        else if (!strcmp(argv[i], "--from") && i + 1 < argc)
            from = strtoull(argv[++i], NULL, 10);
        else if (!strcmp(argv[i], "--script"))
            kind = SIM_SCRIPT;
        else if (!strcmp(argv[i], "--hub"))
            kind = SIM_HUB;
        else if (!strcmp(argv[i], "--takeover"))
            kind = SIM_TAKEOVER;
        else if (!strcmp(argv[i], "--verbose"))
            verbose = true;
        else {
            fprintf(stderr, "usage: sim [--seeds N] [--from S] [--script | --hub | --takeover] "
                            "[--verbose]\n");
            return 2;
        }
    }
    struct sums sums = {0};
    double start = now_s();
    bool ok = campaign(from, seeds, kind, verbose, &sums, "");
    say("", &sums, now_s() - start);
    return ok ? 0 : 1;
}
