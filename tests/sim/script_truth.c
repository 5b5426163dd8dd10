/* Own-loop runs: their knobs, what their sums must be, and the invariants W1 to W9. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "tests/sim/sim.h"

/* ---- knobs ---- */
void script_choose_kind(struct world *w, enum sim_kind kind, uint64_t seed)
{
    w->k.script = kind != SIM_LANES;
    w->k.hub = kind >= SIM_QUORUM ? seed % 2 : kind >= SIM_HUB;
    w->k.takeovers = kind == SIM_TAKEOVER || (kind == SIM_STORE && seed % 2);
    w->store.on = kind == SIM_STORE;
    w->local.on = kind == SIM_LOCAL;
    w->k.quorum = kind >= SIM_QUORUM ? 1 + (seed % 6 == 0) : 0;
}

void script_knobs(struct world *w)
{
    static const uint64_t wait_ms[] = {0, 2000, 15000, 15000, WAIT_FOREVER_MS};
    struct knobs *k = &w->k;
    k->embedded = k->own = k->deadly_parts = false;
    k->pace = (struct pace){0};
    k->lanes = k->sites;
    k->blocks = k->sites + 1 + (unsigned)chance(w, SIM_BLOCKS - k->sites);
    k->seal_every = odds(w, 750) ? 1 : 2 + (unsigned)chance(w, 2);
    k->wait_ms = wait_ms[chance(w, ARRAY_LEN(wait_ms))];
    k->hole.on = k->hole.on && k->wait_ms != WAIT_FOREVER_MS;
    k->limit_us += k->limit_us;
    for (unsigned i = 0; i < k->fault_count; i++) {
        struct fault *f = &k->fault[i];
        if (f->message == MSG_SEED || f->message == MSG_PART)
            f->message = MSG_SAVED;
        if (f->message == MSG_MANIFEST || f->message == MSG_PUBLISHED)
            f->message = MSG_KEEP;
        /* a step has several rounds, and scripts die more often than the rest */
        f->at_us *= 1 + chance(w, 3);
        f->nth *=
            1 + (uint32_t)chance(w, f->message == MSG_SAVED || f->message == MSG_KEEP ? 1 : 4);
        if (odds(w, 300))
            f->kind = odds(w, 500) ? FAULT_GANG : odds(w, 500) ? FAULT_BOTH_COPIES : FAULT_STOP;
    }
    if (k->hub)
        hub_knobs(w);
    if (w->local.on)
        local_knobs(w);
}

bool script_counts(const struct world *w, unsigned site)
{
    return w->k.hub || !site_visits(w, site);
}

/* The sites with ranks, a bit for each. */
static uint8_t all_that_train(const struct world *w)
{
    return (uint8_t)((1U << w->k.sites) - 1 - w->k.hub);
}

/* Permanent sites with a checkpoint of that step, a bit for each. */
static uint8_t have_step(const struct world *w, uint64_t step)
{
    uint8_t sites = 0;
    for (unsigned site = 0; site < w->k.sites && script_counts(w, site); site++)
        for (unsigned i = 0; i < SCRIPT_CHECKPOINTS; i++) {
            struct key key = w->site[site].script.checkpoint[i].key;
            sites |= key.generation && key.step == step ? 1U << site : 0;
        }
    return sites;
}

void script_configure(struct world *w, struct core_config *c)
{
    struct key newest = {0};
    c->placement.plan.own = true;
    c->placement.plan.rounds = OWN_ROUNDS;
    c->placement.plan.checkpoint_every = c->placement.plan.batch = 0;
    c->steps = 0;
    c->wait_ms = w->k.wait_ms;
    c->quorum = w->k.quorum;
    for (unsigned site = 0; site < w->k.sites && !w->k.hub && script_counts(w, site); site++)
        if (key_order(w->site[site].script.checkpoint[0].key, newest) > 0)
            newest = w->site[site].script.checkpoint[0].key;
    c->checkpoint.have = newest.generation != 0;
    c->checkpoint.step = newest.step;
    c->checkpoint.generation = newest.generation;
    c->checkpoint.sites = have_step(w, newest.step);
}

