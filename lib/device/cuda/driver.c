/* The driver: its functions, its GPUs, their contexts and kernels, and its errors as messages. */
#include <dlfcn.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/device/cuda/plugin.h"

#define UPDATE_DRIVER "update the NVIDIA driver, or build Viaduct with an older CUDA Toolkit"
#define OTHER_ARCHS "build Viaduct with this GPU's compute capability in CUDA_ARCHS"
#define MAJOR(version) ((version) / 1000)

struct cuda_driver cu;

/* ---- libraries ---- */
/* NCCL calls its own functions through the dynamic linker. Beside another copy in the global scope,
 * those calls would reach that copy. Only then is RTLD_DEEPBIND used: sanitizers refuse it. */
static int binding_of(const struct cuda_library *l)
{
    bool beside = strcmp(l->soname, GPU_NCCL_LIBRARY) == 0 && dlsym(RTLD_DEFAULT, l->symbols[0]);
    return beside ? RTLD_DEEPBIND : 0;
}

static int fill_table(struct cuda_library *l, struct err *err)
{
    void *handle = gpu_library(l->soname, binding_of(l));
    if (!handle)
        return err_set(err, ERR_NOT_FOUND, "cannot load %s (%s); %s", l->soname, dlerror(),
                       l->remedy);
    for (size_t i = 0; l->symbols[i]; i++) {
        void *function = dlsym(handle, l->symbols[i]);
        if (!function)
            return err_set(err, ERR_NOT_FOUND, "%s is too old: it lacks %s; %s", l->soname,
                           l->symbols[i], l->remedy);
        memcpy((char *)l->table + i * sizeof function, &function, sizeof function);
    }
    l->loaded = true;
    return 0;
}

int cuda_library_load(struct cuda_library *library, struct err *err)
{
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    pthread_mutex_lock(&lock);
    int rc = library->loaded ? 0 : fill_table(library, err);
    pthread_mutex_unlock(&lock);
    return rc;
}

/* ---- errors ---- */
struct advice {
    int code;
    bool sticky; /* the context is lost until the process ends */
    const char *remedy;
};

static struct advice advice_for(CUresult result)
{
    switch (result) {
    case CUDA_ERROR_OUT_OF_MEMORY:
        return (struct advice){ERR_NO_MEMORY, false,
                               "use a smaller model or train.batch, or end other processes on the "
                               "GPU (see nvidia-smi)"};
    case CUDA_ERROR_STUB_LIBRARY:
        return (struct advice){ERR_NOT_FOUND, false,
                               "remove the CUDA Toolkit's folder stubs from LD_LIBRARY_PATH"};
    case CUDA_ERROR_SYSTEM_DRIVER_MISMATCH:
    case CUDA_ERROR_COMPAT_NOT_SUPPORTED_ON_DEVICE:
        return (struct advice){
            ERR_CONFLICT, false,
            GPU_DRIVER " does not match the kernel module, so reboot after a driver update"};
    case CUDA_ERROR_SYSTEM_NOT_READY:
        return (struct advice){ERR_IO, false, "start the service nvidia-fabricmanager"};
    case CUDA_ERROR_DEVICE_UNAVAILABLE:
        return (struct advice){
            ERR_CONFLICT, false,
            "a GPU in exclusive mode serves one process, so give each rank its own GPU"};
    case CUDA_ERROR_NO_BINARY_FOR_GPU:
    case CUDA_ERROR_UNSUPPORTED_PTX_VERSION:
    case CUDA_ERROR_JIT_COMPILER_NOT_FOUND:
    case CUDA_ERROR_JIT_COMPILATION_DISABLED:
        return (struct advice){ERR_CONFLICT, false, OTHER_ARCHS};
    case CUDA_ERROR_ECC_UNCORRECTABLE:
    case CUDA_ERROR_NVLINK_UNCORRECTABLE:
        return (struct advice){
            ERR_IO, true,
            "the hardware failed, so look for Xid lines in dmesg and resume on another GPU"};
    case CUDA_ERROR_ILLEGAL_ADDRESS:
    case CUDA_ERROR_LAUNCH_TIMEOUT:
    case CUDA_ERROR_ASSERT:
    case CUDA_ERROR_HARDWARE_STACK_ERROR:
    case CUDA_ERROR_ILLEGAL_INSTRUCTION:
    case CUDA_ERROR_MISALIGNED_ADDRESS:
    case CUDA_ERROR_INVALID_ADDRESS_SPACE:
    case CUDA_ERROR_INVALID_PC:
    case CUDA_ERROR_LAUNCH_FAILED:
        return (struct advice){ERR_IO, true,
                               "an earlier kernel of this process failed, so run again with "
                               "CUDA_LAUNCH_BLOCKING=1 to find it"};
    case CUDA_ERROR_INVALID_VALUE:
    case CUDA_ERROR_INVALID_HANDLE:
        return (struct advice){ERR_IO, false, "check the pointers, their sizes and the stream"};
    default: return (struct advice){ERR_IO, false, "check the GPU with nvidia-smi"};
    }
}

