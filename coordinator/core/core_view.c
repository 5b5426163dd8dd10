/* Membership: who holds what, who is dead, who gets which lanes, and when history rolls back.
 * Events change `next`; view_settle logs it as a new view and only then shows it to anyone. */
#include "coordinator/core/core_private.h"

#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"

bool view_in_sync(uint8_t role)
{
    return role == COPY_PRIMARY || role == COPY_SYNC;
}

struct process_id view_slot_process(const struct core *c, unsigned slot)
{
    const struct view_slot *s = &c->view.slot[slot];
    return (struct process_id){.role = c->plan.embedded ? ROLE_WORKER : ROLE_PS,
                               .site = s->site,
                               .index = (uint16_t)slot,
                               .instance = s->instance};
}

static struct process_id gang_process(const struct core *c, unsigned site)
{
    return (struct process_id){
        .role = ROLE_WORKER, .site = (uint8_t)site, .instance = c->next.gang[site].incarnation};
}

/* After the last round nobody computes; but embedded shards live in the ranks until the last
 * checkpoint is decided. */
bool gang_needed(const struct core *c, unsigned site)
{
    if (c->plan.own)
        return !own_closed(c) || own_awaits(c, site);
    if (c->phase != CORE_FINISHING && c->phase != CORE_STOPPING)
        return true;
    const struct checkpoint_entry *newest = ckpt_latest(c);
    return c->plan.embedded && (!newest || newest->step < core_round(c));
}

bool slot_has_agent(const struct core *c, unsigned slot)
{
    return c->config.placement.slot_node[slot] ? c->hosted >> slot & 1
                                               : c->agent[c->view.slot[slot].site].joined;
}

bool gang_whole(const struct core *c, unsigned site)
{
    uint16_t ranks = c->next.gang[site].ranks;
    return ranks > 0 && c->gang[site].joined.count >= ranks;
}

uint64_t working_sites(const struct core *c)
{
    uint64_t works = 0;
    for (unsigned i = 0; i < c->next.site_count; i++)
        works |= (uint64_t)(gang_place(c, i) == GANG_PLACED) << i;
    return works;
}

/* Lanes go to a gang that is whole. To one of a visiting site, or of one that was set aside, when
 * its ranks reach all primaries too, so that a round waits for one transfer of the weights, as each
 * later one does over that link, and for no dialling; and with a commit, so that no gang is
 * computing with others and what it pulls stays the newest. */
void gang_unpark(struct core *c, unsigned site)
{
    struct gang_state *g = &c->gang[site];
    const struct aside *a = &c->aside[site];
    bool reaches = g->ready_ms &&
                   (c->committed_ms == c->now_ms || c->now_ms - g->ready_ms >= LANES_WAIT_MS) &&
                   (!a->on || c->now_ms >= a->until_ms);
    if (gang_place(c, site) != GANG_PARKED || !gang_whole(c, site) || own_closed(c) ||
        ((visiting(c, site) || a->on) && !reaches) || torchrun_is_running(c))
        return;
    gang_enter(c, site, GANG_PLACED);
    if (a->on)
        site_back(c, site);
}

/* ---- generations ---- */
void view_remember_base(struct core *c, uint32_t generation, uint64_t base)
{
    if (c->base_count == BASES_LIMIT) {
        memmove(c->bases, c->bases + 1, sizeof c->bases - sizeof c->bases[0]);
        c->base_count--;
    }
    c->bases[c->base_count++] = (struct rollback_base){generation, base};
}

static void base_from_checkpoint(struct core *c)
{
    const struct checkpoint_entry *e = ckpt_for_rollback(c);
    c->next.base = e ? e->step : 0;
    c->next.base_from = e ? BASE_CHECKPOINT : BASE_SEED;
    c->next.base_generation = e ? e->generation : 0;
}

/* A generation begins at next.base: everything in memory that was newer is void. */
static void begin_generation(struct core *c)
{
    view_remember_base(c, c->next.generation, c->next.base);
    rounds_reset(c, c->next.base);
    ckpt_forget_above(c, c->next.base);
    if (RULE_CKGEN)
        memset(c->saves.open, 0, sizeof c->saves.open);
    own_generation(c);
    c->wants_ram_base = false;
    const struct checkpoint_entry *newest = ckpt_latest(c);
    bool stop_is_safe = newest && newest->step >= c->stop_step;
    if (c->stopping && !stop_is_safe)
        c->stop_step = UINT64_MAX;
    c->end_ms = 0;
    if (c->phase == CORE_FINISHING)
        core_enter(c, CORE_RUNNING);
}