/* ---- the script's arithmetic ---- */
/* None: a local step. */
unsigned script_exchanges(const struct world *w, uint64_t step)
{
    uint64_t style = hash2(w->seed, 3131) % 3, draw = hash2(w->seed, 3200 + step);
    return style == 0 || step == 0 || w->local.on ? 1
           : style == 1                           ? 1 + (unsigned)(draw % SCRIPT_EXCHANGES)
                                                  : (unsigned)(draw % (SCRIPT_EXCHANGES + 1));
}

struct state script_first_state(const struct world *w, unsigned site)
{
    return (struct state){.site = (uint8_t)site,
                          .chain = hash2(w->seed, 1),
                          .private_chain = hash2(w->seed, 2 + site)};
}

uint64_t script_gradient(const struct note *note, unsigned block)
{
    return note->kind == NOTE_STEP && !(note->drops && RULE_DROPZERO)
               ? hash2(hash2(note->state.chain, note->state.private_chain), block)
               : 0;
}

void script_apply(const struct world *w, struct state *state, const uint64_t *sum)
{
    for (unsigned b = w->k.sites; b < w->k.blocks; b++)
        state->chain = hash2(state->chain, sum ? sum[b] : 0);
}

void script_end_step(struct state *state)
{
    state->key.step++;
    state->private_chain = hash2(state->private_chain, state->key.step);
}

static uint64_t undisturbed_chain(const struct world *w)
{
    struct note note[SCRIPT_SITES] = {0};
    for (unsigned site = 0; site < w->k.sites; site++)
        note[site].state = script_first_state(w, site);
    for (uint64_t step = 0; step < w->k.rounds; step++) {
        for (unsigned i = 0; i < script_exchanges(w, step); i++) {
            uint64_t sum[SIM_BLOCKS] = {0};
            for (unsigned site = w->k.hub; site < w->k.sites; site++)
                for (unsigned b = 0; b < w->k.blocks; b++)
                    sum[b] += script_gradient(&note[site], b);
            for (unsigned site = 0; site < w->k.sites; site++)
                script_apply(w, &note[site].state, sum);
        }
        for (unsigned site = 0; site < w->k.sites; site++)
            script_end_step(&note[site].state);
    }
    return note[0].state.chain;
}

/* ---- notes and sums ---- */
static uint64_t number_of(const struct world *w, uint32_t generation, uint64_t round,
                          uint32_t attempt)
{
    for (size_t i = w->script.note_count; i > 0; i--) {
        const struct note *note = &w->script.note[i - 1];
        if (note->generation == generation && note->round == round && note->attempt == attempt)
            return i;
    }
    return 0;
}

uint64_t script_add_note(struct world *w, const struct note *note)
{
    struct script_truth *t = &w->script;
    if (number_of(w, note->generation, note->round, note->attempt))
        violate(w, "W4: one name stands for two contributions to round %lu", note->round);
    if (t->note_count == t->note_room) {
        t->note_room = MAX(2 * t->note_room, (size_t)64);
        t->note = reallocarray(t->note, t->note_room, sizeof *t->note);
        CHECK(t->note);
    }
    t->note[t->note_count++] = *note;
    return t->note_count;
}

const struct note *script_note(const struct world *w, const struct node *sum, unsigned site)
{
    return sum->w[site] ? &w->script.note[sum->w[site] - 1] : NULL;
}

bool script_same_place(const struct note *a, const struct note *b)
{
    return a->kind == b->kind && a->state.key.step == b->state.key.step &&
           a->exchange == b->exchange && a->state.chain == b->state.chain;
}

