/* The plan as people see it: the placement that the coordinator carries out, what it costs in
 * memory and bytes, and how long a step should take. */
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/training/prune.h"
#include "worker/data/data.h"
#include "worker/engine/engine.h"
#include "lib/optim/optim.h"
#include "coordinator/plan/plan_private.h"

/* ---- what the coordinator would do ---- */
static void place(const struct job_spec *spec, bool all_there, struct placement *placement,
                  struct view *view)
{
    struct lane_cut cut = {0};
    struct lane_range lanes[SITES_LIMIT];
    uint64_t works = 0;
    placement_of(spec, placement);
    placement->visiting = all_there ? 0 : placement->visiting;
    placement_view(placement, view);
    for (unsigned i = 0; i < view->site_count; i++)
        works |= (uint64_t)(view->gang[i].wanted || (placement->hub && i > 0)) << i;
    placement_lanes(placement, view, works, &cut, lanes);
    for (unsigned i = 0; i < view->site_count; i++)
        view->gang[i].lanes = lanes[i];
}

static void take_sites(struct run_plan *p, const struct job_spec *spec, const struct view *v)
{
    p->site_count = spec->site_count;
    for (uint32_t i = 0; i < spec->site_count; i++) {
        const struct job_site *from = &spec->sites[i];
        struct plan_site *s = &p->site[i];
        struct lane_range node[LANE_NODES_MAX];
        snprintf(s->name, sizeof s->name, "%s", from->name);
        s->via = job_via_word(job_written_via(from));
        s->later = from->via == VIA_JOIN && !job_has_hub(spec) && !p->shapes.parameters;
        s->server_nodes = MAX(from->ps_nodes, 1U);
        s->ranks = from->ranks;
        s->threads = from->threads;
        s->nodes = from->nodes;
        placement_nodes(spec->lanes, &v->gang[i], p->model_ranks, s->nodes, s->first_rank);
        for (uint32_t n = 0; n < s->nodes; n++)
            s->node_sums[n] =
                placement_sums(spec->lanes, &v->gang[i], p->model_ranks, s->first_rank[n],
                               (unsigned)(s->first_rank[n + 1] - s->first_rank[n]));
        s->lanes = v->gang[i].lanes;
        s->names = lane_nodes(spec->lanes, s->lanes, node);
        for (uint32_t r = 0; r < s->ranks; r++) {
            struct lane_range part = lanes_of_part(s->lanes.hi - s->lanes.lo, r / p->model_ranks,
                                                   s->ranks / p->model_ranks);
            s->rank_lanes[r] = (struct lane_range){(uint16_t)(s->lanes.lo + part.lo),
                                                   (uint16_t)(s->lanes.lo + part.hi)};
        }
        p->threads += s->later ? 0 : s->ranks * s->threads;
    }
}

/* ---- bytes ---- */
static void count_bytes(struct run_plan *p)
{
    for (uint32_t s = 0; s < p->shard_count && !p->embedded; s++) {
        const struct plan_shard *shard = &p->shard[s];
        unsigned home = p->slot_site[shard->slot[0]];
        bool has_copy[SITES_LIMIT] = {false};
        for (unsigned k = 0; k < shard->copy_count; k++)
            has_copy[p->slot_site[shard->slot[k]]] = true;
        /* A copy gets the sums of its own site from the ranks there, and the others' from the
         * primary. */
        for (unsigned k = 1; k < shard->copy_count; k++) {
            unsigned at = p->slot_site[shard->slot[k]];
            p->inside.contributed += p->site[at].names * shard->sum_bytes;
            *(at == home ? &p->inside.contributed : &p->wan.replicated) +=
                (plan_names_of_round(p) - p->site[at].names) * shard->sum_bytes;
        }
        for (uint32_t i = 0; i < p->site_count; i++) {
            uint64_t contributed = p->site[i].names * shard->sum_bytes,
                     pulled = p->site[i].ranks && !p->site[i].later ? shard->moving_bytes : 0;
            *(i == home ? &p->inside.contributed : &p->wan.contributed) += contributed;
            *(has_copy[i] ? &p->inside.pulled : &p->wan.pulled) += pulled;
        }
    }
}

