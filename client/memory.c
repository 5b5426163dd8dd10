/* Where a trainer's tensors lie. A GPU's stream is wrapped when it is first named and kept until
 * the end: a trainer has a few. */
#include <stdlib.h>
#include <string.h>

#include "client/client.h"

/* as struct viaduct_memory says */
enum { OF_HOST, OF_GPU, OF_TESTS };

/* Each GPU has a default stream, and all of them are NULL. */
static int find_stream(struct viaduct *v, unsigned gpu, void *native, struct stream **out,
                       struct err *err)
{
    unsigned i = 0;
    while (i < v->stream_count && (v->stream[i].native != native ||
                                   device_index(stream_device(v->stream[i].stream)) != gpu))
        i++;
    if (i == ARRAY_LEN(v->stream))
        return err_set(err, ERR_USAGE, "the program uses more than %u GPU streams",
                       (unsigned)ARRAY_LEN(v->stream));
    if (i == v->stream_count) {
        TRY(stream_of_gpu(gpu, native, &v->stream[i].stream, err));
        v->stream[i].native = native;
        v->stream_count++;
    }
    *out = v->stream[i].stream;
    return 0;
}

static int memory_of(struct viaduct *v, struct viaduct_memory m, struct memory *out,
                     struct err *err)
{
    int rc = 0;
    *out = (struct memory){.pointer = m.pointer};
    if (!m.pointer || m.space < OF_HOST || m.space > OF_TESTS)
        return err_set(err, ERR_USAGE, "viaduct_memory: %s",
                       m.pointer ? "unknown memory space" : "the pointer is NULL");
    if (m.space == OF_HOST)
        return 0;
    out->space = SPACE_DEVICE;
    if (m.space == OF_TESTS) {
        out->stream = m.stream;
        return 0;
    }
    unsigned gpu;
    TRY(gpu_of_pointer(m.pointer, &gpu, err));
    membership_lock(v->member);
    rc = find_stream(v, gpu, m.stream, &out->stream, err);
    membership_unlock(v->member);
    return rc;
}

void client_close_memory(struct viaduct *v)
{
    group_free(v->group);
    while (v->stream_count > 0)
        stream_close(v->stream[--v->stream_count].stream);
    free(v->put);
}

uint64_t viaduct_part_elements(const struct viaduct *v)
{
    return v ? coll_in_parts(&v->layout, v->parts, coll_whole(&v->layout)).elems : 0;
}

uint64_t viaduct_part_offset(const struct viaduct *v, uint32_t tensor)
{
    uint64_t offset = viaduct_offset(v, tensor);
    return offset != UINT64_MAX && v->parts ? v->parts[tensor].offset : offset;
}

static int part_of(const struct layout *l, uint32_t first, uint32_t count, struct coll_run *out,
                   struct err *err)
{
    if (count == 0 || first >= l->tensor_count || count > l->tensor_count - first)
        return err_set(err, ERR_USAGE,
                       "cannot copy %u tensors from index %u on: the model has tensors 0 to %u",
                       count, first, l->tensor_count - 1);
    const struct tensor_desc *t = &l->tensors[first];
    if (t->alias)
        return err_set(err, ERR_USAGE, "tensor '%s' is an alias; copy '%s' instead", t->name,
                       l->tensors[t->alias - 1].name);
    uint32_t end = t->first_block;
    for (uint32_t i = 0; i < count; i++)
        end += t[i].block_count;
    *out = coll_blocks(l, t->first_block, end);
    return 0;
}

/* An empty part needs no pointer, and one behind the end of an allocation has no GPU. */
static int memory_of_run(struct viaduct *v, struct coll_run run, struct viaduct_memory m,
                         struct memory *out, struct err *err)
{
    static float nothing;
    if (coll_in_parts(&v->layout, v->parts, run).elems == 0)
        m = (struct viaduct_memory){.pointer = &nothing};
    return memory_of(v, m, out, err);
}

/* ---- weights ---- */
static int fetch(struct viaduct *v, struct coll_run part, struct viaduct_memory to, struct err *err)
{
    struct memory at;
    if (memory_of_run(v, part, to, &at, err) < 0 ||
        coll_get_weights(group_coll(v->group), part, at, err) < 0)
        return err_wrap(err, "copying the weights of step %llu",
                        (unsigned long long)v->step.step + 1);
    return 0;
}

int viaduct_fetch_weights(struct viaduct *v, struct viaduct_memory to, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    if (!v || !group_coll(v->group))
        return client_misused(v, error, "viaduct_fetch_weights: call viaduct_next first");
    return fetch(v, coll_whole(&v->layout), to, &err) < 0 ? client_error(error, &err) : 0;
}