struct node *script_base(struct world *w, uint64_t version)
{
    for (struct node *n = w->nodes; n; n = n->next)
        if (n->version == version && n->record.cover_count == 0)
            return n;
    return truth_node(w, NULL, version);
}

struct node *script_sum(struct world *w, const struct record *r)
{
    for (struct node *n = w->nodes; n; n = n->next)
        if (n->version == r->round + 1 && record_eq(&n->record, r))
            return n;
    struct node *n = truth_node(w, NULL, r->round + 1);
    struct own_totals own = {0};
    n->record = *r;
    for (unsigned i = 0; i < r->cover_count; i++) {
        uint64_t number = number_of(w, r->generation, r->round, r->cover[i].attempt);
        unsigned site = name_home(&r->cover[i]);
        if (!number || n->w[site]) {
            violate(w, "W4: round %lu counts site %u twice, or what it never gave", r->round, site);
            return n;
        }
        const struct note *note = &w->script.note[number - 1];
        n->w[site] = number;
        for (unsigned b = w->k.sites; b < w->k.blocks; b++)
            n->w[b] += script_gradient(note, b);
        own.step = MAX(own.step, note->totals.own.step);
        own.flags |= note->totals.own.flags;
    }
    if (own.step != r->totals.own.step || own.flags != r->totals.own.flags)
        violate(w, "W4: the record of round %lu has the totals of other contributions", r->round);
    return n;
}

/* ---- what becomes visible ---- */
uint8_t script_stale(const struct world *w)
{
    return (w->script.lost_memory | w->script.absent) & all_that_train(w);
}

static bool may_go_back(struct world *w, uint64_t step)
{
    const struct script_truth *t = &w->script;
    uint8_t with_step = t->committed_at & (uint8_t)~t->lost_memory;
    /* For a site that lost its lane or its seals, all may go back to the seal before, if it has
     * that one too. */
    return excused(w, EXCUSE_NO_SEALS, !with_step && !w->k.only_drains) ||
           excused(w, EXCUSE_LEFT_OUT, !(with_step & ~t->left_out) && !w->k.only_drains) ||
           excused(w, EXCUSE_ONE_SEAL, t->stale_met && step >= t->step_before) ||
           excused(w, EXCUSE_SENT_AWAY,
                   t->sent_away && !(with_step & ~(t->left_out | t->sent_away))) ||
           excused(w, EXCUSE_SPARED,
                   t->spared && !(with_step & ~(t->left_out | t->sent_away | t->spared)));
}

/* with_seals: those of `sites` that have not lost their memory since they gave to the round */
static void check_steps(struct world *w, const struct note *note, uint8_t sites, uint8_t with_seals)
{
    struct script_truth *t = &w->script;
    uint64_t step = note->totals.own.step;
    if (note->kind == NOTE_LEAVE) /* its step is not sealed yet */
        return;
    if (step < t->committed_step && !may_go_back(w, step))
        violate(w, "W3: round %lu goes on from step %lu, but step %lu was committed", note->round,
                step, t->committed_step);
    if (step != t->committed_step)
        t->step_before = MIN(step, t->committed_step);
    t->committed_step = step;
    t->committed_at = sites;
    t->lost_memory &= (uint8_t)~with_seals;
    t->left_out = 0;
    t->stale_met = false;
}

static void follow_meeting(struct world *w, const struct node *sum)
{
    struct agenda a = meeting_agenda(w, sum);
    w->script.stale_met = w->script.stale_met || a.sites & script_stale(w);
    if (!a.over)
        return;
    w->script.sent_away &= (uint8_t)~a.sites;
    w->script.spared &= (uint8_t)~a.sites;
    floor_check(w, sum, a.chosen);
}

/* All sites train, no fault is under way, and none has struck since they gave to that round. */
static bool is_whole(const struct world *w, const struct node *sum)
{
    bool whole = !script_stale(w) && !w->fuse && !w->cut.on;
    for (unsigned site = w->k.hub; site < w->k.sites && whole; site++)
        whole = script_note(w, sum, site)->faults == w->faults_done;
    for (int i = 1; i <= w->proc_count && whole; i++)
        whole = !w->proc[i]->alive || w->proc[i]->paused_until_us <= w->now_us;
    return whole;
}

