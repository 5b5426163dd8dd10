/* The CUDA row of the device table: memory, copies and launches. */
#include <stdio.h>
#include <string.h>

#include "lib/base/plugin.h"
#include "lib/base/text/size_text.h"
#include "lib/device/cuda/plugin.h"
#include "lib/device/cuda/products.h"

static int gpu_open(struct device *d, struct err *err)
{
    struct cuda_gpu *g;
    TRY(cuda_gpu_open(d->index, true, &g, err));
    *d = g->device;
    return 0;
}

static void gpu_close(struct device *d)
{
    (void)d;
}

/* ---- memory ---- */
/* To free memory waits for all streams. A stuck or failed GPU keeps it until the process ends. */
static bool enter_to_free(struct device *d)
{
    struct cuda_gpu *g = d->state;
    struct err ignored;
    return !atomic_load(&g->stuck) && cuda_enter(d, &ignored) == 0;
}

static void gpu_abandon(struct device *d)
{
    atomic_store(&((struct cuda_gpu *)d->state)->stuck, true);
}

static int alloc_zeroed(struct device *d, size_t size_bytes, void **out, struct err *err)
{
    struct cuda_gpu *g = d->state;
    CUdeviceptr p;
    CUresult r = cu.cuMemAlloc(&p, size_bytes);
    if (r != CUDA_SUCCESS) {
        char what[128] = "allocate memory";
        size_t free_bytes, total_bytes;
        if (cu.cuMemGetInfo(&free_bytes, &total_bytes) == CUDA_SUCCESS)
            snprintf(what, sizeof what, "allocate %s with %s of %s free", SIZE_TEXT(size_bytes),
                     SIZE_TEXT(free_bytes), SIZE_TEXT(total_bytes));
        return cuda_check(d, r, what, err);
    }
    r = cu.cuMemsetD8Async(p, 0, size_bytes, g->zeroing);
    if (r == CUDA_SUCCESS)
        r = cu.cuStreamSynchronize(g->zeroing);
    if (r == CUDA_SUCCESS)
        *out = (void *)p;
    else
        cu.cuMemFree(p);
    return cuda_check(d, r, "zero new memory", err);
}

static int gpu_alloc(struct device *d, size_t size_bytes, void **out, struct err *err)
{
    TRY(cuda_enter(d, err));
    int rc = alloc_zeroed(d, size_bytes, out, err);
    cuda_leave();
    return rc;
}

static void gpu_free(struct device *d, void *p, size_t size_bytes)
{
    (void)size_bytes;
    if (enter_to_free(d)) {
        cu.cuMemFree((CUdeviceptr)p);
        cuda_leave();
    }
}

static int gpu_available(struct device *d, uint64_t *bytes, struct err *err)
{
    size_t free_bytes = 0, total_bytes;
    TRY(cuda_enter(d, err));
    CUresult r = cu.cuMemGetInfo(&free_bytes, &total_bytes);
    cuda_leave();
    *bytes = free_bytes;
    return cuda_check(d, r, "report its free memory", err);
}

static int check_pinning(struct device *d, CUresult r, size_t size_bytes, struct err *err)
{
    if (r == CUDA_ERROR_OUT_OF_MEMORY)
        return err_set(err, ERR_NO_MEMORY,
                       "cannot pin %s of host memory for cuda:%u; give the job more memory, "
                       "or raise `ulimit -l`",
                       SIZE_TEXT(size_bytes), d->index);
    return cuda_check(d, r, "pin host memory", err);
}

static int gpu_alloc_pinned(struct device *d, size_t size_bytes, void **out, struct err *err)
{
    void *p = NULL;
    TRY(cuda_enter(d, err));
    CUresult r = cu.cuMemHostAlloc(&p, size_bytes, CU_MEMHOSTALLOC_PORTABLE);
    cuda_leave();
    TRY(check_pinning(d, r, size_bytes, err));
    *out = memset(p, 0, size_bytes);
    return 0;
}

static void gpu_free_pinned(struct device *d, void *p)
{
    if (enter_to_free(d)) {
        cu.cuMemFreeHost(p);
        cuda_leave();
    }
}

static int gpu_pin(struct device *d, void *p, size_t size_bytes, struct err *err)
{
    TRY(cuda_enter(d, err));
    CUresult r = cu.cuMemHostRegister(p, size_bytes, CU_MEMHOSTREGISTER_PORTABLE);
    cuda_leave();
    return check_pinning(d, r, size_bytes, err);
}

static void gpu_unpin(struct device *d, void *p)
{
    if (enter_to_free(d)) {
        cu.cuMemHostUnregister(p);
        cuda_leave();
    }
}

