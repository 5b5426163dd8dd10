/* `viaduct apply`: checks a change, proposes it to the coordinator, and waits for the outcome. */
#ifndef VIADUCT_RUN_APPLY_H
#define VIADUCT_RUN_APPLY_H

#include "run/apply/version_start.h"

struct change {
    const struct apply_request *q;
    struct rundir run;
    struct proposal proposal;
    struct job was, now;
    struct version before, after;
    char *keys; /* that differ: "key, key"; malloc */
};

/* apply_check.c: visits each file that differs, and returns their number. */
unsigned change_files(const struct change *c, version_visitor *visit, void *arg);
/* Prints what differs, and refuses what is known not to work. */
int change_check(struct change *c, struct err *err);

int apply_remotely(const struct apply_request *q, struct err *err); /* apply_remote.c */

/* ---- apply_wait.c ---- */
struct apply_sight {
    struct version_facts facts;
    enum version_outcome outcome; /* of the awaited version */
    char text[VERSION_TEXT_BYTES];
};
struct apply_wait {
    const char *dir; /* as the user has named it */
    uint32_t number;
    uint64_t look_ms, gone_ms; /* between two looks; without a sign of the run */
    const void *arg;
    bool (*look)(const struct apply_wait *w, struct apply_sight *out); /* false: no sign */
    void (*withdraw)(const struct apply_wait *w);
    void (*starts)(const void *arg); /* or NULL */
};
/* Tells how far that proposal has come, until it has an outcome. */
int apply_await(const struct apply_wait *w, struct err *err);

#endif