void view_first(struct core *c)
{
    struct view *v = &c->next;
    struct view old = c->view;
    takeover_raise(c, &old);
    memset(v, 0, sizeof *v);
    v->number = old.number;
    if (c->config.checkpoint.have && c->config.checkpoint.view > v->number)
        v->number = c->config.checkpoint.view;
    v->generation = old.generation;
    if (c->config.checkpoint.have && c->config.checkpoint.generation > v->generation)
        v->generation = c->config.checkpoint.generation;
    v->generation++;
    placement_view(&c->config.placement, v);
    if (c->plan.own)
        own_first_view(c);
    c->view.number = v->number;
    uint32_t incarnation = 0;
    for (unsigned i = 0; i < SITES_LIMIT; i++)
        if (old.gang[i].incarnation > incarnation)
            incarnation = old.gang[i].incarnation;
    for (unsigned i = 0; i < v->site_count; i++)
        v->gang[i].incarnation = incarnation + 1;
    for (unsigned s = 0; s < v->slot_count; s++)
        v->slot[s].instance = c->plan.embedded ? incarnation + 1 : old.slot[s].instance + 1;
    if (c->config.checkpoint.have && !c->plan.own) {
        ckpt_forget_above(c, c->config.checkpoint.step);
        ckpt_start_from(c, c->config.checkpoint.step, c->config.checkpoint.generation);
    } else {
        c->saves.decided_count = 0;
    }
    base_from_checkpoint(c);
    begin_generation(c);
    c->dirty = true;
}

void view_again(struct core *c)
{
    c->next = c->view;
    for (unsigned s = 0; s < c->next.slot_count; s++) {
        c->slot[s].offered = true;
        c->slot[s].deadline_ms = c->now_ms + c->config.lease_ms;
    }
    for (unsigned i = 0; i < c->next.site_count; i++) {
        c->gang[i].since_ms = c->now_ms;
        /* below gang_ms, which marks a gang that starts */
        c->gang[i].patience_ms = MAX(c->config.lease_ms, MIN(silence_ms(c), gang_ms(c) - 1));
        c->gang[i].parked = c->next.gang[i].wanted &&
                            c->next.gang[i].lanes.lo == c->next.gang[i].lanes.hi &&
                            (c->plan.own || c->config.placement.gang[i].lanes.lo !=
                                                c->config.placement.gang[i].lanes.hi);
    }
    placement_keep(&c->config.placement, &c->next, working_sites(c), &c->cut);
    c->wants_ram_base = c->plan.embedded && c->next.shard[0].copy[0].role == COPY_NONE;
    c->dirty = RULE_NEWVIEW;
}

/* Where the copies of a new generation may start: slots that are up; without any, all; where the
 * checkpoint lies, if that leaves some. At a site that was set aside only if the checkpoint is
 * nowhere else. */
void view_roll_back(struct core *c, struct core_out *out)
{
    struct view *v = &c->next;
    if (!v->generation || ++c->deaths.rollbacks > RELAUNCH_LIMIT) {
        core_give_up(c, out,
                     "all replicas of a shard were lost %u times without progress between them "
                     "(last cause: %s)",
                     c->deaths.rollbacks, c->deaths.last);
        return;
    }
    v->generation++;
    base_from_checkpoint(c);
    if (c->plan.own && RULE_OWNBASE) /* an empty version; the sites have the state */
        v->base = core_round(c);
    const struct checkpoint_entry *e = ckpt_for_rollback(c);
    uint64_t mask = e ? e->site_mask : ~0ull;
    bool skips_newest = e != ckpt_latest(c);
    for (unsigned s = 0; s < v->shard_count; s++) {
        struct view_shard *vs = &v->shard[s];
        for (unsigned pass = 0, chosen = 0; pass < 4 && !chosen; pass++)
            for (unsigned i = 0; i < vs->copy_count; i++) {
                unsigned slot = vs->copy[i].slot, site = v->slot[slot].site;
                bool fits = !visiting(c, site) && (pass == 3 || mask >> site & 1) &&
                            (pass > 0 || c->slot[slot].joined) && (pass > 1 || !c->aside[site].on);
                copy_begin(vs, i, !fits ? COPY_NONE : chosen++ ? COPY_SYNC : COPY_PRIMARY);
            }
        for (unsigned i = 0; i < vs->copy_count; i++)
            if (vs->copy[i].role == COPY_NONE && c->slot[vs->copy[i].slot].joined &&
                !visiting(c, v->slot[vs->copy[i].slot].site) &&
                !c->aside[v->slot[vs->copy[i].slot].site].on)
                copy_enter(vs, i, COPY_COPYING);
    }
    for (unsigned s = 0; s < v->slot_count; s++)
        c->slot[s].deadline_ms = c->now_ms + c->config.relaunch_ms;
    for (unsigned i = 0; i < v->site_count; i++)
        gang_died(c, out, i, false, "rollback");
    begin_generation(c);
    if (skips_newest) /* an agent that was away at that decision has not published it */
        ckpt_send(c, out);
    core_event(c, out, "rollback", (struct process_id){0},
               c->plan.own ? "after step %llu: the sites continue from their own states"
                           : "to step %llu, so later steps are repeated",
               step_of(c, v->base));
    c->dirty = true;
}

