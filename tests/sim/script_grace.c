/* With --quorum: each exchange of a step stands for a merge, and scripts are sometimes late. */
#include <string.h>

#include "lib/base/base.h"
#include "tests/sim/sim.h"

#define GRACE_MIN_US 2000000
#define LATE_US 8000000

uint64_t grace_lateness_us(struct world *w)
{
    return w->k.quorum && !w->calm && odds(w, w->local.on ? 15 : 60) ? LATE_US : 0;
}

/* As tell_given in client/link_rounds.c. */
void grace_tell(struct world *w, struct proc *p, unsigned rank)
{
    const struct rank_core *c = &p->gang.core[rank];
    if (!w->k.quorum || !p->alive || p->kind != ROLE_WORKER || !p->script.note || !p->linked_to ||
        !(c->contributed || c->phase == RANK_WAITING) || (rank && !rank_other_lanes(c)))
        return;
    const struct note *note = &w->script.note[p->script.note - 1];
    struct script_site *site = &w->site[p->site].script;
    const struct msg_progress m = {.version = note->round,
                                   .generation = note->generation,
                                   .steps = note->kind == NOTE_STEP,
                                   .lanes = note_trains(note) || note->totals.own.step > 0,
                                   .contributed = true};
    if (m.lanes && (site->gave.generation != m.generation || site->gave.round < m.version)) {
        site->gave = (struct key){.generation = m.generation, .round = m.version};
        site->gave_us = w->now_us;
    }
    send_to(w, p, (uint16_t)rank, 0, p->linked_to, MSG_PROGRESS, &m, NULL);
}

void grace_check(struct world *w, const struct proc *p, const struct core_action *a)
{
    if (a->kind != CORE_EVENT || strcmp(a->u.event.kind, "lane lost") != 0 ||
        !strstr(a->u.event.text, "grace") || w->log.owner != p->coordinator.owner)
        return;
    const uint64_t round = core_round(p->coordinator.core);
    unsigned waiting = 0;
    local_saw(w, SEEN_GRACE);
    for (unsigned i = 0; i < w->k.sites; i++) {
        const struct script_site *s = &w->site[i].script;
        waiting += i != a->u.event.who.site && s->gave.generation &&
                   (s->gave.round > round || /* the log has lost its tail */
                    (s->gave.round == round && w->now_us - s->gave_us >= GRACE_MIN_US));
    }
    if (waiting < w->k.quorum)
        violate(w, "Q3: site %u loses its lane, but only %u sites have waited for the grace",
                a->u.event.who.site, waiting);
}
