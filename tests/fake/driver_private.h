/* What the files of the fake driver share. One lock guards all of its state. */
#ifndef VIADUCT_TESTS_FAKE_DRIVER_PRIVATE_H
#define VIADUCT_TESTS_FAKE_DRIVER_PRIVATE_H

#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#pragma GCC visibility push(default)
#include <cuda.h>
#pragma GCC visibility pop

#include "tests/fake/driver.h"
#include "tests/fake/simt.h"

struct CUctx_st {
    int index, physical; /* after and before CUDA_VISIBLE_DEVICES */
    bool retained;
    CUresult fault;
    uint64_t peers; /* bit i: it may access the memory of GPU i */
    size_t used_bytes;
    CUstream default_stream;
};

extern struct fake_driver {
    pthread_mutex_t lock;
    size_t memory_bytes;
    unsigned delay_us;
} fake;

#define REQUIRE(condition, what)                        \
    do {                                                \
        if (!(condition))                               \
            fake_cuda_misuse("%s: %s", __func__, what); \
    } while (0)

/* Holds the lock until the end of the block. */
#define LOCKED __attribute__((cleanup(fake_unlock))) int locked = pthread_mutex_lock(&fake.lock)
void fake_unlock(int *locked);

/* The start of a driver function: takes the lock, and returns a fault or an injected error. */
enum needs { NEEDS_INIT, NEEDS_CONTEXT };
#define ENTER(needs)                                \
    LOCKED;                                         \
    CUresult refused = fake_admit(__func__, needs); \
    if (refused)                                    \
    return refused
CUresult fake_admit(const char *function, enum needs needs);

CUcontext fake_context(void); /* of this thread; NULL: none */
void fake_push(CUcontext context);
void *fake_new(size_t size_bytes);

/* These need the lock. Those that wait release it meanwhile. */
void fake_submit(CUstream stream, void (*fn)(void *), const void *argument, size_t size_bytes);
CUresult fake_drain(CUstream stream);
void fake_drain_context(void);
bool fake_captures(CUstream stream);
/* A kernel's view of a device pointer. False: the current GPU cannot access it. */
bool fake_resolve(const void *pointer, struct simt_pointer *out);

#endif
