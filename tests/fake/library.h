/* What the fakes of cuBLASLt and cuDNN share. */
#ifndef VIADUCT_TESTS_FAKE_LIBRARY_H
#define VIADUCT_TESTS_FAKE_LIBRARY_H

#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include "tests/fake/driver.h"

#define REQUIRE(condition) \
    ((condition) ? (void)0 : fake_cuda_misuse("%s: %s requires %s", __FILE__, __func__, #condition))

#define NEW(type, ...) copy_of(&(type){__VA_ARGS__}, sizeof(type))
static inline void *copy_of(const void *value, size_t size_bytes)
{
    void *copy = malloc(size_bytes);
    REQUIRE(copy);
    return memcpy(copy, value, size_bytes);
}

static inline void *on_host(const void *pointer, size_t size_bytes, size_t alignment_bytes)
{
    void *inside_an_allocation = fake_cuda_translate(pointer, size_bytes);
    REQUIRE(inside_an_allocation);
    REQUIRE((uintptr_t)pointer % alignment_bytes == 0);
    return inside_an_allocation;
}

static inline bool disjoint(const void *a, size_t a_bytes, const void *b, size_t b_bytes)
{
    return (uintptr_t)a + a_bytes <= (uintptr_t)b || (uintptr_t)b + b_bytes <= (uintptr_t)a;
}

#endif
