/* collectives: the ranks of one gang combine their lanes. Transports: "shm", own shared memory on
 * one host; "tcp", shared memory on each host and TLS links between hosts; "mpi", a plugin; and
 * "nccl", between GPUs. Unless `any_order` is set, no library adds floats: every rank sums its own
 * blocks over all lanes, in tree order (lib/base/training/lanes.h).
 *
 * A gang owns a contiguous lane range; rank r of R owns part r of it (coll_rank_lanes). Of the flat
 * arena, rank r owns the blocks with layout_shards(layout, R) == r, a contiguous run. A round is:
 * fill coll_lane_buffer(lane) of the own lanes, or coll_put_lane from where they were computed ->
 * coll_reduce: the sums over the gang's maximal tree nodes, of the own blocks -> (the client
 * contributes them, pulls the new version of its own blocks into coll_weights) -> coll_gather:
 * weights whole everywhere. The bits of a node's sum depend on lanes and values only, never on
 * ranks. A gang dies whole: after ERR_ABORTED only coll_close is left. */
#ifndef VIADUCT_COLLECTIVES_COLLECTIVES_H
#define VIADUCT_COLLECTIVES_COLLECTIVES_H

#include <stdint.h>
#include "lib/base/err.h"
#include "lib/base/training/lanes.h"
#include "lib/base/training/layout.h"
#include "lib/device/device.h"

struct coll;
struct identity;
struct msg_gang;

/* ---- a port: where ranks on other hosts reach this one. Opened before it joins, because its
 * address goes with the join; it accepts from then on. ---- */
struct coll_port;
struct coll_port_config {
    /* "tls:HOST:PORT", port 0: chosen; others must be able to reach it */
    const char *address;
    const struct identity *identity; /* a worker's; kept by the caller */
    const char *job, *site_name;
    const char *run_path; /* for loop_use_rdma */
    struct log *log;      /* gets the transport of each link; NULL, or kept by the caller */
    uint8_t site;
    uint16_t rank;
    uint32_t incarnation;
};
int coll_port_open(const struct coll_port_config *config, struct coll_port **out, struct err *err);
const char *coll_port_address(const struct coll_port *p); /* with the real port */
/* after coll_close of what used it; NULL is none */
void coll_port_close(struct coll_port *p);

/* ---- a GPU: streams, memory and the NCCL communicator, for one gang after another ---- */
struct coll_gpu;
int coll_gpu_timeout(uint64_t *out_ms, struct err *err); /* as the user has set it */
/* device: as for device_open. timeout_ms: of a transfer once all ranks have their data; large
 * models and the start of NCCL get more. */
int coll_gpu_open(const char *device, uint64_t timeout_ms, struct coll_gpu **out, struct err *err);
/* Counts NCCL's failures in the run directory. After repeated ones, coll_gpu_connect refuses. */
void coll_gpu_count_failures(struct coll_gpu *g, const char *run_path, const char *site);
/* Starts NCCL. Every rank of `host`, a gang on a host transport, calls it once; g may be NULL. On
 * entry `why` is ERR_INIT, or this rank's reason against NCCL. On return all ranks have the same
 * `why`: with code 0 they may open the transport "nccl". A single rank loads no library. */
int coll_gpu_connect(struct coll *host, struct coll_gpu *g, struct err *why, struct err *err);
/* After coll_open has failed with nccl. True: all ranks have agreed that they cannot use it, for
 * want of memory for example. They have freed their buffers, and may open a host transport. */
bool coll_gpu_refused(const struct coll_gpu *g);
struct device *coll_gpu_device(const struct coll_gpu *g);
/* Memory and a stream for one other user, until coll_gpu_close. To free them waits for the whole
 * GPU, and only that call knows whether NCCL hangs. After ERR_NO_MEMORY g stays usable. */
int coll_gpu_lend(struct coll_gpu *g, size_t device_bytes, size_t pinned_bytes,
                  struct memory *on_device, void **pinned, struct err *err);
/* After coll_close; NULL is none. It returns within seconds, also if NCCL hangs. */
void coll_gpu_close(struct coll_gpu *g);

struct lane_totals { /* rides with a contribution: sums over samples */
    double loss_sum;
    uint64_t correct, samples;
    uint64_t nonfinite;
    double weight;
    /* hash of the settings that the lane's rank gives for the step; of a node whose ranks differ:
     * LANES_DIFFER */
    uint64_t settings;
};
#define LANES_DIFFER UINT64_MAX