/* A replay says so, or the site has restarted in a meeting, whose rounds no journal has. */
static bool follows_by_rule(const struct world *w, const struct node *sum)
{
    const uint8_t leaders = following_leaders(w, sum);
    return w->local.recorded ||
           (leaders && !note_trains(script_note(w, sum, (unsigned)__builtin_ctz(leaders))));
}

void script_published(struct world *w, struct node *n, uint32_t generation)
{
    const struct note *first = NULL;
    uint8_t sites = 0, with_seals = 0, sealed = 0;
    if (n->visible || n->record.cover_count == 0)
        return;
    for (const struct node *other = w->nodes; other; other = other->next)
        if (other->visible && other->version == n->version &&
            other->record.generation == generation)
            violate(w, "S3/S4: version %lu of generation %u is visible with two sums", n->version,
                    generation);
    n->visible = true;
    if (w->local.on)
        local_published(w, n);
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, n, site);
        if (note)
            w->script.named[site] = note->named;
        if (!note || (note->kind == NOTE_FOLLOW && follows_by_rule(w, n)))
            w->script.absent |= (uint8_t)(1U << site);
        if (!note_trains(note))
            continue;
        first = first ? first : note;
        sites |= (uint8_t)(1U << site);
        with_seals |= note->losses == w->site[site].script.losses ? 1U << site : 0;
        sealed |= note->named.generation ? 1U << site : 0;
        if (!script_same_place(first, note))
            violate(w, "W1: in round %lu site %u has another state than the sites before it",
                    note->round, site);
    }
    if (generation < w->script.generation)
        return;
    if (!first) {
        follow_meeting(w, n);
        return;
    }
    w->script.generation = generation;
    uint8_t missing = all_that_train(w) & (uint8_t)~sites;
    if (missing && !excused(w, EXCUSE_MISSED_STEP, !(missing & ~script_stale(w))))
        violate(w, "W7: round %lu lacks the step of a site that has its lane and its seals",
                first->round);
    floor_check(w, n, (struct key){.step = first->totals.own.step});
    /* A site is whole again once a round names a seal of its own. */
    w->script.absent = script_stale(w) & (uint8_t)~sealed;
    check_steps(w, first, sites, with_seals);
    if (is_whole(w, n))
        w->script.faults_healed = w->faults_done - w->script.ends;
}

void script_took_others(struct world *w, const struct proc *p)
{
    if (!excused(w, EXCUSE_TOOK_STATE, script_stale(w) != 0))
        violate(w, "W7: site %u takes another's state, but all have their lanes and their seals",
                p->site);
}

/* ---- faults and ends ---- */
void script_lose_memory(struct world *w, unsigned site)
{
    memset(&w->site[site].script.memory, 0, sizeof w->site[site].script.memory);
    w->script.lost_memory |= (uint8_t)(1U << site);
    w->site[site].script.losses++;
}

/* Nobody can tell a site that is cut off from one that is gone for good. */
static void check_given_up(struct world *w, unsigned site)
{
    uint64_t silent_ms = (w->now_us - w->site[site].script.heard_us) / 1000 + 1;
    if (w->script.sent_away >> site & 1)
        return;
    if (silent_ms < MAX(w->k.wait_ms, (uint64_t)w->k.relaunch_ms))
        violate(w, "W3: the steps of site %u are given up after %lu ms of silence", site,
                silent_ms);
    w->script.left_out |= (uint8_t)(1U << site);
}

/* No data passes any more between the only site with the state and the first replica of a shard,
 * and that shard has none at the site. */
