/* device: where tensors live and what runs on them, behind one table. Every call that touches
 * tensors takes (pointer, memory space, stream) and gives a handle with deadline and abort. The
 * CPU's stream is immediate. The fake device's pointers lie in an inaccessible range; only its
 * stream thread translates them, so whatever touches device memory from the host faults in CI.
 *
 * - Calls on one stream run in order. A wait for a handle has a deadline and can be aborted.
 * - A GPU cannot drop queued calls. Close the streams before you free their memory.
 * - A kernel gets translated pointers and a copy of its parameters. It allocates nothing.
 * - Only `cuda/` includes NVIDIA's headers or calls its libraries. `make lint` checks this. */
#ifndef VIADUCT_DEVICE_DEVICE_H
#define VIADUCT_DEVICE_DEVICE_H

#include <sched.h>
#include <stddef.h>
#include <stdint.h>
#include "lib/base/err.h"
#include "lib/device/comm.h"
#include "lib/device/kernel_ids.h"
#include "lib/device/kernels.h"
#include "lib/device/layers.h"
#include "lib/device/proof.h"
#include "lib/device/trust.h"

enum mem_space { SPACE_HOST = 0, SPACE_DEVICE = 1 };

struct device;    /* A process may open one GPU several times; its memory is valid in all. */
struct stream;    /* Calls on one stream run in order. Any thread may submit and wait. */
struct recording; /* calls that a GPU replays with one launch: a CUDA graph */

/* The completion of a call and of all earlier calls on its stream. It is valid until the stream is
 * closed. On a GPU it costs an event, so pass NULL for `out` where no handle is needed. */
struct handle {
    struct stream *stream;
    uint64_t ticket; /* 0: already complete */
};

/* Where a tensor lies, and whose order calls on it follow. In host memory stream may be NULL: such
 * calls are complete when they return. */
struct memory {
    void *pointer;
    enum mem_space space;
    struct stream *stream;
};

#define KERNEL_POINTERS_MAX 16
/* A kernel gets translated pointers and a copy of its parameters; it runs on the stream, allocates
 * nothing, cannot fail. */
typedef void (*kernel_fn)(void *const *pointer, const void *params);

#define GPUS_MAX 64
struct gpu_info {
    char name[96];
    char pci[16]; /* as sysfs and hwloc write it: "0000:3b:00.0" */
    uint8_t uuid[16];
    uint64_t memory_bytes;
    unsigned capability; /* 90 for compute capability 9.0 */
    unsigned multiprocessors;
};
struct gpu_list {
    unsigned count;
    /* The CUDA versions of the driver and of the plugin, 13000 for 13.0; 0: unknown. */
    unsigned driver_version, toolkit_version;
    struct gpu_info gpu[GPUS_MAX]; /* gpu[N] is "cuda:N" */
};
/* Lists the visible GPUs and creates no context. Success means at least one GPU. An error gives the
 * reason and the remedy: ERR_NOT_FOUND without driver, plugin or GPU, ERR_CONFLICT if one of them
 * is too old. `out` then has what is known. A forked child needs exec before it uses a GPU. */
int device_list_gpus(struct gpu_list *out, struct err *err);
enum gpu_library { GPU_CUBLAS, GPU_CUDNN, GPU_NCCL };
/* Loads the library as a rank would. *version: 22809 for 2.28.9. An error has the remedy. */
int gpu_library_version(enum gpu_library library, unsigned *version, struct err *err);
/* The file from which this process loads NCCL, or NULL. */
const char *gpu_nccl_path(void);
/* The GPU that holds this memory, whoever allocated it. ERR_USAGE: it is no GPU memory. */
int gpu_of_pointer(const void *pointer, unsigned *index, struct err *err);

/* kind: "cpu", "fake" or "cuda:N". A fault of a GPU is ERR_IO in all later calls of the process. */
int device_open(const char *kind, struct device **out, struct err *err);
void device_close(struct device *d);
/* For a GPU with work that may never end. Nothing waits for the whole GPU any more, so its memory
 * stays allocated until the process ends. */
void device_abandon(struct device *d);
enum mem_space device_space(const struct device *d);
unsigned device_index(const struct device *d);             /* N, or 0 */
const struct gpu_info *device_gpu(const struct device *d); /* NULL: not a GPU */

/* Zeroed and 4096-aligned; on a GPU 256-aligned. To free or unpin memory waits for the whole GPU,
 * so do it only at the end, after stream_close. */
int device_alloc(struct device *d, size_t size_bytes, void **out, struct err *err);
void device_free(struct device *d, void *p, size_t size_bytes);
/* Memory that no process has allocated. UINT64_MAX on devices other than GPUs. */
int device_available_bytes(struct device *d, uint64_t *out, struct err *err);
/* Zeroed host memory that a GPU copies at full speed. A copy from or to other host memory may block
 * the caller, without a deadline, until the stream reaches it. */
int device_alloc_pinned(struct device *d, size_t size_bytes, void **out, struct err *err);
void device_free_pinned(struct device *d, void *p, size_t size_bytes);
/* Pins existing writable memory. Ranges must not share a page, and no copy may cross the end of a
 * range. Some systems refuse; copies still work then. Unpin the range before it is unmapped. */
int device_pin(struct device *d, void *p, size_t size_bytes, struct err *err);
void device_unpin(struct device *d, void *p);
/* Lets kernels and copies of d access the memory of peer directly. ERR_NOT_FOUND: the two have no
 * such link; copies between them then pass through the host. */
