/* `viaduct doctor`: what this machine has, what is missing, what that matters for and how to get
 * it. Libraries are looked at by opening them, commands by running them with a limit of time;
 * nothing is changed and nothing is left behind. */
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/statvfs.h>
#include <sys/timex.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"
#include "cli/doctor/doctor.h"
#include "cli/export_needs.h"
#include "collectives/collectives.h"
#include "lib/base/text/size_text.h"
#include "lib/device/device.h"
#include "jobs/launch/launch.h"
#include "lib/net/net.h"
#include "slurm/slurm.h"
#include "lib/store/store.h"

#define COMMAND_MS 3000
#define RDMA_LOCKED_MIB 256 /* enough for the links of a rank in the largest site */
#define MIB (1024.0 * 1024.0)

/* What a probe looks at, and what it found, in words. */
struct look {
    const struct machine *machine;
    const struct gpu_verdict *gpus;
    char found[600];
};
#define FOUND(l, ...) snprintf((l)->found, sizeof(l)->found, __VA_ARGS__)

/* ---- this machine ---- */
static enum state probe_cpu(struct look *l)
{
#if defined(__x86_64__)
    bool avx512 = __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
                  __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512vl");
    const char *isa = avx512
                          ? __builtin_cpu_supports("avx512vnni") ? "AVX-512 with VNNI" : "AVX-512"
                      : __builtin_cpu_supports("avx2") ? "AVX2"
                                                       : NULL;
#else
    const char *isa = "NEON";
#endif
    FOUND(l, "%s, %u cores, %s", l->machine->cpu_name, l->machine->cores,
          isa ? isa : "only portable C kernels");
    return isa ? OK : TOO_OLD;
}

static enum state probe_cores(struct look *l)
{
    unsigned n = machine_cpus();
    FOUND(l, "this process can use %u of %u hardware threads", n, l->machine->threads);
    return n >= 2 ? OK : TOO_SMALL;
}

static enum state probe_memory(struct look *l)
{
    uint64_t all = l->machine->memory_bytes, one = l->machine->process_bytes;
    char text[80] = "";
    if (one < all)
        snprintf(text, sizeof text, "; limit per process: %s (ulimit -v, ulimit -d)",
                 SIZE_TEXT(one));
    FOUND(l, "%s available to %s%s", SIZE_TEXT(all), l->machine->memory_of, text);
    return (double)MIN(all, one) >= 1024 * MIB ? OK : TOO_SMALL;
}

static enum state probe_files(struct look *l)
{
    struct rlimit r = {0, 0};
    getrlimit(RLIMIT_NOFILE, &r);
    FOUND(l, "%llu open files per process", (unsigned long long)r.rlim_cur);
    return r.rlim_cur >= 256 ? OK : TOO_SMALL;
}

static enum state free_space(struct look *l, const char *path, double least_mib)
{
    struct statvfs s;
    if (statvfs(path, &s) < 0 || access(path, W_OK) < 0)
        return FOUND(l, "%s is not writable", path), MISSING;
    double mib = (double)s.f_bavail * (double)s.f_frsize / MIB;
    FOUND(l, "%s free", SIZE_TEXT(mib * MIB));
    return mib >= least_mib ? OK : TOO_SMALL;
}

static enum state probe_shm(struct look *l)
{
    return free_space(l, "/dev/shm", 256);
}

static enum state probe_sockets(struct look *l)
{
    char dir[SOCKET_DIR_BYTES];
    struct err err = ERR_INIT;
    if (socket_dir_try(dir, &err) < 0)
        return FOUND(l, "%.*s", (int)strcspn(err.text, ";"), err.text), MISSING;
    FOUND(l, "in %.*s", (int)(strrchr(dir, '/') - dir), dir);
    return OK;
}

/* A file without a name, so that nothing stays. */
static double write_speed(void)
{
    static char piece[1 << 20];
    char name[] = "./.viaduct-doctor-XXXXXX";
    int fd = open(".", O_TMPFILE | O_WRONLY | O_CLOEXEC, 0600);
    /* not every file system has such files */
    if (fd < 0 && (fd = mkostemp(name, O_CLOEXEC)) >= 0)
        unlink(name);
    uint64_t begin = clock_now_ms();
    bool written = fd >= 0;
    for (unsigned i = 0; written && i < 16; i++)
        written = write(fd, piece, sizeof piece) == (ssize_t)sizeof piece;
    written = written && fsync(fd) == 0;
    uint64_t ms = clock_now_ms() - begin;
    if (fd >= 0)
        close(fd);
    return written ? 16000.0 / (double)MAX(ms, (uint64_t)1) : 0;
}

