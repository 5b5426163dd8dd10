/* Optimizers. Compiled without contraction: every product and sum below rounds once, so shards and
 * ranks on any machine get the same bits. The loops are plain and independent per element, so
 * vector width does not matter either. AdamW: Loshchilov and Hutter, "Decoupled weight decay
 * regularization" (ICLR 2019), in the order of PyTorch's implementation; Adam and SGD with momentum
 * as PyTorch's, without dampening: both add the decay to the gradient. */
#include <math.h>
#include <string.h>

#include "lib/optim/optim.h"

#define MASK_CHUNK 4096
#define OPTIM_SLOTS_MAX 2

unsigned optim_slots(const struct optim_config *c)
{
    return c->kind != OPTIM_SGD ? 2 : c->momentum != 0 ? 1 : 0;
}

const char *optim_slot_name(const struct optim_config *c, unsigned slot)
{
    if (c->kind == OPTIM_SGD)
        return "momentum";
    return slot == 0 ? "exp_avg" : "exp_avg_sq";
}

const char *optim_name(const struct optim_config *c)
{
    return c->kind == OPTIM_SGD ? "sgd" : c->kind == OPTIM_ADAM ? "adam" : "adamw";
}

void optim_declare(struct optim_config *c, const struct declared_optimizer *d)
{
    static const enum optim_kind kinds[] = {
        [DECLARED_SGD] = OPTIM_SGD, [DECLARED_ADAM] = OPTIM_ADAM, [DECLARED_ADAMW] = OPTIM_ADAMW};
    if (d->kind == DECLARED_OF_SPEC)
        return;
    *c = (struct optim_config){.kind = kinds[d->kind],
                               .momentum = d->momentum,
                               .nesterov = d->nesterov,
                               .state_momentum = c->state_momentum};
}

struct optim_config optim_with(const struct optim_config *c, const struct group_settings *s)
{
    struct optim_config with = *c;
    with.weight_decay = s->weight_decay;
    with.eps = s->eps;
    with.beta1 = s->beta1;
    with.beta2 = s->beta2;
    /* without a slot there is no momentum, whatever the settings say */
    with.momentum = c->momentum != 0 ? s->beta1 : 0;
    return with;
}

/* The runtime of ThreadSanitizer is not there yet when clones are chosen. */
#if defined(__SANITIZE_THREAD__) || !defined(__x86_64__)
#define WIDTHS
#else
#define WIDTHS __attribute__((target_clones("avx512f", "avx2", "default")))
#endif

/* Moves both moments of one element and returns the direction of its step. */
__attribute__((always_inline)) static inline float moments(float *m, float *v, float g, float c1,
                                                           float b2, float c2, float root,
                                                           float eps)
{
    float mi = *m + c1 * (g - *m);
    float vi = b2 * *v + c2 * (g * g);
    *m = mi;
    *v = vi;
    return mi / (sqrtf(vi) / root + eps);
}

WIDTHS static void adamw(float *restrict w, float *restrict m, float *restrict v,
                         const float *restrict sum, uint64_t n, float scale, float keep, float b1,
                         float b2, float step_size, float root, float eps)
{
    float c1 = 1 - b1, c2 = 1 - b2;
    for (uint64_t i = 0; i < n; i++)
        w[i] =
            w[i] * keep - step_size * moments(&m[i], &v[i], sum[i] * scale, c1, b2, c2, root, eps);
}

WIDTHS static void adam(float *restrict w, float *restrict m, float *restrict v,
                        const float *restrict sum, uint64_t n, float scale, float decay, float b1,
                        float b2, float step_size, float root, float eps)
{
    float c1 = 1 - b1, c2 = 1 - b2;
    for (uint64_t i = 0; i < n; i++)
        w[i] = w[i] - step_size * moments(&m[i], &v[i], sum[i] * scale + decay * w[i], c1, b2, c2,
                                          root, eps);
}

WIDTHS static void sgd(float *restrict w, float *restrict m, const float *restrict sum, uint64_t n,
                       float scale, float decay, float lr, float momentum, uint32_t nesterov)
{
    for (uint64_t i = 0; i < n; i++) {
        float g = sum[i] * scale + decay * w[i];
        float b = momentum * m[i] + g;
        m[i] = b;
        w[i] = w[i] - lr * (nesterov ? g + momentum * b : b);
    }
}

WIDTHS static void plain(float *restrict w, const float *restrict sum, uint64_t n, float scale,
                         float decay, float lr)
{
    for (uint64_t i = 0; i < n; i++)
        w[i] = w[i] - lr * (sum[i] * scale + decay * w[i]);
}

WIDTHS static void average(float *restrict s, const float *restrict sum, uint64_t n, float inv,
                           float momentum)
{
    float keep = 1 - momentum;
    for (uint64_t i = 0; i < n; i++)
        s[i] = keep * s[i] + momentum * (sum[i] * inv);
}

