/* The fake driver's streams, events and graphs. Each stream is a thread that starts late, so a
 * missing wait reads old data. Destroyed objects stay allocated, so that later use is detected. */
#include <signal.h>
#include <unistd.h>

#include "tests/fake/driver_private.h"

#define QUEUE_MAX 1024 /* as on a GPU, a submission blocks while the queue is full */
#define HIGHEST_PRIORITY (-5)

struct call {
    struct call *next;
    void (*fn)(void *argument);
    size_t size_bytes;
    alignas(16) unsigned char argument[];
};
struct calls {
    struct call *first, *last;
};

enum type {
    DESTROYED,
    DESTROYED_STREAM /* still runs its queue */,
    STREAM = 0x5712,
    EVENT,
    GRAPH,
    GRAPH_EXEC
};
struct object {
    enum type type;
    CUcontext context;
    struct object *next;
};
struct CUstream_st {
    struct object is;
    struct calls queue;
    uint64_t submitted, finished;
    pthread_cond_t changed;
    CUgraph capture;
};
struct point { /* reached when the stream has finished so many calls */
    CUstream stream;
    uint64_t calls;
};
struct CUevent_st {
    struct object is;
    struct point point;
};
struct CUgraph_st {
    struct object is;
    struct calls calls;
};
static struct object *objects;

static void *create(enum type type, size_t size_bytes)
{
    struct object *o = fake_new(size_bytes);
    *o = (struct object){type, fake_context(), objects};
    return objects = o;
}

static void *live(void *handle, enum type type)
{
    REQUIRE(handle && ((struct object *)handle)->type == type, "a destroyed or invalid handle");
    return handle;
}

static void *own(void *handle, enum type type)
{
    struct object *o = live(handle, type);
    REQUIRE(o->context == fake_context(), "the stream, event or graph is of another context");
    return o;
}

static void append(struct calls *to, void (*fn)(void *), const void *argument, size_t size_bytes)
{
    struct call *c = fake_new(sizeof *c + size_bytes);
    c->fn = fn;
    c->size_bytes = size_bytes;
    if (size_bytes)
        memcpy(c->argument, argument, size_bytes);
    *(to->first ? &to->last->next : &to->first) = c;
    to->last = c;
}

static void drop_first(struct calls *calls)
{
    struct call *c = calls->first;
    calls->first = c->next;
    free(c);
}

/* ---- streams ---- */
static void *run_stream(void *argument)
{
    CUstream s = argument;
    unsigned seed = (unsigned)gettid();
    LOCKED;
    fake_push(s->is.context);
    for (bool idle = true;; idle = !s->queue.first) {
        while (!s->queue.first && s->is.type == STREAM)
            pthread_cond_wait(&s->changed, &fake.lock);
        struct call *c = s->queue.first;
        if (!c)
            return NULL;
        bool healthy = s->is.context->fault == CUDA_SUCCESS;
        pthread_mutex_unlock(&fake.lock);
        if (idle && fake.delay_us)
            usleep((unsigned)rand_r(&seed) % fake.delay_us);
        if (healthy)
            c->fn(c->argument);
        pthread_mutex_lock(&fake.lock);
        drop_first(&s->queue);
        s->finished++;
        pthread_cond_broadcast(&s->changed);
    }
}

static CUstream start_stream(void)
{
    CUstream s = create(STREAM, sizeof *s);
    pthread_t thread;
    sigset_t all, before;
    pthread_cond_init(&s->changed, NULL);
    sigfillset(&all);
    sigdelset(&all, SIGSEGV);
    pthread_sigmask(SIG_BLOCK, &all, &before);
    REQUIRE(pthread_create(&thread, NULL, run_stream, s) == 0, "cannot start a thread");
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    pthread_detach(thread);
    return s;
}

static CUstream stream_of(CUstream handle)
{
    CUcontext context = fake_context();
    REQUIRE(handle != CU_STREAM_PER_THREAD, "the fake has no stream per thread");
    if (handle && handle != CU_STREAM_LEGACY)
        return live(handle, STREAM);
    REQUIRE(context, "the default stream needs a current context");
    if (!context->default_stream)
        context->default_stream = start_stream();
    return context->default_stream;
}

