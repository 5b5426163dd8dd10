#include "lib/base/training/topk.h"

#include <math.h>
#include <string.h>

#include "lib/base/base.h"

enum { SIZE_WORDS = 2, VALUE_BITS = 2, LARGE = 1, NEGATIVE = 2, WORD_BITS = 32, DIGIT_BITS = 10 };

static uint32_t group_bits(const struct topk_shape *s, uint32_t low_bits)
{
    return s->k * (VALUE_BITS + low_bits + 1) + ((s->width - 1) >> low_bits);
}

struct topk_shape topk_shape_of(uint64_t elems, double density)
{
    /* Groups are equally wide, so that the last one is not nearly empty. */
    const uint64_t groups = (elems + TOPK_GROUP_ELEMS - 1) / TOPK_GROUP_ELEMS;
    struct topk_shape s = {.elems = elems, .width = (uint32_t)((elems + groups - 1) / groups)};
    s.k = (uint32_t)ceil(density * s.width);
    while (group_bits(&s, s.low_bits + 1) < group_bits(&s, s.low_bits))
        s.low_bits++;
    s.group_words = SIZE_WORDS + (group_bits(&s, s.low_bits) + WORD_BITS - 1) / WORD_BITS;
    s.words = groups * s.group_words;
    return s;
}

/* ---- which elements are sent ---- */
/* Returns a key that has the order of the magnitudes, with NaN above all. */
static uint32_t key_of(float value)
{
    uint32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits << 1;
}

/* Finds the key of the *k-th largest value, digit by digit. *k becomes how many of them have it. */
static uint32_t least_key(const float *values, uint32_t count, uint32_t *k)
{
    uint32_t keys[TOPK_GROUP_ELEMS], least = 0;
    for (uint32_t i = 0; i < count; i++)
        keys[i] = key_of(values[i]);
    for (unsigned known = 0; known < WORD_BITS; known += DIGIT_BITS) {
        uint16_t counts[1 << DIGIT_BITS] = {0};
        for (uint32_t i = 0; i < count; i++)
            counts[keys[i] >> (WORD_BITS - DIGIT_BITS)]++;
        uint32_t digit = ARRAY_LEN(counts) - 1, kept = 0;
        while (counts[digit] < *k)
            *k -= counts[digit--];
        least |= digit << (WORD_BITS - DIGIT_BITS) >> known;
        for (uint32_t i = 0; i < count; i++) {
            const uint32_t key = keys[i];
            keys[kept] = key << DIGIT_BITS;
            kept += key >> (WORD_BITS - DIGIT_BITS) == digit;
        }
        count = kept;
    }
    return least;
}

/* Picks the places of the k largest magnitudes, and returns their number. The lower wins a tie. */
static uint32_t choose(const float *values, uint32_t count, uint32_t k, uint16_t *places)
{
    uint32_t ties = MIN(k, count), chosen = 0;
    const uint32_t least = least_key(values, count, &ties);
    for (uint32_t i = 0; i < count; i++) {
        const uint32_t key = key_of(values[i]);
        places[chosen] = (uint16_t)i;
        chosen += key > least;
        if (key == least && key && ties) {
            chosen++;
            ties--;
        }
    }
    return chosen;
}

/* Returns the mean of `counted` values among zeros, and overwrites them. The upper half is added to
 * the lower one until one sum is left. A GPU can keep that order:
 * python/viaduct/common/tensors/topk_codec.py. */
static double mean_of(double *sums, uint32_t length, uint32_t counted)
{
    if (length == 0 || counted == 0)
        return 0;
    for (uint32_t half = TOPK_GROUP_ELEMS / 2; half > 0; half /= 2) {
        for (uint32_t i = half; i < length; i++)
            sums[i - half] += sums[i];
        length = MIN(length, half);
    }
    return isnan(sums[0]) ? NAN : sums[0] / counted;
}

/* Sets the mean magnitudes below and above the mean of all, and returns that mean. */
static double find_sizes(const float *values, uint32_t count, float sizes[SIZE_WORDS])
{
    double sums[SIZE_WORDS][TOPK_GROUP_ELEMS];
    uint32_t large = 0;
    for (uint32_t i = 0; i < count; i++)
        sums[0][i] = fabsf(values[i]);
    const double middle = mean_of(sums[0], count, count);
    for (uint32_t i = 0; i < count; i++) {
        const bool is_large = fabsf(values[i]) > middle;
        sums[0][i] = sums[LARGE][i] = 0;
        sums[is_large][i] = fabsf(values[i]);
        large += is_large;
    }
    sizes[0] = (float)mean_of(sums[0], count, count - large);
    sizes[LARGE] = (float)mean_of(sums[LARGE], count, large);
    return middle;
}

