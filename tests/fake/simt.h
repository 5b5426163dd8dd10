/* The execution layer: runs CUDA kernels that were compiled for the host (simt_kernel.h).
 *
 * Each kernel source compiles twice: with nvcc for the plugin, and with g++ for the fake driver
 * (`device/cuda/kernel.cuh`). So kernels use only static shared memory, whole-block barriers and
 * whole-warp shuffles. A CUDA thread is a coroutine here: real threads would be much slower, and
 * would show a race only by chance. Every launch is checked, also in whole runs.
 *
 * - Pointers check bounds and alignment.
 * - Shared and global memory record who read and wrote them, per allocation, so overlapping
 *   arguments are covered. That takes 6 to 30 bytes per byte accessed. Two accesses race unless
 *   both read, both are atomic, or a barrier of their block separates them. The values play no
 *   part.
 * - Two stores of one value race, too: an exception would hide a wrong index. A kernel sets a
 *   common flag with one atomic per warp.
 * - `make kernel-mutants` changes each index and removes each barrier. A test must fail each time.
 * - The host misses races between two launches, and faults of nvcc. `ptx.sh` checks rounding and
 *   vector accesses in the PTX. */
#ifndef VIADUCT_TESTS_FAKE_SIMT_H
#define VIADUCT_TESTS_FAKE_SIMT_H

#include <stddef.h>
#include "lib/device/kernel_abi.h"

struct simt_kernel {
    const char *name;
    size_t params_bytes;
    void (*thread)(const void *params);
    struct simt_kernel *next;
};

/* An argument in host memory. The kernel may access [begin, end). All NULL: no argument.
 * The ranges of two arguments are equal or disjoint. */
struct simt_pointer {
    void *at, *begin, *end;
};

/* Stops the search for races in global memory, which takes 24 bytes per word that a launch touches.
 * Call it before the first launch. Bounds and alignment are still checked. */
void simt_ignore_global_races(void);
/* NULL: no kernel has this name. */
const struct simt_kernel *simt_find(const char *name);
/* Runs the whole grid on the calling thread. Several threads may call it at once. Returns false at
 * the first fault, and `why` names the kernel, the block, the thread and the fault. */
bool simt_run(const struct simt_kernel *k, const unsigned grid[3], const unsigned block[3],
              const struct simt_pointer pointer[KERNEL_ARGUMENTS], const void *params, char *why,
              size_t why_size);

/* ---- for simt_kernel.h ---- */
struct simt_index {
    unsigned x, y, z;
};
struct simt_argument {
    uintptr_t at, begin;
    size_t size_bytes;
    size_t first_word; /* in the history; arguments in one allocation have the same */
};
/* An epoch is the time between two barriers of a block. Epochs only grow. */
struct simt_state {
    struct simt_index thread, block, block_size, grid_size;
    unsigned number; /* of the thread in its block */
    uint64_t epoch, first_epoch;
    const struct simt_argument *argument;
    const struct simt_history *history;
};
extern __thread struct simt_state simt __attribute__((visibility("hidden")));

/* The last accesses to one element of shared memory. */
struct simt_shadow {
    uint64_t write_epoch, read_epoch;
    unsigned writer, reader; /* reader: SIMT_SEVERAL if more than one thread read in the epoch */
};
#define SIMT_SEVERAL (~0u)
struct simt_array {
    const char *name;
    void *data;
    struct simt_shadow *shadow;
    size_t count;
};

void simt_register(struct simt_kernel *k);
/* The address of `name` identifies the array. */
const struct simt_array *simt_shared(const char *name, size_t count, size_t element_bytes);
/* These check and record an access to global memory, and return its address. */
const void *simt_read(const struct simt_argument *a, uintptr_t at, size_t size_bytes,
                      size_t alignment);
void *simt_write(const struct simt_argument *a, uintptr_t at, size_t size_bytes, size_t alignment);
void *simt_atomic(const struct simt_argument *a, uintptr_t at, size_t size_bytes);
void simt_barrier(unsigned line);
/* Waits for the warp and returns the 32 values of its threads. */
const uint64_t *simt_exchange(unsigned mask, uint64_t value, unsigned line);
__attribute__((noreturn, cold, format(printf, 1, 2))) void simt_fault(const char *format, ...);

#endif
