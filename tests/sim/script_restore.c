/* A site asks the store before it gets ready: the model of common/checkpoint/restore.py and of
 * ckpt/backup/fetch.c. A download takes no time. */
#include "lib/base/base.h"
#include "tests/sim/sim.h"

enum { FRESH_US = 2000000, RETRY_US = 2000000 };

void restore_begin(const struct world *w, struct proc *p)
{
    bool asks = w->store.on && (p->script.generation != 1 || p->script.version) && RULE_STOREASKS;
    p->script.restorer = (struct restorer){.on = asks, .pending = asks, .asks_twice = true};
}

bool restore_is_pending(const struct world *w, const struct node *sum)
{
    for (unsigned site = 0; site < w->k.sites; site++)
        if (script_note(w, sum, site) && script_note(w, sum, site)->restores)
            return true;
    return false;
}

/* As coordinator/shell/shell_mirror.c tells it, without what the hub's own uploader has seen. */
static void hear_saved_step(struct world *w, struct restorer *r)
{
    const struct proc *c = w->proc[w->coordinator_pid];
    if (!c->alive)
        return;
    struct own_checkpoint newest = core_own_checkpoint(c->coordinator.core);
    bool is_restored = w->leaders.hub.leader % LEADER_SITES == 0;
    r->saved_step = !newest.have && is_restored ? w->leaders.hub.step : newest.step;
}

static bool must_wait(const struct restorer *r, struct key chosen, struct key held)
{
    bool waits = r->failed ? chosen.step < r->saved_step && RULE_STOREWAITS
                           : r->is_empty && held.step < r->saved_step;
    decided_wait(r, chosen, held, waits);
    return waits;
}

/* oldest: that is of use. held: the newest state of any site that is there. */
static void ask(struct world *w, struct proc *p, struct key oldest, struct key held)
{
    struct restorer *r = &p->script.restorer;
    const struct stored *newest = store_newest(w, p->script.generation);
    r->answered_us = w->now_us;
    r->failed = store_is_down(w);
    r->is_empty = r->failed || !newest;
    trace(w, "site %u asks the store%s", p->site, r->failed ? " in vain" : "");
    if (r->is_empty || key_order(newest->state.key, oldest) < 0)
        return;
    for (unsigned i = 0; i < SCRIPT_CHECKPOINTS; i++)
        if (key_order(w->site[p->site].script.checkpoint[i].key, newest->state.key) == 0)
            return;
    const struct stored *copy = store_find(w, p->site, newest->state.key);
    if (!copy && key_order(held, newest->state.key) < 0 && RULE_STOREANY)
        copy = newest;
    if (copy)
        seals_publish(w, p, &copy->state);
}

static bool update(struct world *w, struct proc *p, struct key chosen, struct key held,
                   bool has_chosen)
{
    struct restorer *r = &p->script.restorer;
    hear_saved_step(w, r);
    uint64_t age_us = w->now_us - r->answered_us;
    bool is_first = !r->answered_us || key_order(chosen, r->asked_from) < 0 ||
                    key_order(held, r->asked_held) < 0;
    bool is_stale = r->asks_twice && !is_first && !r->failed && age_us > FRESH_US;
    bool asks = is_first || is_stale || (must_wait(r, chosen, held) && age_us > RETRY_US);
    if (asks) {
        ask(w, p, (struct key){chosen.generation, chosen.round, chosen.step + has_chosen}, held);
        r->asked_from = chosen;
        r->asked_held = held;
        r->asks_twice = r->asks_twice && !is_stale;
    }
    r->last_held = held;
    r->pending = must_wait(r, chosen, held);
    if (r->pending && !r->failed && !w->store.needed_us)
        w->store.needed_us = w->now_us;
    return !asks && !r->pending;
}

bool restore_update(struct world *w, struct proc *p, struct key chosen, bool has_chosen)
{
    struct key held = {0};
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, p->script.sum, site);
        if (note && note->running.generation) {
            p->script.restorer.pending = false;
            return true;
        }
        if (note && key_order(hub_newest_held(note), held) > 0)
            held = hub_newest_held(note);
    }
    return !p->script.restorer.on || update(w, p, chosen, held, has_chosen);
}
