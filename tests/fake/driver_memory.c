/* The fake driver's memory. A device pointer is an address that the host cannot access; the bytes
 * lie elsewhere. New memory contains NaNs and has only the alignment that CUDA promises. */
#include <sys/mman.h>

#include "tests/fake/driver_private.h"

#define ALIGNMENT 256u
#define PAGE 4096u

enum kind { PAGEABLE, ON_DEVICE, ALLOCATED_PINNED, REGISTERED };
struct region {
    enum kind kind;
    uintptr_t begin;
    size_t size_bytes;
    char *bytes;
    CUcontext context;
    struct region *next;
};
static struct region *regions;

/* Any region that has a byte of the range. */
static struct region *find(uintptr_t at, size_t size_bytes)
{
    struct region *r = regions;
    while (r && !(at < r->begin + r->size_bytes && r->begin < at + size_bytes))
        r = r->next;
    return r;
}

static bool contains(const struct region *r, uintptr_t at, size_t size_bytes)
{
    return at >= r->begin && size_bytes <= r->begin + r->size_bytes - at;
}

static void add(enum kind kind, uintptr_t begin, size_t size_bytes, void *bytes)
{
    struct region *r = fake_new(sizeof *r);
    *r = (struct region){kind, begin, size_bytes, bytes, fake_context(), regions};
    regions = r;
}

/* The real driver may or may not wait for the GPU here. The fake does what is worse in each case:
 * queued calls lose the memory, and the caller waits. */
static struct region release(enum kind kind, uintptr_t begin)
{
    struct region **link = &regions;
    while (*link && !((*link)->kind == kind && (*link)->begin == begin))
        link = &(*link)->next;
    REQUIRE(*link, "the pointer is not the start of live memory of this kind");
    struct region r = **link;
    free(*link);
    *link = r.next;
    fake_drain_context();
    return r;
}

static void *garbage(size_t size_bytes)
{
    void *p;
    return posix_memalign(&p, ALIGNMENT, size_bytes) == 0 ? memset(p, 0xff, size_bytes) : NULL;
}

