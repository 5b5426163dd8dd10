/* Passes a layer to a library of the GPU, or chooses the grid of its kernel. */
#include "lib/base/base.h"
#include "lib/device/device_ops.h"

/* Few values per thread give even a small lane enough blocks to fill a GPU. */
#define VALUES_PER_BLOCK (8 * LAYER_THREADS)

static const enum device_kernel kernel_of[LAYER_OPS] = {
    [LAYER_CONV_DW] = KERNEL_LAYER_CONV_DW,     [LAYER_NORMALIZE] = KERNEL_LAYER_NORMALIZE,
    [LAYER_NORM_SUMS] = KERNEL_LAYER_NORM_SUMS, [LAYER_POOL] = KERNEL_LAYER_POOL,
    [LAYER_POOL_SUMS] = KERNEL_LAYER_POOL_SUMS, [LAYER_POOL_GRAD] = KERNEL_LAYER_POOL_GRAD,
    [LAYER_BIAS_GRAD] = KERNEL_LAYER_BIAS_GRAD, [LAYER_LOSS] = KERNEL_LAYER_LOSS,
};

/* The grid fixes the order of sums, so it depends only on the shape. The kernels that write and
 * read one array of partial sums get the same grid. */
static struct kernel_grid grid_of(enum layer_op op, const struct layer_params *p)
{
    struct kernel_grid grid = {{1, 1, 1}, LAYER_THREADS};
    if (op == LAYER_BIAS_GRAD) {
        grid.blocks[0] = (p->channels - 1) / LAYER_COLUMNS + 1;
    } else if (op == LAYER_CONV_DW) {
        grid.blocks[0] = p->channels;
        grid.blocks[1] = (p->outputs - 1) / LAYER_FILTERS + 1;
    } else if (op != LAYER_LOSS) {
        grid.blocks[0] = p->channels;
        grid.blocks[1] =
            MIN((p->count * p->height * p->width - 1) / VALUES_PER_BLOCK + 1, LAYER_PARTS_MAX);
    }
    return grid;
}

/* The weight gradient of a narrow convolution is a few very long sums. For those, cuDNN offers
 * deterministic fp32 engines without a workspace, so they cannot split a sum over blocks. A few
 * tiles of weights would leave most of the GPU idle. */
static bool by_library(enum layer_op op, const struct layer_params *p)
{
    return op == LAYER_CONV_DW ? p->channels * p->outputs > 64 * 64 : !kernel_of[op];
}

int stream_layer(struct stream *s, enum layer_op op, const struct layer_params *p,
                 void *const pointer[LAYER_POINTERS], struct err *err)
{
    if (!device_gpu(s->device))
        return err_set(err, ERR_USAGE, "these layers run only on a GPU");
    for (unsigned i = 0; i < LAYER_POINTERS; i++)
        if ((uintptr_t)pointer[i] % LAYER_ALIGN_BYTES)
            return err_set(err, ERR_USAGE, "array %u of a layer is not aligned to %u bytes", i,
                           LAYER_ALIGN_BYTES);
    if (by_library(op, p))
        return s->device->ops->product(s, op, p, pointer, err);
    return stream_kernel(s, kernel_of[op], grid_of(op, p), pointer, LAYER_POINTERS, p, sizeof *p,
                         NULL, err);
}
