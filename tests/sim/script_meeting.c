/* How a site finds its state: the model of loop/checkpoint/state_sync.py, and of what
 * loop/checkpoint/restart_policy.py decides in a meeting. A checkpoint crosses in one piece. */
#include "lib/base/base.h"
#include "tests/sim/sim.h"

enum { STORE_PAUSE_US = 1000000 };

static bool key_eq(struct key a, struct key b)
{
    return key_order(a, b) == 0;
}

static const struct state *find(const struct state *held, unsigned count, struct key key)
{
    for (unsigned i = 0; i < count; i++)
        if (key_eq(held[i].key, key))
            return &held[i];
    return NULL;
}

static bool holds(const struct note *note, struct key key)
{
    return find(note->holds, note->hold_count, key) != NULL;
}

static struct key newer(struct key a, struct key b)
{
    return key_order(a, b) > 0 ? a : b;
}

/* ---- what follows from one round ---- */
static bool same_round(struct key a, struct key b)
{
    return a.generation == b.generation && a.round == b.round &&
           (RULE_ONEROUND || a.step == b.step);
}

static struct key before_newest_round(const struct note *note)
{
    struct key first = {0}, second = {0};
    for (unsigned i = 0; i < note->hold_count; i++)
        first = newer(first, note->holds[i].key);
    for (unsigned i = 0; i < note->hold_count; i++)
        if (!same_round(note->holds[i].key, first))
            second = newer(second, note->holds[i].key);
    for (unsigned i = 0; i < note->hold_count && RULE_SEALAFTER; i++)
        if (!same_round(note->holds[i].after, first))
            second = newer(second, note->holds[i].after);
    return note->drained && RULE_DRAINSAVE ? newer(first, second) : second;
}

static struct key furthest(const struct note *const *said, const uint8_t *site, unsigned count,
                           struct key chosen)
{
    uint32_t leader = chosen.generation / LEADER_SPAN;
    const struct state *state = NULL;
    struct key best = chosen;
    for (unsigned i = 0; i < count && !state; i++)
        state = find(said[i]->holds, said[i]->hold_count, chosen);
    if (!state || leader == said[0]->generation / LEADER_SPAN || !RULE_TAKESTEPS)
        return chosen;
    for (unsigned i = 0; i < count; i++)
        for (unsigned k = 0; k < said[i]->hold_count; k++) {
            struct key key = said[i]->holds[k].key;
            unsigned sites = 1U << site[i] | (RULE_TAKECOPY ? said[i]->holds[k].members : 0);
            if (sites & ~(unsigned)state->members && key.generation / LEADER_SPAN == leader &&
                key_order(key, chosen) < 0 && key.step >= best.step)
                best = key.step > best.step ? key : newer(key, best);
        }
    return best;
}

static struct key choose(const struct note *const *said, const uint8_t *site, unsigned count)
{
    struct key oldest = {0}, newest = {0}, common = {0};
    uint8_t latest = 0; /* the sites of the newest */
    for (unsigned i = 0; i < count; i++) {
        if (said[i]->running.generation && RULE_RUNNING)
            return said[i]->running;
        oldest = newer(oldest, before_newest_round(said[i]));
        newest = newer(newest, hub_newest_held(said[i]));
        const struct state *state = find(said[i]->holds, said[i]->hold_count, newest);
        latest = state && RULE_LATECOMER ? state->members : latest;
    }
    for (unsigned i = 0; i < count; i++)
        for (unsigned k = 0; k < said[i]->hold_count; k++) {
            const struct state *state = &said[i]->holds[k];
            bool whole = key_order(state->key, oldest) >= 0;
            for (unsigned j = 0; j < count; j++)
                whole = whole && (!(state->members >> site[j] & 1) || holds(said[j], state->key));
            common = whole ? newer(common, state->key) : common;
        }
    newest = furthest(said, site, count, newest);
    if (!common.generation || !RULE_COMMON)
        return newest.step == 0 && RULE_FIRST ? (struct key){0} : newest;
    common = furthest(said, site, count, common);
    for (unsigned i = 0; i < count; i++)
        if (latest >> site[i] & 1 && !holds(said[i], common))
            return newest;
    return common;
}

struct agenda meeting_agenda(const struct world *w, const struct node *sum)
{
    struct agenda a = {.donor = -1};
    const struct note *said[SCRIPT_SITES];
    uint8_t site[SCRIPT_SITES];
    unsigned count = 0, ready = 0, lacking = 0;
    for (unsigned i = 0; sum && i < w->k.sites; i++) {
        const struct note *note = script_note(w, sum, i);
        if (!note || following_stays_out(w, sum, i))
            continue;
        if (note->kind != NOTE_MEET)
            return a;
        a.sites |= (uint8_t)(1U << i);
        site[count] = (uint8_t)i;
        said[count++] = note;
    }
    a.chosen = choose(said, site, count);
    for (unsigned i = 0; i < count; i++) {
        lacking += !said[i]->hashes && !holds(said[i], a.chosen);
        ready += key_eq(said[i]->ready, a.chosen);
        if (key_eq(said[i]->ready, a.chosen) && !said[i]->base && a.donor < 0)
            a.donor = site[i];
    }
    a.all_meet = count > 0;
    a.over = count > 0 && ready == count;
    a.donor = lacking && !a.over ? a.donor : -1;
    return a;
}

