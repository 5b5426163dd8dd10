/* How much of Viaduct's GPU code this worker uses. device.h includes this header.
 *
 * A worker that crashes or hangs cannot report it. So each start counts as a failure in a file of
 * the run directory before it touches its GPU, and takes that back after a few steps. The third
 * start in a row uses less, and the fourth, the last before a run gives up, nothing.
 *
 * A process is one worker, so it has one such state. Any thread may call. Before gpu_trust_begin,
 * the other calls do nothing.
 *
 * Only repeated crashes select a simpler path, because the CPU is too slow to be chosen after one
 * bad start. */
#ifndef VIADUCT_DEVICE_TRUST_H
#define VIADUCT_DEVICE_TRUST_H

#include <stdint.h>
#include "lib/base/err.h"

enum gpu_trust {
    TRUST_ALL,
    TRUST_COPIES, /* sums, codec and optimizer in host memory; no NCCL, no CUDA graphs */
    TRUST_NOTHING /* a script makes its own copies, and a built-in model trains on the CPU */
};

/* ---- the rules, without I/O ---- */
#define TRUST_CAUSE_BYTES 300
struct trust_record {
    unsigned failures;
    bool proved;        /* the last start took its failure back, but has not ended gracefully */
    int64_t first_step; /* of the last start; -1: none, or it ended gracefully */
    char cause[TRUST_CAUSE_BYTES]; /* of the last failure, if the worker could tell */
};
struct trust {
    struct trust_record record; /* what the next start reads if this one ends now */
    struct trust_record found;
    enum gpu_trust level;
    unsigned failures_before, steps;
    uint64_t first_step_ms;
    bool repeats; /* it began at the same step as the last start, whose steps were thus lost */
};
void trust_begin(struct trust *t, const struct trust_record *found);
/* Counts a step, at its beginning. True: the record has changed. */
bool trust_step(struct trust *t, uint64_t step, uint64_t now_ms);
void trust_end(struct trust *t);

/* ---- this process ---- */
/* Counts this start, once. Below TRUST_ALL, `why` gets the reason and the way back. run_path: NULL
 * outside a run, where nothing is counted. */
enum gpu_trust gpu_trust_begin(const char *run_path, const char *site, int64_t rank,
                               struct err *why);
void gpu_trust_step(uint64_t step);
/* Records that this start fails. The next one uses at most `level`, and can name the cause. */
void gpu_trust_blame(enum gpu_trust level, const char *cause);
/* Records that the worker ends gracefully, or for a reason that is not the GPU's. */
void gpu_trust_end(void);
/* Returns the cause of the last start's failure, or "". */
const char *gpu_trust_last_cause(void);

/* Keeps a step down that was decided before the worker joined, until it can tell the user. The last
 * one counts. gpu_fallback returns NULL if there was none. */
void gpu_fall_back(const char *format, ...) __attribute__((format(printf, 1, 2)));
const char *gpu_fallback(void);

/* ---- its agent ---- */
/* Whether the worker that has just ended may do better with less GPU code. crashed: it could not
 * report anything. The agent then adds GPU_SUSPECTED to the cause, and the coordinator allows all
 * starts although they end alike. */
bool gpu_trust_suspects(const char *run_path, const char *site, int64_t rank, bool crashed);
#define GPU_SUSPECTED " (soon after it began to use its GPU)"

#endif
