/* The script and its boundaries: the model of loop/stepping/. Each function goes on where the one
 * before had to wait. */
#include "lib/base/base.h"
#include "tests/sim/sim.h"

static script_next boundary, next_exchange, welcome, leave;

static const struct state *newest_seal(struct world *w, const struct proc *p)
{
    int slot = p->script.newest_slot;
    return slot < 0 ? NULL : &w->site[p->site].script.memory.slot[slot];
}

/* In some of the seeds with few seals, they come by time. Each start has a clock of its own. */
static bool is_paced(const struct world *w)
{
    return w->k.seal_every > 1 && hash2(w->seed, 33484) % 3 == 0;
}

/* ---- exchanges ---- */
static void heard(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    const struct note *own = script_note(w, s->sum, p->site);
    if (!own || !script_same_place(own, &s->said) ||
        own->state.private_chain != s->state.private_chain) {
        violate(w, "W5: in step %lu site %u takes the sum of round %lu, to which it gave %s",
                s->state.key.step, p->site, s->round - 1, own ? "something else" : "nothing");
        return;
    }
    s->kept_slot = s->newest_slot;
    s->uncounted = false;
    s->state.pace = 0;
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, s->sum, site);
        if (note && note->pace > s->state.pace)
            s->state.pace = note->pace;
        s->state.welcomes |= note && !note_trains(note) && !following_stays_out(w, s->sum, site);
        s->state.was_called |= note && (note->kind == NOTE_MEET || note->enters);
        if ((own->kind == NOTE_STEP || own->kind == NOTE_LEAVE) && !note_trains(note))
            s->state.members &= (uint8_t)~(1U << site);
        if (own->kind == NOTE_STEP && w->k.ranks[site] &&
            (!note_trains(note) || note->state.other_batch))
            s->state.other_batch = true;
    }
    record_hear(w, p);
    s->after_heard(w, p);
}

static struct totals totals_of(const struct script *s, enum note_kind kind)
{
    bool last = kind == NOTE_LEAVE;
    return (struct totals){
        .samples = s->uncounted,
        .own = {.step = last ? s->state.key.step : s->sealed_step, .flags = last ? OWN_LAST : 0}};
}

static void dropped_out(struct world *w, struct proc *p)
{
    proc_kill(w, p, "the recorded run has lost this site here");
}

static void exchange(struct world *w, struct proc *p, enum note_kind kind, script_next *then)
{
    struct script *s = &p->script;
    s->said = (struct note){
        .kind = kind, .totals = totals_of(s, kind), .state = s->state, .exchange = s->exchange};
    if (is_paced(w))
        s->said.pace = (uint8_t)(1 + chance(w, w->k.seal_every));
    s->said.opens_meeting = then == welcome;
    s->after_heard = then;
    if (record_lacks(w, &s->said))
        script_exchange(w, p, (struct note){.kind = NOTE_FOLLOW, .totals.own.flags = OWN_MEETS},
                        dropped_out);
    else if (!local_preempts(w, p) &&
             (!w->local.on || kind != NOTE_STEP || health_give(w, p, &s->said)))
        script_exchange(w, p, s->said, heard);
}

static void seal(struct world *w, struct proc *p, script_next *then)
{
    struct script *s = &p->script;
    s->uncounted = s->uncounted || s->state.key.step > s->sealed_step;
    s->sealed_step = s->state.key.step;
    seals_write(w, p, then);
}

/* ---- a step ---- */
static void averaged(struct world *w, struct proc *p)
{
    if (w->local.on && !health_merged(w, p))
        return;
    p->script.state.save_asked |= following_hear(w, p->script.sum);
    script_apply(w, &p->script.state, health_is_void(w, p->script.sum) ? NULL : p->script.sum->w);
    p->script.exchange++;
    script_pause(w, p, w->k.compute_us / SCRIPT_EXCHANGES, next_exchange);
}

static void end_step(struct world *w, struct proc *p)
{
    if (!w->local.rolls_back || health_window(w, p))
        (p->script.state.key.step < w->k.rounds ? boundary : leave)(w, p);
}

static void next_exchange(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    if (s->exchange < script_exchanges(w, s->state.key.step)) {
        exchange(w, p, NOTE_STEP, averaged);
        return;
    }
    s->exchange = 0;
    script_end_step(&s->state);
    if (w->local.rolls_back) /* for the losses of the window */
        exchange(w, p, NOTE_COMPARE, end_step);
    else
        end_step(w, p);
}

