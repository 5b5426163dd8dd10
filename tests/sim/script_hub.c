/* Own-loop runs with a hub: their knobs and faults, the hub's fetch, its user, and the invariants
 * H1 and H2. */
#include <string.h>

#include "lib/base/base.h"
#include "tests/sim/sim.h"

/* ---- knobs ---- */
void hub_sites(struct world *w)
{
    struct knobs *k = &w->k;
    k->embedded = false;
    k->sites = odds(w, 850) ? 3 : 2;
    for (unsigned i = 0; i < k->sites; i++)
        k->ranks[i] = i ? 1 + (unsigned)chance(w, SIM_RANKS) : 0;
}

void hub_knobs(struct world *w)
{
    struct knobs *k = &w->k;
    k->slots = k->sites;
    k->two_hosts = k->hole.on = false;
    k->only_drains = odds(w, 200);
    if (k->only_drains)
        k->loss = 0;
    for (unsigned i = 0; i < k->fault_count; i++) {
        struct fault *f = &k->fault[i];
        if (k->only_drains || odds(w, 400))
            f->kind = k->only_drains || odds(w, 400) ? FAULT_DRAIN : FAULT_SITE;
        f->at_us += chance(w, 3000000); /* the sites come late */
    }
    k->faults_end_us += 3000000;
    k->limit_us += 3000000;
    if (w->store.on)
        store_knobs(w);
    if (k->takeovers)
        takeover_knobs(w);
}

/* ---- faults ---- */
/* The hub waits for such a site without a limit. The notice and the loss come in either order. */
static void give_up_if_lost(struct world *w, unsigned site)
{
    if (w->site[site].script.needed && w->site[site].gone_for_good)
        at(w, 100000, EV_STOP, 0, 1, site, true);
}

/* One site at most stays away for good. Another may come back as a new machine. */
void hub_site_lost(struct world *w, unsigned site)
{
    struct site *s = &w->site[site];
    s->gone_for_good = s->gone_for_good && w->k.sites == 3 && !w->site[3 - site].gone_for_good;
    if (site > 0 && odds(w, 300))
        hub_lose_disk(w, site);
    give_up_if_lost(w, site);
}

void hub_lose_disk(struct world *w, unsigned site)
{
    trace(w, "site %u loses its disk", site);
    w->site[site].script.drained = false;
    memset(w->site[site].script.checkpoint, 0, sizeof w->site[site].script.checkpoint);
}

unsigned hub_drained_site(struct world *w)
{
    return w->k.hub ? 1 + (unsigned)chance(w, w->k.sites - 1) : w->k.sites - 1;
}

/* The agent of a site that is sent away removes its seals, and Slurm may queue the site. */
void hub_agent_stopped(struct world *w, const struct proc *agent, uint8_t why)
{
    unsigned site = agent->site;
    struct site *s = &w->site[site];
    if (site == 0 || (why != STOP_DRAINED && why != STOP_FAILED))
        return;
    for (int i = 1; i <= w->proc_count; i++)
        if (w->proc[i]->site == site)
            proc_kill(w, w->proc[i], "its site has left");
    if (!takeover_keeps_seals(w, agent))
        script_lose_memory(w, site);
    s->script.drained = s->script.drained || why == STOP_DRAINED;
    s->up = false;
    s->back_us = w->now_us + (1000 * chance(w, 2 * w->k.relaunch_ms));
}

/* ---- the last checkpoint ---- */
bool hub_fetches(struct world *w, struct proc *p)
{
    struct msg_saved m;
    if (!core_hub_source(p->coordinator.core, &m) || !odds(w, 200))
        return false;
    const struct proc *agent = proc_find(w, ROLE_AGENT, m.site, 0, 0);
    if (!agent || agent->linked_to != p->pid)
        return false;
    for (unsigned i = 0; i < SCRIPT_CHECKPOINTS; i++) {
        const struct state *copy = &w->site[m.site].script.checkpoint[i];
        if (copy->key.generation && copy->key.step == m.step) {
            w->site[0].script.checkpoint[0] = *copy;
            m.ok = true;
        }
    }
    trace(w, "the hub fetches step %lu from site %u: %s", m.step, m.site, m.ok ? "ok" : "gone");
    core_on_fetched(p->coordinator.core, w->now_us / 1000, &m, !m.ok, w->core_out);
    return true;
}