static enum state probe_disk(struct look *l)
{
    enum state state = free_space(l, ".", 1024);
    double speed = state == MISSING ? 0 : write_speed();
    size_t n = strlen(l->found);
    char type[24];
    struct err err = ERR_INIT;
    if (speed > 0)
        snprintf(l->found + n, sizeof l->found - n,
                 " in this folder (%s), write speed with sync %s/s", fs_type_name(".", type),
                 SIZE_TEXT(speed * MIB));
    if (state != MISSING && fs_probe(".", &err) < 0)
        return FOUND(l, "%.200s", err.text), MISSING;
    n = strlen(l->found);
    if (fs_check_shared(".", &err) < 0)
        snprintf(l->found + n, sizeof l->found - n,
                 "; mounted with `nocto`, so it can only hold a run of one node");
    return state;
}

static enum state probe_clock(struct look *l)
{
    struct timex t = {.modes = 0};
    bool kept = adjtimex(&t) != TIME_ERROR;
    char text[40];
    time_t now = time(NULL);
    struct tm tm;
    strftime(text, sizeof text, "%Y-%m-%d %H:%M:%S UTC", gmtime_r(&now, &tm));
    FOUND(l, "%s, %s", text, kept ? "synchronized" : "not synchronized (no time service found)");
    return kept ? OK : MISSING;
}

static enum state probe_data(struct look *l)
{
    FOUND(l, "/usr/share/datasets/fashion-mnist");
    return access("/usr/share/datasets/fashion-mnist/train-images-idx3-ubyte.gz", R_OK) == 0
               ? OK
               : MISSING;
}

/* A child tries; this process stays where it is. */
static enum state probe_netns(struct look *l)
{
    struct process_end end;
    pid_t child = fork();
    if (child == 0)
        _exit(unshare(CLONE_NEWNET) != 0);
    bool may = child > 0 && process_wait(child, &end) == PROCESS_ENDED && end.code == 0;
    FOUND(l, may              ? "can be created"
             : geteuid() == 0 ? "this container has no CAP_SYS_ADMIN"
                              : "only root can create them");
    return may ? OK : MISSING;
}

/* ---- libraries ---- */
static void *function(void *library, const char *name)
{
    return library ? dlsym(library, name) : NULL;
}

static enum state probe_tls(struct look *l)
{
    const char *(*text)(int) = NULL;
    *(void **)&text = dlsym(RTLD_DEFAULT, "OpenSSL_version");
    FOUND(l, "%s", text ? text(0) : "OpenSSL not found");
    return !text ? MISSING
           : strncmp(text(0), "OpenSSL 1", 9) == 0 || strncmp(text(0), "OpenSSL 0", 9) == 0
               ? TOO_OLD
               : OK;
}

static enum state probe_rclone(struct look *l)
{
    struct err e = ERR_INIT;
    char said[4096];
    unsigned major, minor;
    if (store_check_tool(&e) < 0)
        return FOUND(l, "no rclone on the PATH"), MISSING;
    if (slurm_command((const char *const[]){"rclone", "version", NULL}, COMMAND_MS, said,
                      sizeof said, &e) < 0 ||
        sscanf(said, "rclone v%u.%u", &major, &minor) != 2)
        return FOUND(l, "rclone of an unknown version"), OK;
    if (major > 1 || minor >= RCLONE_MINOR_FOR_ALL)
        return FOUND(l, "rclone %u.%u", major, minor), OK;
    bool works = minor >= RCLONE_MINOR_OLDEST;
    FOUND(l, "rclone %u.%u; %s 1.%d or newer", major, minor,
          works ? "for gs:// and az://, install" : "install", RCLONE_MINOR_FOR_ALL);
    return works ? OK : TOO_OLD;
}

