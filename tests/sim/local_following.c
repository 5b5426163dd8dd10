/* A site that is behind: the model of catch_up.py, fetcher.py and entry.py in loop/checkpoint/,
 * with F1, F4 and F5. The site's own chain stands for the moments of its optimizers too. */
#include "lib/base/base.h"
#include "tests/sim/sim.h"

enum {
    TRANSFER_ROUNDS = 3,  /* fewer than that */
    MOST_IDLE_MERGES = 3, /* with a broken transfer */
    MOST_MERGES = 8,      /* without a fault, until a follower has its base */
};

/* ---- what all sites read in a sum ---- */
static uint8_t admitted(const struct world *w, const struct node *sum)
{
    uint8_t sites = 0;
    for (unsigned site = 0; site < w->k.sites; site++)
        sites |= script_note(w, sum, site) ? script_note(w, sum, site)->admits : 0;
    return sites;
}

uint8_t following_leaders(const struct world *w, const struct node *sum)
{
    uint8_t sites = 0;
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, sum, site);
        sites |= note_trains(note) || (note && note->running.generation) ? 1U << site : 0;
    }
    return sites;
}

bool following_stays_out(const struct world *w, const struct node *sum, unsigned site)
{
    const struct note *note = script_note(w, sum, site);
    return note->kind == NOTE_FOLLOW && !note->enters && !(admitted(w, sum) >> site & 1) &&
           (following_leaders(w, sum) || admitted(w, sum)) && RULE_FOLLOWASIDE;
}

bool following_hear(const struct world *w, const struct node *sum)
{
    for (unsigned site = 0; site < w->k.sites; site++)
        if (script_note(w, sum, site) && script_note(w, sum, site)->asks)
            return RULE_FOLLOWASKS;
    return false;
}

/* The first of these sites. In some seeds it is the last, which stands for a store or a shared
 * folder: those may have the copy of any site. */
static int pick_donor(const struct world *w, uint8_t sites)
{
    const bool is_last = w->seed % 30 == 10 && !w->local.recorded;
    return is_last ? 31 - __builtin_clz(sites) : __builtin_ctz(sites);
}

/* ---- the base ---- */
static bool is_broken(const struct world *w, const struct fetch *fetch)
{
    return fetch->donor_pid && !w->proc[fetch->donor_pid]->alive;
}

static void renew_fetch(struct world *w, struct proc *p, uint8_t donors)
{
    struct follower *f = &p->script.follower;
    const int step = record_next_base(w, p->site, f->step);
    const int recorded = record_base_donor(w, p->site, f->step);
    if (!donors)
        return;
    if (recorded >= 0)
        donors = (uint8_t)(1U << recorded);
    if (f->fetch.on && f->fetch.step == step) {
        if ((donors >> f->fetch.donor & 1 && !is_broken(w, &f->fetch)) || !RULE_FOLLOWAGAIN)
            return;
        local_saw(w, SEEN_DONOR_LOST);
    }
    f->asks = !w->local.recorded;
    f->idle_merges = 0;
    f->fetch = (struct fetch){.on = true,
                              .donor = (unsigned)pick_donor(w, donors),
                              .step = step,
                              .rounds_left = (unsigned)chance(w, TRANSFER_ROUNDS)};
}

static bool fits(const struct follower *f, struct key key)
{
    return key.generation == f->since.generation &&
           (key_order(key, f->since) >= 0 || !RULE_FOLLOWSINCE) &&
           (f->fetch.step < 0 || key.step == (uint64_t)f->fetch.step);
}

/* Once in each round. */
static void go_on_fetching(struct world *w, struct proc *p)
{
    struct follower *f = &p->script.follower;
    struct fetch *fetch = &f->fetch;
    const struct note *donor = script_note(w, p->script.sum, fetch->donor);
    if (!fetch->donor_pid && donor)
        fetch->donor_pid = donor->pid;
    if (!fetch->donor_pid || is_broken(w, fetch))
        return;
    for (unsigned i = 0; i < SCRIPT_CHECKPOINTS && !fetch->copy.key.generation; i++) {
        const struct state *saved = &w->site[fetch->donor].script.checkpoint[i];
        if (fits(f, saved->key) && (!w->local.recorded || saved->site == fetch->donor))
            fetch->copy = *saved;
    }
    if (!fetch->copy.key.generation || fetch->rounds_left-- > 0)
        return;
    f->base = fetch->copy;
    f->asks = fetch->on = false;
    seals_publish(w, p, &f->base);
    script_tell(w, p, (struct msg_saved){.step = f->base.key.step, .ok = true});
}

