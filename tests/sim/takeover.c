/* The loss of a hub, what its user and the sites then do, and the invariants T1 to T3 and T5. Only
 * one leader lives at a time; model/takeover.c has those that run side by side. */
#include <string.h>

#include "lib/base/base.h"
#include "tests/sim/sim.h"

enum { TAKES_OVER, CHANGES_OVER };

void takeover_knobs(struct world *w)
{
    struct knobs *k = &w->k;
    static const enum msg_type aims[] = {MSG_COMMIT, MSG_PULLREPLY, MSG_CONTRIBUTE, MSG_SAVED};
    unsigned count = odds(w, 300) ? 2 : 1;
    k->only_drains = false;
    k->fault_count = MIN(k->fault_count, (unsigned)ARRAY_LEN(k->fault) - count);
    /* Other faults come after a takeover, too. */
    for (unsigned i = 0; i < k->fault_count; i++)
        k->fault[i].at_us += odds(w, 500) ? chance(w, 8000000) : 0;
    for (unsigned i = 0; i < count; i++) {
        enum msg_type aim = aims[chance(w, ARRAY_LEN(aims))];
        bool at_message = i == 0 && odds(w, 600);
        k->fault[k->fault_count++] =
            (struct fault){.kind = FAULT_TAKEOVER,
                           .at_us = 1000000 + chance(w, 5000000 + (i * 6000000ULL)),
                           .message = at_message ? (int32_t)aim : -1,
                           .nth = 1 + (uint32_t)chance(w, aim == MSG_SAVED ? 4 : 5ULL * k->rounds)};
    }
    k->faults_end_us += 10000000;
    k->limit_us += 20000000;
}

static void kill_site(struct world *w, unsigned site, const char *why)
{
    for (int i = 1; i <= w->proc_count; i++)
        if (w->proc[i]->site == site) {
            w->proc[i]->killed_by_agent = true;
            proc_kill(w, w->proc[i], why);
        }
}

void takeover_lose_hub(struct world *w)
{
    struct leaders *l = &w->leaders;
    const struct view *newest = log_newest_view(w);
    if (l->no_hub || w->finished)
        return;
    l->no_hub = true;
    l->generation_before = MAX(l->generation_before, newest ? newest->generation : 0);
    w->log.owner++;
    kill_site(w, 0, "the hub is lost");
    at(w, 100000 + chance(w, 3000000), EV_TAKEOVER, 0, TAKES_OVER, 0, 0);
}

/* A user whom a site refuses, because it follows a higher leader, takes over again. */
static uint32_t highest_followed(const struct world *w)
{
    uint32_t leader = w->leaders.hub.leader;
    for (unsigned site = 1; site < w->k.sites; site++)
        leader = MAX(leader, w->leaders.follows[site]);
    return leader;
}

/* Its user has agreed to lose what only that site has. */
static void may_lose_steps(struct world *w, uint8_t sites)
{
    w->script.left_out |= sites;
    w->script.absent |= sites;
}

/* The old hub has come back for a while, and trained that site alone from its checkpoint. */
static void train_with_old_hub(struct world *w, unsigned site)
{
    struct leaders *l = &w->leaders;
    struct script_site *s = &w->site[site].script;
    struct state state =
        s->checkpoint[0].key.generation ? s->checkpoint[0] : script_first_state(w, site);
    if (l->follows[site] != l->hub.leader || l->generation_before <= l->hub.leader * LEADER_SPAN ||
        (l->hub.leader && !l->has_met) || state.key.step + 1 >= w->k.rounds)
        return;
    trace(w, "the old hub trains site %u from step %lu", site, state.key.step);
    kill_site(w, site, "the old hub resumes");
    script_lose_memory(w, site);
    w->script.absent |= (uint8_t)(1U << (3 - site));
    /* A hub that has taken over begins without the other site only if its user gives that up. */
    if (w->script.generation / LEADER_SPAN < l->hub.leader) {
        may_lose_steps(w, (uint8_t)(1U << (3 - site)));
        floor_abandon(w, (struct key){l->generation_before + 1, 0, state.key.step});
    }
    state.key.generation = ++l->generation_before;
    state.members = (uint8_t)(1U << site);
    state.ranks = (uint8_t)w->k.ranks[site];
    s->memory.slot[0] = state;
    state.after = state.key;
    state.key.round++;
    state.chain = hash2(state.chain, state.private_chain);
    state.other_batch = true;
    script_end_step(&state);
    s->memory.slot[1] = state;
    l->mirror[site] = (struct msg_mirror){state.key.generation, state.after.step};
}

