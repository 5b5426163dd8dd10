/* NCCL has no deadlines, and it does not notice a dead rank on its own host. So every wait here
 * polls both NCCL and a host transport, which knows who is alive. */
#include "collectives/gpu.h"

#include <sched.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "lib/base/base.h"
#include "lib/base/patience.h"

#define TIMEOUT_MS 30000
#define POLL_MS 10
#define YIELD_POLLS 200
#define CAUSE_MS 300   /* NCCL may report a broken link before the host transport names the rank */
#define ANSWER_MS 3000 /* after a deadline, for a living rank to report its state */
#define ABORT_MS 3000
#define START_TIMEOUTS 3 /* NCCL probes the topology and opens all links at its start */
#define PROVEN_MS 600000 /* if NCCL works for so long, restarts cost less than host memory */
#define SLOWEST_BYTES_PER_MS 50000

static void sleep_us(long us)
{
    nanosleep(&(struct timespec){0, us * 1000}, NULL);
}

/* ---- memory ---- */
void gpu_release(struct coll_gpu *g, unsigned pool)
{
    struct gpu_pool *p = &g->pool[pool];
    if (p->memory)
        (p->pinned ? device_free_pinned : device_free)(g->device, p->memory, p->size_bytes);
    p->memory = NULL;
    p->size_bytes = 0;
}

int gpu_reserve(struct coll_gpu *g, unsigned pool, size_t size_bytes, struct err *err)
{
    struct gpu_pool *p = &g->pool[pool];
    size_bytes = MAX(size_bytes, sizeof(float));
    if (size_bytes <= p->size_bytes)
        return 0;
    gpu_release(g, pool);
    TRY((p->pinned ? device_alloc_pinned : device_alloc)(g->device, size_bytes, &p->memory, err));
    p->size_bytes = size_bytes;
    return 0;
}

bool coll_gpu_refused(const struct coll_gpu *g)
{
    return g->refused;
}

struct device *coll_gpu_device(const struct coll_gpu *g)
{
    return g->device;
}

int coll_gpu_lend(struct coll_gpu *g, size_t device_bytes, size_t pinned_bytes,
                  struct memory *on_device, void **pinned, struct err *err)
{
    g->pool[POOL_HOST_LENT].pinned = true;
    TRY(gpu_reserve(g, POOL_HOST_LENT, pinned_bytes, err));
    TRY(gpu_reserve(g, POOL_LENT, device_bytes, err));
    *on_device = (struct memory){g->pool[POOL_LENT].memory, SPACE_DEVICE, g->stream[STREAM_LENT]};
    *pinned = g->pool[POOL_HOST_LENT].memory;
    return 0;
}

/* ---- the end of the communicator ---- */
static void *run_abort(void *arg)
{
    struct coll_gpu *g = arg;
    g->ops->abort(g->device, g->comm);
    atomic_store(&g->aborted, true);
    return NULL;
}

static void begin_abort(struct coll_gpu *g)
{
    if (g->comm && !g->aborting)
        g->aborting = coll_thread(&g->aborter, run_abort, g) == 0;
}

/* False: NCCL's kernels may still run. */
static bool finish_abort(struct coll_gpu *g, uint64_t timeout_ms)
{
    if (!g->comm)
        return true;
    begin_abort(g);
    for (uint64_t until = coll_deadline(timeout_ms); !atomic_load(&g->aborted); sleep_us(1000))
        if (clock_now_ms() > until)
            return false;
    pthread_join(g->aborter, NULL);
    g->comm = NULL;
    return true;
}

int coll_gpu_timeout(uint64_t *out_ms, struct err *err)
{
    const char *limit = getenv("VIADUCT_NCCL_TIMEOUT");
    char *end = NULL;
    long seconds =
        limit && *limit ? strtol(limit, &end, 10) : (long)(patience_at_least_ms(TIMEOUT_MS) / 1000);
    if ((end && *end) || seconds < 1 || seconds > 86400)
        return err_set(
            err, ERR_USAGE,
            "VIADUCT_NCCL_TIMEOUT is '%.40s'; set it to a number of seconds from 1 to 86400",
            limit);
    *out_ms = (uint64_t)seconds * 1000;
    return 0;
}

