#include <inttypes.h>
#include <math.h>
#include <stdio.h>

#include "tests/sim/sim.h"

/* Seeds of 10,000, for lanes, script, hub, takeover, store, quorum and local. Each is a little
 * above the count in a long campaign. Raise one only for a new kind of fault, never for a changed
 * product. */
static const struct {
    const char *text;
    unsigned bound[SIM_KINDS];
} excuses[EXCUSES] = {
    [EXCUSE_OTHER_BATCH] = {"W2: other batch", {0, 2700, 7100, 6400, 5700, 5500, 7200}},
    [EXCUSE_ONE_SEAL] = {"W3: one seal back", {0, 5, 20, 20, 15, 15, 15}},
    [EXCUSE_NO_SEALS] = {"W3: all seals lost", {0, 120, 190, 230, 1200, 160, 1450}},
    [EXCUSE_LEFT_OUT] = {"W3: site left out", {0, 3, 3, 40, 10, 3, 3}},
    [EXCUSE_SENT_AWAY] = {"W3: site sent away", {0, 0, 0, 0, 0, 0, 15}},
    [EXCUSE_SPARED] = {"W3: lane lost first", {[SIM_LOCAL] = 5}},
    [EXCUSE_MISSED_STEP] = {"W7: missed step", {0, 2700, 7100, 5900, 5700, 5550, 7000}},
    [EXCUSE_TOOK_STATE] = {"W7: state taken", {0, 1450, 4800, 4750, 4700, 3300, 4600}},
    [EXCUSE_LOST_END] = {"W8: lost end", {0, 0, 3, 3, 15, 3, 5}},
    [EXCUSE_UNSAVED_STOP] = {"W8: unsaved stop", {0, 10, 10, 10, 40, 10, 40}},
    [EXCUSE_PARTIAL] = {"W10: partial checkpoint", {0, 50, 20, 30, 120, 35, 60}},
    [EXCUSE_AWAY] = {"W10: site away", {0, 5, 20, 70, 20, 15, 20}},
    [EXCUSE_LATE_COPY] = {"W10: late copy", {0, 0, 0, 0, 15, 0, 0}},
    [EXCUSE_STORE_DOWN] = {"W10: store down", {0, 0, 0, 0, 25, 0, 0}},
    [EXCUSE_GAVE_UP] = {"L1: gave up", {240, 60, 10, 10, 10, 35, 25}},
};

bool excused(struct world *w, enum excuse excuse, bool applies)
{
    if (applies) {
        trace(w, "excused: %s", excuses[excuse].text);
        w->excuses |= 1U << excuse;
    }
    return applies;
}

/* With room for chance: four standard deviations, and three seeds where the mean is small. */
static uint64_t most_seeds(unsigned bound, uint64_t seeds)
{
    double share = bound / 1e4, mean = share * (double)seeds;
    return bound ? (uint64_t)(mean + (4 * sqrt(mean * (1 - share)))) + 3 : 0;
}

bool excuses_report(enum sim_kind kind, const uint64_t used[EXCUSES], uint64_t seeds,
                    const char *prefix)
{
    bool ok = true;
    for (unsigned i = 0; i < EXCUSES; i++) {
        uint64_t most = most_seeds(excuses[i].bound[kind], seeds);
        if (used[i])
            printf("%s  excused %-24s %6" PRIu64 " seeds, at most %" PRIu64 "%s\n", prefix,
                   excuses[i].text, used[i], most, used[i] > most ? ": TOO MANY" : "");
        ok = ok && used[i] <= most;
    }
    return ok;
}
