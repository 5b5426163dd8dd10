/* The table of operations: one row each. Builders append a node with its output edges, shapes
 * worked out by the row's rule.
 *
 * To add an operation:
 *
 * 1. `worker/model/model.h`: the operation and its gradient operations in `enum op`.
 * 2. `worker/model/ops.c`: a row in `op_table` with its ONNX name, number of inputs, shape rule and
 *    gradient rule.
 * 3. `worker/model/family.c`: a model family that uses it.
 * 4. `worker/engine/kernels.h`: kernels in `enum kernel_id`, with a struct of their parameters.
 * 5. `engine/kernels_body.h`: the kernels and their rows in `TABLE`. This file is compiled once per
 *    instruction set.
 * 6. `worker/engine/lower.c`: a case in `lower_node`, which turns the node into kernel calls.
 * 7. `model/onnx_write.c`: a case in `onnx_attributes`, if the operation has attributes in ONNX.
 * 8. For quantized exports: `model/fold.c`, `model/onnx_qdq.c` and `engine/int8_lower.c`. Without
 *    them, quantization refuses the model with an error that names the operation.
 * 9. Tests: the operation in double precision in `tests/unit/engine/twin.h`, and a model with it in
 *    `test_gradients` of `tests/unit/engine/engine_test.c`. The test compares gradients with finite
 *    differences. `tests/oracle/parity.py` compares with PyTorch.
 * 10. For GPUs: a layer in `lib/device/layers.h`, its kernel in `device/cuda/layers.cu`, a case in
 *     `engine/gpu_lower.c`, and a twin in `tests/gpu/layers_test.c`. Without them, a GPU refuses
 *     the model with an error that names the operation. */
#ifndef VIADUCT_MODEL_OPS_H
#define VIADUCT_MODEL_OPS_H

#include "worker/model/model.h"

struct op_row {
    const char *name; /* of a forward node: its ONNX operator */
    uint8_t in_count;
    /* Shape of the value that the node makes from its first input and weights; ERR_USAGE names what
     * does not fit. NULL: backward nodes. */
    int (*shape)(const struct graph *g, const uint16_t *in, uint32_t *dim_count, uint32_t dims[4],
                 struct err *err);
    /* Emits the gradient nodes of forward node `n`, given the gradient of its output; returns the
     * gradient of its first input, NO_EDGE when that needs none. */
    int (*gradient)(struct graph *g, uint32_t n, uint16_t dy, bool wants_dx, uint16_t *dx,
                    struct err *err);
};
extern const struct op_row op_table[OPS];

int graph_edge(struct graph *g, const struct edge *e, uint16_t *out, struct err *err);
int graph_node(struct graph *g, enum op op, const uint16_t *in, unsigned in_count,
               const uint16_t *out, unsigned out_count, struct err *err);
/* A forward node whose value edge is named after it. */
int graph_apply(struct graph *g, enum op op, const char *name, const uint16_t *in,
                unsigned in_count, uint16_t *out, struct err *err);

#endif