int coll_gpu_open(const char *device, uint64_t timeout_ms, struct coll_gpu **out, struct err *err)
{
    struct coll_gpu *g = calloc(1, sizeof *g);
    if (!g)
        return err_set(err, ERR_NO_MEMORY, "no memory for a communicator");
    g->timeout_ms = timeout_ms;
    g->pool[POOL_HOST_WEIGHTS].pinned = g->pool[POOL_HOST_SUMS].pinned = true;
    int rc = device_open(device, &g->device, err);
    for (unsigned s = 0; s < STREAMS && rc == 0; s++)
        rc = stream_open(g->device, &g->stream[s], err);
    if (rc < 0) {
        coll_gpu_close(g);
        return rc;
    }
    g->ops = device_comm(g->device);
    *out = g;
    return 0;
}

/* A graceful end aborts too: no transfer is left then, and ncclCommDestroy may wait for ranks that
 * work for another hour. */
void coll_gpu_close(struct coll_gpu *g)
{
    if (!g)
        return;
    if (!finish_abort(g, ABORT_MS)) {
        /* NCCL still uses the stream and the memory. The end of the process frees them. */
        device_abandon(g->device);
        if (g->aborting)
            pthread_detach(g->aborter);
        return;
    }
    for (unsigned s = 0; s < STREAMS && g->stream[s]; s++)
        stream_close(g->stream[s]);
    for (unsigned p = 0; p < POOLS; p++)
        gpu_release(g, p);
    if (g->device)
        device_close(g->device);
    free(g);
}

/* ---- an NCCL that starts well and fails later ---- */
void coll_gpu_count_failures(struct coll_gpu *g, const char *run_path, const char *site)
{
    breaker_path(run_path, "nccl", site, g->failures_path);
}

/* Call it before the gang ends, because the agent then kills the ranks. */
void gpu_count_failure(const struct coll_gpu *g)
{
    if (g->failures_path[0] &&
        (!g->first_transfer_ms || clock_now_ms() - g->first_transfer_ms < PROVEN_MS))
        breaker_record(g->failures_path, g->failures_before);
}

static void ban_nccl(const struct coll_gpu *g)
{
    if (g->failures_path[0])
        breaker_trip(g->failures_path);
}

int gpu_wrong_data(struct coll_gpu *g, struct coll *control, struct err *err)
{
    struct err found = *err;
    err_set(err, ERR_ABORTED, "%.500s, so this step is repeated without NCCL; " CHECK_LINKS,
            found.text);
    ban_nccl(g);
    gpu_trust_blame(TRUST_ALL, found.text);
    control->ops->abort(control, err->text);
    begin_abort(g);
    return err->code;
}

int gpu_leave_nccl(struct coll_gpu *g, const struct err *why, struct err *err)
{
    /* The abort waits for NCCL's start, which ignores it while it loads its kernels. */
    bool ended = finish_abort(g, ABORT_MS + START_TIMEOUTS * g->timeout_ms);
    struct handle idle;
    if (ended) /* checksums and copies may still use the pools */
        TRY(stream_mark(g->stream[STREAM_WORK], &idle, err));
    if (!ended || handle_wait(idle, ABORT_MS + g->timeout_ms, err) < 0) {
        ban_nccl(g);
        device_abandon(g->device);
        return err_set(err, ERR_ABORTED,
                       "NCCL cannot be stopped, so the ranks restart without it: %.600s",
                       why->text);
    }
    for (unsigned p = 0; p < POOL_LENT; p++)
        gpu_release(g, p);
    return 0;
}

/* ---- transfers ---- */
struct progress {
    const struct comm_move *move;
    unsigned count, total;                      /* count: 0 once a group has taken them all */
    unsigned next[COMM_RECEIVE + 1][LANES_MAX]; /* by direction and peer: where to search */
    unsigned polls;
    bool began, launched, done;
    struct handle end;
};

/* NCCL cuts a large group into several kernels, at another place on each rank. Before version 2.29
 * it can then deadlock if a peer has several sends or receives. So group k has only the kth send
 * and the kth receive of each peer. Returns the number of moves that it has submitted. */
