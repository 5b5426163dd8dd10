#include "lib/base/training/encoding.h"

#include <math.h>
#include <string.h>

#include "lib/base/base.h"

#define SCALE_BYTES 2

static const struct {
    uint32_t group, bits;
    float largest;
} kind[ENCODINGS] = {
    [ENCODING_INT8] = {128, 8, 127}, [ENCODING_INT4] = {64, 4, 7}, [ENCODING_SIGN] = {64, 1, 0}};

static size_t group_bytes(enum encoding e)
{
    return SCALE_BYTES + (size_t)kind[e].group * kind[e].bits / 8;
}

size_t encoding_bytes(enum encoding e, uint64_t elems)
{
    if (e == ENCODING_FLOAT32)
        return (size_t)elems * sizeof(float);
    if (e == ENCODING_BFLOAT16)
        return (size_t)(elems + elems % 2) * sizeof(uint16_t);
    uint64_t whole = elems / kind[e].group, rest = elems % kind[e].group;
    size_t bytes = (size_t)whole * group_bytes(e);
    if (rest)
        bytes += SCALE_BYTES + (size_t)(rest * kind[e].bits + 7) / 8;
    return (bytes + 3) & ~(size_t)3;
}

/* ---- scales ---- */
static float scale_value(uint16_t scale)
{
    uint32_t bits = (uint32_t)scale << 16;
    float value;
    memcpy(&value, &bits, sizeof value);
    return value;
}

/* magnitudes: the bits of the group's largest, without its sign. As integers they are in order, and
 * those that are not finite are the largest. */
static uint16_t scale_of(uint32_t magnitude, float largest)
{
    const uint32_t infinity = 0x7f800000;
    float value;
    if (magnitude >= infinity)
        return (uint16_t)(infinity >> 16);
    memcpy(&value, &magnitude, sizeof value);
    if (value < ENCODING_MAGNITUDE_MIN)
        return 0;
    value /= largest;
    uint32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return (uint16_t)((bits + 0xffff) >> 16);
}

/* ---- groups ---- */
/* count is a constant for all groups but the last, so that the compiler makes vectors of it. */
static inline uint16_t quantize(const float *from, uint32_t count, float largest, int8_t *to)
{
    uint32_t magnitude = 0;
    for (uint32_t i = 0; i < count; i++) {
        uint32_t bits;
        memcpy(&bits, from + i, sizeof bits);
        bits &= 0x7fffffff;
        magnitude = bits > magnitude ? bits : magnitude;
    }
    uint16_t scale = scale_of(magnitude, largest);
    float inverse = scale && isfinite(scale_value(scale)) ? 1 / scale_value(scale) : 0;
    if (inverse == 0) {
        memset(to, 0, count);
        return scale;
    }
    for (uint32_t i = 0; i < count; i++) {
        float x = from[i] * inverse;
        to[i] = (int8_t)(int32_t)(x + (x < 0 ? -0.5f : 0.5f));
    }
    return scale;
}

/* ---- groups of signs ---- */
/* One order of summation, so that all machines have the same bits. */
static inline uint16_t mean_scale(const float *from, uint32_t count)
{
    float sum[8] = {0}, mean = 0;
    for (uint32_t i = 0; i < count; i += 8)
        for (uint32_t k = 0; k < MIN(count - i, 8u); k++)
            sum[k] += fabsf(from[i + k]);
    for (uint32_t k = 0; k < 8; k++)
        mean += sum[k] / (float)count;
    if (!isfinite(mean))
        return 0x7fc0; /* a NaN */
    uint32_t bits;
    memcpy(&bits, &mean, sizeof bits);
    return mean < ENCODING_MAGNITUDE_MIN ? 0 : (uint16_t)((bits + 0x8000) >> 16);
}

/* count is a constant for all groups but the last. */
static inline void write_signs(const float *from, uint32_t count, uint8_t *to)
{
    uint8_t sign[64] = {0};
    uint16_t scale = mean_scale(from, count);
    to[0] = (uint8_t)scale;
    to[1] = (uint8_t)(scale >> 8);
    to += SCALE_BYTES;
    for (uint32_t i = 0; i < count; i++) {
        uint32_t bits;
        memcpy(&bits, from + i, sizeof bits);
        sign[i] = (uint8_t)(bits >> 31);
    }
    for (uint32_t i = 0; i < count; i += 8) {
        uint64_t eight;
        memcpy(&eight, sign + i, sizeof eight);
        /* byte k, which is 0 or 1, becomes bit k of the highest byte */
        *to++ = (uint8_t)(eight * 0x0102040810204080 >> 56);
    }
}

static inline void read_signs(const uint8_t *from, uint32_t count, float *to)
{
    uint32_t scale = (uint32_t)(from[0] | from[1] << 8) << 16;
    from += SCALE_BYTES;
    for (uint32_t i = 0; i < count; i++) {
        uint32_t bits = scale ^ (uint32_t)(from[i / 8] >> i % 8 & 1) << 31;
        memcpy(to + i, &bits, sizeof bits);
    }
}

