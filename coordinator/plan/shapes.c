/* What an own loop costs each node, from the size of its model alone. Nothing is measured, so this
 * repeats the arithmetic of python/viaduct/loop; bench/own_memory.py compares the two. */
#include <stdlib.h>

#include "lib/base/base.h"
#include "coordinator/plan/plan_private.h"

/* as in layout.py and exchanges.py */
enum { FEW_CHUNKS = 64, MANY_CHUNKS = 20000, CHUNK_ELEMS = 1 << 22, NOTE_ELEMS = 8 << 20 };
#define LARGE_BOX_BYTES (64ULL << 20)
/* Each rank has a table of all blocks, and of what each rank of its site holds of each tensor. */
enum { BYTES_PER_BLOCK = 32, BYTES_PER_HOLDING = 500 };
/* That a server decodes and adds, with each codec. */
#define VALUES_PER_SECOND 1e9

/* ---- the layout that such a model would declare ---- */
static uint64_t chunk_elems(const struct plan_shapes *m)
{
    return MAX(MAX(MIN(m->parameters / FEW_CHUNKS, (uint64_t)CHUNK_ELEMS), (uint64_t)1),
               m->parameters / MANY_CHUNKS);
}

/* Whether the model fits a layout's limits. Each tensor ends in a short chunk, and each chunk in a
 * short block. With top-k, each site has a code beside each chunk. */
static bool fits(const struct plan_shapes *m, uint64_t sites, double density)
{
    const uint64_t codes = density > 0 && sites > 1 ? sites : 0,
                   chunks = m->parameters / chunk_elems(m) + m->tensors,
                   code_elems = (uint64_t)((double)chunk_elems(m) * plan_top_k_share(density)),
                   tensors = sites + chunks * (1 + codes),
                   blocks = (sites * NOTE_ELEMS + m->parameters) / BLOCK_ELEMS +
                            chunks * (1 + codes * (1 + code_elems / BLOCK_ELEMS));
    return tensors <= LAYOUT_TENSORS_MAX && blocks <= LAYOUT_BLOCKS_MAX;
}

/* Returns the most billions of parameters that fit, rounded down to a tenth. 0: the number of
 * tensors is to blame. */
static double most_billions(struct plan_shapes m, uint64_t sites, double density)
{
    const uint64_t tenth = 100000000;
    m.parameters = MIN(m.parameters, (uint64_t)LAYOUT_BLOCKS_MAX * BLOCK_ELEMS) / tenth * tenth;
    while (m.parameters && !fits(&m, sites, density))
        m.parameters -= tenth;
    return (double)m.parameters / 1e9;
}

int plan_shapes_check(const struct plan_shapes *m, const struct job_spec *spec, struct err *err)
{
    if (fits(m, spec->site_count, spec->between.density))
        return 0;
    const double most = most_billions(*m, spec->site_count, spec->between.density);
    if (most == 0)
        return err_set(err, ERR_USAGE,
                       "the model is too large: a run cannot have %llu tensors; fuse small ones",
                       (unsigned long long)m->tensors);
    return err_set(
        err, ERR_USAGE,
        "the model is too large: it has %.4g billion parameters, and this run can have "
        "at most %.1f billion; %s",
        (double)m->parameters / 1e9, most,
        fits(m, spec->site_count, 0)
            ? "top-k lowers the limit with each site, so use fewer sites or another codec"
            : "use a smaller model, since frozen parameters count too");
}

int plan_shapes_layout(const struct plan_shapes *m, unsigned sites, struct layout *out,
                       struct err *err)
{
    uint64_t chunks = m->parameters / chunk_elems(m), count = sites + chunks;
    struct tensor_desc *t = calloc(count, sizeof *t);
    if (!t)
        return err_set(err, ERR_NO_MEMORY, "no memory to plan");
    for (uint64_t i = 0; i < count; i++) {
        t[i] = (struct tensor_desc){.kind = TENSOR_PARAMETER, .dim_count = 1};
        snprintf(t[i].name, sizeof t[i].name, "%u", (unsigned)i);
        t[i].rules = i < sites ? TENSOR_FROZEN : 0;
        t[i].dims[0] =
            i < sites ? NOTE_ELEMS : m->parameters / chunks + (i - sites < m->parameters % chunks);
    }
    int rc = layout_init(out, t, (uint32_t)count, err);
    free(t);
    return rc;
}

/* ---- memory ---- */
static unsigned ranks_of(const struct plan_site *s, unsigned node)
{
    return (unsigned)(s->first_rank[node + 1] - s->first_rank[node]);
}

/* Returns how many ranks hold one copy of the state together. */
static unsigned sharing_of(const struct run_plan *p, const struct plan_site *s)
{
    return p->shapes.shard ? MIN(p->shapes.shard, s->ranks) : s->ranks;
}

/* Returns the bytes per parameter of the common weight, its momentum and the residual of top-k. */
static double outer_bytes(const struct run_plan *p)
{
    return pace_is_local(p->pace) ? (2.0 + p->own.top_k) * sizeof(float) : 0;
}