int device_enable_peer(struct device *d, struct device *peer, struct err *err);

int stream_open(struct device *d, struct stream **out, struct err *err);
void stream_close(struct stream *s); /* waits for what was submitted; after an abort at most 2 s */
/* Wraps a stream that another library made on "cuda:index". native is a cudaStream_t, and NULL is
 * the default stream. It takes kernels once the process has opened that device. stream_close waits
 * for the last handle and leaves the native stream alone. */
int stream_of_gpu(unsigned index, void *native, struct stream **out, struct err *err);
struct device *stream_device(const struct stream *s);
void *stream_native(const struct stream *s); /* the cudaStream_t; NULL on other devices */
/* A handle for all that the stream has received so far, also from other libraries. */
int stream_mark(struct stream *s, struct handle *out, struct err *err);
/* Later calls on s run after h. Between GPU streams the caller does not wait; otherwise it does. */
int stream_after(struct stream *s, struct handle h, struct err *err);
int stream_zero(struct stream *s, void *p, size_t size_bytes, struct handle *out, struct err *err);

struct kernel_grid {
    unsigned blocks[3]; /* each at least 1 */
    unsigned threads;   /* per block */
};
/* Submits a kernel over device pointers, which may be NULL. params are copied, at most 256 bytes.
 * Devices other than GPUs call the CPU twin once and ignore the grid. */
int stream_kernel(struct stream *s, enum device_kernel id, struct kernel_grid grid,
                  void *const *pointer, unsigned count, const void *params, size_t params_bytes,
                  struct handle *out, struct err *err);

/* GPUs only. Records what `submit` submits to s, and runs none of it. Meanwhile no other thread may
 * submit to s, no call may ask for a handle or wait for one, and host memory must be pinned. */
typedef int (*record_fn)(struct stream *s, void *arg, struct err *err);
int stream_record(struct stream *s, record_fn submit, void *arg, struct recording **out,
                  struct err *err);
int stream_replay(struct stream *s, struct recording *r, struct handle *out, struct err *err);
void recording_free(struct device *d, struct recording *r);

/* Submits fn over the pointers (device pointers, or host pointers marked by bit i of host_mask).
 * params are copied, at most 256 bytes. A GPU runs no host function: ERR_USAGE. */
int stream_launch(struct stream *s, kernel_fn fn, void *const *pointer, unsigned count,
                  uint32_t host_mask, const void *params, size_t params_bytes, struct handle *out,
                  struct err *err);
/* Copies between any two spaces. The host buffer must stay until the handle is done. */
int stream_copy(struct stream *s, void *dst, enum mem_space dst_space, const void *src,
                enum mem_space src_space, size_t size_bytes, struct handle *out, struct err *err);
/* The same between two memories, one of which may be of a device: in the order of its stream. */
int memory_copy(struct memory to, struct memory from, size_t size_bytes, struct handle *out,
                struct err *err);
/* Stays false after a fault. handle_wait with a timeout of 0 polls and reports faults. */
bool handle_done(struct handle h);
/* ERR_ABORTED when the deadline passes (timeout_ms; UINT64_MAX: none) or the stream was aborted.
 * The stream stays usable after a deadline. */
int handle_wait(struct handle h, uint64_t timeout_ms, struct err *err);
/* A deadline for work on a GPU: least_ms or coordinator.silence_seconds, and more for each GB that
 * this process has allocated on GPUs or pinned for them. */
uint64_t device_patience_ms(uint64_t least_ms);
/* All waits and later calls return ERR_ABORTED. A GPU still runs the queued calls, so their memory
 * must stay until stream_close. Other devices drop them. */
void stream_abort(struct stream *s);

/* What this process and those that it starts may use: what the machine has, less what control
 * groups (containers, Slurm), affinity and ulimits forbid. */
struct machine {
    char cpu_name[128];
    unsigned packages, numa_nodes, threads;
    unsigned cores;        /* that may work at the same time; a CPU quota counts, too */
    uint64_t memory_bytes; /* of all processes together */
    /* of one process (ulimit -v, ulimit -d); UINT64_MAX: no limit */
    uint64_t process_bytes;
    /* whose memory_bytes that is: "this machine", "this container", "this Slurm job" */
    const char *memory_of;
};
int machine_probe(struct machine *m, struct err *err);
/* Threads that may run at the same time: affinity, cpuset and CPU quota. At least 1. */
unsigned machine_cpus(void);
/* Memory that is still available now, on the machine and within its control groups. */
uint64_t machine_free_bytes(void);
/* What is nearest to a GPU in the PCI tree. Both members are empty where hwloc does not know. */
struct gpu_neighbours {
    cpu_set_t cores;
    char nic[64]; /* an RDMA device with an active port: "mlx5_1" */
};
void machine_neighbours(const struct gpu_list *gpus, struct gpu_neighbours out[GPUS_MAX]);
void cores_text(const cpu_set_t *cores, char *out, size_t size); /* "0-15,32-47" */
/* Did the kernel kill a child because memory was short? It counts such kills by control group, so
 * whoever has children looks at the count at the start, every second or so, and when one died of
 * SIGKILL. Zeroed at first. */
struct oom_watch {
    bool began;
    uint64_t seen, unclaimed, since_ms;
};
void oom_look(struct oom_watch *w, uint64_t now_ms);
/* True: out says that memory was short, what the limit is, and what to do. */
bool oom_explains(struct oom_watch *w, uint64_t now_ms, char *out, size_t size);

#endif
