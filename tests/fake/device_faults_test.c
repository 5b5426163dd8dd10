/* The CUDA row when the driver is missing, old, stalled or failing. The driver's state lasts as
 * long as a process, so each case runs in a child. Prints TAP. */
#include <dlfcn.h>
#include <limits.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/plugin.h"
#include "lib/device/device_ops.h"
#include "tests/fake/driver.h"

#define BYTES 4096
#define WAIT_MS 30000
#define SKIPPED 77
#define EXPECT(condition)                                                                \
    do {                                                                                 \
        if (!(condition)) {                                                              \
            dprintf(1, "# line %d: %s; last error: %s\n", __LINE__, #condition, e.text); \
            _exit(1);                                                                    \
        }                                                                                \
    } while (0)
#define OK(call) EXPECT((call) == 0)
#define FAILS(call, code, words) EXPECT((call) == (code) && strstr(e.text, words))
#define DRIVER(type, name) ((type)dlsym(gpu_library(GPU_DRIVER, 0), name))
#define FAKE(name) DRIVER(__typeof__(&name), #name)

static struct err e;
static struct device *d;
static struct stream *s;
static void *x, *pinned;
static struct handle h;
static sem_t gate;

static int open_all(void)
{
    TRY(device_open("cuda:0", &d, &e));
    TRY(stream_open(d, &s, &e));
    TRY(device_alloc(d, BYTES, &x, &e));
    return device_alloc_pinned(d, BYTES, &pinned, &e);
}

static void close_all(void)
{
    stream_close(s);
    device_free(d, x, BYTES);
    device_free_pinned(d, pinned, BYTES);
    device_close(d);
    d = NULL;
    s = NULL;
    x = pinned = NULL;
}

static int add_twice(struct stream *on, void *array, struct err *err)
{
    const struct lane_range total = {0, 2}, nodes[] = {{0, 1}, {1, 2}};
    const float *parts[] = {array, array};
    return stream_lane_sum(on, 2, total, nodes, parts, 2, array, BYTES / 4, NULL, err);
}

static void wait_at_gate(void *unused)
{
    (void)unused;
    sem_wait(&gate);
}

/* Stops the stream until the gate opens once. */
static void stall(void)
{
    void *context;
    int gpu;
    OK(DRIVER(int (*)(int *, int), "cuDeviceGet")(&gpu, 0));
    OK(DRIVER(int (*)(void **, int), "cuDevicePrimaryCtxRetain")(&context, gpu));
    OK(DRIVER(int (*)(void *), "cuCtxPushCurrent_v2")(context));
    OK(FAKE(fake_cuda_enqueue)(stream_native(s), wait_at_gate, NULL, 0));
    OK(DRIVER(int (*)(void **), "cuCtxPopCurrent_v2")(&context));
}

/* ---- the start ---- */
static const struct refusal {
    char *setting;
    int code;
    const char *words;
} refusals[] =
    {
        {"VIADUCT_PLUGINS=/nowhere", ERR_NOT_FOUND, "/nowhere/viaduct-cuda.so"},
        {"FAKE_CUDA_GPUS=0", ERR_NOT_FOUND, "finds no GPU"},
        {"CUDA_VISIBLE_DEVICES=", ERR_NOT_FOUND, "CUDA_VISIBLE_DEVICES=''"},
        {"FAKE_CUDA_CAPABILITY=35", ERR_CONFLICT, "compute capability 3.5"},
        {"FAKE_CUDA_FAIL=cuInit:1:803", ERR_CONFLICT, "reboot"},
        {"FAKE_CUDA_FAIL=cuDevicePrimaryCtxRetain:1:46", ERR_CONFLICT, "exclusive mode"},
        {"FAKE_CUDA_FAIL=cuModuleLoadData:2:222", ERR_CONFLICT, "CUDA_ARCHS"},
        {"FAKE_CUDA_FAIL=cuMemHostAlloc:1:2", ERR_NO_MEMORY, "ulimit -l"},
        {"FAKE_CUDA_MEMORY_MB=0", ERR_NO_MEMORY, "0 B of 0 B free"},
},
  *refusal;

static void is_refused(void)
{
    putenv(refusal->setting);
    FAILS(open_all(), refusal->code, refusal->words);
}

static void without_driver_no_plugin_is_loaded(void)
{
    unsetenv("VIADUCT_CUDA_LIBRARIES");
    setenv("VIADUCT_PLUGINS", "/nowhere", 1);
    if (gpu_library(GPU_DRIVER, 0))
        _exit(SKIPPED);
    FAILS(open_all(), ERR_NOT_FOUND, "cuda:0: no NVIDIA driver");
    EXPECT(strstr(e.text, "on GKE, set LD_LIBRARY_PATH=/usr/local/nvidia/lib64") != NULL);
}

/* The toolkit's stub has the symbols of the real driver, and each function returns an error. */
static void nvidias_stub_has_all_symbols(void)
{
    char folder[PATH_MAX];
    snprintf(folder, sizeof folder, "%s/stub", getenv("VIADUCT_CUDA_LIBRARIES"));
    if (access(folder, R_OK) != 0)
        _exit(SKIPPED);
    setenv("VIADUCT_CUDA_LIBRARIES", folder, 1);
    FAILS(open_all(), ERR_NOT_FOUND, "folder stubs");
}

static void a_plugin_of_another_build_is_refused(void)
{
    const void *table;
    FAILS(plugin_open("cuda", "1234", "", &table, &e), ERR_CONFLICT, "program is from build 1234");
}

static void an_old_driver_lists_gpus_and_takes_streams(void)
{
    struct gpu_list list;
    setenv("FAKE_CUDA_VERSION", "11040", 1);
    setenv("CUDA_VISIBLE_DEVICES", "2,0", 1);
    FAILS(device_list_gpus(&list, &e), ERR_CONFLICT, "supports CUDA 11.4");
    EXPECT(list.count == 2 && strcmp(list.gpu[0].pci, "0000:1c:00.0") == 0);
    FAILS(open_all(), ERR_CONFLICT, "update the NVIDIA driver");
    FAILS(stream_of_gpu(1, (void *)2, &s, &e), ERR_USAGE, "cudaStreamPerThread");
    OK(stream_of_gpu(1, NULL, &s, &e));
    OK(stream_mark(s, &h, &e));
    OK(handle_wait(h, WAIT_MS, &e));
}

/* ---- stalls and faults ---- */
static void each_handle_keeps_its_own_event(void)
{
    struct handle all[100];
    struct stream *other;
    OK(open_all());
    OK(stream_open(d, &other, &e));
    for (unsigned count = 5; count <= ARRAY_LEN(all); count *= 20) {
        for (unsigned i = 0; i < count; i++) {
            stall();
            OK(stream_mark(s, &all[i], &e));
        }
        for (unsigned i = 0; i < count; i++) {
            OK(stream_after(other, all[i], &e));
            OK(stream_mark(other, &h, &e));
            FAILS(handle_wait(h, i ? 0 : 20, &e), ERR_ABORTED, "took longer");
            EXPECT(!handle_done(all[i]));
            sem_post(&gate);
            OK(handle_wait(h, WAIT_MS, &e));
            EXPECT(handle_done(all[i]) && handle_done(all[0]));
        }
    }
}

static void *abort_soon(void *unused)
{
    usleep(20000);
    stream_abort(s);
    return unused;
}

static void a_stalled_gpu_can_be_aborted_and_closed(void)
{
    pthread_t thread;
    OK(open_all());
    stall();
    OK(stream_copy(s, pinned, SPACE_HOST, x, SPACE_DEVICE, BYTES, &h, &e));
    OK(pthread_create(&thread, NULL, abort_soon, NULL));
    FAILS(handle_wait(h, UINT64_MAX, &e), ERR_ABORTED, "aborted");
    FAILS(stream_zero(s, x, BYTES, NULL, &e), ERR_ABORTED, "aborted");
    pthread_join(thread, NULL);
    close_all();
}

static void close_waits_for_calls_without_handle(void)
{
    setenv("FAKE_CUDA_DELAY_US", "50000", 1);
    OK(open_all());
    memset(pinned, 1, BYTES);
    OK(stream_copy(s, pinned, SPACE_HOST, x, SPACE_DEVICE, BYTES, NULL, &e));
    stream_close(s);
    EXPECT(*(char *)pinned == 0);
}

static void a_kernel_fault_is_sticky(void)
{
    OK(open_all());
    stall();
    OK(add_twice(s, (char *)x + 16, &e)); /* past the end */
    OK(stream_mark(s, &h, &e));
    sem_post(&gate);
    FAILS(handle_wait(h, WAIT_MS, &e), ERR_IO, "illegal memory access");
    EXPECT(!handle_done(h));
    FAILS(stream_zero(s, x, BYTES, NULL, &e), ERR_IO, "an earlier kernel");
    close_all();
    FAILS(open_all(), ERR_IO, "an earlier kernel");
    OK(device_open("cuda:1", &d, &e));
}

static int use_all(void)
{
    struct recording *r;
    TRY(open_all());
    TRY(stream_record(s, add_twice, x, &r, &e));
    TRY(stream_replay(s, r, NULL, &e));
    TRY(stream_copy(s, pinned, SPACE_HOST, x, SPACE_DEVICE, BYTES, &h, &e));
    return handle_wait(h, WAIT_MS, &e);
}

static const char *const functions[] = {"cuDeviceGetUuid",      "cuCtxPushCurrent",
                                        "cuModuleGetFunction",  "cuStreamCreateWithPriority",
                                        "cuMemAlloc",           "cuMemsetD8Async",
                                        "cuStreamBeginCapture", "cuLaunchKernel",
                                        "cuStreamEndCapture",   "cuGraphInstantiateWithFlags",
                                        "cuGraphLaunch",        "cuMemcpyDtoHAsync",
                                        "cuEventCreate",        "cuEventRecord",
                                        "cuEventQuery"};
static const char *function;

static void recovers_from_an_error(void)
{
    char setting[80];
    snprintf(setting, sizeof setting, "%s:1:999", function);
    setenv("FAKE_CUDA_FAIL", setting, 1);
    FAILS(use_all(), ERR_IO, "CUDA error 999");
    EXPECT(FAKE(fake_cuda_current)() == -1);
    close_all();
    OK(use_all());
}

/* ---- mistakes that the fake must catch ---- */
static void the_host_cannot_touch_device_memory(void)
{
    OK(open_all());
    signal(SIGSEGV, SIG_DFL);
    *(volatile char *)x = 1;
}

static void a_copy_cannot_cross_the_end(void)
{
    OK(open_all());
    stream_copy(s, (char *)x + 1, SPACE_DEVICE, pinned, SPACE_HOST, BYTES, NULL, &e);
}

static void a_call_needs_a_context(void)
{
    OK(open_all());
    FAKE(fake_cuda_enqueue)(stream_native(s), wait_at_gate, NULL, 0);
}

static unsigned count, failed;

/* signal_number: the case must die of it; 0: it must return. */
static void run(void (*test)(void), const char *name, const char *detail, int signal_number)
{
    int status = -1;
    pid_t pid = fork();
    if (pid == 0) {
        alarm(2 * WAIT_MS / 1000);
        test();
        _exit(0);
    }
    waitpid(pid, &status, 0);
    bool skipped = WIFEXITED(status) && WEXITSTATUS(status) == SKIPPED;
    bool good = skipped || (WIFSIGNALED(status) ? WTERMSIG(status) == signal_number
                                                : status == 0 && !signal_number);
    failed += !good;
    dprintf(1, "%s %u - %s %s\n", good ? "ok" : "not ok", ++count, name,
            skipped ? "# SKIP not possible on this machine" : detail);
}
#define RUN(test, signal_number) run(test, #test, "", signal_number)

int main(void)
{
    setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0});
    unsetenv("CUDA_VISIBLE_DEVICES");
    sem_init(&gate, 0, 0);
    for (refusal = refusals; refusal < refusals + ARRAY_LEN(refusals); refusal++)
        run(is_refused, "a clear error with", refusal->setting, 0);
    RUN(without_driver_no_plugin_is_loaded, 0);
    RUN(nvidias_stub_has_all_symbols, 0);
    RUN(a_plugin_of_another_build_is_refused, 0);
    RUN(an_old_driver_lists_gpus_and_takes_streams, 0);
    RUN(each_handle_keeps_its_own_event, 0);
    RUN(a_stalled_gpu_can_be_aborted_and_closed, 0);
    RUN(close_waits_for_calls_without_handle, 0);
    RUN(a_kernel_fault_is_sticky, 0);
    for (unsigned i = 0; i < ARRAY_LEN(functions); i++) {
        function = functions[i];
        run(recovers_from_an_error, "reports and survives an error of", function, 0);
    }
    RUN(the_host_cannot_touch_device_memory, SIGSEGV);
    RUN(a_copy_cannot_cross_the_end, SIGABRT);
    RUN(a_call_needs_a_context, SIGABRT);
    dprintf(1, "1..%u\n", count);
    return failed > 0;
}
