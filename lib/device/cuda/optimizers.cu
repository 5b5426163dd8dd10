/* The steps of lib/optim/optim.c, operation by operation. nvcc must not fuse them (-fmad=false). */
#include "lib/base/training/magnitude.h"
#include "lib/device/cuda/tile.cuh"

DEVICE void sgd(const optimize_params &p, float sum, float &w, float &m)
{
    const optim_config &c = p.step.config;
    float g = sum * p.factors.scale + c.weight_decay * w;
    if (c.momentum != 0) {
        m = c.momentum * m + g;
        g = c.nesterov ? g + c.momentum * m : m;
    }
    w = w - p.step.lr * g;
}

DEVICE void adam(const optimize_params &p, float sum, float &w, float &m, float &v)
{
    const optim_config &c = p.step.config;
    float g = sum * p.factors.scale;
    if (c.kind == OPTIM_ADAM)
        g = g + c.weight_decay * w;
    else
        w = w * p.factors.keep;
    m = m + (1 - c.beta1) * (g - m);
    v = c.beta2 * v + (1 - c.beta2) * (g * g);
    w = w - p.factors.step_size * (m / (sqrtf(v) / p.factors.root + c.eps));
}

DEVICE void update(const optimize_params &p, uint32_t rule, float sum, float &w, float &m, float &v)
{
    const optim_config &c = p.step.config;
    if (rule == UPDATE_AVERAGE)
        w = (1 - c.state_momentum) * w + c.state_momentum * (sum * p.factors.inverse);
    else if (rule == UPDATE_DELTA)
        w = sum == 0 ? w : w + sum / (float)p.step.samples;
    else if (rule != UPDATE_PARAMETER && (w == 0 || fabsf(w) < p.step.threshold))
        w = m = v = 0;
    else if (rule == UPDATE_MASK)
        return;
    else if (c.kind == OPTIM_SGD)
        sgd(p, sum, w, m);
    else
        adam(p, sum, w, m, v);
}

/* Pointers: table, sum, weights, then the slots. */
KERNEL(path_optimize, optimize_params)
{
    const tile t = own_tile(ARG(const kernel_block, 0));
    uint32_t rule = t.block.update;
    uint32_t slots = rule == UPDATE_AVERAGE || rule == UPDATE_DELTA ? 0 : p.slots;
    if (rule == UPDATE_NONE)
        return;
    for (uint32_t i = sweep_index(0); i < t.n; i += PATH_SWEEP) {
        float4 sum = load4(ARG(const float, 1) + t.offset, i, t.n);
        float4 w = load4(ARG(float, 2) + t.offset, i, t.n), m = {}, v = {};
        if (slots > 0)
            m = load4(ARG(float, 3) + t.offset, i, t.n);
        if (slots > 1)
            v = load4(ARG(float, 4) + t.offset, i, t.n);
        update(p, rule, sum.x, w.x, m.x, v.x);
        update(p, rule, sum.y, w.y, m.y, v.y);
        update(p, rule, sum.z, w.z, m.z, v.z);
        update(p, rule, sum.w, w.w, m.w, v.w);
        store4(ARG(float, 2) + t.offset, i, t.n, w);
        if (slots > 0)
            store4(ARG(float, 3) + t.offset, i, t.n, m);
        if (slots > 1)
            store4(ARG(float, 4) + t.offset, i, t.n, v);
    }
}

/* Pointers: table, weights, bins. All pruned weights fall into bin 0, so each warp adds them up
 * before it touches that counter. */
KERNEL(path_magnitudes, table_params)
{
    const tile t = own_tile(ARG(const kernel_block, 0));
    ptr<uint32_t> bins = ARG(uint32_t, 2);
    uint32_t tiny = 0;
    if (t.block.update != UPDATE_PRUNED || t.n == 0)
        return;
    for (uint32_t i = threadIdx.x; i < t.n; i += PATH_THREADS) {
        uint32_t bits = __float_as_uint(ARG(const float, 1)[t.offset + i]);
        bits = (bits & 0x7fffffffu) >> MAGNITUDE_SHIFT;
        if (bits < MAGNITUDE_LOWEST)
            tiny++;
        else
            atomicAdd(&bins[min(bits - MAGNITUDE_LOWEST + 1, MAGNITUDE_BINS - 1)], 1u);
    }
    for (uint32_t distance = WARP / 2; distance > 0; distance /= 2)
        tiny += __shfl_down_sync(WHOLE_WARP, tiny, distance);
    if (threadIdx.x % WARP == 0 && tiny > 0)
        atomicAdd(&bins[0], tiny);
}
