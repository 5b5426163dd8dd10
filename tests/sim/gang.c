/* A gang: the ranks of one site, each with its real core (client/core.h), behind a simulated shell.
 * What client/rounds.c and collectives/ do with floats happens here with hashes. In half of the
 * seeds its ranks hear of a view at different times. */
#include "tests/sim/sim.h"

#include <string.h>

#include "lib/base/base.h"

static bool member(const struct proc *p)
{
    return p->have_view && p->have_plan && p->view.gang[p->site].incarnation == p->instance;
}

static void send_slot(struct world *w, struct proc *p, unsigned r, uint8_t slot, enum msg_type type,
                      const void *m, const struct payload *payload)
{
    struct proc *q = p;
    if (slot == UINT8_MAX)
        return;
    if (!w->k.embedded)
        q = proc_find(w, ROLE_PS, p->view.slot[slot].site, slot, p->view.slot[slot].instance);
    if (q)
        send_to(w, p, (uint16_t)r, (uint8_t)r, q->pid, type, m, payload);
}

/* ---- what the cores say ---- */
static void contribute(struct world *w, struct proc *p, unsigned r, const struct rank_action *a)
{
    const struct gang *g = &p->gang;
    struct rank_cursor at = {0};
    struct msg_contribute m;
    /* the computation that the name must stand for */
    uint32_t attempt = name_attempt(p->site, p->instance, g->core[r].turn);
    while (p->alive && rank_contribution(&g->core[r], a, &at, &m)) {
        struct payload payload = {.node = g->node,
                                  .settings = truth_settings(w, g->digest, m.round),
                                  .count = m.block_count};
        m.totals = truth_totals(w, g->digest, m.round, m.name.lanes);
        for (unsigned b = 0; b < m.block_count; b++)
            for (unsigned l = m.name.lanes.lo; l < m.name.lanes.hi; l++)
                payload.v[b] += truth_lane(w, g->digest, m.round, l,
                                           w->k.shard_first[m.shard] + m.block_first + b, attempt);
        if (w->k.script)
            script_fill(w, p, &m, &payload);
        send_slot(w, p, r, a->slot, MSG_CONTRIBUTE, &m, &payload);
    }
}

static void seed(struct world *w, struct proc *p, unsigned r, const struct rank_action *a)
{
    struct rank_cursor at = {0};
    struct msg_seed m;
    while (p->alive && rank_seeding(&p->gang.core[r], a, &at, &m)) {
        struct payload payload = {.count = m.block_count};
        for (unsigned b = 0; b < m.block_count; b++)
            payload.v[b] = truth_seed(w, w->k.shard_first[m.shard] + m.block_first + b);
        send_slot(w, p, r, a->slot, MSG_SEED, &m, &payload);
    }
}

static void execute(struct world *w, struct proc *p, unsigned r)
{
    const struct rank_out *out = w->rank_out;
    if (p->gang.core[r].wrong_move)
        violate(w, "a rank makes a move that RANK_MOVES lacks");
    for (uint32_t i = 0; i < out->count && p->alive; i++) {
        const struct rank_action *a = &out->action[i];
        switch (a->kind) {
        case RANK_PULL: send_slot(w, p, r, a->slot, MSG_PULL, &a->u.pull, NULL); break;
        case RANK_OFFER: send_slot(w, p, r, a->slot, MSG_OFFER, &a->u.offer, NULL); break;
        case RANK_CONTRIBUTE: contribute(w, p, r, a); break;
        case RANK_SEED: seed(w, p, r, a); break;
        case RANK_MAKE_SEED: p->gang.core[r].has_seed = true; break;
        }
    }
}

/* ---- the trainers ---- */
static void open_gang(struct world *w, struct proc *p, struct lane_range lanes)
{
    struct gang *g = &p->gang;
    g->lanes = lanes;
    memset(g->of, 0, sizeof g->of);
    for (unsigned r = 0; r < g->ranks; r++) {
        unsigned n = w->k.blocks, first = n * r / g->ranks, end = n * (r + 1) / g->ranks;
        if (w->k.embedded) {
            first = w->k.shard_first[r];
            end = first + w->k.shard_blocks[r];
        }
        rank_open(&g->core[r], lanes, first, end - first);
    }
}

static void configure(struct world *w, struct proc *p)
{
    struct gang *g = &p->gang;
    for (unsigned b = 0; b < SIM_BLOCKS; b++)
        g->block[b].elems = 1;
    for (unsigned r = 0; r < g->ranks; r++) {
        struct rank_config *c = &g->core[r].config;
        *c = (struct rank_config){.site = p->site,
                                  .index = (uint16_t)r,
                                  .instance = p->instance,
                                  .embedded = w->k.embedded,
                                  .sparse = w->k.script,
                                  .shard_count = (uint8_t)w->k.shards,
                                  .block_count = w->k.blocks,
                                  .held = g->held[r],
                                  .block = g->block,
                                  .rounds = w->k.script ? OWN_ROUNDS : w->k.rounds,
                                  .ask_again_ms = w->k.resend_ms,
                                  .offer_ms = w->k.resend_ms,
                                  .at_once = 1 + w->seed % 4,
                                  .near_elems = 1 + w->seed % 3,
                                  .far_elems = 1 + w->seed % 2,
                                  .window = 1 + w->seed % 5};
        for (unsigned s = 0; s < w->k.shards; s++) {
            c->shard[s].first = w->k.shard_first[s];
            c->shard[s].count = w->k.shard_blocks[s];
        }
    }
    g->configured = true;
}

