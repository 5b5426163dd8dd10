/* How a block of gradients lies in a message, and at the parameter servers until it is summed.
 *
 * ENCODING_INT8 and ENCODING_INT4 cut a block into groups. A group has one scale and a small
 * integer for each element: value = scale * integer. The scale is the group's largest magnitude
 * over 127 or 7, as a bfloat16 that is rounded up, so no element is cut off. The same floats give
 * the same bytes on every machine. A group with an infinity or a NaN decodes to NaNs only.
 *
 * ENCODING_SIGN is for the moments of an optimizer, which bear more: an element is the scale or its
 * negative, and the scale is the group's mean magnitude. What a round leaves out is part of the
 * next round's change. bench/local_steps.py measures what that costs.
 *
 * ENCODING_BFLOAT16 rounds each element to the nearest, and a tie to even. Infinities and subnormal
 * values stay, and every NaN becomes 0x7fc0. Runs with lanes do not have it. */
#ifndef VIADUCT_BASE_ENCODING_H
#define VIADUCT_BASE_ENCODING_H

#include <stddef.h>
#include <stdint.h>

enum encoding {
    ENCODING_FLOAT32,
    ENCODING_INT8, /* groups of 128 elements: 8.125 bits for each */
    ENCODING_INT4, /* groups of 64 elements: 4.25 bits for each */
    ENCODING_SIGN, /* groups of 64 elements: 1.25 bits for each */
    ENCODING_BFLOAT16
};
#define ENCODINGS 4 /* that runs with lanes and their GPU kernels have */
#define CODECS 3    /* those of them that are for gradients */
/* A part of a block that is decoded by itself begins at a multiple of this. */
#define ENCODING_GROUP_MAX 128
/* A group below this magnitude becomes zero: the reciprocal of its scale could be infinite. */
#define ENCODING_MAGNITUDE_MIN 1e-30f

/* Size of an encoded block in bytes: a multiple of 4. */
size_t encoding_bytes(enum encoding e, uint64_t elems);
/* to: encoding_bytes(e, elems) bytes; those after the last group are zero. */
void encoding_write(enum encoding e, const float *from, uint64_t elems, uint8_t *to);
/* Elements [first, first + count) of a block that begins at `from`, which has any alignment. */
void encoding_read(enum encoding e, const uint8_t *from, uint64_t first, uint64_t count, float *to);
/* True only if every element decodes to a magnitude below `limit`; of groups it reads only the
 * scales. Not for ENCODING_FLOAT32. */
bool encoding_is_below(enum encoding e, const uint8_t *from, uint64_t elems, float limit);

#endif