static int submit_group(struct coll_gpu *g, struct progress *p, struct err *err)
{
    struct comm_move pairs[2 * LANES_MAX];
    const struct comm_move *group = pairs;
    unsigned count = 0;
    if (p->count && p->move->kind > COMM_RECEIVE) {
        group = p->move;
        count = p->count;
        p->count = 0;
    }
    for (enum comm_kind kind = COMM_SEND; kind <= COMM_RECEIVE; kind++)
        for (unsigned peer = 0; peer < g->ranks; peer++) {
            unsigned *i = &p->next[kind][peer];
            while (*i < p->count && (p->move[*i].kind != kind || p->move[*i].rank != peer))
                ++*i;
            if (*i < p->count)
                pairs[count++] = p->move[(*i)++];
        }
    if (count)
        TRY(g->ops->submit(g->comm, g->stream[STREAM_WORK], group, count, err));
    return (int)count;
}

/* Submits the next group, or waits at most POLL_MS for the last call of the communicator. */
static int advance(struct coll_gpu *g, struct progress *p, struct err *err)
{
    bool busy;
    TRY(g->ops->poll(g->comm, &busy, err));
    if (busy) {
        if (p->polls++ < YIELD_POLLS)
            sched_yield();
        else
            sleep_us(MIN(p->polls - YIELD_POLLS, POLL_MS * 1000u));
        return 0;
    }
    if (!p->began && p->total)
        TRY(gpu_check_before(g, p->move, p->total, err));
    p->began = true;
    int submitted = submit_group(g, p, err);
    if (submitted) {
        p->polls = 0;
        return MIN(submitted, 0);
    }
    if (!p->launched)
        TRY(p->total ? gpu_check_after(g, p->move, p->total, &p->end, err)
                     : stream_mark(g->stream[STREAM_WORK], &p->end, err));
    p->launched = true;
    struct err why = ERR_INIT;
    int rc = handle_wait(p->end, POLL_MS, &why);
    if (rc < 0 && rc != ERR_ABORTED)
        return *err = why, rc;
    p->done = rc == 0;
    return g->ops->poll(g->comm, &busy, err); /* a kernel also ends after an error */
}

/* NCCL's error does not show whether the GPU itself failed, so this asks the driver. */
static bool gpu_failed(const struct coll_gpu *g, struct err *err)
{
    struct err fault = ERR_INIT;
    struct handle now;
    if (stream_mark(g->stream[STREAM_WORK], &now, &fault) == 0)
        handle_wait(now, 0, &fault);
    if (fault.code == ERR_IO)
        *err = fault;
    return fault.code == ERR_IO;
}

static int blame(const struct coll_gpu *g, struct coll *control, struct err *err)
{
    /* At once: NCCL may fail on the other ranks too, and they would count that after CAUSE_MS. */
    if (gpu_failed(g, err))
        return coll_fail(control, err);
    for (uint64_t until = coll_deadline(CAUSE_MS); clock_now_ms() < until; sleep_us(POLL_MS * 1000))
        TRY(control->ops->watch(control, err));
    gpu_count_failure(g);
    return coll_fail(control, err);
}

/* A stalled transfer stalls on many ranks. The cause is the rank that does not answer here. */
static int compare_states(const struct coll_gpu *g, struct coll *control, const struct progress *p,
                          uint64_t until_ms, uint64_t timeout_ms, bool *intact, struct err *err)
{
    uint64_t all[LANES_MAX], now_ms = clock_now_ms(), usual_ms = control->cfg.timeout_ms;
    control->cfg.timeout_ms = MAX(until_ms, now_ms) - now_ms + ANSWER_MS;
    int rc = coll_exchange(control, p->done ? gpu_check_word(g, p->move, p->total) : 0, all, err);
    control->cfg.timeout_ms = usual_ms;
    unsigned first = 0, stalled = 0;
    for (unsigned r = 0; rc == 0 && r < control->cfg.ranks; r++)
        if (!all[r] && stalled++ == 0)
            first = r;
    if (rc == 0 && stalled == 0)
        *intact = gpu_checks_agree(all, control->cfg.ranks, p->move, p->total);
    if (stalled == 0)
        return rc;
    err_set(err, ERR_ABORTED,
            "rank %u: NCCL did not finish a transfer within %llu ms (%u of %u ranks wait, all are "
            "alive); check the links between the GPUs with NCCL_DEBUG=INFO, or raise "
            "VIADUCT_NCCL_TIMEOUT or coordinator.silence_seconds",
            first, (unsigned long long)timeout_ms, stalled, control->cfg.ranks);
    gpu_count_failure(g);
    control->ops->abort(control, err->text);
    return err->code;
}