/* Returns the bytes per parameter of the two copies of the state that train.on_spike keeps. */
static double rollback_bytes(const struct run_plan *p, const struct job_spec *spec)
{
    return spec->on_spike ? 2 * (p->shapes.state_bytes + outer_bytes(p)) : 0;
}

/* Returns a rank's bytes for local steps: the outer state, the change of a round, and with overlap
 * the weights at its departure. */
static uint64_t beside_weights_bytes(const struct run_plan *p, const struct job_spec *spec,
                                     const struct plan_site *s)
{
    if (!s->ranks || !pace_is_local(p->pace))
        return 0;
    return (uint64_t)((outer_bytes(p) + (spec->between.overlap ? 2.0 : 1.0) * sizeof(float)) *
                      (double)p->parameters / sharing_of(p, s));
}

static uint64_t blocks_of(const struct run_plan *p)
{
    uint64_t blocks = 0;
    for (uint32_t k = 0; k < p->shard_count; k++)
        blocks += p->shard[k].blocks;
    return blocks;
}

/* Returns the bytes of a rank's share of the sum. */
static uint64_t box_bytes(const struct run_plan *p, const struct job_spec *spec,
                          const struct plan_site *s)
{
    return job_training_sites(spec) > 1 ? sizeof(float) * p->parameters / s->ranks : 0;
}

/* Describes the seals of a rank on a node with so many. Of tensors that several hold, one seals
 * each for its node. */
static struct plan_sealer sealer_of(const struct run_plan *p, const struct job_spec *spec,
                                    unsigned site, unsigned ranks)
{
    const struct plan_site *s = &p->site[site];
    const bool on_gpu = spec->sites[site].gpus != 0;
    const double bytes = (double)p->parameters *
                         (p->shapes.state_bytes + outer_bytes(p) + rollback_bytes(p, spec)) /
                         MAX(sharing_of(p, s), ranks);
    return (struct plan_sealer){
        .on_gpu = on_gpu,
        .seal_bytes = bytes,
        .seal_s = bytes / (on_gpu ? PLAN_PINNED_BYTES_PER_SECOND : PLAN_SEAL_BYTES_PER_SECOND),
        .sum_bytes = pace_is_local(p->pace) ? 0 : (double)box_bytes(p, spec, s)};
}

static void count_ranks(const struct run_plan *p, const struct job_spec *spec, unsigned site,
                        unsigned ranks, struct plan_node *n)
{
    const struct plan_site *s = &p->site[site];
    const struct plan_sealer rank = sealer_of(p, spec, site, ranks);
    const uint64_t box = box_bytes(p, spec, s);
    /* On CPUs, ranks find their equal tensors only after a seal, whose file keeps its size. */
    const double first = rank.on_gpu ? 1 : MAX((double)ranks / sharing_of(p, s), 1.0);
    /* A GPU's outbox is pinned, so it stays. With a codec it has only the encoded bytes. */
    const uint64_t outbox = rank.on_gpu ? encoding_bytes(p->encoding, box / sizeof(float))
                            : box >= LARGE_BOX_BYTES ? 0
                                                     : box;
    n->seal_bytes = (uint64_t)(ranks * rank.seal_bytes * (first + 1));
    n->seal_seconds = rank.seal_s;
    n->box_bytes = ranks * (box + outbox);
    /* The last round of local steps can follow the one before it without a seal. */
    n->journal_bytes = ranks * box * (pace_is_local(p->pace) ? 2 : p->own.seal_every);
    n->table_bytes = ranks * (PLAN_LIBRARY_BYTES + BYTES_PER_BLOCK * blocks_of(p) +
                              (uint64_t)BYTES_PER_HOLDING * s->ranks * p->shapes.tensors);
    if (!rank.on_gpu || sharing_of(p, s) == 1) /* the copies of shards stay on their GPUs */
        n->table_bytes +=
            (uint64_t)(ranks * rollback_bytes(p, spec) * (double)p->parameters / sharing_of(p, s));
}

/* ---- bytes ---- */
enum { RANKS = SLOTS_LIMIT };
struct end {
    unsigned site, slot; /* RANKS: all ranks of the site, in equal parts */
};
/* What each process sends and receives in a round; for ranks, all of a site together. */
struct load {
    uint64_t slot[SLOTS_LIMIT], ranks[SITES_LIMIT];
    uint64_t added_values[SLOTS_LIMIT];
};

static void count_end(struct run_plan *p, struct load *load, struct end at, enum plan_flow flow,
                      uint64_t bytes)
{
    struct plan_site *s = &p->site[at.site];
    if (at.slot != RANKS) {
        load->slot[at.slot] += bytes;
        s->node[p->slot_node[at.slot]].flow_bytes[flow] += bytes;
        return;
    }
    load->ranks[at.site] += bytes;
    for (unsigned n = 0; n < s->nodes && s->ranks; n++)
        s->node[n].flow_bytes[flow] += bytes * ranks_of(s, n) / s->ranks;
}

static void move(struct run_plan *p, struct load *load, struct end from, struct end to,
                 uint64_t bytes)
{
    count_end(p, load, from, from.site == to.site ? FLOW_INSIDE : FLOW_SENT, bytes);
    count_end(p, load, to, from.site == to.site ? FLOW_INSIDE : FLOW_RECEIVED, bytes);
}

