/* The fake driver: GPUs, contexts, errors, modules and launches. See driver.h. */
#include <stdarg.h>
#include <unistd.h>

#include "tests/fake/driver_private.h"

#define GPUS_MAX 64
#define STACK_MAX 16
#define FIRST_HANDLE 100 /* a CUdevice is not an index */

struct fake_driver fake = {.lock = PTHREAD_MUTEX_INITIALIZER};
static struct CUctx_st gpus[GPUS_MAX];
static int gpu_count, capability;
static pid_t owner; /* the process that called cuInit */
static struct {
    char function[64];
    int calls_left, result;
} failure;
static thread_local CUcontext stack[STACK_MAX];
static thread_local unsigned depth;

void fake_cuda_misuse(const char *format, ...)
{
    char text[1024];
    va_list list;
    va_start(list, format);
    vsnprintf(text, sizeof text, format, list);
    va_end(list);
    fprintf(stderr, "fake CUDA: %s\n", text);
    abort();
}

void fake_unlock(int *locked)
{
    (void)locked;
    pthread_mutex_unlock(&fake.lock);
}

void *fake_new(size_t size_bytes)
{
    void *p = calloc(1, size_bytes);
    REQUIRE(p, "no host memory");
    return p;
}

static void set_failure(const char *text)
{
    failure.function[0] = '\0';
    REQUIRE(!text || sscanf(text, "%63[^:]:%d:%d", failure.function, &failure.calls_left,
                            &failure.result) == 3,
            "FAKE_CUDA_FAIL must be FUNCTION:N:CODE");
}

void fake_cuda_fail(const char *setting)
{
    LOCKED;
    set_failure(setting);
}

static bool fails_now(const char *function)
{
    size_t n = strcspn(function, "_"); /* without _v2 */
    return n == strlen(failure.function) && strncmp(function, failure.function, n) == 0 &&
           --failure.calls_left == 0;
}

CUresult fake_admit(const char *function, enum needs needs)
{
    if (owner != getpid())
        fake_cuda_misuse("%s: %s", function, owner ? "called after fork" : "called before cuInit");
    if (needs == NEEDS_CONTEXT && !fake_context())
        fake_cuda_misuse("%s: no context is current", function);
    if (fails_now(function))
        return (CUresult)failure.result;
    return needs == NEEDS_CONTEXT ? fake_context()->fault : CUDA_SUCCESS;
}