static void choose_taker(struct world *w)
{
    struct leaders *l = &w->leaders;
    unsigned taker = 1 + (unsigned)chance(w, w->k.sites - 1);
    taker = w->site[taker].gone_for_good ? 3 - taker : taker;
    if (w->k.sites == 3 && !w->store.on && hash2(w->seed, 3134) % 6 == 0)
        train_with_old_hub(w, 3 - taker);
    uint8_t own = (uint8_t)(1U << taker), others = (uint8_t)((1U << w->k.sites) - 2 - own);
    l->alone = l->mirror[taker].generation && odds(w, 400);
    l->hub = (struct takeover){.leader = leader_next(highest_followed(w), taker),
                               .needed = l->alone ? own : own | others,
                               .optional = l->alone ? others : 0,
                               .step = l->mirror[taker].step};
    l->taker = taker;
    l->given_up = 0;
}

/* Every disk is lost. run/resume/restore_hub.c makes a new hub from the newest copy. */
static void restore_hub(struct world *w, const struct state *copy)
{
    struct leaders *l = &w->leaders;
    for (unsigned site = 1; site < w->k.sites; site++) {
        kill_site(w, site, "every disk is lost");
        script_lose_memory(w, site);
        hub_lose_disk(w, site);
        l->mirror[site] = (struct msg_mirror){0};
    }
    l->hub = (struct takeover){.leader = leader_next(highest_followed(w), 0),
                               .needed = copy->members,
                               .step = copy->key.step};
    l->taker = 0;
    l->alone = false;
    l->given_up = (uint8_t)~copy->members;
}

static void take_over(struct world *w)
{
    struct leaders *l = &w->leaders;
    if (w->store.count && !store_is_down(w) && odds(w, 400))
        restore_hub(w, &store_newest(w, UINT32_MAX)->state);
    else
        choose_taker(w);
    unsigned taker = l->taker;
    l->no_hub = l->has_met = false;
    l->heard_step = 0;
    l->has_told_loss = l->has_trained = false;
    trace(w, "site %u takes over as leader %u at step %lu%s", taker, l->hub.leader, l->hub.step,
          l->alone ? ", alone" : "");
    kill_site(w, 0, "another machine is the hub");
    w->log.count = w->log.durable = 0;
    w->log.owner++;
    w->site[0] = (struct site){.up = true};
    memset(w->script.logged, 0, sizeof w->script.logged);
    w->script.logged_step = 0;
    l->follows[0] = l->hub.leader;
    w->coordinator_fresh = true;
    at(w, 100000, EV_COORDINATOR, 0, 1, 0, 0);
    for (unsigned site = 1; site < w->k.sites; site++)
        at(w, chance(w, site == taker && odds(w, 800) ? 500000 : 9000000), EV_TAKEOVER, 0,
           CHANGES_OVER, site, l->hub.leader);
}

void takeover_event(struct world *w, const struct event *e)
{
    if (e->a == TAKES_OVER) {
        take_over(w);
    } else if (e->c > w->leaders.follows[e->b]) {
        trace(w, "site %lu follows leader %lu", e->b, e->c);
        w->leaders.follows[e->b] = (uint32_t)e->c;
        kill_site(w, (unsigned)e->b, "its site follows another leader");
    }
}

bool takeover_follows(const struct world *w, const struct proc *p)
{
    return w->leaders.follows[p->site] == w->leaders.hub.leader;
}

bool takeover_keeps_seals(const struct world *w, const struct proc *agent)
{
    uint32_t heard = w->leaders.mirror[agent->site].generation;
    return heard && agent->have_view && agent->view.generation != heard;
}

static void send_mirror(struct world *w, struct proc *p)
{
    struct msg_mirror m;
    bool has = core_mirror(p->coordinator.core, &m);
    for (int i = 1; has && i <= w->proc_count && p->alive; i++) {
        const struct proc *q = w->proc[i];
        const struct msg_mirror *heard = &w->leaders.mirror[q->site];
        if (q->alive && q->kind == ROLE_AGENT && q->site > 0 && q->linked_to == p->pid &&
            q->accepted && (heard->generation != m.generation || (m.step && heard->step != m.step)))
            send_to(w, p, 0, 0, q->pid, MSG_MIRROR, &m, NULL);
    }
}

