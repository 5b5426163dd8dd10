/* Decides the GPU, the cores and the NIC of each rank of a node. No I/O. */
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/jobs.h"
#include "jobs/launch/launch.h"

struct gpu_share gpu_share_of(const struct job_spec *spec, unsigned site, unsigned ranks,
                              unsigned node_gpus)
{
    const struct job_site *own = &spec->sites[site];
    bool automatic = own->gpus == GPUS_AUTO;
    struct gpu_share s = {.node_gpus = node_gpus, .ranks = ranks};
    /* An MPI job that spans hosts has these hosts to itself. */
    bool shares_host = job_site_is_local(own) && ranks == own->ranks;
    for (unsigned i = 0; shares_host && i < spec->site_count; i++) {
        const struct job_site *other = &spec->sites[i];
        if (i == site || !job_site_is_local(other))
            continue;
        if (automatic || i < site)
            s.first += job_required_gpus(other);
        if (automatic && other->gpus == GPUS_AUTO) {
            s.ranks += other->ranks;
            s.ranks_before += i < site ? other->ranks : 0;
        }
    }
    s.count = !automatic ? own->gpus : s.first < node_gpus ? node_gpus - s.first : node_gpus;
    return s;
}

/* Neighbouring ranks get different GPUs, because they may hold one model together. `next` counts
 * on from the rank's own GPU. */
static unsigned gpu_at(struct gpu_share s, unsigned position, unsigned next)
{
    unsigned own = s.count >= s.ranks ? s.count * position / s.ranks : position;
    return (s.first + (own + next) % s.count) % s.node_gpus;
}

unsigned gpu_of_rank(struct gpu_share s, unsigned local_rank)
{
    return gpu_at(s, s.ranks_before + local_rank, 0);
}

/* Slurm or a container may allow few cores near the GPU. Far cores are better than too few. */
static void choose_cores(const struct node_gpus *g, struct rank_place *p)
{
    unsigned threads = 0;
    cpu_set_t common;
    CPU_AND(&p->cores, &g->near[p->gpu].cores, &g->allowed);
    for (unsigned r = 0; r < g->share.ranks; r++) {
        CPU_AND(&common, &p->cores, &g->near[gpu_at(g->share, r, 0)].cores);
        threads += CPU_COUNT(&common) ? g->threads : 0;
    }
    if ((unsigned)CPU_COUNT(&p->cores) < MAX(threads, 1u))
        p->cores = g->allowed;
}

/* The entries of `visible` are numbers or UUIDs, and CUDA counts them from 0. */
static void append_gpu(const char *visible, unsigned gpu, char *out, size_t size)
{
    size_t n = strlen(out);
    const char *comma = out[n - 1] == '=' ? "" : ",";
    for (unsigned i = 0; visible && i < gpu && strchr(visible, ','); i++)
        visible = strchr(visible, ',') + 1;
    if (visible)
        snprintf(out + n, size - n, "%s%.*s", comma, (int)strcspn(visible, ","), visible);
    else
        snprintf(out + n, size - n, "%s%u", comma, gpu);
}

/* All ranks see one list: their own GPUs in their order, then the rest of the share. Returns where
 * the rank's own GPU stands. */
static unsigned list_for_torchrun(const struct node_gpus *g, struct rank_place *p)
{
    bool listed[GPUS_MAX] = {false};
    unsigned count = 0, own = 0, ranks = g->share.ranks - g->share.ranks_before;
    for (unsigned i = 0; i < ranks + g->share.count; i++) {
        unsigned gpu = i < ranks ? gpu_of_rank(g->share, i) : gpu_at(g->share, 0, i - ranks);
        if (listed[gpu])
            continue;
        listed[gpu] = true;
        own = (int)gpu == p->gpu ? count : own;
        count++;
        append_gpu(g->visible, gpu, p->visible, sizeof p->visible);
    }
    return own;
}

void rank_place_of(const struct node_gpus *g, unsigned local_rank, struct rank_place *out)
{
    *out = (struct rank_place){.gpu = -1};
    if (g->by_user)
        return;
    snprintf(out->device, sizeof out->device, "cpu");
    if (g->script && (g->hidden || g->list.count))
        snprintf(out->visible, sizeof out->visible, VISIBLE_GPUS "=");
    if (!g->list.count)
        return;
    out->gpu = (int)gpu_of_rank(g->share, local_rank);
    snprintf(out->device, sizeof out->device, "cuda:%d",
             g->mode != MODE_LANES ? (int)list_for_torchrun(g, out)
             : g->script           ? 0
                                   : out->gpu);
    for (unsigned i = 0; g->script && g->mode == MODE_LANES && i < g->share.count; i++)
        append_gpu(g->visible, gpu_at(g->share, g->share.ranks_before + local_rank, i),
                   out->visible, sizeof out->visible);
    out->nic = g->near[out->gpu].nic[0] ? g->near[out->gpu].nic : NULL;
    choose_cores(g, out);
}

void rank_place_text(const struct node_gpus *g, const struct rank_place *p, char *out, size_t size)
{
    char cores[120];
    const char *name = g->list.gpu[p->gpu].name;
    cores_text(&p->cores, cores, sizeof cores);
    snprintf(out, size, "GPU %d (%s), %s%s%s%s", p->gpu, *name ? name : "unknown model",
             *cores ? "cores " : "not bound to cores", cores, p->nic ? ", NIC " : "",
             p->nic ? p->nic : "");
}