/* Adds a shard's traffic to `load`, as count_bytes of plan.c and plan_own_top_k do. */
static void count_shard(struct run_plan *p, const struct job_spec *spec,
                        const struct plan_shard *shard, struct load *load)
{
    const uint64_t code_bytes =
        (uint64_t)((double)shard->moving_bytes * plan_top_k_share(spec->between.density));
    const uint64_t given = p->own.top_k ? code_bytes : shard->sum_bytes,
                   fetched =
                       p->own.top_k ? code_bytes * job_training_sites(spec) : shard->moving_bytes;
    const struct end primary = {p->slot_site[shard->slot[0]], shard->slot[0]};
    for (unsigned i = 0; i < p->site_count; i++) {
        struct end ranks = {i, RANKS}, nearest = primary;
        if (!p->site[i].ranks)
            continue;
        move(p, load, ranks, primary, given);
        for (unsigned k = 1; k < shard->copy_count; k++) {
            struct end replica = {p->slot_site[shard->slot[k]], shard->slot[k]};
            move(p, load, replica.site == i ? ranks : primary, replica, given);
            nearest = replica.site == i ? replica : nearest;
        }
        move(p, load, nearest, ranks, fetched);
        for (unsigned k = 0; k < shard->copy_count && !p->own.top_k; k++)
            load->added_values[shard->slot[k]] += shard->moving_bytes / sizeof(float);
    }
}

/* Sets each node's time for an exchange. A process has one thread for its connections. */
static void count_seconds(struct run_plan *p, const struct load *load)
{
    for (unsigned i = 0; i < p->site_count; i++)
        for (unsigned n = 0; n < p->site[i].nodes && p->site[i].ranks; n++)
            p->site[i].node[n].exchange_seconds =
                (double)load->ranks[i] / p->site[i].ranks / TLS_BYTES_PER_SECOND;
    for (unsigned slot = 0; slot < SLOTS_LIMIT; slot++) {
        struct plan_node *n = &p->site[p->slot_site[slot]].node[p->slot_node[slot]];
        const double seconds = (double)load->slot[slot] / TLS_BYTES_PER_SECOND +
                               (double)load->added_values[slot] / VALUES_PER_SECOND;
        n->exchange_seconds = MAX(n->exchange_seconds, seconds);
    }
}

static void count_servers(struct run_plan *p, const struct job_spec *spec)
{
    struct load load = {0};
    plan_own_servers(p);
    for (uint32_t k = 0; k < p->shard_count; k++) {
        const struct plan_shard *shard = &p->shard[k];
        for (unsigned c = 0; c < shard->copy_count; c++)
            p->site[p->slot_site[shard->slot[c]]].node[p->slot_node[shard->slot[c]]].server_bytes +=
                shard->memory_bytes;
        count_shard(p, spec, shard, &load);
    }
    count_seconds(p, &load);
}

static void count_seals(struct run_plan *p, const struct job_spec *spec)
{
    struct plan_sealer sealers[SITES_LIMIT] = {0};
    unsigned count = 0;
    for (unsigned i = 0; i < p->site_count; i++)
        if (p->site[i].ranks)
            sealers[count++] = sealer_of(p, spec, i, p->site[i].ranks / p->site[i].nodes);
    plan_seals(p, spec, sealers, count);
}

void plan_shapes_costs(struct run_plan *p, const struct job_spec *spec)
{
    plan_own_top_k(p, spec->between.density);
    count_seals(p, spec);
    if (job_training_sites(spec) > 1) /* else only notes pass through the servers */
        count_servers(p, spec);
    for (unsigned i = 0; i < p->site_count; i++) {
        struct plan_site *s = &p->site[i];
        s->beside_weights_bytes = beside_weights_bytes(p, spec, s);
        for (unsigned k = 0; k < s->nodes; k++) {
            struct plan_node *n = &s->node[k];
            if (ranks_of(s, k))
                count_ranks(p, spec, i, ranks_of(s, k), n);
            s->node_memory_bytes[k] =
                n->seal_bytes + n->box_bytes + n->journal_bytes + n->server_bytes + n->table_bytes;
            s->shared_memory_bytes = MAX(s->shared_memory_bytes, n->seal_bytes + n->journal_bytes);
            p->memory_bytes += s->node_memory_bytes[k];
        }
    }
    p->probe.lane_ms = p->shapes.step_ms;
}

uint64_t plan_fullest_node_bytes(const struct plan_site *s)
{
    uint64_t most = 0;
    for (unsigned n = 0; n < s->nodes; n++)
        most = MAX(most, s->node_memory_bytes[n]);
    return most;
}

void plan_shapes_variant(const struct run_plan *p, struct plan_variant *out)
{
    for (unsigned i = 0; i < p->site_count; i++) {
        const struct plan_site *s = &p->site[i];
        out->node_memory_bytes[i] = plan_fullest_node_bytes(s);
        for (unsigned n = 0; n < s->nodes; n++)
            out->exchange_seconds = MAX(out->exchange_seconds, s->node[n].exchange_seconds);
    }
}
