/* The first view of a run, and the lanes when other sites work than were planned. The core of the
 * coordinator calls this, and the plan shows it. Pure.
 *
 * - A single site can have parameter servers. With `ps_shards: 2` or more, each shard has a replica
 *   in another process there, so the death of one loses no step.
 * - An empty shard reports too. Its own worker sends that report, or worker 0 if parameter servers
 *   store the shards. */
#include <string.h>

#include "lib/base/base.h"
#include "coordinator/plan/plan_private.h"

/* Twice Linux's usual send buffer. More would cost one connection many round trips. */
#define SERVER_BYTES ((uint64_t)8 << 20)

/* ---- copies of shards ---- */
static unsigned slots_at(const struct msg_plan *plan, unsigned site, uint8_t out[SLOTS_LIMIT])
{
    unsigned n = 0;
    for (unsigned s = 0; s < plan->slot_count; s++)
        if (plan->slot_site[s] == site)
            out[n++] = (uint8_t)s;
    return n;
}

/* Sites that hold copies, those that stay first. */
static unsigned homes_of(const struct placement *p, uint8_t out[SITES_LIMIT])
{
    uint8_t slots[SLOTS_LIMIT];
    unsigned n = 0, want = MIN(p->copies ? p->copies : 1u, (unsigned)COPIES_LIMIT);
    for (unsigned pass = 0; pass < 2; pass++)
        for (unsigned i = 0; i < p->plan.site_count && n < want; i++)
            if (placement_visits(p, i) == (pass == 1) && slots_at(&p->plan, i, slots) > 0)
                out[n++] = (uint8_t)i;
    return n;
}

/* One site has all the slots: further copies lie in the next ones, so that no process alone holds
 * a shard. */
static void place_beside(const struct placement *p, struct view_shard *vs, unsigned site)
{
    uint8_t slots[SLOTS_LIMIT] = {0};
    unsigned n = slots_at(&p->plan, site, slots), own = 0, want = p->copies;
    while (own + 1 < n && slots[own] != vs->copy[0].slot)
        own++;
    for (vs->copy_count = 1; vs->copy_count < MIN(MIN(want, n), (unsigned)COPIES_LIMIT);
         vs->copy_count++) {
        vs->copy[vs->copy_count].slot = slots[(own + vs->copy_count) % n];
        vs->copy[vs->copy_count].role = COPY_SYNC;
    }
}

/* Shard s has its primary at slot s (mod slots) and a copy at each of the next sites. When fewer
 * copies are wanted than sites have slots, only the first sites hold copies: so each of them holds
 * a whole model, and a checkpoint with it. The slots of visiting sites are the last ones, and there
 * are fewer shards than slots by as many: no primary starts there. */
static void place(const struct placement *p, struct view *v)
{
    uint8_t homes[SITES_LIMIT], slots[SLOTS_LIMIT];
    unsigned home_count = homes_of(p, homes), stay = 0;
    while (stay < p->plan.slot_count && !placement_visits(p, p->plan.slot_site[stay]))
        stay++;
    uint32_t used[SLOTS_LIMIT] = {0};
    for (unsigned s = 0; s < p->plan.shard_count; s++) {
        struct view_shard *vs = &v->shard[s];
        unsigned own = stay ? s % stay : 0, start = s % home_count;
        const unsigned group = p->shards_per_server;
        if (group) /* the sites take turns, so that any leading groups load all links alike */
            own = s % group * (p->plan.shard_count / group) + s / group;
        for (unsigned h = 0; h < home_count; h++)
            if (homes[h] == p->plan.slot_site[own])
                start = h;
        vs->copy_count = (uint8_t)home_count;
        for (unsigned k = 0; k < home_count; k++) {
            unsigned site = homes[(start + k) % home_count], n = slots_at(&p->plan, site, slots);
            uint8_t best = slots[0];
            for (unsigned j = 1; j < n; j++)
                if (used[slots[j]] < used[best])
                    best = slots[j];
            if (k == 0 && p->plan.slot_site[own] == site)
                best = (uint8_t)own;
            if (group)
                best = slots[s / group];
            used[best]++;
            vs->copy[k].slot = best;
            vs->copy[k].role = k == 0                      ? COPY_PRIMARY
                               : placement_visits(p, site) ? COPY_NONE
                                                           : COPY_SYNC;
        }
        if (home_count == 1)
            place_beside(p, vs, homes[0]);
    }
}

static void place_embedded(const struct placement *p, struct view *v)
{
    for (unsigned s = 0; s < p->plan.shard_count; s++) {
        v->shard[s].copy_count = 1;
        v->shard[s].copy[0].slot = (uint8_t)s;
        v->shard[s].copy[0].role = COPY_PRIMARY;
    }
}

void placement_view(const struct placement *p, struct view *v)
{
    v->shard_count = p->plan.shard_count;
    v->slot_count = p->plan.slot_count;
    v->site_count = p->plan.site_count;
    for (unsigned i = 0; i < v->site_count; i++) {
        v->gang[i] = p->gang[i];
        v->gang[i].wanted = v->gang[i].ranks > 0 && !placement_visits(p, i);
        if (p->plan.own && !v->gang[i].wanted)
            v->gang[i].lanes.hi = v->gang[i].lanes.lo;
    }
    for (unsigned s = 0; s < v->slot_count; s++)
        v->slot[s].site = p->plan.slot_site[s];
    if (p->plan.embedded)
        place_embedded(p, v);
    else
        place(p, v);
}