/* ---- what the coordinator does ---- */
struct key hub_newest_held(const struct note *note)
{
    struct key newest = {0};
    for (unsigned i = 0; i < note->hold_count; i++)
        if (key_order(note->holds[i].key, newest) > 0)
            newest = note->holds[i].key;
    return newest;
}

static void check_meeting(struct world *w, const struct record *r)
{
    const struct node *sum = script_sum(w, r);
    uint64_t held = 0;
    for (unsigned site = 1; site < w->k.sites; site++) {
        const struct note *note = script_note(w, sum, site);
        if (note && (note->kind != NOTE_MEET || note->running.generation || note->restores))
            return;
        if (note && hub_newest_held(note).generation > w->leaders.hub.leader * LEADER_SPAN)
            held = MAX(held, hub_newest_held(note).step);
    }
    for (unsigned site = 1; site < w->k.sites; site++)
        if (!script_note(w, sum, site) && w->script.logged[site] > held)
            violate(w, "H1: sites with step %lu meet without site %u, which has saved step %lu",
                    held, site, w->script.logged[site]);
}

static void follow_record(struct world *w, const struct record *r)
{
    struct script_truth *t = &w->script;
    uint64_t step = r->totals.own.step;
    if (step <= t->logged_step && !own_record_is_firm(r))
        return;
    for (unsigned site = 1; site < w->k.sites; site++)
        if (step < t->logged_step && t->logged[site] > step) /* the run has gone back */
            t->logged[site] = 0;
    t->logged_step = step;
}

static void follow_entry(struct world *w, const struct log_entry *e)
{
    struct script_truth *t = &w->script;
    const struct own_entry *own = &e->u.own;
    const struct state *fetched = &w->site[0].script.checkpoint[0];
    if (e->kind == LOG_END && e->u.end.why == STOP_FINISHED &&
        !(fetched->final && fetched->key.step == w->k.rounds))
        violate(w, "H2: the run has finished, but the hub lacks its last checkpoint");
    if (e->kind == LOG_COMMIT) /* its coordinator may die before the next action */
        takeover_committed(w, &e->u.record);
    if (e->kind == LOG_OWN && own->what == OWN_BEGAN)
        t->logged_step = own->step;
    for (unsigned site = 1; e->kind == LOG_OWN && site < w->k.sites; site++) {
        if (own->sites >> site & 1 && own->what == OWN_SAVED && own->ok)
            t->logged[site] = MAX(t->logged[site], own->step);
        if (own->sites >> site & 1 && own->what == OWN_GONE)
            t->logged[site] = 0;
    }
}

void hub_check_repeat(struct world *w)
{
    unsigned lost = script_stale(w);
    /* Nobody can tell a site that is cut off from the hub from one that is gone. */
    if (w->cut.on && (w->cut.a == 0 || w->cut.b == 0) && w->k.wait_ms != WAIT_FOREVER_MS)
        lost |= 1U << (w->cut.a + w->cut.b);
    if (!excused(w, EXCUSE_LOST_END, !(w->script.committed_at & ~lost) && !w->k.only_drains))
        violate(w, "W8: the last step is repeated, but a site could have saved it");
}

bool hub_act(struct world *w, const struct core_action *a)
{
    if (a->kind == CORE_APPEND || a->kind == CORE_APPEND_SYNC)
        follow_entry(w, &a->u.entry);
    if (a->kind == CORE_COMMITTED) {
        check_meeting(w, &a->u.record);
        follow_record(w, &a->u.record);
    }
    if (a->kind != CORE_EVENT)
        return false;
    unsigned site = a->u.event.who.site;
    if (strcmp(a->u.event.kind, "site joined") == 0)
        w->site[site].script.needed = false;
    if (strcmp(a->u.event.kind, "site needed") == 0) {
        w->site[site].script.needed = true;
        give_up_if_lost(w, site);
    }
    if (strcmp(a->u.event.kind, "steps lost") == 0 && a->u.event.who.role == ROLE_COORDINATOR) {
        takeover_check_loss(w);
        return true;
    }
    /* A site that was drained or lost is not only silent. */
    if (strcmp(a->u.event.kind, "steps lost") != 0 || !(w->script.lost_memory >> site & 1))
        return false;
    trace(w, "event steps lost at site %u: %s", site, a->u.event.text);
    return true;
}