static int check_driver(CUresult result, const char *who, const char *what, struct err *err)
{
    const char *text = NULL;
    if (result == CUDA_SUCCESS)
        return 0;
    struct advice advice = advice_for(result);
    cu.cuGetErrorString(result, &text);
    return err_set(err, advice.code, "%s cannot %s: %s (CUDA error %d); %s", who, what,
                   text ? text : "no description", (int)result, advice.remedy);
}

int cuda_check(const struct device *d, CUresult result, const char *what, struct err *err)
{
    struct cuda_gpu *g = d->state;
    char name[16];
    int none = 0;
    if (result == CUDA_SUCCESS)
        return 0;
    if (advice_for(result).sticky)
        atomic_compare_exchange_strong(&g->fault, &none, (int)result);
    snprintf(name, sizeof name, "cuda:%u", d->index);
    return check_driver(result, name, what, err);
}

/* ---- the list of GPUs ---- */
static pthread_mutex_t gpus_lock = PTHREAD_MUTEX_INITIALIZER;
static struct gpu_list list; /* constant once count > 0 */
static struct cuda_gpu gpus[GPUS_MAX];

static CUresult describe(unsigned index, CUdevice *handle, struct gpu_info *info)
{
    int major, minor, multiprocessors;
    unsigned domain = 0, bus = 0, slot = 0, function = 0;
    char pci[32];
    size_t bytes;
    CUuuid uuid;
    CUresult r;
    if ((r = cu.cuDeviceGet(handle, (int)index)) ||
        (r = cu.cuDeviceGetName(info->name, sizeof info->name - 1, *handle)) ||
        (r = cu.cuDeviceGetPCIBusId(pci, sizeof pci, *handle)) ||
        (r = cu.cuDeviceGetUuid(&uuid, *handle)) || (r = cu.cuDeviceTotalMem(&bytes, *handle)) ||
        (r = cu.cuDeviceGetAttribute(&major, CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR,
                                     *handle)) ||
        (r = cu.cuDeviceGetAttribute(&minor, CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR,
                                     *handle)) ||
        (r = cu.cuDeviceGetAttribute(&multiprocessors, CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT,
                                     *handle)))
        return r;
    /* The driver writes capital letters; sysfs does not. */
    if (sscanf(pci, "%x:%x:%x.%x", &domain, &bus, &slot, &function) == 4)
        snprintf(info->pci, sizeof info->pci, "%04x:%02x:%02x.%x", domain, bus, slot, function);
    memcpy(info->uuid, uuid.bytes, sizeof info->uuid);
    info->memory_bytes = bytes;
    info->capability = (unsigned)(major * 10 + minor);
    info->multiprocessors = (unsigned)multiprocessors;
    return CUDA_SUCCESS;
}

static int no_gpu(struct err *err)
{
    const char *visible = getenv("CUDA_VISIBLE_DEVICES");
    if (visible)
        return err_set(err, ERR_NOT_FOUND,
                       "no GPU is visible with CUDA_VISIBLE_DEVICES='%s'; correct or unset it",
                       visible);
    return err_set(err, ERR_NOT_FOUND,
                   "the NVIDIA driver finds no GPU; check with nvidia-smi, and request GPUs for a "
                   "container or Slurm job");
}

