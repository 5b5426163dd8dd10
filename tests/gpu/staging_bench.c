/* A training program that times the way of a gradient from the GPU to pinned memory, through
 * viaduct.h. Even steps put a finished gradient. Odd steps put it tensor by tensor during a
 * simulated backward pass. Prints one JSON line per pair of steps. Needs one rank and one lane. */
#include "tests/gpu/bench.h"

#include "client/viaduct.h"

#define TENSORS_MAX 48u

static struct viaduct *run;
static struct viaduct_error error;
static uint32_t tensors;
static size_t tensor_elems, tensor_bytes;
static float *gradient, *activations;

static void check(int rc)
{
    if (rc < 0)
        must(err_set(&e, ERR_IO, "%s", error.text));
}

static void zero_weights(void *arg, uint64_t seed, float *arena)
{
    (void)arg, (void)seed, (void)arena;
}

static void join(void)
{
    static struct viaduct_tensor tensor[TENSORS_MAX];
    static char name[TENSORS_MAX][16];
    for (uint32_t t = 0; t < tensors; t++) {
        snprintf(name[t], sizeof name[t], "w%u", t);
        tensor[t] =
            (struct viaduct_tensor){.name = name[t], .dim_count = 1, .dims = {tensor_elems}};
    }
    struct viaduct_config config = {.size = sizeof config,
                                    .rank = -1,
                                    .incarnation = -1,
                                    .tensor = tensor,
                                    .tensor_count = tensors,
                                    .samples_per_pass = 1000,
                                    .init = zero_weights,
                                    .lanes_at_once = 1,
                                    .device = BENCH_DEVICE};
    check(viaduct_join(&config, &run, &error));
}

/* Seconds of a backward pass with so many kernels per tensor. With a step, the time includes the
 * staging: viaduct_contribute returns when the gradient is in pinned memory. */
static double backward(unsigned kernels, const struct viaduct_step *step)
{
    const struct lane_range one = {0, 1};
    double start = finish();
    for (uint32_t t = tensors; t-- > 0;) {
        float *to = gradient + t * tensor_elems;
        const float *from = activations + t * tensor_elems;
        for (unsigned k = 0; k < kernels; k++)
            must(stream_lane_sum(stream, 1, one, &one, &from, 1, to, tensor_elems, NULL, &e));
        if (step)
            check(
                viaduct_put_tensors(run, 0, t, 1, (struct viaduct_memory){to, 2, stream}, &error));
    }
    if (step) {
        viaduct_lane_done(run, 0);
        check(viaduct_contribute(run, &(struct viaduct_totals){.samples = step->count}, &error));
    }
    return finish() - start;
}

static double pinned_copy(void *pinned)
{
    double start = finish();
    must(stream_copy(stream, pinned, SPACE_HOST, gradient, SPACE_DEVICE, tensors * tensor_bytes,
                     NULL, &e));
    return finish() - start;
}

int main(void)
{
    struct viaduct_step step;
    uint32_t blocks = bench_open();
    double copy_s = 0, staging_s = 0;
    void *pinned;
    tensors = MIN(blocks, TENSORS_MAX);
    tensor_elems = (size_t)(blocks / tensors) * BLOCK_ELEMS;
    tensor_bytes = tensor_elems * sizeof(float);
    gradient = random_blocks(blocks);
    activations = random_blocks(blocks);
    must(device_alloc_pinned(device, tensors * tensor_bytes, &pinned, &e));
    join();
    while (check(viaduct_next(run, &step, &error)), !step.finished) {
        /* The new weights must have arrived before a clock starts. */
        check(viaduct_fetch_weights(run, (struct viaduct_memory){activations, 2, stream}, &error));
        if (step.step % 2 == 0) {
            copy_s = pinned_copy(pinned);
            staging_s = backward(0, &step);
            continue;
        }
        /* The pass takes about twice as long as the copy. */
        unsigned kernels = 1 + (unsigned)(2 * copy_s / (backward(8, NULL) / 8));
        double backward_s = backward(kernels, NULL), both_s = backward(kernels, &step);
        printf("{\"bytes\": %zu, \"copy_s\": %g, \"staging_s\": %g, \"backward_s\": %g, "
               "\"both_s\": %g}\n",
               tensors * tensor_bytes, copy_s, staging_s, backward_s, both_s);
        fflush(stdout);
    }
    viaduct_leave(run);
    return 0;
}