static int gpu_enable_peer(struct device *d, struct device *peer, struct err *err)
{
    const struct cuda_gpu *g = d->state, *other = peer->state;
    int possible = 0;
    TRY(cuda_enter(d, err));
    CUresult r = cu.cuDeviceCanAccessPeer(&possible, g->handle, other->handle);
    if (r == CUDA_SUCCESS && possible)
        r = cu.cuCtxEnablePeerAccess(other->context, 0);
    cuda_leave();
    if (r == CUDA_ERROR_TOO_MANY_PEERS || (r == CUDA_SUCCESS && !possible))
        return err_set(
            err, ERR_NOT_FOUND,
            "cuda:%u has no direct access to cuda:%u; `nvidia-smi topo -m` shows the links",
            d->index, peer->index);
    return r == CUDA_ERROR_PEER_ACCESS_ALREADY_ENABLED ? 0 : cuda_check(d, r, "access a peer", err);
}

/* ---- calls on a stream ---- */
static int gpu_copy(struct stream *s, void *to, enum mem_space to_space, const void *from,
                    enum mem_space from_space, size_t size_bytes, struct handle *out,
                    struct err *err)
{
    CUstream native;
    CUresult r;
    TRY(cuda_begin(s, &native, err));
    if (to_space == SPACE_DEVICE && from_space == SPACE_DEVICE)
        r = cu.cuMemcpyDtoDAsync((CUdeviceptr)to, (CUdeviceptr)from, size_bytes, native);
    else if (to_space == SPACE_DEVICE)
        r = cu.cuMemcpyHtoDAsync((CUdeviceptr)to, from, size_bytes, native);
    else if (from_space == SPACE_DEVICE)
        r = cu.cuMemcpyDtoHAsync(to, (CUdeviceptr)from, size_bytes, native);
    else
        r = cu.cuMemcpyAsync((CUdeviceptr)to, (CUdeviceptr)from, size_bytes, native);
    return cuda_end(s, cuda_check(s->device, r, "copy", err), out, err);
}

static int gpu_zero(struct stream *s, void *p, size_t size_bytes, struct handle *out,
                    struct err *err)
{
    CUstream native;
    TRY(cuda_begin(s, &native, err));
    CUresult r = cu.cuMemsetD8Async((CUdeviceptr)p, 0, size_bytes, native);
    return cuda_end(s, cuda_check(s->device, r, "zero memory", err), out, err);
}

static int gpu_kernel(struct stream *s, enum device_kernel id, struct kernel_grid grid,
                      struct launch_call *call, struct handle *out, struct err *err)
{
    static_assert(sizeof call->pointer == sizeof(struct kernel_pointers), "the first argument");
    const struct cuda_gpu *g = s->device->state;
    void *arguments[] = {call->pointer, call->params};
    CUstream native;
    if (!g->function[id])
        return err_set(err, ERR_USAGE, "open cuda:%u before a launch", s->device->index);
    TRY(cuda_begin(s, &native, err));
    CUresult r = cu.cuLaunchKernel(g->function[id], grid.blocks[0], grid.blocks[1], grid.blocks[2],
                                   grid.threads, 1, 1, 0, native, arguments, NULL);
    int rc = cuda_check(s->device, r, "launch", err);
    return cuda_end(s, rc < 0 ? err_wrap(err, "kernel %s", cuda_kernel_names[id]) : 0, out, err);
}

static int gpu_replay(struct stream *s, struct recording *graph, struct handle *out,
                      struct err *err)
{
    CUstream native;
    TRY(cuda_begin(s, &native, err));
    CUresult r = cu.cuGraphLaunch((CUgraphExec)graph, native);
    return cuda_end(s, cuda_check(s->device, r, "launch a graph", err), out, err);
}

static void gpu_recording_free(struct device *d, struct recording *graph)
{
    if (enter_to_free(d)) {
        cu.cuGraphExecDestroy((CUgraphExec)graph);
        cuda_leave();
    }
}

static int library_version(enum gpu_library library, unsigned *version, struct err *err)
{
    if (library == GPU_NCCL)
        return cuda_comm.load((int *)version, err);
    return (library == GPU_CUDNN ? &library_cudnn : &library_cublas)->version(version, err);
}

const struct device_ops device_cuda = {
    .kind = "cuda",
    .space = SPACE_DEVICE,
    .open = gpu_open,
    .close = gpu_close,
    .alloc = gpu_alloc,
    .free = gpu_free,
    .stream_open = cuda_stream_open,
    .stream_close = cuda_stream_close,
    .done = cuda_done,
    .wait = cuda_wait,
    .abort = cuda_abort,
    .comm = &cuda_comm,
    .abandon = gpu_abandon,
    .list = cuda_list,
    .library_version = library_version,
    .locate = cuda_locate,
    .available = gpu_available,
    .alloc_pinned = gpu_alloc_pinned,
    .free_pinned = gpu_free_pinned,
    .pin = gpu_pin,
    .unpin = gpu_unpin,
    .enable_peer = gpu_enable_peer,
    .stream_adopt = cuda_stream_adopt,
    .native = cuda_native,
    .copy = gpu_copy,
    .zero = gpu_zero,
    .kernel = gpu_kernel,
    .product = cuda_product,
    .mark = cuda_mark,
    .after = cuda_after,
    .record = cuda_record,
    .replay = gpu_replay,
    .recording_free = gpu_recording_free,
};

PLUGIN(DEVICE_BUILD_ID, &device_cuda);
