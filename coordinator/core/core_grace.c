/* sync.between.quorum: once enough sites wait for a round, the others have only a short grace.
 *
 * The ranks say when they contribute (MSG_PROGRESS). The shards' reports cannot serve: a silent
 * replica empties them, and a slow link would count as a late site. Nothing here is logged, so a
 * new coordinator measures the delays again. */
#include "lib/base/base.h"
#include "coordinator/core/core_private.h"

enum {
    GRACE_MIN_MS = 2000,
    GRACE_PARTS = 4,      /* of a round */
    SILENT_MIN_MS = 3000, /* three heartbeats */
};

/* Exchanges for which a site can be late, as the `steps` of its report. */
enum { GIVES_MERGE = 1, GIVES_CHECK = 2 };

static bool has_given(const struct core *c, unsigned site, uint64_t round)
{
    const struct grace_site *g = &c->own.grace.site[site];
    return g->incarnation == c->next.gang[site].incarnation && g->told.version == round;
}

static bool is_gone(const struct core *c, unsigned site, uint64_t grace_ms)
{
    if (!own_is_there(c, site))
        return c->own.away_ms[site] >= grace_ms;
    return c->now_ms - c->gang[site].rank[0].heard_ms > MAX(grace_ms, (uint64_t)SILENT_MIN_MS);
}

struct quorum {
    bool is_met, merges, checks;
    uint64_t since_ms, grace_ms;
};

static bool counts(const struct core *c, unsigned site, uint64_t round)
{
    return own_has_lane(c, site) && has_given(c, site, round) && !is_gone(c, site, 0) &&
           (c->own.grace.site[site].told.lanes || !RULE_GRACETRAINS);
}

static struct quorum quorum_of(const struct core *c, uint64_t round)
{
    const struct grace *grace = &c->own.grace;
    struct quorum q = {.since_ms = UINT64_MAX};
    for (unsigned i = 0; c->config.quorum && i < c->next.site_count; i++) {
        const struct grace_site *g = &grace->site[i];
        unsigned sites = 0; /* that had given by then */
        for (unsigned k = 0; k < c->next.site_count; k++)
            sites += counts(c, k, round) && grace->site[k].given_ms <= g->given_ms;
        if (counts(c, i, round) && (sites >= c->config.quorum || !RULE_GRACEQUORUM))
            q = (struct quorum){.is_met = true,
                                .merges = q.merges || g->told.steps == GIVES_MERGE,
                                .checks = q.checks || g->told.steps == GIVES_CHECK,
                                .since_ms = MIN(q.since_ms, g->given_ms)};
    }
    uint64_t round_ms = q.merges && grace->merged_ms ? q.since_ms - grace->merged_ms : 0;
    q.grace_ms = MAX(q.merges ? round_ms / GRACE_PARTS : grace->length_ms, (uint64_t)GRACE_MIN_MS);
    return q;
}

/* Records that a site lacks the state, also without a quorum. The next record would say so too, but
 * the site that has the state may be away, and must not be given up for this one. If nobody trains,
 * those who meet may have seals. */
static void asks_for_state(struct core *c, unsigned site)
{
    const struct line *l = &c->line[0];
    const uint8_t others = c->own.with_state & (uint8_t)~(1U << site);
    if (l->round > l->ring_first && c->own.step > 0 && !own_closed(c) &&
        c->config.mode != MODE_TORCHRUN &&
        l->ring[(l->round - 1) % RING_ROUNDS].record.totals.with_state & others)
        c->own.with_state = others;
}

void grace_heard(struct core *c, struct core_out *out, struct process_id who,
                 const struct msg_progress *m)
{
    struct grace_site *g = &c->own.grace.site[who.site];
    if (c->config.quorum && g->late_incarnation == who.instance && !own_closed(c)) {
        gang_died(c, out, who.site, false, "it was late for a round");
    } else if (who.index == 0 && m->version == core_round(c) &&
               !has_given(c, who.site, m->version)) {
        g->incarnation = who.instance;
        g->told = *m;
        g->given_ms = c->now_ms;
        if (!m->lanes)
            asks_for_state(c, who.site);
    }
}

void grace_committed(struct core *c, uint64_t round)
{
    struct grace *grace = &c->own.grace;
    const struct quorum q = quorum_of(c, round);
    if (q.merges) {
        grace->merged_ms = q.since_ms;
        grace->length_ms = q.grace_ms;
    }
    for (unsigned i = 0; i < c->next.site_count && (q.merges || q.checks); i++) {
        struct grace_site *g = &grace->site[i];
        uint64_t given_ms = has_given(c, i, round) ? g->given_ms : c->now_ms;
        uint64_t delay_ms = given_ms - MIN(given_ms, q.since_ms);
        if (!(c->own.with_state >> i & 1)) /* a site that follows shows nothing of its speed */
            g->merges = g->checks = 0;
        else if (q.merges)
            g->delay_ms[g->merges++ % GRACE_DELAYS] = delay_ms;
        else
            g->check_ms[g->checks++ % GRACE_DELAYS] = delay_ms;
    }
}

