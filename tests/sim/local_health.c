/* Samples, dropped rounds, votes and rollbacks: the model of health.py, drift.py and the counts of
 * communicator.py in loop/sync/, and of loop/stepping/rollback.py. With Q2 and G1 to G6.
 *
 * A site takes one sample in each round, and each round is a window of the loss. */
#include "lib/base/base.h"
#include "tests/sim/sim.h"

enum {
    MOST_STRIKES = 3,
    HIGH_WINDOWS = 3,
    COPY_WINDOWS = 5,
    MOST_TRIES = 4, /* the product has 30, which no run here is long enough for */
    EXIT_US = 3000000,
};

/* ---- exceptions ---- */
void health_tell_failure(struct world *w, struct proc *p)
{
    const struct msg_failed m = {.who = {ROLE_WORKER, p->site, 0, p->instance},
                                 .code = p->script.failure,
                                 .text = SCRIPT_FAILS};
    if (m.code && p->linked_to)
        send_to(w, p, 0, 0, p->linked_to, MSG_FAILED, &m, NULL);
}

static void exit_script(struct world *w, struct proc *p)
{
    proc_kill(w, p, "its script has failed");
}

/* The site's next start is on sound nodes. */
static bool fail(struct world *w, struct proc *p, int code)
{
    trace(w, "the script of site %u fails with code %d", p->site, code);
    w->local.faulty[p->site] = 0;
    w->faults_done++;
    w->script.ends++;
    p->script.failure = code;
    p->script.after_pause = exit_script;
    at(w, EXIT_US, EV_SCRIPT, p->pid, SCRIPT_PAUSE, 0, 0);
    health_tell_failure(w, p);
    return false;
}

/* Only other data, or a resume from an earlier checkpoint, would help. */
static bool stop_for_good(struct world *w, enum situation why)
{
    local_saw(w, why);
    w->local.must_stop = w->gave_up = true;
    return false;
}

/* ---- samples ---- */
static uint64_t sample_of(const struct deal *l, unsigned site)
{
    uint64_t open = ~l->done;
    for (int before = __builtin_popcount(l->readers & ((1U << site) - 1)); before > 0; before--)
        open &= open - 1;
    return open & -open;
}

void health_met(struct state *state)
{
    if (RULE_DEALANEW || !state->ledger.readers)
        state->ledger.readers = state->members;
}

static void check_ledger(struct world *w, const struct state *state)
{
    const struct deal *l = &state->ledger;
    if (l->done != l->given || l->samples != __builtin_popcountll(l->given))
        violate(w, "Q2: in step %lu a sample is lost, or counts twice", state->key.step);
    if (l->samples - l->skipped != __builtin_popcountll(state->learned.samples))
        violate(w, "G2: the ledger has %u samples and skips %u, but the weights have %d",
                l->samples, l->skipped, __builtin_popcountll(state->learned.samples));
}

static void commit_samples(struct world *w, struct state *state, const struct node *sum)
{
    struct deal *l = &state->ledger;
    const struct deal dealt = *l;
    const bool is_void = health_is_void(w, sum);
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, sum, site);
        if (note_trains(note)) {
            l->done |= sample_of(&dealt, site);
            l->samples++;
            l->skipped += (note->drops || is_void) && RULE_DROPCOUNTS;
            l->given |= note->sample;
            state->learned.samples |= script_gradient(note, 0) && !is_void ? note->sample : 0;
        } else if (l->readers >> site & 1) {
            local_saw(w, SEEN_DEALT_AGAIN);
            l->done |= RULE_DEALAGAIN ? 0 : sample_of(&dealt, site);
            l->readers &= (uint8_t)~(1U << site);
        }
    }
    check_ledger(w, state);
}

/* ---- a round ---- */
/* uncounted: faulty rounds that no merge has shown yet */
static bool stays(struct world *w, struct proc *p, unsigned uncounted)
{
    const struct health *h = &p->script.state.health;
    const bool leaves = h->strikes + uncounted >= MOST_STRIKES && RULE_DROPTHIRD;
    const unsigned failures = h->failures[p->site] + uncounted;
    if (leaves != (failures >= MOST_STRIKES))
        violate(w, "G5: site %u %s in its faulty round number %u", p->site,
                leaves ? "leaves" : "stays", failures);
    if (leaves)
        local_saw(w, SEEN_SENT_AWAY);
    return !leaves || fail(w, p, ERR_CORRUPT);
}