/* ---- embedded shards: the gang is the shards ---- */
static bool ram_counts(const struct core *c, uint64_t version, uint32_t generation)
{
    if (!RULE_ROLLRAM)
        return version > 0;
    /* Nor the last version of a phase: its checkpoint is cut when it is made, and a generation that
     * starts there does not make it. */
    if (version == 0 || version > core_round(c) || generation > c->view.generation)
        return false;
    if (RULE_RAMEND && phases_end(&c->plan.phases, version))
        return false;
    bool known = false;
    for (unsigned i = 0; i < c->base_count; i++) {
        known = known || c->bases[i].generation == generation;
        if (c->bases[i].generation > generation && c->bases[i].base < version)
            return false;
    }
    return known;
}

/* The newest version that every rank's RAM segment holds whole; false: none. */
static bool ram_base(const struct core *c, uint64_t *version, uint32_t *generation)
{
    const struct gang_state *g = &c->gang[0];
    bool found = false;
    for (unsigned k = 0; k < 2; k++) {
        if (g->ram_version[0][k] == 0)
            continue;
        uint64_t v = g->ram_version[0][k] - 1;
        uint32_t gen = g->ram_generation[0][k];
        bool all = ram_counts(c, v, gen);
        for (unsigned r = 1; r < c->next.gang[0].ranks; r++)
            all = all && ((g->ram_version[r][0] == v + 1 && g->ram_generation[r][0] == gen) ||
                          (g->ram_version[r][1] == v + 1 && g->ram_generation[r][1] == gen));
        if (all && (!found || v > *version)) {
            *version = v;
            *generation = gen;
            found = true;
        }
    }
    return found;
}

static void roll_back_embedded(struct core *c, struct core_out *out)
{
    struct view *v = &c->next;
    uint64_t version = 0;
    uint32_t generation = 0;
    base_from_checkpoint(c);
    if (gang_whole(c, 0) && ram_base(c, &version, &generation) && version > v->base) {
        v->base = version;
        v->base_from = BASE_RAM;
        v->base_generation = generation;
    }
    v->generation++;
    for (unsigned s = 0; s < v->shard_count; s++)
        copy_begin(&v->shard[s], 0, COPY_PRIMARY);
    begin_generation(c);
    core_event(c, out, "rollback", (struct process_id){0},
               "to step %llu, so later steps are repeated", step_of(c, v->base));
    c->dirty = true;
}

/* ---- deaths and joins ---- */
static void promote_another(struct core *c, struct view_shard *vs)
{
    int best = -1; /* not at a visiting site: nobody could dial a primary there */
    for (unsigned i = 0; i < vs->copy_count; i++)
        if ((vs->copy[i].role == COPY_SYNC ||
             (!RULE_PROMOTE && vs->copy[i].role == COPY_COPYING)) &&
            !visiting(c, c->next.slot[vs->copy[i].slot].site) &&
            (best < 0 ||
             (c->slot[vs->copy[i].slot].joined && !c->slot[vs->copy[best].slot].joined)))
            best = (int)i;
    if (best < 0)
        return;
    if (vs->copy[best].role == COPY_COPYING) /* the rule is off: no table allows this move */
        copy_begin(vs, (unsigned)best, COPY_PRIMARY);
    else
        copy_enter(vs, (unsigned)best, COPY_PRIMARY);
}

