/* Sites that come and go (`viaduct join`): with how many ranks, when they get lanes, copies and
 * their leave. Part of the core; see core_view.c.
 *
 * - A run that finishes waits briefly for an agent that is about to connect, because that agent
 *   could not learn of the end afterwards.
 * - The agent of node 0 runs only while all nodes are there. Otherwise its ranks would time out
 *   again and again, and the run would send the site away.
 *
 * With lanes, a site that joins over a slow link gets only the weights, in small pieces. A
 * replica would need two to three times as many bytes, so it comes only where the link is fast.
 * Its connections are warmed up in one direction at a time, or TCP would take the delayed
 * acknowledgements for a full link. The site gets its lanes with a commit, once its workers
 * reach every primary. It never contributes with old weights, because that is not synchronous
 * training. */
#include "coordinator/core/core_private.h"

#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"

/* How many ranks a visiting site has is as who comes says. More than there are lanes for are no
 * gang of this job: they get none, and its agent is told to go. */
void site_brings(struct core *c, struct core_out *out, unsigned site, uint16_t ranks)
{
    uint32_t all = 0;
    if (!visiting(c, site))
        return;
    ranks = ranks ? ranks : c->config.placement.gang[site].ranks;
    if (ranks == c->next.gang[site].ranks)
        return;
    site_gone(c, out, site, "joins with a different number of ranks");
    if (c->plan.own) { /* its ranks share one lane */
        c->next.gang[site].ranks = MIN(ranks, (uint16_t)RANKS_LIMIT);
        c->dirty = true;
        return;
    }
    for (unsigned i = 0; i < c->next.site_count; i++)
        all += i == site ? ranks : c->next.gang[i].ranks;
    c->next.gang[site].ranks = all > c->plan.lanes ? 0 : ranks;
    if (all > c->plan.lanes) {
        struct core_action *stop = core_act(out, CORE_SEND_STOP);
        stop->to = (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site};
        stop->u.stop.why = STOP_FAILED;
    }
    c->dirty = true;
}

/* Whoever launches now was never told to before: another machine may have been this site. */
void site_arrived(struct core *c, struct core_out *out, unsigned site)
{
    struct view_gang *gang = &c->next.gang[site];
    c->agent[site].due_ms = 0;
    if (!visiting(c, site) || gang->wanted || gang->ranks == 0 || !gang_needed(c, site))
        return;
    gang->incarnation++;
    c->gang[site] = (struct gang_state){.since_ms = c->now_ms, .patience_ms = gang_ms(c)};
    gang_enter(c, site, GANG_PARKED);
    for (unsigned s = 0; s < c->next.slot_count; s++)
        if (c->next.slot[s].site == site)
            /* its agent may have launched one that joined after the site had left: that one's
             * copies are not the new one's */
            slot_vacate(c, s, 0);
    core_event(c, out, "site joined",
               (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site},
               "its ranks begin to train when they reach the parameter servers");
}

void copies_come(struct core *c, unsigned site)
{
    for (unsigned s = 0; s < c->next.shard_count; s++)
        for (unsigned i = 0; i < c->next.shard[s].copy_count; i++) {
            unsigned slot = c->next.shard[s].copy[i].slot;
            if (c->next.shard[s].copy[i].role != COPY_NONE || c->next.slot[slot].site != site ||
                !c->slot[slot].joined)
                continue;
            copy_enter(&c->next.shard[s], i, COPY_COPYING);
            c->dirty = true;
        }
}

static bool has_lanes_of(const struct record *record, struct lane_range own)
{
    for (uint16_t n = 0; n < record->cover_count; n++)
        if (record->cover[n].lanes.lo >= own.lo && record->cover[n].lanes.hi <= own.hi)
            return true;
    return false;
}

/* A visitor contributes before anything but the weights crosses its link. Then its copies are
 * filled, if a step with it is so short that the link can do that in seconds: rounds stand still
 * meanwhile. Over a longer link they would for several steps, and a copy there takes as many bytes
 * a round as it saves. With local steps, the lanes compute for most of a round. With a codec a copy
 * takes encoded sums and saves whole weights, so it pays after a few rounds over any link. */
void visitors_work(struct core *c, struct core_out *out, const struct record *record)
{
    uint64_t limit_ms = (uint64_t)COPY_ROUND_MS * plan_round(&c->plan, record->round).count;
    bool quick = c->plan.encoding != ENCODING_FLOAT32 ||
                 (c->committed_ms && c->now_ms - c->committed_ms <= limit_ms);
    c->committed_ms = c->now_ms;
    for (unsigned i = 0; i < c->view.site_count; i++) {
        if (visiting(c, i) && c->next.gang[i].wanted)
            gang_unpark(c, i);
        if (!visiting(c, i) || c->gang[i].parked || !has_lanes_of(record, c->view.gang[i].lanes))
            continue;
        bool has_state = !c->plan.own || record->totals.with_state >> i & 1;
        if (!c->gang[i].works)
            core_event(c, out, "site works",
                       (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)i}, "%s",
                       has_state ? "this site contributes to the steps"
                                 : "this site is connected, and trains once it has the state");
        c->gang[i].works = true;
        c->hub.succession[i].has_trained |= has_state && gang_whole(c, i);
        if (quick)
            copies_come(c, i);
    }
}

