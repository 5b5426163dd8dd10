/* The exchanges of a script: what client/link*.c and loop/sync/exchange/exchanges.py do around
 * the real cores. */
#include <string.h>

#include "lib/base/base.h"
#include "tests/sim/sim.h"

void script_pause(struct world *w, struct proc *p, uint64_t most_us, script_next *then)
{
    p->script.after_pause = then;
    at(w, 100 + chance(w, most_us), EV_SCRIPT, p->pid, SCRIPT_PAUSE, 0, 0);
}

/* ---- the journal ---- */
const struct node *script_journal(struct world *w, const struct proc *p, uint64_t round)
{
    const struct node *sum = w->site[p->site].script.memory.journal[round % SCRIPT_JOURNAL];
    return sum && sum->version == round + 1 ? sum : NULL;
}

void script_drop_journal(struct world *w, const struct proc *p, uint64_t below)
{
    const struct node **journal = w->site[p->site].script.memory.journal;
    for (unsigned i = 0; i < SCRIPT_JOURNAL; i++)
        if (journal[i] && journal[i]->version <= below)
            journal[i] = NULL;
}

const struct node *script_stored(struct world *w, const struct proc *p, uint64_t round)
{
    return round + 1 == p->script.version ? p->script.newest : script_journal(w, p, round);
}

/* ---- waiting for a version ---- */
static void rank_waits(struct world *w, struct proc *p, unsigned r)
{
    rank_wait(&p->gang.core[r]);
    gang_rank_goes_on(w, p, r);
}

static void seek(struct world *w, struct proc *p, uint64_t version, script_next *then)
{
    p->script.after_wait = then;
    p->script.waiting = (1U << p->gang.ranks) - 1;
    for (unsigned r = 0; r < p->gang.ranks && p->alive; r++) {
        rank_seek(&p->gang.core[r], version);
        rank_waits(w, p, r);
    }
}

/* False: the ranks hold different versions. */
static bool take_inbox(struct world *w, struct proc *p)
{
    const struct gang *g = &p->gang;
    struct script *s = &p->script;
    bool level = true;
    for (unsigned r = 0; r < g->ranks; r++) {
        level = level && g->core[r].target == g->core[0].target;
        s->version = MAX(s->version, g->core[r].target);
    }
    s->newest = g->of[0];
    for (unsigned b = 0; b < w->k.blocks && level; b++)
        if (!s->newest || g->of[b] != s->newest || s->newest->version != s->version ||
            g->w[b] != s->newest->w[b])
            violate(w, "S6: the inbox of site %u is not version %lu", p->site, s->version);
    return level;
}

void script_settle(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    if (p->view.generation != s->generation) {
        proc_kill(w, p, "another generation");
        return;
    }
    bool waited = s->waiting != 0;
    for (unsigned r = 0; r < p->gang.ranks; r++) {
        struct rank_core *c = &p->gang.core[r];
        if (!(s->waiting >> r & 1) || c->phase != RANK_WAITING || !rank_level(c) ||
            rank_other_lanes(c))
            continue;
        rank_vote(c, false);
        rank_compute(c);
        s->waiting &= ~(1U << r);
    }
    if (waited && !s->waiting)
        script_pause(w, p, 1000, s->after_wait);
}

static void found_version(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    if (!take_inbox(w, p)) { /* a sum from before the restart was committed meanwhile */
        seek(w, p, s->version, found_version);
        return;
    }
    if (w->site[p->site].script.memory.generation != s->generation)
        script_drop_journal(w, p, UINT64_MAX);
    w->site[p->site].script.memory.generation = s->generation;
    s->round = s->version;
    if (!w->violation[0])
        meeting_after_start(w, p);
}

/* Rank 0 has the notes. Another rank may have nothing. */
void script_start(struct world *w, struct proc *p)
{
    struct gang *g = &p->gang;
    unsigned gradients = w->k.blocks - w->k.sites;
    p->script = (struct script){
        .generation = p->view.generation, .newest_slot = -1, .kept_slot = -1, .writing_slot = -1};
    for (unsigned r = 0, first = 0; r < g->ranks; r++) {
        unsigned end = w->k.sites + gradients * (r + 1) / g->ranks;
        rank_open(&g->core[r], (struct lane_range){p->site, (uint16_t)(p->site + 1)}, first,
                  end - first);
        first = end;
    }
    seek(w, p, 0, found_version);
    if (p->alive)
        seals_obey(w, p);
}

