/* The encodings of training/encoding.c. An encoded group is aligned to 2 bytes only, so this file
 * counts in 16-bit units. The encoder builds a tile in shared memory and stores it coalesced.
 * Elements past the end of a block load as zeros, which encode to the zeros of the padding. */
#include "lib/base/training/encoding.h"
#include "lib/device/cuda/tile.cuh"

#define SIGN_BIT 0x80000000u
#define INFINITY_BITS 0x7f800000u

template <uint32_t BITS> struct format {
    static constexpr uint32_t group = BITS == 8 ? 128 : 64;  /* elements */
    static constexpr uint32_t units = 1 + group * BITS / 16; /* of a group with its scale */
    static constexpr uint32_t tile_units = PATH_TILE / group * units;
};

/* The units of a tile that hold the scale and the value of element i. */
template <uint32_t BITS> DEVICE uint32_t scale_unit(uint32_t i)
{
    return i / format<BITS>::group * format<BITS>::units;
}

template <uint32_t BITS> DEVICE uint32_t value_unit(uint32_t i)
{
    return scale_unit<BITS>(i) + 1 + i % format<BITS>::group * BITS / 16;
}

/* Encoded bytes are not aligned for float4. */
DEVICE void copy_floats(ptr<const float> from, ptr<float> to, uint32_t n)
{
    float x[PATH_TILE / PATH_THREADS];
#pragma unroll
    for (uint32_t k = 0, i = threadIdx.x; k < PATH_TILE / PATH_THREADS; k++, i += PATH_THREADS)
        x[k] = i < n ? from[i] : 0;
#pragma unroll
    for (uint32_t k = 0, i = threadIdx.x; k < PATH_TILE / PATH_THREADS; k++, i += PATH_THREADS)
        if (i < n)
            to[i] = x[k];
}

/* ---- encoding ---- */
DEVICE uint32_t magnitude_of(float x)
{
    return __float_as_uint(x) & ~SIGN_BIT;
}

DEVICE uint32_t scale_of(uint32_t magnitude, float largest)
{
    if (magnitude >= INFINITY_BITS)
        return INFINITY_BITS >> 16;
    float value = __uint_as_float(magnitude);
    return value < ENCODING_MAGNITUDE_MIN ? 0 : (__float_as_uint(value / largest) + 0xffff) >> 16;
}

template <uint32_t BITS> DEVICE uint32_t rounded(float x)
{
    return (uint32_t)(int32_t)(x + copysignf(0.5f, x)) & ((1u << BITS) - 1);
}

/* A team of adjacent threads takes one group. Each thread has 16 elements of it, so that the
 * shuffles and the two divisions cost little per element. */
template <uint32_t BITS>
DEVICE void quantize(ptr<const float> from, uint32_t n, shared<uint16_t> out)
{
    constexpr uint32_t team = format<BITS>::group / (4 * PATH_SWEEPS);
    uint32_t member = threadIdx.x % team, magnitude = 0;
    uint32_t first = threadIdx.x / team * format<BITS>::group + member * 4;
    float4 x[PATH_SWEEPS];
#pragma unroll
    for (uint32_t k = 0; k < PATH_SWEEPS; k++)
        x[k] = load4(from, first + k * team * 4, n);
#pragma unroll
    for (uint32_t k = 0; k < PATH_SWEEPS; k++) {
        magnitude = max(magnitude, max(magnitude_of(x[k].x), magnitude_of(x[k].y)));
        magnitude = max(magnitude, max(magnitude_of(x[k].z), magnitude_of(x[k].w)));
    }
#pragma unroll
    for (uint32_t distance = 1; distance < team; distance *= 2)
        magnitude = max(magnitude, __shfl_xor_sync(WHOLE_WARP, magnitude, distance));
    uint32_t scale = scale_of(magnitude, (1 << (BITS - 1)) - 1);
    float inverse = scale ? 1 / __uint_as_float(scale << 16) : 0;
    if (member == 0)
        out[scale_unit<BITS>(first)] = (uint16_t)scale;
#pragma unroll
    for (uint32_t k = 0; k < PATH_SWEEPS; k++) {
        uint32_t unit = value_unit<BITS>(first) + k * team * BITS / 4, four = 0;
        if (inverse != 0)
            four = rounded<BITS>(x[k].x * inverse) | rounded<BITS>(x[k].y * inverse) << BITS |
                   rounded<BITS>(x[k].z * inverse) << 2 * BITS |
                   rounded<BITS>(x[k].w * inverse) << 3 * BITS;
        out[unit] = (uint16_t)four;
        if (BITS == 8)
            out[unit + 1] = (uint16_t)(four >> 16);
    }
}

DEVICE uint32_t sign_of(float x)
{
    return __float_as_uint(x) >> 31;
}

