/* The GPUs of a plan: how many each site has, and whether their memory is enough. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/launch/launch.h"
#include "coordinator/plan/plan_private.h"

/* An allowance per process for the CUDA context and for NVIDIA's libraries. Not measured. */
#define CONTEXT_BYTES 800000000ull

/* The least that a rank needs. The built-in worker holds the weights, and activations and a
 * gradient per lane that it computes at once. libviaduct holds the weights again, the buffers of
 * the lane tree, and what other ranks send. With local steps, each of these lanes has weights of
 * its own, and all but the gradients include the moments. */
static uint64_t rank_bytes(const struct run_plan *p, const struct plan_site *s, unsigned rank)
{
    if (p->mode != MODE_LANES)
        return CONTEXT_BYTES +
               (s->largest.gpu_bytes ? s->largest.gpu_bytes : s->largest.plain_bytes);
    bool local = pace_is_local(p->pace);
    uint64_t arena_bytes = (local ? 1 + p->moments : 1) * p->model_bytes,
             lane_bytes = p->probe.engine_bytes + p->model_bytes + (local ? arena_bytes : 0);
    unsigned at_once = local ? s->threads : 1,
             buffers = s->later ? 1 : lane_buffers(p->lanes, s->rank_lanes[rank], at_once);
    return CONTEXT_BYTES + at_once * lane_bytes + (2 + buffers + (s->ranks > 1)) * arena_bytes;
}

/* Adds the ranks of a node to the bytes of its GPUs. */
static void add_node(const struct run_plan *p, const struct job_spec *spec, unsigned site,
                     unsigned node, unsigned gpus, uint64_t load[GPUS_MAX])
{
    const struct plan_site *s = &p->site[site];
    unsigned first = s->first_rank[node], ranks = s->first_rank[node + 1] - first;
    struct gpu_share share = gpu_share_of(spec, site, ranks, gpus);
    for (unsigned r = 0; r < ranks; r++)
        load[gpu_of_rank(share, r)] += rank_bytes(p, s, first + r);
}

/* The fullest GPU that the site uses. Other local sites may use it too. */
static uint64_t fullest_gpu(const struct run_plan *p, const struct job_spec *spec, unsigned site,
                            unsigned gpus)
{
    uint64_t most = 0;
    for (unsigned node = 0; node < p->site[site].nodes; node++) {
        uint64_t own[GPUS_MAX] = {0}, others[GPUS_MAX] = {0};
        add_node(p, spec, site, node, gpus, own);
        for (unsigned i = 0; job_site_is_local(&spec->sites[site]) && i < p->site_count; i++)
            if (i != site && job_site_is_local(&spec->sites[i]) && p->site[i].gpus.count)
                add_node(p, spec, i, 0, gpus, others);
        for (unsigned g = 0; g < gpus; g++)
            most = MAX(most, own[g] ? own[g] + others[g] : 0);
    }
    return most;
}

/* Returns the number of GPUs that the site finds on this machine. */
static unsigned look_here(const struct job_spec *spec, unsigned site, struct plan_gpus *out)
{
    struct err err = ERR_INIT;
    struct node_gpus here;
    out->missing = node_gpus_find(spec, site, &here, &err) < 0;
    if (out->missing || !here.list.count)
        return 0;
    struct gpu_share share = gpu_share_of(spec, site, spec->sites[site].ranks, here.list.count);
    out->count = share.count;
    for (unsigned r = 0; r < spec->sites[site].ranks; r++) {
        const struct gpu_info *gpu = &here.list.gpu[gpu_of_rank(share, r)];
        if (r == 0 || gpu->memory_bytes < out->smallest.memory_bytes)
            out->smallest = *gpu;
    }
    return here.list.count;
}

/* Weights, slots and one contribution. Ranks that sum in host memory keep their shards there. */
static uint64_t optimizer_bytes(const struct run_plan *p, const struct plan_site *s)
{
    uint64_t most = 0;
    if (!p->embedded || pace_is_local(p->pace) || s->ranks > s->gpus.count * s->nodes)
        return 0;
    for (uint32_t i = 0; i < p->shard_count; i++)
        most = MAX(most, p->shard[i].moving_bytes);
    return most * (2 + p->optimizer_slots);
}

/* NCCL allocates buffers for each peer, with all channels over NVLink and two between nodes. An own
 * loop uses PyTorch's communicator, which does not limit the channels. The sums of the built-in
 * models are part of rank_bytes. */
static uint64_t sums_bytes(const struct run_plan *p, const struct plan_site *s)
{
    if (s->ranks > s->gpus.count * s->nodes)
        return 0;
    unsigned near = (unsigned)MAX(s->first_rank[1] - s->first_rank[0], 1), far = s->ranks - near;
    uint64_t channels = (near - 1) * COMM_CHANNELS * (p->mode != MODE_LANES ? 2 : 1) + far * 2;
    return channels * COMM_CHANNEL_BYTES;
}

void plan_gpus(struct run_plan *p, const struct job_spec *spec)
{
    unsigned here = 0, required_here = 0;
    for (unsigned i = 0; i < p->site_count; i++) {
        p->site[i].gpus.count = job_required_gpus(&spec->sites[i]);
        if (!job_site_is_local(&spec->sites[i]))
            continue;
        required_here += p->site[i].gpus.count;
        unsigned found = look_here(spec, i, &p->site[i].gpus);
        here = MAX(here, found);
    }
    here = here ? here : MIN(required_here, (unsigned)GPUS_MAX);
    for (unsigned i = 0; i < p->site_count && p->measured; i++) {
        struct plan_gpus *g = &p->site[i].gpus;
        g->optimizer_bytes = optimizer_bytes(p, &p->site[i]);
        g->sums_bytes = sums_bytes(p, &p->site[i]);
        if (g->count)
            g->needed_bytes =
                fullest_gpu(p, spec, i, job_site_is_local(&spec->sites[i]) ? here : g->count);
    }
}

int run_plan_gpu_memory(struct run_plan *p, uint64_t bytes, struct err *err)
{
    unsigned gpus = 0;
    for (unsigned i = 0; i < p->site_count; i++) {
        gpus += p->site[i].gpus.count;
        p->site[i].gpus.smallest = (struct gpu_info){.memory_bytes = bytes};
    }
    if (!gpus)
        return err_set(err, ERR_USAGE,
                       "--gpu-memory: no site has GPUs; add `gpus: N` to a site of the spec");
    if (!p->measured) { /* the first reason says why */
        const char *why = p->reason[0];
        return err_set(err, ERR_FAILED, "--gpu-memory: nothing was checked: %s",
                       strncmp(why, "limit: ", 7) == 0 ? why + 7 : why);
    }
    plan_explain_gpus(p);
    return 0;
}
