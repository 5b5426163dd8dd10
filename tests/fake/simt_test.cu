/* The execution layer runs correct kernels and names the fault of each wrong one. Prints TAP. */
#include <stdio.h>
#include <string.h>

#include "lib/device/cuda/kernel.cuh"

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
    ARG(uint32_t, 0)[-1] = 1;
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

/* ---- global memory. Argument 2 begins one word behind argument 0. ---- */
#define IS(block, thread) (blockIdx.z == (block) && ME == (thread))
#define WORDS ARG(uint32_t, 0)

DEVICE void look(uint32_t)
{
}

/* Barriers order a block. Neighbouring bytes, common reads and common atomics are no races. */
KERNEL(no_race, int)
{
    as<uint8_t>(OUT)[ME] = 1;
    as<uint8_t>(OUT)[THREADS + 2 * ME + 1] = 1;
    __syncthreads();
    look(OUT[0]);
    __syncthreads();
    atomicAdd(&OUT[0], 1);
    __syncthreads();
    if (ME + 1 < THREADS)
        (ARG(uint32_t, 2) + blockIdx.z * THREADS)[ME] += OUT[ME + 1];
    __syncthreads();
    OUT[ME] = expected(blockIdx.z, ME);
}

KERNEL(blocks_share, int)
{
    look(WORDS[0]);
    atomicAdd(&WORDS[1], 1);
    if (ME == 0)
        as<uint8_t>(WORDS + 2)[blockIdx.z] = 1;
}

KERNEL(same_value, int)
{
    OUT[3] = 1;
}

KERNEL(global_read_after_write, int)
{
    OUT[ME] = OUT[0];
}

KERNEL(global_write_after_read, int)
{
    OUT[ME] = OUT[THREADS - 1];
}

/* A shuffle orders no memory. The writer is also the first reader, or the last one. */
template <unsigned WRITER> DEVICE void read_and_write()
{
    if (ME < 2)
        look(OUT[0]);
    __shfl_sync(WHOLE_WARP, 1, 0);
    if (ME == WRITER)
        OUT[0] += 1;
}

KERNEL(first_reader_writes, int)
{
    read_and_write<0>();
}

KERNEL(last_reader_writes, int)
{
    read_and_write<1>();
}

/* Neither a barrier nor the block's own read hides the other block's read. */
KERNEL(block_writes_after_read, int)
{
    if (ME == 5)
        look(WORDS[2]);
    __syncthreads();
    if (IS(0, 5))
        WORDS[2] = 1;
}

KERNEL(block_reads_after_write, int)
{
    if (IS(1, 7))
        WORDS[2] = 1;
    __syncthreads();
    if (blockIdx.z < 2)
        look(WORDS[2]);
}

KERNEL(atomic_after_write, int)
{
    if (IS(1, 0))
        WORDS[0] = 0;
    __syncthreads();
    atomicAdd(&WORDS[0], 1);
}

KERNEL(atomic_after_read, int)
{
    look(OUT[0]);
    if (ME == 9)
        atomicExch(&OUT[0], 1);
}

KERNEL(read_after_atomic, int)
{
    atomicAdd(&OUT[0], 1);
    if (ME == 9)
        look(OUT[0]);
}

KERNEL(write_after_atomic, int)
{
    if (ME == 0)
        atomicAdd(&OUT[0], 1);
    if (ME == 9)
        OUT[0] = 1;
}

KERNEL(byte_after_vector, int)
{
    if (IS(0, 0))
        *as<float4>(WORDS) = {};
    if (IS(0, 1))
        look(as<const uint8_t>(WORDS)[14]);
}

KERNEL(vector_after_byte, int)
{
    if (IS(0, 0))
        look(as<const uint8_t>(WORDS)[14]);
    if (IS(0, 1))
        *as<float4>(WORDS) = {};
}

KERNEL(aliased_arguments, int)
{
    if (blockIdx.z == 0)
        ARG(uint32_t, 2)[ME] = ARG(const uint32_t, 0)[ME];
}

static const struct {
    const char *kernel, *fault;
    unsigned blocks = BLOCKS;
    bool has_result = true;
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
    {"same_value", "same_value, block (0, 0, 1), thread 1: race: its write at byte 268 of "
                   "argument 0, and the write of block (0, 0, 1), thread 0"},
    {"global_read_after_write", "thread 1: race: its read at byte 256"},
    {"global_write_after_read", "thread 63: race: its write at byte 508"},
    {"first_reader_writes", "the read of block (0, 0, 1), thread 1"},
    {"last_reader_writes", "the read of block (0, 0, 1), thread 0"},
    {"block_writes_after_read", "the read of block (0, 0, 2), thread 5", 3},
    {"block_reads_after_write", "the write of block (0, 0, 1), thread 7", 3},
    {"atomic_after_write", "block (0, 0, 0), thread 0: race: its atomic"},
    {"atomic_after_read", "thread 9: race: its atomic"},
    {"read_after_atomic", "thread 9: race: its read"},
    {"write_after_atomic", "and the atomic of block (0, 0, 1), thread 0"},
    {"byte_after_vector", "its read at byte 14"},
    {"vector_after_byte", "its write at byte 14"},
    {"aliased_arguments", "thread 1: race: its read at byte 4 of argument 0, and the write"},
    {"no_race", nullptr},
    {"blocks_share", nullptr, BLOCKS, false},
    {"correct", "outside CUDA's limits", 65536},
    {"correct", nullptr},
};

int main()
{
    alignas(16) static uint32_t out[BLOCKS * THREADS];
    uint32_t *end = out + BLOCKS * THREADS;
    const simt_pointer pointer[KERNEL_ARGUMENTS] = {{out, out, end}, {}, {out + 1, out, end}};
    int n = 0, failed = 0;
    for (const auto &c : cases) {
        const unsigned grid[] = {1, 1, c.blocks}, block[] = {THREADS / 4, 4, 1};
        char why[300] = "no fault";
        memset(out, 0, sizeof out);
        bool ok = simt_run(simt_find(c.kernel), grid, block, pointer, &n, why, sizeof why);
        if (c.fault)
            ok = !ok && strstr(why, c.fault);
        for (uint32_t i = 0; !c.fault && c.has_result && i < BLOCKS * THREADS; i++)
            ok = ok && out[i] == expected(i / THREADS, i % THREADS);
        printf("%s %d - %s\n# %s\n", ok ? "ok" : "not ok", ++n, c.kernel, why);
        failed += !ok;
    }
    printf("1..%d\n", n);
    return failed;
}
