/* A trainer whose weights and gradients pass through GPU memory. It computes on the host, so every
 * device must give bitwise identical weights. Variables:
 *   TRAINER_DEVICES   one character per rank: the number of its GPU, or `c` for plain host pointers
 *   TRAINER_HOSTS     one digit per rank: the host that it pretends to be on
 *   TRAINER_CRAMPED   the rank whose GPU has no memory left after the first step has begun
 *   TRAINER_FREE      rank 1 leaves so many bytes of its GPU free before the first step
 *   TRAINER_RESERVE   viaduct_config.device_reserve_bytes
 *   TRAINER_ACTIVATIONS bytes that each rank allocates in the first step
 *   TRAINER_PAUSE     the step that takes more than a second in the first launch
 *   TRAINER_GPU_FAULT as FAKE_CUDA_FAIL, in the first launch from the first step to the last
 *   TRAINER_GPU_TRAP  the same, for a call that must not happen
 *   TRAINER_FAULT     becomes FAKE_NCCL_FAULT in the first launch only */
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "client/viaduct.h"
#include "lib/device/device.h"

static const struct viaduct_tensor tensors[] = {
    {.name = "embedding", .dim_count = 1, .dims = {66001}},
    {.name = "frozen", .dim_count = 1, .dims = {1000}, .flags = VIADUCT_FROZEN},
    {.name = "mean", .dim_count = 1, .dims = {7}, .flags = VIADUCT_STATE},
    {.name = "head", .dim_count = 1, .dims = {66001}, .alias = 1},
    {.name = "weight", .dim_count = 1, .dims = {30003}}};
enum { EMBEDDING, FROZEN, MEAN, HEAD, WEIGHT, TENSORS };

static struct viaduct *v;
static struct viaduct_error error;
static struct memory on_gpu; /* no pointer: no GPU */
static float *weights, *gradient;

static long number(const char *variable)
{
    const char *text = getenv(variable);
    return text ? strtol(text, NULL, 10) : -1;
}

static void init(void *arg, uint64_t seed, float *arena)
{
    uint64_t first, count;
    (void)arg;
    for (unsigned t = EMBEDDING; t <= FROZEN; t++)
        for (uint64_t i = 0; i < tensors[t].dims[0]; i++)
            arena[viaduct_offset(v, t) + i] = (float)((i + seed) % 31) / 31;
    viaduct_init_range(v, &first, &count);
    CHECK(count < viaduct_elements(v) - LAYOUT_ALIGN || number("VIADUCT_RANKS") == 1);
    memset(arena, 0xff, first * sizeof *arena); /* NaNs, which nobody may read */
    memset(arena + first + count, 0xff, (viaduct_elements(v) - first - count) * sizeof *arena);
}

static void compute(const float *w, unsigned lane, float *g, struct viaduct_totals *totals)
{
    uint64_t first;
    uint32_t count;
    viaduct_lane(v, lane, &first, &count);
    uint32_t key = 2654435761u + 81006 * (uint32_t)viaduct_sample(v, first);
    const float *scale = w + viaduct_offset(v, FROZEN);
    memset(g, 0, viaduct_elements(v) * sizeof *g);
    for (unsigned t = 0; t < TENSORS; t += 2)
        for (uint64_t i = viaduct_offset(v, t), end = i + tensors[t].dims[0]; i < end; i++)
            g[i] = w[i] * scale[i % 1000] + (float)(int32_t)((uint32_t)i * key) * 0x1p-31f;
    *totals = (struct viaduct_totals){.loss_sum = g[1] * g[1], .samples = count};
}

static void copy(struct memory to, struct memory from)
{
    struct err err = ERR_INIT;
    struct handle h;
    CHECK(memory_copy(to, from, viaduct_elements(v) * sizeof(float), &h, &err) == 0);
    CHECK(handle_wait(h, UINT64_MAX, &err) == 0);
}

static struct viaduct_memory gpu_at(unsigned tensor)
{
    return (struct viaduct_memory){(float *)on_gpu.pointer + viaduct_offset(v, tensor), 1,
                                   stream_native(on_gpu.stream)};
}

static bool refused(int rc, const char *text)
{
    return rc == ERR_USAGE && strstr(error.text, text);
}

/* In the order of a backward pass. Wrong calls between the right ones must change nothing. */
static int put_by_tensor(unsigned lane, const struct viaduct_totals *totals)
{
    struct viaduct_memory mean = {.pointer = gradient + viaduct_offset(v, MEAN)};
    TRY(viaduct_put_tensors(v, lane, WEIGHT, 1, gpu_at(WEIGHT), &error));
    CHECK(refused(viaduct_put_gradient(v, lane, gpu_at(0), &error), "already has"));
    CHECK(refused(viaduct_put_tensors(v, lane, HEAD, 1, gpu_at(0), &error), "alias"));
    CHECK(refused(viaduct_put_tensors(v, lane, WEIGHT, 2, gpu_at(0), &error), "0 to 4"));
    CHECK(refused(viaduct_contribute(v, totals, &error), "no gradient for tensor 'embedding'"));
    TRY(viaduct_put_tensors(v, lane, MEAN, 2, mean, &error));
    return viaduct_put_tensors(v, lane, EMBEDDING, 1, gpu_at(EMBEDDING), &error);
}