void gang_rank_goes_on(struct world *w, struct proc *p, unsigned r)
{
    rank_on_trainer(&p->gang.core[r], w->now_us / 1000, w->rank_out);
    execute(w, p, r);
}

static void go_on(struct world *w, struct proc *p)
{
    for (unsigned r = 0; r < p->gang.ranks && p->alive; r++)
        gang_rank_goes_on(w, p, r);
}

static void wait_again(struct world *w, struct proc *p)
{
    for (unsigned r = 0; r < p->gang.ranks; r++)
        rank_wait(&p->gang.core[r]);
    go_on(w, p);
}

static void leave(struct world *w, struct proc *p)
{
    struct gang *g = &p->gang;
    g->finished = true;
    trace(w, "gang pid %d has the last version", p->pid);
    for (unsigned r = 0; r < g->ranks && p->alive; r++) {
        struct msg_heartbeat m = {.who = {ROLE_WORKER, p->site, (uint16_t)r, p->instance},
                                  .version = g->round - 1};
        if (p->linked_to)
            send_to(w, p, (uint16_t)r, 0, p->linked_to, MSG_HEARTBEAT, &m, NULL);
    }
}

/* Rule S6: a forward pass runs on blocks of one (generation, round). */
static void begin_step(struct world *w, struct proc *p)
{
    struct gang *g = &p->gang;
    uint64_t version = g->core[0].target;
    g->node = g->of[0];
    for (unsigned b = 0; b < w->k.blocks; b++)
        if (g->of[b] != g->node)
            violate(w, "S6: a forward pass combines blocks of two histories at version %lu",
                    version);
    if (!g->node || g->node->version != version ||
        truth_digest(w, g->w) != truth_digest(w, g->node->w)) {
        violate(w, "S6: a gang pulled blocks that are not version %lu", version);
        return;
    }
    g->digest = truth_digest(w, g->w);
    g->round = version + 1;
    for (unsigned r = 0; r < g->ranks; r++)
        rank_compute(&g->core[r]);
    if (version >= w->k.rounds) {
        leave(w, p);
        return;
    }
    uint64_t compute_us = 1000 + chance(w, w->k.compute_us);
    g->compute_token++;
    if (pace_is_local(w->k.pace))
        local_steps_begin(w, p, compute_us);
    else
        at(w, compute_us, EV_COMPUTED, p->pid, g->compute_token, 0, 0);
}

/* False: a rank has not heard of the newest view yet, and all wait for it. */
static bool change_lanes(struct world *w, struct proc *p)
{
    struct gang *g = &p->gang;
    uint64_t votes[SIM_RANKS];
    struct lane_range lanes;
    uint32_t newest;
    for (unsigned r = 0; r < g->ranks; r++)
        votes[r] = rank_lanes_vote(&g->core[r]);
    g->changing = !rank_lanes_agreed(votes, g->ranks, &lanes, &newest);
    if (g->changing || lane_range_eq(lanes, g->lanes))
        return !g->changing;
    for (unsigned r = 0; r < g->ranks; r++)
        rank_close(&g->core[r]);
    open_gang(w, p, lanes);
    return true;
}

/* Each trainer votes when it has its blocks; all go on when all have voted. */
static bool vote(struct world *w, struct proc *p, enum rank_accord *out)
{
    struct gang *g = &p->gang;
    bool all = true;
    for (unsigned r = 0; r < g->ranks; r++) {
        struct rank_core *c = &g->core[r];
        if (c->phase == RANK_WAITING && (rank_level(c) || rank_other_lanes(c)))
            g->vote[r] = rank_vote(c, false);
        all = all && c->phase == RANK_AGREEING;
    }
    for (unsigned r = 0; r < g->ranks && all; r++) {
        enum rank_accord said = rank_agreed(&g->core[r], g->vote, g->ranks);
        if (r > 0 && said != *out)
            violate(w, "ranks make different things of the same votes");
        *out = said;
    }
    return all;
}

static void settle(struct world *w, struct proc *p)
{
    enum rank_accord accord = RANK_LANES;
    if (w->k.script && p->alive)
        script_settle(w, p);
    while (!w->k.script && p->alive && member(p) && !w->violation[0]) {
        if (!p->gang.changing && !vote(w, p, &accord))
            return;
        if (accord == RANK_STEP) {
            begin_step(w, p);
            return;
        }
        if (accord == RANK_LANES && !change_lanes(w, p))
            return;
        wait_again(w, p);
    }
}