bool script_is_stranded(const struct world *w)
{
    uint8_t sites = w->script.committed_at & (uint8_t)~w->script.left_out;
    if (w->script.sent_away)
        sites = (sites ? sites : all_that_train(w)) & (uint8_t)~w->script.sent_away;
    if (!w->k.script || __builtin_popcount(sites) != 1)
        return false;
    const struct view *v = core_view(w->proc[w->coordinator_pid]->coordinator.core);
    unsigned site = (unsigned)__builtin_ctz(sites);
    for (unsigned s = 0; s < v->shard_count; s++) {
        bool at_home = false;
        for (unsigned i = 0; i < v->shard[s].copy_count; i++)
            at_home = at_home || v->slot[v->shard[s].copy[i].slot].site == site;
        if (!at_home && hole_between(w, site, v->slot[v->shard[s].copy[0].slot].site))
            return true;
    }
    return false;
}

static void check_stranded(struct world *w)
{
    bool saved = w->script.committed_step == 0;
    for (uint64_t step = w->script.committed_step; step <= w->k.rounds; step++)
        saved = saved || have_step(w, step);
    if (!saved)
        violate(w, "W8: the run gives up without a checkpoint of its committed step");
    w->failed = w->gave_up = true;
}

/* A run that ends removes its seals. After a kill they stay, but serve only as many ranks. */
void script_restart(struct world *w)
{
    bool rebooted = w->finished || odds(w, 300);
    for (unsigned site = 0; site < w->k.sites; site++) {
        if (rebooted)
            script_lose_memory(w, site);
        if (rebooted && w->k.ranks[site] && odds(w, 300))
            w->k.ranks[site] = 1 + (unsigned)chance(w, SIM_RANKS);
    }
    if (w->store.on && !w->calm)
        store_restart(w);
}

/* As sync/merges/health.py after the third bad round. */
static void finds_itself_faulty(struct world *w, struct core *core, struct msg_failed m)
{
    const struct script_truth *t = &w->script;
    const unsigned site = w->k.hub + (unsigned)chance(w, w->k.sites - w->k.hub);
    bool is_spare = false;
    for (unsigned i = w->k.hub; i < w->k.sites; i++)
        is_spare = is_spare || (i != site && script_counts(w, i) && t->committed_at >> i & 1 &&
                                core_site_wait(core, i).has_lane && !core_site_wait(core, i).away);
    is_spare = is_spare && !script_stale(w) && t->ends == 1 && w->faults_done <= 1 &&
               t->committed_step > 0 && core_step(core) < w->k.rounds;
    m.who.site = (uint8_t)site;
    m.code = ERR_CORRUPT;
    core_on_failed(core, w->now_us / 1000, &m, w->core_out);
    if (is_spare && (core_site_wait(core, site).has_lane || core_failure(core)))
        violate(w, "G1: the faulty site %u ends the run, or the others wait for it", site);
}

bool script_raises(struct world *w, struct proc *p)
{
    struct msg_failed m = {.who.role = ROLE_WORKER, .code = ERR_JOB, .text = SCRIPT_FAILS};
    w->script.ends++;
    if (w->k.quorum && odds(w, 500)) {
        finds_itself_faulty(w, p->coordinator.core, m);
        return true;
    }
    if (!odds(w, 300))
        return false;
    m.who.site = w->k.hub ? (uint8_t)hub_drained_site(w) : 0;
    core_on_failed(p->coordinator.core, w->now_us / 1000, &m, w->core_out);
    return true;
}

static void check_end(struct world *w, const struct core *core, enum stop_why why)
{
    uint64_t step = core_step(core);
    bool undisturbed =
        w->faults_done <= w->script.ends + w->script.faults_healed && !w->k.hole.on && !w->k.loss;
    w->script.complete = why == STOP_FINISHED;
    if (why == STOP_FINISHED && (step != w->k.rounds || !have_step(w, step)))
        violate(w, "W8: the run has finished, but no permanent site has its last step");
    bool saved = step == 0;
    for (uint64_t later = step; later <= w->k.rounds; later++)
        saved = saved || have_step(w, later);
    if (!saved && !excused(w, EXCUSE_UNSAVED_STOP, !undisturbed))
        violate(w, "W8: the run ends without a checkpoint of its committed step %lu", step);
}

