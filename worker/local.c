/* Local steps (DiLoCo, Douillard et al. 2023, arXiv:2311.08105, algorithm 1): a lane begins a round
 * with the run's weights and moments, makes its steps with the optimizer of the spec, and
 * contributes what changed. Whatever a lane has for itself ends with the round, so any worker can
 * make the round again, with the same result. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/optim/optim.h"
#include "worker/learner.h"

struct own { /* of the lane that computes on a slot */
    struct engine *engine;
    struct learner learner;
};
struct local {
    const struct trainee *t;
    const struct job_spec *spec;
    unsigned slots, moments;
    uint64_t train_steps; /* of phase train; phase prune follows */
    struct own *own;
    const float *published; /* the run's arena in this round, in the device's memory */
    void *on_device;        /* owned memory for it; NULL if the device reads the host's */
};

static struct stream *stream_of(const struct local *l, unsigned slot)
{
    return engine_stream(l->own[slot].engine, 0);
}

static size_t arena_bytes(const struct local *l)
{
    return (1 + l->moments) * l->t->layout.elems * sizeof(float);
}

/* ---- the start of a lane ---- */
struct memory local_round(struct local *l, const float *host)
{
    l->published = l->on_device ? l->on_device : host;
    return l->on_device ? (struct memory){l->on_device, SPACE_DEVICE, stream_of(l, 0)}
                        : (struct memory){.pointer = (void *)(uintptr_t)host};
}

/* Adam's second moment is at least this times the square of its first (Cauchy-Schwarz). Rounded
 * means over lanes are not, and would make a huge step. */
static float least_square(const struct optim_config *c)
{
    float b1 = c->beta1, b2 = c->beta2;
    float share = b2 > 0 ? (1 - b2) * (1 - b1 * b1 / b2) / ((1 - b1) * (1 - b1)) : 0;
    return fmaxf(share, 0);
}

int local_begin(const struct local *l, unsigned slot, struct err *err)
{
    const struct learner_state *own = &l->own[slot].learner.device;
    enum mem_space space = device_space(l->t->device);
    struct stream *s = stream_of(l, slot);
    TRY(stream_copy(s, own->weights, space, l->published, space, arena_bytes(l), NULL, err));
    if (l->moments < 2)
        return 0;
    return stream_convert(s, LOCAL_SECOND_MOMENT, least_square(&l->t->optim), own->moment[1],
                          own->moment[0], own->moment[1], l->t->layout.elems, NULL, err);
}

/* ---- steps ---- */
static float rate_of(const struct local *l, uint64_t step, uint64_t steps)
{
    const struct job_optim *o = &l->spec->optimizer;
    return (float)(step < l->train_steps
                       ? job_lr(o, step, MIN(l->train_steps, steps))
                       : job_prune_lr(o, step - l->train_steps, steps - l->train_steps));
}

unsigned local_state(const struct local *l, unsigned slot, struct viaduct_buffer *out)
{
    const struct learner_state *own = &l->own[slot].learner.host;
    uint64_t bytes = l->t->layout.elems * sizeof(float);
    out[0] = (struct viaduct_buffer){own->weights, bytes};
    for (unsigned k = 0; k < l->moments; k++)
        out[1 + k] = (struct viaduct_buffer){own->moment[k], bytes};
    return 1 + l->moments;
}

int local_step(struct local *l, unsigned slot, const struct local_batch *batch, float *lr,
               struct lane_metrics *out, struct err *err)
{
    struct own *own = &l->own[slot];
    *lr = rate_of(l, batch->step, batch->steps);
    TRY(engine_set_weights(own->engine, own->learner.device.weights, err));
    TRY(engine_lane(own->engine, 0, batch->pixels, batch->labels, batch->count,
                    own->learner.gradient, out, err));
    if (out->nonfinite)
        return 0;
    bool pruning = batch->step >= l->train_steps;
    return learner_step(&own->learner, batch->step, batch->count, *lr, pruning, err);
}

int local_upload(const struct local *l, unsigned slot, struct err *err)
{
    return learner_upload(&l->own[slot].learner, err);
}

