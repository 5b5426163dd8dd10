/* The engine on a GPU against the engine on the CPU, with one lane of the user's model and data.
 *
 * A lane is compared with a tolerance, and with three sets of weights. Near a tie, rounding changes
 * which value a ReLU passes on. */
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "worker/engine/engine.h"

/* Of a tensor's norm. Rounding is far smaller, but it decides which value a ReLU or a pool passes
 * on near a tie. That can exceed the tolerance in a small layer, so other weights get a try too. */
#define TOLERANCE 0.01
#define TRIES 3
#define NOISE 1e-4 /* of the whole gradient's norm, for tensors whose terms cancel */
#define LOSS_TOLERANCE 1e-3

struct rig {
    const struct engine_proof *p;
    struct device *cpu;
    struct engine *on_cpu, *on_gpu;
    uint32_t count;
    size_t size_bytes;
    float *weights, *wanted, *first; /* on the host */
    float *got;                      /* pinned */
    float *gpu_weights, *gradient;
};

static int rig_open(struct rig *r, struct err *err)
{
    const struct engine_proof *p = r->p;
    struct engine *smallest;
    r->size_bytes = p->layout->elems * sizeof(float);
    TRY(device_open("cpu", &r->cpu, err));
    TRY(engine_open(p->graph, p->layout, r->cpu, 1, 1, &smallest, err));
    double fit = p->flops_max / engine_flops_per_sample(smallest);
    engine_close(smallest);
    r->count = (uint32_t)fmin(fmin(p->lane_samples, (double)p->samples), fmax(fit, 2));
    TRY(engine_open(p->graph, p->layout, p->device, 1, r->count, &r->on_gpu, err));
    TRY(engine_open(p->graph, p->layout, r->cpu, 1, r->count, &r->on_cpu, err));
    TRY(device_alloc(r->cpu, r->size_bytes, (void **)&r->weights, err));
    TRY(device_alloc(r->cpu, r->size_bytes, (void **)&r->wanted, err));
    TRY(device_alloc(r->cpu, r->size_bytes, (void **)&r->first, err));
    TRY(device_alloc_pinned(p->device, r->size_bytes, (void **)&r->got, err));
    TRY(device_alloc(p->device, r->size_bytes, (void **)&r->gpu_weights, err));
    return device_alloc(p->device, r->size_bytes, (void **)&r->gradient, err);
}

static void rig_close(struct rig *r)
{
    engine_close(r->on_gpu);
    engine_close(r->on_cpu);
    device_free(r->p->device, r->gradient, r->size_bytes);
    device_free(r->p->device, r->gpu_weights, r->size_bytes);
    if (r->got)
        device_free_pinned(r->p->device, r->got, r->size_bytes);
    device_free(r->cpu, r->first, r->size_bytes);
    device_free(r->cpu, r->wanted, r->size_bytes);
    device_free(r->cpu, r->weights, r->size_bytes);
    device_close(r->cpu);
}

/* Gives both engines the same weights, with noise on the vectors. Biases begin as zeros and scales
 * as ones, which would hide a kernel that ignores them. */
static int set_weights(const struct rig *r, uint32_t seed, struct err *err)
{
    const struct layout *l = r->p->layout;
    struct stream *s = engine_stream(r->on_gpu, 0);
    graph_init_weights(r->p->graph, l, seed, r->weights);
    for (const struct tensor_desc *t = l->tensors; t < l->tensors + l->tensor_count; t++)
        for (uint64_t i = t->offset; t->dim_count == 1 && i < t->offset + t->elems; i++) {
            uint32_t key = (uint32_t)i + seed;
            CHECKSUM_MIX(key);
            r->weights[i] += (float)(key >> 16) * 0x1p-19f;
        }
    memcpy(r->got, r->weights, r->size_bytes);
    TRY(stream_copy(s, r->gpu_weights, SPACE_DEVICE, r->got, SPACE_HOST, r->size_bytes, NULL, err));
    TRY(engine_set_weights(r->on_gpu, r->gpu_weights, err));
    return engine_set_weights(r->on_cpu, r->weights, err);
}

