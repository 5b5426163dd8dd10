/* A fake libnccl.so.2 for ranks in several processes of one machine, over shared memory.
 *
 * It takes the liberties of NCCL that we know. A group enters its stream only after several polls,
 * a send ends only when it was received, sums have no fixed order, and a dead rank just stays
 * silent. It ends the process where NCCL would hang or corrupt memory. Variables:
 *
 *   FAKE_NCCL_FAULT     KIND:RANK:N hits that rank's Nth group; 0 is the start. KIND is `stall`
 *                       (it never ends), `fail` (an asynchronous error), `die`, `crash`, `freeze`,
 *                       or `gpu` (the GPU faults before the launch, and NCCL fails on all ranks)
 *   FAKE_NCCL_WRONG     HOW:WHAT:RANK:N[:FLOATS] spoils what that rank receives, from its Nth group
 *                       on, in messages of at least so many floats. HOW is `zeros`, `flip` (one
 *                       bit), `stale` (nothing is written), `shift` (by one float), or `stray` (a
 *                       sign changes in the padding). WHAT is send, reduce or broadcast
 *   FAKE_NCCL_CHANNEL_KB GPU memory per peer and channel, from the first group until the abort (0)
 *   FAKE_NCCL_ABORT_MS  ncclCommAbort begins so much later
 *   FAKE_NCCL_VERSION   as in NCCL_VERSION_CODE */
#include <fcntl.h>
#include <linux/futex.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#pragma GCC visibility push(default)
#include <cuda.h>
#include <nccl.h>
ncclResult_t ncclGroupStart(void), ncclGroupEnd(void); /* nccl.h gives them no prototypes */
#pragma GCC visibility pop

#include "tests/fake/driver.h"

#define RANKS 16
#define CHANNELS 32  /* as over NVLink */
#define CHUNK 65536u /* floats */
#define BUSY_POLLS 3
#define REQUIRE(condition, text)                              \
    do {                                                      \
        if (!(condition))                                     \
            fake_cuda_misuse("NCCL: %s: %s", __func__, text); \
    } while (0)

enum kind { POINT, REDUCE, BROADCAST };
struct label {                  /* equal on both sides */
    uint64_t kind, count, turn; /* turn: of a collective, its number and its place in the group */
};

struct world { /* shared */
    atomic_bool lost_gpu;
    struct {
        atomic_int ranks; /* 0: not there yet */
        atomic_uint bell;
        CUuuid gpu;
    } rank[RANKS];
    struct mailbox {
        atomic_bool full;
        struct label label;
        float data[CHUNK];
    } box[RANKS][RANKS]; /* from, to */
};

struct leg { /* the part of an operation between two ranks */
    struct label label;
    int peer;
    bool sends, done;
    const float *at;
    size_t moved;
};

struct group {
    ncclComm_t comm;
    cudaStream_t stream;
    CUcontext context;
    unsigned number, collectives, legs;
    struct leg *leg;
};

struct ncclComm {
    struct world *world;
    int rank, ranks, gpu, channels;
    CUdeviceptr buffers;
    bool starting;
    unsigned polls, groups;
    uint64_t collectives;
    struct group pending;
    atomic_int error, running, users;
    atomic_bool aborted;
};

static thread_local struct group open_group;
static thread_local unsigned depth;
static char no_error[1];
static const char *_Atomic last_error = no_error;
static struct ncclComm comms[4]; /* never used twice, so that a late call is noticed */
static atomic_uint comm_count;

static long number_in(const char *variable, long otherwise)
{
    const char *text = getenv(variable);
    return text ? strtol(text, NULL, 10) : otherwise;
}

static void sleep_ms(long ms)
{
    nanosleep(&(struct timespec){ms / 1000, ms % 1000 * 1000000}, NULL);
}

static void fail(ncclComm_t c, ncclResult_t result, const char *text)
{
    last_error = text;
    c->error = (int)result;
}

static bool fault_is_due(ncclComm_t c, unsigned group, char kind[8])
{
    const char *text = getenv("FAKE_NCCL_FAULT");
    int rank;
    unsigned when;
    if (!text)
        return false;
    REQUIRE(sscanf(text, "%7[a-z]:%d:%u", kind, &rank, &when) == 3, "FAKE_NCCL_FAULT is invalid");
    return rank == c->rank && when == group;
}

/* True: the operation makes no progress. */
static bool meets_fault(ncclComm_t c, unsigned group)
{
    char kind[8];
    if (!fault_is_due(c, group, kind))
        return false;
    if (strcmp(kind, "fail") == 0)
        fail(c, ncclSystemError, "injected fault");
    else if (strcmp(kind, "crash") == 0)
        fake_cuda_crash();
    else if (strcmp(kind, "stall") != 0)
        kill(getpid(), strcmp(kind, "die") == 0 ? SIGKILL : SIGSTOP);
    return true;
}