/* Whether a quorum of sound sites has waited that long. A site that doubts its own round reports no
 * merge. It must not get a sound site left out. */
static bool sound_quorum_has_waited(const struct core *c, uint64_t wait_ms)
{
    unsigned sites = 0;
    for (unsigned i = 0; i < c->next.site_count; i++) {
        const struct grace_site *g = &c->own.grace.site[i];
        const bool doubts = g->told.lanes && !g->told.steps;
        sites += counts(c, i, core_round(c)) && !doubts && c->now_ms - g->given_ms > wait_ms;
    }
    return sites >= (RULE_GRACEQUORUM ? c->config.quorum : 1U);
}

void core_note_evaluation(struct core *c, unsigned site)
{
    if (site < SITES_LIMIT)
        c->own.grace.site[site].evaluated_ms = c->now_ms;
}

static bool is_late(const struct core *c, unsigned site, const struct quorum *q)
{
    const struct grace_site *g = &c->own.grace.site[site];
    uint64_t usual_ms = 0;
    for (unsigned k = 0; k < GRACE_DELAYS && RULE_GRACEUSUAL; k++)
        usual_ms = MAX(usual_ms, g->delay_ms[k]);
    for (unsigned k = 0; k < GRACE_DELAYS && k < g->checks && q->checks; k++)
        usual_ms = MAX(usual_ms, g->check_ms[k]);
    /* A whole round of steps may follow an evaluation. A rank may also hang in one. */
    if (g->evaluated_ms && c->now_ms - q->since_ms <= hangs_stall_ms(c) &&
        c->now_ms - g->evaluated_ms <= ((GRACE_PARTS + 1) * q->grace_ms) + usual_ms)
        return false;
    return (q->merges || q->checks) && g->merges >= GRACE_DELAYS &&
           !has_given(c, site, core_round(c)) && sound_quorum_has_waited(c, q->grace_ms + usual_ms);
}

/* Takes a late site's lane. A late script may be writing a file of its own, so it runs on until its
 * next exchange. */
static void leave_out(struct core *c, struct core_out *out, unsigned site, const char *why)
{
    struct grace_site *g = &c->own.grace.site[site];
    own_lane_lost(c, out, site, c->agent[site].sent_away ? "its ranks have ended" : why);
    if (silence_can_spare(c, site)) /* else the round would wait for its replicas */
        copies_leave(c, site);
    gang_enter(c, site, GANG_PARKED);
    c->gang[site].works = false;
    c->aside[site].on = true;
    c->aside[site].until_ms = 0;
    g->merges = 0;
    if (c->agent[site].sent_away) {
        site_left(c, out, site, "its ranks have ended");
    } else if (g->incarnation == c->next.gang[site].incarnation) {
        g->late_incarnation = g->incarnation;
        g->late_ms = c->now_ms;
        c->aside[site].until_ms = UINT64_MAX;
    } else if (gang_whole(c, site)) {
        gang_died(c, out, site, false, why);
    }
}

static void await_restart(struct core *c, struct core_out *out, unsigned site)
{
    struct grace_site *g = &c->own.grace.site[site];
    if (g->late_incarnation != c->next.gang[site].incarnation) {
        g->late_incarnation = 0;
        c->aside[site].until_ms = 0;
    } else if (c->now_ms - g->late_ms > hangs_stall_ms(c)) {
        gang_died(c, out, site, false, "it was late for a round, and seems to hang");
    }
}

void grace_tick(struct core *c, struct core_out *out)
{
    const struct quorum q = quorum_of(c, core_round(c));
    bool is_over = q.is_met && (c->now_ms - q.since_ms > q.grace_ms || !RULE_GRACEWAITS);
    for (unsigned i = 0; i < c->next.site_count && !own_closed(c); i++) {
        if (c->own.grace.site[i].late_incarnation)
            await_restart(c, out, i);
        if (!is_over || !RULE_GRACEENDS || !own_has_lane(c, i) || !own_can_spare(c, i) ||
            own_holds_source(c, i) || own_must_return(c, i))
            continue;
        if (is_gone(c, i, q.grace_ms))
            leave_out(c, out, i, "it was away for longer than the grace (sync.between.quorum)");
        else if (is_late(c, i, &q) && c->agent[i].is_cut_off)
            leave_out(c, out, i,
                      "its connection is lost, and the grace is over (sync.between.quorum)");
        else if (is_late(c, i, &q))
            leave_out(c, out, i,
                      "it was later than the grace allows (sync.between.quorum); if it evaluates "
                      "alone, call run.mean after that");
    }
}
