/* Weights with their own optimizer on the trainee's device, for steps without a parameter server.
 * From one gradient, all devices compute the same bits as a parameter server. */
#ifndef VIADUCT_WORKER_LEARNER_H
#define VIADUCT_WORKER_LEARNER_H

#include "worker/worker.h"

/* Each array has the size of the layout and directly follows the one before. Moments that the
 * optimizer lacks are NULL. */
struct learner_state {
    float *weights, *moment[LOCAL_MOMENTS_MAX];
};

struct learner {
    struct learner_state device, host; /* the same arrays if the device is the CPU */
    float *gradient;                   /* on the device: the sum over the samples of a step */
    /* The rest is private. */
    const struct trainee *t;
    struct stream *stream;
    double clip;
    size_t state_bytes;
    struct kernel_block *blocks; /* two tables: without and with pruning masks */
    double *squares, *host_squares;
    uint32_t *nonfinite;
};

/* All arrays start as zeros, and all calls run in the order of the stream. clip: the largest norm
 * of the mean gradient, or 0. Close the stream first, and the learner also after an error. */
int learner_open(struct learner *l, const struct trainee *t, double clip, struct stream *s,
                 struct err *err);
void learner_close(struct learner *l);
/* Copy the state from `host` to `device`, and back. Both wait for the copy. */
int learner_upload(const struct learner *l, struct err *err);
int learner_download(const struct learner *l, struct err *err);
/* Submits one step; steps count from 0. masked: prunable weights that are zero stay zero. */
int learner_step(const struct learner *l, uint64_t step, uint64_t samples, float lr, bool masked,
                 struct err *err);

#endif
