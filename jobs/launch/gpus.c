/* Finds the GPUs that a site may use on this node. gpu_share.c divides them among the ranks. */
#include <dirent.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/jobs.h"
#include "jobs/launch/launch.h"

static bool user_assigns(const struct job_spec *spec)
{
    for (uint32_t i = 0; i < spec->worker.env_count; i++)
        if (strncmp(spec->worker.env[i], VISIBLE_GPUS "=", strlen(VISIBLE_GPUS "=")) == 0)
            return true;
    return launch_variables_read().device != NULL;
}

/* Some clusters let a job open the GPUs of other jobs. Slurm names a job's own in the variable. */
static bool slurm_gave_none(const struct job_site *site)
{
    return (site->via == VIA_SLURM || site->via == VIA_JOIN) && site->gpus == GPUS_AUTO &&
           getenv("SLURM_JOB_ID") && !getenv(VISIBLE_GPUS);
}

/* PyTorch brings its own CUDA, so a script can use GPUs that our plugin cannot list. */
static unsigned count_device_files(const char *visible)
{
    unsigned number, files = 0, named = visible && *visible && *visible != '-';
    DIR *d = opendir("/dev");
    for (struct dirent *e; d && (e = readdir(d));)
        files += sscanf(e->d_name, "nvidia%u", &number) == 1;
    if (d)
        closedir(d);
    for (const char *p = visible; named && *p; p++)
        named += *p == ',';
    return MIN(files && visible ? named : files, (unsigned)GPUS_MAX);
}

static int check_libraries(const struct job_spec *spec, struct err *err)
{
    unsigned version;
    TRY(gpu_library_version(GPU_CUBLAS, &version, err));
    return spec->model.family == FAMILY_CNN ? gpu_library_version(GPU_CUDNN, &version, err) : 0;
}

/* `why` receives the reason if the ranks can use no GPU. */
static void list_usable(const struct job_spec *spec, struct node_gpus *g, struct err *why)
{
    int rc = device_list_gpus(&g->list, why);
    if (rc < 0 && !g->list.count)
        g->list.count = count_device_files(g->visible);
    if (g->script || !g->list.count || (rc == 0 && check_libraries(spec, why) == 0))
        return;
    g->list.count = 0;
    g->unusable = *why;
}

static int too_few(const struct job_site *site, const struct node_gpus *g, const struct err *why,
                   struct err *err)
{
    char host[80] = "";
    gethostname(host, sizeof host - 1);
    if (!g->list.count)
        return err_set(err, ERR_NOT_FOUND,
                       "site '%s' has `gpus: %u`, but host %s has no usable GPU: %.400s. To train "
                       "on CPUs, set `gpus: 0`",
                       site->name, site->gpus, host, why->text);
    return err_set(err, ERR_NOT_FOUND,
                   "site '%s' has `gpus: %u`, but host %s has only %u%s%.200s; lower `gpus`, or "
                   "set `gpus: auto`",
                   site->name, site->gpus, host, g->list.count,
                   g->visible ? " with " VISIBLE_GPUS "=" : "", g->visible ? g->visible : "");
}

int node_gpus_find(const struct job_spec *spec, unsigned site, struct node_gpus *out,
                   struct err *err)
{
    const struct job_site *s = &spec->sites[site];
    struct job_worker script;
    struct err why = ERR_INIT;
    *out = (struct node_gpus){.script = job_worker_of(spec, &script),
                              .mode = spec->mode,
                              .by_user = user_assigns(spec),
                              .hidden = s->gpus == 0 || slurm_gave_none(s),
                              .visible = getenv(VISIBLE_GPUS),
                              .threads = s->threads};
    if (out->by_user || out->hidden)
        return 0;
    list_usable(spec, out, &why);
    return out->list.count < job_required_gpus(s) ? too_few(s, out, &why, err) : 0;
}

const char *gpu_failure_advice(const struct job_spec *spec, unsigned site, bool here)
{
    struct node_gpus g;
    struct job_worker script;
    struct err ignored = ERR_INIT;
    if (!job_required_gpus(&spec->sites[site]) &&
        !(here && node_gpus_find(spec, site, &g, &ignored) == 0 && g.list.count))
        return NULL;
    if (!job_worker_of(spec, &script))
        return "if GPU code failed, run `viaduct doctor`, export VIADUCT_NCCL=off in your shell to "
               "sum in host memory, or give each site `gpus: 0` to train on CPUs";
    if (spec->mode != MODE_LANES)
        return "if GPU code failed, try the script under torchrun, or give each site `gpus: 0` to "
               "train on CPUs";
    return "if GPU code failed, export VIADUCT_NCCL=off in your shell to sum the gradients in host "
           "memory, or give each site `gpus: 0` to train on CPUs";
}

int node_gpus_open(const struct job_spec *spec, unsigned site, unsigned ranks,
                   struct node_gpus *out, struct err *err)
{
    const char *bind = getenv("VIADUCT_BIND");
    if (bind && *bind && strcmp(bind, "none") != 0)
        return err_set(err, ERR_USAGE, "VIADUCT_BIND is '%.40s'; set it to `none`, or unset it",
                       bind);
    TRY(node_gpus_find(spec, site, out, err));
    if (!out->list.count)
        return 0;
    out->share = gpu_share_of(spec, site, ranks, out->list.count);
    machine_neighbours(&out->list, out->near);
    /* mpirun binds its ranks without regard to GPUs, so all cores of mpirun count. */
    if (!(bind && *bind) && !(mpi_environment_read().ranks && mpi_cores_of_launcher(&out->allowed)))
        sched_getaffinity(0, sizeof out->allowed, &out->allowed);
    return 0;
}

int mpi_take_place(const struct job_spec *spec, unsigned site, struct err *err)
{
    struct mpi_environment mpi = mpi_environment_read();
    struct node_gpus gpus;
    struct rank_place p;
    char text[320];
    TRY(node_gpus_open(spec, site, MAX(mpi.local_ranks, 1u), &gpus, err));
    rank_place_of(&gpus, mpi.local_rank, &p);
    if (p.gpu >= 0) {
        rank_place_text(&gpus, &p, text, sizeof text);
        fprintf(stderr, "rank %u uses %s\n", mpi.rank, text);
    }
    if (CPU_COUNT(&p.cores)) /* a failure only costs speed */
        (void)!sched_setaffinity(0, sizeof p.cores, &p.cores);
    if (*p.visible && setenv(VISIBLE_GPUS, strchr(p.visible, '=') + 1, 1) < 0)
        return err_errno(err, errno, "cannot set " VISIBLE_GPUS);
    struct launch_variables tell = {.device = *p.device ? p.device : NULL, .nic = p.nic};
    return launch_variables_keep(&tell, err);
}