/* Runs one lane on the GPU. The engine runs its first lane directly, and replays a CUDA graph for
 * the later ones. */
static int lane_on_gpu(const struct rig *r, struct lane_metrics *out, struct err *err)
{
    struct stream *s = engine_stream(r->on_gpu, 0);
    TRY(stream_zero(s, r->gradient, r->size_bytes, NULL, err));
    TRY(engine_lane_begin(r->on_gpu, 0, r->p->pixels, r->p->labels, r->count, r->gradient, err));
    TRY(stream_copy(s, r->got, SPACE_HOST, r->gradient, SPACE_DEVICE, r->size_bytes, NULL, err));
    TRY(proof_wait(s, "the model", err));
    return engine_lane_end(r->on_gpu, 0, out, err);
}

/* Returns the Euclidean distance between two values of a tensor. other: NULL for zeros. */
static double distance(const struct tensor_desc *t, const float *x, const float *other)
{
    double squares = 0;
    for (uint64_t i = t->offset; i < t->offset + t->elems; i++) {
        double d = (double)x[i] - (other ? other[i] : 0);
        squares += d * d;
    }
    return sqrt(squares);
}

static int differs(const struct rig *r, const char *what, const char *name, struct err *err)
{
    return err_set(
        err, ERR_CORRUPT,
        "cuda:%u differs from the CPU in the %s%.100s; check the GPU, cuBLASLt and cuDNN "
        "with `viaduct doctor`",
        device_index(r->p->device), what, name);
}

static int compare_with_cpu(const struct rig *r, struct lane_metrics got, struct err *err)
{
    const struct layout *l = r->p->layout;
    const struct tensor_desc *end = l->tensors + l->tensor_count;
    struct lane_metrics wanted;
    double whole = 0;
    TRY(engine_lane(r->on_cpu, 0, r->p->pixels, r->p->labels, r->count, r->wanted, &wanted, err));
    if (got.nonfinite != wanted.nonfinite ||
        !(fabs(got.loss_sum - wanted.loss_sum) <= LOSS_TOLERANCE * (wanted.loss_sum + 1)))
        return differs(r, "loss of a lane", "", err);
    for (const struct tensor_desc *t = l->tensors; t < end; t++)
        if (t->kind == TENSOR_PARAMETER)
            whole = hypot(whole, distance(t, r->wanted, NULL));
    for (const struct tensor_desc *t = l->tensors; t < end; t++)
        if (!(distance(t, r->got, r->wanted) <=
              TOLERANCE * distance(t, r->wanted, NULL) + NOISE * whole))
            return differs(r, "gradient of ", t->name, err);
    return 0;
}

static int try_lanes(const struct rig *r, struct err *err)
{
    struct lane_metrics first, again;
    int rc = ERR_CORRUPT;
    for (uint32_t seed = 1; seed <= TRIES && rc == ERR_CORRUPT; seed++) {
        TRY(set_weights(r, seed, err));
        TRY(lane_on_gpu(r, &first, err));
        memcpy(r->first, r->got, r->size_bytes);
        TRY(lane_on_gpu(r, &again, err));
        /* No tie excuses this, so there is no further try. */
        if (memcmp(r->first, r->got, r->size_bytes) != 0 || first.correct != again.correct)
            return err_set(err, ERR_CORRUPT,
                           "cuda:%u computed one lane twice, with different results; check the GPU "
                           "with `viaduct doctor`",
                           device_index(r->p->device));
        rc = compare_with_cpu(r, again, err);
    }
    return rc;
}

int engine_prove(const struct engine_proof *p, struct err *err)
{
    struct rig r = {.p = p};
    int rc = rig_open(&r, err);
    if (rc == 0)
        rc = try_lanes(&r, err);
    rig_close(&r);
    return rc;
}