/* What a rank has of a tensor, if several ranks hold the model together: in each dimension, `count`
 * indexes from `first` on. Its elements keep their order. The parts of a rank follow each other in
 * its part arena, aligned as tensors are in the flat arena. Ranks exchange this struct as bytes. */
struct tensor_part {
    uint64_t first[TENSOR_DIMS_MAX], count[TENSOR_DIMS_MAX];
    uint64_t gives;         /* 0: another rank has the same part, and gives its gradient */
    uint64_t elems, offset; /* in the part arena */
};
/* Sets elems and offset of one part per tensor. An alias gets the part of its tensor. ERR_USAGE: a
 * part exceeds its tensor. */
int coll_place_parts(const struct layout *l, struct tensor_part *parts, struct err *err);

struct coll_config {
    /* "shm": one host; "tcp": one host or many; "mpi": the ranks of MPI_COMM_WORLD, by the
     * plugin; "nccl": GPUs on one host or many */
    const char *transport;
    const char *control; /* nccl: one of the other transports, for votes and totals */
    /* nccl: connected. Others: NULL, or the GPU to pin their memory for. Kept by the caller. */
    struct coll_gpu *gpu;
    enum encoding encoding; /* nccl: of parameters in coll_staged_block */
    bool any_order;         /* nccl: NCCL may add, so the bits depend on the ranks */
    uint64_t reserve_bytes; /* nccl: GPU memory that must stay free */
    /* shm, tcp: ranks notice and name a dead rank of their own host, without coll_abort_segment */
    bool watch_ranks;
    /* shm, tcp: name of this host's POSIX segment, by coll_segment_name; made by whoever comes
     * first */
    const char *segment;
    /* tcp: this rank's; one gang after another may use it. Kept by the caller, as is: */
    struct coll_port *port;
    const struct msg_gang *where; /* tcp: host and address of every rank */
    unsigned rank, ranks, lanes;
    /* So many ranks that follow each other hold one model together: they compute the same lanes,
     * and each writes its own part of a lane's buffer, the same in every lane. They are on one host
     * or several, whose buffers stay zero where nobody writes. It divides `ranks`. 0 and 1: each
     * rank has a whole model and lanes of its own. */
    unsigned model_ranks;
    /* With model_ranks: NULL, or this rank's placed parts; kept by the caller. Puts and gets then
     * take whole tensors, laid out as in the part arena. nccl needs them. */
    const struct tensor_part *parts;
    /* may be empty: then rounds carry no lanes, weights still move */
    struct lane_range gang;
    /* Lanes whose gradients a rank fills at the same time, in ascending order, each ended by
     * coll_lane_done: the others need no memory of their own. The same on all ranks; 0: any. */
    unsigned at_once;
    const struct layout *layout; /* kept by the caller */
    /* the first node's sum is made in the own blocks of coll_weights, for a caller that needs what
     * stands there no more: a plain all-reduce is then coll_reduce, coll_gather. That sum lasts
     * until those weights are written */
    bool sums_in_weights;
    uint64_t open_timeout_ms; /* all ranks must have come by then */
    /* of one wait inside a round: a slower peer aborts the gang; 0: none, somebody else ends a gang
     * that hangs */
    uint64_t timeout_ms;
};

int coll_open(const struct coll_config *config, struct coll **out, struct err *err);
void coll_close(struct coll *c); /* the last one out removes the segment */
/* Any thread, any time, also from outside by coll_abort_segment: every wait of every rank returns
 * ERR_ABORTED soon. */
void coll_abort(struct coll *c);
/* aborts and unlinks: for the agent, after a member died */
void coll_abort_segment(const char *segment);
#define COLL_SEGMENT_BYTES 160
void coll_segment_name(char out[COLL_SEGMENT_BYTES], const char *job, const char *site,
                       uint32_t incarnation, unsigned turn, unsigned host);

/* Makes the memory of the own lanes and sums present, which the first round would wait for
 * otherwise. For a thread that waits anyway. */
void coll_touch(struct coll *c);
struct lane_range coll_rank_lanes(const struct coll *c);
/* layout->elems floats; valid until the lane is done, or the round's coll_reduce. Threads may fill
 * different lanes at the same time, and ranks that hold one model together different parts of the
 * same lane. NULL: the lane is done, or `at_once` others are not. Not with nccl. */
float *coll_lane_buffer(struct coll *c, unsigned lane);
/* The gradient is whole (or on its way, by coll_put_lane): nobody writes there any more. */
void coll_lane_done(struct coll *c, unsigned lane);
/* The shared weights: layout->elems floats, 4096-aligned. Written (own blocks only) between
 * coll_reduce and coll_gather. NULL with nccl. */