static enum state probe_hdf5(struct look *l)
{
    unsigned v[3] = {0, 0, 0};
    int (*version)(unsigned *, unsigned *, unsigned *) = NULL;
    *(void **)&version = dlsym(RTLD_DEFAULT, "H5get_libversion");
    if (!version || version(&v[0], &v[1], &v[2]) < 0)
        return FOUND(l, "HDF5 not found"), MISSING;
    FOUND(l, "HDF5 %u.%u.%u", v[0], v[1], v[2]);
    return v[0] > 1 || v[1] >= 10 ? OK : TOO_OLD;
}

static enum state probe_mpi(struct look *l)
{
    char text[4096] = "", launcher[PATH_MAX], said[4096], first[100];
    int length = 0, (*version)(char *, int *) = NULL;
    struct err e = ERR_INIT;
    void *library = dlopen("libmpi.so.40", RTLD_LAZY | RTLD_LOCAL | RTLD_NODELETE);
    *(void **)&version = function(library, "MPI_Get_library_version");
    if (!version || version(text, &length) != 0)
        return FOUND(l, "no libmpi.so.40"), MISSING;
    int n = (int)strcspn(text, ","),
        rc = slurm_command((const char *const[]){"mpirun", "--version", NULL}, COMMAND_MS, said,
                           sizeof said, &e);
    if (rc < 0)
        return FOUND(l, "%.*s, but %.120s", n, text,
                     rc == ERR_NOT_FOUND ? "no mpirun on the PATH" : e.text),
               MISSING;
    mpirun_name(said, first, sizeof first);
    if (mpirun_find(launcher, sizeof launcher, &e) < 0)
        return FOUND(l, "%.*s, but `mpirun` belongs to %s", n, text, first), MISSING;
    const char *name = strrchr(launcher, '/') + 1;
    if (strcmp(name, "mpirun") != 0)
        return FOUND(l, "%.*s; `mpirun` belongs to %s: start runs with `%s`", n, text, first, name),
               OK;
    return FOUND(l, "%.*s; `mpirun` belongs to %s", n, text, first), OK;
}

static enum state probe_plugin(struct look *l)
{
    struct err err = ERR_INIT;
    int rc = coll_plugin_check("mpi", &err);
    FOUND(l, "%.200s", rc == 0 ? "matches this program" : err.text);
    return rc == 0 ? OK : rc == ERR_CONFLICT ? TOO_OLD : MISSING;
}

static enum state state_of(struct look *l, const struct err *why)
{
    FOUND(l, "%.239s", why->text);
    return why->code == ERR_CONFLICT ? TOO_OLD : MISSING;
}

static enum state probe_gpu(struct look *l)
{
    struct gpu_list list;
    struct err why = ERR_INIT;
    if (device_list_gpus(&list, &why) < 0)
        return state_of(l, &why);
    /* A listed GPU may still refuse a context or our kernels. */
    for (unsigned i = 0; i < list.count; i++) {
        struct device *d;
        if (doctor_open_gpu(i, &d, &why) < 0)
            return FOUND(l, "%.239s", why.text), MISSING;
        device_close(d);
    }
    FOUND(l, "%u GPU%s, driver for CUDA %u.%u, plugin built with CUDA %u.%u", list.count,
          list.count == 1 ? "" : "s", list.driver_version / 1000, list.driver_version % 1000 / 10,
          list.toolkit_version / 1000, list.toolkit_version % 1000 / 10);
    return OK;
}

static enum state probe_gpu_library(struct look *l, enum gpu_library library, const char *name)
{
    unsigned v;
    struct gpu_list list;
    struct err why = ERR_INIT;
    if (device_list_gpus(&list, &why) < 0)
        return FOUND(l, "not checked without a usable GPU"), MISSING;
    if (gpu_library_version(library, &v, &why) < 0)
        return state_of(l, &why);
    return FOUND(l, "%s %u.%u.%u", name, v / 10000, v % 10000 / 100, v % 100), OK;
}

static enum state probe_cublas(struct look *l)
{
    return probe_gpu_library(l, GPU_CUBLAS, "cuBLASLt");
}

static enum state probe_cudnn(struct look *l)
{
    return probe_gpu_library(l, GPU_CUDNN, "cuDNN");
}