static int transfer(struct coll_gpu *g, struct coll *control, const struct comm_move *move,
                    unsigned count, uint64_t timeout_ms, bool *intact, struct err *err)
{
    struct progress p = {.move = move, .count = count, .total = count, .done = count == 0};
    uint64_t until_ms = coll_deadline(timeout_ms);
    while (!p.done && clock_now_ms() <= until_ms) {
        if (advance(g, &p, err) < 0)
            return blame(g, control, err);
        TRY(control->ops->watch(control, err));
    }
    return compare_states(g, control, &p, until_ms, timeout_ms, intact, err);
}

int gpu_transfer(struct coll_gpu *g, struct coll *control, const struct comm_move *move,
                 unsigned count, struct err *err)
{
    bool intact = true;
    if (control->cfg.ranks == 1)
        return 0;
    if (!g->first_transfer_ms)
        g->first_transfer_ms = clock_now_ms();
    uint64_t timeout_ms = g->timeout_ms + g->transfer_bytes / SLOWEST_BYTES_PER_MS;
    int rc = transfer(g, control, move, count, timeout_ms, &intact, err);
    if (rc < 0)
        begin_abort(g); /* now: the trainer may wait for the whole GPU */
    if (rc < 0 || intact)
        return rc;
    err_set(err, ERR_ABORTED, WRONG_DATA);
    return gpu_wrong_data(g, control, err);
}

/* ---- the start ----
 * `why` is a reason against NCCL. Each function leaves the same one on all ranks. */
static int broadcast(struct coll *host, unsigned root, char *bytes, size_t size, struct err *err)
{
    uint64_t word, all[LANES_MAX];
    for (size_t at = 0; at + sizeof word <= size; at += sizeof word) {
        memcpy(&word, bytes + at, sizeof word);
        TRY(coll_exchange(host, word, all, err));
        memcpy(bytes + at, &all[root], sizeof word);
    }
    return 0;
}

int gpu_vote(struct coll *host, uint64_t value, uint64_t *all, struct err *why, struct err *err)
{
    TRY(coll_exchange(host, why->code < 0 ? UINT64_MAX : value, all, err));
    for (unsigned r = 0; r < host->cfg.ranks; r++) {
        if (all[r] != UINT64_MAX)
            continue;
        TRY(broadcast(host, r, why->text, sizeof why->text, err));
        why->text[sizeof why->text - 1] = '\0';
        why->code = ERR_CONFLICT;
        err_wrap(why, "rank %u", r);
        break;
    }
    return 0;
}

static int compare_gpus(struct coll *host, struct coll_gpu *g, struct err *why, struct err *err)
{
    uint64_t all[LANES_MAX], id = 0;
    const struct gpu_info *gpu = g ? device_gpu(g->device) : NULL;
    if (gpu)
        id = xxh64_of(gpu->uuid, sizeof gpu->uuid, 0) >> 1 | 1;
    TRY(gpu_vote(host, id, all, why, err));
    for (unsigned r = 0; r < host->cfg.ranks && why->code == 0; r++) {
        if (all[r] == 0)
            err_set(why, ERR_CONFLICT, "rank %u has no GPU", r);
        for (unsigned other = 0; other < r && why->code == 0; other++)
            if (all[other] == all[r])
                err_set(why, ERR_CONFLICT, "ranks %u and %u share a GPU; NCCL needs one per rank",
                        other, r);
    }
    return 0;
}

