/* Steps, memory and times of a script with its own loop, from what its ranks have measured. */
#include <stdlib.h>

#include "lib/base/base.h"
#include "lib/base/training/topk.h"
#include "coordinator/plan/plan_private.h"

/* An epoch of a loop that has none: longer than any round. */
#define ENDLESS_STEPS 1000000U

static_assert(PLAN_RANKS_MAX == RANKS_MAX, "each rank of a site can be measured");

void plan_own_settings(struct run_plan *p, const struct job_spec *spec)
{
    p->mode = spec->mode;
    p->own.overlap = spec->between.overlap;
    p->own.wait_s = spec->between.wait_s;
    p->own.quorum = spec->between.quorum;
    p->own.auto_outer = spec->between.auto_outer;
    p->own.density = spec->between.density;
}

void plan_own_endless(struct run_plan *p)
{
    p->ledger.batch = 1;
    p->ledger.samples = ENDLESS_STEPS;
    p->own.exchanges = 1;
}

static uint32_t data_ranks(const struct run_plan *p, const struct plan_loop *loop)
{
    uint32_t all = 0;
    for (uint32_t i = 0; i < p->site_count; i++) {
        const struct plan_loop_site *s = &loop->site[i];
        if (!p->site[i].later)
            all += s->ranks == p->site[i].ranks ? s->data_ranks : p->site[i].ranks;
    }
    return all;
}

void plan_own_steps(struct run_plan *p, const struct plan_script *script)
{
    const struct plan_loop *loop = script->loop;
    p->batch = loop->reader_samples * data_ranks(p, loop);
    p->samples_per_pass = script->samples;
    p->parameters = loop->parameters;
    p->own.measured_steps = loop->measured_steps;
    p->own.exchanges = MAX(loop->exchanges, 1);
    p->steps = loop->steps;
    p->ledger.batch = MAX(p->batch, 1);
    p->ledger.samples = p->ledger.batch * (p->steps ? p->steps : ENDLESS_STEPS);
    if (loop->epochs && script->samples && p->batch) {
        p->ledger.samples = script->samples;
        p->steps = loop->epochs * ledger_epoch_steps(p->ledger);
    }
    p->rounds = pace_rounds(p->pace, p->ledger, p->steps);
}

/* ---- bytes ---- */
double plan_top_k_share(double density)
{
    return (double)topk_shape_of(TOPK_GROUP_ELEMS, density).words / TOPK_GROUP_ELEMS;
}

/* Scales the traffic for top-k. Servers cannot add its codes up, so a rank fetches each site's. */
void plan_own_top_k(struct run_plan *p, double density)
{
    p->own.dense_sent_bytes = p->wan.contributed + p->wan.replicated;
    p->own.dense_pulled_bytes = p->wan.pulled;
    p->own.codes = p->site_count - (p->site[0].ranks == 0);
    p->own.top_k = density > 0 && p->own.codes > 1;
    uint64_t *sent[] = {&p->wan.contributed, &p->wan.replicated, &p->inside.contributed},
             *pulled[] = {&p->wan.pulled, &p->inside.pulled};
    for (unsigned i = 0; p->own.top_k && i < ARRAY_LEN(sent); i++)
        *sent[i] = (uint64_t)((double)*sent[i] * plan_top_k_share(density));
    for (unsigned i = 0; p->own.top_k && i < ARRAY_LEN(pulled); i++)
        *pulled[i] = (uint64_t)((double)*pulled[i] * plan_top_k_share(density) * p->own.codes);
}

/* Scales the traffic: the shards count each tensor once, but a step may average it repeatedly. */
static void count_repeats(struct run_plan *p, const struct plan_loop *loop, double density)
{
    uint64_t *counts[] = {&p->wan.contributed, &p->wan.replicated, &p->wan.pulled,
                          &p->inside.contributed, &p->inside.pulled};
    for (uint32_t s = 0; s < p->shard_count; s++)
        p->own.trained_parameters += p->shard[s].moving_bytes / sizeof(float);
    if (!p->own.trained_parameters)
        return;
    double times = (double)loop->exchanged_elements / (double)p->own.trained_parameters;
    for (unsigned i = 0; i < ARRAY_LEN(counts); i++)
        *counts[i] = (uint64_t)((double)*counts[i] * times);
    plan_own_top_k(p, density);
    /* The first site sends its buffers to each other one. */
    for (uint32_t i = 1; i < p->site_count; i++) {
        p->wan.contributed += p->site[i].later ? 0 : loop->buffer_bytes;
        p->own.dense_sent_bytes += p->site[i].later ? 0 : loop->buffer_bytes;
    }
}

/* ---- memory ---- */
static uint64_t rank_bytes(const struct plan_loop_memory *m)
{
    return MAX(m->start_bytes, m->plain_bytes + m->seal_bytes + m->box_bytes + m->journal_bytes +
                                   PLAN_LIBRARY_BYTES);
}

