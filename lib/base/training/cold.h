/* Passes over memory that is in no cache. A CPU's own prefetcher stops at the end of each page, so
 * one core is a quarter faster if it asks ahead. */
#ifndef VIADUCT_BASE_COLD_H
#define VIADUCT_BASE_COLD_H

#include <stddef.h>
#include <stdint.h>
#include <string.h>

#define COLD_LINE_BYTES ((size_t)64)
#define COLD_STEP_BYTES (4 * COLD_LINE_BYTES)
#define COLD_AHEAD_BYTES ((size_t)2048)

/* Calls step() for consecutive parts of both. Each begins at a multiple of 256. Returns the
 * union of the bits that it has returned. */
__attribute__((always_inline)) static inline uint32_t cold_pass(
    uint32_t (*step)(uint8_t *restrict to, const uint8_t *restrict from, size_t bytes),
    void *target, const void *source, size_t bytes)
{
    uint8_t *to = target;
    const uint8_t *from = source;
    uint32_t bits = 0;
    size_t at = 0;
    for (; at + COLD_AHEAD_BYTES + COLD_STEP_BYTES <= bytes; at += COLD_STEP_BYTES) {
        for (size_t line = 0; line < COLD_STEP_BYTES; line += COLD_LINE_BYTES) {
            __builtin_prefetch(to + at + COLD_AHEAD_BYTES + line);
            __builtin_prefetch(from + at + COLD_AHEAD_BYTES + line);
        }
        bits |= step(to + at, from + at, COLD_STEP_BYTES);
    }
    return bits | step(to + at, from + at, bytes - at);
}

static inline uint32_t cold_copy_step(uint8_t *restrict to, const uint8_t *restrict from,
                                      size_t bytes)
{
    if (bytes != COLD_STEP_BYTES) {
        memcpy(to, from, bytes);
        return 0;
    }
    /* For a longer copy, compilers choose a string instruction, which is slow to start. */
    memcpy(to, from, COLD_STEP_BYTES / 2);
    memcpy(to + COLD_STEP_BYTES / 2, from + COLD_STEP_BYTES / 2, COLD_STEP_BYTES / 2);
    return 0;
}

static inline void cold_copy(void *to, const void *from, size_t bytes)
{
    cold_pass(cold_copy_step, to, from, bytes);
}

#endif