uint64_t plan_wan_bytes(const struct run_plan *p)
{
    return p->wan.contributed + p->wan.replicated + p->wan.pulled;
}

unsigned plan_node_of(const struct plan_site *s, unsigned rank)
{
    unsigned n = 0;
    while (n + 1 < s->nodes && rank >= s->first_rank[n + 1])
        n++;
    return n;
}

/* Gradient buffers of a node's ranks, which add up whole lanes as they go. Ranks that hold one
 * model together have the same lanes, and on each node one buffer for each. */
static unsigned gradients_of(const struct run_plan *p, const struct plan_site *s, unsigned node)
{
    unsigned n = 0, first = s->first_rank[node];
    for (unsigned r = first; r < s->first_rank[node + 1]; r++)
        if (p->model_ranks == 1)
            n += lane_buffers(p->lanes, s->rank_lanes[r], p->script ? 1 : s->threads);
        else if (r == first || r % p->model_ranks == 0)
            n += (unsigned)(s->rank_lanes[r].hi - s->rank_lanes[r].lo);
    return n;
}

/* Each lane of a node has two snapshots, which ranks that hold one model together share. */
static uint64_t snapshot_memory(const struct run_plan *p, const struct plan_site *s, unsigned node,
                                uint64_t flat)
{
    uint64_t lanes = 0;
    for (unsigned r = s->first_rank[node]; p->snapshots && r < s->first_rank[node + 1]; r++)
        lanes += (uint64_t)(s->rank_lanes[r].hi - s->rank_lanes[r].lo);
    return 2 * flat * lanes / p->model_ranks;
}

/* Weights and gradients lie on each node once, sums at the ranks that own the blocks: those that
 * they make, and those that other nodes send. */
static uint64_t node_memory(const struct run_plan *p, const struct plan_site *s, unsigned node,
                            uint64_t flat, uint64_t rank_bytes)
{
    uint64_t ranks = (uint64_t)(s->first_rank[node + 1] - s->first_rank[node]), sums = s->names;
    for (uint32_t n = 0; n < s->nodes; n++)
        sums += n == node ? 0 : s->node_sums[n];
    return ranks * rank_bytes + flat * (1u + gradients_of(p, s, node)) +
           flat * sums * ranks / s->ranks + snapshot_memory(p, s, node, flat);
}

static void count_memory(struct run_plan *p, const struct layout *l)
{
    uint64_t flat = l->elems * sizeof(float);
    for (uint32_t i = 0; i < p->site_count; i++) {
        struct plan_site *s = &p->site[i];
        if (s->ranks == 0)
            continue;
        uint64_t engine = p->probe.engine_bytes, all = 0;
        if (s->threads > 1)
            engine += (s->threads - 1) * p->probe.engine_bytes_per_slot;
        for (uint32_t n = 0; n < s->nodes; n++) {
            s->node_memory_bytes[n] = node_memory(p, s, n, flat, engine + p->data_bytes);
            all += s->node_memory_bytes[n];
        }
        s->memory_per_rank_bytes = all / s->ranks;
        p->memory_bytes += s->later ? 0 : s->memory_per_rank_bytes * s->ranks;
    }
    for (uint32_t k = 0; k < p->shard_count; k++) {
        const struct plan_shard *shard = &p->shard[k];
        p->memory_bytes += shard->memory_bytes * shard->copy_count;
        for (unsigned c = 0; c < shard->copy_count; c++) {
            struct plan_site *s = &p->site[p->slot_site[shard->slot[c]]];
            uint64_t *first = &s->node_memory_bytes[0];
            *(p->embedded ? &s->node_memory_bytes[plan_node_of(s, shard->slot[c])] : first) +=
                shard->memory_bytes + shard->state_bytes;
            /* blocks that change before they are written: all of them, on a slow disk */
            p->checkpoint_memory_bytes += shard->state_bytes;
        }
    }
    p->memory_bytes += p->checkpoint_memory_bytes;
}

