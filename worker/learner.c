#include "worker/learner.h"

#include <math.h>
#include <stdlib.h>

#include "lib/optim/optim.h"

static int copy(const struct learner *l, void *to, const void *from, bool to_host,
                size_t size_bytes, struct err *err)
{
    enum mem_space device = device_space(l->t->device);
    struct handle done;
    if (to == from)
        return 0;
    TRY(stream_copy(l->stream, to, to_host ? SPACE_HOST : device, from,
                    to_host ? device : SPACE_HOST, size_bytes, &done, err));
    return handle_wait(done, ENGINE_TIMEOUT_MS, err);
}

int learner_upload(const struct learner *l, struct err *err)
{
    return copy(l, l->device.weights, l->host.weights, false, l->state_bytes, err);
}

int learner_download(const struct learner *l, struct err *err)
{
    return copy(l, l->host.weights, l->device.weights, true, l->state_bytes, err);
}

static int clip_factor(const struct learner *l, uint64_t samples, float *out, struct err *err)
{
    const struct layout *layout = &l->t->layout;
    double squares = 0;
    TRY(stream_square_sums(l->stream, l->blocks, layout->block_count, l->gradient, l->squares,
                           l->nonfinite, NULL, err));
    TRY(copy(l, l->host_squares, l->squares, true, layout->block_count * sizeof(double), err));
    /* in the order of the blocks, as the coordinator adds them */
    for (uint32_t b = 0; b < layout->block_count; b++)
        if (layout->tensors[layout->blocks[b].tensor].kind == TENSOR_PARAMETER)
            squares += l->host_squares[b];
    double factor = l->clip / (sqrt(squares) / (double)samples + 1e-6);
    *out = factor < 1 ? (float)factor : 1;
    return 0;
}

int learner_step(const struct learner *l, uint64_t step, uint64_t samples, float lr, bool masked,
                 struct err *err)
{
    uint32_t count = l->t->layout.block_count;
    struct kernel_step s = {
        .config = l->t->optim, .samples = (double)samples, .step = step + 1, .lr = lr, .clip = 1};
    if (l->clip != 0)
        TRY(clip_factor(l, samples, &s.clip, err));
    return stream_optimize(l->stream, l->blocks + (masked ? count : 0), count, &s,
                           l->device.weights, l->device.moment, l->gradient, NULL, err);
}

static int upload_tables(const struct learner *l, struct err *err)
{
    const struct layout *layout = &l->t->layout;
    size_t count = layout->block_count;
    struct kernel_block *rows = calloc(2 * count, sizeof *rows);
    if (!rows)
        return err_set(err, ERR_NO_MEMORY, "no memory for the optimizer");
    for (size_t b = 0; b < count; b++) {
        const struct block_desc *d = &layout->blocks[b];
        const struct tensor_desc *t = &layout->tensors[d->tensor];
        rows[b] = rows[count + b] = (struct kernel_block){
            .offset = d->offset,
            .elems = d->elems,
            .update = t->kind == TENSOR_STATE ? UPDATE_AVERAGE : UPDATE_PARAMETER};
        if (tensor_prunable(t))
            rows[count + b].update = UPDATE_PRUNED;
    }
    int rc = copy(l, l->blocks, rows, false, 2 * count * sizeof *rows, err);
    free(rows);
    return rc;
}

int learner_open(struct learner *l, const struct trainee *t, double clip, struct stream *s,
                 struct err *err)
{
    struct device *d = t->device;
    size_t elems = t->layout.elems, blocks = t->layout.block_count;
    unsigned moments = optim_slots(&t->optim);
    *l = (struct learner){
        .t = t, .stream = s, .clip = clip, .state_bytes = (1 + moments) * elems * sizeof(float)};
    TRY(device_alloc(d, l->state_bytes, (void **)&l->device.weights, err));
    if (device_space(d) == SPACE_HOST)
        l->host.weights = l->device.weights;
    else
        TRY(device_alloc_pinned(d, l->state_bytes, (void **)&l->host.weights, err));
    for (unsigned k = 0; k < moments; k++) {
        l->device.moment[k] = l->device.weights + (1 + k) * elems;
        l->host.moment[k] = l->host.weights + (1 + k) * elems;
    }
    TRY(device_alloc(d, elems * sizeof(float), (void **)&l->gradient, err));
    TRY(device_alloc(d, 2 * blocks * sizeof *l->blocks, (void **)&l->blocks, err));
    TRY(device_alloc(d, blocks * sizeof(double), (void **)&l->squares, err));
    TRY(device_alloc(d, blocks * sizeof(uint32_t), (void **)&l->nonfinite, err));
    TRY(device_alloc_pinned(d, blocks * sizeof(double), (void **)&l->host_squares, err));
    return upload_tables(l, err);
}

void learner_close(struct learner *l)
{
    if (!l->t)
        return;
    struct device *d = l->t->device;
    size_t blocks = l->t->layout.block_count;
    if (device_space(d) != SPACE_HOST)
        device_free_pinned(d, l->host.weights, l->state_bytes);
    device_free(d, l->device.weights, l->state_bytes);
    device_free(d, l->gradient, l->t->layout.elems * sizeof(float));
    device_free(d, l->blocks, 2 * blocks * sizeof *l->blocks);
    device_free(d, l->squares, blocks * sizeof(double));
    device_free(d, l->nonfinite, blocks * sizeof(uint32_t));
    device_free_pinned(d, l->host_squares, blocks * sizeof(double));
}
