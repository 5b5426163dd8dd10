/* Reusable tokens, and the invariants N1 to N5. */
#include "lib/base/base.h"
#include "coordinator/core/core_replace.h"
#include "tests/sim/sim.h"

/* As far as the hub was told. */
static uint64_t saved_elsewhere(const struct world *w, const struct applicant *a)
{
    uint64_t step = MAX(a->stored_step, w->site[0].script.checkpoint[0].key.step);
    return w->k.sites == 3 ? MAX(step, w->script.logged[3 - a->site]) : step;
}

static void check_admission(struct world *w, const struct proc *p, const struct applicant *a)
{
    const struct site *s = &w->site[a->site];
    const struct script_truth *t = &w->script;
    const struct proc *agent = proc_find(w, ROLE_AGENT, a->site, 0, 0);
    const uint64_t silent_ms = ((w->now_us - s->script.heard_us) / 1000) + 1;
    /* A second site may get the state at any moment. */
    const bool is_alone = w->k.sites == 2;
    const bool is_wanted = core_view(p->coordinator.core)->gang[a->site].wanted;
    if (agent && agent->linked_to == p->pid && agent->accepted && is_wanted &&
        silent_ms < w->k.lease_ms)
        violate(w, "N1: site %u is replaced while its machine answers", a->site);
    if (s->replaced.by_pid == p->pid && s->script.heard_us < s->replaced.at_us &&
        w->now_us - s->replaced.at_us < 1000ULL * w->k.relaunch_ms)
        violate(w, "N2: the new machine of site %u is replaced before it could start", a->site);
    if (is_alone && is_wanted && (t->committed_at & ~t->lost_memory) >> a->site & 1 &&
        t->committed_step > saved_elsewhere(w, a) && silent_ms < w->k.wait_ms)
        violate(w, "N3: site %u alone has step %lu, and is replaced after %lu ms", a->site,
                t->committed_step, silent_ms);
    if (is_alone && t->logged[a->site] && !saved_elsewhere(w, a))
        violate(w, "N4: site %u has the only checkpoints, and is replaced", a->site);
}

/* The old machine may live on, but nobody accepts its key. */
static void replace(struct world *w, const struct proc *p, unsigned site)
{
    struct site *s = &w->site[site];
    trace(w, "a new machine is site %u", site);
    local_saw(w, SEEN_REPLACED);
    for (int i = 1; i <= w->proc_count; i++)
        if (w->proc[i]->site == site) {
            w->proc[i]->killed_by_agent = true;
            proc_kill(w, w->proc[i], "its machine is replaced");
        }
    for (size_t i = 0; i < w->heap_count; i++)
        if (w->heap[i].packet && w->proc[w->heap[i].packet->from]->site == site)
            w->heap[i].packet->to = 0;
    script_lose_memory(w, site);
    hub_lose_disk(w, site);
    w->faults_done++;
    w->leaders.follows[site] = w->leaders.hub.leader;
    w->leaders.mirror[site] = (struct msg_mirror){0};
    s->replaced = (struct replaced){w->now_us, p->pid};
    s->up = s->gone_for_good = false;
    s->back_us = w->now_us + (1000 * chance(w, 2 * w->k.relaunch_ms));
    at(w, 1, EV_START, 0, ROLE_AGENT, site, 0);
}

void replacements_ask(struct world *w, struct proc *p, void (*run)(struct world *, struct proc *))
{
    if (!w->k.hub || w->seed % 8 != (w->local.on ? 5 : 4) || w->k.only_drains || w->calm ||
        !p->alive || p->coordinator.owner != w->log.owner || !odds(w, 200))
        return;
    const struct stored *copy = w->store.on ? store_newest(w, UINT32_MAX) : NULL;
    const struct applicant a = {.site = (uint8_t)(1 + chance(w, w->k.sites - 1)),
                                .has_predecessor = true,
                                .stored_step = copy ? copy->state.key.step : 0};
    struct core *c = p->coordinator.core;
    if (core_on_applicant(c, w->now_us / 1000, &a, w->core_out) != ADMIT_NOW) {
        run(w, p);
        return;
    }
    check_admission(w, p, &a);
    replace(w, p, a.site);
    core_on_admitted(c, w->now_us / 1000, &a, w->core_out);
    run(w, p);
    const struct own_checkpoint newest = core_own_checkpoint(c);
    if (p->alive && newest.step > 0 && newest.sites >> a.site & 1)
        violate(w, "N5: the hub counts on a checkpoint of the replaced disk of site %u", a.site);
}