float *coll_weights(struct coll *c);
/* Writes the weights of an own block, with any transport. `from` needs no alignment. */
int coll_store_block(struct coll *c, uint32_t block, const void *from, struct err *err);

/* Consecutive blocks, and the elements of the arena that cover them. */
struct coll_run {
    uint32_t first_block, block_count;
    uint64_t first_offset, elems;
};
/* Blocks [first, end), without the padding after the last; empty if end <= first. */
struct coll_run coll_blocks(const struct layout *l, uint32_t first, uint32_t end);
static inline struct coll_run coll_whole(const struct layout *l)
{
    return (struct coll_run){0, l->block_count, 0, l->elems};
}
/* A run of whole tensors, with its place in the part arena. parts: NULL changes nothing. */
struct coll_run coll_in_parts(const struct layout *l, const struct tensor_part *parts,
                              struct coll_run run);
/* For a trainer whose tensors lie on a device or elsewhere on the host. Both calls copy part.elems
 * floats in the order of the memory's stream, and copy nothing onto itself. Later calls of that
 * stream may overwrite the source of a put. Any thread may put. The weights are complete when
 * coll_get_weights returns. With nccl each lane puts each block that is not frozen exactly once. */
int coll_put_lane(struct coll *c, unsigned lane, struct coll_run part, struct memory from,
                  struct err *err);
int coll_get_weights(struct coll *c, struct coll_run part, struct memory to, struct err *err);
/* Waits for the copies of all puts. Call it before coll_reduce, and before their streams close. */
int coll_wait_lanes(struct coll *c, struct err *err);
void coll_owned_blocks(const struct coll *c, uint32_t *first, uint32_t *count);

struct coll_sums {  /* of the own blocks, valid until the next coll_reduce */
    unsigned count; /* the gang's maximal nodes, in lane order */
    struct lane_range node[LANE_NODES_MAX];
    /* [i] + (offset - first_offset): element `offset` of the arena. NULL with nccl. */
    const float *sum[LANE_NODES_MAX];
    uint64_t first_offset, elems; /* arena run that covers the own blocks */
    /* of the node over the whole gang, the same on every rank */
    struct lane_totals totals[LANE_NODES_MAX];
};
/* totals: one for each own lane, in lane order; of ranks that hold one model together the first
 * one's count. A barrier of the gang. */
int coll_reduce(struct coll *c, const struct lane_totals *totals, struct coll_sums *out,
                struct err *err);
/* nccl: an own block of sum `node`, encoded as layout_block_encoding says, in pinned memory. Waits
 * for its copy from the GPU. Not for frozen blocks. Valid until the next put or coll_reduce. */
int coll_staged_block(struct coll *c, unsigned node, uint32_t block, const void **out,
                      struct err *err);
/* nccl, for an optimizer on the GPU, between coll_reduce and coll_gather. Both memories begin at
 * the first own block and have the arena's padding. Access them after the calls on their stream.
 * The sum is valid until the next put. From this call on, coll_staged_block is not available. */
struct memory coll_device_sum(struct coll *c, unsigned node);
/* The caller writes all own blocks that are not frozen, and finishes that before coll_gather. */
int coll_device_weights(struct coll *c, struct memory *out, struct err *err);
/* After the own blocks of coll_weights were written: a barrier, then all of it may be read by
 * everyone until the next coll_reduce. */
int coll_gather(struct coll *c, struct err *err);
/* Every rank gives 8 bytes and gets everyone's, by rank: agreement on versions. A barrier. */
int coll_exchange(struct coll *c, uint64_t mine, uint64_t *all, struct err *err);

/* All ranks call it together. ERR_JOB on all of them: the parts that some model gives do not cover
 * a tensor exactly once. It checks nothing unless all ranks have parts. */
int coll_check_parts(struct coll *c, struct err *err);

/* tcp: bytes sent to another rank since the gang was opened: what had to cross (payload), and with
 * TLS and headers (wire; what is queued counts later). */
struct coll_traffic {
    uint64_t payload, wire;
};
void coll_traffic(const struct coll *c, unsigned to_rank, struct coll_traffic *out);
/* tcp: the payload that one round (reduce and gather) sends from one host to another: the least
 * that gives these bits. */
uint64_t coll_round_bytes(const struct coll_config *c, unsigned from_host, unsigned to_host);

/* Whether the plugin of a transport is there and of this build: 0, ERR_NOT_FOUND, or ERR_CONFLICT
 * naming both builds. */
int coll_plugin_check(const char *transport, struct err *err);

#endif