CUresult cuMemAlloc(CUdeviceptr *out, size_t size_bytes)
{
    ENTER(NEEDS_CONTEXT);
    REQUIRE(size_bytes > 0, "the size is 0");
    if (size_bytes > fake.memory_bytes - fake_context()->used_bytes)
        return CUDA_ERROR_OUT_OF_MEMORY;
    /* Never unmapped, so that a freed pointer stays invalid. */
    void *shown = mmap(NULL, size_bytes + PAGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    void *bytes = garbage(size_bytes);
    REQUIRE(shown != MAP_FAILED && bytes, "no host memory");
    *out = (uintptr_t)shown + ALIGNMENT;
    add(ON_DEVICE, *out, size_bytes, bytes);
    fake_context()->used_bytes += size_bytes;
    return CUDA_SUCCESS;
}

CUresult cuMemFree(CUdeviceptr p)
{
    ENTER(NEEDS_CONTEXT);
    struct region r = release(ON_DEVICE, p);
    REQUIRE(r.context == fake_context(), "the memory is of another context");
    r.context->used_bytes -= r.size_bytes;
    free(r.bytes);
    return CUDA_SUCCESS;
}

CUresult cuMemGetInfo(size_t *free_bytes, size_t *total_bytes)
{
    ENTER(NEEDS_CONTEXT);
    *total_bytes = fake.memory_bytes;
    *free_bytes = fake.memory_bytes - fake_context()->used_bytes;
    return CUDA_SUCCESS;
}

CUresult cuMemHostAlloc(void **out, size_t size_bytes, unsigned flags)
{
    ENTER(NEEDS_CONTEXT);
    REQUIRE(size_bytes > 0 && flags == CU_MEMHOSTALLOC_PORTABLE, "wrong size or flags");
    if (!(*out = garbage(size_bytes)))
        return CUDA_ERROR_OUT_OF_MEMORY;
    add(ALLOCATED_PINNED, (uintptr_t)*out, size_bytes, *out);
    return CUDA_SUCCESS;
}

CUresult cuMemFreeHost(void *p)
{
    ENTER(NEEDS_CONTEXT);
    free(release(ALLOCATED_PINNED, (uintptr_t)p).bytes);
    return CUDA_SUCCESS;
}

CUresult cuMemHostRegister(void *p, size_t size_bytes, unsigned flags)
{
    ENTER(NEEDS_CONTEXT);
    uintptr_t first = (uintptr_t)p / PAGE * PAGE;
    size_t pages_bytes = ((uintptr_t)p + size_bytes - first + PAGE - 1) / PAGE * PAGE;
    REQUIRE(size_bytes > 0 && flags == CU_MEMHOSTREGISTER_PORTABLE, "wrong size or flags");
    REQUIRE(msync((void *)first, pages_bytes, MS_ASYNC) == 0, "the range is not mapped");
    if (find(first, pages_bytes))
        return CUDA_ERROR_HOST_MEMORY_ALREADY_REGISTERED;
    add(REGISTERED, (uintptr_t)p, size_bytes, p);
    return CUDA_SUCCESS;
}

CUresult cuMemHostUnregister(void *p)
{
    ENTER(NEEDS_CONTEXT);
    REQUIRE(msync((void *)((uintptr_t)p / PAGE * PAGE), 1, MS_ASYNC) == 0, "already unmapped");
    release(REGISTERED, (uintptr_t)p);
    return CUDA_SUCCESS;
}

CUresult cuPointerGetAttributes(unsigned count, CUpointer_attribute *wanted, void **values,
                                CUdeviceptr p)
{
    ENTER(NEEDS_INIT);
    const struct region *r = find(p, 1);
    for (unsigned i = 0; i < count; i++)
        if (wanted[i] == CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL)
            *(int *)values[i] = r ? r->context->index : CU_DEVICE_INVALID;
        else if (wanted[i] == CU_POINTER_ATTRIBUTE_MEMORY_TYPE)
            *(unsigned *)values[i] = !r                     ? 0
                                     : r->kind == ON_DEVICE ? CU_MEMORYTYPE_DEVICE
                                                            : CU_MEMORYTYPE_HOST;
        else
            fake_cuda_misuse("the fake lacks the pointer attribute %d", (int)wanted[i]);
    return CUDA_SUCCESS;
}

bool fake_resolve(const void *pointer, struct simt_pointer *out)
{
    const struct region *r = find((uintptr_t)pointer - 1, 2); /* also the end of an allocation */
    CUcontext here = fake_context();
    REQUIRE(here, "no context is current");
    if (!r || r->kind != ON_DEVICE ||
        (r->context != here && !(here->peers >> r->context->index & 1)))
        return false;
    *out = (struct simt_pointer){r->bytes + ((uintptr_t)pointer - r->begin), r->bytes,
                                 r->bytes + r->size_bytes};
    return true;
}

void *fake_cuda_translate(const void *pointer, size_t size_bytes)
{
    LOCKED;
    struct simt_pointer p;
    return fake_resolve(pointer, &p) && size_bytes <= (size_t)((char *)p.end - (char *)p.at) ? p.at
                                                                                             : NULL;
}

/* ---- copies ---- */
struct side {
    uintptr_t at;
    enum kind kind;
};
struct copy {
    struct side to, from; /* from.at 0: fills with `value` */
    size_t size_bytes;
    unsigned char value;
};

static struct side side_of(uintptr_t at, size_t size_bytes, bool on_device)
{
    const struct region *r = find(at, size_bytes);
    REQUIRE(at && size_bytes, "a copy has a NULL pointer or the size 0");
    REQUIRE(!r || contains(r, at, size_bytes), "a copy crosses the end of device or pinned memory");
    REQUIRE((r && r->kind == ON_DEVICE) == on_device, "a copy has the wrong memory space");
    return (struct side){at, r ? r->kind : PAGEABLE};
}

static void *bytes_of(struct side s, size_t size_bytes)
{
    LOCKED;
    if (s.kind == PAGEABLE)
        return (void *)s.at;
    const struct region *r = find(s.at, size_bytes);
    REQUIRE(r && contains(r, s.at, size_bytes), "memory was freed before a queued copy ran");
    return r->bytes + (s.at - r->begin);
}

static void run_copy(void *argument)
{
    const struct copy *c = argument;
    if (c->from.at)
        memcpy(bytes_of(c->to, c->size_bytes), bytes_of(c->from, c->size_bytes), c->size_bytes);
    else
        memset(bytes_of(c->to, c->size_bytes), c->value, c->size_bytes);
}

/* Each line is written at once, so a killed process loses none. */
static void log_traffic(const struct copy *c)
{
    const char *path = getenv("FAKE_CUDA_TRAFFIC");
    if (!path || (c->to.kind == ON_DEVICE) == (c->from.kind == ON_DEVICE))
        return;
    FILE *log = fopen(path, "ae");
    REQUIRE(log, "cannot open the file FAKE_CUDA_TRAFFIC");
    fprintf(log, "%s %zu\n", c->to.kind == ON_DEVICE ? "to-device" : "to-host", c->size_bytes);
    fclose(log);
}

static void run_logged_copy(void *argument)
{
    const struct copy *c = argument;
    int wrong = fake_cuda_wrong(c->to.kind != ON_DEVICE     ? "to-host"
                                : c->from.kind != ON_DEVICE ? "to-device"
                                                            : "on-device");
    log_traffic(c);
    if (wrong != FAKE_SKIP)
        run_copy(argument);
    if (wrong >= 0 && c->size_bytes >= sizeof(float))
        fake_flip(bytes_of(c->to, c->size_bytes));
}

static CUresult copy(struct side to, struct side from, size_t size_bytes, CUstream stream)
{
    struct copy c = {to, from, size_bytes, 0};
    bool blocks = to.kind == PAGEABLE || (to.kind != ON_DEVICE && from.kind != ON_DEVICE);
    REQUIRE(to.at + size_bytes <= from.at || from.at + size_bytes <= to.at, "the ranges overlap");
    REQUIRE(!fake_captures(stream) || !(blocks || from.kind == PAGEABLE),
            "a graph needs pinned memory");
    fake_submit(stream, run_logged_copy, &c, sizeof c);
    return blocks ? fake_drain(stream) : CUDA_SUCCESS;
}

CUresult cuMemcpyAsync(CUdeviceptr to, CUdeviceptr from, size_t n, CUstream stream)
{
    ENTER(NEEDS_CONTEXT);
    return copy(side_of(to, n, false), side_of(from, n, false), n, stream);
}

CUresult cuMemcpyHtoDAsync(CUdeviceptr to, const void *from, size_t n, CUstream stream)
{
    ENTER(NEEDS_CONTEXT);
    return copy(side_of(to, n, true), side_of((uintptr_t)from, n, false), n, stream);
}

CUresult cuMemcpyDtoHAsync(void *to, CUdeviceptr from, size_t n, CUstream stream)
{
    ENTER(NEEDS_CONTEXT);
    return copy(side_of((uintptr_t)to, n, false), side_of(from, n, true), n, stream);
}

CUresult cuMemcpyDtoDAsync(CUdeviceptr to, CUdeviceptr from, size_t n, CUstream stream)
{
    ENTER(NEEDS_CONTEXT);
    return copy(side_of(to, n, true), side_of(from, n, true), n, stream);
}

CUresult cuMemsetD8Async(CUdeviceptr to, unsigned char value, size_t n, CUstream stream)
{
    ENTER(NEEDS_CONTEXT);
    struct copy c = {.to = side_of(to, n, true), .size_bytes = n, .value = value};
    REQUIRE(find(to, n)->context == fake_context(), "the memory is of another context");
    fake_submit(stream, run_copy, &c, sizeof c);
    return CUDA_SUCCESS;
}