/* ---- time ---- */
/* A script computes its lanes one after the other, whatever `threads` says. */
unsigned plan_waves(const struct run_plan *p, const struct plan_site *s)
{
    unsigned most = 0, threads = p->script ? 1 : s->threads;
    for (uint32_t r = 0; r < s->ranks; r++) {
        unsigned lanes = s->rank_lanes[r].hi - s->rank_lanes[r].lo;
        most = MAX(most, (lanes + threads - 1) / threads);
    }
    return most;
}

static void predict(struct run_plan *p)
{
    double path = 0, inside = (double)(p->inside.contributed + p->inside.pulled),
           between = (double)plan_wan_bytes(p);
    unsigned cores = MIN(p->machine.cores, MAX(p->threads, 1)), copies = 0;
    for (uint32_t i = 0; i < p->site_count; i++)
        path = MAX(path, plan_waves(p, &p->site[i]) * p->probe.lane_ms);
    for (uint32_t s = 0; s < p->shard_count; s++)
        copies = MAX(copies, p->shard[s].copy_count);
    p->compute_ms = MAX(path, p->lanes * p->probe.lane_ms / cores);
    p->link_ms =
        1e3 *
        ((inside + between) / p->probe.link_bytes_per_second + between / TLS_BYTES_PER_SECOND) /
        p->machine.cores;
    p->apply_ms = copies * p->probe.apply_ms / p->machine.cores;
    p->hops_ms = PLAN_HOPS * PLAN_HOP_MS;
    p->link_ms /= plan_round_steps(p);
    p->apply_ms /= plan_round_steps(p);
    p->hops_ms /= plan_round_steps(p);
    p->step_ms = p->compute_ms + p->link_ms + p->apply_ms + p->hops_ms;
}

/* ---- making it ---- */
static int build_graph(const struct job_model *m, struct graph **g, struct layout *l,
                       struct err *err)
{
    struct model_config c = {.family = m->family == FAMILY_CNN ? MODEL_CNN : MODEL_MLP,
                             .loss = MODEL_CROSS_ENTROPY,
                             .classes = m->classes,
                             .channels = m->input[0],
                             .height = m->input[1],
                             .width = m->input[2],
                             .conv_count = m->channel_count,
                             .hidden_count = m->hidden_count,
                             /* normalization costs the same whatever it is */
                             .batch_norm = m->batch_norm,
                             .deviation = {1, 1, 1, 1}};
    memcpy(c.conv, m->channels, sizeof c.conv);
    memcpy(c.hidden, m->hidden, sizeof c.hidden);
    TRY(graph_build(&c, g, err));
    return graph_layout(*g, l, err);
}

#define SEGMENT_HEAD_BYTES (1u << 20) /* more than the heads of its segments take */

/* The most gradient buffers that a rank with `width` lanes needs, wherever they are. */
static unsigned most_buffers(unsigned lanes, unsigned width, unsigned threads)
{
    unsigned most = 0;
    for (unsigned lo = 0; lo + width <= lanes; lo++)
        most =
            MAX(most, lane_buffers(lanes, (struct lane_range){(uint16_t)lo, (uint16_t)(lo + width)},
                                   threads));
    return most;
}

/* A gang on one host has the weights and its ranks' gradients in memory; a rank that holds a shard
 * keeps two copies of its state there. */