static void count_ranks(struct plan_site *s, const struct plan_loop_site *measured)
{
    s->measured_ranks = measured->ranks;
    for (uint32_t n = 0; n < s->nodes; n++) {
        uint64_t shared = 0;
        for (unsigned r = s->first_rank[n]; r < s->first_rank[n + 1]; r++) {
            const struct plan_loop_memory *m = &measured->rank[r < measured->ranks ? r : 0];
            shared += m->seal_bytes + m->journal_bytes;
            s->node_memory_bytes[n] += rank_bytes(m);
            if (rank_bytes(m) > s->memory_per_rank_bytes) {
                s->memory_per_rank_bytes = rank_bytes(m);
                s->largest = *m;
            }
        }
        s->shared_memory_bytes = MAX(s->shared_memory_bytes, shared);
    }
}

/* Sets the memory of each shard. A server has the sum of the round before, the contribution of each
 * site, and one in the queue of a connection. With top-k, only the last round is that large, so no
 * such sum is before it. */
void plan_own_servers(struct run_plan *p)
{
    unsigned sites = 0;
    for (uint32_t i = 0; i < p->site_count; i++)
        sites += p->site[i].names;
    for (uint32_t k = 0; k < p->shard_count; k++) {
        struct plan_shard *shard = &p->shard[k];
        shard->bytes = shard->moving_bytes;
        shard->memory_bytes = p->own.top_k ? MAX(sites * shard->sum_bytes, shard->moving_bytes)
                                           : shard->moving_bytes + (sites + 1) * shard->sum_bytes;
    }
}

static void count_memory(struct run_plan *p, const struct plan_loop *loop)
{
    for (uint32_t i = 0; i < p->site_count; i++) {
        count_ranks(&p->site[i], &loop->site[i]);
        p->probe.gpu_bytes = MAX(p->probe.gpu_bytes, p->site[i].largest.gpu_bytes);
    }
    plan_own_servers(p);
    for (const struct plan_shard *shard = p->shard; shard < p->shard + p->shard_count; shard++)
        for (const uint8_t *slot = shard->slot; slot < shard->slot + shard->copy_count; slot++)
            p->site[p->slot_site[*slot]].node_memory_bytes[p->slot_node[*slot]] +=
                shard->memory_bytes;
    for (uint32_t i = 0; i < p->site_count; i++)
        for (uint32_t n = 0; n < p->site[i].nodes && !p->site[i].later; n++)
            p->memory_bytes += p->site[i].node_memory_bytes[n];
}

/* ---- time ---- */
/* The slowest site decides, unless the sites of this machine wait for its cores. */
struct pace_of_sites {
    double slowest_ms, here_cpu_ms;
};

static void add_site(struct pace_of_sites *all, struct plan_loop_time t, bool here)
{
    all->slowest_ms = MAX(all->slowest_ms, t.ms);
    all->here_cpu_ms += here ? t.cpu_ms : 0;
}

static double ms_of(const struct run_plan *p, struct pace_of_sites all)
{
    return MAX(all.slowest_ms, all.here_cpu_ms / p->machine.cores);
}

static void predict(struct run_plan *p, const struct job_spec *spec, const struct plan_loop *loop)
{
    struct pace_of_sites step = {0}, seal = {0}, exchange = {0};
    double sums_share = 0; /* at the slowest site */
    double inside = (double)(p->inside.contributed + p->inside.pulled),
           between = (double)plan_wan_bytes(p);
    for (uint32_t i = 0; i < p->site_count; i++) {
        bool here = job_site_is_local(&spec->sites[i]);
        if (p->site[i].later)
            continue;
        if (loop->site[i].step.ms > step.slowest_ms)
            sums_share = loop->site[i].sums_share;
        add_site(&step, loop->site[i].step, here);
        add_site(&seal, loop->site[i].seal, here);
        add_site(&exchange, loop->site[i].exchange, here);
    }
    double transfer_s =
        (inside + between) / p->probe.link_bytes_per_second + between / TLS_BYTES_PER_SECOND;
    p->probe.lane_ms = step.slowest_ms; /* no seal is made while a change crosses */
    p->compute_ms = ms_of(p, step);
    p->own.sums_ms = sums_share * p->compute_ms;
    p->own.seal_ms = ms_of(p, seal);
    p->link_ms = (ms_of(p, exchange) + 1e3 * transfer_s / p->machine.cores) / plan_round_steps(p);
    p->hops_ms = p->own.exchanges * PLAN_HOPS * PLAN_HOP_MS / plan_round_steps(p);
    p->step_ms = p->compute_ms + p->own.seal_ms + p->link_ms + p->hops_ms;
}

void plan_own_costs(struct run_plan *p, const struct job_spec *spec, const struct plan_loop *loop)
{
    count_repeats(p, loop, spec->between.density);
    count_memory(p, loop);
    predict(p, spec, loop);
}
