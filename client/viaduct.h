/* viaduct.h: what a training process calls. The only way from a trainer to coordinator, parameter
 * server, ledger and checkpoints; the built-in worker and the Python package use nothing else, and
 * any C program can do the same (tests/e2e/own_trainer.c). Plain C, no other header of the project
 * needed.
 *
 * viaduct_join -> { viaduct_next -> fill the gradients of the own lanes -> viaduct_contribute } ...
 * until viaduct_next says finished -> viaduct_leave
 *
 * A process is one rank of a site's gang. All calls of one handle come from one thread, except
 * viaduct_gradient, viaduct_put_gradient, viaduct_put_tensors, viaduct_lane_done, viaduct_sample,
 * viaduct_lane and viaduct_value, which any thread may call between viaduct_next and
 * viaduct_contribute.
 *
 * Functions return 0 or a negative code and put a message into viaduct_error: -2 wrong arguments,
 * -3 or -12 the job failed (-12: not finite), -7 try again, -10 no memory, -11 the gang is over:
 * leave and exit with 75; of any other the text says what it is. No call ends or aborts the
 * process: one that comes at the wrong moment, or with NULL for the handle, is a wrong argument.
 *
 * This is version 1. Later ones add functions, and fields at the end of viaduct_config, whose size
 * the caller states; a program that was compiled against this header runs with every later
 * libviaduct.so.1. Reserved fields are zero. */
#ifndef VIADUCT_CLIENT_VIADUCT_H
#define VIADUCT_CLIENT_VIADUCT_H

#include <stdbool.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

#define VIADUCT_API __attribute__((visibility("default")))
#define VIADUCT_API_VERSION 1

/* of the library that runs, which may be newer than this header */
VIADUCT_API uint32_t viaduct_api_version(void);

struct viaduct;

struct viaduct_error {
    int code;
    char text[768];
};

/* ---- tensors ---- */
enum viaduct_type {
    VIADUCT_FP32,
    VIADUCT_FP16,
    VIADUCT_BF16,
    VIADUCT_FP64,
    VIADUCT_INT64,
    VIADUCT_INT32,
    VIADUCT_INT16,
    VIADUCT_INT8,
    VIADUCT_UINT8,
    VIADUCT_BOOL
};

enum viaduct_flag {
    /* No gradient, a running statistic: lanes contribute count * statistic, and the value goes a
     * tenth of the way to the mean. */
    VIADUCT_STATE = 1,
    /* With STATE: lanes contribute count * (new value - the step's value). The value grows by the
     * sum over all lanes divided by the step's samples, exactly: a sum of zero leaves the bits. */
    VIADUCT_DELTA = 2,
    /* A parameter that no optimizer touches: no step and no decay. What lanes contribute for it is
     * zero. */
    VIADUCT_FROZEN = 4,
    /* With DELTA: where the spec compresses gradients, so are the changes of this state. */
    VIADUCT_ROUNDED = 8
};

/* Every rank of the job declares the same tensors in the same order: at most 100,000, with 70
 * billion elements. */
struct viaduct_tensor {
    const char *name;   /* 1 to 255 bytes, unique */
    uint32_t dim_count; /* 0: a scalar, one element */
    uint64_t dims[8];
    uint32_t flags; /* enum viaduct_flag */
    /* enum viaduct_type of the trainer's own tensor; what exports and conversions write. The flat
     * arena is fp32 always. */
    uint32_t type;
    uint32_t group; /* of the optimizer's settings, below group_count */
    /* 0, or 1 + index of an earlier tensor of the same shape whose elements this name shares (tied
     * weights). It takes no room in the arena, and its offset is that tensor's. */
    uint32_t alias;
    uint64_t reserved[4];
};

/* What a rank has of a tensor, if several ranks hold the model together: in each dimension, `count`
 * indexes from `first` on. A count may be 0. The parts that the ranks of a model give must be
 * disjoint and cover the tensor, or the job fails. NCCL needs all models of a site split alike. */
