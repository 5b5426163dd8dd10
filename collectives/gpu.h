/* A rank's GPU and its NCCL communicator. Both outlive a change of lanes. */
#ifndef VIADUCT_COLLECTIVES_GPU_H
#define VIADUCT_COLLECTIVES_GPU_H

#include <pthread.h>
#include <stdatomic.h>

#include "base/breaker.h"
#include "collectives/transport.h"

struct gpu_pool {
    void *memory;
    size_t size_bytes;
    bool pinned; /* else device memory */
};
enum {
    POOL_WEIGHTS,
    POOL_SUMS,
    POOL_HOST_WEIGHTS,
    POOL_HOST_SUMS,
    POOL_LENT,
    POOL_HOST_LENT,
    POOLS
};

enum {
    STREAM_LANES, /* follows all puts, and adds finished lanes to free their arenas */
    STREAM_WORK,  /* NCCL, sums over ranks, encoding */
    STREAM_TO_HOST,
    STREAM_FROM_HOST,
    STREAM_LENT,
    STREAMS
};

struct coll_gpu {
    struct device *device;
    struct stream *stream[STREAMS];
    struct gpu_pool pool[POOLS];
    uint64_t timeout_ms;
    uint64_t transfer_bytes; /* by the model's size, so that all ranks have the same deadline */
    const struct comm_ops *ops;
    struct comm *comm; /* NULL with one rank */
    unsigned ranks;    /* of `comm` */
    bool refused;
    bool aborting; /* a thread of its own has `comm` */
    pthread_t aborter;
    atomic_bool aborted;
    char failures_path[BREAKER_PATH_BYTES]; /* "": failures are not counted */
    unsigned failures_before;
    uint64_t first_transfer_ms; /* 0: none yet */
};

/* Makes the pool at least this large. Its content is lost if it grows. */
int gpu_reserve(struct coll_gpu *g, unsigned pool, size_t size_bytes, struct err *err);
void gpu_release(struct coll_gpu *g, unsigned pool);
/* Exchanges values, unless a rank has a reason against NCCL in `why`. All ranks then get the first
 * such reason, as ERR_CONFLICT. */
int gpu_vote(struct coll *host, uint64_t value, uint64_t *all, struct err *why, struct err *err);
/* Runs the moves on STREAM_WORK, and returns when all ranks have finished theirs. All ranks call it
 * right after a barrier of `control`, so the deadline counts no computing. An error ends the gang
 * and names the rank that caused it. Either all moves are sends and receives, or none is. */
int gpu_transfer(struct coll_gpu *g, struct coll *control, const struct comm_move *move,
                 unsigned count, struct err *err);

#endif