/* ---- an exchange ---- */
static void finish_exchange(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    s->sum = script_stored(w, p, s->round);
    if (!s->sum || (!script_note(w, s->sum, p->site) && RULE_TOOKPART)) {
        proc_kill(w, p, "the others went on without it");
        return;
    }
    s->round++;
    s->after_exchange(w, p);
}

static void got_sum(struct world *w, struct proc *p)
{
    if (!take_inbox(w, p))
        proc_kill(w, p, "the others went on without a rank");
    else if (!w->violation[0])
        finish_exchange(w, p);
}

void script_exchange(struct world *w, struct proc *p, struct note note, script_next *then)
{
    struct script *s = &p->script;
    s->after_exchange = then;
    if (s->round != s->version) {
        script_pause(w, p, 1000, finish_exchange);
        return;
    }
    if (s->needed_from < s->round && RULE_JOURNAL)
        w->site[p->site].script.memory.journal[(s->round - 1) % SCRIPT_JOURNAL] = s->newest;
    note.generation = s->generation;
    note.round = s->round;
    note.pid = p->pid;
    note.faults = w->faults_done;
    note.losses = w->site[p->site].script.losses;
    if (s->newest_slot >= 0)
        note.named = w->site[p->site].script.memory.slot[s->newest_slot].key;
    note.attempt = name_attempt(p->site, p->instance, 1);
    note.totals.own.flags |= OWN_PRESENT;
    s->note = script_add_note(w, &note);
    if (w->verbose)
        trace(w, "site %u gives kind %d with step %lu to round %lu", p->site, note.kind,
              note.state.key.step, note.round);
    s->after_wait = got_sum;
    s->waiting = (1U << p->gang.ranks) - 1;
    for (unsigned r = 0; r < p->gang.ranks; r++)
        at(w, chance(w, w->k.delay_us), EV_SCRIPT, p->pid, SCRIPT_GIVE, r, 0);
}

void script_fill(struct world *w, const struct proc *p, struct msg_contribute *m,
                 struct payload *payload)
{
    const struct note *note = &w->script.note[p->script.note - 1];
    m->totals = note->totals;
    *payload = (struct payload){.count = m->block_count};
    for (unsigned i = 0; i < m->block_count; i++) {
        unsigned b = w->k.shard_first[m->shard] + m->block_first + i;
        payload->v[i] = b >= w->k.sites ? script_gradient(note, b)
                        : b == p->site  ? p->script.note
                                        : 0;
    }
}

void script_event(struct world *w, struct proc *p, const struct event *e)
{
    switch ((enum script_event)e->a) {
    case SCRIPT_PAUSE: p->script.after_pause(w, p); break;
    case SCRIPT_GIVE:
        rank_give(&p->gang.core[e->b], p->script.round);
        rank_waits(w, p, (unsigned)e->b);
        grace_tell(w, p, (unsigned)e->b);
        break;
    case SCRIPT_KILL:
        w->faults_done++;
        proc_kill(w, p, "fault");
        break;
    case SCRIPT_SEALED: seals_written(w, p); break;
    case SCRIPT_SAVED: seals_saved(w, p, e->b); break;
    }
}

/* ---- the coordinator ---- */
void script_tell(struct world *w, struct proc *p, struct msg_saved m)
{
    m.site = p->site;
    m.generation = p->script.generation;
    p->script.letter[p->script.letter_count++ % SCRIPT_LETTERS] = m;
    if (p->linked_to)
        send_to(w, p, 0, 0, p->linked_to, MSG_SAVED, &m, NULL);
}

void script_linked(struct world *w, struct proc *p)
{
    unsigned count = p->script.letter_count;
    for (unsigned i = count - MIN(count, (unsigned)SCRIPT_LETTERS); i < count && p->linked_to; i++)
        send_to(w, p, 0, 0, p->linked_to, MSG_SAVED, &p->script.letter[i % SCRIPT_LETTERS], NULL);
    health_tell_failure(w, p);
}

void script_message(struct world *w, struct proc *p, enum msg_type type, const struct msg_any *m)
{
    if (type == MSG_SAVED) {
        p->gang.finished = true;
        p->gang.round = OWN_ROUNDS + 1; /* for its heartbeats */
    } else if (p->keep.generation == 0) {
        p->keep = m->u.keep;
        seals_obey(w, p);
    }
}