static int step_on_gpu(const struct viaduct_step *step, struct viaduct_totals *totals)
{
    CHECK(!step->weights && !viaduct_gradient(v, step->lane_lo));
    if (step->step % 2) {
        TRY(viaduct_fetch_tensors(v, MEAN, TENSORS - MEAN, gpu_at(MEAN), &error));
        TRY(viaduct_fetch_tensors(v, 0, MEAN, gpu_at(0), &error));
    } else {
        TRY(viaduct_fetch_weights(v, gpu_at(0), &error));
    }
    copy((struct memory){.pointer = weights}, on_gpu);
    for (unsigned lane = step->lane_lo; lane < step->lane_hi; lane++) {
        compute(weights, lane, gradient, &totals[lane - step->lane_lo]);
        copy(on_gpu, (struct memory){.pointer = gradient});
        TRY(step->step % 2 ? put_by_tensor(lane, totals)
                           : viaduct_put_gradient(v, lane, gpu_at(0), &error));
        viaduct_lane_done(v, lane);
    }
    return 0;
}

static void open_gpu(const char *name)
{
    struct err err = ERR_INIT;
    struct device *d;
    size_t size_bytes = viaduct_elements(v) * sizeof(float);
    on_gpu.space = SPACE_DEVICE;
    CHECK(device_open(name, &d, &err) == 0 && stream_open(d, &on_gpu.stream, &err) == 0);
    CHECK(device_alloc(d, size_bytes, &on_gpu.pointer, &err) == 0);
    CHECK((weights = malloc(size_bytes)) && (gradient = malloc(size_bytes)));
}

static void occupy(uint64_t left_bytes)
{
    struct device *d = stream_device(on_gpu.stream);
    struct err err = ERR_INIT;
    uint64_t free_bytes;
    void *activations;
    CHECK(device_available_bytes(d, &free_bytes, &err) == 0);
    CHECK(device_alloc(d, free_bytes - left_bytes, &activations, &err) == 0);
}

/* The library tests the GPU before the first step, and again in the last. */
static void arm_fault(const struct viaduct_step *step)
{
    void (*fail)(const char *);
    const char *fault =
        getenv(getenv("TRAINER_GPU_TRAP") ? "TRAINER_GPU_TRAP" : "TRAINER_GPU_FAULT");
    bool is_last = step->step + 1 == step->steps;
    if (!fault || number("VIADUCT_INCARNATION") > 1 || (step->step && !is_last))
        return;
    *(void **)&fail = dlsym(dlopen("libcuda.so.1", RTLD_NOW | RTLD_NOLOAD), "fake_cuda_fail");
    fail(is_last ? NULL : fault);
}

static void disturb(long step)
{
    if (step == number("TRAINER_PAUSE") && number("VIADUCT_INCARNATION") == 1)
        nanosleep(&(struct timespec){1, 100000000}, NULL);
    if (step == 0 && number("TRAINER_CRAMPED") == number("VIADUCT_RANK"))
        occupy(0);
    if (step == 0 && number("TRAINER_ACTIVATIONS") > 0)
        CHECK(device_alloc(stream_device(on_gpu.stream), (size_t)number("TRAINER_ACTIVATIONS"),
                           &(void *){NULL}, &(struct err)ERR_INIT) == 0);
}

static int train(const char *device)
{
    struct viaduct_config config = {
        .size = sizeof config,
        .rank = -1,
        .incarnation = -1,
        .tensor = tensors,
        .tensor_count = TENSORS,
        .samples_per_pass = 4096,
        .init = init,
        .lanes_at_once = 1,
        .device = device,
        .device_reserve_bytes = (uint64_t)MAX(number("TRAINER_RESERVE"), 0)};
    TRY(viaduct_join(&config, &v, &error));
    if (device)
        open_gpu(device);
    if (number("TRAINER_FREE") >= 0 && number("VIADUCT_RANK") == 1)
        occupy((uint64_t)number("TRAINER_FREE"));
    for (;;) {
        struct viaduct_step step;
        struct viaduct_totals totals[LANES_MAX] = {{0}};
        TRY(viaduct_next(v, &step, &error));
        if (step.finished)
            return 0;
        arm_fault(&step);
        disturb((long)step.step);
        if (device)
            TRY(step_on_gpu(&step, totals));
        for (unsigned lane = step.lane_lo; !device && lane < step.lane_hi; lane++) {
            compute(step.weights, lane, viaduct_gradient(v, lane), &totals[lane - step.lane_lo]);
            viaduct_lane_done(v, lane);
        }
        TRY(viaduct_contribute(v, totals, &error));
    }
}

int main(void)
{
    long rank = number("VIADUCT_RANK");
    const char *hosts = getenv("TRAINER_HOSTS"), *fault = getenv("TRAINER_FAULT");
    char gpu = getenv("TRAINER_DEVICES")[rank], device[8];
    snprintf(device, sizeof device, "cuda:%c", gpu);
    if (hosts)
        setenv("VIADUCT_HOST_INDEX", (char[]){hosts[rank], '\0'}, 1);
    if (fault && strcmp(getenv("VIADUCT_INCARNATION"), "1") == 0)
        setenv("FAKE_NCCL_FAULT", fault, 1);
    int rc = train(gpu == 'c' ? NULL : device);
    if (rc < 0)
        fprintf(stderr, "gpu_trainer: %s\n", error.text);
    /* The agent kills all ranks when one ends. So the others end first, and can log why. */
    if (rc < 0 && fault && strncmp(fault, "gpu:", 4) == 0 && strtol(fault + 4, NULL, 10) == rank)
        sleep(30);
    viaduct_leave(v);
    return err_exit_code(rc);
}