static void reach(struct point p)
{
    while (p.stream->finished < p.calls)
        pthread_cond_wait(&p.stream->changed, &fake.lock);
}

static struct point end_of(CUstream s)
{
    REQUIRE(!s->capture, "an event or a wait on a stream that captures a graph");
    return (struct point){s, s->submitted};
}

void fake_submit(CUstream stream, void (*fn)(void *), const void *argument, size_t size_bytes)
{
    CUstream s = own(stream_of(stream), STREAM);
    append(s->capture ? &s->capture->calls : &s->queue, fn, argument, size_bytes);
    if (s->capture)
        return;
    pthread_cond_broadcast(&s->changed);
    if (++s->submitted > QUEUE_MAX)
        reach((struct point){s, s->submitted - QUEUE_MAX});
}

CUresult fake_drain(CUstream stream)
{
    reach(end_of(own(stream_of(stream), STREAM)));
    return fake_context()->fault;
}

void fake_drain_context(void)
{
    for (struct object *o = objects; o; o = o->next)
        if ((o->type == STREAM || o->type == DESTROYED_STREAM) && o->context == fake_context())
            reach((struct point){(CUstream)o, ((CUstream)o)->submitted});
}

bool fake_captures(CUstream stream)
{
    return stream_of(stream)->capture != NULL;
}

int fake_cuda_enqueue(void *stream, void (*fn)(void *), const void *argument, size_t size_bytes)
{
    ENTER(NEEDS_CONTEXT);
    fake_submit(stream, fn, argument, size_bytes);
    return CUDA_SUCCESS;
}

int fake_cuda_stream_gpu(void *stream)
{
    LOCKED;
    return stream_of(stream)->is.context->index;
}

bool fake_cuda_capturing(void *stream)
{
    LOCKED;
    return fake_captures(stream);
}

CUresult cuCtxGetStreamPriorityRange(int *lowest, int *highest)
{
    ENTER(NEEDS_CONTEXT);
    *lowest = 0;
    *highest = HIGHEST_PRIORITY;
    return CUDA_SUCCESS;
}

CUresult cuStreamCreateWithPriority(CUstream *out, unsigned flags, int priority)
{
    ENTER(NEEDS_CONTEXT);
    REQUIRE(flags == CU_STREAM_NON_BLOCKING, "the stream would wait for the default stream");
    REQUIRE(priority <= 0 && priority >= HIGHEST_PRIORITY, "no such priority");
    *out = start_stream();
    return CUDA_SUCCESS;
}

CUresult cuStreamCreate(CUstream *out, unsigned flags)
{
    return cuStreamCreateWithPriority(out, flags, 0);
}

CUresult cuStreamDestroy(CUstream stream)
{
    ENTER(NEEDS_CONTEXT);
    CUstream s = own(stream, STREAM);
    REQUIRE(!s->capture, "the stream captures a graph");
    s->is.type = DESTROYED_STREAM;
    pthread_cond_broadcast(&s->changed);
    return CUDA_SUCCESS;
}

CUresult cuStreamGetCtx(CUstream stream, CUcontext *context)
{
    ENTER(NEEDS_CONTEXT);
    *context = stream_of(stream)->is.context;
    return CUDA_SUCCESS;
}

CUresult cuStreamSynchronize(CUstream stream)
{
    ENTER(NEEDS_CONTEXT);
    return fake_drain(stream);
}

/* ---- events ---- */
CUresult cuEventCreate(CUevent *out, unsigned flags)
{
    ENTER(NEEDS_CONTEXT);
    REQUIRE(flags == CU_EVENT_DISABLE_TIMING, "an event with timing is slow");
    *out = create(EVENT, sizeof **out);
    return CUDA_SUCCESS;
}

CUresult cuEventDestroy(CUevent event)
{
    ENTER(NEEDS_CONTEXT);
    ((CUevent)own(event, EVENT))->is.type = DESTROYED;
    return CUDA_SUCCESS;
}

