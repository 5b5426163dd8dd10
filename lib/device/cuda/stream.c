/* Streams, their events, and waits. The driver's own waits have no deadline, so waits here poll. */
#include <inttypes.h>
#include <pthread.h>
#include <sched.h>
#include <stdlib.h>
#include <time.h>

#include "lib/device/cuda/plugin.h"
#include "lib/base/patience.h"

#define EVENTS_FIRST 16u
#define SPIN_NS 1000000u /* a step of a small model is shorter */
#define SLEEP_MAX_NS 1000000u
#define DRAIN_MS 2000u /* to close an aborted stream */

struct cuda_stream {
    CUstream native;
    bool adopted;
    atomic_bool aborted, recording;
    /* Gives tickets the order of their events. Its holder can block in the driver while a queue is
     * full, so waits never take it. */
    pthread_mutex_t order;
    pthread_mutex_t lock; /* guards `finished`; to replace the ring takes both locks */
    /* Ticket t in (finished, submitted] has the event ring[t % capacity]. */
    CUevent *ring;
    uint64_t capacity, finished, submitted;
};

static int aborted(struct err *err)
{
    return err_set(err, ERR_ABORTED, "the stream was aborted");
}

static int attach(struct stream *s, CUstream native, bool adopted, struct err *err)
{
    struct cuda_stream *c = calloc(1, sizeof *c);
    if (!c)
        return err_set(err, ERR_NO_MEMORY, "no memory for a stream");
    c->native = native;
    c->adopted = adopted;
    pthread_mutex_init(&c->order, NULL);
    pthread_mutex_init(&c->lock, NULL);
    s->state = c;
    return 0;
}

int cuda_stream_open(struct device *d, struct stream *s, struct err *err)
{
    CUstream native;
    int lowest, highest;
    TRY(cuda_enter(d, err));
    /* The stream must not wait for the default stream, where PyTorch computes. With the highest
     * priority, a sum does not queue behind the thread blocks of the backward pass. */
    CUresult r = cu.cuCtxGetStreamPriorityRange(&lowest, &highest);
    if (r == CUDA_SUCCESS)
        r = cu.cuStreamCreateWithPriority(&native, CU_STREAM_NON_BLOCKING, highest);
    int rc = cuda_check(d, r, "create a stream", err);
    if (r == CUDA_SUCCESS && (rc = attach(s, native, false, err)) < 0)
        cu.cuStreamDestroy(native);
    cuda_leave();
    return rc;
}

int cuda_stream_adopt(unsigned index, void *native, struct stream *s, struct err *err)
{
    struct cuda_gpu *g;
    CUcontext context = NULL;
    if (native == CU_STREAM_PER_THREAD)
        return err_set(err, ERR_USAGE,
                       "cudaStreamPerThread is another stream in each thread; pass a stream from "
                       "cudaStreamCreate");
    TRY(cuda_gpu_open(index, false, &g, err));
    s->device = &g->device;
    TRY(cuda_enter(s->device, err));
    CUresult r = cu.cuStreamGetCtx(native, &context);
    cuda_leave();
    TRY(cuda_check(s->device, r, "use the stream", err));
    if (context != g->context)
        return err_set(err, ERR_USAGE,
                       "the memory is on cuda:%u, but the stream is not in this GPU's primary "
                       "context; create it after cudaSetDevice(%u)",
                       index, index);
    return attach(s, native, true, err);
}

void *cuda_native(const struct stream *s)
{
    return ((const struct cuda_stream *)s->state)->native;
}

/* ---- events ---- */
static CUresult query(struct cuda_stream *c, uint64_t ticket)
{
    CUresult r = CUDA_SUCCESS;
    pthread_mutex_lock(&c->lock);
    if (ticket > c->finished &&
        (r = cu.cuEventQuery(c->ring[ticket % c->capacity])) == CUDA_SUCCESS)
        c->finished = ticket;
    pthread_mutex_unlock(&c->lock);
    return r;
}

