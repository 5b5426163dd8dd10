/* lib/device/comm.h on a non-blocking NCCL communicator. A struct comm is an ncclComm_t. */
#include <dlfcn.h>
#include <stdlib.h>
#include <string.h>

#include "lib/device/cuda/plugin.h"

#if __has_include(<nccl.h>)
#include <nccl.h>

/* Older versions keep a non-blocking group in the thread-local storage of its caller. The next call
 * or the abort writes there, but the thread that sums ends with each change of lanes. */
#define OLDEST NCCL_VERSION(2, 27, 0)
#define REMEDY "install NCCL 2.27 or later, or name its folder in VIADUCT_CUDA_LIBRARIES"
/* A process has one library per soname, so a script gets the NCCL that PyTorch has loaded. */
#define REMEDY_FOR_LOADED                                                                        \
    "the program had loaded it, so upgrade PyTorch to 2.8 or later, or name the folder of NCCL " \
    "2.27 or later in VIADUCT_CUDA_LIBRARIES"

/* clang-format off */
#define FUNCTIONS(F) \
    F(ncclGetVersion) F(ncclGetUniqueId) F(ncclGetErrorString) F(ncclGetLastError) \
    F(ncclCommInitRankConfig) F(ncclCommGetAsyncError) F(ncclCommAbort) \
    F(ncclGroupStart) F(ncclGroupEnd) F(ncclSend) F(ncclRecv) F(ncclReduce) F(ncclBroadcast)
/* clang-format on */
static struct {
    FUNCTIONS(CUDA_MEMBER)
} nccl;
static const char *const symbols[] = {FUNCTIONS(CUDA_SYMBOL) NULL};
static struct cuda_library library = {
    .soname = GPU_NCCL_LIBRARY, .remedy = REMEDY, .symbols = symbols, .table = &nccl};

static_assert(sizeof(struct comm_id) == sizeof(ncclUniqueId), "an id is copied as bytes");

static int check(ncclResult_t result, const char *what, struct err *err)
{
    if (result == ncclSuccess || result == ncclInProgress)
        return 0;
    const char *detail = nccl.ncclGetLastError(NULL);
    return err_set(err, ERR_ABORTED, "NCCL cannot %s: %s%s%.200s", what,
                   nccl.ncclGetErrorString(result), *detail ? ": " : "", detail);
}

static int load(int *version, struct err *err)
{
    const char *blocking = getenv("NCCL_COMM_BLOCKING");
    if (blocking && strtol(blocking, NULL, 0) != 0) /* it overrides config.blocking */
        return err_set(err, ERR_CONFLICT,
                       "with NCCL_COMM_BLOCKING=%.20s, NCCL could hang without a deadline; unset "
                       "the variable",
                       blocking);
    bool loaded = !library.loaded && dlopen(GPU_NCCL_LIBRARY, RTLD_NOW | RTLD_NOLOAD);
    TRY(cuda_library_load(&library, err));
    TRY(check(nccl.ncclGetVersion(version), "report its version", err));
    if (*version >= OLDEST)
        return 0;
    const char *path = gpu_nccl_path();
    return err_set(err, ERR_NOT_FOUND, "NCCL 2.%d is too old (%.300s); %s", *version / 100 % 100,
                   path ? path : GPU_NCCL_LIBRARY, loaded ? REMEDY_FOR_LOADED : REMEDY);
}

static int make_id(struct comm_id *out, struct err *err)
{
    ncclUniqueId id;
    TRY(check(nccl.ncclGetUniqueId(&id), "listen for the other ranks", err));
    memcpy(out, &id, sizeof id);
    return 0;
}

/* NCCL takes the GPU from the current context. */
static int open_comm(struct device *d, const struct comm_id *from, unsigned rank, unsigned ranks,
                     struct comm **out, struct err *err)
{
    ncclConfig_t config = NCCL_CONFIG_INITIALIZER;
    ncclComm_t comm = NULL;
    ncclUniqueId id;
    config.blocking = 0;
    config.maxCTAs = COMM_CHANNELS; /* NCCL_MAX_CTAS overrides it */
    memcpy(&id, from, sizeof id);
    TRY(cuda_enter(d, err));
    ncclResult_t result = nccl.ncclCommInitRankConfig(&comm, (int)ranks, id, (int)rank, &config);
    cuda_leave();
    *out = (struct comm *)comm;
    return check(result, "connect the ranks", err);
}

static ncclResult_t add_move(ncclComm_t c, CUstream s, const struct comm_move *m)
{
    int rank = (int)m->rank;
    switch (m->kind) {
    case COMM_SEND: return nccl.ncclSend(m->at, m->elems, ncclFloat, rank, c, s);
    case COMM_RECEIVE: return nccl.ncclRecv(m->at, m->elems, ncclFloat, rank, c, s);
    case COMM_REDUCE:
        return nccl.ncclReduce(m->at, m->at, m->elems, ncclFloat, ncclSum, rank, c, s);
    case COMM_BROADCAST: return nccl.ncclBroadcast(m->at, m->at, m->elems, ncclFloat, rank, c, s);
    }
    return ncclInvalidArgument;
}

static int submit_group(ncclComm_t c, CUstream s, const struct comm_move *move, unsigned count,
                        struct err *err)
{
    int rc = 0;
    TRY(check(nccl.ncclGroupStart(), "start a transfer", err));
    for (unsigned i = 0; i < count && rc == 0; i++)
        rc = check(add_move(c, s, &move[i]), "start a transfer", err);
    /* An open group would swallow this thread's later calls, also those of other libraries. */
    ncclResult_t result = nccl.ncclGroupEnd();
    return rc < 0 ? rc : check(result, "start a transfer", err);
}

static int submit(struct comm *c, struct stream *s, const struct comm_move *move, unsigned count,
                  struct err *err)
{
    CUstream native;
    TRY(cuda_begin(s, &native, err));
    return cuda_end(s, submit_group((ncclComm_t)c, native, move, count, err), NULL, err);
}

static int poll_comm(struct comm *c, bool *busy, struct err *err)
{
    ncclResult_t state = ncclSuccess;
    TRY(check(nccl.ncclCommGetAsyncError((ncclComm_t)c, &state), "report its state", err));
    *busy = state == ncclInProgress;
    return check(state, "reach the other ranks", err);
}

static void abort_comm(struct device *d, struct comm *c)
{
    struct err unused = ERR_INIT;
    bool entered = cuda_enter(d, &unused) == 0; /* after a fault NCCL's threads must still end */
    nccl.ncclCommAbort((ncclComm_t)c);
    if (entered)
        cuda_leave();
}

const struct comm_ops cuda_comm = {load, make_id, open_comm, submit, poll_comm, abort_comm};

#else

static int load(int *version, struct err *err)
{
    (void)version;
    return err_set(err, ERR_NOT_FOUND,
                   "Viaduct was built without NCCL; install nccl.h (libnccl-dev) and build again");
}

const struct comm_ops cuda_comm = {.load = load};

#endif