static void check_loss_is_told(struct world *w, const struct proc *p)
{
    struct leaders *l = &w->leaders;
    const struct core *c = p->coordinator.core;
    struct msg_mirror m;
    if (l->has_trained || p->coordinator.owner != w->log.owner || core_phase(c) >= CORE_DONE ||
        !core_mirror(c, &m))
        return;
    l->has_trained = true;
    if (core_step(c) < l->heard_step && !l->has_told_loss)
        violate(w, "T5: the run is at step %lu without a notice, but a site has heard of step %lu",
                core_step(c), l->heard_step);
}

/* The mirror follows the JOIN on the same stream. */
void takeover_agent_joins(struct world *w, struct proc *p, unsigned site)
{
    struct leaders *l = &w->leaders;
    if (p->coordinator.owner != w->log.owner)
        return;
    if (l->mirror[site].generation / LEADER_SPAN < l->hub.leader)
        l->heard_step = MAX(l->heard_step, l->mirror[site].step);
    if (core_on_mirror(p->coordinator.core, &l->mirror[site]))
        l->hub = *core_takeover(p->coordinator.core);
}

/* A site may be lost for good after the notice that named it. Its user gives it up then, too. */
void takeover_tick(struct world *w, struct proc *p)
{
    check_loss_is_told(w, p);
    for (unsigned site = 1; site < w->k.sites && w->leaders.hub.leader; site++) {
        struct site_wait wait = core_site_wait(p->coordinator.core, site);
        if (w->site[site].gone_for_good && wait.awaited && !wait.has_lane && odds(w, 20))
            at(w, 100000, EV_STOP, 0, 1, site, true);
        /* A second loss takes back that it was for good, but has no agent to restart. */
        if (!w->site[site].gone_for_good && wait.awaited && !wait.has_lane && w->calm)
            at(w, 1000, EV_START, 0, ROLE_AGENT, site, 0);
    }
    send_mirror(w, p);
}

void takeover_heard(struct world *w, unsigned site, struct msg_mirror m)
{
    m.step = m.step ? m.step : w->leaders.mirror[site].step;
    w->leaders.mirror[site] = m;
}

uint64_t takeover_offer(uint32_t generation, struct key held)
{
    uint32_t first = generation - (generation % LEADER_SPAN);
    uint64_t offered = held.step + (first && first <= held.generation ? LEADER_OFFERS_OWN : 0);
    decided_offer(held, generation, offered);
    return offered;
}

void takeover_given_up(struct world *w, const struct proc *p, unsigned site)
{
    if (!w->leaders.hub.leader || p->coordinator.owner != w->log.owner)
        return;
    w->leaders.hub = *core_takeover(p->coordinator.core);
    w->leaders.given_up |= (uint8_t)(1U << site);
}

void takeover_check_loss(struct world *w)
{
    w->leaders.has_told_loss = true;
    /* A mirror may come late, and name a step whose loss is already excused. */
    bool was_lost = w->excuses && w->script.committed_step < w->leaders.hub.step;
    if (!script_stale(w) && !was_lost)
        violate(w, "W3: a takeover loses steps, though all sites have their seals");
}

/* The first round of a leader decides between the states of earlier ones. */
void takeover_committed(struct world *w, const struct record *r)
{
    struct leaders *l = &w->leaders;
    const struct node *sum = script_sum(w, r);
    uint64_t held = 0;
    uint8_t absent = 0;
    if (r->generation <= l->generation_before)
        violate(w, "T1: generation %u is not above those of earlier leaders", r->generation);
    if (!l->hub.leader || l->has_met || restore_is_pending(w, sum))
        return;
    l->has_met = true;
    for (unsigned site = 1; site < w->k.sites; site++) {
        const struct note *note = script_note(w, sum, site);
        absent |= note ? 0 : 1U << site;
        for (unsigned i = 0; note && i < note->hold_count; i++)
            held = MAX(held, note->holds[i].key.step);
    }
    uint8_t unasked = absent & (uint8_t)~l->given_up;
    if (unasked && (!l->alone || unasked >> l->taker & 1))
        violate(w, "T2: the first meeting of leader %u lacks sites %x", l->hub.leader, unasked);
    else if (unasked && held < l->hub.step)
        violate(w, "T3: sites with step %lu go on alone, but the mirror has step %lu", held,
                l->hub.step);
    if (absent)
        may_lose_steps(w, absent);
}
