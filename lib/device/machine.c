/* The one place that knows what a process may use. hwloc says what the machine has; its memory the
 * kernel, because hwloc counts what the NUMA nodes say, which a container may hide in part.
 * limits.c says what control groups allow. */
#include <hwloc.h>
#include <inttypes.h>
#include <limits.h>
#include <math.h>
#include <sched.h>
#include <stdio.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/device/device.h"
#include "lib/device/limits.h"

static uint64_t memory_total_bytes(void)
{
    char line[256];
    uint64_t kib = 0;
    FILE *f = fopen("/proc/meminfo", "re");
    while (f && fgets(line, sizeof line, f) && sscanf(line, "MemTotal: %" SCNu64 " kB", &kib) != 1)
        ;
    if (f)
        fclose(f);
    /* MemTotal misses memory that was plugged in later. */
    return MAX(kib * 1024, (uint64_t)sysconf(_SC_PHYS_PAGES) * (uint64_t)sysconf(_SC_PAGESIZE));
}

static void take_memory(struct machine *m, const struct group_limits *group)
{
    m->memory_bytes = memory_total_bytes();
    m->memory_of = "this machine";
    if (group->memory_bytes < m->memory_bytes) {
        m->memory_bytes = group->memory_bytes;
        m->memory_of = group->slurm ? "this Slurm job" : "this container";
    }
}

static uint64_t process_limit(void)
{
    static const int kinds[] = {RLIMIT_AS, RLIMIT_DATA};
    uint64_t least = UINT64_MAX;
    struct rlimit r;
    for (unsigned i = 0; i < ARRAY_LEN(kinds); i++)
        if (getrlimit((__rlimit_resource_t)kinds[i], &r) == 0 && r.rlim_cur != RLIM_INFINITY)
            least = MIN(least, (uint64_t)r.rlim_cur);
    return least;
}

static unsigned cpus_within(const struct group_limits *group)
{
    cpu_set_t set;
    unsigned n = sched_getaffinity(0, sizeof set, &set) == 0
                     ? (unsigned)CPU_COUNT(&set)
                     : (unsigned)MAX(sysconf(_SC_NPROCESSORS_ONLN), 1l);
    if (group->cpus > 0) /* a part of a CPU still needs a thread */
        n = MIN(n, (unsigned)ceil(group->cpus));
    return MAX(n, 1u);
}

unsigned machine_cpus(void)
{
    struct group_limits group;
    group_limits_read("", &group);
    return cpus_within(&group);
}

/* ---- who died for want of memory ---- */
#define MEGABYTE 1048576.0 /* as docker and Slurm count what a person typed */
/* a large process takes seconds to end; later the count is about somebody else */
#define UNCLAIMED_MS 10000

void oom_look(struct oom_watch *w, uint64_t now_ms)
{
    uint64_t kills = group_oom_kills("");
    if (w->began && kills > w->seen) {
        w->unclaimed += kills - w->seen;
        w->since_ms = now_ms;
    } else if (now_ms - w->since_ms > UNCLAIMED_MS) {
        w->unclaimed = 0;
    }
    w->began = true;
    w->seen = kills;
}

/* The largest child that ended so far: the kernel chooses a large one. */
static uint64_t largest_child(void)
{
    struct rusage r;
    return getrusage(RUSAGE_CHILDREN, &r) == 0 ? (uint64_t)r.ru_maxrss * 1024 : 0;
}

bool oom_explains(struct oom_watch *w, uint64_t now_ms, char *out, size_t size)
{
    uint64_t used_bytes = largest_child();
    struct machine m;
    struct group_limits group;
    char used[80] = "";
    oom_look(w, now_ms);
    if (!w->unclaimed)
        return false;
    w->unclaimed--;
    group_limits_read("", &group);
    take_memory(&m, &group);
    if (used_bytes)
        snprintf(used, sizeof used, ", the process used %.0f MB", (double)used_bytes / MEGABYTE);
    snprintf(out, size,
             "out of memory: limit %.0f MB of %s%s; %s, or lower the batch size, ranks or "
             "threads (`viaduct plan` shows the memory that a run needs)",
             (double)m.memory_bytes / MEGABYTE, m.memory_of, used,
             group.slurm ? "request more with sites[].slurm.mem" : "give it more memory");
    return true;
}