/* ---- a meeting ---- */
static script_next next_round;

static void offer_piece(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    if (seals_slot_of(w, p, s->piece.key) >= 0) { /* a seal crosses as a checkpoint */
        seals_publish(w, p, &s->piece);
        script_tell(
            w, p,
            (struct msg_saved){
                .step = s->piece.key.step, .final = s->piece.final && !RULE_ENDSHERE, .ok = true});
    }
    if (p->alive)
        next_round(w, p);
}

/* No round follows that of run.leave(). */
static void answer_if_over(struct world *w, struct proc *p)
{
    const struct state *last = &w->site[p->site].script.checkpoint[0];
    bool ok = last->final && last->key.generation == p->script.generation;
    if (p->script.newest->record.flags & RECORD_LAST && RULE_TOOLATE)
        script_tell(w, p,
                    (struct msg_saved){.step = ok ? last->key.step : 0, .final = true, .ok = ok});
}

/* Of a site that lacks the chosen state; -1: none. */
static int donor_of(const struct world *w, const struct node *sum, const struct agenda *a,
                    unsigned site)
{
    const int recorded = a->donor < 0 ? -1 : record_donor(w, sum, site);
    return recorded < 0 ? a->donor : recorded;
}

/* After a restart, a site may hold the chosen state with other moments than its note has named. */
static bool is_as_named(const struct proc *p, const struct note *note, const struct state *state)
{
    const bool has_entered = p->script.follower.entered.key.generation != 0;
    return state &&
           ((note->owner == state->site && (note->base != 0) == has_entered) || !RULE_PLAYNAMED);
}

static void round_is_over(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    struct agenda a = meeting_agenda(w, s->sum);
    following_drop_useless(w, p, &a);
    struct state held[SCRIPT_HOLDS];
    const struct state *own = find(held, seals_held(w, p, held), a.chosen);
    const int from = donor_of(w, s->sum, &a, p->site);
    const struct note *donor = from < 0 ? NULL : script_note(w, s->sum, (unsigned)from);
    decided_agenda(w, s->sum, &a);
    s->kept_slot = s->newest_slot;
    s->piece = (struct state){0};
    s->rest = (struct rest){0};
    script_drop_journal(w, p, s->round);
    const struct note *given = script_note(w, s->sum, p->site);
    if (given && given->kind == NOTE_LEAVE) /* before the restart */
        answer_if_over(w, p);
    if (!p->alive)
        return;
    /* Else it has lost that state since it was ready. */
    if (a.over && (!a.chosen.generation || (given && is_as_named(p, given, own)))) {
        s->met = a.sites;
        s->chosen = a.chosen;
        s->conclusion = s->sum;
        s->after_meeting(w, p);
        return;
    }
    bool is_current = a.all_meet && (a.over || restore_update(w, p, a.chosen, own != NULL));
    if (a.all_meet && !a.over)
        following_trade_rest(w, p);
    if (a.all_meet && restore_is_pending(w, s->sum)) {
        script_pause(w, p, s->restorer.pending ? STORE_PAUSE_US : w->k.compute_us, next_round);
        return;
    }
    if (is_current && (own || !a.chosen.generation))
        s->ready = a.chosen;
    if (is_current && donor && !own && !s->follower.has_entry && a.chosen.generation &&
        key_eq(donor->piece.key, a.chosen)) {
        seals_publish(w, p, &donor->piece);
        s->ready = s->received = a.chosen;
        s->forgotten = (struct key){0};
        script_tell(w, p, (struct msg_saved){.step = a.chosen.step, .ok = true});
    }
    for (unsigned site = 0; site < w->k.sites && own; site++)
        if (donor_of(w, s->sum, &a, site) == p->site)
            s->piece = *own;
    script_pause(w, p, w->k.compute_us, s->piece.key.generation ? offer_piece : next_round);
}

