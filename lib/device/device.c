/* The public calls: find the row, check the arguments, go through the table. */
#include "lib/device/device_ops.h"

#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/patience.h"

static int find_row(const char *kind, struct device *d, struct err *err)
{
    static const struct device_ops *const rows[] = {&device_cpu, &device_fake};
    for (unsigned i = 0; i < ARRAY_LEN(rows); i++)
        if (strcmp(rows[i]->kind, kind) == 0) {
            d->ops = rows[i];
            return 0;
        }
    const char *number = strncmp(kind, "cuda:", 5) == 0 ? kind + 5 : "";
    size_t digits = strspn(number, "0123456789");
    if (digits == 0 || digits > 4 || number[digits])
        return err_set(err, ERR_NOT_FOUND,
                       "unknown device '%s'; use cpu, or cuda:N for GPU number N", kind);
    d->index = (unsigned)strtoul(number, NULL, 10);
    return gpu_row(&d->ops, err) < 0 ? err_wrap(err, "%s", kind) : 0;
}

int device_open(const char *kind, struct device **out, struct err *err)
{
    struct device *d = calloc(1, sizeof *d);
    if (!d)
        return err_set(err, ERR_NO_MEMORY, "no memory for device %s", kind);
    int rc = find_row(kind, d, err);
    if (rc == 0)
        rc = d->ops->open(d, err);
    if (rc < 0)
        free(d);
    else
        *out = d;
    return rc;
}

void device_close(struct device *d)
{
    if (!d)
        return;
    d->ops->close(d);
    free(d);
}

void device_abandon(struct device *d)
{
    if (d->ops->abandon)
        d->ops->abandon(d);
}

enum mem_space device_space(const struct device *d)
{
    return d->ops->space;
}

unsigned device_index(const struct device *d)
{
    return d->index;
}

const struct comm_ops *device_comm(const struct device *d)
{
    return d->ops->comm;
}
const struct gpu_info *device_gpu(const struct device *d)
{
    return d->gpu;
}

static atomic_llong gpu_bytes; /* of this process; they stand for the size of the model */

static int count(const struct device *d, int64_t bytes, int rc)
{
    if (rc == 0 && d->gpu)
        atomic_fetch_add(&gpu_bytes, bytes);
    return rc;
}

uint64_t device_patience_ms(uint64_t least_ms)
{
    enum { SLOWEST_BYTES_PER_MS = 200000 }; /* many GPUs may share one PCIe link */
    int64_t bytes = atomic_load(&gpu_bytes);
    return patience_at_least_ms(least_ms) + (uint64_t)MAX(bytes, (int64_t)0) / SLOWEST_BYTES_PER_MS;
}

int device_alloc(struct device *d, size_t size_bytes, void **out, struct err *err)
{
    return count(d, (int64_t)size_bytes, d->ops->alloc(d, size_bytes ? size_bytes : 1, out, err));
}

void device_free(struct device *d, void *p, size_t size_bytes)
{
    if (!p)
        return;
    count(d, -(int64_t)size_bytes, 0);
    d->ops->free(d, p, size_bytes ? size_bytes : 1);
}

int device_available_bytes(struct device *d, uint64_t *out, struct err *err)
{
    *out = UINT64_MAX;
    return d->ops->available ? d->ops->available(d, out, err) : 0;
}

int device_alloc_pinned(struct device *d, size_t size_bytes, void **out, struct err *err)
{
    if (d->ops->alloc_pinned)
        return count(d, (int64_t)size_bytes,
                     d->ops->alloc_pinned(d, size_bytes ? size_bytes : 1, out, err));
    return device_cpu.alloc(d, size_bytes, out, err);
}

void device_free_pinned(struct device *d, void *p, size_t size_bytes)
{
    if (p && d->ops->free_pinned) {
        count(d, -(int64_t)size_bytes, 0);
        d->ops->free_pinned(d, p);
    } else {
        device_cpu.free(d, p, size_bytes);
    }
}

int device_pin(struct device *d, void *p, size_t size_bytes, struct err *err)
{
    return d->ops->pin ? d->ops->pin(d, p, size_bytes, err) : 0;
}

void device_unpin(struct device *d, void *p)
{
    if (p && d->ops->unpin)
        d->ops->unpin(d, p);
}

int device_enable_peer(struct device *d, struct device *peer, struct err *err)
{
    if (!d->gpu || !peer->gpu)
        return err_set(err, ERR_NOT_FOUND, "peer access needs two GPUs");
    return d->index == peer->index ? 0 : d->ops->enable_peer(d, peer, err);
}

int stream_open(struct device *d, struct stream **out, struct err *err)
{
    struct stream *s = calloc(1, sizeof *s);
    if (!s)
        return err_set(err, ERR_NO_MEMORY, "no memory for a stream");
    s->device = d;
    int rc = d->ops->stream_open(d, s, err);
    if (rc < 0) {
        free(s);
        return rc;
    }
    *out = s;
    return 0;
}

void stream_close(struct stream *s)
{
    if (!s)
        return;
    s->device->ops->stream_close(s);
    free(s);
}

struct device *stream_device(const struct stream *s)
{
    return s->device;
}

void *stream_native(const struct stream *s)
{
    return s->device->ops->native ? s->device->ops->native(s) : NULL;
}

static void set_arguments(struct launch_call *call, void *const *pointer, unsigned count,
                          const void *params, size_t params_bytes)
{
    CHECK(count <= ARRAY_LEN(call->pointer));
    CHECK(params_bytes <= sizeof call->params);
    call->count = count;
    if (count)
        memcpy(call->pointer, pointer, count * sizeof *pointer);
    if (params_bytes)
        memcpy(call->params, params, params_bytes);
}

