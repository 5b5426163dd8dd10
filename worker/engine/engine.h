/* engine: how a graph runs. Compiling makes a memory plan and a flat, shape-specialised program:
 * nothing is allocated and no graph is walked inside a step.
 *
 * - On a GPU, the first lane of each size allocates memory.
 * - The gradient of a lane depends only on weights and samples. The number of threads and workers
 *   has no effect.
 * - Different instruction sets and GPUs may round differently in float. Integer kernels do not, and
 *   they match ONNX Runtime.
 * - GPU layers have their twins in `tests/gpu/layers_test.c`, because CPUs have faster kernels. The
 *   real cuDNN can plan for an absent GPU, so a test checks our choice of its engines.
 * - All calls go through a stream of `device/`. */
#ifndef VIADUCT_ENGINE_ENGINE_H
#define VIADUCT_ENGINE_ENGINE_H

#include <stdint.h>
#include "lib/base/err.h"
#include "lib/base/training/layout.h"
#include "lib/device/device.h"
#include "worker/model/model.h"

/* The instruction set that engines of this process compute with: "avx512", "avx2" or "plain".
 * Gradients have the same bits on all CPUs of one set, and others with another set. The best that
 * the CPU has; VIADUCT_KERNELS names a lower one. */
const char *engine_kernels(void);

#define ENGINE_TIMEOUT_MS device_patience_ms(600000) /* of each wait for a device */

struct engine; /* compiled model for one rank: one lane arena per thread */

struct lane_metrics { /* of one lane, sums over samples; loss in double */
    double loss_sum;
    uint64_t correct, samples;
    uint32_t nonfinite; /* non-finite values met in the loss */
};

/* threads: lanes that may run at the same time (each has its own activation arena). lane_batch_max:
 * samples in the largest lane. */
int engine_open(const struct graph *g, const struct layout *l, struct device *d, unsigned threads,
                uint32_t lane_batch_max, struct engine **out, struct err *err);
void engine_close(struct engine *e);
/* What the bits of its gradients depend on: engine_kernels(), or a GPU's compute capability and
 * number of multiprocessors, such as "sm90x132". */
const char *engine_name(const struct engine *e);
/* How many lanes one thread should keep running to fill the device. 1 except on a GPU. */
unsigned engine_overlap(const struct graph *g, const struct layout *l, const struct device *d,
                        uint32_t lane_batch_max);
uint64_t engine_memory_bytes(const struct engine *e);
/* forward and backward, multiply-add = 2 */
double engine_flops_per_sample(const struct engine *e);

/* Weights: the flat arena in layout order (host memory; SPACE_DEVICE when the device's space is
 * that). Packed forms that kernels want are made here, once per step, before any lane runs.
 * Calls on the stream of slot 0 may still be writing the arena: all lanes run after them. */
int engine_set_weights(struct engine *e, const float *arena, struct err *err);

/* One lane: forward and backward of `count` samples (0 < count <= lane_batch_max), on thread slot
 * `slot` (< threads); slots may run concurrently. pixels: count * C*H*W bytes, labels: count. grad
 * (layout->elems floats) is overwritten: for parameters the SUM over samples of the gradient, for
 * states count * statistic. Bits depend on weights, samples and count only; never on slot or
 * threads. */
int engine_lane(struct engine *e, unsigned slot, const uint8_t *pixels, const uint8_t *labels,
                uint32_t count, float *grad, struct lane_metrics *out, struct err *err);
/* The same in two halves. A GPU computes between them, so one thread can use several slots. pixels
 * and labels are free after the first half. A slot's lane must end before its next one begins. */
int engine_lane_begin(struct engine *e, unsigned slot, const uint8_t *pixels, const uint8_t *labels,
                      uint32_t count, float *grad, struct err *err);
int engine_lane_end(struct engine *e, unsigned slot, struct lane_metrics *out, struct err *err);

/* Compares a lane on a GPU with the same lane on the CPU, and with its own replay as a CUDA graph.
 * Errors as in lib/device/proof.h. */
struct engine_proof {
    const struct graph *graph;
    const struct layout *layout;
    struct device *device;
    const uint8_t *pixels, *labels;
    uint64_t samples;
    uint32_t lane_samples; /* the libraries choose their kernels by it */
    double flops_max;      /* a larger lane gets fewer samples, because the CPU is slow */
};
int engine_prove(const struct engine_proof *p, struct err *err);
/* Engines that this process opens from now on record no CUDA graphs. */
void engine_avoid_graphs(void);

/* On which a slot's calls follow one another. */
struct stream *engine_stream(const struct engine *e, unsigned slot);

/* Evaluation with running statistics: loss sum and correct count of `count` samples, any count;
 * uses slot 0.. of all threads in order. */
int engine_eval(struct engine *e, const uint8_t *pixels, const uint8_t *labels, uint64_t count,
                struct lane_metrics *out, struct err *err);
/* The same, and the class each sample is taken for (predicted[count], NULL: not wanted).
 * This and engine_infer serve the export, and are not for GPUs. */
int engine_predict(struct engine *e, const uint8_t *pixels, const uint8_t *labels, uint64_t count,
                   uint8_t *predicted, struct lane_metrics *out, struct err *err);
/* Logits (count * classes floats) with running statistics; pixels as floats in [0, 1], N x C x H x
 * W. */
int engine_infer(struct engine *e, const float *pixels, uint32_t count, float *logits,
                 struct err *err);

/* ---- quantized inference: integer kernels with ONNX's QDQ arithmetic (products summed in 32 bits,
 * scaled in float, rounded half to even, saturated);
 * layers that stay in float sum in a fixed order and round every operation once. The same bits on
 * every instruction set.
 * ---- */
struct quantized_engine;
/* kernels: "avx512vnni", "avx2", "plain", or NULL for the best that this CPU has; ERR_NOT_FOUND for
 * one that it has not. The model must outlive it. */
int quantized_engine_open(const struct quantized_model *m, struct device *d, uint32_t batch_max,
                          const char *kernels, struct quantized_engine **out, struct err *err);
void quantized_engine_close(struct quantized_engine *e);
int quantized_engine_predict(struct quantized_engine *e, const uint8_t *pixels,
                             const uint8_t *labels, uint64_t count, uint8_t *predicted,
                             struct lane_metrics *out, struct err *err);
int quantized_engine_infer(struct quantized_engine *e, const float *pixels, uint32_t count,
                           float *logits, struct err *err);
/* One batch (count <= batch_max) of pixels, then a look at every value in float, for calibration:
 * look(arg, edge, v, count, elems) gets count * elems floats, channel first. */
typedef void (*value_look)(void *arg, uint16_t edge, const float *v, uint32_t count,
                           uint64_t elems);
int quantized_engine_observe(struct quantized_engine *e, const uint8_t *pixels, uint32_t count,
                             value_look look, void *arg, struct err *err);

#endif