/* Frees the place of the next ticket. An event is used again only when it is complete, so that no
 * handle waits for later calls. Needs `order`. */
static int make_room(struct cuda_stream *c, struct err *err)
{
    if (c->submitted < c->capacity)
        return 0;
    uint64_t oldest = c->submitted + 1 - c->capacity;
    if (c->capacity > 0 && query(c, oldest) == CUDA_SUCCESS)
        return 0;
    uint64_t capacity = MAX(2 * c->capacity, EVENTS_FIRST);
    CUevent *ring = calloc(capacity, sizeof *ring);
    if (!ring)
        return err_set(err, ERR_NO_MEMORY, "no memory for the events of a stream");
    pthread_mutex_lock(&c->lock);
    for (uint64_t t = oldest; t <= c->submitted; t++)
        ring[t % capacity] = c->ring[t % c->capacity];
    free(c->ring);
    c->ring = ring;
    c->capacity = capacity;
    pthread_mutex_unlock(&c->lock);
    return 0;
}

static int record_event(struct stream *s, struct handle *out, struct err *err)
{
    struct cuda_stream *c = s->state;
    if (atomic_load(&c->recording))
        return err_set(err, ERR_USAGE, "a recorded call has no handle");
    pthread_mutex_lock(&c->order);
    int rc = make_room(c, err);
    if (rc == 0) {
        CUevent *event = &c->ring[(c->submitted + 1) % c->capacity];
        CUresult r = *event ? CUDA_SUCCESS : cu.cuEventCreate(event, CU_EVENT_DISABLE_TIMING);
        if (r == CUDA_SUCCESS)
            r = cu.cuEventRecord(*event, c->native);
        rc = cuda_check(s->device, r, "record an event", err);
    }
    if (rc == 0)
        *out = (struct handle){s, ++c->submitted};
    pthread_mutex_unlock(&c->order);
    return rc;
}

int cuda_begin(struct stream *s, CUstream *native, struct err *err)
{
    struct cuda_stream *c = s->state;
    *native = c->native;
    return atomic_load(&c->aborted) ? aborted(err) : cuda_enter(s->device, err);
}

int cuda_end(struct stream *s, int rc, struct handle *out, struct err *err)
{
    if (rc == 0 && out)
        rc = record_event(s, out, err);
    cuda_leave();
    return rc;
}

int cuda_mark(struct stream *s, struct handle *out, struct err *err)
{
    CUstream native;
    TRY(cuda_begin(s, &native, err));
    return cuda_end(s, 0, out, err);
}

int cuda_after(struct stream *s, struct handle h, struct err *err)
{
    struct cuda_stream *c = s->state, *other = h.stream->state;
    CUstream native;
    if (atomic_load(&c->recording))
        return err_set(err, ERR_USAGE, "a recorded call cannot wait for another stream");
    TRY(cuda_begin(s, &native, err));
    pthread_mutex_lock(&other->order); /* the event keeps its ticket meanwhile */
    pthread_mutex_lock(&other->lock);
    CUevent event = h.ticket > other->finished ? other->ring[h.ticket % other->capacity] : NULL;
    pthread_mutex_unlock(&other->lock);
    CUresult r = event ? cu.cuStreamWaitEvent(native, event, 0) : CUDA_SUCCESS;
    pthread_mutex_unlock(&other->order);
    return cuda_end(s, cuda_check(s->device, r, "wait for another stream", err), NULL, err);
}

/* ---- waits ---- */
bool cuda_done(struct handle h)
{
    struct err ignored;
    if (cuda_enter(h.stream->device, &ignored) < 0)
        return false;
    CUresult r = query(h.stream->state, h.ticket);
    cuda_leave();
    return r == CUDA_SUCCESS;
}