/* Division, because a whole number times the samples must give that number back. */
void optim_add_mean(float *state, const float *sum, uint64_t n, uint32_t samples)
{
    float divisor = (float)samples;
    for (uint64_t i = 0; i < n; i++)
        state[i] = sum[i] == 0 ? state[i] : state[i] + sum[i] / divisor;
}

struct optim_factors optim_factors_of(const struct optim_config *c, double samples, float lr,
                                      float clip, uint64_t step)
{
    struct optim_factors f = {.inverse = (float)(1 / samples)};
    f.scale = f.inverse * clip;
    if (c->kind == OPTIM_SGD)
        return f;
    f.keep = (float)(1 - (double)lr * (double)c->weight_decay);
    f.step_size = (float)((double)lr / (1 - pow((double)c->beta1, (double)step)));
    f.root = (float)sqrt(1 - pow((double)c->beta2, (double)step));
    return f;
}

void optim_apply(const struct optim_config *c, enum tensor_kind kind, float *weights,
                 float *const *slots, const float *sum, uint64_t n, double samples, float lr,
                 float clip, uint64_t step)
{
    struct optim_factors f = optim_factors_of(c, samples, lr, clip, step);
    if (kind == TENSOR_STATE)
        average(weights, sum, n, f.inverse, c->state_momentum);
    else if (c->kind == OPTIM_ADAM)
        adam(weights, slots[0], slots[1], sum, n, f.scale, c->weight_decay, c->beta1, c->beta2,
             f.step_size, f.root, c->eps);
    else if (c->kind == OPTIM_ADAMW)
        adamw(weights, slots[0], slots[1], sum, n, f.scale, f.keep, c->beta1, c->beta2, f.step_size,
              f.root, c->eps);
    else if (c->momentum != 0)
        sgd(weights, slots[0], sum, n, f.scale, c->weight_decay, lr, c->momentum, c->nesterov);
    else
        plain(weights, sum, n, f.scale, c->weight_decay, lr);
}

/* The ordinary step runs over all elements, so that kept ones get its very bits; then the masked
 * ones are put back to zero. */
void optim_apply_masked(const struct optim_config *c, float *weights, float *const *slots,
                        const float *sum, uint64_t n, double samples, float lr, float clip,
                        uint64_t step, float threshold)
{
    uint8_t masked[MASK_CHUNK];
    unsigned slot_count = optim_slots(c);
    for (uint64_t at = 0; at < n; at += MASK_CHUNK) {
        uint64_t count = n - at < MASK_CHUNK ? n - at : MASK_CHUNK;
        float *slot[OPTIM_SLOTS_MAX] = {0};
        for (unsigned k = 0; k < slot_count; k++)
            slot[k] = slots[k] + at;
        for (uint64_t i = 0; i < count; i++)
            masked[i] = weights[at + i] == 0 || fabsf(weights[at + i]) < threshold;
        optim_apply(c, TENSOR_PARAMETER, weights + at, slot, sum + at, count, samples, lr, clip,
                    step);
        for (uint64_t i = 0; i < count; i++)
            weights[at + i] = masked[i] ? 0 : weights[at + i];
        for (unsigned k = 0; k < slot_count; k++)
            for (uint64_t i = 0; i < count; i++)
                slot[k][i] = masked[i] ? 0 : slot[k][i];
    }
}

void optim_mask(const struct optim_config *c, float *weights, float *const *slots, uint64_t n,
                float threshold)
{
    for (uint64_t i = 0; i < n; i++) {
        if (weights[i] != 0 && !(fabsf(weights[i]) < threshold))
            continue;
        weights[i] = 0;
        for (unsigned k = 0; k < optim_slots(c); k++)
            slots[k][i] = 0;
    }
}

/* Element i goes to part i % 8. The parts are independent, so the compiler makes vectors. */
WIDTHS static double square_sum(const float *v, uint64_t n)
{
    double part[8] = {0}, sum = 0;
    for (; n >= 8; n -= 8, v += 8)
#pragma GCC unroll 1
        for (unsigned j = 0; j < 8; j++)
            part[j] += (double)v[j] * (double)v[j];
    for (unsigned j = 0; j < 8; j++)
        sum += j < n ? part[j] + (double)v[j] * (double)v[j] : part[j];
    return sum;
}

double block_square_sum(const float *v, uint64_t n, uint32_t *nonfinite)
{
    double sum = square_sum(v, n);
    *nonfinite = 0;
    /* Squares of finite floats cannot overflow a double. */
    for (uint64_t i = 0; !isfinite(sum) && i < n; i++)
        *nonfinite += !isfinite(v[i]);
    return sum;
}