/* Some trainers do something else before they want the next version. */
void gang_computed(struct world *w, struct proc *p, uint64_t token, bool wants_next)
{
    struct gang *g = &p->gang;
    struct lane_range node[LANE_NODES_MAX];
    if (token != g->compute_token)
        return;
    if (!wants_next) {
        unsigned nodes = lane_nodes(w->k.lanes, g->lanes, node);
        for (unsigned r = 0; r < g->ranks; r++)
            rank_reduced(&g->core[r], node, nodes);
        go_on(w, p);
        uint64_t pause = hash2(w->seed, token) % 4 ? 0 : hash2(w->seed, token + 1) % 1000000;
        at(w, pause, EV_COMPUTED, p->pid, token, true, 0);
        return;
    }
    wait_again(w, p);
    settle(w, p);
}

/* ---- events ---- */
uint32_t gang_needs(const struct proc *p)
{
    uint32_t slots = 0;
    for (unsigned r = 0; r < p->gang.ranks && !p->gang.finished; r++)
        if (!p->gang.core[r].config.sparse || !rank_other_lanes(&p->gang.core[r]))
            slots |= rank_needs(&p->gang.core[r]);
    return slots;
}

void gang_ready(struct world *w, struct proc *p)
{
    if (!member(p) || p->view.gang[p->site].lanes.lo < p->view.gang[p->site].lanes.hi)
        return;
    for (unsigned s = 0; s < w->k.shards && !w->k.embedded; s++) {
        uint8_t slot = rank_primary(&p->gang.core[0], s);
        if (slot != UINT8_MAX && hole_between(w, p->site, p->view.slot[slot].site))
            return;
    }
    for (unsigned r = 0; r < p->gang.ranks && p->alive && p->linked_to; r++) {
        struct msg_ready m = {.who = {ROLE_WORKER, p->site, (uint16_t)r, p->instance}};
        send_to(w, p, (uint16_t)r, 0, p->linked_to, MSG_READY, &m, NULL);
    }
}

void gang_rank_view(struct world *w, struct proc *p, unsigned r)
{
    struct gang *g = &p->gang;
    if (g->finished || g->core[r].view.number == p->view.number)
        return;
    rank_on_view(&g->core[r], w->now_us / 1000, &p->view, w->rank_out);
    execute(w, p, r);
    if (g->configured)
        settle(w, p);
}

void gang_view(struct world *w, struct proc *p)
{
    struct gang *g = &p->gang;
    bool together = !g->configured || hash2(w->seed, 9191) % 2;
    if (!p->have_view || g->finished)
        return;
    for (unsigned r = 0; r < g->ranks && p->alive; r++)
        if (r == 0 || together)
            gang_rank_view(w, p, r);
        else
            at(w, chance(w, 300000), EV_VIEW, p->pid, r, 0, 0);
    if (p->alive)
        gang_ready(w, p);
    if (!p->alive || !member(p) || g->configured)
        return;
    configure(w, p);
    if (w->k.script) {
        script_start(w, p);
        return;
    }
    open_gang(w, p, (struct lane_range){0, 0});
    wait_again(w, p);
    settle(w, p);
}

void gang_reply(struct world *w, struct proc *p, const struct packet *packet,
                const struct msg_pullreply *m)
{
    struct gang *g = &p->gang;
    unsigned r = packet->rank;
    if (g->finished || r >= g->ranks)
        return;
    bool mine = rank_on_reply(&g->core[r], w->now_us / 1000, m, w->rank_out);
    execute(w, p, r);
    if (!mine || !p->alive)
        return;
    bool told = m->record.round != UINT64_MAX || m->block_count > 0;
    if (m->version > 0 && told && packet->payload.node &&
        (m->record.flags ^ packet->payload.node->record.flags) & RECORD_SKIPPED)
        violate(w, "S9: a rank is told wrongly whether the step before version %lu was skipped",
                m->version);
    for (unsigned b = 0; b < m->block_count; b++) {
        g->w[w->k.shard_first[m->shard] + m->block_first + b] = packet->payload.v[b];
        g->of[w->k.shard_first[m->shard] + m->block_first + b] = packet->payload.node;
    }
    rank_stored(&g->core[r], w->now_us / 1000, m, w->rank_out);
    execute(w, p, r);
    settle(w, p);
}

void gang_wanted(struct world *w, struct proc *p, const struct packet *packet,
                 const struct msg_wanted *m)
{
    if (p->gang.finished || packet->rank >= p->gang.ranks)
        return;
    rank_on_wanted(&p->gang.core[packet->rank], w->now_us / 1000, packet->from_slot, m,
                   w->rank_out);
    execute(w, p, packet->rank);
}

void gang_tick(struct world *w, struct proc *p)
{
    static const struct rank_traffic none;
    for (unsigned r = 0; r < p->gang.ranks && p->alive && !p->gang.finished; r++) {
        rank_on_tick(&p->gang.core[r], w->now_us / 1000, &none, w->rank_out);
        execute(w, p, r);
    }
}