int local_download(const struct local *l, unsigned slot, struct err *err)
{
    return learner_download(&l->own[slot].learner, err);
}

/* ---- the end of a lane ---- */
static int form_changes(const struct local *l, unsigned slot, float count, float *sum,
                        struct err *err)
{
    const struct learner_state *own = &l->own[slot].learner.device;
    const struct layout *layout = &l->t->layout;
    struct stream *s = stream_of(l, slot);
    for (uint32_t t = 0; t < layout->tensor_count; t++) {
        const struct tensor_desc *d = &layout->tensors[t];
        /* a gradient points to where the loss grows; of a state the change itself counts */
        float sign = d->kind == TENSOR_PARAMETER ? count : -count;
        TRY(stream_convert(s, LOCAL_CHANGE, sign, l->published + d->offset,
                           own->weights + d->offset, sum + d->offset, d->elems, NULL, err));
    }
    for (unsigned k = 0; k < l->moments; k++) {
        uint64_t at = (1 + k) * layout->elems;
        TRY(stream_convert(s, k ? LOCAL_LOG_CHANGE : LOCAL_CHANGE, count, own->moment[k],
                           l->published + at, sum + at, layout->elems, NULL, err));
    }
    return 0;
}

int local_end(const struct local *l, unsigned slot, uint64_t samples, struct viaduct *v,
              unsigned lane, struct memory *out, struct err *err)
{
    if (l->on_device) { /* the changes replace the state, which no later step needs */
        *out =
            (struct memory){l->own[slot].learner.device.weights, SPACE_DEVICE, stream_of(l, slot)};
    } else {
        *out = (struct memory){.pointer = viaduct_gradient(v, lane)};
        memset(out->pointer, 0, arena_bytes(l));
    }
    return form_changes(l, slot, (float)samples, out->pointer, err);
}

/* ---- opening ---- */
unsigned local_moments(const struct trainee *t, struct viaduct_tensor out[LOCAL_MOMENTS_MAX])
{
    static const char *const names[] = {"viaduct.first_moment", "viaduct.log_second_moment"};
    unsigned n = optim_slots(&t->optim);
    for (unsigned k = 0; k < n; k++)
        out[k] = (struct viaduct_tensor){.name = names[k],
                                         .dim_count = 1,
                                         .dims = {t->layout.elems},
                                         .flags = VIADUCT_STATE | VIADUCT_DELTA | VIADUCT_ROUNDED};
    return n;
}

static int open_own(const struct local *l, struct own *own, uint32_t lane_max, struct err *err)
{
    TRY(engine_open(l->t->graph, &l->t->layout, l->t->device, 1, lane_max, &own->engine, err));
    return learner_open(&own->learner, l->t, l->spec->optimizer.clip, engine_stream(own->engine, 0),
                        err);
}

int local_open(const struct trainee *t, const struct job_spec *spec, unsigned slots,
               struct local **out, struct err *err)
{
    struct ledger ledger = job_ledger(spec, t->train.count);
    bool prunes = job_prune_steps(spec, t->train.count) > 0;
    struct local *l = calloc(1, sizeof *l);
    CHECK(l != NULL);
    *l = (struct local){.t = t,
                        .spec = spec,
                        .slots = slots,
                        .moments = optim_slots(&t->optim),
                        .train_steps = prunes ? job_steps(spec, t->train.count) : UINT64_MAX,
                        .own = calloc(slots, sizeof *l->own)};
    CHECK(l->own != NULL);
    *out = l;
    for (unsigned i = 0; i < slots; i++)
        TRY(open_own(l, &l->own[i], ledger_lane_max(ledger, spec->lanes), err));
    if (device_space(t->device) == SPACE_HOST)
        return 0;
    return device_alloc(t->device, arena_bytes(l), &l->on_device, err);
}

const char *local_kernels(const struct local *l)
{
    return engine_name(l->own[0].engine);
}

void local_close(struct local *l)
{
    if (!l)
        return;
    for (unsigned i = 0; i < l->slots; i++) {
        engine_close(l->own[i].engine);
        learner_close(&l->own[i].learner);
    }
    device_free(l->t->device, l->on_device, arena_bytes(l));
    free(l->own);
    free(l);
}
