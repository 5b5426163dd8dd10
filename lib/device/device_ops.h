/* The table behind device.h: one row per kind of device. */
#ifndef VIADUCT_DEVICE_OPS_H
#define VIADUCT_DEVICE_OPS_H

#include "lib/device/device.h"

#define LAUNCH_PARAMS_MAX 256

struct launch_call { /* one submitted call, by value */
    kernel_fn fn;
    unsigned count;
    uint32_t host_mask; /* bit i: pointer i is a host pointer */
    void *pointer[KERNEL_ARGUMENTS];
    unsigned char params[LAUNCH_PARAMS_MAX] __attribute__((aligned(16)));
};

struct device_ops {
    const char *kind;
    enum mem_space space;
    int (*open)(struct device *d, struct err *err);
    void (*close)(struct device *d);
    int (*alloc)(struct device *d, size_t size_bytes, void **out, struct err *err);
    void (*free)(struct device *d, void *p, size_t size_bytes);
    int (*stream_open)(struct device *d, struct stream *s, struct err *err);
    void (*stream_close)(struct stream *s);
    bool (*done)(struct handle h);
    int (*wait)(struct handle h, uint64_t timeout_ms, struct err *err);
    void (*abort)(struct stream *s);
    /* Runs a host function. NULL on a GPU. */
    int (*submit)(struct stream *s, const struct launch_call *call, struct handle *out,
                  struct err *err);

    /* The rest is for GPUs. For other rows device.c does the same with host functions. */
    const struct comm_ops *comm;
    void (*abandon)(struct device *d);
    int (*list)(struct gpu_list *out, struct err *err);
    int (*library_version)(enum gpu_library library, unsigned *version, struct err *err);
    int (*locate)(const void *pointer, unsigned *index, struct err *err);
    int (*available)(struct device *d, uint64_t *bytes, struct err *err);
    int (*alloc_pinned)(struct device *d, size_t size_bytes, void **out, struct err *err);
    void (*free_pinned)(struct device *d, void *p);
    int (*pin)(struct device *d, void *p, size_t size_bytes, struct err *err);
    void (*unpin)(struct device *d, void *p);
    int (*enable_peer)(struct device *d, struct device *peer, struct err *err);
    int (*stream_adopt)(unsigned index, void *native, struct stream *s, struct err *err);
    void *(*native)(const struct stream *s);
    int (*copy)(struct stream *s, void *to, enum mem_space to_space, const void *from,
                enum mem_space from_space, size_t size_bytes, struct handle *out, struct err *err);
    int (*zero)(struct stream *s, void *p, size_t size_bytes, struct handle *out, struct err *err);
    int (*kernel)(struct stream *s, enum device_kernel id, struct kernel_grid grid,
                  struct launch_call *call, struct handle *out, struct err *err);
    /* stream_layer for convolutions and dense layers */
    int (*product)(struct stream *s, enum layer_op op, const struct layer_params *p,
                   void *const *pointer, struct err *err);
    int (*mark)(struct stream *s, struct handle *out, struct err *err);
    int (*after)(struct stream *s, struct handle h, struct err *err);
    int (*record)(struct stream *s, record_fn submit, void *arg, struct recording **out,
                  struct err *err);
    int (*replay)(struct stream *s, struct recording *r, struct handle *out, struct err *err);
    void (*recording_free)(struct device *d, struct recording *r);
};

struct device {
    const struct device_ops *ops;
    void *state;
    unsigned index;
    const struct gpu_info *gpu;
};
struct stream {
    struct device *device;
    void *state;
    struct products *products; /* what `product` keeps until the stream closes */
};

extern const struct device_ops device_cpu, device_fake;

#define KERNEL_TWIN(id, name) void name##_twin(void *const *pointer, const void *params);
#define KERNEL_NO_TWIN(id, name)
DEVICE_KERNELS(KERNEL_TWIN, KERNEL_NO_TWIN)

#define GPU_DRIVER "libcuda.so.1"
#define GPU_NCCL_LIBRARY "libnccl.so.2"
/* dlopen of an NVIDIA library. The folders in VIADUCT_CUDA_LIBRARIES come first. */
void *gpu_library(const char *soname, int more_flags);
/* The row of the CUDA plugin. */
int gpu_row(const struct device_ops **out, struct err *err);

#endif
