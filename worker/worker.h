/* worker: the built-in training process, a rank of a gang (main.c), and a process that trains alone
 * (`viaduct bench train`, solo.c): both run the same lanes, summation tree, order of samples and
 * optimizer. Towards the rest of the run it calls client/viaduct.h and nothing else. */
#ifndef VIADUCT_WORKER_WORKER_H
#define VIADUCT_WORKER_WORKER_H

#include "client/viaduct.h"
#include "worker/data/data.h"
#include "worker/engine/engine.h"
#include "jobs/jobs.h"

/* `viaduct worker --run DIR --site NAME --rank R --incarnation I` */
int worker_main(int argc, char **argv);

/* what a spec trains: data, graph, layout; owned, trainee_close frees */
struct trainee {
    struct dataset train, eval; /* eval.count 0: none */
    struct model_config model;
    struct graph *graph;
    struct layout layout;
    struct device *device;
    struct optim_config optim;
};
/* device: a name for device_open. NULL or "" is the CPU. */
int trainee_open(struct trainee *t, const struct job_spec *spec, const char *device,
                 struct err *err);
void trainee_close(struct trainee *t);

/* Where a built-in model trains: on the GPU, if that computes what the CPU does. */
struct choice {
    const char *run, *site; /* run: NULL outside a run */
    int64_t rank;
    const char *device; /* as for trainee_open */
    bool required;      /* the CPU is no alternative */
};
/* Replaces the CPU in t->device with the GPU, unless that fails its tests and is not required.
 * ERR_TEMPORARY: the GPU failed, and the next start may do better (lib/device/trust.h). */
int choose_device(struct trainee *t, const struct job_spec *spec, const struct choice *c,
                  struct err *err);
/* The tests again. Pass the result to proof_repeated. */
int prove_model_again(const struct trainee *t, const struct job_spec *spec, struct err *err);

/* How a process computes several lanes at a time. On a CPU each thread computes one lane. On a GPU
 * one thread keeps `overlap` lanes running. */
struct lane_slots {
    unsigned count, threads, overlap; /* count = threads * overlap */
    uint32_t samples_max;             /* of a lane */
};
struct lane_slots trainee_slots(const struct trainee *t, const struct job_spec *spec,
                                unsigned threads);

/* Where a rank's weights and gradients lie while it computes: where the gang has them (`host`) when
 * the device is the host, else in device memory, into and out of which the client copies. Slots as
 * the engine's. */
struct staging;
int staging_open(struct device *d, const struct engine *e, uint64_t elems, unsigned slots,
                 struct staging **out, struct err *err);
void staging_close(struct staging *s);
struct memory staging_weights(const struct staging *s, const float *host);
struct memory staging_gradient(const struct staging *s, unsigned slot, struct viaduct *v,
                               unsigned lane);

/* Lanes that train by themselves between two exchanges (sync.between.mode: local). In the run's
 * arena, the model's tensors are followed by what local_moments() names. Each lane is begun,
 * stepped and ended on one slot, in the device's memory. Slots may work at the same time. */
struct local;
enum { LOCAL_MOMENTS_MAX = 2 };
struct local_batch {
    uint64_t step, steps; /* of the run */
    const uint8_t *pixels, *labels;
    uint32_t count; /* samples, at least 1 */
};
int local_open(const struct trainee *t, const struct job_spec *spec, unsigned slots,
               struct local **out, struct err *err);
void local_close(struct local *l);
const char *local_kernels(const struct local *l); /* engine_name */
/* The tensors that the run holds for the optimizer of a lane. Returns how many. */
unsigned local_moments(const struct trainee *t, struct viaduct_tensor out[LOCAL_MOMENTS_MAX]);
/* Begins a round. Fetch the run's arena into the result. host: viaduct_step.weights. */
struct memory local_round(struct local *l, const float *host);
int local_begin(const struct local *l, unsigned slot, struct err *err);
/* The host memory that a snapshot of the lane has to hold. Returns the number of buffers. */
enum { LOCAL_STATE_MAX = 1 + LOCAL_MOMENTS_MAX };
unsigned local_state(const struct local *l, unsigned slot, struct viaduct_buffer *out);
/* Copy that memory to the device, in place of local_begin, and back. */
int local_upload(const struct local *l, unsigned slot, struct err *err);
int local_download(const struct local *l, unsigned slot, struct err *err);
/* lr: the rate that it was made with */
int local_step(struct local *l, unsigned slot, const struct local_batch *batch, float *lr,
               struct lane_metrics *out, struct err *err);
/* Submits the lane's contribution. Put `out` before the slot's next lane begins. samples: of all
 * its steps. */
int local_end(const struct local *l, unsigned slot, uint64_t samples, struct viaduct *v,
              unsigned lane, struct memory *out, struct err *err);

/* One process that trains alone. */
struct solo;
int solo_open(const struct trainee *t, const struct job_spec *spec, unsigned threads,
              struct solo **out, struct err *err);
void solo_close(struct solo *s);
/* One step: every lane, the sum in tree order, the optimizer. ERR_JOB naming step and lane when the
 * loss is not finite. */
int solo_step(struct solo *s, struct lane_metrics *out, struct err *err);
int solo_eval(struct solo *s, struct lane_metrics *out, struct err *err);
uint64_t solo_steps(const struct solo *s); /* of the whole run by the spec */
/* In host memory, valid until the next step. */
int solo_weights(const struct solo *s, const float **out, struct err *err);
const char *solo_kernels(const struct solo *s); /* engine_name */
double solo_flops_per_sample(const struct solo *s);

#endif
