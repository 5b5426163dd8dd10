/* The execution layer runs correct kernels and names the fault of each wrong one. Prints TAP. */
#include <stdio.h>
#include <string.h>

#include "device/cuda/kernel.cuh"

#define THREADS 64u
#define BLOCKS 2u
#define ME (threadIdx.y * blockDim.x + threadIdx.x)
#define OUT (ARG(uint32_t, 0) + blockIdx.z * THREADS)

KERNEL(correct, int)
{
    SHARED(uint32_t, s, THREADS);
    s[ME] = ME;
    s[ME] += 1000 * blockIdx.z;
    __syncthreads();
    uint32_t x = __shfl_xor_sync(WHOLE_WARP, s[THREADS - 1 - ME], 1);
    OUT[ME] = __shfl_down_sync(WHOLE_WARP, x, 2) + 10000 * __shfl_sync(WHOLE_WARP, ME, 5) +
              100 * __any_sync(WHOLE_WARP, ME == WARP + 8);
}

static uint32_t expected(uint32_t block, uint32_t me)
{
    uint32_t source = me % WARP < WARP - 2 ? me + 2 : me;
    return THREADS - 1 - (source ^ 1) + 1000 * block + 10000 * (me / WARP * WARP + 5) +
           100 * (me / WARP == 1);
}

/* The next two give the right values in the order in which the layer runs the threads. */
KERNEL(read_after_write, int)
{
    SHARED(uint32_t, s, THREADS);
    s[ME] = 1;
    OUT[ME] = s[0];
}

KERNEL(write_after_read, int)
{
    SHARED(uint32_t, s, THREADS);
    s[ME] = 1;
    __syncthreads();
    s[ME] = s[THREADS - 1];
}

KERNEL(two_writers, int)
{
    SHARED(uint32_t, s, 1);
    s[0] = ME;
}

KERNEL(left_by_another_block, int)
{
    SHARED(uint32_t, s, THREADS);
    if (blockIdx.z == 1)
        s[ME] = 1;
    OUT[ME] = s[ME];
}

KERNEL(past_shared, int)
{
    SHARED(uint32_t, s, THREADS);
    s[ME + 1] = 1;
}

KERNEL(past_global, int)
{
    OUT[ME + 1] = 1;
}

KERNEL(before_global, int)
{
    OUT[-1] = 1;
}

KERNEL(null_argument, int)
{
    *ARG(float, 1) = 1;
}

KERNEL(misaligned, int)
{
    *as<float4>(OUT + 1) = {};
}

KERNEL(thread_skips_barrier, int)
{
    if (ME != 40)
        __syncthreads();
}

KERNEL(warps_at_two_barriers, int)
{
    if (ME < WARP)
        __syncthreads();
    else
        __syncthreads();
}

KERNEL(thread_skips_shuffle, int)
{
    if (ME > 0)
        __shfl_sync(WHOLE_WARP, 1, 0);
}

static const struct {
    const char *kernel, *fault;
    unsigned blocks = BLOCKS;
} cases[] = {
    {"read_after_write", "thread 1: missing barrier: another thread wrote s[0]"},
    {"write_after_read", "thread 63: missing barrier: another thread read s[63]"},
    {"two_writers", "another thread wrote s[0]"},
    {"left_by_another_block", "block (0, 0, 0), thread 0: s[0] is uninitialized"},
    {"past_shared", "out of bounds: s[64]"},
    {"past_global", "out of bounds: byte 512"},
    {"before_global", "out of bounds: byte -4"},
    {"null_argument", "out of bounds"},
    {"misaligned", "misaligned access of 16 bytes"},
    {"thread_skips_barrier", "thread 40: divergence"},
    {"warps_at_two_barriers", "divergence"},
    {"thread_skips_shuffle", "divergence"},
    {"correct", "outside CUDA's limits", 65536},
    {"correct", nullptr},
};

int main()
{
    alignas(16) static uint32_t out[BLOCKS * THREADS];
    const simt_pointer pointer[KERNEL_ARGUMENTS] = {{out, out, out + BLOCKS * THREADS}};
    int n = 0, failed = 0;
    for (const auto &c : cases) {
        const unsigned grid[] = {1, 1, c.blocks}, block[] = {THREADS / 4, 4, 1};
        char why[300] = "no fault";
        bool ok = simt_run(simt_find(c.kernel), grid, block, pointer, &n, why, sizeof why);
        if (c.fault)
            ok = !ok && strstr(why, c.fault);
        for (uint32_t i = 0; !c.fault && i < BLOCKS * THREADS; i++)
            ok = ok && out[i] == expected(i / THREADS, i % THREADS);
        printf("%s %d - %s\n# %s\n", ok ? "ok" : "not ok", ++n, c.kernel, why);
        failed += !ok;
    }
    printf("1..%d\n", n);
    return failed;
}
