/* What host code and the kernels of the built-in models share. Compiles as C and as CUDA C++. */
#ifndef VIADUCT_DEVICE_LAYERS_ABI_H
#define VIADUCT_DEVICE_LAYERS_ABI_H

#include <stdint.h>

#define LAYER_THREADS 256u  /* per block, in all kernels */
#define LAYER_COLUMNS 32u   /* that one block of LAYER_BIAS_GRAD sums */
#define LAYER_FILTERS 4u    /* output channels per block of LAYER_CONV_DW */
#define LAYER_PARTS_MAX 64u /* blocks that share the work on one channel */
#define LAYER_CUT 4u        /* in `where`: the ReLU cut all four values of the window */

/* The input x of a layer is [count][channels][height][width], without padding. It has fewer than
 * 2^31 elements. Dense layers and the loss have a height and a width of 1. */
struct layer_params {
    uint32_t count, channels, height, width;
    uint32_t outputs;         /* convolutions and dense layers: channels of y */
    uint32_t relu;            /* LAYER_DENSE: 1 applies a ReLU to y */
    float eps;                /* batch norm */
    float scale[4], shift[4]; /* LAYER_NORMALIZE: per channel */
};

/* Rows of the arrays `stats` and `totals`. */
enum layer_stat { STAT_MEAN, STAT_INVERSE_DEVIATION, STAT_UNBIASED_VARIANCE, LAYER_STATS };
enum layer_total { TOTAL_LOSS, TOTAL_CORRECT, TOTAL_NONFINITE, LAYER_TOTALS };

#endif