/* ---- the rounds ---- */
static void apply_kept(struct world *w, struct follower *f)
{
    for (unsigned i = 0; i < f->kept_count; i++) {
        if (f->kept[i]->record.round < f->base.key.round && RULE_FOLLOWSKIP)
            continue;
        script_apply(w, &f->base, f->kept[i]->w);
        if (!w->calm && odds(w, 30)) {
            f->base.chain++;
            f->has_erred = true;
        }
    }
    f->kept_count = 0;
}

static bool is_idle(const struct world *w, const struct proc *p)
{
    const int base = record_next_base(w, p->site, p->script.follower.step);
    return w->local.recorded && (base < 0 || p->script.follower.step < (unsigned)base);
}

static bool needs_new_base(struct world *w, struct proc *p, const struct note *first)
{
    struct follower *f = &p->script.follower;
    const int before = f->rollbacks;
    bool has_grown = false;
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, p->script.sum, site);
        has_grown = has_grown || (note && note->grown);
    }
    f->rollbacks = note_trains(first) ? first->state.health.rollbacks : before;
    const bool went_back = before >= 0 && before != f->rollbacks;
    const bool is_unheard = script_note(w, p->script.sum, p->site)->pid != p->pid;
    if (went_back)
        local_saw(w, SEEN_FOLLOWED_BACK);
    return (went_back && RULE_FOLLOWBACK) || (has_grown && RULE_FOLLOWVOID) ||
           (is_unheard && RULE_FOLLOWHEARD);
}

static void begin_again(struct script *s)
{
    struct follower *f = &s->follower;
    f->since.round = s->round + 1;
    f->base = (struct state){0};
    f->fetch.on = f->asks = false;
    f->kept_count = f->calm_merges = 0;
}

static void keep_merge(struct world *w, struct proc *p, const struct note *first)
{
    struct follower *f = &p->script.follower;
    CHECK(f->kept_count < ARRAY_LEN(f->kept));
    f->kept[f->kept_count++] = p->script.sum;
    f->idle_merges = f->fetch.on && is_broken(w, &f->fetch) ? f->idle_merges + 1 : 0;
    if (f->idle_merges > MOST_IDLE_MERGES)
        violate(w, "F5: site %u waits for a donor that is gone", p->site);
    if (f->fetch.on && f->asks && !script_note(w, p->script.sum, p->site)->asks)
        violate(w, "F5: site %u waits for a base, but nobody has heard it ask", p->site);
    f->asks = false;
    f->calm_merges =
        f->leader_pid == first->pid && f->faults == w->faults_done ? f->calm_merges + 1 : 0;
    f->leader_pid = first->pid;
    f->faults = w->faults_done;
    if (f->calm_merges > MOST_MERGES && !w->local.recorded)
        violate(w, "F5: site %u still follows, %u merges after the last fault", p->site,
                f->calm_merges);
}

/* False: the site must meet the others. */
static bool goes_on(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    struct follower *f = &s->follower;
    const uint8_t leaders = following_leaders(w, s->sum);
    const bool is_admitted = admitted(w, s->sum) >> p->site & 1;
    if (!leaders && f->step)
        local_saw(w, SEEN_LEFT_ALONE);
    if (!leaders)
        return (admitted(w, s->sum) && !is_admitted) || (f->step && !RULE_FOLLOWALONE);
    const struct note *first = script_note(w, s->sum, (unsigned)__builtin_ctz(leaders));
    f->step = record_step(first);
    if (first->kind == NOTE_LEAVE || (is_admitted && is_idle(w, p)))
        return false;
    f->has_entry = first->kind == NOTE_MEET && f->is_ready && (is_admitted || !w->local.recorded);
    if (!w->local.recorded && needs_new_base(w, p, first))
        begin_again(s);
    else if (first->kind == NOTE_STEP && !is_idle(w, p))
        keep_merge(w, p, first);
    return !f->has_entry;
}

static script_next give;

