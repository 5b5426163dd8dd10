/* What the fake libcuda.so.1 offers to the other fake libraries and to tests. A `stream` is a
 * CUstream or a cudaStream_t. The fake ends the process with a message at each misuse.
 *
 * Variables, read by cuInit:
 *   FAKE_CUDA_GPUS        number of GPUs (4); CUDA_VISIBLE_DEVICES selects among them
 *   FAKE_CUDA_MEMORY_MB   memory per GPU and process (16384)
 *   FAKE_CUDA_VERSION     of the driver, as in CUDA_VERSION (that of cuda.h)
 *   FAKE_CUDA_CAPABILITY  compute capability times ten (90)
 *   FAKE_CUDA_DELAY_US    an idle stream starts late by a random time up to this (300)
 *   FAKE_CUDA_RACES       0: do not look for races in global memory; for large models (1)
 *   FAKE_CUDA_TRAFFIC     a file; each copy appends "to-host BYTES" or "to-device BYTES"
 *   FAKE_CUDA_FAIL        FUNCTION:N:CODE; the Nth call of a driver function returns CODE
 *   FAKE_CUDA_WRONG       WHAT:HOW:GPU:N spoils that work on that GPU, from its Nth time on. WHAT
 *                         is a kernel's name, to-host, to-device, on-device, matmul, matmul-call,
 *                         convolution or graph. HOW is skip, crash, hang, fault, or flipK: a sign
 *                         changes in the result, for a kernel at its pointer K. With `short`, a
 *                         kernel runs only its first 8 thread blocks */
#ifndef VIADUCT_TESTS_FAKE_DRIVER_H
#define VIADUCT_TESTS_FAKE_DRIVER_H

#include <stddef.h>

#pragma GCC visibility push(default)

/* Runs fn on the stream's thread, in order, with a 16-byte aligned copy of the argument. fn may
 * block. A capturing stream records the call, and each replay gets a fresh copy. The stream's
 * context must be current. Returns a CUresult. */
int fake_cuda_enqueue(void *stream, void (*fn)(void *argument), const void *argument,
                      size_t size_bytes);
/* The host address of device memory. NULL unless the range lies in one live allocation that the
 * current GPU can access. Inside fn the stream's GPU is current. */
void *fake_cuda_translate(const void *pointer, size_t size_bytes);
/* The index of the GPU whose context is current on this thread, or -1. */
int fake_cuda_current(void);
int fake_cuda_stream_gpu(void *stream);
bool fake_cuda_capturing(void *stream);
/* Destroys the current context as a faulting kernel does: all later calls return `result`. */
void fake_cuda_fault(int result);
/* Replaces FAKE_CUDA_FAIL, and counts calls from now on. NULL: no call fails. */
void fake_cuda_fail(const char *setting);
/* Call it where the work runs, in its context. It may crash or hang. Returns K for flipK. */
enum { FAKE_RIGHT = -1, FAKE_SKIP = -2, FAKE_SHORT = -3 };
int fake_cuda_wrong(const char *what);
static inline void fake_flip(void *word)
{
    ((unsigned char *)word)[3] ^= 0x80;
}
__attribute__((noreturn)) void fake_cuda_crash(void);
__attribute__((noreturn, format(printf, 1, 2))) void fake_cuda_misuse(const char *format, ...);

#pragma GCC visibility pop

#endif
