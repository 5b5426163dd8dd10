/* From a spec to who gets what. Pure. */
#include <string.h>

#include "lib/base/base.h"
#include "coordinator/plan/plan_private.h"

static_assert(SERVERS_MAX == SLOTS_LIMIT, "a spec has no more servers than a view has slots");
static_assert(SITE_RANKS_MAX == RANKS_LIMIT && SITE_NODES_MAX == NODES_LIMIT,
              "the coordinator has room for the largest site");

/* In turn, because the only site has a shard's replica in the next slot. */
unsigned placement_server_node(const struct job_site *site, unsigned server)
{
    return server % MAX(site->ps_nodes, 1u);
}

static void place_slots(const struct job_spec *spec, struct placement *p)
{
    unsigned slots = 0, homes = 0, primaries = 0;
    /* slots of sites that stay come first: each is the first primary of a shard */
    for (unsigned pass = 0; pass < 2; pass++) {
        for (uint32_t i = 0; i < spec->site_count; i++) {
            if ((spec->sites[i].via == VIA_JOIN) != (pass == 1))
                continue;
            homes += spec->sites[i].ps_shards > 0;
            for (uint32_t k = 0; k < spec->sites[i].ps_shards && slots < SLOTS_LIMIT; k++) {
                p->slot_node[slots] = (uint8_t)placement_server_node(&spec->sites[i], k);
                p->plan.slot_site[slots++] = (uint8_t)i;
            }
        }
        primaries = pass == 0 ? slots : primaries;
    }
    for (uint32_t i = 0; i < spec->site_count; i++)
        p->visiting |= (uint8_t)((spec->sites[i].via == VIA_JOIN) << i);
    p->plan.embedded = slots == 0;
    if (p->plan.embedded) {
        slots = MIN(spec->sites[0].ranks, (uint32_t)SLOTS_LIMIT);
        homes = 1;
        primaries = slots;
    }
    p->plan.slot_count = (uint8_t)slots;
    p->plan.shard_count = (uint8_t)primaries;
    /* the only site with parameter servers holds a second copy in another one of them */
    p->copies = (uint8_t)(homes > 1 ? MIN(homes, (unsigned)COPIES_LIMIT) : MIN(slots, 2u));
    if (p->plan.embedded)
        p->copies = 1;
}

/* By what sites can compute at the same time, in the order of the spec. */
static void place_lanes(const struct job_spec *spec, struct placement *p)
{
    uint32_t units[SITES_LIMIT], models[SITES_LIMIT];
    struct lane_range lanes[SITES_LIMIT];
    struct job_worker script;
    p->model_ranks = job_model_ranks(spec);
    p->all_ranks_work = job_worker_of(spec, &script);
    for (uint32_t i = 0; i < spec->site_count; i++) {
        p->threads[i] = spec->sites[i].threads;
        models[i] = spec->sites[i].ranks / p->model_ranks;
        units[i] = models[i] * p->threads[i];
    }
    lanes_over(spec->lanes, lane_units(p, units, models), NULL, spec->site_count, lanes);
    for (uint32_t i = 0; i < spec->site_count; i++)
        p->gang[i] = (struct view_gang){.lanes = lanes[i], .ranks = (uint16_t)spec->sites[i].ranks};
}

/* Servers only add up, and the sites decide about length and checkpoints. */
static void place_own_loop(const struct job_spec *spec, struct placement *p)
{
    p->plan.own = true;
    p->hub = job_has_hub(spec);
    if (job_servers_follow_model(spec))
        p->shards_per_server = (uint8_t)(p->plan.shard_count / spec->sites[0].ps_shards);
    if (job_saves_connections(spec)) /* each rank dials each shard, which holds only notes */
        p->plan.shard_count = 1;
    p->plan.rounds = OWN_ROUNDS;
    p->plan.optim = (struct optim_config){.kind = OPTIM_SGD};
    p->plan.checkpoint_every = 0;
    p->model_ranks = 1;
    p->all_ranks_work = true;
    for (uint16_t i = 0; i < spec->site_count; i++) {
        p->threads[i] = spec->sites[i].threads;
        p->gang[i] = (struct view_gang){.lanes = {i, (uint16_t)(i + 1)},
                                        .ranks = (uint16_t)spec->sites[i].ranks};
    }
}