/* ---- the kernel ---- */
static void ring(struct world *w, int rank)
{
    w->rank[rank].bell++;
    syscall(SYS_futex, &w->rank[rank].bell, FUTEX_WAKE, INT_MAX, NULL, NULL, 0);
}

/* Changes a chunk before it is received. False: it is lost. */
static bool spoil(ncclComm_t c, unsigned group, const struct leg *l, float *data, size_t n)
{
    static const char *const names[] = {"send", "reduce", "broadcast"};
    const char *text = getenv("FAKE_NCCL_WRONG");
    char how[8], what[12];
    int rank;
    unsigned from;
    size_t least = 0;
    if (!text)
        return true;
    REQUIRE(sscanf(text, "%7[a-z]:%11[a-z]:%d:%u:%zu", how, what, &rank, &from, &least) >= 4,
            "FAKE_NCCL_WRONG is invalid");
    if (rank != c->rank || group < from || strcmp(what, names[l->label.kind]) != 0 ||
        l->label.count < least)
        return true;
    if (strcmp(how, "zeros") == 0)
        memset(data, 0, n * sizeof *data);
    if (strcmp(how, "flip") == 0)
        *(unsigned char *)&data[n / 2] ^= 1;
    if (strcmp(how, "shift") == 0)
        memmove(data + 1, data, (n - 1) * sizeof *data);
    void *behind = fake_cuda_translate(l->at + l->label.count, sizeof *data);
    if (strcmp(how, "stray") == 0 && behind && l->moved == 0 && l->label.count % 4)
        fake_flip(behind);
    return strcmp(how, "stale") != 0;
}

static void move_chunk(ncclComm_t c, unsigned group, struct leg *l)
{
    struct mailbox *box =
        l->sends ? &c->world->box[c->rank][l->peer] : &c->world->box[l->peer][c->rank];
    size_t left = l->label.count - l->moved, n = left < CHUNK ? left : CHUNK;
    if (box->full == l->sends)
        return;
    l->done = l->sends ? left == 0 : left == n;
    if (left == 0)
        return;
    float *at = fake_cuda_translate(l->at + l->moved, n * sizeof(float));
    REQUIRE(at, "a buffer was freed during its transfer");
    if (l->sends) {
        box->label = l->label;
        memcpy(box->data, at, n * sizeof(float));
    } else {
        REQUIRE(memcmp(&box->label, &l->label, sizeof l->label) == 0,
                "the ranks differ in operation, count, order or grouping");
        bool arrives = spoil(c, group, l, box->data, n);
        if (arrives && l->label.kind != REDUCE)
            memcpy(at, box->data, n * sizeof(float));
        for (size_t i = 0; arrives && l->label.kind == REDUCE && i < n; i++)
            at[i] += box->data[i];
    }
    l->moved += n;
    box->full = l->sends;
    ring(c->world, l->peer);
}

/* True: all legs are done. */
static bool move_chunks(struct group *g)
{
    bool blocked[2][RANKS] = {{false}}, done = true;
    for (struct leg *l = g->leg; l < g->leg + g->legs; l++) {
        if (!l->done && !blocked[l->sends][l->peer])
            move_chunk(g->comm, g->number, l);
        blocked[l->sends][l->peer] |= !l->done;
        done = done && l->done;
    }
    return done;
}

static void run_group(void *argument)
{
    struct group *g = argument;
    ncclComm_t c = g->comm;
    atomic_uint *bell = &c->world->rank[c->rank].bell;
    bool stalls = meets_fault(c, g->number);
    for (unsigned heard = *bell; !c->aborted && !c->error; heard = *bell) {
        if (!stalls && move_chunks(g))
            break;
        syscall(SYS_futex, bell, FUTEX_WAIT, heard, NULL, NULL, 0);
    }
    free(g->leg);
    c->running--;
}

/* ---- communicators ---- */
ncclResult_t ncclGetVersion(int *version)
{
    *version = (int)number_in("FAKE_NCCL_VERSION", NCCL_VERSION_CODE);
    return ncclSuccess;
}

const char *ncclGetErrorString(ncclResult_t result)
{
    return result == ncclSystemError ? "system error" : "invalid usage";
}

const char *ncclGetLastError(ncclComm_t comm)
{
    (void)comm;
    return last_error;
}

