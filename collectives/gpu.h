/* A rank's GPU and its NCCL communicator. Both outlive a change of lanes. */
#ifndef VIADUCT_COLLECTIVES_GPU_H
#define VIADUCT_COLLECTIVES_GPU_H

#include <pthread.h>
#include <stdatomic.h>

#include "lib/base/breaker.h"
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
    POOL_CELLS, /* of checksums */
    POOL_HOST_CELLS,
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
    struct comm *comm;    /* NULL with one rank */
    unsigned rank, ranks; /* of `comm` */
    unsigned cells;       /* that the last checksum has used */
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
#define WRONG_DATA "NCCL delivered other data than the GPUs had sent"
/* Adds the remedy to `err`, ends the gang, and keeps the next one from NCCL. */
int gpu_wrong_data(struct coll_gpu *g, struct coll *control, struct err *err);
/* Ends the communicator, and frees NCCL's memory and that of the sums. `why` is the reason.
 * ERR_ABORTED: NCCL hangs, so the process must end. The next one does not use NCCL. */
int gpu_leave_nccl(struct coll_gpu *g, const struct err *why, struct err *err);

/* ---- the start; all ranks call these together, with `why` as in coll_gpu_connect ---- */
#define CHECK_LINKS \
    "try NCCL_P2P_DISABLE=1, and if that helps, turn off PCIe ACS or the IOMMU on this machine"
void gpu_count_failure(const struct coll_gpu *g);
int gpu_move_together(struct coll *host, struct coll_gpu *g, const struct comm_move *move,
                      unsigned count, struct err *why, struct err *err);
int gpu_try_links(struct coll *host, struct coll_gpu *g, struct err *why, struct err *err);

/* ---- gpu_checks.c ---- */
int gpu_checks_open(struct coll_gpu *g, struct err *err);
/* These two go to STREAM_WORK, before and after moves. After *out, gpu_check_word is valid. */
int gpu_check_before(struct coll_gpu *g, const struct comm_move *move, unsigned count,
                     struct err *err);
int gpu_check_after(struct coll_gpu *g, const struct comm_move *move, unsigned count,
                    struct handle *out, struct err *err);
uint64_t gpu_check_word(const struct coll_gpu *g, const struct comm_move *move,
                        unsigned count); /* never 0 */
/* word: of each rank. The result is the same on all ranks. */
bool gpu_checks_agree(const uint64_t *word, unsigned ranks, const struct comm_move *move,
                      unsigned count);
/* All ranks call it. Those that hold the same part of a model must have the same bits. */
int gpu_compare_weights(struct coll_gpu *g, struct coll *control, float *weights, uint64_t elems,
                        unsigned model_ranks, struct err *err);

#endif
