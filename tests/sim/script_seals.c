/* A site's seals and checkpoints: the model of loop/checkpoint/manager.py, and of what
 * loop/checkpoint/restart_policy.py decides for a site that restarts by itself. */
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "tests/sim/sim.h"

static struct state *slots_of(struct world *w, const struct proc *p)
{
    return w->site[p->site].script.memory.slot;
}

bool seals_is_whole(const struct proc *p, const struct state *seal)
{
    return seal->key.generation != 0 && seal->ranks == p->gang.ranks;
}

int key_order(struct key a, struct key b)
{
    if (a.generation != b.generation)
        return a.generation < b.generation ? -1 : 1;
    if (a.round != b.round)
        return a.round < b.round ? -1 : 1;
    return (a.step > b.step) - (a.step < b.step);
}

/* The newest seal below that key; -1: none. */
static int newest_below(struct world *w, const struct proc *p, struct key limit)
{
    const struct state *slot = slots_of(w, p);
    int best = -1;
    for (int i = 0; i < SCRIPT_SLOTS; i++)
        if (seals_is_whole(p, &slot[i]) && key_order(slot[i].key, limit) < 0 &&
            (best < 0 || key_order(slot[i].key, slot[best].key) > 0))
            best = i;
    return best;
}

int seals_slot_of(struct world *w, const struct proc *p, struct key key)
{
    for (int i = 0; i < SCRIPT_SLOTS; i++)
        if (seals_is_whole(p, &slots_of(w, p)[i]) && key_order(slots_of(w, p)[i].key, key) == 0)
            return i;
    return -1;
}

unsigned seals_held(struct world *w, const struct proc *p, struct state out[SCRIPT_HOLDS])
{
    const struct state *checkpoint = w->site[p->site].script.checkpoint;
    unsigned count = 0;
    if (p->script.follower.entered.key.generation)
        out[count++] = p->script.follower.entered;
    for (int i = 0; i < SCRIPT_SLOTS; i++)
        if (seals_is_whole(p, &slots_of(w, p)[i]))
            out[count++] = slots_of(w, p)[i];
    for (int i = 0; i < SCRIPT_CHECKPOINTS; i++)
        if (checkpoint[i].key.generation && seals_slot_of(w, p, checkpoint[i].key) < 0 &&
            key_order(checkpoint[i].key, p->script.forgotten) != 0)
            out[count++] = checkpoint[i];
    return count;
}

/* ---- after a start ---- */
void seals_forget(struct world *w, struct proc *p, struct key key)
{
    const int slot = seals_slot_of(w, p, key);
    if (slot >= 0)
        slots_of(w, p)[slot] = (struct state){0};
    p->script.forgotten = key;
}

bool seals_reach(struct world *w, const struct proc *p, uint64_t round, bool took_part)
{
    uint64_t lacking = round;
    while (script_journal(w, p, lacking))
        lacking++;
    bool reaches = lacking >= p->script.version ||
                   (lacking + 1 == p->script.version && (took_part || !RULE_TOOKPART));
    decided_reach(w, p, round, took_part, reaches);
    return reaches;
}

int seals_to_resume(struct world *w, const struct proc *p, bool took_part)
{
    struct key limit = {p->script.generation, p->script.version + 1, 0};
    for (int i = newest_below(w, p, limit); i >= 0; i = newest_below(w, p, limit)) {
        limit = slots_of(w, p)[i].key;
        if (!slots_of(w, p)[i].final &&
            (limit.generation == p->script.generation || !RULE_SEALGEN) &&
            seals_reach(w, p, limit.round, took_part))
            return i;
    }
    return -1;
}

void seals_go_on_from(struct world *w, struct proc *p, int slot)
{
    struct script *s = &p->script;
    struct key open = {s->generation, s->version, 0};
    s->newest_slot = s->kept_slot = slot;
    if (slot >= 0 && key_order(slots_of(w, p)[slot].key, open) >= 0 && RULE_SEALOLDER) {
        s->kept_slot = newest_below(w, p, open);
        decided_kept(w, p, s->kept_slot);
    }
}

/* ---- seals ---- */
void seals_write(struct world *w, struct proc *p, script_next *then)
{
    struct script *s = &p->script;
    if (s->writing_slot >= 0) { /* only without SEALFIRST */
        then(w, p);
        return;
    }
    s->state.key.generation = s->generation;
    s->state.key.round = s->round;
    s->state.ranks = (uint8_t)p->gang.ranks;
    s->writing = s->state;
    s->writing.after = s->kept_slot < 0 ? s->entered_key : slots_of(w, p)[s->kept_slot].key;
    s->writing_slot = s->kept_slot == 0 && RULE_SEALKEPT ? 1 : 0;
    struct key old = slots_of(w, p)[s->writing_slot].key;
    if (old.generation == s->generation && key_order(old, w->script.named[p->site]) == 0)
        violate(w, "W6: site %u overwrites the seal of step %lu, which the last commit named",
                p->site, old.step);
    slots_of(w, p)[s->writing_slot] = (struct state){0};
    s->after_seal = RULE_SEALFIRST ? then : NULL;
    at(w, 100 + chance(w, w->k.compute_us), EV_SCRIPT, p->pid, SCRIPT_SEALED, 0, 0);
    if (!RULE_SEALFIRST)
        then(w, p);
}

/* In some seeds, scripts die just before and just after a seal is whole. */
static bool dies_at_seal(struct world *w, struct proc *p)
{
    if (hash2(w->seed, 3133) % 4 != 0 || w->calm || !odds(w, 50))
        return false;
    w->faults_done++;
    proc_kill(w, p, "at a seal");
    return true;
}