int machine_probe(struct machine *m, struct err *err)
{
    hwloc_topology_t t;
    if (hwloc_topology_init(&t) < 0)
        return err_set(err, ERR_FAILED, "cannot initialize hwloc");
    if (hwloc_topology_load(t) < 0) {
        hwloc_topology_destroy(t);
        return err_set(err, ERR_FAILED, "hwloc cannot read this machine's topology");
    }
    int packages = hwloc_get_nbobjs_by_type(t, HWLOC_OBJ_PACKAGE),
        nodes = hwloc_get_nbobjs_by_type(t, HWLOC_OBJ_NUMANODE);
    int cores = hwloc_get_nbobjs_by_type(t, HWLOC_OBJ_CORE),
        threads = hwloc_get_nbobjs_by_type(t, HWLOC_OBJ_PU);
    *m = (struct machine){.packages = packages > 0 ? (unsigned)packages : 1,
                          .numa_nodes = nodes > 0 ? (unsigned)nodes : 1};
    m->threads = threads > 0 ? (unsigned)threads : 1;
    m->cores = cores > 0 ? (unsigned)cores : m->threads;
    hwloc_obj_t package = hwloc_get_obj_by_type(t, HWLOC_OBJ_PACKAGE, 0);
    struct group_limits group;
    group_limits_read("", &group);
    take_memory(m, &group);
    m->process_bytes = process_limit();
    m->cores = MIN(m->cores, cpus_within(&group));
    const char *name = package ? hwloc_obj_get_info_by_name(package, "CPUModel") : NULL;
    snprintf(m->cpu_name, sizeof m->cpu_name, "%s", name ? name : "unknown CPU");
    hwloc_topology_destroy(t);
    return 0;
}

/* ---- what is near a GPU ---- */
#define NICS_MAX 64

static bool load_with_devices(hwloc_topology_t *t)
{
    /* These components are slow, and `gl` can hang on a port that looks like an X server's. */
    static const char *const unused[] = {"gl", "opencl", "cuda", "nvml", "rsmi", "levelzero"};
    if (hwloc_topology_init(t) < 0)
        return false;
    for (unsigned i = 0; i < ARRAY_LEN(unused); i++)
        hwloc_topology_set_components(*t, HWLOC_TOPOLOGY_COMPONENTS_FLAG_BLACKLIST, unused[i]);
    /* Else a GPU loses its place in the tree if a control group forbids all cores near it. */
    hwloc_topology_set_flags(*t, HWLOC_TOPOLOGY_FLAG_INCLUDE_DISALLOWED);
    hwloc_topology_set_io_types_filter(*t, HWLOC_TYPE_FILTER_KEEP_IMPORTANT);
    if (hwloc_topology_load(*t) == 0)
        return true;
    hwloc_topology_destroy(*t);
    return false;
}

static bool is_active_nic(hwloc_obj_t device)
{
    static const char *const ports[] = {"Port1State", "Port2State"};
    for (unsigned i = 0; i < ARRAY_LEN(ports); i++) {
        const char *state = hwloc_obj_get_info_by_name(device, ports[i]);
        if (state && strcmp(state, "4") == 0) /* IBV_PORT_ACTIVE */
            return device->attr->osdev.type == HWLOC_OBJ_OSDEV_OPENFABRICS;
    }
    return false;
}

/* The levels from a GPU up to the first switch, package or machine that also has the NIC. */
static unsigned levels_between(hwloc_obj_t gpu, hwloc_obj_t nic)
{
    unsigned levels = 0;
    for (; gpu; gpu = gpu->parent, levels++)
        for (hwloc_obj_t above = nic; above; above = above->parent)
            if (above == gpu)
                return levels;
    return levels;
}

/* Of equally near NICs, the one that the fewest GPUs have so far. */
static const char *nearest_nic(hwloc_topology_t t, hwloc_obj_t gpu, unsigned users[NICS_MAX])
{
    const char *name = "";
    unsigned count = 0, best = 0, least = UINT_MAX;
    for (hwloc_obj_t nic = NULL; count < NICS_MAX && (nic = hwloc_get_next_osdev(t, nic));) {
        if (!is_active_nic(nic))
            continue;
        unsigned cost = levels_between(gpu, nic) * GPUS_MAX + users[count];
        if (cost < least) {
            least = cost;
            best = count;
            name = nic->name;
        }
        count++;
    }
    users[best]++;
    return name;
}

void machine_neighbours(const struct gpu_list *gpus, struct gpu_neighbours out[GPUS_MAX])
{
    hwloc_topology_t t;
    unsigned users[NICS_MAX] = {0};
    memset(out, 0, gpus->count * sizeof *out);
    if (!load_with_devices(&t))
        return;
    for (unsigned i = 0; i < gpus->count; i++) {
        hwloc_obj_t gpu = hwloc_get_pcidev_by_busidstring(t, gpus->gpu[i].pci);
        if (!gpu)
            continue;
        hwloc_const_cpuset_t cores = hwloc_get_non_io_ancestor_obj(t, gpu)->cpuset;
        for (unsigned core = 0; core < CPU_SETSIZE; core++)
            if (hwloc_bitmap_isset(cores, core))
                CPU_SET(core, &out[i].cores);
        snprintf(out[i].nic, sizeof out[i].nic, "%s", nearest_nic(t, gpu, users));
    }
    hwloc_topology_destroy(t);
}

void cores_text(const cpu_set_t *cores, char *out, size_t size)
{
    size_t n = 0;
    out[0] = '\0';
    for (unsigned last = 0; last < CPU_SETSIZE && n < size; last++) {
        unsigned first = last;
        if (!CPU_ISSET(first, cores))
            continue;
        while (last + 1 < CPU_SETSIZE && CPU_ISSET(last + 1, cores))
            last++;
        n += (size_t)snprintf(out + n, size - n, first < last ? "%s%u-%u" : "%s%u", n ? "," : "",
                              first, last);
    }
}