/* The id names a file that ends with its processes. Every byte of the id matters. */
ncclResult_t ncclGetUniqueId(ncclUniqueId *id)
{
    char path[64];
    int fd = memfd_create("fake-nccl", MFD_CLOEXEC);
    REQUIRE(fd >= 0 && ftruncate(fd, sizeof(struct world)) == 0, "no shared memory");
    size_t size = (size_t)snprintf(path, sizeof path, "/proc/%d/fd/%d", (int)getpid(), fd) + 1;
    memset(id->internal, '/', sizeof id->internal);
    memcpy(id->internal + sizeof id->internal - size, path, size);
    return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t *out, int ranks, ncclUniqueId id, int rank,
                                    ncclConfig_t *config)
{
    ncclConfig_t plain = NCCL_CONFIG_INITIALIZER;
    CUdevice device;
    unsigned index = comm_count++;
    REQUIRE(config && config->size == plain.size && config->magic == plain.magic &&
                config->blocking == 0,
            "the configuration must be initialized and non-blocking");
    REQUIRE(ncclGetLastError(NULL) == last_error, "the library's call reached another copy of it");
    REQUIRE(ranks > 1 && ranks <= RANKS && rank >= 0 && rank < ranks, "invalid rank");
    REQUIRE(fake_cuda_current() >= 0, "no context is current, so NCCL would take GPU 0");
    REQUIRE(index < sizeof comms / sizeof *comms, "too many communicators; each takes seconds");
    int fd = open(id.internal, O_RDWR | O_CLOEXEC);
    if (fd < 0) {
        last_error = "the id's process does not answer";
        return ncclSystemError;
    }
    ncclComm_t c = *out = &comms[index];
    c->world = mmap(NULL, sizeof *c->world, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    REQUIRE(c->world != MAP_FAILED && !c->world->rank[rank].ranks, "the id or the rank is in use");
    c->rank = rank;
    c->ranks = ranks;
    c->gpu = fake_cuda_current();
    c->starting = true;
    c->channels = config->maxCTAs > 0 && config->maxCTAs < CHANNELS ? config->maxCTAs : CHANNELS;
    cuDeviceGet(&device, c->gpu);
    cuDeviceGetUuid(&c->world->rank[rank].gpu, device);
    if (!meets_fault(c, 0))
        c->world->rank[rank].ranks = ranks;
    return ncclInProgress;
}

static bool all_came(ncclComm_t c)
{
    const struct world *w = c->world;
    for (int r = 0; r < c->ranks; r++) {
        if (!w->rank[r].ranks)
            return false;
        REQUIRE(w->rank[r].ranks == c->ranks, "the ranks differ in their number");
        REQUIRE(r == c->rank || memcmp(&w->rank[r].gpu, &w->rank[c->rank].gpu, sizeof(CUuuid)),
                "two ranks share a GPU");
    }
    return true;
}

static void launch(ncclComm_t c)
{
    CUcontext context;
    char kind[8];
    CUresult r = cuCtxPushCurrent(c->pending.context);
    size_t link_bytes = (size_t)number_in("FAKE_NCCL_CHANNEL_KB", 0) * 1024 * (size_t)c->channels;
    c->running++;
    if (r == CUDA_SUCCESS && link_bytes && !c->buffers &&
        (r = cuMemAlloc(&c->buffers, link_bytes * (size_t)(c->ranks - 1))) != CUDA_SUCCESS)
        cuCtxPopCurrent(&context);
    if (r == CUDA_SUCCESS) {
        if (fault_is_due(c, c->pending.number, kind) && strcmp(kind, "gpu") == 0) {
            fake_cuda_fault(CUDA_ERROR_ECC_UNCORRECTABLE);
            c->world->lost_gpu = true;
        }
        r = fake_cuda_enqueue(c->pending.stream, run_group, &c->pending, sizeof c->pending);
        cuCtxPopCurrent(&context);
    }
    if (r != CUDA_SUCCESS) {
        c->running--;
        free(c->pending.leg);
        fail(c, ncclUnhandledCudaError,
             r == CUDA_ERROR_OUT_OF_MEMORY ? "out of memory" : "the kernel did not launch");
    }
    c->pending = (struct group){0};
}

static void enter(ncclComm_t c)
{
    REQUIRE(c && c->users++ == 0, "the communicator is NULL, aborted, or used by another thread");
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t c, ncclResult_t *state)
{
    enter(c);
    if (c->world->lost_gpu && !c->error)
        fail(c, ncclSystemError, "a peer closed its link");
    if (++c->polls > BUSY_POLLS) {
        c->starting = c->starting && !all_came(c);
        if (c->pending.comm)
            launch(c);
    }
    *state = c->error                         ? (ncclResult_t)c->error
             : c->starting || c->pending.comm ? ncclInProgress
                                              : ncclSuccess;
    c->users--;
    return ncclSuccess;
}

ncclResult_t ncclCommAbort(ncclComm_t c)
{
    enter(c); /* and never leave */
    sleep_ms(number_in("FAKE_NCCL_ABORT_MS", 0));
    c->aborted = true;
    ring(c->world, c->rank);
    while (c->running)
        sleep_ms(1);
    if (c->buffers && fake_cuda_current() >= 0)
        cuMemFree(c->buffers);
    free(c->pending.leg);
    munmap(c->world, sizeof *c->world);
    return ncclSuccess;
}

/* ---- operations ---- */
ncclResult_t ncclGroupStart(void)
{
    depth++;
    return ncclSuccess;
}

ncclResult_t ncclGroupEnd(void)
{
    ncclComm_t c = open_group.comm;
    REQUIRE(depth > 0, "no group is open");
    if (--depth > 0 || !c)
        return ncclSuccess;
    open_group.number = ++c->groups;
    c->pending = open_group;
    c->polls = 0;
    c->users--;
    open_group = (struct group){0};
    return ncclInProgress;
}

static void check_operation(const float *at, size_t count, ncclDataType_t type, bool writes,
                            ncclComm_t c, cudaStream_t stream)
{
    struct group *g = &open_group;
    REQUIRE(depth > 0, "an operation outside a group can deadlock");
    if (!g->comm) {
        enter(c);
        *g = (struct group){.comm = c, .stream = stream};
        cuStreamGetCtx(stream, &g->context);
    }
    REQUIRE(g->comm == c && g->stream == stream, "a group has one communicator and one stream");
    REQUIRE(!c->starting && !c->pending.comm, "the previous call is still in progress");
    REQUIRE(!c->error, "only ncclCommAbort may follow an error");
    REQUIRE(fake_cuda_current() == c->gpu && fake_cuda_stream_gpu(stream) == c->gpu,
            "the context or the stream belongs to another GPU");
    REQUIRE(type == ncclFloat && count > 0 && (uintptr_t)at % sizeof(float) == 0 &&
                fake_cuda_translate(at, count * sizeof(float)),
            "the buffer is not an array of floats on this GPU");
    for (const struct leg *l = g->leg; l < g->leg + g->legs; l++)
        REQUIRE((l->sends && !writes) || at + count <= l->at || l->at + l->label.count <= at,
                "buffers of one group overlap");
}

static ncclResult_t add(enum kind kind, bool sends, const void *at, size_t count,
                        ncclDataType_t type, int rank, ncclComm_t c, cudaStream_t stream)
{
    struct group *g = &open_group;
    check_operation(at, count, type, !sends, c, stream);
    REQUIRE(rank >= 0 && rank < c->ranks && (kind != POINT || rank != c->rank), "invalid peer");
    for (const struct leg *l = g->leg; kind == POINT && l < g->leg + g->legs; l++)
        REQUIRE(l->peer != rank || l->sends != sends,
                "several sends or receives per peer in one group can deadlock before NCCL 2.29");
    struct label label = {kind, count,
                          kind == POINT ? 0 : c->collectives++ << 16 | g->collectives++};
    g->leg = realloc(g->leg, (g->legs + RANKS) * sizeof *g->leg);
    REQUIRE(g->leg, "no memory");
    for (int r = c->ranks - 1; r >= 0; r--)
        if (r != c->rank && (r == rank || rank == c->rank))
            g->leg[g->legs++] = (struct leg){.label = label, .peer = r, .sends = sends, .at = at};
    return ncclSuccess;
}

ncclResult_t ncclSend(const void *from, size_t count, ncclDataType_t type, int peer, ncclComm_t c,
                      cudaStream_t stream)
{
    return add(POINT, true, from, count, type, peer, c, stream);
}

ncclResult_t ncclRecv(void *to, size_t count, ncclDataType_t type, int peer, ncclComm_t c,
                      cudaStream_t stream)
{
    return add(POINT, false, to, count, type, peer, c, stream);
}

ncclResult_t ncclReduce(const void *from, void *to, size_t count, ncclDataType_t type,
                        ncclRedOp_t op, int root, ncclComm_t c, cudaStream_t stream)
{
    REQUIRE(from == to && op == ncclSum, "the fake only adds in place");
    return add(REDUCE, root != c->rank, to, count, type, root, c, stream);
}

ncclResult_t ncclBroadcast(const void *from, void *to, size_t count, ncclDataType_t type, int root,
                           ncclComm_t c, cudaStream_t stream)
{
    REQUIRE(from == to, "the fake only broadcasts in place");
    return add(BROADCAST, root == c->rank, to, count, type, root, c, stream);
}
