/* Local steps of a gang, with snapshots that outlive it. One snapshot stands for those of all its
 * lanes. Writing takes a step's time, so a gang may die with a torn one. */
#include "tests/sim/sim.h"

#include <string.h>

static uint32_t round_steps(const struct world *w, const struct gang *g)
{
    return pace_round(w->k.pace, (struct ledger){w->k.samples, w->k.batch, 0}, g->round - 1).count;
}

static void next_step(struct world *w, struct proc *p)
{
    struct gang *g = &p->gang;
    at(w, g->step_us, EV_LOCAL_STEP, p->pid, g->compute_token, 0, 0);
}

void local_steps_begin(struct world *w, struct proc *p, uint64_t round_us)
{
    struct gang *g = &p->gang;
    struct snapshots *s = &w->site[p->site].snapshots;
    const struct rank_origin *origin = &g->core[0].origin;
    if (hash2(w->seed, w->now_us) % 16 == 0) /* somebody empties the shared memory */
        memset(s, 0, sizeof *s);
    int slot = snapshot_newest(origin, s->label, UINT32_MAX);
    g->steps = g->saved_steps = slot < 0 ? 0 : s->label[slot].steps;
    if (slot >= 0 && s->digest[slot] != g->digest)
        violate(w, "A2: a gang continues from a snapshot of other weights");
    if (s->newest.generation == origin->generation && s->newest.version == origin->version &&
        g->steps < s->newest.steps)
        violate(w, "A8: a gang repeats local steps that it had saved");
    if (slot >= 0)
        s->label[slot] = snapshot_label(origin, g->steps);
    s->writer_pid = p->pid;
    g->writing = -1;
    g->step_us = round_us / (round_steps(w, g) + 1);
    next_step(w, p);
}

void local_step(struct world *w, struct proc *p, uint64_t token)
{
    struct gang *g = &p->gang;
    struct snapshots *s = &w->site[p->site].snapshots;
    const struct rank_origin *origin = &g->core[0].origin;
    bool owns = s->writer_pid == p->pid; /* the checksum rejects what two processes wrote */
    if (token != g->compute_token)
        return;
    if (g->writing >= 0 && owns) {
        s->newest = s->label[g->writing] = snapshot_label(origin, g->steps);
        s->digest[g->writing] = g->digest;
        g->saved_steps = g->steps;
    }
    g->writing = -1;
    if (g->steps >= round_steps(w, g)) {
        gang_computed(w, p, token, false);
        return;
    }
    struct snapshot_moment now = {.every = 1 + w->seed % 3,
                                  .steps = ++g->steps,
                                  .round_steps = round_steps(w, g),
                                  .saved_steps = g->saved_steps};
    if (owns && snapshot_due(&now)) {
        g->writing = (int)snapshot_target(origin, s->label);
        s->label[g->writing] = (struct snapshot_label){0};
    }
    next_step(w, p);
}
