/* What the files of the CUDA plugin share.
 *
 * Traps of the driver:
 *
 * - PyTorch's pointers and streams are valid in the primary context. Each call pushes and pops it,
 *   so any thread may call.
 * - The driver's waits have no deadline. So each handle has an event, which a wait polls.
 *   Allocations, copies with pageable memory and submissions to a full queue still block without
 *   one.
 * - Loading a kernel can wait for a running NCCL kernel. So all are loaded when a device is opened.
 * - Only a new process recovers from a fault. The first fault is kept, and all later calls report
 *   it.
 * - Freeing memory waits for the whole GPU. After a stream that hangs, the memory stays allocated.
 *
 * To call another function of the driver, add it to `CUDA_DRIVER` in `plugin.h` and to the fake
 * driver. Call it between `cuda_enter` and `cuda_leave`, and pass its result to `cuda_check`. */
#ifndef VIADUCT_DEVICE_CUDA_PLUGIN_H
#define VIADUCT_DEVICE_CUDA_PLUGIN_H

#include <cuda.h>
#include <stdatomic.h>

#include "lib/base/base.h"
#include "lib/device/device_ops.h"

/* ---- NVIDIA's libraries as tables of functions ----
 * A list F(function)... gives the members of a table with CUDA_MEMBER and their symbols with
 * CUDA_SYMBOL. Types and versioned names (cuMemAlloc_v2) thus come from NVIDIA's header. */
#define CUDA_TEXT(name) #name
#define CUDA_MEMBER(name) __typeof__(name) *name;
#define CUDA_SYMBOL(name) CUDA_TEXT(name),

struct cuda_library {
    const char *soname;
    const char *remedy;         /* ends the message if the library is missing or too old */
    const char *const *symbols; /* one per member of the table, then NULL */
    void *table;
    bool loaded;
};
/* Fills the table once. Any thread may call it. ERR_NOT_FOUND: no library, or no such symbol. */
int cuda_library_load(struct cuda_library *library, struct err *err);

/* clang-format off */
#define CUDA_DRIVER(F) \
    F(cuInit) F(cuDriverGetVersion) F(cuGetErrorString) \
    F(cuDeviceGetCount) F(cuDeviceGet) F(cuDeviceGetName) F(cuDeviceGetAttribute) \
    F(cuDeviceTotalMem) F(cuDeviceGetPCIBusId) F(cuDeviceGetUuid) F(cuDeviceCanAccessPeer) \
    F(cuDevicePrimaryCtxRetain) F(cuCtxPushCurrent) F(cuCtxPopCurrent) F(cuCtxEnablePeerAccess) \
    F(cuMemAlloc) F(cuMemFree) F(cuMemGetInfo) F(cuPointerGetAttributes) \
    F(cuMemHostAlloc) F(cuMemFreeHost) F(cuMemHostRegister) F(cuMemHostUnregister) \
    F(cuMemcpyAsync) F(cuMemcpyHtoDAsync) F(cuMemcpyDtoHAsync) F(cuMemcpyDtoDAsync) \
    F(cuMemsetD8Async) F(cuModuleLoadData) F(cuModuleGetFunction) F(cuLaunchKernel) \
    F(cuStreamCreate) F(cuStreamDestroy) F(cuStreamGetCtx) F(cuStreamSynchronize) \
    F(cuCtxGetStreamPriorityRange) F(cuStreamCreateWithPriority) \
    F(cuStreamWaitEvent) F(cuEventCreate) F(cuEventDestroy) F(cuEventRecord) F(cuEventQuery) \
    F(cuThreadExchangeStreamCaptureMode) F(cuStreamBeginCapture) F(cuStreamEndCapture) \
    F(cuGraphInstantiateWithFlags) F(cuGraphLaunch) F(cuGraphDestroy) F(cuGraphExecDestroy)
/* clang-format on */
extern struct cuda_driver {
    CUDA_DRIVER(CUDA_MEMBER)
} cu;

/* The state of a device. All devices of a process with one index share it until the process ends,
 * as they share the primary context with PyTorch. */
struct cuda_gpu {
    struct device device; /* of adopted streams */
    CUdevice handle;
    CUcontext context;
    CUstream zeroing; /* for new memory */
    CUfunction function[DEVICE_KERNEL_END];
    size_t images_loaded;
    atomic_int fault;  /* the first error that destroyed the context */
    atomic_bool stuck; /* an aborted stream never finished, so to free memory would block */
};

extern const struct device_ops device_cuda;
extern const struct comm_ops cuda_comm;
/* One fatbin per .cu file, then NULL. lib/device/cuda/cuda.mk generates the array. */
extern const void *const cuda_images[];
extern const char *const cuda_kernel_names[DEVICE_KERNEL_END];

/* ---- driver.c ---- */
int cuda_list(struct gpu_list *out, struct err *err);
int cuda_locate(const void *pointer, unsigned *index, struct err *err);
/* Without kernels the GPU only copies, which also works with an older driver or GPU. */
int cuda_gpu_open(unsigned index, bool kernels, struct cuda_gpu **out, struct err *err);
/* Makes the device's context current on this thread until cuda_leave. Calls may nest. */
int cuda_enter(const struct device *d, struct err *err);
void cuda_leave(void);
/* 0 for CUDA_SUCCESS. Otherwise the error "cuda:N cannot WHAT: reason; remedy". */
int cuda_check(const struct device *d, CUresult result, const char *what, struct err *err);

/* ---- stream.c ----
 * Every submission stands between these two calls. cuda_begin refuses an aborted stream and enters
 * the context. cuda_end takes the submission's code, leaves the context and returns the code. After
 * a success it makes the handle, unless `out` is NULL. */
int cuda_begin(struct stream *s, CUstream *native, struct err *err);
int cuda_end(struct stream *s, int rc, struct handle *out, struct err *err);

int cuda_stream_open(struct device *d, struct stream *s, struct err *err);
int cuda_stream_adopt(unsigned index, void *native, struct stream *s, struct err *err);
void cuda_stream_close(struct stream *s);
void *cuda_native(const struct stream *s);
int cuda_mark(struct stream *s, struct handle *out, struct err *err);
int cuda_after(struct stream *s, struct handle h, struct err *err);
bool cuda_done(struct handle h);
int cuda_wait(struct handle h, uint64_t timeout_ms, struct err *err);
void cuda_abort(struct stream *s);
int cuda_record(struct stream *s, record_fn submit, void *arg, struct recording **out,
                struct err *err);

/* ---- products.c ---- */
int cuda_product(struct stream *s, enum layer_op op, const struct layer_params *p,
                 void *const *pointer, struct err *err);
/* The stream must be idle and still exist. */
void cuda_products_free(struct device *d, struct products *all);

#endif