static enum state probe_nccl(struct look *l)
{
    enum state state = probe_gpu_library(l, GPU_NCCL, "NCCL");
    size_t n = strlen(l->found);
    if (state == OK && gpu_nccl_path())
        snprintf(l->found + n, sizeof l->found - n, " in %.300s; %s", gpu_nccl_path(),
                 getenv("VIADUCT_CUDA_LIBRARIES") ? "own loops use PyTorch's copy"
                                                  : "PyTorch scripts use PyTorch's copy");
    return state;
}

static enum state verdict_of(struct look *l, enum gpu_test test)
{
    FOUND(l, "%s", l->gpus[test].text);
    return l->gpus[test].is == GPU_PASSED ? OK : l->gpus[test].is == GPU_FAILED ? FAILED : MISSING;
}

static enum state probe_gpu_kernels(struct look *l)
{
    return verdict_of(l, GPU_TEST_KERNELS);
}

static enum state probe_gpu_models(struct look *l)
{
    return verdict_of(l, GPU_TEST_MODELS);
}

static enum state probe_gpu_links(struct look *l)
{
    return verdict_of(l, GPU_TEST_LINKS);
}

static enum state probe_rdma(struct look *l)
{
    char port[128];
    struct err err = ERR_INIT;
    struct rlimit r = {0, 0};
    if (net_rdma_check(port, sizeof port, &err) < 0)
        return FOUND(l, "%.230s", err.text), MISSING;
    getrlimit(RLIMIT_MEMLOCK, &r);
    if (r.rlim_cur == RLIM_INFINITY)
        return FOUND(l, "%s, no limit on locked memory", port), OK;
    FOUND(l, "%s, locked memory is limited to %llu MiB (ulimit -l)", port,
          (unsigned long long)(r.rlim_cur >> 20));
    return r.rlim_cur >= RDMA_LOCKED_MIB * MIB ? OK : TOO_SMALL;
}

/* ---- commands ---- */
static enum state probe_slurm(struct look *l)
{
    char text[4000];
    unsigned year = 0, month = 0;
    struct err err = ERR_INIT;
    if (slurm_command((const char *const[]){"sbatch", "--version", NULL}, COMMAND_MS, text,
                      sizeof text, &err) < 0) {
        if (err.code == ERR_NOT_FOUND)
            return FOUND(l, "no sbatch on the PATH"), MISSING;
        /* without a slurm.conf it does not even tell that */
        FOUND(l, "found, unknown version: %.150s", err.text);
        return OK;
    }
    const char *line = strstr(text, "slurm"); /* "slurm 22.05.8", "slurm-wlm 22.05.8" */
    while (line && sscanf(line, "%*[^0-9\n]%u.%u", &year, &month) != 2)
        line = strstr(line + 1, "slurm");
    if (!line)
        return FOUND(l, "found, unknown version"), OK;
    FOUND(l, "%.*s", (int)strcspn(line, "\n"), line);
    return year * 100 + month >= 2205 ? OK : TOO_OLD;
}

static enum state probe_cluster(struct look *l)
{
    char text[4000];
    unsigned partitions = 0;
    struct err err = ERR_INIT;
    if (slurm_command((const char *const[]){"sinfo", "--noheader", "--format=partition=%R", NULL},
                      COMMAND_MS, text, sizeof text, &err) < 0)
        return FOUND(l, "%.200s", err.code == ERR_NOT_FOUND ? "no sinfo on the PATH" : err.text),
               MISSING;
    for (const char *p = text; (p = strstr(p, "partition=")); p++)
        partitions++;
    FOUND(l, "controller is running, %u partition%s", partitions, partitions == 1 ? "" : "s");
    return OK;
}

/* ---- the export of scripts ---- */
static enum state probe_needs(struct look *l, __typeof__(export_needs) *needs, const char *what)
{
    char lacks[2048];
    struct err err = ERR_INIT;
    const struct job_worker any = {.program = "train.py"};
    if (needs(&any, what, lacks, sizeof lacks, &err) < 0)
        return FOUND(l, "no python3 with the package viaduct on the PATH"), MISSING;
    if (!lacks[0])
        return FOUND(l, "found"), OK;
    lacks[strcspn(lacks, "\n")] = '\0';
    char *advice = strstr(lacks, ". ");
    return FOUND(l, "%.*s", (int)MIN(advice ? advice - lacks : 230, 230), lacks), MISSING;
}

