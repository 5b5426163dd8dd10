/* Every kernel that a device runs by id. */
#ifndef VIADUCT_DEVICE_KERNEL_IDS_H
#define VIADUCT_DEVICE_KERNEL_IDS_H

/* TWIN(id, name): `name` is the CUDA kernel, and the kernel_fn `name_twin` is its CPU twin.
 * GPU(id, name): the kernel runs on GPUs only. */
#define DEVICE_KERNELS(TWIN, GPU)

#define KERNEL_ID(id, name) id,
enum device_kernel { DEVICE_KERNEL_NONE, DEVICE_KERNELS(KERNEL_ID, KERNEL_ID) DEVICE_KERNEL_END };
#undef KERNEL_ID

#endif
