/* Loads the CUDA plugin, but only where an NVIDIA driver is installed. */
#include <dlfcn.h>
#include <limits.h>
#include <link.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/plugin.h"
#include "lib/device/device_ops.h"

void *gpu_library(const char *soname, int more_flags)
{
    const int flags = RTLD_NOW | RTLD_LOCAL | RTLD_NODELETE | more_flags;
    for (const char *at = getenv("VIADUCT_CUDA_LIBRARIES"); at && *at; at += *at == ':') {
        char path[PATH_MAX];
        size_t n = strcspn(at, ":");
        snprintf(path, sizeof path, "%.*s/%s", (int)n, at, soname);
        if (n > 0 && access(path, R_OK) == 0)
            return dlopen(path, flags);
        at += n;
    }
    return dlopen(soname, flags);
}

const char *gpu_nccl_path(void)
{
    const struct link_map *map = NULL;
    void *library = gpu_library(GPU_NCCL_LIBRARY, 0);
    return library && dlinfo(library, RTLD_DI_LINKMAP, (void *)&map) == 0 ? map->l_name : NULL;
}

int gpu_row(const struct device_ops **out, struct err *err)
{
    static const void *_Atomic loaded;
    const void *table = atomic_load(&loaded);
    if (!table) {
        if (!gpu_library(GPU_DRIVER, 0))
            return err_set(err, ERR_NOT_FOUND,
                           "no NVIDIA driver (%s); install it, or give the container access to "
                           "the GPUs (on GKE, set LD_LIBRARY_PATH=/usr/local/nvidia/lib64)",
                           dlerror());
        TRY(plugin_open("cuda", DEVICE_BUILD_ID, "the CUDA Toolkit (nvcc)", &table, err));
        atomic_store(&loaded, table);
    }
    *out = table;
    return 0;
}

int device_list_gpus(struct gpu_list *out, struct err *err)
{
    const struct device_ops *ops = NULL;
    memset(out, 0, sizeof *out);
    TRY(gpu_row(&ops, err));
    return ops->list(out, err);
}

int gpu_library_version(enum gpu_library library, unsigned *version, struct err *err)
{
    const struct device_ops *ops = NULL;
    TRY(gpu_row(&ops, err));
    return ops->library_version(library, version, err);
}

int gpu_of_pointer(const void *pointer, unsigned *index, struct err *err)
{
    const struct device_ops *ops = NULL;
    TRY(gpu_row(&ops, err));
    return ops->locate(pointer, index, err);
}

int stream_of_gpu(unsigned index, void *native, struct stream **out, struct err *err)
{
    const struct device_ops *ops = NULL;
    TRY(gpu_row(&ops, err));
    struct stream *s = calloc(1, sizeof *s);
    if (!s)
        return err_set(err, ERR_NO_MEMORY, "no memory for a stream");
    int rc = ops->stream_adopt(index, native, s, err);
    if (rc < 0)
        free(s);
    else
        *out = s;
    return rc;
}