void seals_written(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    if (dies_at_seal(w, p))
        return;
    trace(w, "site %u seals step %lu before round %lu in slot %d", p->site, s->writing.key.step,
          s->writing.key.round, s->writing_slot);
    if (s->newest_slot >= 0 && s->newest_slot == s->kept_slot)
        script_drop_journal(w, p, slots_of(w, p)[s->kept_slot].key.round);
    slots_of(w, p)[s->writing_slot] = s->writing;
    s->newest_slot = s->writing_slot;
    s->writing_slot = -1;
    s->needed_from = s->writing.key.round;
    seals_obey(w, p);
    if (p->alive && !dies_at_seal(w, p) && s->after_seal)
        s->after_seal(w, p);
}

/* ---- checkpoints ---- */
void seals_save(struct world *w, struct proc *p, const struct state *state, bool final)
{
    unsigned index = p->script.saving_count++ % SCRIPT_LETTERS;
    p->script.saving[index] = *state;
    p->script.saving_final[index] = final;
    p->script.saving_committed[index] = false;
    const uint64_t most_us = w->local.recorded && !final ? 2000000 : 200000; /* other disks */
    at(w, 1000 + chance(w, most_us), EV_SCRIPT, p->pid, SCRIPT_SAVED, index, 0);
}

/* It replaces one of the same step. The one with the lowest key gives way, but never a new one that
 * has more steps than the next. */
void seals_publish(struct world *w, struct proc *p, const struct state *state)
{
    struct state *kept = w->site[p->site].script.checkpoint;
    struct state all[SCRIPT_CHECKPOINTS + 1] = {*state};
    unsigned count = 1;
    all[0].after = (struct key){0};
    for (unsigned i = 0; i < SCRIPT_CHECKPOINTS; i++) {
        if (!kept[i].key.generation || kept[i].key.step == state->key.step)
            continue;
        unsigned place = count++;
        for (; place > 0 && key_order(all[place - 1].key, kept[i].key) < 0; place--)
            all[place] = all[place - 1];
        all[place] = kept[i];
    }
    if (key_order(all[SCRIPT_CHECKPOINTS].key, state->key) == 0 &&
        state->key.step > all[SCRIPT_CHECKPOINTS - 1].key.step)
        all[SCRIPT_CHECKPOINTS - 1] = all[SCRIPT_CHECKPOINTS];
    memcpy(kept, all, SCRIPT_CHECKPOINTS * sizeof *kept);
    w->kept[state->key.step] |= script_counts(w, p->site);
    trace(w, "site %u has a checkpoint of step %lu", p->site, state->key.step);
}

static bool has_later_of_step(const struct world *w, const struct proc *p, struct key key)
{
    for (unsigned i = 0; i < SCRIPT_CHECKPOINTS; i++) {
        const struct key found = w->site[p->site].script.checkpoint[i].key;
        if (found.generation == key.generation && found.step == key.step && found.round > key.round)
            return true;
    }
    return false;
}

void seals_saved(struct world *w, struct proc *p, uint64_t index)
{
    const struct state *state = &p->script.saving[index];
    struct script_site *site = &w->site[p->site].script;
    site->drained = site->drained && state->key.step <= site->checkpoint[0].key.step;
    if (!p->script.saving_committed[index] || !has_later_of_step(w, p, state->key))
        seals_publish(w, p, state);
    script_tell(w, p,
                (struct msg_saved){
                    .step = state->key.step, .final = p->script.saving_final[index], .ok = true});
}

/* The seal of the committed step, or else the first after it; -1: none. */
static int slot_to_save(struct world *w, const struct proc *p)
{
    const struct state *slot = slots_of(w, p);
    struct key open = {p->script.generation, p->keep.version, 0};
    int best = -1;
    if (!RULE_KEEPNAMED)
        return newest_below(w, p, (struct key){p->script.generation, UINT64_MAX, 0});
    for (int i = 0; i < SCRIPT_SLOTS; i++) {
        struct key key = slot[i].key;
        if (!seals_is_whole(p, &slot[i]) || key.step < MAX(p->keep.step, (uint64_t)1) ||
            (key_order(key, open) >= 0 && (!slot[i].final || p->script.leaves)))
            continue;
        if (best < 0 || key.step < slot[best].key.step ||
            (key.step == slot[best].key.step && key_order(key, slot[best].key) > 0))
            best = i;
    }
    return best;
}

/* The other thread: it waits only while a seal is being written. */
void seals_obey(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    if (!s->generation || p->keep.generation != s->generation || s->obeyed || s->writing_slot >= 0)
        return;
    s->obeyed = true;
    int slot = slot_to_save(w, p);
    decided_save(w, p, slot);
    if (slot >= 0 && (RULE_KEEPNAMED || slots_of(w, p)[slot].key.step == p->keep.step)) {
        seals_save(w, p, &slots_of(w, p)[slot], false);
        s->saving_committed[(s->saving_count - 1) % SCRIPT_LETTERS] =
            slots_of(w, p)[slot].key.step == p->keep.step;
        return;
    }
    if (s->leaves && s->state.key.step == p->keep.step &&
        (s->last_round < p->keep.version || !RULE_KEEPLEFT))
        return; /* the script's thread saves that */
    struct msg_saved m = {.step = p->keep.step};
    for (unsigned i = 0; i < SCRIPT_CHECKPOINTS; i++) {
        const struct key *key = &w->site[p->site].script.checkpoint[i].key;
        m.ok = m.ok || (key->generation && key->step == m.step);
    }
    snprintf(m.text, sizeof m.text, "%s", m.ok ? "" : "the site does not have that step");
    script_tell(w, p, m);
}