unsigned placement_sums(unsigned lanes, const struct view_gang *gang, unsigned together,
                        unsigned first, unsigned count)
{
    struct lane_range node[LANE_NODES_MAX];
    unsigned width = gang->lanes.hi - gang->lanes.lo, models = gang->ranks / together,
             end = first + count, sums = 0;
    for (unsigned m = first / together, next; m * together < end; m = next) {
        next = m + 1;
        while (m * together >= first && (next + 1) * together <= end)
            next++; /* models that are whole here follow each other */
        sums += lane_nodes(lanes,
                           (struct lane_range){(uint16_t)(gang->lanes.lo + width * m / models),
                                               (uint16_t)(gang->lanes.lo + width * next / models)},
                           node);
    }
    return sums;
}

/* A model on one host more costs more than any number of sums. */
static unsigned cost_of(unsigned lanes, const struct view_gang *gang, unsigned together,
                        unsigned first, unsigned count)
{
    unsigned models = (first + count + together - 1) / together - first / together;
    return models * LANES_MAX * LANE_NODES_MAX +
           placement_sums(lanes, gang, together, first, count);
}

/* best[n][k]: least cost of the first n nodes when k of them hold one rank more than the others. */
void placement_nodes(unsigned lanes, const struct view_gang *gang, unsigned together,
                     unsigned nodes, uint16_t *first)
{
    static const unsigned none = 1u << 30;
    if (gang->ranks > RANKS_MAX) { /* an own loop, whose site is one lane */
        for (unsigned n = 0; n <= nodes; n++)
            first[n] = (uint16_t)(n * (gang->ranks / nodes) + MIN(n, gang->ranks % nodes));
        return;
    }
    CHECK(nodes >= 1 && nodes <= HOSTS_LIMIT && MAX((unsigned)gang->ranks, 1u) >= nodes);
    unsigned each = gang->ranks / nodes, more = gang->ranks % nodes,
             best[HOSTS_LIMIT + 1][HOSTS_LIMIT + 1];
    for (unsigned n = 0; n <= nodes; n++)
        for (unsigned k = 0; k <= more; k++) {
            unsigned even =
                n > k ? best[n - 1][k] + cost_of(lanes, gang, together, (n - 1) * each + k, each)
                      : none;
            unsigned large = n >= k && k
                                 ? best[n - 1][k - 1] + cost_of(lanes, gang, together,
                                                                (n - 1) * each + k - 1, each + 1)
                                 : none;
            best[n][k] = n + k == 0 ? 0 : MIN(MIN(even, large), none);
        }
    for (unsigned n = nodes, k = more; n > 0; n--) {
        first[n] = (uint16_t)(n * each + k);
        bool large = k && (n == k || best[n][k] == best[n - 1][k - 1] +
                                                       cost_of(lanes, gang, together,
                                                               (n - 1) * each + k - 1, each + 1));
        k -= large;
    }
    first[0] = 0;
}

void placement_of(const struct job_spec *spec, struct placement *p)
{
    memset(p, 0, sizeof *p);
    p->plan = (struct msg_plan){.batch = spec->batch,
                                .lanes = (uint16_t)spec->lanes,
                                .deterministic = spec->deterministic,
                                .seed = spec->seed,
                                .checkpoint_every = (uint32_t)spec->checkpoint_every,
                                .ram_every = spec->ram_every,
                                .site_count = (uint8_t)spec->site_count,
                                .encoding = spec->site_count > 1 ? spec->codec : ENCODING_FLOAT32,
                                .optim = spec->optimizer.config,
                                .clip = spec->optimizer.clip};
    for (uint32_t i = 0; i < spec->site_count; i++)
        snprintf(p->plan.site_name[i], sizeof p->plan.site_name[i], "%s", spec->sites[i].name);
    place_slots(spec, p);
    if (spec->mode != MODE_LANES)
        place_own_loop(spec, p);
    else
        place_lanes(spec, p);
    p->plan.phases.sparsity = spec->prune.sparsity;
    p->plan.phases.limited = spec->prune.sparsity > 0;
}
