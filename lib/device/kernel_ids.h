/* Every kernel that a device runs by id.
 *
 * To add a kernel:
 *
 * 1. Write it in a `.cu` file, and its parameters in `kernel_abi.h` or `layers_abi.h`.
 * 2. Add it to `DEVICE_KERNELS` in `kernel_ids.h`.
 * 3. Write its CPU twin, and a function that chooses the grid and calls `stream_kernel`.
 * 4. Compare both in a test in `tests/gpu/`, and in a case of `lib/device/proof.c`. */
#ifndef VIADUCT_DEVICE_KERNEL_IDS_H
#define VIADUCT_DEVICE_KERNEL_IDS_H

/* TWIN(id, name): `name` is the CUDA kernel, and the kernel_fn `name_twin` is its CPU twin.
 * GPU(id, name): the kernel runs on GPUs only. */
#define DEVICE_KERNELS(TWIN, GPU)                \
    TWIN(KERNEL_LANE_SUM, path_lane_sum)         \
    TWIN(KERNEL_PIECES, path_pieces)             \
    TWIN(KERNEL_SQUARE_SUMS, path_square_sums)   \
    TWIN(KERNEL_OPTIMIZE, path_optimize)         \
    TWIN(KERNEL_MAGNITUDES, path_magnitudes)     \
    TWIN(KERNEL_ENCODE, path_encode)             \
    TWIN(KERNEL_DECODE, path_decode)             \
    TWIN(KERNEL_CONVERT, path_convert)           \
    TWIN(KERNEL_CHECKSUM, path_checksum)         \
    GPU(KERNEL_LAYER_CONV_DW, layer_conv_dw)     \
    GPU(KERNEL_LAYER_NORMALIZE, layer_normalize) \
    GPU(KERNEL_LAYER_NORM_SUMS, layer_norm_sums) \
    GPU(KERNEL_LAYER_POOL, layer_pool)           \
    GPU(KERNEL_LAYER_POOL_SUMS, layer_pool_sums) \
    GPU(KERNEL_LAYER_POOL_GRAD, layer_pool_grad) \
    GPU(KERNEL_LAYER_BIAS_GRAD, layer_bias_grad) \
    GPU(KERNEL_LAYER_LOSS, layer_loss)

#define KERNEL_ID(id, name) id,
enum device_kernel { DEVICE_KERNEL_NONE, DEVICE_KERNELS(KERNEL_ID, KERNEL_ID) DEVICE_KERNEL_END };
#undef KERNEL_ID

#endif