void copies_leave(struct core *c, unsigned site)
{
    for (unsigned s = 0; s < c->next.shard_count; s++) {
        struct view_shard *vs = &c->next.shard[s];
        for (unsigned i = 0; i < vs->copy_count; i++) {
            bool was_primary = vs->copy[i].role == COPY_PRIMARY;
            if (c->next.slot[vs->copy[i].slot].site != site)
                continue;
            copy_enter(vs, i, COPY_NONE);
            if (was_primary)
                promote_another(c, vs);
        }
    }
    c->dirty = true;
}

void site_back(struct core *c, unsigned site)
{
    c->aside[site].on = false;
    if (!visiting(c, site)) /* a visitor's copies wait until it works */
        copies_come(c, site);
}

void slot_vacate(struct core *c, unsigned slot, uint32_t relaunches)
{
    struct view_slot *vslot = &c->next.slot[slot];
    c->slot[slot] = (struct slot_state){.relaunches = relaunches,
                                        .deadline_ms = c->now_ms + c->config.relaunch_ms};
    vslot->instance += RULE_NEWINST;
    vslot->up = false;
    c->dirty = true;
    for (unsigned s = 0; s < c->next.shard_count; s++) {
        struct view_shard *vs = &c->next.shard[s];
        for (unsigned i = 0; i < vs->copy_count; i++) {
            if (vs->copy[i].slot != slot)
                continue;
            bool was_primary = vs->copy[i].role == COPY_PRIMARY;
            copy_enter(vs, i, COPY_NONE);
            if (was_primary)
                promote_another(c, vs);
        }
    }
}

void slot_died(struct core *c, struct core_out *out, unsigned slot, bool counts, const char *why)
{
    const struct view_slot *vslot = &c->next.slot[slot];
    uint32_t relaunches = c->slot[slot].relaunches + (counts ? 1 : 0);
    core_event(c, out, "dead",
               (struct process_id){.role = ROLE_PS,
                                   .site = vslot->site,
                                   .index = (uint16_t)slot,
                                   .instance = vslot->instance},
               "%s", why)
        ->u.event.died = true;
    unsigned site = vslot->site;
    if (counts)
        deaths_one(
            c, out,
            (struct process_id){.role = ROLE_PS, .site = vslot->site, .index = (uint16_t)slot},
            why);
    slot_vacate(c, slot, relaunches);
    if (relaunches > SLOT_RELAUNCH_LIMIT && fails_alone(c, site))
        /* a visitor whose processes keep dying fails nobody's job but its own */
        send_away(c, out, site, STOP_FAILED, why);
    else if (relaunches > SLOT_RELAUNCH_LIMIT)
        core_give_up(
            c, out,
            "parameter server %u of site %s died %u times without progress between them (last: %s)",
            slot, c->plan.site_name[site], relaunches, why);
}

void gang_died(struct core *c, struct core_out *out, unsigned site, bool counts, const char *why)
{
    struct gang_state *g = &c->gang[site];
    uint32_t relaunches = g->relaunches + (counts ? 1 : 0);
    bool parked = g->parked;
    if (!c->next.gang[site].wanted)
        return;
    if (counts) {
        core_event(c, out, "dead", gang_process(c, site), "%s", why)->u.event.died = true;
        deaths_one(c, out, gang_process(c, site), why);
    }
    memset(g, 0, sizeof *g);
    g->relaunches = relaunches;
    g->parked = parked;
    g->since_ms = c->now_ms;
    g->patience_ms = gang_ms(c);
    snprintf(g->last_words, sizeof g->last_words, "%s", why);
    c->next.gang[site].incarnation++;
    c->dirty = true;
    if (c->plan.embedded && site == 0) {
        for (unsigned s = 0; s < c->next.slot_count; s++) {
            c->next.slot[s].instance = c->next.gang[0].incarnation;
            c->next.slot[s].up = false;
        }
        for (unsigned s = 0; s < c->next.shard_count; s++)
            copy_enter(&c->next.shard[s], 0, COPY_NONE);
        c->wants_ram_base = true;
    }
    if (counts && c->config.mode == MODE_TORCHRUN && !parked)
        torchrun_death(c, out, site, why);
    else if (relaunches > RELAUNCH_LIMIT && counts)
        deaths_too_many(c, out, site, why);
}

