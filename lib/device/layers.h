/* The layers of the built-in models on a GPU. device.h includes this header.
 *
 * All arithmetic is fp32 or better, and each sum has a fixed order. So a result depends only on the
 * inputs, the model of the GPU and the versions of the libraries. */
#ifndef VIADUCT_DEVICE_LAYERS_H
#define VIADUCT_DEVICE_LAYERS_H

#include "lib/base/err.h"
#include "lib/device/layers_abi.h"

struct stream;

/* Each comment lists the pointers in their order. A star marks a result. Pointers in parentheses
 * may be NULL together. Arrays hold floats, with these exceptions and shapes:
 *   pixels, labels  uint8_t, shaped like x, and [count]
 *   where           uint8_t, shaped like y: the position 0 to 3 of the maximum, or LAYER_CUT
 *   sums            double [channels][LAYER_PARTS_MAX][2], partial sums for the next layer
 *   stats           float [channels][LAYER_STATS]
 *   totals          double [LAYER_TOTALS], sums over the samples */
enum layer_op {
    /* 3 x 3, stride 1, padding 1; w is [outputs][channels][3][3] */
    LAYER_CONV,    /* x, w, *y */
    LAYER_CONV_DX, /* *dx, w, dy */
    LAYER_CONV_DW, /* x, *dw, dy */
    /* w is [outputs][channels] */
    LAYER_DENSE,     /* x, w, *y, bias */
    LAYER_DENSE_DX,  /* *dx, w, dy */
    LAYER_DENSE_DW,  /* x, *dw, dy */
    LAYER_NORMALIZE, /* pixels, *y */
    LAYER_NORM_SUMS, /* x, *sums */
    /* Optional batch norm, then ReLU, then the maximum of each 2 x 2 window. Training passes sums,
     * and evaluation passes the running statistics.
     * x, *y, *where, (gamma, beta), (sums, *stats), (mean, variance) */
    LAYER_POOL,
    LAYER_POOL_SUMS, /* dy, where, x, stats, *sums */
    /* dy, where, *dx, (x, stats, sums, gamma, *dgamma, *dbeta, *count * mean, *count * variance) */
    LAYER_POOL_GRAD,
    /* *dy, *dbias, (y). With y, it first applies the gradient of the ReLU to dy, in place. */
    LAYER_BIAS_GRAD,
    LAYER_LOSS, /* softmax cross-entropy: logits, labels, *totals, (*dlogits) */
    LAYER_OPS
};
#define LAYER_POINTERS 11
#define LAYER_ALIGN_BYTES 256u /* of every array */

/* Submits one layer. Only one thread at a time may submit layers to a stream. The stream's first
 * call with each op and shape chooses an algorithm and may allocate memory, so it must not be
 * recorded. ERR_NOT_FOUND: cuBLASLt or cuDNN is missing. */
int stream_layer(struct stream *s, enum layer_op op, const struct layer_params *p,
                 void *const pointer[LAYER_POINTERS], struct err *err);

#endif
