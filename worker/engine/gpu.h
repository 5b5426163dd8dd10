/* The engine on a GPU. engine.c passes its calls on to it. */
#ifndef VIADUCT_ENGINE_GPU_H
#define VIADUCT_ENGINE_GPU_H

#include "worker/engine/program.h"

struct gpu_call {
    enum layer_op op;
    struct layer_params params;
    struct operand operand[LAYER_POINTERS];
};

/* The buffers fit the largest lane, so one program serves lanes of all sizes. */
struct gpu_program {
    uint32_t call_count;
    struct gpu_call call[PROGRAM_CALLS_MAX];
    uint64_t arena_bytes;
};

/* ERR_USAGE: the graph has an operation without a layer, or a lane is too large. */
int gpu_lower(const struct graph *g, const struct layout *l, uint32_t samples_max, bool train,
              struct gpu_program *out, struct err *err);

/* These functions do what their namesakes in engine.h do. Close *out after an error, too. */
struct gpu_engine;
int gpu_engine_open(const struct graph *g, const struct layout *l, struct device *d, unsigned slots,
                    uint32_t samples_max, struct gpu_engine **out, struct err *err);
void gpu_engine_close(struct gpu_engine *e);
uint64_t gpu_engine_memory_bytes(const struct gpu_engine *e);
struct stream *gpu_engine_stream(const struct gpu_engine *e, unsigned slot);
int gpu_engine_set_weights(struct gpu_engine *e, const float *weights, struct err *err);
/* Without a gradient, the lane is evaluated with the running statistics. */
int gpu_engine_lane_begin(struct gpu_engine *e, unsigned slot, const uint8_t *pixels,
                          const uint8_t *labels, uint32_t count, float *gradient, struct err *err);
int gpu_engine_lane_end(struct gpu_engine *e, unsigned slot, struct lane_metrics *out,
                        struct err *err);

#endif
