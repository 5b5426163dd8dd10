/* The conversions of lib/optim/local.c, operation by operation. */
#include "lib/device/cuda/kernel.cuh"

DEVICE float log_of(float v)
{
    uint32_t above = __float_as_uint(v) - __float_as_uint(MOMENT_SMALLEST);
    return v > MOMENT_SMALLEST ? (float)above / MOMENT_OCTAVE : 0;
}

DEVICE float exp_of(float l)
{
    uint32_t above = (uint32_t)(fminf(l, MOMENT_LOG_MAX) * MOMENT_OCTAVE);
    return __uint_as_float(__float_as_uint(MOMENT_SMALLEST) + above);
}

DEVICE float convert(const convert_params &p, float a, float b)
{
    if (p.rule != LOCAL_SECOND_MOMENT)
        return p.factor * ((p.rule == LOCAL_LOG_CHANGE ? log_of(a) : a) - b);
    float least = p.factor * b * b;
    return a > 0 ? fmaxf(exp_of(a), least) : least;
}

/* Pointers: a, b, the result. One thread block per PATH_SWEEP elements. */
KERNEL(path_convert, convert_params)
{
    uint64_t first = (uint64_t)blockIdx.x * PATH_SWEEP;
    uint32_t i = threadIdx.x * 4,
             n = p.n - first < PATH_SWEEP ? (uint32_t)(p.n - first) : PATH_SWEEP;
    float4 a = load4(ARG(const float, 0) + first, i, n);
    float4 b = load4(ARG(const float, 1) + first, i, n);
    store4(ARG(float, 2) + first, i, n,
           make_float4(convert(p, a.x, b.x), convert(p, a.y, b.y), convert(p, a.z, b.z),
                       convert(p, a.w, b.w)));
}