uint64_t placement_model_bytes(const struct layout *l)
{
    uint64_t elems = 0;
    for (uint32_t t = 0; t < l->tensor_count; t++)
        elems += l->tensors[t].kind == TENSOR_PARAMETER ? l->tensors[t].elems : 0;
    /* Shards divide the whole layout evenly, also the nearly empty room for the sites' notes.
     * If that room did not count, a model of a few servers would lie in the last shard alone. */
    return (elems * sizeof(float) > SERVER_BYTES ? l->elems : elems) * sizeof(float);
}

uint8_t placement_shards(const struct placement *p, uint64_t model_bytes)
{
    uint64_t servers = model_bytes / SERVER_BYTES + (model_bytes % SERVER_BYTES != 0),
             wanted = servers * p->shards_per_server;
    return wanted && wanted < p->plan.shard_count ? (uint8_t)wanted : p->plan.shard_count;
}

/* ---- lanes ---- */
const uint32_t *lane_units(const struct placement *p, const uint32_t threads[SITES_LIMIT],
                           const uint32_t models[SITES_LIMIT])
{
    uint64_t all = 0;
    for (unsigned i = 0; i < p->plan.site_count; i++)
        all += threads[i];
    return p->all_ranks_work && all > p->plan.lanes ? models : threads;
}

/* What lanes_over takes; false: not all sites work as they were planned. measured: a turn was
 * timed. A rank of a script computes one lane after the other, with all its threads. */
static bool working_units(const struct placement *p, const struct view *v, uint64_t works,
                          bool measured, uint32_t units[SITES_LIMIT])
{
    uint32_t threads[SITES_LIMIT] = {0}, models[SITES_LIMIT] = {0};
    bool as_planned = true;
    for (unsigned i = 0; i < v->site_count; i++) {
        bool one = works >> i & 1;
        models[i] = one ? v->gang[i].ranks / MAX(p->model_ranks, 1) : 0;
        threads[i] = models[i] * MAX(p->threads[i], 1);
        if (one)
            as_planned = as_planned && v->gang[i].ranks == p->gang[i].ranks;
        else if (v->gang[i].wanted || placement_visits(p, i))
            as_planned = false;
    }
    memcpy(units, measured && p->all_ranks_work ? models : lane_units(p, threads, models),
           sizeof threads);
    return as_planned;
}

unsigned placement_turns(const struct placement *p, const struct view *v, uint64_t works,
                         unsigned site, struct lane_range lanes)
{
    uint32_t units[SITES_LIMIT];
    working_units(p, v, works, true, units);
    return units[site] ? (lanes.hi - lanes.lo + units[site] - 1) / units[site] : 0;
}

static bool was_measured(const struct lane_cut *cut)
{
    static const uint32_t never[SITES_LIMIT];
    return memcmp(cut->turn, never, sizeof never) != 0;
}

void placement_lanes(const struct placement *p, const struct view *v, uint64_t works,
                     struct lane_cut *cut, struct lane_range lanes[SITES_LIMIT])
{
    if (p->plan.own) {
        for (uint16_t i = 0; i < v->site_count; i++)
            lanes[i] = (struct lane_range){i, (uint16_t)(i + (works >> i & 1))};
        return;
    }
    uint32_t units[SITES_LIMIT];
    uint64_t working = 0;
    bool measured = was_measured(cut),
         as_planned = working_units(p, v, works, measured, units) && !measured;
    for (unsigned i = 0; i < v->site_count; i++)
        working += units[i];
    bool shared = !as_planned && working > 0;
    if (shared && (memcmp(units, cut->units, sizeof units) != 0 ||
                   memcmp(cut->turn, cut->units_turn, sizeof cut->turn) != 0)) {
        memcpy(cut->units, units, sizeof units);
        memcpy(cut->units_turn, cut->turn, sizeof cut->turn);
        lanes_over(p->plan.lanes, units, cut->turn, v->site_count, cut->lanes);
    }
    for (unsigned i = 0; i < v->site_count; i++)
        lanes[i] = shared ? cut->lanes[i] : p->gang[i].lanes;
}

void placement_keep(const struct placement *p, const struct view *v, uint64_t works,
                    struct lane_cut *cut)
{
    struct lane_range lanes[SITES_LIMIT];
    bool same = true;
    *cut = (struct lane_cut){0};
    placement_lanes(p, v, works, cut, lanes);
    for (unsigned i = 0; i < v->site_count; i++)
        same = same && lane_range_eq(lanes[i], v->gang[i].lanes);
    if (same || p->plan.own)
        return;
    for (unsigned i = 0; i < v->site_count; i++) {
        cut->turn[i] = cut->units_turn[i] = LANE_TURN;
        cut->lanes[i] = v->gang[i].lanes;
    }
    working_units(p, v, works, true, cut->units);
}