/* Needs gpus_lock. */
static int find_gpus(struct err *err)
{
    static const char *const symbols[] = {CUDA_DRIVER(CUDA_SYMBOL) NULL};
    static struct cuda_library driver = {GPU_DRIVER, "update the NVIDIA driver", symbols, &cu,
                                         false};
    int version = 0, count = 0;
    if (list.count > 0)
        return 0;
    list.toolkit_version = CUDA_VERSION;
    TRY(cuda_library_load(&driver, err));
    if (cu.cuDriverGetVersion(&version) == CUDA_SUCCESS)
        list.driver_version = (unsigned)version;
    CUresult r = cu.cuInit(0);
    if (r == CUDA_SUCCESS)
        r = cu.cuDeviceGetCount(&count);
    if (r == CUDA_ERROR_NO_DEVICE || (r == CUDA_SUCCESS && count == 0))
        return no_gpu(err);
    unsigned n = MIN((unsigned)count, GPUS_MAX);
    for (unsigned i = 0; i < n && r == CUDA_SUCCESS; i++) {
        r = describe(i, &gpus[i].handle, &list.gpu[i]);
        gpus[i].device = (struct device){
            .ops = &device_cuda, .state = &gpus[i], .index = i, .gpu = &list.gpu[i]};
    }
    TRY(check_driver(r, "the NVIDIA driver", "start", err));
    list.count = n;
    return 0;
}

/* A driver runs the machine code of all toolkits with its major version or an older one. */
static int check_versions(unsigned index, struct err *err)
{
    const struct gpu_info *info = &list.gpu[index];
    if (MAJOR(list.driver_version) < MAJOR(CUDA_VERSION))
        return err_set(
            err, ERR_CONFLICT,
            "the NVIDIA driver supports CUDA %u.%u, but this build needs CUDA %d; " UPDATE_DRIVER,
            MAJOR(list.driver_version), list.driver_version % 1000 / 10, MAJOR(CUDA_VERSION));
    if (info->capability < CUDA_OLDEST_ARCH)
        return err_set(err, ERR_CONFLICT,
                       "cuda:%u (%s) has compute capability %u.%u, but this build needs %d.%d; "
                       "hide it with CUDA_VISIBLE_DEVICES, or " OTHER_ARCHS,
                       index, info->name, info->capability / 10, info->capability % 10,
                       CUDA_OLDEST_ARCH / 10, CUDA_OLDEST_ARCH % 10);
    return 0;
}

int cuda_list(struct gpu_list *out, struct err *err)
{
    pthread_mutex_lock(&gpus_lock);
    int rc = find_gpus(err);
    for (unsigned i = 0; i < list.count && rc == 0; i++)
        rc = check_versions(i, err);
    *out = list;
    pthread_mutex_unlock(&gpus_lock);
    return rc;
}

/* Asks for the device, not the context: memory from pools and from PyTorch's expandable segments
 * has no context. */
int cuda_locate(const void *pointer, unsigned *index, struct err *err)
{
    CUpointer_attribute wanted[] = {CU_POINTER_ATTRIBUTE_MEMORY_TYPE,
                                    CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL};
    unsigned type = 0;
    int ordinal = -1;
    void *values[] = {&type, &ordinal};
    pthread_mutex_lock(&gpus_lock);
    int rc = find_gpus(err);
    pthread_mutex_unlock(&gpus_lock);
    TRY(rc);
    CUresult r = cu.cuPointerGetAttributes(ARRAY_LEN(wanted), wanted, values, (CUdeviceptr)pointer);
    TRY(check_driver(r, "the NVIDIA driver", "look up a pointer", err));
    if (type != CU_MEMORYTYPE_DEVICE || ordinal < 0)
        return err_set(err, ERR_USAGE,
                       "%p is not a device pointer; pass host memory with the memory space 0",
                       pointer);
    *index = (unsigned)ordinal;
    return 0;
}