int placement_shared_memory(const struct job_spec *spec, unsigned site, unsigned host,
                            uint64_t *bytes, struct err *err)
{
    struct placement *placement = calloc(1, sizeof *placement);
    struct graph *g = NULL;
    struct layout l = {0};
    uint16_t first[HOSTS_LIMIT + 1];
    int rc = placement ? build_graph(&spec->model, &g, &l, err)
                       : err_set(err, ERR_NO_MEMORY, "no memory to plan");
    if (rc == 0) {
        const struct job_site *s = &spec->sites[site];
        uint64_t flat = l.elems * sizeof(float), all = 0,
                 state = 2 * flat * (1 + optim_slots(&spec->optimizer.config));
        placement_of(spec, placement);
        placement_nodes(placement->plan.lanes, &placement->gang[site], placement->model_ranks,
                        s->nodes, first);
        for (uint32_t i = 0; i < spec->site_count; i++)
            all += spec->sites[i].via == VIA_JOIN && i != site
                       ? 0
                       : (uint64_t)spec->sites[i].ranks * spec->sites[i].threads;
        uint64_t ranks = (uint64_t)(first[host + 1] - first[host]),
                 lanes = (spec->lanes * s->threads + all - 1) / all, /* of a rank */
            gradients = ranks * most_buffers(spec->lanes, (unsigned)lanes, s->threads);
        *bytes = ranks ? flat * (1 + gradients) + SEGMENT_HEAD_BYTES +
                             (placement->plan.embedded ? state * ranks / s->ranks : 0)
                       : 0;
    }
    layout_fini(&l);
    graph_free(g);
    free(placement);
    return rc;
}

static void take_samples(struct run_plan *p, const struct job_spec *spec, uint64_t samples)
{
    p->samples_per_pass = samples;
    p->ledger = job_ledger(spec, samples);
    p->pace = phases_pace(p->pace, p->ledger, 0, job_steps(spec, samples),
                          job_prune_steps(spec, samples));
    struct phases phases = job_phases(spec, samples, p->pace);
    p->rounds = phases.at[phases.count - 1].end;
    p->train_steps = pace_round(p->pace, p->ledger, phases.at[0].end).first;
    p->steps = pace_round(p->pace, p->ledger, p->rounds).first;
    p->prune_steps = p->steps - p->train_steps;
    p->sparsity = spec->prune.sparsity;
}

static int take_data(struct run_plan *p, const struct job_spec *spec, struct err *err)
{
    uint32_t count, dims[4];
    TRY(idx_probe(spec->train.images, &count, dims, err));
    uint64_t sample = 1;
    for (uint32_t i = 1; i < count; i++)
        sample *= dims[i];
    p->data_bytes = dims[0] * (sample + 1);
    take_samples(p, spec, dims[0]);
    return 0;
}

static void take_model(struct run_plan *p, const struct layout *l)
{
    for (uint32_t t = 0; t < l->tensor_count; t++) {
        if (l->tensors[t].alias)
            continue;
        p->model_bytes += l->tensors[t].elems * sizeof(float);
        if (l->tensors[t].kind == TENSOR_PARAMETER)
            p->parameters += l->tensors[t].elems;
        if (prune_cuts(l, t))
            p->prunable += l->tensors[t].elems;
    }
}

/* What is trained: a model of ours, or a script that may have been measured. */
struct subject {
    struct graph *graph; /* NULL: a script */
    struct layout layout;
    const struct plan_script *script;
    struct plan_shapes shapes; /* instead of a measurement */
    const char *why;           /* it was not measured */
    /* what the run holds; of a model of ours with local steps more than the layout */
    struct layout held;
};

static int measure(struct run_plan *p, const struct job_spec *spec, const struct subject *s,
                   struct err *err)
{
    uint32_t lane = ledger_lane_max(p->ledger, p->lanes);
    return plan_probe(spec, s->graph, &s->layout, MIN(MIN(p->machine.cores, p->threads), p->lanes),
                      lane, &p->probe, err);
}

static int fill_costs(struct run_plan *p, const struct job_spec *spec, const struct subject *s,
                      const struct view *view, struct err *err)
{
    TRY(take_data(p, spec, err));
    take_model(p, &s->layout);
    const struct layout *held = s->held.tensor_count ? &s->held : &s->layout;
    TRY(plan_shards(p, view, held, err));
    TRY(measure(p, spec, s, err));
    count_bytes(p);
    count_memory(p, held);
    predict(p);
    return 0;
}