static int poll_until(struct handle h, uint64_t timeout_ms, bool abortable, struct err *err)
{
    struct cuda_stream *c = h.stream->state;
    uint64_t since_ns = clock_now_ns();
    CUresult r;
    while ((r = query(c, h.ticket)) == CUDA_ERROR_NOT_READY) {
        uint64_t waited_ns = clock_now_ns() - since_ns;
        if (abortable && atomic_load(&c->aborted))
            return aborted(err);
        if (waited_ns / 1000000 >= timeout_ms)
            return err_set(err, ERR_ABORTED,
                           "a call on cuda:%u took longer than %" PRIu64 " ms; " PATIENCE_ADVICE,
                           h.stream->device->index, timeout_ms);
        if (waited_ns < SPIN_NS)
            sched_yield();
        else /* adds less than 1 % to a long wait */
            nanosleep(&(struct timespec){0, (long)MIN(waited_ns / 128, SLEEP_MAX_NS)}, NULL);
    }
    return cuda_check(h.stream->device, r, "finish its work", err);
}

int cuda_wait(struct handle h, uint64_t timeout_ms, struct err *err)
{
    TRY(cuda_enter(h.stream->device, err));
    int rc = poll_until(h, timeout_ms, true, err);
    cuda_leave();
    return rc;
}

void cuda_abort(struct stream *s)
{
    atomic_store(&((struct cuda_stream *)s->state)->aborted, true);
}

/* The owner of an adopted stream may have destroyed it already, so only its events are used. */
static void drain(struct stream *s)
{
    struct cuda_stream *c = s->state;
    struct cuda_gpu *gpu = s->device->state;
    struct handle last = {s, c->submitted};
    struct err ignored;
    if (!c->adopted)
        record_event(s, &last, &ignored);
    bool may_hang = atomic_load(&c->aborted) || atomic_load(&gpu->stuck);
    if (poll_until(last, may_hang ? DRAIN_MS : UINT64_MAX, false, &ignored) < 0)
        atomic_store(&gpu->stuck, true);
}

void cuda_stream_close(struct stream *s)
{
    struct cuda_stream *c = s->state;
    struct err ignored;
    if (cuda_enter(s->device, &ignored) == 0) {
        drain(s);
        cuda_products_free(s->device, s->products);
        for (uint64_t i = 0; i < c->capacity; i++)
            if (c->ring[i])
                cu.cuEventDestroy(c->ring[i]);
        if (!c->adopted)
            cu.cuStreamDestroy(c->native);
        cuda_leave();
    }
    pthread_mutex_destroy(&c->order);
    pthread_mutex_destroy(&c->lock);
    free(c->ring);
    free(c);
}

/* ---- graphs ---- */
static int capture(struct stream *s, record_fn submit, void *arg, CUgraph *graph, struct err *err)
{
    struct cuda_stream *c = s->state;
    CUresult r = cu.cuStreamBeginCapture(c->native, CU_STREAM_CAPTURE_MODE_RELAXED);
    TRY(cuda_check(s->device, r, "begin a graph", err));
    atomic_store(&c->recording, true);
    int rc = submit(s, arg, err);
    atomic_store(&c->recording, false);
    r = cu.cuStreamEndCapture(c->native, graph); /* also after an error, to free the stream */
    return rc < 0 ? rc : cuda_check(s->device, r, "record a graph", err);
}

int cuda_record(struct stream *s, record_fn submit, void *arg, struct recording **out,
                struct err *err)
{
    CUstream native;
    CUgraph graph = NULL;
    CUgraphExec ready = NULL;
    TRY(cuda_begin(s, &native, err));
    int rc = capture(s, submit, arg, &graph, err);
    if (rc == 0)
        rc = cuda_check(s->device, cu.cuGraphInstantiateWithFlags(&ready, graph, 0),
                        "instantiate a graph", err);
    if (graph)
        cu.cuGraphDestroy(graph);
    if (rc == 0)
        *out = (struct recording *)ready;
    return cuda_end(s, rc, NULL, err);
}