CUresult cuGetErrorString(CUresult error, const char **text)
{
    *text = error == CUDA_ERROR_OUT_OF_MEMORY     ? "out of memory"
            : error == CUDA_ERROR_ILLEGAL_ADDRESS ? "an illegal memory access was encountered"
                                                  : NULL;
    return *text ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

/* ---- GPUs ---- */
static int setting(const char *name, int otherwise)
{
    const char *text = getenv(name);
    return text ? (int)strtol(text, NULL, 10) : otherwise;
}

/* As in the real driver, the list ends before its first invalid entry. */
static void find_visible(int installed)
{
    char *at = getenv("CUDA_VISIBLE_DEVICES"), *end = NULL;
    for (; gpu_count < installed && gpu_count < GPUS_MAX; gpu_count++) {
        long physical = at ? strtol(at, &end, 10) : gpu_count;
        if ((at && end == at) || physical < 0 || physical >= installed)
            return;
        gpus[gpu_count] = (struct CUctx_st){.index = gpu_count, .physical = (int)physical};
        if (at)
            at = end + (*end == ',');
    }
}

CUresult cuInit(unsigned flags)
{
    LOCKED;
    REQUIRE(flags == 0, "flags must be 0");
    if (!owner) {
        set_failure(getenv("FAKE_CUDA_FAIL"));
        owner = getpid();
        capability = setting("FAKE_CUDA_CAPABILITY", 90);
        fake.memory_bytes = (size_t)setting("FAKE_CUDA_MEMORY_MB", 16384) << 20;
        fake.delay_us = (unsigned)setting("FAKE_CUDA_DELAY_US", 300);
        if (!setting("FAKE_CUDA_RACES", 1))
            simt_ignore_global_races();
        find_visible(setting("FAKE_CUDA_GPUS", 4));
    }
    return gpu_count ? fake_admit(__func__, NEEDS_INIT) : CUDA_ERROR_NO_DEVICE;
}

CUresult cuDriverGetVersion(int *version)
{
    *version = setting("FAKE_CUDA_VERSION", CUDA_VERSION);
    return CUDA_SUCCESS;
}

static CUcontext gpu_of(CUdevice device)
{
    REQUIRE(device >= FIRST_HANDLE && device < FIRST_HANDLE + gpu_count, "not from cuDeviceGet");
    return &gpus[device - FIRST_HANDLE];
}

CUresult cuDeviceGetCount(int *count)
{
    ENTER(NEEDS_INIT);
    *count = gpu_count;
    return CUDA_SUCCESS;
}

CUresult cuDeviceGet(CUdevice *device, int ordinal)
{
    ENTER(NEEDS_INIT);
    *device = FIRST_HANDLE + ordinal;
    return ordinal >= 0 && ordinal < gpu_count ? CUDA_SUCCESS : CUDA_ERROR_INVALID_DEVICE;
}

CUresult cuDeviceGetName(char *name, int size, CUdevice device)
{
    ENTER(NEEDS_INIT);
    gpu_of(device);
    snprintf(name, (size_t)size, "Fake GPU");
    return CUDA_SUCCESS;
}

CUresult cuDeviceGetPCIBusId(char *id, int size, CUdevice device)
{
    ENTER(NEEDS_INIT);
    snprintf(id, (size_t)size, "0000:%02X:00.0", 0x1a + gpu_of(device)->physical);
    return CUDA_SUCCESS;
}

CUresult cuDeviceGetUuid(CUuuid *uuid, CUdevice device)
{
    ENTER(NEEDS_INIT);
    memset(uuid->bytes, 0x5a, sizeof uuid->bytes);
    uuid->bytes[sizeof uuid->bytes - 1] = (char)gpu_of(device)->physical;
    return CUDA_SUCCESS;
}

CUresult cuDeviceTotalMem(size_t *bytes, CUdevice device)
{
    ENTER(NEEDS_INIT);
    gpu_of(device);
    *bytes = fake.memory_bytes;
    return CUDA_SUCCESS;
}

CUresult cuDeviceGetAttribute(int *value, CUdevice_attribute attribute, CUdevice device)
{
    ENTER(NEEDS_INIT);
    gpu_of(device);
    if (attribute == CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR)
        *value = capability / 10;
    else if (attribute == CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR)
        *value = capability % 10;
    else if (attribute == CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT)
        *value = 2;
    else
        fake_cuda_misuse("the fake lacks the device attribute %d", (int)attribute);
    return CUDA_SUCCESS;
}

/* GPUs 0 and 1 have a link, 2 and 3 have one, and so on. */
static bool linked(CUcontext a, CUcontext b)
{
    return (a->physical ^ b->physical) == 1;
}

CUresult cuDeviceCanAccessPeer(int *possible, CUdevice device, CUdevice peer)
{
    ENTER(NEEDS_INIT);
    *possible = linked(gpu_of(device), gpu_of(peer));
    return CUDA_SUCCESS;
}

/* ---- contexts ---- */
CUcontext fake_context(void)
{
    return depth ? stack[depth - 1] : NULL;
}

void fake_push(CUcontext context)
{
    REQUIRE(context >= gpus && context < gpus + gpu_count && context->retained, "not a context");
    REQUIRE(depth < STACK_MAX, "contexts are pushed and not popped");
    stack[depth++] = context;
}

int fake_cuda_current(void)
{
    return depth ? fake_context()->index : -1;
}

void fake_cuda_fault(int result)
{
    LOCKED;
    REQUIRE(depth, "no context is current");
    fake_context()->fault = (CUresult)result;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext *context, CUdevice device)
{
    ENTER(NEEDS_INIT);
    *context = gpu_of(device);
    (*context)->retained = true;
    return CUDA_SUCCESS;
}

CUresult cuCtxPushCurrent(CUcontext context)
{
    ENTER(NEEDS_INIT);
    fake_push(context);
    return CUDA_SUCCESS;
}

CUresult cuCtxPopCurrent(CUcontext *context)
{
    REQUIRE(depth, "no context is current");
    *context = stack[--depth];
    return CUDA_SUCCESS;
}

CUresult cuCtxEnablePeerAccess(CUcontext peer, unsigned flags)
{
    ENTER(NEEDS_CONTEXT);
    REQUIRE(flags == 0 && linked(fake_context(), peer), "the GPUs have no link");
    if (fake_context()->peers >> peer->index & 1)
        return CUDA_ERROR_PEER_ACCESS_ALREADY_ENABLED;
    fake_context()->peers |= (uint64_t)1 << peer->index;
    return CUDA_SUCCESS;
}

/* ---- kernels ---- */
#define FATBIN_MAGIC 0xba55ed50u
struct fatbin_header {
    uint32_t magic;
    uint16_t version, header_bytes;
    uint64_t body_bytes;
};
struct CUmod_st {
    CUcontext context;
    const char *begin, *end;
    CUmodule next;
};
struct CUfunc_st {
    CUmodule module;
    const struct simt_kernel *kernel;
};

CUresult cuModuleLoadData(CUmodule *module, const void *image)
{
    static CUmodule modules; /* keeps them reachable for the leak checker */
    const struct fatbin_header *h = image;
    ENTER(NEEDS_CONTEXT);
    REQUIRE((uintptr_t)image % 8 == 0 && h->magic == FATBIN_MAGIC, "not an aligned fatbin");
    const char *body = (const char *)image + h->header_bytes;
    *module = fake_new(sizeof **module);
    **module = (struct CUmod_st){fake_context(), body, body + h->body_bytes, modules};
    modules = *module;
    return CUDA_SUCCESS;
}

/* The size of a kernel's argument in the PTX that nvcc wrote; 0: there is none. */
static size_t argument_bytes(CUmodule module, const char *name, int number)
{
    char text[160];
    size_t n = (size_t)snprintf(text, sizeof text, " %.100s_param_%d[", name, number);
    const char *at = memmem(module->begin, (size_t)(module->end - module->begin), text, n);
    return at ? strtoul(at + n, NULL, 10) : 0;
}

CUresult cuModuleGetFunction(CUfunction *function, CUmodule module, const char *name)
{
    ENTER(NEEDS_CONTEXT);
    REQUIRE(module->context == fake_context(), "the module is of another context");
    if (argument_bytes(module, name, 0) == 0)
        return CUDA_ERROR_NOT_FOUND;
    const struct simt_kernel *kernel = simt_find(name);
    if (!kernel || argument_bytes(module, name, 0) != sizeof(struct kernel_pointers) ||
        argument_bytes(module, name, 1) != kernel->params_bytes)
        fake_cuda_misuse("nvcc and the host compiler disagree on the arguments of %s", name);
    *function = fake_new(sizeof **function);
    **function = (struct CUfunc_st){module, kernel};
    return CUDA_SUCCESS;
}

struct launch {
    alignas(16) unsigned char params[256];
    struct kernel_pointers pointers;
    const struct simt_kernel *kernel;
    unsigned grid[3], block[3];
};

static bool resolve_all(const struct launch *l, struct simt_pointer *out, char *why, size_t size)
{
    LOCKED;
    for (unsigned i = 0; i < KERNEL_ARGUMENTS; i++)
        if (l->pointers.at[i] && !fake_resolve(l->pointers.at[i], &out[i])) {
            snprintf(why, size, "%s: pointer %u is not memory of this GPU", l->kernel->name, i);
            return false;
        }
    return true;
}

static void run_kernel(void *argument)
{
    struct launch *l = argument;
    struct simt_pointer pointer[KERNEL_ARGUMENTS] = {0};
    char why[512];
    int wrong = fake_cuda_wrong(l->kernel->name);
    if (wrong == FAKE_SHORT && l->grid[0] > 8)
        l->grid[0] = 8;
    if (wrong == FAKE_SKIP)
        return;
    if (resolve_all(l, pointer, why, sizeof why) &&
        simt_run(l->kernel, l->grid, l->block, pointer, l->params, why, sizeof why)) {
        if (wrong >= 0)
            fake_flip(pointer[wrong].at);
        return;
    }
    fprintf(stderr, "fake CUDA: %s\n", why);
    fake_cuda_fault(CUDA_ERROR_ILLEGAL_ADDRESS);
}

CUresult cuLaunchKernel(CUfunction f, unsigned grid_x, unsigned grid_y, unsigned grid_z,
                        unsigned block_x, unsigned block_y, unsigned block_z, unsigned shared_bytes,
                        CUstream stream, void **arguments, void **extra)
{
    ENTER(NEEDS_CONTEXT);
    struct launch l = {.kernel = f->kernel,
                       .grid = {grid_x, grid_y, grid_z},
                       .block = {block_x, block_y, block_z}};
    uint64_t threads = (uint64_t)block_x * block_y * block_z;
    REQUIRE(f->module->context == fake_context(), "the kernel is of another context");
    REQUIRE(!shared_bytes && !extra && f->kernel->params_bytes <= sizeof l.params, "not supported");
    if (!grid_x || !grid_y || !grid_z || grid_x > INT32_MAX || grid_y > 65535 || grid_z > 65535 ||
        threads == 0 || threads > 1024 || block_z > 64)
        return CUDA_ERROR_INVALID_VALUE;
    memcpy(&l.pointers, arguments[0], sizeof l.pointers);
    memcpy(l.params, arguments[1], f->kernel->params_bytes);
    fake_submit(stream, run_kernel, &l, sizeof l);
    return CUDA_SUCCESS;
}