/* The CPU treats a group as 8 rows of 8 and adds each column. Two threads take 4 columns each. */
DEVICE void take_signs(ptr<const float> from, uint32_t n, shared<uint16_t> out)
{
    constexpr uint32_t group = format<1>::group;
    uint32_t first = threadIdx.x / 2 * group, column = threadIdx.x % 2 * 4;
    if (first >= PATH_TILE)
        return;
    float4 sum = {};
    unsigned long long signs = 0;
    for (uint32_t i = column; i < group; i += 8) {
        float4 x = load4(from, first + i, n);
        sum = make_float4(sum.x + fabsf(x.x), sum.y + fabsf(x.y), sum.z + fabsf(x.z),
                          sum.w + fabsf(x.w));
        uint64_t four = sign_of(x.x) | sign_of(x.y) << 1 | sign_of(x.z) << 2 | sign_of(x.w) << 3;
        signs |= four << i;
    }
    float count = (float)(first < n ? min(n - first, group) : 1);
    sum = make_float4(sum.x / count, sum.y / count, sum.z / count, sum.w / count);
    float left = __shfl_xor_sync(WHOLE_WARP, sum.x + sum.y + sum.z + sum.w, 1);
    signs |= __shfl_xor_sync(WHOLE_WARP, signs, 1);
    if (column == 0)
        return;
    float mean = left + sum.x + sum.y + sum.z + sum.w;
    uint32_t scale = mean < ENCODING_MAGNITUDE_MIN ? 0 : (__float_as_uint(mean) + 0x8000) >> 16;
    out[scale_unit<1>(first)] = (uint16_t)(isfinite(mean) ? scale : 0x7fc0);
    for (uint32_t i = 0; i < group; i += 16)
        out[value_unit<1>(first + i)] = (uint16_t)(signs >> i);
}

template <uint32_t BITS>
DEVICE void store_tile(const tile &t, shared<uint16_t> units, ptr<uint8_t> block)
{
    ptr<uint32_t> to = as<uint32_t>(block) + t.number * (format<BITS>::tile_units / 2);
    uint32_t last = value_unit<BITS>(t.n - 1) / 2;
    __syncthreads();
    for (uint32_t i = threadIdx.x; i <= last; i += PATH_THREADS)
        to[i] = (uint32_t)units[2 * i] | (uint32_t)units[2 * i + 1] << 16;
}

/* Pointers: table, floats, bytes. */
KERNEL(path_encode, table_params)
{
    const tile t = own_tile(ARG(const kernel_block, 0));
    if (t.n == 0)
        return;
    SHARED(uint16_t, units, format<8>::tile_units);
    ptr<const float> from = ARG(const float, 1) + t.offset;
    ptr<uint8_t> to = ARG(uint8_t, 2) + t.block.offset_bytes;
    switch (t.block.encoding) {
    case ENCODING_INT8: quantize<8>(from, t.n, units); return store_tile<8>(t, units, to);
    case ENCODING_INT4: quantize<4>(from, t.n, units); return store_tile<4>(t, units, to);
    case ENCODING_SIGN: take_signs(from, t.n, units); return store_tile<1>(t, units, to);
    default: return copy_floats(from, as<float>(to) + t.number * PATH_TILE, t.n);
    }
}

/* ---- decoding ---- */
/* The element in the lowest bits of `values`. */
template <uint32_t BITS> DEVICE float decoded(uint32_t values, uint32_t scale)
{
    uint32_t top = values << (32 - BITS);
    if (BITS == 1)
        return __uint_as_float(scale << 16 ^ top);
    return (float)((int32_t)top >> (32 - BITS)) * __uint_as_float(scale << 16);
}

template <uint32_t BITS>
DEVICE void decode_tile(const tile &t, ptr<const uint8_t> block, ptr<float> to)
{
    ptr<const uint16_t> from = as<const uint16_t>(block) + t.number * format<BITS>::tile_units;
    uint32_t scale[PATH_SWEEPS], low[PATH_SWEEPS], high[PATH_SWEEPS];
#pragma unroll
    for (uint32_t k = 0; k < PATH_SWEEPS; k++) {
        uint32_t i = sweep_index(k);
        scale[k] = i < t.n ? from[scale_unit<BITS>(i)] : 0;
        low[k] = i < t.n ? from[value_unit<BITS>(i)] : 0;
        high[k] = BITS == 8 && i + 2 < t.n ? from[value_unit<BITS>(i) + 1] : 0;
    }
#pragma unroll
    for (uint32_t k = 0; k < PATH_SWEEPS; k++) {
        uint32_t i = sweep_index(k), four = (low[k] | high[k] << 16) >> i * BITS % 16;
        store4(to, i, t.n,
               make_float4(decoded<BITS>(four, scale[k]), decoded<BITS>(four >> BITS, scale[k]),
                           decoded<BITS>(four >> 2 * BITS, scale[k]),
                           decoded<BITS>(four >> 3 * BITS, scale[k])));
    }
}

/* Pointers: table, floats, bytes. */
KERNEL(path_decode, table_params)
{
    const tile t = own_tile(ARG(const kernel_block, 0));
    if (t.n == 0)
        return;
    ptr<float> to = ARG(float, 1) + t.offset;
    ptr<const uint8_t> from = ARG(const uint8_t, 2) + t.block.offset_bytes;
    switch (t.block.encoding) {
    case ENCODING_INT8: return decode_tile<8>(t, from, to);
    case ENCODING_INT4: return decode_tile<4>(t, from, to);
    case ENCODING_SIGN: return decode_tile<1>(t, from, to);
    default: return copy_floats(as<const float>(from) + t.number * PATH_TILE, to, t.n);
    }
}