struct viaduct_part {
    uint64_t first[8], count[8];
    bool gives; /* this rank's gradient counts; of ranks with the same part, only one gives */
    uint64_t reserved[2];
};

/* ---- joining ---- */
/* Who updates the weights. OF_SPEC: what the spec's train.optimizer says. The others: the trainer's
 * own, with the mathematics of PyTorch's optimizer of that name; it gives the settings of every
 * step by viaduct_set_optimizer. */
enum viaduct_optimizer { VIADUCT_OPTIMIZER_OF_SPEC, VIADUCT_SGD, VIADUCT_ADAM, VIADUCT_ADAMW };

struct viaduct_config {
    uint64_t size; /* sizeof(struct viaduct_config) */
    /* Who: NULL and -1 take what the agent put into the environment (VIADUCT_RUN, VIADUCT_SITE,
     * VIADUCT_RANK, VIADUCT_INCARNATION). At a site of several hosts VIADUCT_HOST_INDEX and
     * VIADUCT_HOST_ADDRESS say which this is, and where the others reach it. */
    const char *run_dir, *site;
    int64_t rank, incarnation;
    /* of in-site sums: NULL as the ranks' hosts ask for, or "mpi" inside an MPI world */
    const char *transport;
    const struct viaduct_tensor *tensor;
    uint32_t tensor_count;
    uint64_t samples_per_pass;
    const char *data_sha256; /* NULL: not said */
    /* put into manifests, up to 1 MB; NULL: none */
    const char *model_json;
    /* Initial value of all tensors at their offsets in the flat arena, which comes zeroed; a pure
     * function of the job's seed. Must be given. */
    void (*init)(void *arg, uint64_t seed, float *arena);
    void *arg;
    /* what this rank computes with, where gradients depend on it ("avx2"); ranks that differ are
     * reported. NULL: not said */
    const char *kernels;
    uint32_t optimizer;   /* enum viaduct_optimizer */
    uint32_t group_count; /* with an optimizer of one's own: 1 to 1024; else 0 */
    bool nesterov;        /* SGD */
    /* With an optimizer of one's own: a step whose summed gradient is not finite changes nothing
     * (for a loss scaler), instead of ending the job. */
    bool skip_nonfinite;
    bool momentum; /* SGD keeps a slot for it */
    bool drafts;   /* has no effect */
    /* The spec's `parallel`: so many ranks that follow each other hold one model together. They get
     * the same lanes, and each writes its own part of the tensors into a lane's gradient, the same
     * part in every lane; the totals of the first of them count. 0 and 1: each rank has the whole
     * model. */
    uint32_t model_ranks;
    /* How many lanes this trainer fills at the same time, when it takes them in ascending order and
     * ends each with viaduct_lane_done. The others need no memory of their own: 64 lanes one after
     * the other take 7 gradients instead of 64. The same on all ranks of a site; 0: any lanes in
     * any order. */
    uint32_t lanes_at_once;
    /* Local steps (DiLoCo, arXiv:2311.08105). 0 and 1: none, and each step of the run is exchanged.
     * N: each lane makes up to N steps by itself, and contributes what changed; viaduct_step says
     * how many. Needs an `optimizer` of one's own, which the servers apply to the mean change. */
    uint32_t every;
    /* "cuda:N": gradients are summed and encoded on this GPU, by NCCL if the site has several
     * ranks. Then viaduct_step.weights and viaduct_gradient() are NULL: fetch the weights, and put
     * each tensor's gradient exactly once per lane. Frozen tensors may be left out. With
     * model_ranks it needs `part`. NULL, "" and "cpu": sums are made in host memory. */
    const char *device;
    /* With model_ranks: one part per tensor; that of an alias is not read. Fetches and puts then
     * use this rank's part arena, which has each part as a dense tensor at viaduct_part_offset.
     * NULL: the rank writes into viaduct_gradient() and cannot put.
     * With `device`, put also the parts that are empty or not given. The sums begin only in
     * viaduct_contribute. The program may use NCCL itself, but must have finished by then. */
    const struct viaduct_part *part;
    /* With `device`: GPU memory that the program will allocate in its first step. If the sums do
     * not fit beside it, the site makes them in host memory. */
    uint64_t device_reserve_bytes;
};