static int fill_own_costs(struct run_plan *p, const struct job_spec *spec, const struct subject *s,
                          const struct view *view, struct err *err)
{
    plan_own_steps(p, s->script);
    TRY(plan_shards(p, view, &s->layout, err));
    TRY(plan_probe_link(&p->probe, err));
    count_bytes(p);
    plan_own_costs(p, spec, s->script->loop);
    return 0;
}

static int fill_shapes(struct run_plan *p, const struct job_spec *spec, const struct subject *s,
                       const struct view *view, struct err *err)
{
    p->parameters = p->shapes.parameters;
    p->moments = 0;
    plan_own_endless(p);
    TRY(plan_shards(p, view, &s->layout, err));
    count_bytes(p);
    plan_shapes_costs(p, spec);
    return 0;
}

static int fill(struct run_plan *p, const struct job_spec *spec, const struct subject *s,
                struct placement *placement, struct view *view, struct err *err)
{
    TRY(machine_probe(&p->machine, err));
    p->shapes = s->shapes;
    place(spec, p->shapes.parameters > 0, placement, view);
    view->shard_count = placement_shards(placement, placement_model_bytes(&s->layout));
    memcpy(p->slot_node, placement->slot_node, sizeof p->slot_node);
    snprintf(p->name, sizeof p->name, "%s", spec->name);
    p->script = s->graph ? NULL : spec->worker.program;
    p->recovers_saved = job_recovers_saved(spec);
    if (p->recovers_saved)
        p->script = spec->export_file;
    p->measured = s->graph || s->script;
    p->optimizer_slots = s->script ? 0 : optim_slots(&spec->optimizer.config);
    p->moments = p->optimizer_slots;
    plan_own_settings(p, spec);
    p->pace.every = job_every(spec);
    if (p->mode != MODE_LANES)
        p->pace.every = spec->between.mode == BETWEEN_LOCAL ? spec->between.every : 0;
    p->pace.growth = pace_is_local(p->pace) ? spec->between.growth : 0;
    p->link.growth = spec->between.growth;
    p->pace.span_epochs = job_pace(spec).span_epochs;
    if (pace_is_local(p->pace)) /* the servers apply changes, by SGD */
        p->optimizer_slots = spec->between.momentum > 0;
    p->snapshots = spec->ram_every && pace_is_local(p->pace) && spec->ram_every <= p->pace.every;
    p->embedded = placement->plan.embedded;
    p->encoding = placement->plan.encoding;
    p->batch = spec->batch;
    p->warmup = spec->worker.program && job_worker_is_python(&spec->worker)
                    ? 0 /* the script has its own schedule */
                    : spec->optimizer.warmup;
    p->lanes = spec->lanes;
    p->model_ranks = job_model_ranks(spec);
    p->parallel.shard = spec->parallel.shard;
    p->parallel.tensor = spec->parallel.tensor;
    take_sites(p, spec, view);
    if (p->measured)
        TRY((p->mode != MODE_LANES ? fill_own_costs : fill_costs)(p, spec, s, view, err));
    if (p->shapes.parameters)
        TRY(fill_shapes(p, spec, s, view, err));
    else
        plan_gpus(p, spec);
    plan_explain(p, spec, s->why);
    return 0;
}

static int make(const struct job_spec *spec, const struct subject *s, struct run_plan **out,
                struct err *err)
{
    struct run_plan *p = calloc(1, sizeof *p);
    struct placement *placement = calloc(1, sizeof *placement);
    struct view *view = calloc(1, sizeof *view);
    int rc = p && placement && view ? fill(p, spec, s, placement, view, err)
                                    : err_set(err, ERR_NO_MEMORY, "no memory to plan");
    free(view);
    free(placement);
    if (rc < 0) {
        free(p);
        return err_wrap(err, "plan of %s", spec->name);
    }
    *out = p;
    return 0;
}