static void write_group(enum encoding e, const float *from, uint32_t count, uint8_t *to)
{
    if (e == ENCODING_SIGN) {
        if (count == 64)
            write_signs(from, 64, to);
        else
            write_signs(from, count, to);
        return;
    }
    int8_t q[ENCODING_GROUP_MAX] = {0};
    uint16_t scale = e == ENCODING_INT8 ? count == 128 ? quantize(from, 128, 127, q)
                                                       : quantize(from, count, 127, q)
                     : count == 64      ? quantize(from, 64, 7, q)
                                        : quantize(from, count, 7, q);
    to[0] = (uint8_t)scale;
    to[1] = (uint8_t)(scale >> 8);
    to += SCALE_BYTES;
    if (e == ENCODING_INT8)
        memcpy(to, q, count);
    else
        for (uint32_t i = 0; i < (count + 1) / 2; i++)
            to[i] = (uint8_t)((q[2 * i] & 15) | (q[2 * i + 1] & 15) << 4);
}

static inline void spread(enum encoding e, const uint8_t *from, uint32_t count, float scale,
                          float *to)
{
    if (e == ENCODING_INT8) {
        for (uint32_t i = 0; i < count; i++)
            to[i] = (float)(int8_t)from[i] * scale;
        return;
    }
    int8_t q[ENCODING_GROUP_MAX] = {0}; /* the compiler makes vectors only of two such loops */
    for (size_t i = 0; i < (count + 1) / 2; i++) {
        q[2 * i] = (int8_t)(((from[i] & 15) ^ 8) - 8);
        q[2 * i + 1] = (int8_t)(((from[i] >> 4) ^ 8) - 8);
    }
    for (uint32_t i = 0; i < count; i++)
        to[i] = (float)q[i] * scale;
}

static void read_group(enum encoding e, const uint8_t *from, uint32_t count, float *to)
{
    if (e == ENCODING_SIGN) {
        if (count == 64)
            read_signs(from, 64, to);
        else
            read_signs(from, count, to);
        return;
    }
    float scale = scale_value((uint16_t)(from[0] | from[1] << 8));
    from += SCALE_BYTES;
    if (e == ENCODING_INT8 && count == 128)
        spread(ENCODING_INT8, from, 128, scale, to);
    else if (e == ENCODING_INT4 && count == 64)
        spread(ENCODING_INT4, from, 64, scale, to);
    else
        spread(e, from, count, scale, to);
}

/* ---- bfloat16 ---- */
static void write_halves(const float *restrict from, uint64_t count, uint8_t *restrict to)
{
    for (uint64_t i = 0; i < count; i++) {
        uint32_t bits;
        memcpy(&bits, from + i, sizeof bits);
        bits = (bits & 0x7fffffff) > 0x7f800000 ? 0x7fc00000 : bits + 0x7fff + (bits >> 16 & 1);
        uint16_t half = (uint16_t)(bits >> 16);
        memcpy(to + i * sizeof half, &half, sizeof half);
    }
}

static inline uint16_t half_at(const uint8_t *from, uint64_t i)
{
    uint16_t half;
    memcpy(&half, from + i * sizeof half, sizeof half);
    return half;
}

static void read_halves(const uint8_t *restrict from, uint64_t count, float *restrict to)
{
    for (uint64_t i = 0; i < count; i++)
        to[i] = scale_value(half_at(from, i));
}

/* As integers, magnitudes are in order, and a NaN is the largest. */
static float largest_half(const uint8_t *from, uint64_t count)
{
    int16_t largest = 0;
    for (uint64_t i = 0; i < count; i++) {
        int16_t magnitude = (int16_t)(half_at(from, i) & 0x7fff);
        if (magnitude > largest)
            largest = magnitude;
    }
    return scale_value((uint16_t)largest);
}

/* ---- blocks ---- */
void encoding_write(enum encoding e, const float *from, uint64_t elems, uint8_t *to)
{
    size_t bytes = encoding_bytes(e, elems);
    if (e == ENCODING_FLOAT32) {
        memcpy(to, from, bytes);
        return;
    }
    if (bytes >= 4) /* what fills up the last bytes */
        memset(to + bytes - 4, 0, 4);
    if (e == ENCODING_BFLOAT16) {
        write_halves(from, elems, to);
        return;
    }
    for (uint64_t at = 0; at < elems; at += kind[e].group, to += group_bytes(e))
        write_group(e, from + at, (uint32_t)MIN(elems - at, kind[e].group), to);
}

void encoding_read(enum encoding e, const uint8_t *from, uint64_t first, uint64_t count, float *to)
{
    if (e == ENCODING_FLOAT32) {
        memcpy(to, from + first * sizeof(float), (size_t)count * sizeof(float));
        return;
    }
    if (e == ENCODING_BFLOAT16) {
        read_halves(from + first * sizeof(uint16_t), count, to);
        return;
    }
    CHECK(first % kind[e].group == 0);
    from += first / kind[e].group * group_bytes(e);
    for (uint64_t at = 0; at < count; at += kind[e].group, from += group_bytes(e))
        read_group(e, from, (uint32_t)MIN(count - at, kind[e].group), to + at);
}

bool encoding_is_below(enum encoding e, const uint8_t *from, uint64_t elems, float limit)
{
    const float integer_max = 128;
    if (e == ENCODING_BFLOAT16)
        return largest_half(from, elems) < limit;
    for (uint64_t at = 0; at < elems; at += kind[e].group, from += group_bytes(e))
        if (!(fabsf(scale_value((uint16_t)(from[0] | from[1] << 8))) * integer_max < limit))
            return false;
    return true;
}
