/* CUDA C++ for the host: the names of device/cuda/kernel.cuh and the built-ins that kernels use.
 * Pointers and shared arrays check every access. */
#ifndef VIADUCT_TESTS_FAKE_SIMT_KERNEL_H
#define VIADUCT_TESTS_FAKE_SIMT_KERNEL_H

extern "C" {
#include "tests/fake/simt.h"
}

#define DEVICE static inline
#define __device__
#define __forceinline__ inline
#define threadIdx (simt.thread)
#define blockIdx (simt.block)
#define blockDim (simt.block_size)
#define gridDim (simt.grid_size)
#define __syncthreads() simt_barrier(__LINE__)

#define KERNEL(name, params)                                                         \
    static void name##_body(const params &p);                                        \
    static void name##_thread(const void *p)                                         \
    {                                                                                \
        name##_body(*(const params *)p);                                             \
    }                                                                                \
    __attribute__((constructor)) static void name##_register()                       \
    {                                                                                \
        static simt_kernel kernel = {#name, sizeof(params), name##_thread, nullptr}; \
        simt_register(&kernel);                                                      \
    }                                                                                \
    static void name##_body([[maybe_unused]] const params &p)

/* ---- numbers ---- */
struct alignas(16) float4 {
    float x, y, z, w;
};
DEVICE float4 make_float4(float x, float y, float z, float w)
{
    return {x, y, z, w};
}
DEVICE uint32_t __float_as_uint(float x)
{
    uint32_t bits;
    __builtin_memcpy(&bits, &x, sizeof bits);
    return bits;
}
DEVICE float __uint_as_float(uint32_t bits)
{
    float x;
    __builtin_memcpy(&x, &bits, sizeof x);
    return x;
}
template <class T> DEVICE T min(T a, T b)
{
    return b < a ? b : a;
}
template <class T> DEVICE T max(T a, T b)
{
    return a < b ? b : a;
}

/* ---- global memory ---- */
template <class T> struct ptr;

/* An element that the kernel may change. Only its use shows whether the kernel reads or writes. */
template <class T> struct simt_global {
    ptr<T> x;

    explicit simt_global(ptr<T> at) : x(at)
    {
    }
    simt_global(const simt_global &) = default;
    operator T() const
    {
        return *ptr<const T>(x);
    }
    void operator=(const T &value) const
    {
        *(T *)simt_write(x.argument, x.at, sizeof(T), alignof(T)) = value;
    }
    void operator=(const simt_global &other) const
    {
        *this = (T)other;
    }
    void operator+=(T value) const
    {
        *this = (T)(*this) + value;
    }
    ptr<T> operator&() const
    {
        return x;
    }
};

template <class T> DEVICE simt_global<T> simt_element_at(ptr<T> x)
{
    return simt_global<T>(x);
}

template <class T> DEVICE T simt_element_at(ptr<const T> x)
{
    return *(const T *)simt_read(x.argument, x.at, sizeof(T), alignof(T));
}

template <class T> struct ptr {
    uintptr_t at;
    const simt_argument *argument;

    auto operator[](int64_t i) const
    {
        return simt_element_at(*this + i);
    }
    auto operator*() const
    {
        return simt_element_at(*this);
    }
    ptr operator+(int64_t i) const
    {
        return {at + (uintptr_t)i * sizeof(T), argument};
    }
    void operator+=(int64_t i)
    {
        *this = *this + i;
    }
    operator ptr<const T>() const
    {
        return {at, argument};
    }
    explicit operator bool() const
    {
        return at != 0;
    }
};

template <class U, class T> DEVICE ptr<U> as(ptr<T> x)
{
    return {x.at, x.argument};
}

DEVICE uint32_t *simt_counter(ptr<uint32_t> x)
{
    return (uint32_t *)simt_atomic(x.argument, x.at, sizeof(uint32_t));
}
DEVICE uint32_t atomicAdd(ptr<uint32_t> counter, uint32_t n)
{
    return __atomic_fetch_add(simt_counter(counter), n, __ATOMIC_RELAXED);
}
DEVICE uint32_t atomicExch(ptr<uint32_t> counter, uint32_t n)
{
    return __atomic_exchange_n(simt_counter(counter), n, __ATOMIC_RELAXED);
}

template <class T> DEVICE ptr<T> simt_pointer_at(unsigned i)
{
    if (i >= KERNEL_ARGUMENTS)
        simt_fault("out of bounds: argument %u", i);
    return {simt.argument[i].at, &simt.argument[i]};
}
#define ARG(type, i) simt_pointer_at<type>(i)

/* ---- shared memory ----
 * Two threads race if both access an element in one epoch and one of them writes. The check does
 * not depend on the order in which the threads run. */
template <class T> struct simt_element {
    const simt_array *array;
    size_t i;

    void check(uint64_t epoch, unsigned thread, const char *access) const
    {
        if (epoch == simt.epoch && thread != simt.number)
            simt_fault("missing barrier: another thread %s %s[%zu]", access, array->name, i);
    }
    operator T() const
    {
        simt_shadow &s = array->shadow[i];
        if (s.write_epoch < simt.first_epoch)
            simt_fault("%s[%zu] is uninitialized, or a barrier is missing", array->name, i);
        check(s.write_epoch, s.writer, "wrote");
        bool others = s.read_epoch == simt.epoch && s.reader != simt.number;
        s.reader = others ? SIMT_SEVERAL : simt.number;
        s.read_epoch = simt.epoch;
        return ((T *)array->data)[i];
    }
    void operator=(T value) const
    {
        simt_shadow &s = array->shadow[i];
        check(s.write_epoch, s.writer, "wrote");
        check(s.read_epoch, s.reader, "read");
        s.writer = simt.number;
        s.write_epoch = simt.epoch;
        ((T *)array->data)[i] = value;
    }
    void operator=(const simt_element &other) const
    {
        *this = (T)other;
    }
    void operator+=(T value) const
    {
        *this = (T)(*this) + value;
    }
};

template <class T> struct shared {
    const simt_array *array;

    simt_element<T> operator[](size_t i) const
    {
        if (i >= array->count)
            simt_fault("out of bounds: %s[%zu]", array->name, i);
        return {array, i};
    }
};
#define SHARED(type, name, count)      \
    static char name##_name[] = #name; \
    const shared<type> name = {simt_shared(name##_name, count, sizeof(type))}

/* ---- shuffles. A source outside the warp gives the thread's own value. ---- */
template <class T> DEVICE T simt_shuffle(unsigned mask, T value, unsigned source, unsigned line)
{
    static_assert(sizeof(T) == 4 || sizeof(T) == 8, "a shuffle moves 32 or 64 bits");
    uint64_t bits = 0;
    __builtin_memcpy(&bits, &value, sizeof value);
    const uint64_t *all = simt_exchange(mask, bits, line);
    if (source < WARP)
        __builtin_memcpy(&value, &all[source], sizeof value);
    return value;
}
DEVICE bool simt_any(unsigned mask, bool mine, unsigned line)
{
    const uint64_t *all = simt_exchange(mask, mine, line);
    uint64_t any = 0;
    for (unsigned lane = 0; lane < WARP; lane++)
        any |= all[lane];
    return any;
}
#define __any_sync(mask, x) simt_any(mask, x, __LINE__)
#define SIMT_LANE (simt.number % WARP)
#define __shfl_sync(mask, x, lane) simt_shuffle(mask, +(x), (lane) % WARP, __LINE__)
#define __shfl_xor_sync(mask, x, bits) simt_shuffle(mask, +(x), SIMT_LANE ^ (bits), __LINE__)
#define __shfl_down_sync(mask, x, delta) simt_shuffle(mask, +(x), SIMT_LANE + (delta), __LINE__)

#endif