static void heard(struct world *w, struct proc *p)
{
    struct follower *f = &p->script.follower;
    const struct note *own = script_note(w, p->script.sum, p->site);
    if (own && own->running.generation) /* it has restarted in a meeting */
        w->script.absent |= (uint8_t)(1U << p->site);
    if (f->fetch.on)
        go_on_fetching(w, p);
    if (f->base.key.generation)
        apply_kept(w, f);
    if (p->alive)
        (goes_on(w, p) ? give : f->then)(w, p);
}

static void give(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    struct follower *f = &s->follower;
    f->is_ready = f->base.key.generation != 0;
    if (!f->is_ready && !is_idle(w, p))
        renew_fetch(w, p, following_leaders(w, s->sum) & ~(1U << p->site));
    struct note note = {.kind = NOTE_FOLLOW,
                        .enters = f->is_ready && !w->local.recorded,
                        .asks = f->asks,
                        .totals.offered = w->k.hub ? OFFERS_ALL : 0,
                        .totals.own.step = RULE_FOLLOWLACKS ? 0 : f->base.key.step,
                        .totals.own.flags = OWN_MEETS | (w->k.hub ? OWN_OFFERS : 0)};
    s->needed_from = s->round;
    if (!w->calm && !w->k.only_drains && odds(w, 20)) /* its note outlives it */
        at(w, 3 * w->k.delay_us, EV_SCRIPT, p->pid, SCRIPT_KILL, 0, 0);
    script_exchange(w, p, note, heard);
}

void following_begin(struct world *w, struct proc *p, script_next *then)
{
    struct script *s = &p->script;
    trace(w, "site %u follows from round %lu", p->site, s->round);
    s->follower =
        (struct follower){.since = {s->generation, s->round, 0}, .rollbacks = -1, .then = then};
    s->follower.since.round += !w->local.recorded && RULE_PLAYLATER;
    s->sum = s->newest;
    script_pause(w, p, w->k.compute_us, give);
}

/* ---- in the meeting ---- */
void following_drop_useless(struct world *w, struct proc *p, const struct agenda *a)
{
    struct script *s = &p->script;
    if (!s->follower.has_entry || !a->all_meet || a->over || following_leaders(w, s->sum))
        return;
    local_saw(w, SEEN_LEFT_ALONE);
    s->follower.has_entry = false;
    s->follower.entered = (struct state){0};
    s->ready = NOT_READY;
}

static void take_rest(struct world *w, struct proc *p, const struct note *from)
{
    struct follower *f = &p->script.follower;
    if (f->base.chain != from->state.chain && !f->has_erred)
        violate(w, "F4: site %u has followed without a mistake, but has other weights", p->site);
    if (from->rest.has_weights)
        local_saw(w, SEEN_MISTAKE);
    if (from->rest.is_refused) {
        local_saw(w, SEEN_REFUSAL);
        f->has_entry = false;
        return;
    }
    f->entered = from->state;
    f->entered.key = p->script.ready = from->running;
    f->entered.chain = from->rest.has_weights ? from->state.chain : f->base.chain;
    f->entered.private_chain = hash2(from->state.private_chain, f->base.private_chain);
    if (f->entered.chain != from->state.chain)
        violate(w, "F1: site %u enters without the common weights", p->site);
    local_saw(w, w->local.recorded ? SEEN_REPLAYED_ENTRY : SEEN_ENTRY);
}

/* The first site that trains answers one follower in each round. */
void following_trade_rest(struct world *w, struct proc *p)
{
    struct script *s = &p->script;
    const uint8_t leaders = following_leaders(w, s->sum);
    unsigned asking = 0, answered = 0;
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, s->sum, site);
        if (!note)
            continue;
        asking |= note->hashes ? 1U << site : 0;
        answered |= note->rest.site_bit;
        if (s->follower.has_entry && note->rest.site_bit >> p->site & 1)
            take_rest(w, p, note);
    }
    if (!(asking & ~answered) || !leaders)
        return;
    const unsigned site = (unsigned)__builtin_ctz(asking & ~answered);
    const int recorded = record_donor(w, s->sum, site);
    if ((recorded < 0 ? pick_donor(w, leaders) : recorded) != p->site)
        return;
    s->rest.site_bit = (uint8_t)(1U << site);
    s->rest.has_weights = script_note(w, s->sum, site)->hashes != s->state.chain && RULE_FOLLOWHASH;
    s->rest.is_refused = s->rest.has_weights && hash2(w->seed, 4201) % 2; /* a large model */
}