int stream_launch(struct stream *s, kernel_fn fn, void *const *pointer, unsigned count,
                  uint32_t host_mask, const void *params, size_t params_bytes, struct handle *out,
                  struct err *err)
{
    struct launch_call call;
    struct handle unused;
    CHECK(count <= KERNEL_POINTERS_MAX);
    if (!s->device->ops->submit)
        return err_set(err, ERR_USAGE, "this operation has no GPU kernel; run it on the CPU");
    call.fn = fn;
    call.host_mask = host_mask;
    set_arguments(&call, pointer, count, params, params_bytes);
    return s->device->ops->submit(s, &call, out ? out : &unused, err);
}

#define TWIN_ROW(id, name) [id] = name##_twin,
static const kernel_fn twins[DEVICE_KERNEL_END] = {NULL, DEVICE_KERNELS(TWIN_ROW, KERNEL_NO_TWIN)};

int stream_kernel(struct stream *s, enum device_kernel id, struct kernel_grid grid,
                  void *const *pointer, unsigned count, const void *params, size_t params_bytes,
                  struct handle *out, struct err *err)
{
    CHECK(id < DEVICE_KERNEL_END);
    struct launch_call call = {.fn = twins[id]};
    struct handle unused;
    set_arguments(&call, pointer, count, params, params_bytes);
    if (s->device->ops->kernel)
        return s->device->ops->kernel(s, id, grid, &call, out, err);
    if (!call.fn)
        return err_set(err, ERR_USAGE, "kernel %d needs a GPU", (int)id);
    return s->device->ops->submit(s, &call, out ? out : &unused, err);
}

static void mark_kernel(void *const *pointer, const void *params)
{
    (void)pointer;
    (void)params;
}

int stream_mark(struct stream *s, struct handle *out, struct err *err)
{
    if (s->device->ops->mark)
        return s->device->ops->mark(s, out, err);
    return stream_launch(s, mark_kernel, NULL, 0, 0, NULL, 0, out, err);
}

int stream_after(struct stream *s, struct handle h, struct err *err)
{
    if (h.ticket == 0 || h.stream == s)
        return 0;
    if (s->device->ops->after && h.stream->device->ops == s->device->ops)
        return s->device->ops->after(s, h, err);
    return handle_wait(h, UINT64_MAX, err);
}

static void zero_kernel(void *const *pointer, const void *params)
{
    memset(pointer[0], 0, *(const size_t *)params);
}

int stream_zero(struct stream *s, void *p, size_t size_bytes, struct handle *out, struct err *err)
{
    if (size_bytes == 0)
        return stream_mark(s, out, err);
    if (s->device->ops->zero)
        return s->device->ops->zero(s, p, size_bytes, out, err);
    return stream_launch(s, zero_kernel, &p, 1, 0, &size_bytes, sizeof size_bytes, out, err);
}

int stream_record(struct stream *s, record_fn submit, void *arg, struct recording **out,
                  struct err *err)
{
    if (!s->device->ops->record)
        return err_set(err, ERR_USAGE, "only a GPU records calls");
    return s->device->ops->record(s, submit, arg, out, err);
}

int stream_replay(struct stream *s, struct recording *r, struct handle *out, struct err *err)
{
    CHECK(s->device->ops->replay);
    return s->device->ops->replay(s, r, out, err);
}

void recording_free(struct device *d, struct recording *r)
{
    if (r)
        d->ops->recording_free(d, r);
}

struct copy_params {
    size_t size_bytes;
};

static void copy_kernel(void *const *pointer, const void *params)
{
    const struct copy_params *p = params;
    memcpy(pointer[0], pointer[1], p->size_bytes);
}

int stream_copy(struct stream *s, void *dst, enum mem_space dst_space, const void *src,
                enum mem_space src_space, size_t size_bytes, struct handle *out, struct err *err)
{
    if (size_bytes == 0)
        return stream_mark(s, out, err);
    if (s->device->ops->copy)
        return s->device->ops->copy(s, dst, dst_space, src, src_space, size_bytes, out, err);
    void *pointer[2] = {dst, (void *)(uintptr_t)src};
    uint32_t host = (uint32_t)(dst_space == SPACE_HOST) | (uint32_t)(src_space == SPACE_HOST) << 1;
    struct copy_params p = {size_bytes};
    return stream_launch(s, copy_kernel, pointer, 2, host, &p, sizeof p, out, err);
}

int memory_copy(struct memory to, struct memory from, size_t size_bytes, struct handle *out,
                struct err *err)
{
    struct stream *s = to.space == SPACE_DEVICE || !from.stream ? to.stream : from.stream;
    if (out)
        *out = (struct handle){0};
    if (to.pointer == from.pointer && to.space == from.space)
        return 0;
    if (s)
        return stream_copy(s, to.pointer, to.space, from.pointer, from.space, size_bytes, out, err);
    if (to.space != SPACE_HOST || from.space != SPACE_HOST)
        return err_set(err, ERR_USAGE, "to copy device memory, a stream is required");
    memcpy(to.pointer, from.pointer, size_bytes);
    return 0;
}

bool handle_done(struct handle h)
{
    return h.ticket == 0 || h.stream->device->ops->done(h);
}

int handle_wait(struct handle h, uint64_t timeout_ms, struct err *err)
{
    return h.ticket == 0 ? 0 : h.stream->device->ops->wait(h, timeout_ms, err);
}

void stream_abort(struct stream *s)
{
    s->device->ops->abort(s);
}