void slot_joined(struct core *c, struct core_out *out, unsigned slot)
{
    bool role = c->config.mode == MODE_TORCHRUN; /* each server relays messages there */
    c->next.slot[slot].up = true;
    for (unsigned s = 0; s < c->next.shard_count; s++) {
        struct view_shard *vs = &c->next.shard[s];
        for (unsigned i = 0; i < vs->copy_count; i++) {
            if (vs->copy[i].slot != slot)
                continue;
            role = true;
            if (vs->copy[i].role != COPY_NONE || visiting(c, c->next.slot[slot].site) ||
                c->aside[c->next.slot[slot].site].on)
                continue; /* a visitor's copies wait until it works */
            copy_enter(vs, i, COPY_COPYING);
            c->dirty = true;
        }
    }
    if (role && !c->dirty) {
        /* Others need its address; that changes nobody's role, so it is no new view. */
        c->view.slot[slot].up = true;
        core_act(out, CORE_SEND_VIEW);
    }
}

void view_promote(struct core *c, unsigned shard, uint8_t complete_mask)
{
    struct view_shard *vs = &c->next.shard[shard];
    for (unsigned i = 0; i < vs->copy_count; i++)
        if (vs->copy[i].role == COPY_COPYING && (complete_mask >> i & 1 || !RULE_COMPLETE)) {
            copy_enter(vs, i, COPY_SYNC);
            c->dirty = true;
        }
}

/* ---- silence ---- */
static bool has_role(const struct core *c, unsigned slot)
{
    for (unsigned s = 0; s < c->next.shard_count; s++)
        for (unsigned i = 0; i < c->next.shard[s].copy_count; i++)
            if (c->next.shard[s].copy[i].slot == slot && c->next.shard[s].copy[i].role != COPY_NONE)
                return true;
    return false;
}

static void slot_lease(struct core *c, struct core_out *out, unsigned slot)
{
    struct slot_state *s = &c->slot[slot];
    const unsigned site = c->next.slot[slot].site;
    if (!s->joined && visiting(c, site) && core_site_has_left(c, site))
        s->offered = false; /* nobody will start it */
    if (pauses_excuse(c, site))
        return;
    if (s->joined && c->now_ms - s->heard_ms > silence_ms(c))
        slot_died(c, out, slot, true, deaths_silent(!s->linked));
    else if (!s->joined && own_awaits_servers(c))
        s->deadline_ms = c->now_ms + c->config.relaunch_ms;
    else if (!s->joined && c->now_ms > s->deadline_ms + silence_ms(c) - c->config.lease_ms &&
             (s->offered || has_role(c, slot)))
        slot_died(c, out, slot, false, deaths_absent(c->agent[site].is_cut_off));
}

static bool another_gang_works(const struct core *c, unsigned site)
{
    for (unsigned i = 0; i < c->next.site_count; i++)
        if (i != site && gang_place(c, i) == GANG_PLACED && gang_whole(c, i))
            return true;
    return false;
}

static void gang_lease(struct core *c, struct core_out *out, unsigned site)
{
    struct gang_state *g = &c->gang[site];
    if (!c->next.gang[site].wanted || !gang_needed(c, site) || pauses_excuse(c, site))
        return;
    for (unsigned r = 0; r < c->next.gang[site].ranks; r++)
        if (rank_set_has(&g->joined, r) && c->now_ms - g->rank[r].heard_ms > silence_ms(c)) {
            gang_died(c, out, site, true, deaths_silent(!rank_set_has(&g->linked, r)));
            return;
        }
    uint64_t age = c->now_ms - g->since_ms;
    if (gang_whole(c, site)) {
        gang_unpark(c, site);
        return;
    }
    /* A script may prepare its data for hours before it joins, and own_wait moves its lane. */
    if (c->plan.own && g->patience_ms >= gang_ms(c) && RULE_OWNSLOW &&
        !(c->config.gang_ms_is_set && c->agent[site].joined))
        return;
    if (age > g->patience_ms + gang_ms(c) || (g->patience_ms < gang_ms(c) && age > g->patience_ms))
        deaths_not_joined(c, out, site, age);
    else if (age > g->patience_ms && gang_place(c, site) == GANG_PLACED &&
             another_gang_works(c, site)) {
        gang_enter(c, site, GANG_PARKED);
        core_event(c, out, "lanes moved", gang_process(c, site),
                   "its ranks did not return within %llu ms", (unsigned long long)g->patience_ms);
    }
}