static void next_round(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    if (s->restorer.pending && !s->running.generation)
        s->ready = NOT_READY;
    struct note note = {.kind = NOTE_MEET,
                        .totals.own = {.step = s->sealed_step, .flags = OWN_MEETS},
                        .running = s->running,
                        .ready = s->ready,
                        .restores = s->restorer.pending,
                        .received = s->received,
                        .restorer = s->restorer,
                        .state = s->state,
                        .admits = record_admits(w, s),
                        .rest = s->rest,
                        .donor = s->follower.base.site,
                        .piece = s->piece};
    if (s->follower.entered.key.generation)
        note.base = (uint8_t)s->follower.base.key.step;
    else if (s->follower.has_entry)
        note.hashes = s->follower.base.chain;
    note.drained = w->site[p->site].script.drained;
    for (unsigned i = 0; i < SCRIPT_SLOTS; i++)
        note.drained = note.drained && !w->site[p->site].script.memory.slot[i].key.generation;
    note.hold_count = (uint8_t)seals_held(w, p, note.holds);
    const struct state *ready = find(note.holds, note.hold_count, s->ready);
    note.owner = ready ? ready->site : p->site;
    if (w->k.hub && !s->running.generation)
        note.totals.offered =
            note.restores ? OFFERS_ALL : takeover_offer(s->generation, hub_newest_held(&note));
    note.totals.own.flags |= note.totals.offered ? OWN_OFFERS : 0;
    s->needed_from = s->round; /* no round of a meeting is repeated */
    script_exchange(w, p, note, round_is_over);
}

void meeting_begin(struct world *w, struct proc *p, struct key running, script_next *then)
{
    p->script.running = p->script.ready = running;
    p->script.after_meeting = then;
    next_round(w, p);
}

/* ---- after a start ---- */
static void go_on_from_chosen(struct world *w, struct proc *p)
{
    struct state held[SCRIPT_HOLDS];
    const struct state *state = find(held, seals_held(w, p, held), p->script.chosen);
    if (!state && p->script.chosen.generation)
        violate(w, "W1: site %u was ready for a state that it does not have", p->site);
    seals_go_on_from(w, p, seals_slot_of(w, p, p->script.chosen));
    if (RULE_FOLLOWAFTER)
        p->script.entered_key = p->script.follower.entered.key;
    if (!p->script.follower.entered.key.generation && RULE_SEALFROM)
        p->script.entered_key = p->script.chosen;
    p->script.follower = (struct follower){0};
    loop_restore(w, p, state);
}

/* Of a meeting after which the site had not yet sealed. */
static bool finds_conclusion(struct world *w, struct proc *p, uint64_t round, bool took_part)
{
    struct script *s = &p->script;
    struct state held[SCRIPT_HOLDS];
    const struct node *sum = script_stored(w, p, round);
    struct agenda a = meeting_agenda(w, sum);
    if (!a.over || !(a.sites >> p->site & 1) || !seals_reach(w, p, round + 1, took_part) ||
        (a.chosen.generation && !is_as_named(p, script_note(w, sum, p->site),
                                             find(held, seals_held(w, p, held), a.chosen))))
        return false;
    s->met = a.sites;
    s->chosen = a.chosen;
    s->conclusion = sum;
    s->round = round + 1;
    s->needed_from = round;
    return true;
}

static bool finds_any_conclusion(struct world *w, struct proc *p, bool took_part)
{
    const uint64_t version = p->script.version;
    for (uint64_t round = version - MIN(version, SCRIPT_JOURNAL); round < version; round++) {
        if (!script_stored(w, p, round))
            continue;
        if (finds_conclusion(w, p, round, took_part))
            return true;
        if (!RULE_ANYROUND)
            break;
    }
    return false;
}

static void meet_others(struct world *w, struct proc *p)
{
    restore_begin(w, p);
    meeting_begin(w, p, (struct key){0}, go_on_from_chosen);
}

static void has_followed(struct world *w, struct proc *p)
{
    const int donor = record_donor(w, p->script.sum, p->site);
    if (donor >= 0 && RULE_PLAYFRESH)
        seals_forget(w, p, script_note(w, p->script.sum, (unsigned)donor)->running);
    if (script_note(w, p->script.sum, p->site)->kind == NOTE_LEAVE) /* before the restart */
        answer_if_over(w, p);
    if (p->alive && RULE_FOLLOWMET && finds_conclusion(w, p, p->script.version - 1, false))
        go_on_from_chosen(w, p);
    else if (p->alive)
        meet_others(w, p);
}

static bool follows(const struct world *w, const struct proc *p)
{
    const struct script *s = &p->script;
    if (w->local.recorded)
        return s->version > 0 || !(record_admits(w, s) >> p->site & 1);
    return w->local.on && s->newest->record.cover_count > 0;
}

void meeting_after_start(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    const struct note *own = script_note(w, s->newest, p->site);
    bool took_part = note_trains(own);
    int slot = seals_to_resume(w, p, took_part);
    decided_resume(w, p, took_part, slot);
    if (slot >= 0) {
        const struct state *seal = &w->site[p->site].script.memory.slot[slot];
        seals_go_on_from(w, p, slot);
        s->round = s->needed_from = seal->key.round;
        loop_restore(w, p, seal);
    } else if (RULE_CONCLUDED && finds_any_conclusion(w, p, took_part)) {
        go_on_from_chosen(w, p);
    } else {
        answer_if_over(w, p);
        if (follows(w, p))
            following_begin(w, p, has_followed);
        else
            meet_others(w, p);
    }
}