/* ---- the bits of a group ---- */
static void put_bits(uint32_t *words, uint32_t at, uint32_t count, uint32_t bits)
{
    const uint64_t shifted = (uint64_t)bits << at % WORD_BITS;
    words[at / WORD_BITS] |= (uint32_t)shifted;
    words[(at + count - 1) / WORD_BITS] |= (uint32_t)(shifted >> WORD_BITS);
}

static uint32_t get_bits(const uint32_t *words, uint32_t at, uint32_t count)
{
    const uint64_t last = words[(at + count - 1) / WORD_BITS];
    return (uint32_t)((last << WORD_BITS | words[at / WORD_BITS]) >> at % WORD_BITS) &
           ((1U << count) - 1);
}

static void encode_group(const struct topk_shape *s, float *values, uint32_t count, uint32_t *code)
{
    uint16_t places[TOPK_GROUP_ELEMS];
    float sent[TOPK_GROUP_ELEMS], sizes[SIZE_WORDS];
    const uint32_t chosen = choose(values, count, s->k, places),
                   entry_bits = VALUE_BITS + s->low_bits;
    for (uint32_t i = 0; i < chosen; i++)
        sent[i] = values[places[i]];
    const double middle = find_sizes(sent, chosen, sizes);
    memcpy(code, sizes, sizeof sizes);
    memset(values, 0, count * sizeof *values);
    for (uint32_t i = 0; i < chosen; i++) {
        const uint32_t large = fabsf(sent[i]) > middle, low = places[i] & ((1U << s->low_bits) - 1);
        put_bits(code + SIZE_WORDS, i * entry_bits, entry_bits,
                 low << VALUE_BITS | (signbit(sent[i]) ? NEGATIVE : 0) | large);
        put_bits(code + SIZE_WORDS, s->k * entry_bits + i + (places[i] >> s->low_bits), 1, 1);
        values[places[i]] = copysignf(sizes[large], sent[i]);
    }
}

static const char *add_group(const struct topk_shape *s, const uint32_t *code, float factor,
                             float *total, uint32_t count)
{
    float sizes[SIZE_WORDS];
    memcpy(sizes, code, sizeof sizes);
    if (sizes[0] < 0 || sizes[LARGE] < 0)
        return "it has a negative size";
    const float small = sizes[0] * factor, large = sizes[LARGE] * factor,
                values[1 << VALUE_BITS] = {small, large, -small, -large};
    const uint32_t *bits = code + SIZE_WORDS, entry_bits = VALUE_BITS + s->low_bits,
                   first_mark = s->k * entry_bits;
    uint32_t i = 0, lowest = 0, mask = UINT32_MAX << first_mark % WORD_BITS;
    for (uint32_t word = first_mark / WORD_BITS; word < s->group_words - SIZE_WORDS; word++) {
        for (uint32_t marks = bits[word] & mask; marks; marks &= marks - 1, i++) {
            if (i == s->k)
                return "it has too many entries";
            const uint32_t entry = get_bits(bits, i * entry_bits, entry_bits),
                           mark = word * WORD_BITS + (uint32_t)__builtin_ctz(marks) - first_mark,
                           place = (mark - i) << s->low_bits | entry >> VALUE_BITS;
            if (place < lowest || place >= count)
                return "its places are out of order, or outside of their group";
            if (total)
                total[place] += values[entry % ARRAY_LEN(values)];
            lowest = place + 1;
        }
        mask = UINT32_MAX;
    }
    return NULL;
}

/* ---- a tensor ---- */
static uint32_t group_elems(const struct topk_shape *s, uint64_t first)
{
    return (uint32_t)MIN((uint64_t)s->width, s->elems - first);
}

void topk_encode(const struct topk_shape *shape, float *values, uint32_t *code)
{
    memset(code, 0, shape->words * sizeof *code);
    for (uint64_t at = 0; at < shape->elems; at += shape->width, code += shape->group_words)
        encode_group(shape, values + at, group_elems(shape, at), code);
}

const char *topk_add(const struct topk_shape *shape, const uint32_t *code, uint64_t words,
                     float factor, float *total)
{
    const char *why = words == shape->words ? NULL : "its length does not fit its tensor";
    for (uint64_t at = 0; !why && at < shape->elems; at += shape->width, code += shape->group_words)
        why = add_group(shape, code, factor, total ? total + at : NULL, group_elems(shape, at));
    return why;
}
