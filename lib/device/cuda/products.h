/* The table behind the layers that cuBLASLt and cuDNN compute. The device's context is current in
 * each call. After an error of plan, the caller still drops a non-NULL *out. */
#ifndef VIADUCT_DEVICE_CUDA_PRODUCTS_H
#define VIADUCT_DEVICE_CUDA_PRODUCTS_H

#include "lib/device/cuda/plugin.h"

#define CUDA_NUMBER(macro) CUDA_TEXT(macro)

/* The pointers of convolutions and dense layers. A gradient has the place of its tensor. */
enum product_operand { PRODUCT_X, PRODUCT_W, PRODUCT_Y, PRODUCT_BIAS };

struct layer_library {
    int (*open)(void *native_stream, void **out, struct err *err);
    void (*close)(void *session);
    /* Chooses an algorithm by the library's heuristics. Timing would choose differently from run
     * to run, and the bits would change with the choice. */
    int (*plan)(void *session, enum layer_op op, const struct layer_params *p, void **out,
                size_t *workspace_bytes, struct err *err);
    void (*drop)(void *plan);
    int (*run)(void *session, void *plan, void *const *pointer, void *workspace, struct err *err);
    int (*version)(unsigned *out, struct err *err); /* needs no context */
};

extern const struct layer_library library_cublas, library_cudnn;

#endif