int viaduct_fetch_tensors(struct viaduct *v, uint32_t first, uint32_t count,
                          struct viaduct_memory to, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct coll_run part = {0};
    if (!v || !group_coll(v->group))
        return client_misused(v, error, "viaduct_fetch_tensors: call viaduct_next first");
    if (part_of(&v->layout, first, count, &part, &err) < 0 || fetch(v, part, to, &err) < 0)
        return client_error(error, &err);
    return 0;
}

/* ---- gradients ---- */
static atomic_bool *was_put(const struct viaduct *v, uint32_t lane, uint32_t tensor)
{
    return &v->put[(size_t)(lane - v->lanes.lo) * v->layout.tensor_count + tensor];
}

static bool needs_gradient(const struct tensor_desc *t)
{
    return !t->alias && !(t->rules & TENSOR_FROZEN);
}

int client_begin_puts(struct viaduct *v, struct err *err)
{
    free(v->put);
    v->put = NULL;
    if (!v->on_gpu || v->lanes.lo == v->lanes.hi)
        return 0;
    v->put = calloc((size_t)(v->lanes.hi - v->lanes.lo) * v->layout.tensor_count, sizeof *v->put);
    return v->put ? 0 : err_set(err, ERR_NO_MEMORY, "no memory for the list of gradients");
}

int client_check_puts(const struct viaduct *v, struct err *err)
{
    for (uint32_t lane = v->lanes.lo; v->put && lane < v->lanes.hi; lane++)
        for (uint32_t t = 0; t < v->layout.tensor_count; t++)
            if (needs_gradient(&v->layout.tensors[t]) && !atomic_load(was_put(v, lane, t)))
                return err_set(err, ERR_USAGE,
                               "lane %u has no gradient for tensor '%s'; put zeros if it is unused",
                               lane, v->layout.tensors[t].name);
    return 0;
}

static int put(struct viaduct *v, uint32_t lane, struct coll_run part, struct viaduct_memory from,
               struct err *err)
{
    const struct layout *l = &v->layout;
    struct memory at;
    if (lane < v->lanes.lo || lane >= v->lanes.hi)
        return err_set(err, ERR_USAGE, "lane %u does not belong to this rank in this step", lane);
    if (v->model_ranks > 1 && !v->parts) /* the ranks would overwrite each other */
        return err_set(err, ERR_USAGE,
                       "a put with model_ranks needs viaduct_config.part; or write this rank's "
                       "part into the memory of viaduct_gradient");
    uint32_t first = l->blocks[part.first_block].tensor,
             last = l->blocks[part.first_block + part.block_count - 1].tensor;
    /* The first copy may already be part of a sum. */
    for (uint32_t t = first; v->put && t <= last; t++)
        if (needs_gradient(&l->tensors[t]) && atomic_load(was_put(v, lane, t)))
            return err_set(err, ERR_USAGE,
                           "lane %u already has a gradient for tensor '%s'; add up its parts "
                           "first, and put it once",
                           lane, l->tensors[t].name);
    membership_progress(v->member);
    TRY(memory_of_run(v, part, from, &at, err));
    TRY(coll_put_lane(group_coll(v->group), lane, part, at, err));
    for (uint32_t t = first; v->put && t <= last; t++)
        atomic_store(was_put(v, lane, t), true);
    return 0;
}

int viaduct_put_gradient(struct viaduct *v, uint32_t lane, struct viaduct_memory from,
                         struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    if (!v || !v->in_step)
        return client_misused(v, error, "viaduct_put_gradient: call viaduct_next first");
    return put(v, lane, coll_whole(&v->layout), from, &err) < 0 ? client_error(error, &err) : 0;
}

int viaduct_put_tensors(struct viaduct *v, uint32_t lane, uint32_t first, uint32_t count,
                        struct viaduct_memory from, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct coll_run part = {0};
    if (!v || !v->in_step)
        return client_misused(v, error, "viaduct_put_tensors: call viaduct_next first");
    if (part_of(&v->layout, first, count, &part, &err) < 0 || put(v, lane, part, from, &err) < 0)
        return client_error(error, &err);
    return 0;
}

int viaduct_draft_tensors(struct viaduct *, uint32_t, uint32_t, uint32_t, struct viaduct_memory,
                          struct viaduct_error *)
{
    return 0;
}

bool viaduct_wants_drafts(const struct viaduct *)
{
    return false;
}