void site_left(struct core *c, struct core_out *out, unsigned site, const char *why)
{
    if (!visiting(c, site) || !c->next.gang[site].wanted)
        return;
    core_event(c, out, "site left", (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site},
               "%s", why);
    own_lane_lost(c, out, site, why);
    for (unsigned s = 0; s < c->next.slot_count; s++)
        if (c->next.slot[s].site == site)
            slot_vacate(c, s, 0);
    gang_enter(c, site, GANG_AWAY);
    c->gang[site] = (struct gang_state){0};
}

void site_gone(struct core *c, struct core_out *out, unsigned site, const char *why)
{
    if (visiting(c, site) && !own_site_gone(c, out, site))
        site_left(c, out, site, why);
}

static uint64_t agent_start_ms(const struct core *c)
{
    return MIN(c->config.lease_ms / 2, (uint64_t)LEAVE_WAIT_MS);
}

void site_enrolled(struct core *c, struct core_out *out, unsigned site, const char *why)
{
    c->agent[site].due_ms = RULE(NEWHEARS) ? c->now_ms + agent_start_ms(c) : 0;
    site_gone(c, out, site, why);
}

static bool agent_reconnects(const struct core *c, unsigned site)
{
    const struct agent_state *a = &c->agent[site];
    bool was_there =
        a->heard_ms > c->hub.started_ms || (!c->config.fresh && c->next.gang[site].wanted);
    return was_there && !a->joined && !a->sent_away &&
           c->now_ms - a->heard_ms < agent_start_ms(c) && RULE(OWNHEARS);
}

/* The gateway ends with the run. So an agent that is just starting would never hear of the end,
 * and its machine would wait for its whole patience. */
bool visitor_is_due(const struct core *c)
{
    for (unsigned i = 0; i < c->next.site_count; i++)
        if (visiting(c, i) && (c->now_ms < c->agent[i].due_ms || agent_reconnects(c, i)))
            return true;
    return false;
}

bool core_is_new(const struct core *c)
{
    return c->now_ms - c->hub.started_ms < agent_start_ms(c);
}

bool core_site_has_left(const struct core *c, unsigned site)
{
    return c->agent[site].sent_away || !c->next.gang[site].wanted;
}

bool core_site_reconnects(const struct core *c, unsigned site)
{
    return core_is_new(c) && !c->agent[site].joined && !c->agent[site].sent_away &&
           RULE(DRAINHEARD);
}

static bool is_last_of_hub(const struct core *c, unsigned site)
{
    for (unsigned i = HUB_SITE + 1; i < c->next.site_count; i++)
        if (i != site && c->agent[i].joined && !c->agent[i].sent_away)
            return false;
    return has_hub(c) && !c->agent[site].sent_away;
}

/* Its processes are told to end; its agent, to come back or not as its person likes. */
void send_away(struct core *c, struct core_out *out, unsigned site, enum stop_why how,
               const char *why)
{
    const struct process_id agent = {.role = ROLE_AGENT, .site = (uint8_t)site};
    if (how != STOP_DRAINED && !c->agent[site].sent_away) /* first, so that it hears the cause */
        core_event(c, out, "site failed", agent, "%s", why);
    if (how == STOP_FAILED && is_last_of_hub(c, site))
        core_event(c, out, "site failed", (struct process_id){.role = ROLE_COORDINATOR},
                   "no site is left, and the hub waits without a limit. Mend the cause and join "
                   "again, or end the wait with `viaduct stop`. That also undoes a resume that has "
                   "made no step");
    struct core_action *stop = core_act(out, CORE_SEND_STOP);
    stop->to = agent;
    stop->u.stop.why = (uint8_t)how;
    c->agent[site].sent_away = true;
    if (how == STOP_DRAINED) {
        c->config.returns.trained &= (uint8_t)~(1U << site);
        c->config.returns.awaited &= (uint8_t)~(1U << site);
    }
    bool is_awaited = how != STOP_DRAINED || own_holds_source(c, site) ||
                      c->config.mode == MODE_TORCHRUN ||
                      (c->agent[site].was_signalled && own_cannot_do_without(c, site));
    (is_awaited ? site_gone : site_left)(c, out, site, why);
    hub_lost_state(c, site); /* its agent removes the seals */
}

void site_drains(struct core *c, struct core_out *out, unsigned site, bool was_signalled)
{
    if (core_over(c) || site >= c->next.site_count || !visiting(c, site))
        return;
    c->agent[site].was_signalled = was_signalled;
    if (!torchrun_drains(c, site) && !hub_drains(c, out, site))
        send_away(c, out, site, STOP_DRAINED, "drained on request");
}

/* After a takeover, the run waits for it only if the others are known to lack steps. */
void site_revoked(struct core *c, struct core_out *out, unsigned site)
{
    struct takeover *t = &c->config.takeover;
    t->optional |= (uint8_t)(t->needed & 1U << site);
    t->needed &= (uint8_t)~(1U << site);
    c->agent[site].was_signalled = false;
    send_away(c, out, site, STOP_DRAINED, "it was revoked");
}