/* Those that the worker declares (worker/local.c). */
static int add_moments(const struct layout *model, unsigned moments, struct layout *out,
                       struct err *err)
{
    struct tensor_desc *t = calloc(model->tensor_count + moments, sizeof *t);
    if (!t)
        return err_set(err, ERR_NO_MEMORY, "no memory for %u tensors", model->tensor_count);
    memcpy(t, model->tensors, model->tensor_count * sizeof *t);
    for (unsigned k = 0; k < moments; k++) {
        struct tensor_desc *m = &t[model->tensor_count + k];
        *m = (struct tensor_desc){.kind = TENSOR_STATE,
                                  .rules = TENSOR_DELTA | TENSOR_ROUNDED,
                                  .dim_count = 1,
                                  .dims = {model->elems}};
        snprintf(m->name, sizeof m->name, "moment %u", k);
    }
    int rc = layout_init(out, t, model->tensor_count + moments, err);
    free(t);
    return rc;
}

int run_plan_make(const struct job_spec *spec, struct run_plan **out, struct err *err)
{
    struct subject s = {0};
    int rc = build_graph(&spec->model, &s.graph, &s.layout, err);
    if (rc == 0 && job_every(spec))
        rc = add_moments(&s.layout, optim_slots(&spec->optimizer.config), &s.held, err);
    rc = rc < 0 ? err_wrap(err, "plan of %s", spec->name) : make(spec, &s, out, err);
    layout_fini(&s.held);
    layout_fini(&s.layout);
    graph_free(s.graph);
    return rc;
}

int run_plan_make_script(const struct job_spec *spec, const struct plan_script *script,
                         const char *why, struct run_plan **out, struct err *err)
{
    struct subject s = {.script = script, .why = why};
    if (script)
        TRY(layout_init(&s.layout, script->tensors, script->tensor_count, err));
    int rc = make(spec, &s, out, err);
    if (rc == 0) {
        plan_connections(*out, spec);
        plan_disk(*out, spec);
        plan_sent_files(*out, spec);
    }
    layout_fini(&s.layout);
    return rc;
}

/* For the proposal of --link. */
static int make_variant(const struct job_spec *spec, const struct subject *s, unsigned codec,
                        struct plan_variant *out, struct err *err)
{
    struct job_spec *other = malloc(sizeof *other);
    struct run_plan *p = NULL;
    struct err why = ERR_INIT;
    if (!other)
        return err_set(err, ERR_NO_MEMORY, "no memory to plan");
    *other = *spec;
    other->codec = codec == CODEC_TOP_K ? ENCODING_FLOAT32 : (enum encoding)codec;
    other->between.mode = BETWEEN_LOCAL;
    other->between.every = PACE_EVERY_MAX;
    other->between.density = codec == CODEC_TOP_K ? TOP_K_DENSITY : 0;
    out->too_large = plan_shapes_check(&s->shapes, other, &why) < 0;
    int rc = out->too_large ? 0 : make(other, s, &p, err);
    if (p)
        plan_shapes_variant(p, out);
    free(p);
    free(other);
    return rc;
}

int run_plan_make_shapes(const struct job_spec *spec, const struct plan_shapes *shapes,
                         struct run_plan **out, struct err *err)
{
    struct subject s = {.shapes = *shapes};
    if (spec->mode == MODE_TORCHRUN) {
        TRY(run_plan_make_script(spec, NULL, NULL, out, err));
        plan_torchrun_shapes(*out, spec, shapes);
        return 0;
    }
    TRY(plan_shapes_check(shapes, spec, err));
    TRY(plan_shapes_layout(shapes, spec->site_count, &s.layout, err));
    struct plan_variant with[PLAN_ENCODINGS] = {0};
    int rc = 0;
    for (unsigned codec = 0; codec < PLAN_ENCODINGS && rc == 0; codec++)
        rc = make_variant(spec, &s, codec, &with[codec], err);
    if (rc == 0)
        rc = make(spec, &s, out, err);
    if (rc == 0)
        memcpy((*out)->with_codec, with, sizeof with);
    layout_fini(&s.layout);
    return rc;
}

void run_plan_free(struct run_plan *p)
{
    for (unsigned i = 0; p && i < PLAN_SENT_KINDS; i++)
        free(p->sent[i]);
    free(p);
}