bool health_give(struct world *w, struct proc *p, struct note *note)
{
    const struct local *l = &w->local;
    const struct state *state = &note->state;
    const bool has_others = __builtin_popcount(state->members) > 1;
    note->sample = sample_of(&state->ledger, p->site);
    if (state->health.strikes > state->health.failures[p->site])
        violate(w, "G5: a round counts against site %u, which has not spoiled it", p->site);
    if (l->recorded) {
        note->drops = l->recorded->roster.dropped[p->site] >> state->key.step & 1 && RULE_PLAYDROPS;
        note->grown = l->recorded->roster.voided[p->site] >> state->key.step & 1;
        return true;
    }
    note->drops = (l->faulty[p->site] & ~l->explodes) >> state->key.step & 1;
    note->grown = (l->faulty[p->site] & l->explodes) >> state->key.step & 1 && has_others;
    if (note->drops && !has_others && !l->rolls_back)
        return fail(w, p, ERR_CORRUPT);
    return !note->drops || !has_others || stays(w, p, 1);
}

/* If all have grown, the script has meant that. */
bool health_is_void(const struct world *w, const struct node *sum)
{
    bool has_grown = false, has_other = false;
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, sum, site);
        if (note_trains(note))
            *(note->grown ? &has_grown : &has_other) = true;
    }
    return has_grown && has_other && RULE_DROPVOID;
}

/* Returns whether some site has passed. */
static bool hear_faults(struct world *w, struct proc *p)
{
    struct state *state = &p->script.state;
    struct health *h = &state->health;
    const bool is_void = health_is_void(w, p->script.sum);
    unsigned failed = 0, passed = 0, grown = 0;
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, p->script.sum, site);
        if (note_trains(note))
            *(note->drops || (note->grown && is_void) ? &failed : &passed) |= 1U << site;
        grown |= note && note->grown ? 1U << site : 0;
        if (note && note->drops && script_gradient(note, 0))
            violate(w, "G1: the NaN of site %u is in the common weights", site);
    }
    for (unsigned site = 0; site < w->k.sites; site++) {
        h->failures[site] = failed >> site & 1 ? h->failures[site] + (passed != 0) : 0;
        state->roster.dropped[site] |= ((failed & ~grown) >> site & 1) << state->key.step;
        state->roster.voided[site] |= ((failed & grown) >> site & 1) << state->key.step;
    }
    if (passed & grown && passed & ~grown)
        violate(w, "G1: weights that have exploded at one site are in the common weights");
    const unsigned before = h->strikes;
    h->strikes = failed >> p->site & 1 ? h->strikes + (passed || !RULE_DROPALL) : 0;
    decided_strikes(before, failed >> p->site & 1, passed != 0, h->strikes,
                    h->strikes + 1 >= MOST_STRIKES);
    state->other_batch = state->other_batch || failed;
    if (failed >> p->site & 1) {
        local_saw(w, !passed ? SEEN_ALL_FAIL : is_void ? SEEN_VOID : SEEN_DROP);
        state->private_chain = hash2(state->private_chain, 0); /* its optimizer begins again */
    }
    return passed != 0;
}

bool health_merged(struct world *w, struct proc *p)
{
    const struct local *l = &w->local;
    struct state *state = &p->script.state;
    const bool has_sound = hear_faults(w, p);
    /* If a site has just gone, the next round shows whether the fault lasts. */
    if (!has_sound && !l->rolls_back && state->members == p->script.said.state.members)
        return fail(w, p, ERR_JOB);
    if (!l->recorded && !stays(w, p, 0))
        return false;
    commit_samples(w, state, p->script.sum);
    state->health.needs_rollback = !has_sound && l->rolls_back;
    if (state->learned.bad_steps || l->bad_data >> state->key.step & 1)
        state->learned.bad_steps++;
    if (l->drift.size && l->drift.site == p->site && l->drift.step == state->key.step)
        state->learned.drift = l->drift.size;
    return true;
}

