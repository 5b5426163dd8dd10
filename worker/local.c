/* Local steps (DiLoCo, Douillard et al. 2023, arXiv:2311.08105, algorithm 1): a lane begins a round
 * with the run's weights and moments, makes its steps with the optimizer of the spec, and
 * contributes what changed. Whatever a lane has for itself ends with the round, so any worker can
 * make the round again, with the same result. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/base.h"
#include "optim/optim.h"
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
};

/* ---- moments as the run holds them ---- */
/* Of a second moment the run holds the logarithm: a codec rounds its small changes, and the
 * smallest elements, through whose root the step is divided, keep their digits. The logarithm is
 * piecewise linear (Mitchell 1962): the bits of a float, read as an integer, are that. So every
 * machine gets the same value back. */
#define SMALLEST 1e-16f /* far below the square of Adam's eps */
#define MANTISSA 8388608.0f

static float log_of(float v)
{
    uint32_t bits, least;
    float small = SMALLEST;
    memcpy(&bits, &v, sizeof bits);
    memcpy(&least, &small, sizeof least);
    return v > SMALLEST ? (float)(bits - least) / MANTISSA : 0;
}

static float exp_of(float l)
{
    uint32_t bits;
    float v = SMALLEST;
    memcpy(&bits, &v, sizeof bits);
    bits += (uint32_t)(fminf(fmaxf(l, 0), 150) * MANTISSA);
    memcpy(&v, &bits, sizeof v);
    return v;
}

/* Adam's second moment is at least this times the square of its first (Cauchy-Schwarz). Rounded
 * means over lanes are not, and would make a huge step. */
static float least_square(const struct optim_config *c)
{
    float b1 = c->beta1, b2 = c->beta2;
    float share = b2 > 0 ? (1 - b2) * (1 - b1 * b1 / b2) / ((1 - b1) * (1 - b1)) : 0;
    return fmaxf(share, 0);
}

static void take_moments(const struct local *l, const float *published, struct learner_state *own)
{
    uint64_t n = l->t->layout.elems;
    const float *first = published + n, *second = first + n;
    float least = least_square(&l->t->optim);
    if (l->moments > 0)
        memcpy(own->moment[0], first, n * sizeof(float));
    for (uint64_t i = 0; l->moments > 1 && i < n; i++)
        own->moment[1][i] = second[i] > 0 ? fmaxf(exp_of(second[i]), least * first[i] * first[i])
                                          : least * first[i] * first[i];
}

/* ---- steps ---- */
static float rate_of(const struct local *l, uint64_t step, uint64_t steps)
{
    const struct job_optim *o = &l->spec->optimizer;
    return (float)(step < l->train_steps
                       ? job_lr(o, step, MIN(l->train_steps, steps))
                       : job_prune_lr(o, step - l->train_steps, steps - l->train_steps));
}

void local_begin(struct local *l, unsigned slot, const float *published)
{
    struct learner_state *own = &l->own[slot].learner.host;
    memcpy(own->weights, published, l->t->layout.elems * sizeof(float));
    take_moments(l, published, own);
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

void local_end(const struct local *l, unsigned slot, const float *published, uint64_t samples,
               float *sum)
{
    const struct learner_state *own = &l->own[slot].learner.host;
    const struct layout *layout = &l->t->layout;
    uint64_t n = layout->elems;
    float count = (float)samples;
    for (uint32_t t = 0; t < layout->tensor_count; t++) {
        const struct tensor_desc *d = &layout->tensors[t];
        /* a gradient points to where the loss grows; of a state the change itself counts */
        float sign = d->kind == TENSOR_PARAMETER ? count : -count;
        for (uint64_t i = d->offset; i < d->offset + d->elems; i++)
            sum[i] = sign * (published[i] - own->weights[i]);
    }
    for (uint64_t i = 0; l->moments > 0 && i < n; i++)
        sum[n + i] = count * (own->moment[0][i] - published[n + i]);
    for (uint64_t i = 0; l->moments > 1 && i < n; i++)
        sum[2 * n + i] = count * (log_of(own->moment[1][i]) - published[2 * n + i]);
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
    return 0;
}

void local_close(struct local *l)
{
    for (unsigned i = 0; l && i < l->slots; i++) {
        engine_close(l->own[i].engine);
        learner_close(&l->own[i].learner);
    }
    if (l)
        free(l->own);
    free(l);
}
