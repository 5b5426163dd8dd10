/* Lanes on a GPU. A small lane has about 25 short kernels. So each lane is one recording (a CUDA
 * graph) with its copies, and the slots' streams let several lanes share the GPU. */
#include "worker/engine/gpu.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

#define SLOTS_MAX 8     /* CUDA has 8 hardware queues by default */
#define MEMORY_SHARE 16 /* lanes overlap only within this fraction of the GPU's memory */
#define VARIANTS_MAX 64 /* per slot; further ones run without a recording */

/* A recording fixes the lane's size and all addresses. */
struct variant {
    uint32_t count;
    const float *weights;
    float *gradient;
    struct recording *recording;
};

struct gpu_slot {
    const struct gpu_engine *engine;
    struct stream *stream;
    void *arena;
    /* Totals, labels and pixels, at the same offsets in pinned memory and on the GPU. */
    void *host, *staged;
    struct variant current, known[VARIANTS_MAX];
    unsigned known_count;
    struct handle done;
};

#define LABELS_OFFSET LAYER_ALIGN_BYTES

struct gpu_engine {
    struct device *device;
    struct gpu_program train, eval;
    size_t sample_bytes, pixels_offset, staged_bytes, arena_bytes;
    const float *weights;
    bool records;
    unsigned slots;
    struct gpu_slot slot[];
};

/* A library may wait for the whole GPU while it loads, and that breaks another thread's capture. */
static pthread_mutex_t preparing = PTHREAD_MUTEX_INITIALIZER;

/* ---- lanes ---- */
static void *resolve(const struct gpu_slot *s, struct operand o)
{
    switch (o.place) {
    case AT_ARENA: return (uint8_t *)s->arena + o.offset;
    case AT_WEIGHTS: return (uint8_t *)(uintptr_t)s->current.weights + o.offset;
    case AT_GRADIENT: return (uint8_t *)s->current.gradient + o.offset;
    case AT_PIXELS: return (uint8_t *)s->staged + s->engine->pixels_offset;
    case AT_LABELS: return (uint8_t *)s->staged + LABELS_OFFSET;
    case AT_METRICS: return s->staged;
    default: return NULL;
    }
}

static int submit_lane(struct stream *stream, void *arg, struct err *err)
{
    const struct gpu_slot *s = arg;
    const struct gpu_engine *e = s->engine;
    const struct gpu_program *p = s->current.gradient ? &e->train : &e->eval;
    TRY(stream_copy(stream, s->staged, SPACE_DEVICE, s->host, SPACE_HOST,
                    e->pixels_offset + s->current.count * e->sample_bytes, NULL, err));
    for (const struct gpu_call *c = p->call; c < p->call + p->call_count; c++) {
        struct layer_params params = c->params;
        void *pointer[LAYER_POINTERS];
        params.count = s->current.count;
        for (unsigned i = 0; i < LAYER_POINTERS; i++)
            pointer[i] = resolve(s, c->operand[i]);
        TRY(stream_layer(stream, c->op, &params, pointer, err));
    }
    return stream_copy(stream, s->host, SPACE_HOST, s->staged, SPACE_DEVICE,
                       LAYER_TOTALS * sizeof(double), NULL, err);
}

/* The libraries prepare a new shape in a direct run, which a recording does not allow. */
static int run_and_record(struct gpu_slot *s, struct err *err)
{
    TRY(submit_lane(s->stream, s, err));
    if (s->known_count < VARIANTS_MAX && s->engine->records) {
        if (stream_record(s->stream, submit_lane, s, &s->current.recording, err) < 0)
            return err_wrap(err, "cannot record a lane (VIADUCT_CUDA_GRAPHS=off avoids this)");
        s->known[s->known_count++] = s->current;
    }
    return stream_mark(s->stream, &s->done, err);
}

int gpu_engine_lane_begin(struct gpu_engine *e, unsigned slot, const uint8_t *pixels,
                          const uint8_t *labels, uint32_t count, float *gradient, struct err *err)
{
    struct gpu_slot *s = &e->slot[slot];
    memcpy((uint8_t *)s->host + LABELS_OFFSET, labels, count);
    memcpy((uint8_t *)s->host + e->pixels_offset, pixels, count * e->sample_bytes);
    s->current = (struct variant){count, e->weights, gradient, NULL};
    for (const struct variant *v = s->known; v < s->known + s->known_count; v++)
        if (v->count == count && v->weights == e->weights && v->gradient == gradient)
            return stream_replay(s->stream, v->recording, &s->done, err);
    pthread_mutex_lock(&preparing);
    int rc = run_and_record(s, err);
    pthread_mutex_unlock(&preparing);
    return rc;
}