/* ---- votes ---- */
/* drift: by site, or -1. Returns -1 without a majority. */
static int winner(const int drift[SCRIPT_SITES])
{
    for (int most = DRIFT_NONE; most <= DRIFT_NEAR; most++)
        for (int site = 0; site < SCRIPT_SITES; site++) {
            int lead = 0;
            for (int other = 0; other < SCRIPT_SITES; other++)
                if (drift[other] >= 0)
                    lead += drift[other] == drift[site] || MAX(drift[other], drift[site]) <= most
                                ? 1
                                : -1;
            if (drift[site] >= 0 && lead > 0)
                return site;
        }
    return -1;
}

bool health_vote(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    int drift[SCRIPT_SITES], sound = 0, drifted = 0;
    for (unsigned site = 0; site < SCRIPT_SITES; site++) {
        const struct note *note = site < w->k.sites ? script_note(w, s->sum, site) : NULL;
        drift[site] = note_trains(note) ? note->state.learned.drift : -1;
        sound += drift[site] == DRIFT_NONE;
        drifted += drift[site] > DRIFT_NONE;
    }
    s->source = -1;
    if (!sound || !drifted)
        return true;
    s->source = winner(drift);
    decided_winner(drift, s->source);
    if (s->source < 0 && RULE_VOTESTOPS)
        return stop_for_good(w, SEEN_NO_MAJORITY);
    if (s->source < 0 || !RULE_VOTEMOST)
        s->source = __builtin_ctz(following_leaders(w, s->sum));
    if (drift[s->source] && drifted < sound + (drift[s->source] == DRIFT_FAR))
        violate(w, "G6: all take the wrong weights of site %d, which has no majority", s->source);
    if (sound > drifted)
        local_saw(w, SEEN_OUTVOTED);
    return true;
}

void health_copied(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    const struct note *source = script_note(w, s->sum, (unsigned)s->source);
    if (note_trains(source))
        s->state.learned.drift = source->state.learned.drift;
    else if (!RULE_VOTEGONE)
        s->state.chain = 0; /* the sum of nothing */
    if (s->state.chain != s->said.state.chain)
        violate(w, "G6: site %u takes weights that no site had", p->site);
}

/* ---- rollbacks ---- */
static void take_copy(struct state *state)
{
    struct health *h = &state->health;
    h->copied_step = (uint8_t)state->key.step;
    h->point[0] = h->point[1];
    h->point[1] = (struct point){.chain = state->chain,
                                 .learned = state->learned,
                                 .samples = state->ledger.samples - state->ledger.skipped};
    if (!h->has_points)
        h->point[0] = h->point[1];
    h->has_points = true;
}

void health_restored(struct world *w, struct proc *p)
{
    struct state *state = &p->script.state;
    if (state->site != p->site) {
        state->health.failures[p->site] = 0;
        state->health.strikes = RULE_DROPOWN ? 0 : state->health.strikes;
    }
    state->health.has_points = state->health.has_points && RULE_BACKSEALED;
    if (w->local.rolls_back && !state->health.has_points)
        take_copy(state);
}

static bool go_back(struct world *w, struct state *state)
{
    struct health *h = &state->health;
    struct point point = h->point[RULE_BACKOLDER ? 0 : 1];
    if (point.tries >= MOST_TRIES && RULE_BACKENDS)
        return stop_for_good(w, SEEN_LAST_ROLLBACK);
    local_saw(w, SEEN_ROLLBACK);
    if (point.learned.bad_steps)
        violate(w, "G3: after step %lu the run returns to a copy with the spike", state->key.step);
    if (++point.tries > MOST_TRIES)
        violate(w, "G4: the run returns to one copy %u times", point.tries);
    state->chain = point.chain;
    state->learned = point.learned;
    state->other_batch = true;
    if (RULE_BACKCOUNTS)
        state->ledger.skipped = state->ledger.samples - point.samples;
    h->point[0] = h->point[1] = point;
    h->copied_step = (uint8_t)state->key.step;
    h->high_windows = HIGH_WINDOWS - 1;
    h->needs_rollback = false;
    h->rollbacks++;
    check_ledger(w, state);
    return true;
}

bool health_window(struct world *w, struct proc *p)
{
    struct state *state = &p->script.state;
    struct health *h = &state->health;
    h->high_windows = state->learned.bad_steps > w->local.unseen_steps ? h->high_windows + 1 : 0;
    if (h->needs_rollback || h->high_windows >= HIGH_WINDOWS)
        return go_back(w, state);
    if (!h->high_windows && state->key.step - h->copied_step >= COPY_WINDOWS)
        take_copy(state);
    return true;
}
