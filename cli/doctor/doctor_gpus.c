#include "cli/doctor/doctor_gpus.h"

#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "collectives/collectives.h"
#include "worker/engine/engine.h"

#define CHILDREN_MS 400000 /* beyond the deadlines of all proofs; a call of a library has none */
#define LINK_ELEMS (1u << 20)
#define SIDE 8
#define SAMPLES 4

struct board { /* shared with the children */
    unsigned gpus;
    pid_t parent;
    struct err result[GPUS_MAX];
};

/* ---- in a child. ERR_NOT_FOUND: the test needs something that is missing ---- */
static int count_gpus(struct board *b, const char *device, unsigned index, struct err *err)
{
    struct gpu_list list;
    (void)device, (void)index;
    TRY(device_list_gpus(&list, err));
    b->gpus = list.count;
    return 0;
}

static int test_kernels(struct board *b, const char *device, unsigned index, struct err *err)
{
    struct device *d;
    (void)b, (void)index;
    TRY(device_open(device, &d, err));
    int rc = device_prove(d, PROOF_COPIES, err);
    if (rc == 0)
        rc = device_prove(d, PROOF_KERNELS, err);
    device_close(d);
    return rc;
}

/* Tests a small built-in model on the device. The cnn has every layer. Its second convolution is
 * too wide for Viaduct's own kernel. */
static int test_model(struct device *d, bool convolves, struct err *err)
{
    const struct model_config config = {.family = convolves ? MODEL_CNN : MODEL_MLP,
                                        .classes = SAMPLES,
                                        .channels = 1,
                                        .height = SIDE,
                                        .width = SIDE,
                                        .conv_count = convolves ? 2 : 0,
                                        .conv = {65, 64},
                                        .hidden_count = 1,
                                        .hidden = {16},
                                        .batch_norm = convolves,
                                        .mean = {0.5f},
                                        .deviation = {0.3f}};
    uint8_t pixels[SAMPLES * SIDE * SIDE], labels[SAMPLES] = {2, 0, 3, 1};
    struct graph *graph;
    struct layout layout = {0};
    for (uint32_t i = 0; i < sizeof pixels; i++) {
        uint32_t key = i + 1;
        CHECKSUM_MIX(key);
        pixels[i] = (uint8_t)key;
    }
    TRY(graph_build(&config, &graph, err));
    int rc = graph_layout(graph, &layout, err);
    if (rc == 0)
        rc = engine_prove(
            &(struct engine_proof){graph, &layout, d, pixels, labels, SAMPLES, SAMPLES, 1e9}, err);
    layout_fini(&layout);
    graph_free(graph);
    return rc;
}

static int test_models(struct board *b, const char *device, unsigned index, struct err *err)
{
    struct device *d;
    struct err missing = ERR_INIT; /* the check of cuDNN reports it */
    unsigned version;
    (void)b, (void)index;
    if (gpu_library_version(GPU_CUBLAS, &version, err) < 0)
        return err->code = ERR_NOT_FOUND;
    TRY(device_open(device, &d, err));
    int rc = test_model(d, gpu_library_version(GPU_CUDNN, &version, &missing) == 0, err);
    device_close(d);
    return rc;
}

static void segment_of(const struct board *b, char out[COLL_SEGMENT_BYTES])
{
    coll_segment_name(out, "doctor", "gpus", (uint32_t)b->parent, 0, 0);
}

/* Tests NCCL between the GPUs. The child ends at once, so nothing waits for an NCCL that hangs. */
static int test_links(struct board *b, const char *device, unsigned index, struct err *err)
{
    static const struct tensor_desc tensor = {
        .name = "test", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {LINK_ELEMS}};
    static struct layout layout;
    static struct coll_gpu *gpu;
    static struct coll *host;
    char segment[COLL_SEGMENT_BYTES];
    struct err why = ERR_INIT;
    uint64_t timeout_ms;
    unsigned version;
    if (gpu_library_version(GPU_NCCL, &version, err) < 0)
        return err->code = ERR_NOT_FOUND;
    segment_of(b, segment);
    TRY(coll_gpu_timeout(&timeout_ms, err));
    TRY(layout_init(&layout, &tensor, 1, err));
    struct coll_config config = {.transport = "shm",
                                 .any_order = true,
                                 .watch_ranks = true,
                                 .segment = segment,
                                 .rank = index,
                                 .ranks = b->gpus,
                                 .lanes = 1,
                                 .layout = &layout,
                                 .open_timeout_ms = CHILDREN_MS};
    TRY(coll_open(&config, &host, err));
    coll_gpu_open(device, timeout_ms, &gpu, &why);
    TRY(coll_gpu_connect(host, gpu, &why, err));
    return *err = why, why.code;
}