int gpu_engine_lane_end(struct gpu_engine *e, unsigned slot, struct lane_metrics *out,
                        struct err *err)
{
    const struct gpu_slot *s = &e->slot[slot];
    const double *total = s->host;
    TRY(handle_wait(s->done, ENGINE_TIMEOUT_MS, err));
    *out = (struct lane_metrics){.loss_sum = total[TOTAL_LOSS],
                                 .correct = (uint64_t)total[TOTAL_CORRECT],
                                 .samples = s->current.count,
                                 .nonfinite = (uint32_t)total[TOTAL_NONFINITE]};
    return 0;
}

int gpu_engine_set_weights(struct gpu_engine *e, const float *weights, struct err *err)
{
    struct handle written;
    e->weights = weights;
    TRY(stream_mark(e->slot[0].stream, &written, err));
    for (unsigned i = 1; i < e->slots; i++)
        TRY(stream_after(e->slot[i].stream, written, err));
    return 0;
}

/* ---- opening ---- */
unsigned engine_overlap(const struct graph *g, const struct layout *l, const struct device *d,
                        uint32_t lane_batch_max)
{
    struct err ignored = ERR_INIT; /* engine_open reports it */
    struct gpu_program *p = device_gpu(d) ? malloc(sizeof *p) : NULL;
    uint64_t fit = 1;
    if (p && gpu_lower(g, l, lane_batch_max, true, p, &ignored) == 0)
        fit = device_gpu(d)->memory_bytes / MEMORY_SHARE /
              (p->arena_bytes + l->elems * sizeof(float));
    free(p);
    return fit ? (unsigned)MIN(fit, SLOTS_MAX) : 1;
}

static bool graphs_avoided;

void engine_avoid_graphs(void)
{
    graphs_avoided = true;
}

static int read_graphs_wish(bool *records, struct err *err)
{
    const char *wish = getenv("VIADUCT_CUDA_GRAPHS");
    bool automatic = !wish || !*wish || strcmp(wish, "auto") == 0;
    *records = automatic && !graphs_avoided;
    if (automatic || strcmp(wish, "off") == 0)
        return 0;
    return err_set(err, ERR_USAGE, "VIADUCT_CUDA_GRAPHS is '%.40s'; set it to auto or off", wish);
}

int gpu_engine_open(const struct graph *g, const struct layout *l, struct device *d, unsigned slots,
                    uint32_t samples_max, struct gpu_engine **out, struct err *err)
{
    struct gpu_engine *e = *out = calloc(1, sizeof *e + slots * sizeof e->slot[0]);
    if (!e)
        return err_set(err, ERR_NO_MEMORY, "no memory for the engine");
    TRY(read_graphs_wish(&e->records, err));
    TRY(gpu_lower(g, l, samples_max, true, &e->train, err));
    TRY(gpu_lower(g, l, samples_max, false, &e->eval, err));
    e->device = d;
    e->slots = slots;
    e->sample_bytes = (size_t)g->config.channels * g->config.height * g->config.width;
    e->pixels_offset = LABELS_OFFSET + (samples_max / LAYER_ALIGN_BYTES + 1) * LAYER_ALIGN_BYTES;
    e->staged_bytes = e->pixels_offset + samples_max * e->sample_bytes;
    e->arena_bytes = MAX(e->train.arena_bytes, e->eval.arena_bytes);
    for (struct gpu_slot *s = e->slot; s < e->slot + slots; s++) {
        s->engine = e;
        TRY(stream_open(d, &s->stream, err));
        if (device_alloc(d, e->arena_bytes, &s->arena, err) < 0)
            return err_wrap(err, "a lane of %u samples (more train.lanes make it smaller)",
                            samples_max);
        TRY(device_alloc(d, e->staged_bytes, &s->staged, err));
        TRY(device_alloc_pinned(d, e->staged_bytes, &s->host, err));
    }
    return 0;
}

void gpu_engine_close(struct gpu_engine *e)
{
    if (!e)
        return;
    for (unsigned i = 0; i < e->slots; i++)
        stream_close(e->slot[i].stream);
    for (struct gpu_slot *s = e->slot; s < e->slot + e->slots; s++) {
        for (unsigned i = 0; i < s->known_count; i++)
            recording_free(e->device, s->known[i].recording);
        device_free(e->device, s->arena, e->arena_bytes);
        device_free(e->device, s->staged, e->staged_bytes);
        device_free_pinned(e->device, s->host, e->staged_bytes);
    }
    free(e);
}

uint64_t gpu_engine_memory_bytes(const struct gpu_engine *e)
{
    return e->slots * (e->arena_bytes + e->staged_bytes);
}

struct stream *gpu_engine_stream(const struct gpu_engine *e, unsigned slot)
{
    return e->slot[slot].stream;
}
