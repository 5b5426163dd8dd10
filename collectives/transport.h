/* The inside of collectives: what all transports share, and the table that each of them is. A
 * plugin gives the same table. */
#ifndef VIADUCT_COLLECTIVES_TRANSPORT_H
#define VIADUCT_COLLECTIVES_TRANSPORT_H

#include "lib/base/files/fs.h"
#include "collectives/arenas.h"
#include "collectives/collectives.h"

struct coll_ops;

struct coll {
    const struct coll_ops *ops;
    struct coll_config cfg;
    char segment[256];
    /* lanes that this rank computes; those whose totals it gives, and those whose buffers are its
     * own: the same, or none */
    struct lane_range mine, given, kept;
    uint32_t first_block, block_count;
    uint64_t first_offset, owned_elems;
    unsigned node_count;
    struct lane_range node[LANE_NODES_MAX];
    /* owned_elems floats each; [0] lies in the weights when sums are made there */
    float *sum[LANE_NODES_MAX];
    float *own_sums; /* memory of those that do not */
    size_t own_sums_bytes;
    struct lane_totals totals[LANES_MAX]; /* by lane, of the whole gang: filled by ops->reduce */
    /* of the own lanes' gradients; ops->open sets its memory and stride */
    struct arenas arenas;
    float *weights;  /* set by ops->open */
    bool one_thread; /* set by ops->open: only the opening thread may call the transport */
    bool pinned_weights, pinned_arenas;
    void *state; /* of the transport */
};

/* The calls of collectives.h that touch gradients and weights, if those lie on a device. */
struct coll_device_ops {
    int (*put)(struct coll *c, unsigned lane, struct coll_run part, struct memory from,
               struct err *err);
    void (*lane_done)(struct coll *c, unsigned lane);
    int (*wait_lanes)(struct coll *c, struct err *err);
    int (*store)(struct coll *c, uint32_t block, const void *from, struct err *err);
    int (*get)(struct coll *c, struct coll_run part, struct memory to, struct err *err);
};

struct coll_ops {
    const char *name;
    /* everything above it is set; ops->close follows in any case */
    int (*open)(struct coll *c, struct err *err);
    void (*close)(struct coll *c);
    /* Any thread. why: NULL, or a reason that begins with the rank at fault; the first one stays */
    void (*abort)(struct coll *c, const char *why);
    /* fills c->sum and c->totals */
    int (*reduce)(struct coll *c, const struct lane_totals *totals, struct err *err);
    int (*gather)(struct coll *c, struct err *err);
    int (*exchange)(struct coll *c, uint64_t mine, uint64_t *all, struct err *err);
    /* NULL: nothing is counted */
    void (*traffic)(const struct coll *c, unsigned to_rank, struct coll_traffic *out);
    /* Host transports, any thread, no wait: ERR_ABORTED if the gang is over or a rank is gone. */
    int (*watch)(struct coll *c, struct err *err);
    const struct coll_device_ops *device; /* NULL: a host transport */
};
extern const struct coll_ops coll_shm, coll_tcp, coll_nccl;

/* Ends the gang because of this rank's error, which the others then report. Returns its code. */
int coll_fail(struct coll *c, const struct err *why);
/* pthread_create for a thread that takes no signals: those belong to the trainer. */
int coll_thread(pthread_t *out, void *(*run)(void *), void *arg);

/* ERR_NOT_FOUND when there is no such plugin, ERR_CONFLICT naming both builds when it belongs to
 * another program. */
int coll_plugin_open(const char *transport, const struct coll_ops **out, struct err *err);

/* timeout_ms 0: never */
static inline uint64_t coll_deadline(uint64_t timeout_ms)
{
    return timeout_ms ? clock_now_ms() + timeout_ms : UINT64_MAX;
}

static inline size_t coll_flat_bytes(const struct coll_config *c)
{
    return (c->layout->elems * sizeof(float) + 4095) / 4096 * 4096;
}
static inline unsigned coll_gang_lanes(const struct coll_config *c)
{
    return c->gang.hi - c->gang.lo;
}
static inline unsigned coll_model_ranks(const struct coll_config *c)
{
    return c->model_ranks ? c->model_ranks : 1;
}
/* Lanes that a rank computes; those whose totals are its to give; and those whose buffers it has.
 * Of ranks that hold one model together the first gives the totals, and the first on each host has
 * the buffers there. */
struct lane_range coll_lanes_of(const struct coll_config *c, unsigned rank);
struct lane_range coll_given_by(const struct coll_config *c, unsigned rank);
struct lane_range coll_kept_by(const struct coll_config *c, unsigned rank);

/* Gradient buffers that a rank has. Ranks that hold one model together share one for each lane and
 * host. */
static inline unsigned coll_at_once(const struct coll_config *c)
{
    return coll_model_ranks(c) > 1 ? 0 : c->at_once;
}
static inline unsigned coll_arenas_of(const struct coll_config *c, unsigned rank)
{
    return lane_buffers(c->lanes, coll_kept_by(c, rank), coll_at_once(c));
}
/* Whether the buffers of rank r lie before those that this rank writes to. */
static inline bool coll_is_before(const struct coll_config *c, unsigned r)
{
    return r < c->rank - c->rank % coll_model_ranks(c);
}

/* The blocks that each rank owns. */
int coll_runs(const struct coll_config *c, struct coll_run *out /* one a rank */, struct err *err);

/* Terms of a sum: lane-tree nodes in lane order, and where they lie. */
struct terms {
    unsigned count;
    struct lane_range node[LANES_MAX];
    const float *at[LANES_MAX];
};
/* Adds arenas [0, count) at `memory` that hold something; node[i].lo == node[i].hi: arena i holds
 * nothing. */
void terms_add(struct terms *t, const struct lane_range *node, unsigned count, const float *memory,
               uint64_t stride);
/* Sums of `total` over n elements from `offset` on, out of the terms that lie inside it. */
void terms_sum(const struct terms *t, unsigned lanes, struct lane_range total, uint64_t offset,
               float *out, uint64_t n);
/* Of each element one of both has the value, and the other has zero: all bits of it are 0. */
void terms_join(float *whole, const float *part, uint64_t n);

/* lane_sum_f32 piece by piece, so that partial sums stay in the nearest cache. */
void coll_sum(unsigned lanes, struct lane_range total, const struct lane_range *nodes,
              const float *const *parts, unsigned count, float *dst, uint64_t n);

#endif