/* Tests a value of viaduct_config.device before viaduct_join. The error gives the reason: no
 * driver, no CUDA plugin, an old driver or GPU. The program can then sum in host memory. */
VIADUCT_API int viaduct_check_device(const char *device, struct viaduct_error *error);

/* Blocks until the coordinator has accepted this rank and told the plan. What `config` points to
 * may go afterwards, except `arg`. From here on INT, TERM and HUP do not end the process, unless it
 * has handlers of its own: it may hold what a stop has to save, and viaduct_next() says when the
 * run is over. What the process starts gets the default actions. */
VIADUCT_API int viaduct_join(const struct viaduct_config *config, struct viaduct **out,
                             struct viaduct_error *error);
/* Orderly end; frees. After an error too. */
VIADUCT_API void viaduct_leave(struct viaduct *v);

/* of the flat arena, padding included */
VIADUCT_API uint64_t viaduct_elements(const struct viaduct *v);
/* first element of a tensor in the flat arena; UINT64_MAX: there is no such tensor */
VIADUCT_API uint64_t viaduct_offset(const struct viaduct *v, uint32_t tensor);
/* Call it only inside viaduct_config.init. This rank uses only elements [*first, *first + *count)
 * of the arena. Other elements may stay untouched, and then take no memory. */
VIADUCT_API void viaduct_init_range(const struct viaduct *v, uint64_t *first, uint64_t *count);
/* As viaduct_elements and viaduct_offset, for the part arena. Without viaduct_config.part, that
 * is the flat arena. */
VIADUCT_API uint64_t viaduct_part_elements(const struct viaduct *v);
VIADUCT_API uint64_t viaduct_part_offset(const struct viaduct *v, uint32_t tensor);
/* of the job */
VIADUCT_API uint32_t viaduct_lanes(const struct viaduct *v);
VIADUCT_API uint32_t viaduct_batch(const struct viaduct *v);
VIADUCT_API uint64_t viaduct_seed(const struct viaduct *v);

/* ---- a step ---- */
struct viaduct_step {
    bool finished;        /* no step is left: leave */
    uint64_t step, steps; /* step: from 0 */
    uint32_t pass;        /* from 0 */
    /* ledger: this step takes samples [first, first + count) of the pass */
    uint64_t first;
    uint32_t count;
    uint32_t lane_lo, lane_hi; /* this rank's lanes; may be none */
    const float *weights;      /* flat arena, valid until viaduct_contribute returns */
    bool skipped;              /* the step before changed nothing: see skip_nonfinite */
    /* of the mean gradient over all tensors, in the step before; -1: not known */
    double norm;
    /* 1; or, with viaduct_config.every, the steps that each lane makes before it contributes:
     * `step` is the first, and `first` and `count` are the samples of all. With
     * sync.between.span_epochs, these may continue into later passes: use viaduct_lane_ahead and
     * viaduct_order. */
    uint64_t local_steps;
    uint64_t reserved[3];
};
/* Waits until the version that this step needs is published and whole in this process; gathers it
 * over the gang. Blocks without spinning. */
VIADUCT_API int viaduct_next(struct viaduct *v, struct viaduct_step *out,
                             struct viaduct_error *error);
/* Samples of a lane in the present step (the first one of several local steps): positions [first,
 * first + count) of the pass (count 0: the job has no such lane); the same for any step; and which
 * sample of the data set stands at a position. */
VIADUCT_API void viaduct_lane(const struct viaduct *v, uint32_t lane, uint64_t *first,
                              uint32_t *count);
VIADUCT_API void viaduct_lane_ahead(const struct viaduct *v, uint64_t step, uint32_t lane,
                                    uint32_t *pass, uint64_t *first, uint32_t *count);
