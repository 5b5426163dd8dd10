/* The inside of the transport "nccl". nccl.c has the trainer's calls, nccl_open.c lays out the
 * memory, and nccl_sums.c is the thread that sums while the trainer computes. A split model has
 * no such thread: nccl_split.c makes its transfers.
 *
 * The arena is cut into at most 64 buckets of whole blocks, so a set of buckets is one word of
 * coll_exchange. A bucket of a node is complete on a rank when all of the rank's lanes in that node
 * have put its blocks. */
#ifndef VIADUCT_COLLECTIVES_NCCL_H
#define VIADUCT_COLLECTIVES_NCCL_H

#include "collectives/gpu.h"
#include "collectives/split.h"

#define BUCKETS 64
/* Per run of buckets a rank receives at most one term per lane. It sends each of its own terms once
 * per run, and once more for each border between owners. */
#define MOVES_MAX (BUCKETS / 2 * LANES_MAX + (BUCKETS / 2 + LANES_MAX) * LANE_NODES_MAX)
/* A copy this long reaches the full rate of PCIe, and the network need not wait long for it. */
#define COPY_BYTES (8u << 20)

/* One maximal tree node of the gang. Each has arenas of its own: the thread reads those of one node
 * while the trainer fills those of the next. */
struct node_sum {
    struct lane_range lanes;
    struct arenas arenas; /* on the device, for this rank's lanes inside `lanes` */
    /* The terms are the maximal nodes of all ranks, in lane order. None if NCCL adds. */
    unsigned terms;
    struct lane_range term[LANES_MAX];
    uint8_t term_rank[LANES_MAX];  /* of a split model, its first rank */
    float *received[LANES_MAX];    /* on the device: the own blocks of other ranks' terms */
    float *sum;                    /* on the device: the own blocks; in a term, unless split */
    uint8_t *encoded;              /* on the device, with a codec */
    uint8_t *staged;               /* pinned: the own blocks of the sum */
    struct handle copied[BUCKETS]; /* into `staged` */
    /* Under the lock. */
    uint32_t missing[BUCKETS]; /* puts of blocks that are not frozen */
    unsigned completed;
    struct {
        uint64_t buckets;
        struct handle puts;
    } complete[BUCKETS]; /* in the order of STREAM_LANES */
};

struct split {
    struct tensor_part *parts; /* of all positions */
    struct split_plan plan;
    struct kernel_piece *device_piece;
    /* On the device, by term. All nodes use them in turn, and the weights use the first. */
    float *packed[LANES_MAX];
    struct comm_move *move; /* instead of nccl.move */
};

struct nccl { /* the state of struct coll */
    struct coll *c;
    struct coll_gpu *gpu;
    /* The same ranks on a host transport, with a model of one element. It carries votes and totals,
     * and knows who is alive. It belongs to the thread while `summing`. */
    struct coll *control;
    struct layout control_layout;
    struct coll_run run[LANES_MAX];
    uint8_t *bucket_of;                 /* by block */
    uint32_t bucket_first[BUCKETS + 1]; /* block */
    uint32_t moving[BUCKETS];           /* blocks that are not frozen */
    uint64_t moving_buckets;
    /* By own block, plus one for the end: its place in a sum and in `staged`. */
    struct kernel_block *block, *device_block;
    struct node_sum node[LANE_NODES_MAX];
    struct comm_move move[MOVES_MAX];
    unsigned moves;
    bool sums_stay; /* on the device; set between rounds */
    struct split split;

    uint64_t arena_elems;                /* of `weights`, and of a lane's arena */
    float *weights, *owned;              /* on the device; `owned` begins at the first own block */
    float *own_weights;                  /* pinned */
    uint32_t pending_first, pending_end; /* stored blocks whose copy has not begun */
    uint64_t stored_buckets;             /* since the last gather */
    bool stored_frozen; /* a frozen block, since the last gather of a split model */
    bool *in_flight;    /* by own block: a copy may still read own_weights */

    pthread_t thread;
    bool started;
    pthread_mutex_t lock; /* of the rest */
    pthread_cond_t wake;
    bool in_round, summing, closing;
    struct handle added; /* the last sum that freed arenas */
    struct err failure;
};

int nccl_open(struct coll *c, struct err *err);
void nccl_close(struct coll *c);
arenas_add_fn nccl_add_lanes;
void *nccl_sum_rounds(void *nccl);
/* Sums and stages complete buckets. All ranks call it right after an exchange of `control`. */
int nccl_sum_batch(struct nccl *n, struct node_sum *s, uint64_t batch, struct err *err);
/* The arenas of a node whose lanes have all begun. */
void nccl_own_terms(struct nccl *n, const struct node_sum *s, struct terms *out);
/* Adds this rank's arenas of term t, in the elements of `run`. *arena holds the result. */
int nccl_add_own(struct nccl *n, const struct node_sum *s, const struct terms *own, unsigned t,
                 struct coll_run run, float **arena, struct err *err);
/* Encodes own blocks of s->sum after the calls on STREAM_WORK, and copies them to pinned memory. */
int nccl_stage(struct nccl *n, struct node_sum *s, struct coll_run part, struct err *err);
int nccl_drain(struct stream *s, struct err *err);
/* Waits without a deadline, because the trainer's own work precedes h. */
int nccl_wait_for_trainer(struct nccl *n, struct handle h, struct err *err);
/* Removes the first run of consecutive buckets from a set that is not empty. */
struct coll_run nccl_take_run(const struct nccl *n, uint64_t *buckets);
struct coll_run nccl_owned_by(const struct nccl *n, struct coll_run run, unsigned rank);

/* ---- nccl_split.c; all ranks call the first, third and fourth together ---- */
int nccl_plan_split(struct nccl *n, struct err *err); /* before memory is laid out */
void nccl_free_split(struct nccl *n);
int nccl_sum_split(struct nccl *n, struct err *err); /* after the last put */
int nccl_gather_split(struct nccl *n, struct err *err);

#endif