void script_to_ranks(struct world *w, struct proc *p, const struct core_action *a)
{
    bool keep = a->kind == CORE_SEND_KEEP;
    for (int i = 1; i <= w->proc_count && p->alive; i++) {
        const struct proc *q = w->proc[i];
        bool meant = a->to.role == ROLE_NONE
                         ? keep || a->u.saved.site == q->site
                         : a->to.site == q->site && a->to.instance == q->instance;
        if (meant && q->alive && q->kind == ROLE_WORKER && q->linked_to == p->pid && q->accepted)
            send_to(w, p, 0, 0, q->pid, keep ? MSG_KEEP : MSG_SAVED, &a->u, NULL);
    }
}

static bool another_seems_to_train(const struct world *w, unsigned site)
{
    unsigned passed = 1U << site;
    for (size_t i = w->script.note_count; i > 0; i--) {
        const struct note *note = &w->script.note[i - 1];
        const unsigned bit = 1U << w->proc[note->pid]->site;
        if (!(passed & bit) && (note_trains(note) || note->running.generation))
            return true;
        passed |= bit;
    }
    return false;
}

bool script_act(struct world *w, struct proc *p, const struct core_action *a)
{
    const struct log_entry *e = &a->u.entry;
    bool appends = (a->kind == CORE_APPEND || a->kind == CORE_APPEND_SYNC) &&
                   w->log.owner == p->coordinator.owner;
    grace_check(w, p, a);
    if (w->local.on && a->kind == CORE_EVENT && strcmp(a->u.event.kind, "lane lost") == 0 &&
        another_seems_to_train(w, a->u.event.who.site))
        w->script.spared |= (uint8_t)(1U << a->u.event.who.site);
    if (appends && e->kind == LOG_END)
        check_end(w, p->coordinator.core, (enum stop_why)e->u.end.why);
    if (a->kind == CORE_DURABLE && !w->kept[a->u.checkpoint.step])
        violate(w, "W9: step %lu is called durable, but no permanent site saved it",
                a->u.checkpoint.step);
    if (a->kind == CORE_EVENT && strstr(a->u.event.text, "The run repeats it") &&
        w->log.owner == p->coordinator.owner)
        hub_check_repeat(w);
    if (w->k.hub && w->log.owner == p->coordinator.owner && hub_act(w, a))
        return true;
    if (a->kind == CORE_EVENT && !w->k.hub &&
        (strcmp(a->u.event.kind, "site failed") == 0 || strstr(a->u.event.text, "drained on")))
        w->script.sent_away |= (uint8_t)(1U << a->u.event.who.site);
    if (a->kind == CORE_EVENT && strcmp(a->u.event.kind, "steps lost") == 0 &&
        w->log.owner == p->coordinator.owner)
        check_given_up(w, a->u.event.who.site);
    if (a->kind == CORE_FAIL && script_is_stranded(w) && strstr(a->u.text, "can continue alone")) {
        check_stranded(w);
        return true;
    }
    if (a->kind != CORE_FAIL || !strstr(a->u.text, SCRIPT_FAILS))
        return false;
    w->finished = true; /* its person resumes it */
    return true;
}

void script_end(struct world *w)
{
    uint64_t chain = undisturbed_chain(w);
    if (w->local.on)
        record_end(w);
    for (unsigned site = 0; site < w->k.sites; site++) {
        const struct state *last = &w->site[site].script.checkpoint[0];
        if (last->final && last->chain != chain &&
            !excused(w, EXCUSE_OTHER_BATCH, last->other_batch))
            violate(w, "W2: site %u ends with another state than in a run without faults", site);
    }
}