/* How many local steps follow each other from `step` on, with which a step of viaduct_next begins:
 * for trainers that read data ahead. */
VIADUCT_API uint64_t viaduct_steps_ahead(const struct viaduct *v, uint64_t step);
VIADUCT_API uint64_t viaduct_sample(const struct viaduct *v, uint64_t position);
/* The same without a run, for any pass: pure. */
VIADUCT_API uint64_t viaduct_order(uint64_t seed, uint64_t samples_per_pass, uint32_t pass,
                                   uint64_t position);
/* Where the lane's gradient goes: viaduct_elements floats; parameters: SUM over the lane's samples;
 * states: see enum viaduct_flag. NULL: not a lane of this rank in this step. */
VIADUCT_API float *viaduct_gradient(struct viaduct *v, uint32_t lane);
/* A lane has made one of its local steps, with this learning rate: for reports, and so that a rank
 * that computes for minutes is known to get on. Any thread. */
VIADUCT_API void viaduct_local_step(struct viaduct *v, float lr);
/* The lane's gradient is whole: its memory may serve another lane from now on. Any thread. */
VIADUCT_API void viaduct_lane_done(struct viaduct *v, uint32_t lane);

/* A trainer whose memory is a GPU's or lies elsewhere on the host hands over instead of filling and
 * reading in place. Both move viaduct_part_elements floats; nothing is copied onto itself. */
struct viaduct_memory {
    void *pointer;
    /* 0: the host's memory; 1: a GPU's; 2: the device of Viaduct's own tests */
    int space;
    void *stream; /* with space 1: a cudaStream_t; NULL: the default stream */
};
/* The step's weights, whole when it returns. */
VIADUCT_API int viaduct_fetch_weights(struct viaduct *v, struct viaduct_memory to,
                                      struct viaduct_error *error);
/* Any thread. Submits the copy; later calls of the same stream may overwrite the memory.
 * viaduct_contribute waits for it; without viaduct_config.device, at most a minute. */
VIADUCT_API int viaduct_put_gradient(struct viaduct *v, uint32_t lane, struct viaduct_memory from,
                                     struct viaduct_error *error);
/* The same two for tensors [first, first + count), of which the first is no alias. The pointer is
 * that of its first fp32 element, and the others follow as in the part arena. Any thread may put,
 * in any order. With viaduct_config.device, tensors that all lanes have put are summed, encoded and
 * copied to the host while the backward pass continues. */
VIADUCT_API int viaduct_fetch_tensors(struct viaduct *v, uint32_t first, uint32_t count,
                                      struct viaduct_memory to, struct viaduct_error *error);
VIADUCT_API int viaduct_put_tensors(struct viaduct *v, uint32_t lane, uint32_t first,
                                    uint32_t count, struct viaduct_memory from,
                                    struct viaduct_error *error);
/* Does nothing. To let sums overlap the backward pass, put each tensor as soon as it is final. */
VIADUCT_API int viaduct_draft_tensors(struct viaduct *v, uint32_t lane, uint32_t first,
                                      uint32_t count, struct viaduct_memory from,
                                      struct viaduct_error *error);
/* Returns false. */
VIADUCT_API bool viaduct_wants_drafts(const struct viaduct *v);
/* Of the present step: seconds that the trainer stood still for want of data, over its threads the
 * longest; without it that time counts as computing. */
VIADUCT_API void viaduct_data_wait(struct viaduct *v, double seconds);

/* Snapshots let a restarted rank continue a round of local steps instead of repeating it. They are
 * optional. A snapshot is any bytes that describe a lane: weights, optimizer state, totals. The
 * library keeps them in the host's shared memory until the round is over. `steps` counts the local
 * steps of the lane in this round. The thread that computes the lane makes these calls:
 *
 *   steps = viaduct_snapshot_find(v, lane, UINT32_MAX, NULL);
 *   if (!viaduct_snapshot_load(v, lane, steps, state, n)) { steps = 0; begin from step.weights }
 *   while (steps < step.local_steps) {
 *       make a step
 *       if (viaduct_snapshot_due(v, lane, ++steps))
 *           viaduct_snapshot_save(v, lane, steps, state, n);
 *   }
 *
 * Ranks that hold one model together must agree on the steps that they save and load. */
