/* Becoming a site of a run that lives elsewhere: `viaduct join`, `viaduct run SPEC --site NAME
 * --coordinator HOST:PORT --token FILE`, and that under mpirun. */
#ifndef VIADUCT_RUN_JOIN_H
#define VIADUCT_RUN_JOIN_H

#include "run/run.h"

/* `viaduct run` with --coordinator: whether its options go together; and that run, for a process
 * that mpirun did not start. */
int join_check_run(const struct run_request *q, struct err *err);
int join_run(const struct run_request *q);
/* Whether an agent that ended by itself is started again: not when it ends at once a few times in a
 * row, nor when for ten minutes it has been alone. alone: it found no coordinator. */
/* longest_ms 0: ten minutes */
struct join_patience {
    unsigned quick;
    uint64_t alone_since_ms, longest_ms;
    bool keeps_ranks; /* the agent itself waits that long: see patience_outlasts_pauses() */
};
/* Whether an agent that has ended without a coordinator has used up the patience. */
bool join_has_waited(const struct join_patience *p, uint64_t lived_ms, int64_t silent_s);
bool join_again(struct join_patience *p, uint64_t lived_ms, uint64_t now_ms, bool alone);
/* Whether the run that DIR has joined is complete, and a token for its recovery run is at hand. */
bool join_second_is_next(const char *dir, const char *token_file);
void join_default_dir(const char *site, const char *dir, char *out, size_t size);

#endif