/* ---- contexts ----
 * While PyTorch captures a graph, the default mode forbids all threads to allocate memory and to
 * query events. The relaxed mode exempts this thread. */
static thread_local unsigned depth;
static thread_local CUstreamCaptureMode outer_mode;

int cuda_enter(const struct device *d, struct err *err)
{
    struct cuda_gpu *g = d->state;
    TRY(cuda_check(d, (CUresult)atomic_load(&g->fault), "continue", err));
    TRY(cuda_check(d, cu.cuCtxPushCurrent(g->context), "make its context current", err));
    if (depth++ == 0) {
        outer_mode = CU_STREAM_CAPTURE_MODE_RELAXED;
        cu.cuThreadExchangeStreamCaptureMode(&outer_mode);
    }
    return 0;
}

void cuda_leave(void)
{
    CUcontext left;
    CHECK(depth > 0);
    if (--depth == 0)
        cu.cuThreadExchangeStreamCaptureMode(&outer_mode);
    cu.cuCtxPopCurrent(&left);
}

/* ---- kernels ---- */
#define KERNEL_NAME(id, name) [id] = #name,
const char *const cuda_kernel_names[] = {NULL, DEVICE_KERNELS(KERNEL_NAME, KERNEL_NAME)};

/* All kernels are loaded at the start. To load one later can wait for running kernels, and one of
 * NCCL may run until a deadline. */
static int load_kernels(struct cuda_gpu *g, struct err *err)
{
    for (; cuda_images[g->images_loaded]; g->images_loaded++) {
        CUmodule module;
        CUresult r = cu.cuModuleLoadData(&module, cuda_images[g->images_loaded]);
        for (unsigned id = 1; id < DEVICE_KERNEL_END && r == CUDA_SUCCESS; id++) {
            CUfunction function;
            r = cu.cuModuleGetFunction(&function, module, cuda_kernel_names[id]);
            if (r == CUDA_SUCCESS)
                g->function[id] = function;
            else if (r == CUDA_ERROR_NOT_FOUND) /* it is in another image */
                r = CUDA_SUCCESS;
        }
        TRY(cuda_check(&g->device, r, "load Viaduct's kernels", err));
    }
    for (unsigned id = 1; id < DEVICE_KERNEL_END; id++)
        if (!g->function[id])
            return err_set(err, ERR_FAILED, "the CUDA plugin lacks the kernel %s; run `make cuda`",
                           cuda_kernel_names[id]);
    return 0;
}

static int open_gpu(unsigned index, bool kernels, struct err *err)
{
    TRY(find_gpus(err));
    if (index >= list.count)
        return err_set(err, ERR_NOT_FOUND,
                       "there is no cuda:%u: this process sees %u GPU%s; lower sites[].gpus or "
                       "check CUDA_VISIBLE_DEVICES",
                       index, list.count, list.count == 1 ? "" : "s");
    struct cuda_gpu *g = &gpus[index];
    if (kernels)
        TRY(check_versions(index, err));
    if (!g->context) {
        CUcontext context;
        TRY(cuda_check(&g->device, cu.cuDevicePrimaryCtxRetain(&context, g->handle),
                       "create a context", err));
        g->context = context;
    }
    TRY(cuda_enter(&g->device, err));
    CUresult r = g->zeroing ? CUDA_SUCCESS : cu.cuStreamCreate(&g->zeroing, CU_STREAM_NON_BLOCKING);
    int rc = cuda_check(&g->device, r, "create a stream", err);
    if (rc == 0 && kernels)
        rc = load_kernels(g, err);
    cuda_leave();
    return rc;
}

int cuda_gpu_open(unsigned index, bool kernels, struct cuda_gpu **out, struct err *err)
{
    pthread_mutex_lock(&gpus_lock);
    int rc = open_gpu(index, kernels, err);
    pthread_mutex_unlock(&gpus_lock);
    if (rc == 0)
        *out = &gpus[index];
    return rc;
}