struct viaduct_buffer {
    void *data; /* host memory */
    uint64_t size_bytes;
};
/* Reports the lane's progress. Returns whether checkpoint.ram_every asks for a snapshot now. */
VIADUCT_API bool viaduct_snapshot_due(struct viaduct *v, uint32_t lane, uint32_t steps);
/* Saves the buffers one after the other. If memory is short, the rank logs that and saves no
 * more. */
VIADUCT_API void viaduct_snapshot_save(struct viaduct *v, uint32_t lane, uint32_t steps,
                                       const struct viaduct_buffer *part, uint32_t count);
/* Steps of the newest snapshot that has `max_steps` at most; 0: none. size_bytes may be NULL. */
VIADUCT_API uint32_t viaduct_snapshot_find(struct viaduct *v, uint32_t lane, uint32_t max_steps,
                                           uint64_t *size_bytes);
/* Fills the buffers, which together have the snapshot's size, and drops newer snapshots. False:
 * there is no such snapshot or it is damaged; the content of the buffers is then undefined. */
VIADUCT_API bool viaduct_snapshot_load(struct viaduct *v, uint32_t lane, uint32_t steps,
                                       const struct viaduct_buffer *part, uint32_t count);

/* Settings of a group of an optimizer of one's own. */
struct viaduct_settings {
    float lr, weight_decay;
    float beta1; /* SGD: momentum */
    float beta2, eps;
};
/* For the step under way, after viaduct_next and before viaduct_contribute; the same on every rank.
 * clip: the largest global norm of the mean gradient; 0: none. */
VIADUCT_API int viaduct_set_optimizer(struct viaduct *v, const struct viaduct_settings *group,
                                      uint32_t group_count, float clip,
                                      struct viaduct_error *error);

/* A value of one's own for metrics.jsonl, TensorBoard and the run page. Any thread; it belongs to
 * the step under way. Of several with one name the last counts; of several ranks, the mean. The
 * name: 1 to 63 bytes of letters in UTF-8, digits and "_./-"; 64 names a run. A value that is not
 * finite is left out. */
VIADUCT_API int viaduct_value(struct viaduct *v, const char *name, double value,
                              struct viaduct_error *error);

/* Something that the user should read. It appears on the terminal of `viaduct run`, in events.jsonl
 * and in report.json; once, however many ranks or restarts say the same. Any thread. The kind: 1 to
 * 31 letters, digits and "_./-". The text is cut after 599 bytes. */
VIADUCT_API int viaduct_notice(struct viaduct *v, const char *kind, const char *text,
                               struct viaduct_error *error);

/* of one lane */
struct viaduct_totals {
    double loss_sum;
    uint64_t correct, samples, nonfinite;
    /* what the mean gradient divides by, summed over all lanes (tokens, say); 0: samples */
    double weight;
    uint64_t reserved[2];
};
/* totals: of lanes lane_lo .. lane_hi - 1. Waits for the other ranks of the site; then the sums are
 * on their way, whatever the program does before viaduct_next. */
VIADUCT_API int viaduct_contribute(struct viaduct *v, const struct viaduct_totals *totals,
                                   struct viaduct_error *error);
/* The job cannot go on: tells the coordinator, which ends it with this text. code: -3, or -12 when
 * the loss is not finite, so that a resume would end the same way. With -3 the run first saves its
 * last committed step, and this call may wait for that. -7: the cause may pass, as a read error
 * may. The site's ranks then start again, and the job fails only if they report it again without a
 * step between. Afterwards, leave and exit. */
VIADUCT_API void viaduct_fail(struct viaduct *v, int code, const char *text);

#ifdef __cplusplus
}
#endif

#endif