/* This process was stopped or starved: it has not yet read what the others said meanwhile. */
void view_slept(struct core *c, uint64_t ms)
{
    for (unsigned i = 0; i < SITES_LIMIT; i++) {
        c->agent[i].heard_ms = MIN(c->agent[i].heard_ms + ms, c->now_ms);
        c->gang[i].since_ms = MIN(c->gang[i].since_ms + ms, c->now_ms);
        c->gang[i].owes_ms = MIN(c->gang[i].owes_ms + ms, c->now_ms);
        for (unsigned r = 0; r < c->next.gang[i].ranks; r++)
            c->gang[i].rank[r].heard_ms = MIN(c->gang[i].rank[r].heard_ms + ms, c->now_ms);
    }
    c->silence.waits_ms = MIN(c->silence.waits_ms + ms, c->now_ms);
    c->silence.moved_ms = MIN(c->silence.moved_ms + ms, c->now_ms);
    for (unsigned s = 0; s < SLOTS_LIMIT; s++) {
        c->slot[s].heard_ms = MIN(c->slot[s].heard_ms + ms, c->now_ms);
        c->slot[s].deadline_ms += ms;
    }
}

void view_leases(struct core *c, struct core_out *out)
{
    for (unsigned i = 0; i < c->next.site_count; i++) {
        if (c->now_ms - c->agent[i].heard_ms <= silence_ms(c))
            continue;
        c->agent[i].joined = false;
        if (!own_has_lane(c, i) || !RULE_OWNWAIT)
            site_left(c, out, i, deaths_silent(c->agent[i].is_cut_off));
    }
    for (unsigned s = 0; s < c->next.slot_count && !c->plan.embedded && !core_over(c); s++)
        slot_lease(c, out, s);
    for (unsigned i = 0; i < c->next.site_count && !core_over(c); i++)
        gang_lease(c, out, i);
}

/* ---- lanes ---- */
static void plan_lanes(struct core *c)
{
    struct view *v = &c->next;
    struct lane_range lanes[SITES_LIMIT];
    placement_lanes(&c->config.placement, v, working_sites(c), &c->cut, lanes);
    for (unsigned i = 0; i < v->site_count; i++)
        if (!lane_range_eq(lanes[i], v->gang[i].lanes)) {
            v->gang[i].lanes = lanes[i];
            c->dirty = true;
        }
}

/* ---- one new view for all that an event changed ---- */
bool view_copies_lost(const struct core *c)
{
    for (unsigned s = 0; s < c->next.shard_count; s++) {
        bool alive = false;
        for (unsigned i = 0; i < c->next.shard[s].copy_count; i++)
            alive = alive || (view_in_sync(c->next.shard[s].copy[i].role) &&
                              !visiting(c, c->next.slot[c->next.shard[s].copy[i].slot].site));
        if (!alive)
            return true;
    }
    return false;
}

void view_settle(struct core *c, struct core_out *out)
{
    torchrun_settle(c, out);
    if (!c->started || core_over(c))
        return;
    bool nothing_to_lose = c->plan.own
                               ? !own_needs_servers(c)
                               : c->phase == CORE_FINISHING && ckpt_durable_at(c, c->plan.rounds);
    if (!c->plan.embedded && !nothing_to_lose && (view_copies_lost(c) || own_lost_last(c)))
        view_roll_back(c, out);
    if (c->plan.embedded && c->wants_ram_base &&
        (gang_whole(c, 0) || c->now_ms - c->gang[0].since_ms > gang_ms(c)))
        roll_back_embedded(c, out);
    plan_lanes(c);
    if (!c->dirty || core_over(c))
        return;
    struct log_entry entry = {.kind = LOG_VIEW};
    c->dirty = false;
    c->next.number = c->view.number + 1;
    c->next.log_position = c->position;
    c->view = c->next;
    rounds_new_view(c);
    entry.u.view = c->view;
    core_append(c, out, &entry, RULE_VIEWSYNC);
    for (unsigned s = 0; s < c->view.slot_count; s++)
        if (slot_has_agent(c, s) && !c->slot[s].offered) {
            c->slot[s].offered = true;
            c->slot[s].deadline_ms = c->now_ms + c->config.relaunch_ms;
        }
    core_act(out, CORE_SEND_VIEW);
}