CUresult cuEventRecord(CUevent event, CUstream stream)
{
    ENTER(NEEDS_CONTEXT);
    ((CUevent)own(event, EVENT))->point = end_of(own(stream_of(stream), STREAM));
    return CUDA_SUCCESS;
}

CUresult cuEventQuery(CUevent event)
{
    ENTER(NEEDS_CONTEXT);
    struct point p = ((CUevent)own(event, EVENT))->point;
    REQUIRE(p.stream, "the event was never recorded");
    return p.stream->finished >= p.calls ? CUDA_SUCCESS : CUDA_ERROR_NOT_READY;
}

static void run_wait(void *point)
{
    LOCKED;
    reach(*(struct point *)point);
}

CUresult cuStreamWaitEvent(CUstream stream, CUevent event, unsigned flags)
{
    ENTER(NEEDS_CONTEXT);
    struct point p = ((CUevent)live(event, EVENT))->point;
    REQUIRE(p.stream && flags == 0, "the event was never recorded");
    REQUIRE(!fake_captures(stream), "a graph cannot wait for an event outside it");
    fake_submit(stream, run_wait, &p, sizeof p);
    return CUDA_SUCCESS;
}

/* ---- graphs ---- */
CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode *mode)
{
    static thread_local CUstreamCaptureMode current = CU_STREAM_CAPTURE_MODE_GLOBAL;
    CUstreamCaptureMode before = current;
    current = *mode;
    *mode = before;
    return CUDA_SUCCESS;
}

CUresult cuStreamBeginCapture(CUstream stream, CUstreamCaptureMode mode)
{
    ENTER(NEEDS_CONTEXT);
    CUstream s = own(stream_of(stream), STREAM);
    REQUIRE(mode != CU_STREAM_CAPTURE_MODE_GLOBAL, "a global capture disturbs other threads");
    REQUIRE(!s->capture, "the stream captures already");
    if (s == fake_context()->default_stream)
        return CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED;
    s->capture = create(GRAPH, sizeof *s->capture);
    return CUDA_SUCCESS;
}

CUresult cuStreamEndCapture(CUstream stream, CUgraph *graph)
{
    LOCKED;
    CUresult result = fake_admit(__func__, NEEDS_CONTEXT);
    CUstream s = own(stream, STREAM);
    REQUIRE(s->capture, "the stream does not capture");
    *graph = result == CUDA_SUCCESS ? s->capture : NULL;
    s->capture = NULL;
    return result;
}

CUresult cuGraphInstantiateWithFlags(CUgraphExec *out, CUgraph graph, unsigned long long flags)
{
    ENTER(NEEDS_CONTEXT);
    REQUIRE(flags == 0, "the fake knows no flags");
    CUgraph ready = create(GRAPH_EXEC, sizeof *ready);
    for (struct call *c = ((CUgraph)own(graph, GRAPH))->calls.first; c; c = c->next)
        append(&ready->calls, c->fn, c->argument, c->size_bytes);
    *out = (CUgraphExec)ready;
    return CUDA_SUCCESS;
}

CUresult cuGraphLaunch(CUgraphExec ready, CUstream stream)
{
    ENTER(NEEDS_CONTEXT);
    REQUIRE(!fake_captures(stream), "a graph cannot record the launch of a graph");
    if (fake_cuda_wrong("graph") != FAKE_RIGHT)
        return fake_context()->fault;
    for (struct call *c = ((CUgraph)own(ready, GRAPH_EXEC))->calls.first; c; c = c->next)
        fake_submit(stream, c->fn, c->argument, c->size_bytes);
    return CUDA_SUCCESS;
}

static CUresult destroy_graph(CUgraph graph)
{
    while (graph->calls.first)
        drop_first(&graph->calls);
    graph->is.type = DESTROYED;
    return CUDA_SUCCESS;
}

CUresult cuGraphDestroy(CUgraph graph)
{
    ENTER(NEEDS_CONTEXT);
    return destroy_graph(own(graph, GRAPH));
}

CUresult cuGraphExecDestroy(CUgraphExec ready)
{
    ENTER(NEEDS_CONTEXT);
    return destroy_graph(own(ready, GRAPH_EXEC));
}