static void begin_step(struct world *w, struct proc *p)
{
    script_pause(w, p, w->k.compute_us + grace_lateness_us(w), next_exchange);
}

/* ---- a boundary ---- */
static void note_meeting(struct world *w, struct proc *p)
{
    struct state *state = &p->script.state;
    state->welcomes = state->was_called = false;
    state->pace = 0;
    state->members = p->script.met;
    health_met(state);
    if (w->local.on)
        record_met(w, p);
}

static void welcomed(struct world *w, struct proc *p)
{
    note_meeting(w, p);
    seal(w, p, begin_step);
}

static void welcome(struct world *w, struct proc *p)
{
    const struct state *newest = newest_seal(w, p);
    meeting_begin(w, p, newest ? newest->key : (struct key){0}, welcomed);
}

static bool saves(const struct world *w, const struct state *state)
{
    uint32_t every = w->k.checkpoint_every;
    return state->save_asked || (every > 0 && state->key.step / every > state->saved_step / every);
}

static void after_seal(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    s->boundary.saves = saves(w, &s->state) && newest_seal(w, p);
    s->boundary.meets = s->state.welcomes;
    decided_boundary(w, &s->state, &s->boundary);
    if (s->boundary.saves) {
        seals_save(w, p, newest_seal(w, p), false);
        if (w->local.recorded && s->state.save_asked && RULE_PLAYSAVED)
            seals_publish(w, p, newest_seal(w, p));
        s->state.saved_step = s->state.key.step;
        s->state.save_asked = false;
    }
    if (s->boundary.meets)
        exchange(w, p, NOTE_COMPARE, welcome);
    else
        begin_step(w, p);
}

static void compared(struct world *w, struct proc *p)
{
    p->script.state.compared_step = p->script.state.key.step;
    seal(w, p, after_seal);
}

static void copied(struct world *w, struct proc *p)
{
    health_copied(w, p);
    compared(w, p);
}

static void vote(struct world *w, struct proc *p)
{
    if (!health_vote(w, p))
        return;
    if (p->script.source < 0)
        compared(w, p);
    else
        exchange(w, p, NOTE_COPY, copied);
}

static void boundary(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    struct boundary *b = &s->boundary;
    *b = (struct boundary){.first = !s->begun,
                           .restored = !s->begun && !s->met,
                           .compared_step = s->state.compared_step,
                           .sealed_step = s->sealed_step,
                           .seal_every = is_paced(w) ? 1 : w->k.seal_every};
    uint64_t step = s->state.key.step;
    bool is_due = b->first || (s->state.pace > 1 ? step - s->sealed_step >= s->state.pace
                                                 : step % b->seal_every == 0);
    s->begun = true;
    record_follow(w, &s->state);
    b->compares = saves(w, &s->state) && b->compared_step < s->state.key.step;
    b->seals =
        b->compares || (!b->restored && (is_due || saves(w, &s->state) || s->state.welcomes));
    if (b->compares)
        exchange(w, p, NOTE_COMPARE, vote);
    else if (b->seals)
        seal(w, p, after_seal);
    else
        after_seal(w, p);
}

/* ---- the end ---- */
static void save_last(struct world *w, struct proc *p)
{
    seals_save(w, p, RULE_SEALFIRST ? newest_seal(w, p) : &p->script.state, true);
}

static void left(struct world *w, struct proc *p)
{
    p->script.state.final = true;
    seal(w, p, save_last);
}

static void say_last(struct world *w, struct proc *p)
{
    p->script.leaves = true;
    p->script.last_round = p->script.round;
    exchange(w, p, NOTE_LEAVE, left);
}

static void leave(struct world *w, struct proc *p)
{
    exchange(w, p, NOTE_COMPARE, say_last);
}

/* ---- the start ---- */
void loop_restore(struct world *w, struct proc *p, const struct state *from)
{
    struct script *s = &p->script;
    s->state = from ? *from : script_first_state(w, p->site);
    s->sealed_step = s->state.key.step;
    health_restored(w, p);
    if (s->state.site != p->site) {
        script_took_others(w, p);
        s->state.site = p->site;
        s->state.other_batch = true;
        s->state.private_chain = hash2(s->state.private_chain, p->site);
    }
    if (s->met) {
        note_meeting(w, p);
        s->state.saved_step = s->state.key.step;
        s->state.save_asked = false;
    }
    trace(w, "site %u goes on %s with step %lu in round %lu", p->site,
          s->met ? "after a meeting" : "by itself", s->state.key.step, s->round);
    script_pause(w, p, w->k.compute_us, s->state.final ? leave : boundary);
}
