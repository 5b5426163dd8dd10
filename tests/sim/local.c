/* The knobs and faults of --local, the situations that it must reach, and F2 and F3. */
#include <inttypes.h>
#include <math.h>
#include <stdio.h>

#include "lib/base/base.h"
#include "tests/sim/sim.h"

/* Seeds of 10,000: about half of the count in a long campaign. */
static const struct {
    const char *text;
    unsigned least;
} situations[SITUATIONS] = {
    [SEEN_GRACE] = {"a grace ends", 420},
    [SEEN_ENTRY] = {"a follower enters", 1490},
    [SEEN_TWO_FOLLOWERS] = {"two sites follow", 180},
    [SEEN_MISTAKE] = {"its hashes differ", 120},
    [SEEN_REFUSAL] = {"its rest is refused", 50},
    [SEEN_DONOR_LOST] = {"it loses its donor", 250},
    [SEEN_LEFT_ALONE] = {"it loses all who train", 300},
    [SEEN_FOLLOWED_BACK] = {"it sees a rollback", 130},
    [SEEN_REPLACED] = {"a machine is replaced", 340},
    [SEEN_DEALT_AGAIN] = {"samples are dealt again", 2020},
    [SEEN_DROP] = {"a round is dropped", 600},
    [SEEN_VOID] = {"a round is void", 170},
    [SEEN_SENT_AWAY] = {"a third round fails", 230},
    [SEEN_ALL_FAIL] = {"all sites fail", 230},
    [SEEN_OUTVOTED] = {"a site is outvoted", 40},
    [SEEN_NO_MAJORITY] = {"no majority", 40},
    [SEEN_ROLLBACK] = {"a rollback", 600},
    [SEEN_LAST_ROLLBACK] = {"too many rollbacks", 60},
    [SEEN_REPLAY] = {"a replay", 790},
    [SEEN_REPLAYED_ENTRY] = {"a replay with a follower", 240},
    [SEEN_REPLAYED_RESUME] = {"a replay with a resume", 40},
};

void local_saw(struct world *w, enum situation situation)
{
    trace(w, "reached: %s", situations[situation].text);
    w->local.seen |= 1U << situation;
}

bool local_report(const uint64_t seen[SITUATIONS], uint64_t seeds, const char *prefix)
{
    bool ok = true;
    for (unsigned i = 0; i < SITUATIONS; i++) {
        const double mean = situations[i].least / 1e4 * (double)seeds;
        const uint64_t least = (uint64_t)fmax(mean - (4 * sqrt(mean)), 0);
        printf("%s  reached %-24s %6" PRIu64 " seeds, at least %" PRIu64 "%s\n", prefix,
               situations[i].text, seen[i], least, seen[i] < least ? ": TOO FEW" : "");
        ok = ok && seen[i] >= least;
    }
    return ok;
}

/* ---- knobs ---- */
static uint32_t stretch(struct world *w, unsigned most_steps)
{
    const uint32_t steps = (2U << chance(w, most_steps)) - 1;
    return steps << chance(w, w->k.rounds);
}

static void choose_hardware_faults(struct world *w)
{
    struct local *l = &w->local;
    const uint32_t everywhere = odds(w, l->rolls_back ? 200 : 20) ? stretch(w, 3) : 0;
    for (unsigned site = 0; site < w->k.sites; site++)
        l->faulty[site] = everywhere | (odds(w, 150) ? stretch(w, 4) : 0);
    l->explodes = odds(w, 400) ? (uint32_t)chance(w, 1U << SCRIPT_STEPS) : 0;
    if (odds(w, w->k.sites - w->k.hub > 2 ? 300 : 50)) {
        l->drift.size = odds(w, 500) ? DRIFT_NEAR : DRIFT_FAR;
        l->drift.site = (unsigned)chance(w, w->k.sites);
        l->drift.step = (unsigned)chance(w, w->k.rounds);
    }
}

void local_knobs(struct world *w)
{
    struct knobs *k = &w->k;
    struct local *l = &w->local;
    /* These runs have many rounds. The other kinds try more shards and ranks. */
    if (odds(w, 950)) {
        k->shards = 1;
        k->slots = k->sites;
        for (unsigned site = k->hub; site < k->sites; site++)
            k->ranks[site] = 1;
    }
    k->rounds = SCRIPT_STEPS - (unsigned)chance(w, 8);
    k->compute_us += 100000;
    k->checkpoint_every *= 3;
    k->seal_every = 1;
    for (unsigned i = 0; i < k->fault_count; i++)
        k->fault[i].at_us += chance(w, 2000000);
    l->rolls_back = odds(w, 150);
    l->bad_data = l->rolls_back ? stretch(w, 10) : 0;
    l->unseen_steps = (unsigned)chance(w, 3);
    if (l->recorded) {
        k->wait_ms = WAIT_FOREVER_MS;
        k->hole.on = false;
        k->quorum = 0;
        w->calm = true;
    } else if (!k->only_drains) {
        choose_hardware_faults(w);
    }
}

/* It is back at once, so that the run is long enough to follow. */
bool local_preempts(struct world *w, struct proc *p)
{
    if (!w->local.on || w->calm || w->k.only_drains ||
        !odds(w, p->script.said.kind == NOTE_COPY ? 200 : 20))
        return false;
    w->faults_done++;
    script_lose_memory(w, p->site);
    proc_kill(w, p, "preempted");
    /* The site that has just entered has only one seal for the meeting that this causes. */
    const struct script *s = &p->script;
    const bool has_met = s->running.generation && s->running.step + 1 >= s->state.key.step;
    for (int i = 1; i <= w->proc_count && has_met; i++)
        if (w->proc[i]->kind == ROLE_PS)
            proc_kill(w, w->proc[i], "fault");
    return true;
}

/* ---- what becomes visible ---- */
void local_published(struct world *w, const struct node *sum)
{
    unsigned followers = 0;
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, sum, site);
        if (note && note->running.generation && !note->state.was_called && !w->local.recorded)
            violate(w, "F2: site %u stands still in round %lu, but no site was ready to meet", site,
                    note->round);
        if (!note || note->kind != NOTE_FOLLOW)
            continue;
        followers++;
        if (sum->record.totals.with_state >> site & 1)
            violate(w, "F3: site %u follows, and round %lu counts on its state", site, note->round);
    }
    if (followers > 1 && following_leaders(w, sum))
        local_saw(w, SEEN_TWO_FOLLOWERS);
}
