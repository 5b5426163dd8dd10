/* W10: no restart goes below the newest checkpoint of the run's present history. W11: the store
 * keeps that checkpoint. The checks read the disks and the store, not what the sites say. */
#include "lib/base/base.h"
#include "tests/sim/sim.h"

/* Whether the run has that state behind it at `now`, and has never gone back below it. */
static bool is_present(const struct world *w, struct key key, struct key now)
{
    now.step = UINT64_MAX;
    return key.generation && key_order(key, now) < 0 &&
           key_order(key, w->script.abandoned[key.step]) > 0;
}

static bool note_has(const struct note *note, struct key key)
{
    for (unsigned i = 0; i < note->hold_count; i++)
        if (key_order(note->holds[i].key, key) == 0)
            return true;
    return false;
}

/* Sites get ready by the round before, and the holder may have left since. */
static bool is_held(const struct world *w, const struct node *sum, struct key key)
{
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, sum, site);
        if (note && (note_has(note, key) || key_order(note->restorer.last_held, key) == 0))
            return true;
    }
    return false;
}

static bool could_fetch(const struct note *note, const struct stored *copy)
{
    const struct restorer *r = &note->restorer;
    return copy && !r->failed && (!r->answered_us || copy->verified_us < r->answered_us);
}

/* Each site saves its own random generators and loaders. A site that meets has none for this
 * checkpoint, but has them for the chosen state. */
static bool is_partial(const struct world *w, const struct node *sum, const struct state *copy,
                       struct key chosen)
{
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, sum, site);
        if (note && copy->members >> site & 1 && !note_has(note, copy->key) &&
            note_has(note, chosen) && key_order(note->received, chosen) != 0 &&
            !could_fetch(note, store_find(w, site, copy->key)))
            return true;
    }
    return false;
}

/* A hub waits for each checkpoint that its log names, until its user gives the site up. */
static bool is_away(const struct world *w, const struct node *sum, unsigned site, uint64_t step)
{
    return !script_note(w, sum, site) && w->script.logged[site] <= step;
}

/* No site that meets could see the copy when it asked. */
static bool was_out_of_reach(struct world *w, const struct node *sum, const struct stored *copy,
                             uint64_t step)
{
    bool was_down = false;
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, sum, site);
        if (!note)
            continue;
        if (could_fetch(note, copy) || (note->restorer.failed && note->restorer.saved_step > step))
            return false;
        was_down = was_down || note->restorer.failed;
    }
    return excused(w, was_down ? EXCUSE_STORE_DOWN : EXCUSE_LATE_COPY, true);
}

static void check_store(struct world *w, const struct node *sum, struct key from, struct key now)
{
    for (const struct stored *c = w->store.copy; c < w->store.copy + w->store.count; c++)
        if (c->state.key.step > from.step && is_present(w, c->state.key, now) &&
            !was_out_of_reach(w, sum, c, from.step) &&
            !excused(w, EXCUSE_PARTIAL,
                     is_held(w, sum, c->state.key) && is_partial(w, sum, &c->state, from)))
            violate(w, "W10: round %lu goes on from step %lu, but the store has step %lu",
                    now.round, from.step, c->state.key.step);
}

void floor_check(struct world *w, const struct node *sum, struct key from)
{
    const struct key now = {sum->record.generation, sum->record.round, from.step};
    for (unsigned site = w->k.hub; site < w->k.sites; site++)
        for (unsigned i = 0; i < SCRIPT_CHECKPOINTS; i++) {
            const struct state *copy = &w->site[site].script.checkpoint[i];
            if (copy->key.step > from.step && is_present(w, copy->key, now) &&
                !excused(w, EXCUSE_AWAY, is_away(w, sum, site, from.step)) &&
                !excused(w, EXCUSE_PARTIAL, i == 0 && is_partial(w, sum, copy, from)))
                violate(w, "W10: round %lu goes on from step %lu, but site %u has saved step %lu",
                        now.round, from.step, site, copy->key.step);
        }
    check_store(w, sum, from, now);
    floor_abandon(w, now);
}

void floor_abandon(struct world *w, struct key now)
{
    for (now.step++; now.step <= w->k.rounds; now.step++)
        if (key_order(now, w->script.abandoned[now.step]) > 0)
            w->script.abandoned[now.step] = now;
}

void floor_check_deleted(struct world *w, struct key key)
{
    for (unsigned i = 0; i < w->store.count; i++)
        if (w->store.copy[i].state.key.step >= key.step)
            return;
    violate(w, "W11: the store loses step %lu, and has no copy with as many steps", key.step);
}