/* ---- in the parent ---- */
typedef int (*test_fn)(struct board *b, const char *device, unsigned index, struct err *err);

static pid_t start(struct board *b, test_fn test, unsigned index)
{
    struct err err = ERR_INIT;
    char device[16];
    snprintf(device, sizeof device, "cuda:%u", index);
    err_set(&b->result[index], ERR_FAILED, "the test of %s did not finish", device);
    pid_t child = fork();
    if (child != 0)
        return child;
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    dup2(STDERR_FILENO, STDOUT_FILENO); /* NCCL_DEBUG prints there */
    err.code = test(b, device, index, &err);
    b->result[index] = err;
    _exit(0);
}

/* Waits for the child, and returns its signal or 0. One that is late is killed but not awaited,
 * because it may hang in the driver. */
static int finish(pid_t child, uint64_t until_ms)
{
    struct process_end end = {0};
    while (child > 0 && process_look(child, &end) == PROCESS_RUNS) {
        if (clock_now_ms() > until_ms)
            return kill(child, SIGKILL), 0;
        nanosleep(&(struct timespec){0, 2000000}, NULL);
    }
    return MAX(end.signo, 0);
}

/* Runs the test in children, and returns one error. A crash wins, as it makes the others fail. */
static struct err run(struct board *b, test_fn test, unsigned children)
{
    struct err first = ERR_INIT;
    pid_t child[GPUS_MAX];
    uint64_t until_ms = clock_now_ms() + CHILDREN_MS;
    for (unsigned i = 0; i < children; i++)
        child[i] = start(b, test, i);
    for (unsigned i = 0; i < children; i++) {
        int signal_number = finish(child[i], until_ms);
        if (signal_number)
            err_set(&first, ERR_FAILED, "the test of cuda:%u crashed (%s)", i,
                    strsignal(signal_number));
        else if (first.code == 0 && b->result[i].code < 0)
            first = b->result[i];
    }
    return first;
}

static void judge(struct gpu_verdict *out, struct err result, const char *passed)
{
    bool lacks = result.code == ERR_NOT_FOUND || result.code == ERR_NO_MEMORY;
    out->is = result.code == 0 ? GPU_PASSED : lacks ? GPU_NOT_TESTED : GPU_FAILED;
    snprintf(out->text, sizeof out->text, "%s%.570s", lacks ? "not tested: " : "",
             result.code == 0 ? passed : result.text);
}

void doctor_test_gpus(struct gpu_verdict out[GPU_TESTS])
{
    char segment[COLL_SEGMENT_BYTES];
    for (unsigned i = 0; i < GPU_TESTS; i++)
        out[i] = (struct gpu_verdict){GPU_NOT_TESTED, "not tested without a usable GPU"};
    struct board *b =
        mmap(NULL, sizeof *b, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    CHECK(b != MAP_FAILED);
    b->parent = getpid();
    fflush(NULL);
    if (run(b, count_gpus, 1).code == 0) {
        judge(&out[GPU_TEST_KERNELS], run(b, test_kernels, b->gpus),
              "copies, sums, codecs and optimizers equal the CPU's on each GPU");
        judge(&out[GPU_TEST_MODELS], run(b, test_models, b->gpus),
              "a lane of a built-in model matches the CPU's on each GPU");
        out[GPU_TEST_LINKS] = (struct gpu_verdict){GPU_PASSED, "one GPU needs none"};
    }
    if (b->gpus > 1) {
        judge(&out[GPU_TEST_LINKS], run(b, test_links, b->gpus),
              "NCCL's sends, broadcasts and sums arrive intact between all GPUs");
        segment_of(b, segment);
        coll_abort_segment(segment);
    }
    munmap(b, sizeof *b);
}