static enum state probe_onnx(struct look *l)
{
    return probe_needs(l, export_needs, "onnx");
}

static enum state probe_gguf(struct look *l)
{
    return probe_needs(l, export_needs, "gguf");
}

static enum state probe_imatrix(struct look *l)
{
    return probe_needs(l, export_needs, "imatrix");
}

static enum state probe_compressor(struct look *l)
{
    return probe_needs(l, export_needs, "compressed-tensors");
}

static enum state probe_pruning(struct look *l)
{
    return probe_needs(l, recovery_needs, "{\"shrink\": {\"channels\": 0.5}}");
}

static enum state probe_aware(struct look *l)
{
    return probe_needs(l, recovery_needs, "{\"quantize\": {\"aware\": true}}");
}

static enum state probe_age(struct look *l)
{
    char text[1000];
    if (slurm_command((const char *const[]){"age", "--version", NULL}, COMMAND_MS, text,
                      sizeof text, &(struct err)ERR_INIT) == ERR_NOT_FOUND)
        return FOUND(l, "no age on the PATH"), MISSING;
    return FOUND(l, "found"), OK;
}

static enum state probe_proxy(struct look *l)
{
    char text[1000];
    struct err err = ERR_INIT;
    if (slurm_command((const char *const[]){"traefik", "version", NULL}, COMMAND_MS, text,
                      sizeof text, &err) == ERR_NOT_FOUND)
        return FOUND(l, "no traefik on the PATH"), MISSING;
    return FOUND(l, "found"), OK;
}