static int load_library(struct coll *host, struct coll_gpu *g, struct err *why, struct err *err)
{
    uint64_t all[LANES_MAX];
    int version = 0;
    g->ops->load(&version, why);
    TRY(gpu_vote(host, (uint64_t)version, all, why, err));
    for (unsigned r = 1; r < host->cfg.ranks && why->code == 0; r++)
        if (all[r] != all[0])
            err_set(why, ERR_CONFLICT,
                    "rank 0 has NCCL %d, rank %u has %d; install the same version on all nodes",
                    (int)all[0], r, (int)all[r]);
    return 0;
}

/* With ACS or an IOMMU, the ranks connect, and the first kernel hangs. */
static void too_slow(bool connected, uint64_t limit_ms, struct err *why)
{
    if (connected)
        err_set(why, ERR_ABORTED,
                "NCCL connected, but did not finish a test transfer within %llu ms; " CHECK_LINKS
                ". Between nodes, try NCCL_IB_DISABLE=1",
                (unsigned long long)limit_ms);
    else
        err_set(
            why, ERR_ABORTED,
            "NCCL did not connect within %llu ms; check NCCL_SOCKET_IFNAME and the firewall, or "
            "run with NCCL_DEBUG=INFO",
            (unsigned long long)limit_ms);
}

/* The ranks poll in step, so none waits inside NCCL for a rank that has given up. */
int gpu_move_together(struct coll *host, struct coll_gpu *g, const struct comm_move *move,
                      unsigned count, struct err *why, struct err *err)
{
    struct progress p = {.move = move, .count = count, .total = count};
    uint64_t all[LANES_MAX], limit_ms = START_TIMEOUTS * g->timeout_ms;
    for (uint64_t until_ms = coll_deadline(limit_ms);;) {
        unsigned done = 0;
        if (why->code == 0 && advance(g, &p, why) == 0 && !p.done && clock_now_ms() > until_ms)
            too_slow(count > 0, limit_ms, why);
        TRY(gpu_vote(host, p.done, all, why, err));
        for (unsigned r = 0; r < host->cfg.ranks; r++)
            done += all[r] == 1;
        if (why->code < 0 || done == host->cfg.ranks)
            return 0;
    }
}

static int open_comm(struct coll *host, struct coll_gpu *g, struct err *why, struct err *err)
{
    uint64_t all[LANES_MAX];
    struct comm_id id = {{0}};
    if (host->cfg.rank == 0)
        g->ops->make_id(&id, why);
    TRY(gpu_vote(host, 0, all, why, err));
    if (why->code < 0)
        return 0;
    TRY(broadcast(host, 0, id.bytes, sizeof id.bytes, err));
    g->rank = host->cfg.rank;
    g->ranks = host->cfg.ranks;
    g->ops->open(g->device, &id, host->cfg.rank, host->cfg.ranks, &g->comm, why);
    TRY(gpu_move_together(host, g, NULL, 0, why, err));
    if (why->code < 0)
        gpu_count_failure(g);
    return 0;
}

int coll_gpu_connect(struct coll *host, struct coll_gpu *g, struct err *why, struct err *err)
{
    static int (*const step[])(struct coll *, struct coll_gpu *, struct err *, struct err *) = {
        compare_gpus, load_library, open_comm, gpu_try_links};
    const char *cause = gpu_trust_last_cause();
    if (g && host->one_thread)
        err_set(why, ERR_CONFLICT, "MPI must be initialized with MPI_THREAD_SERIALIZED or higher");
    if (g && host->cfg.ranks == 1)
        return 0;
    if (g && why->code == 0 && !breaker_allows(g->failures_path, &g->failures_before))
        err_set(why, ERR_FAILED,
                "NCCL failed repeatedly or gravely in this site%s%.250s%s; to try it again, stop "
                "the run, "
                "delete %.300s and resume",
                *cause ? " (" : "", cause, *cause ? ")" : "", g->failures_path);
    for (unsigned i = 0; i < ARRAY_LEN(step) && (i == 0 || why->code == 0); i++)
        TRY(step[i](host, g, why, err));
    if (g && why->code < 0)
        return gpu_leave_nccl(g, why, err);
    if (g) { /* the trial's memory would hide a lack of room */
        gpu_release(g, POOL_SUMS);
        gpu_release(g, POOL_HOST_SUMS);
    }
    return 0;
}
