/* Every kernel source includes this header. nvcc compiles the source for the GPU. The tests also
 * compile it for the host, where tests/fake/simt_kernel.h defines the same names with checks.
 *
 *     KERNEL(name, struct_name) { ... }   a kernel; `p` is its parameter struct
 *     ARG(type, i)                        pointer i of the launch, as a ptr<type>
 *     as<float4>(x + i)[0]                the same memory as another type
 *     SHARED(type, name, count);          shared memory; pass it on as a shared<type>
 *     DEVICE                              marks a function that kernels call
 *
 * The host checks rules that are stricter than CUDA's. All threads of a block reach each
 * __syncthreads(), and all 32 threads of a warp reach each shuffle or vote. Only __syncthreads()
 * orders accesses to shared or global memory, and nothing orders two blocks. Two stores of the same
 * value race, too. Only integers have atomics, because order changes a sum of floats.
 *
 * On the host, x[i] is a value if its type is const, and a proxy otherwise. Copy a proxy to a
 * variable before you take a member or pass it to a template. Its address is only for atomics. */
#ifndef VIADUCT_DEVICE_CUDA_KERNEL_CUH
#define VIADUCT_DEVICE_CUDA_KERNEL_CUH

#include <math.h>
#include "lib/device/kernel_abi.h"

#define WARP 32u
#define WHOLE_WARP 0xffffffffu

#ifdef __CUDACC__
#define DEVICE static __device__ __forceinline__
/* Without __grid_constant__, a computed index would copy the arguments to local memory. */
#define KERNEL(name, params)                                                           \
    extern "C" __global__ void name(const __grid_constant__ kernel_pointers arguments, \
                                    const __grid_constant__ params p)
#define ARG(type, i) ((type *)arguments.at[i])
#define SHARED(type, name, count) __shared__ __align__(16) type name[count]
template <class T> using ptr = T *;
template <class T> using shared = T *;
template <class U, class T> DEVICE U *as(T *x)
{
    return reinterpret_cast<U *>(x);
}
#else
#include "tests/fake/simt_kernel.h"
#endif

/* Elements i to i + 3 of an array of n; zeros past its end. x + i is aligned to 16 bytes. */
DEVICE float4 load4(ptr<const float> x, uint32_t i, uint32_t n)
{
    if (i + 4 <= n)
        return as<const float4>(x + i)[0];
    return make_float4(i < n ? x[i] : 0, i + 1 < n ? x[i + 1] : 0, i + 2 < n ? x[i + 2] : 0, 0);
}

DEVICE void store4(ptr<float> x, uint32_t i, uint32_t n, float4 v)
{
    if (i + 4 <= n) {
        as<float4>(x + i)[0] = v;
        return;
    }
    if (i < n)
        x[i] = v.x;
    if (i + 1 < n)
        x[i + 1] = v.y;
    if (i + 2 < n)
        x[i + 2] = v.z;
}

#endif