/* ---- the table ---- */
static const struct check {
    const char *name;
    enum state (*probe)(struct look *l);
    bool needed; /* by every run */
    const char *matters, *get;
} checks[] = {
    {"CPU", probe_cpu, false, "fast computing; kernels exist for AVX-512, AVX2 and portable C",
     "an x86-64 processor with AVX2 or newer"},
    {"cores", probe_cores, false, "running two ranks or threads in parallel",
     "allow more cores: taskset, cpuset, --cpus-per-task"},
    {"memory", probe_memory, true,
     "the data set and activations of each rank; `viaduct plan` shows the size",
     "use a machine with at least 1 GiB, or raise the limit of the container or Slurm job "
     "(--memory, --mem)"},
    {"open files", probe_files, true, "sockets and logs of each process", "ulimit -n 1024"},
    {"sockets", probe_sockets, true, "connections between processes on one host",
     "set XDG_RUNTIME_DIR or TMPDIR to a writable folder on a local disk, with a short path"},
    {"/dev/shm", probe_shm, false,
     "summing the gradients of ranks on one host; without enough space Viaduct uses files in the "
     "folder of the sockets, which may be slower",
     "mount -o remount,size=1G /dev/shm; for a container --shm-size=1g"},
    {"disk", probe_disk, true, "checkpoints, logs and exports in the run directory",
     "free some space, or choose another folder with --dir"},
    {"clock", probe_clock, false, "sorting the logs of several hosts by time",
     "apt-get install chrony (in a container: on its host)"},
    {"TLS", probe_tls, true, "all connections between sites", "apt-get install libssl3"},
    {"HDF5", probe_hdf5, true, "checkpoints", "apt-get install libhdf5-103-1"},
    {"age", probe_age, false, "a spec with `encryption`", "apt-get install age"},
    {"Fashion-MNIST", probe_data, false, "the examples with built-in models, and `make demo`",
     "apt-get install dataset-fashion-mnist"},
    {"Open MPI", probe_mpi, false, "mpirun viaduct run", "apt-get install openmpi-bin"},
    {"MPI plugin", probe_plugin, false, "mpirun viaduct run",
     "apt-get install libopenmpi-dev, then make"},
    {"rclone", probe_rclone, false, "object stores", "conda install -c conda-forge rclone"},
    {"Slurm", probe_slurm, false, "`viaduct submit`",
     "apt-get install slurm-client (22.05 or newer)"},
    {"Slurm cluster", probe_cluster, false, "`viaduct submit`",
     "run this command on a login node, with a slurm.conf (SLURM_CONF) and a running controller"},
    {"GPU driver", probe_gpu, false, "training on GPUs",
     "install NVIDIA's driver, and build Viaduct where nvcc is; for a container add --nv or --gpus "
     "all"},
    {"CUDA", probe_cublas, false, "the built-in models on GPUs",
     "install cuBLAS from NVIDIA, or name its folder in VIADUCT_CUDA_LIBRARIES"},
    {"cuDNN", probe_cudnn, false, "the built-in cnn on GPUs",
     "install cuDNN 9 from NVIDIA, or name its folder in VIADUCT_CUDA_LIBRARIES"},
    {"NCCL", probe_nccl, false, "summing gradients directly between GPUs",
     "install libnccl2 from NVIDIA, or name its folder in VIADUCT_CUDA_LIBRARIES"},
    {"GPU kernels", probe_gpu_kernels, false, "sums, codecs and optimizers on GPUs",
     "check the GPUs with nvidia-smi, and hide a faulty one with CUDA_VISIBLE_DEVICES"},
    {"GPU models", probe_gpu_models, false, "the built-in models on GPUs",
     "try other versions of cuBLAS and cuDNN, or train with `gpus: 0`"},
    {"GPU links", probe_gpu_links, false, "summing gradients directly between GPUs",
     "run this command with NCCL_DEBUG=INFO, or train with VIADUCT_NCCL=off"},
    {"RDMA verbs", probe_rdma, false, "RDMA between the hosts of a site, which otherwise use TCP",
     "apt-get install libibverbs1 ibverbs-providers, and set memlock to unlimited in limits.conf"},
    {"ONNX export", probe_onnx, false, "exporting a script's model as onnx",
     "pip install onnx onnxscript onnxruntime"},
    {"GGUF export", probe_gguf, false, "export.to: [gguf]",
     "pip install transformers sentencepiece; conda install -c conda-forge llama.cpp; for the "
     "converter, set VIADUCT_LLAMA_CPP to a clone of llama.cpp at commit f5e6915c2"},
    {"GGUF imatrix", probe_imatrix, false, "better GGUF files below 8 bits",
     "conda install -c conda-forge llama.cpp, or build its target llama-imatrix"},
    {"vLLM export", probe_compressor, false, "export.to: [compressed-tensors]",
     "pip install llmcompressor, best in its own environment; set VIADUCT_LLMCOMPRESSOR_PYTHON to "
     "that Python"},
    {"Torch-Pruning", probe_pruning, false, "export.shrink.channels", "pip install torch-pruning"},
    {"torchao", probe_aware, false, "export.quantize.aware", "pip install torchao"},
    {"Traefik", probe_proxy, false, "viaduct models serve, in place of its built-in proxy",
     "conda install -c conda-forge 'traefik>=3.7'"},
    {"namespaces", probe_netns, false, "Viaduct's own tests that simulate several hosts",
     "run them as root, in a container with --privileged"},
};

struct finding *doctor_add(struct checkup *c, const char *name, bool needed, const char *matters)
{
    CHECK(c->count < FINDINGS_MAX);
    struct finding *f = &c->finding[c->count++];
    *f = (struct finding){.state = OK, .needed = needed, .matters = matters};
    snprintf(f->name, sizeof f->name, "%s", name);
    return f;
}

bool doctor_check(struct checkup *c, const char *names, bool needed)
{
    bool ok = true;
    for (const struct check *k = checks; k < checks + ARRAY_LEN(checks); k++) {
        if (!words_have(names, k->name))
            continue;
        struct look look = {&c->machine, c->gpus, ""};
        struct finding *f = doctor_add(c, k->name, needed, k->matters);
        f->state = k->probe(&look);
        snprintf(f->found, sizeof f->found, "%s", look.found);
        snprintf(f->fix, sizeof f->fix, "%s", k->get);
        ok = ok && f->state == OK;
    }
    return ok;
}

void doctor_check_machine(struct checkup *c, bool optional)
{
    for (unsigned i = 0; i < ARRAY_LEN(checks); i++)
        if (optional || checks[i].needed)
            doctor_check(c, checks[i].name, checks[i].needed);
}
