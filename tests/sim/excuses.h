/* Cases in which an invariant of own-loop runs gives way. Each follows from the state at that
 * moment. A campaign counts the seeds that need each, and fails if they become too many. */
#ifndef VIADUCT_TESTS_SIM_EXCUSES_H
#define VIADUCT_TESTS_SIM_EXCUSES_H

#include <stdint.h>

enum sim_kind {
    SIM_LANES,
    SIM_SCRIPT,
    SIM_HUB,
    SIM_TAKEOVER,
    SIM_STORE,
    SIM_QUORUM,
    SIM_LOCAL,
    SIM_KINDS
};

enum excuse {
    EXCUSE_OTHER_BATCH,
    EXCUSE_ONE_SEAL,
    EXCUSE_NO_SEALS,
    EXCUSE_LEFT_OUT,
    EXCUSE_SENT_AWAY,
    EXCUSE_SPARED,
    EXCUSE_MISSED_STEP,
    EXCUSE_TOOK_STATE,
    EXCUSE_LOST_END,
    EXCUSE_UNSAVED_STOP,
    EXCUSE_PARTIAL,
    EXCUSE_AWAY,
    EXCUSE_LATE_COPY,
    EXCUSE_STORE_DOWN,
    EXCUSE_GAVE_UP,
    EXCUSES
};

struct world;

/* Ask only when the invariant is broken. Returns `applies`, and then counts the seed. */
bool excused(struct world *w, enum excuse excuse, bool applies);
/* Prints how many of the seeds needed each excuse. False: too many. */
bool excuses_report(enum sim_kind kind, const uint64_t used[EXCUSES], uint64_t seeds,
                    const char *prefix);

#endif
