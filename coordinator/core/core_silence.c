/* Whom the open round waits for, and for how long. The core names that site first; later the others
 * go on without it. A site is judged by progress: whoever is slow but moves data, or computes, is
 * waited for.
 *
 *   no commit for
 *     1.5 leases     event "waiting" names the site
 *     4 leases       a site that exchanges no data with the others is set aside: they take its
 *                    lanes and copies until its workers reach every shard again
 *     much longer    workers that gave nothing all that time are started again (core_hangs.c)
 *
 * Likewise a checkpoint that the run waits for, and workers that do not join. Only machines that
 * are not there yet are waited for without an end: they may stand in a queue.
 *
 * Silence towards the coordinator is not judged here: leases end it earlier (core_view.c). */
#include "coordinator/core/core_private.h"

#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/cadence.h"

enum { NAME_LEASES = 6, EXPORT_LEASES = 60, BACK_DOUBLINGS = 6 };
#define MOVES_BYTES 32768 /* fewer are handshakes and questions */

static uint64_t name_ms(const struct core *c)
{
    return c->config.lease_ms + c->config.lease_ms / 2;
}
static uint64_t aside_ms(const struct core *c)
{
    return MAX(4ull * c->config.lease_ms, silence_ms(c));
}

/* ---- what processes report ---- */
void silence_report(struct core *c, const struct msg_stuck *m)
{
    const struct stuck now = {m->slots, m->ms, c->now_ms};
    if (m->who.role == ROLE_PS && m->who.index < SLOTS_LIMIT)
        c->slot[m->who.index].stuck = now;
    else if (m->who.role == ROLE_WORKER && m->who.site < SITES_LIMIT && m->who.index < RANKS_LIMIT)
        c->gang[m->who.site].rank[m->who.index].stuck = now;
}

/* Over a slow link the weights of one step may take hours. That time is no silence. */
static void heard_data(struct core *c, const struct msg_heartbeat *m)
{
    uint64_t *sent = m->who.role == ROLE_PS ? &c->slot[m->who.index].sent
                                            : &c->gang[m->who.site].rank[m->who.index].sent;
    if (m->wan_sent_bytes < *sent + MOVES_BYTES)
        return;
    uint64_t moved = c->now_ms - MAX(c->silence.data_ms, c->silence.waits_ms);
    *sent = m->wan_sent_bytes;
    c->silence.idle_ms =
        MAX(c->silence.idle_ms, c->silence.waits_ms) + MIN(moved, c->config.lease_ms);
    c->silence.data_ms = c->now_ms;
    for (unsigned i = 0; i < c->next.site_count; i++)
        c->gang[i].owes_ms = MIN(c->gang[i].owes_ms + MIN(moved, c->config.lease_ms), c->now_ms);
}

/* Nor is a first step that computes for hours, lane after lane, or a part of a checkpoint that a
 * slow disk takes or gives as slowly. */
static void heard_progress(struct core *c, const struct msg_heartbeat *m)
{
    bool shard = m->who.role == ROLE_PS;
    uint64_t *progress =
        shard ? &c->slot[m->who.index].progress : &c->gang[m->who.site].rank[m->who.index].progress;
    if (m->progress <= *progress)
        return;
    *progress = m->progress;
    c->silence.idle_ms = c->gang[m->who.site].owes_ms = c->now_ms;
    if (c->own.stepped_ms && !shard) /* the last copy of a program's folder is no hang */
        c->own.stepped_ms = c->now_ms;
    if (shard || c->plan.embedded || own_awaits(c, m->who.site))
        c->silence.moved_ms = c->now_ms;
}

void silence_heard(struct core *c, const struct msg_heartbeat *m)
{
    heard_data(c, m);
    heard_progress(c, m);
}

void silence_moved(struct core *c, bool commit)
{
    if (commit && !c->silence.gap) /* what the network lost is no measure of a step */
        c->silence.longest_ms = MAX(c->silence.longest_ms, c->now_ms - c->silence.waits_ms);
    if (commit) {
        c->silence.waits_ms = c->now_ms;
        c->silence.named = c->silence.awaited = 0;
        c->silence.gap = c->silence.has_detour = false;
    }
    c->silence.moved_ms = c->now_ms;
}

/* ---- connections that do not carry data, as pairs of sites ---- */
struct gaps {
    uint8_t with[SITES_LIMIT];    /* bit per site: no data passes between the two */
    uint32_t ms;                  /* of the oldest */
    struct process_id who, shard; /* the ends of the oldest */
    bool is_overdue;              /* a gap has just closed, or its report is late */
};

static void add_gaps(const struct core *c, const struct stuck *s, struct process_id who,
                     struct gaps *g)
{
    if (c->now_ms - s->heard_ms > c->config.lease_ms / 2) {
        g->is_overdue |= s->slots && c->now_ms - s->heard_ms <= c->config.lease_ms;
        return; /* told each second as long as it is so */
    }
    for (unsigned k = 0; k < c->next.slot_count; k++) {
        uint8_t site = c->next.slot[k].site;
        if (!(s->slots >> k & 1))
            continue;
        g->with[who.site] |= (uint8_t)(1u << site);
        g->with[site] |= (uint8_t)(1u << who.site);
        if (s->ms < g->ms)
            continue;
        g->ms = s->ms;
        g->who = who;
        g->shard = view_slot_process(c, k);
    }
}

static bool gives_lanes(const struct core *c, unsigned site)
{
    const struct view_gang *gang = &c->view.gang[site];
    return gang->wanted && !c->gang[site].parked && gang->lanes.lo < gang->lanes.hi &&
           gang_whole(c, site);
}

static struct gaps find_gaps(const struct core *c)
{
    struct gaps g = {0};
    for (unsigned i = 0; i < c->next.site_count; i++)
        for (unsigned r = 0; gives_lanes(c, i) && r < c->next.gang[i].ranks; r++)
            add_gaps(c, &c->gang[i].rank[r].stuck,
                     (struct process_id){ROLE_WORKER, (uint8_t)i, (uint16_t)r,
                                         c->next.gang[i].incarnation},
                     &g);
    for (unsigned s = 0; s < c->next.slot_count; s++)
        if (c->slot[s].joined)
            add_gaps(c, &c->slot[s].stuck, view_slot_process(c, s), &g);
    return g;
}

/* ---- a site is set aside ---- */
static bool shards_are_elsewhere(const struct core *c, unsigned site, bool in_sync)
{
    for (unsigned s = 0; s < c->next.shard_count; s++) {
        bool held = false;
        for (unsigned i = 0; i < c->next.shard[s].copy_count; i++) {
            uint8_t at = c->next.slot[c->next.shard[s].copy[i].slot].site;
            held = held || (at != site && !visiting(c, at) && !c->aside[at].on &&
                            (!in_sync || view_in_sync(c->next.shard[s].copy[i].role)));
        }
        if (!held)
            return false;
    }
    return true;
}

/* whole: without losing a step. Else they go back to the newest checkpoint, with replicas that are
 * there or will be. */
static bool others_can_go_on(const struct core *c, unsigned site, bool whole)
{
    bool works =
        c->plan.own ? own_can_spare(c, site) && !own_must_return(c, site) : !gang_needed(c, site);
    for (unsigned i = 0; i < c->next.site_count && !c->plan.own; i++)
        works = works || (i != site && gives_lanes(c, i));
    return works && shards_are_elsewhere(c, site, whole);
}

bool silence_can_spare(const struct core *c, unsigned site)
{
    return others_can_go_on(c, site, true);
}

/* Of two sites that do not reach each other one has to go: one that only visits, then one that does
 * not reach several, then the one that does less. */
static int whom_to_set_aside(const struct core *c, const struct gaps *g, bool whole)
{
    int best = -1;
    uint64_t best_score = 0;
    for (unsigned i = 0; i < c->next.site_count; i++) {
        const struct view_gang *gang = &c->next.gang[i];
        uint64_t others = (uint64_t)__builtin_popcount(g->with[i] & ~(1u << i)),
                 lanes = (uint64_t)(gang->lanes.hi - gang->lanes.lo);
        uint64_t score = (uint64_t)visiting(c, i) << 32 | others << 16 | (LANES_MAX - lanes);
        if (others > 0 && score >= best_score && others_can_go_on(c, i, whole)) {
            best = (int)i;
            best_score = score;
        }
    }
    return best;
}

static void set_aside(struct core *c, struct core_out *out, unsigned site, const struct gaps *g)
{
    struct aside *a = &c->aside[site];
    core_event(
        c, out, "set aside", (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site},
        "no data between it and site %s for %u s; the other sites train without it until its "
        "ranks reach all parameter servers again",
        c->plan.site_name[g->who.site == site ? g->shard.site : g->who.site], g->ms / 1000);
    own_lane_lost(c, out, site, "no data reaches it");
    a->on = true;
    a->until_ms = c->now_ms + (c->config.lease_ms << MIN(a->times, BACK_DOUBLINGS));
    a->times++;
    if (c->next.gang[site].wanted)
        gang_enter(c, site, GANG_PARKED);
    c->gang[site].works = false;
    c->gang[site].ready = (struct rank_set){0};
    c->gang[site].ready_ms = 0;
    copies_leave(c, site);
    c->silence.waits_ms = c->silence.moved_ms = c->now_ms; /* the others get the same patience */
    c->dirty = true;
}

/* Steps would be lost with this site, so it first gets primaries at a third one. Only once in a
 * round: it may not reach that one either. */
static bool makes_detour(struct core *c, unsigned site, const struct gaps *g)
{
    const unsigned other = (unsigned)__builtin_ctz(g->with[site] & ~(1U << site));
    if (c->silence.has_detour || !own_needs_guest(c, site) || visiting(c, other) ||
        c->aside[other].on || !shards_are_elsewhere(c, other, true) || !RULE_OWNDETOUR)
        return false;
    copies_leave(c, other);
    copies_come(c, other);
    c->silence.has_detour = true;
    c->silence.waits_ms = c->silence.moved_ms = c->now_ms;
    return true;
}

/* Sites that hold shards only have no workers that could say so. */
static void shards_back(struct core *c)
{
    for (unsigned i = 0; i < c->next.site_count; i++)
        if (c->aside[i].on && c->next.gang[i].ranks == 0 && c->now_ms >= c->aside[i].until_ms)
            site_back(c, i);
}

/* ---- workers that give nothing ---- */
static bool lanes_missing(const struct core *c, unsigned site)
{
    struct lane_range own = c->view.gang[site].lanes;
    for (unsigned s = 0; s < c->view.shard_count; s++) {
        const struct shard_report *r = rounds_open_report(c, s);
        bool some = false;
        for (uint16_t n = 0; r && n < r->name_count; n++)
            some = some || (r->name[n].lanes.lo < own.hi && own.lo < r->name[n].lanes.hi);
        if (r && !some)
            return true;
    }
    return false;
}

bool silence_lags(const struct core *c, unsigned site)
{
    bool other = false;
    for (unsigned i = 0; i < c->view.site_count; i++)
        other = other || (i != site && gives_lanes(c, i) && !lanes_missing(c, i));
    return other && lanes_missing(c, site) &&
           c->now_ms - c->silence.waits_ms >= c->config.lease_ms / 2;
}

static void name_process(const struct core *c, struct process_id who, char out[100])
{
    snprintf(out, 100, "%s %u of site %s", who.role == ROLE_PS ? "parameter server" : "worker",
             who.index, c->plan.site_name[who.site]);
}

/* Once for each step and site. */
static void name_site(struct core *c, struct core_out *out, unsigned site, const char *why)
{
    if (!(c->silence.named >> site & 1))
        core_event(c, out, "waiting",
                   (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site},
                   "step %llu has been waiting for site %s for %llu s: %s",
                   step_of(c, core_round(c)) + 1, c->plan.site_name[site],
                   (unsigned long long)(c->now_ms - c->silence.waits_ms) / 1000, why);
    c->silence.named |= (uint8_t)(1u << site);
    c->silence.awaited |= (uint8_t)(1u << site);
}

static bool too_long(const struct core *c, uint64_t waited)
{
    uint64_t idle = c->now_ms - MAX(c->silence.idle_ms, c->silence.waits_ms);
    return MIN(waited, idle) >= MAX(hangs_stall_ms(c), 10 * c->silence.longest_ms);
}

/* A slow first step must not hide a hang until the restart. */
static uint64_t unusual_ms(const struct core *c)
{
    uint64_t latest_ms = c->config.step_ms ? c->config.step_ms / 2 : UINT64_MAX;
    return MAX(name_ms(c), MIN(3 * c->silence.longest_ms, latest_ms));
}

static bool owes(const struct core *c, unsigned site)
{
    return gives_lanes(c, site) && lanes_missing(c, site);
}

/* An own loop may evaluate or receive a checkpoint for hours, and own_wait judges those that are
 * away. True: the round waits for a script, or did so a moment ago. */
static bool waits_for_scripts(struct core *c, struct core_out *out, uint64_t waited)
{
    bool any = false;
    for (unsigned i = 0; i < c->next.site_count && !core_over(c); i++) {
        uint64_t quiet_ms = MIN(waited, c->now_ms - c->gang[i].owes_ms);
        any = any || (own_has_lane(c, i) && (!own_is_there(c, i) || lanes_missing(c, i)));
        if (!owes(c, i))
            continue;
        if ((silence_lags(c, i) ? waited : quiet_ms) >= unusual_ms(c))
            name_site(c, out, i, "its ranks have not contributed yet");
        hangs_restart(c, out, i, quiet_ms);
    }
    if (any)
        c->silence.idle_ms = c->now_ms;
    return c->now_ms - c->silence.idle_ms < name_ms(c);
}

static void judge_workers(struct core *c, struct core_out *out, uint64_t waited)
{
    if (c->plan.own && RULE_OWNSLOW && waits_for_scripts(c, out, waited))
        return;
    uint64_t quiet_ms = MIN(waited, c->now_ms - MAX(c->silence.idle_ms, c->silence.waits_ms));
    bool late = too_long(c, waited), any = false, hung = false;
    if (pace_is_local(c->plan.pace)) /* workers that make their steps are not late */
        waited = quiet_ms;
    for (unsigned i = 0; i < c->next.site_count && !core_over(c); i++) {
        if (!owes(c, i))
            continue;
        any = true;
        if (waited >= unusual_ms(c))
            name_site(c, out, i, "its ranks have not contributed yet");
        hung = hangs_restart(c, out, i, quiet_ms) || hung;
    }
    late = any ? hung : late;
    for (unsigned s = 0; s < c->view.shard_count && !any; s++) {
        uint8_t slot = primary_slot(c, s);
        if (slot == UINT8_MAX || rounds_open_report(c, s))
            continue;
        const struct process_id holder = view_slot_process(c, slot);
        any = true; /* it reads a checkpoint, or waits for its replicas */
        name_site(c, out, holder.site, "a parameter server there is not ready");
        if (late && holder.role == ROLE_PS)
            slot_died(c, out, holder.index, true, "it was not ready for too long");
    }
    if (!any && !c->silence.named && rounds_ahead_of_log(c)) {
        core_event(c, out, "waiting", (struct process_id){.role = ROLE_COORDINATOR},
                   "step %llu has been waiting for %llu s until the log of the run is on disk; the "
                   "disk is slow or hangs",
                   step_of(c, core_round(c)) + 1, (unsigned long long)waited / 1000);
        c->silence.named = UINT8_MAX;
    }
    if (late && !any && !core_over(c))
        core_give_up(c, out,
                     "step %llu did not finish within %llu s, and no process reported a reason; "
                     "see `viaduct logs`, or raise coordinator.step_timeout",
                     step_of(c, core_round(c)) + 1, (unsigned long long)waited / 1000);
    if (late)
        c->silence.waits_ms = c->now_ms;
}

/* site: that can be set aside; -1: nobody can, because the others could not go on alone. False:
 * there is more to judge. */
static bool judge_gap(struct core *c, struct core_out *out, int site, const struct gaps *g,
                      uint64_t waited)
{
    char one[100], other[100], why[260];
    name_process(c, g->who, one);
    name_process(c, g->shard, other);
    snprintf(why, sizeof why, "no data between %s and %s", one, other);
    bool awaited = c->plan.own && RULE_OWNWAIT && (site < 0 || own_has_lane(c, (unsigned)site));
    uint64_t wait_ms = site < 0 ? c->config.wait_ms : own_wait_ms(c, (unsigned)site);
    uint64_t limit_ms = awaited ? MAX(aside_ms(c), wait_ms) : aside_ms(c);
    if (site >= 0 && MIN(waited, g->ms) >= aside_ms(c) && makes_detour(c, (unsigned)site, g))
        return true;
    if (site >= 0 && g->ms >= limit_ms && waited >= limit_ms)
        set_aside(c, out, (unsigned)site, g);
    else if (site < 0 && g->ms >= limit_ms && too_long(c, waited))
        core_give_up(c, out,
                     "%s for %llu s, and no site can continue alone; check the network between "
                     "them, then resume",
                     why, (unsigned long long)waited / 1000);
    else
        name_site(c, out, site >= 0 ? (unsigned)site : g->who.site, why);
    return c->plan.own || !too_long(c, waited);
}

/* ---- other things that the run waits for ---- */
/* Nobody computes. Workers are launched again and again, and lanes have nowhere to go. */
static void name_absent(struct core *c, struct core_out *out)
{
    char why[100];
    if (c->now_ms - c->silence.waits_ms < c->config.relaunch_ms + name_ms(c))
        return;
    for (unsigned i = 0; i < c->next.site_count; i++) {
        snprintf(why, sizeof why, "%u of its %u ranks have joined", c->gang[i].joined.count,
                 c->next.gang[i].ranks);
        if (c->next.gang[i].wanted && !gang_whole(c, i))
            name_site(c, out, i, why);
    }
}

/* What the last step of a phase made must be saved before the run goes on, or ends. Parts that
 * arrive are progress. */
static void judge_checkpoint(struct core *c, struct core_out *out)
{
    uint64_t waited = c->now_ms - c->silence.moved_ms;
    const struct process_id coordinator = {.role = ROLE_COORDINATOR};
    if (waited >= hangs_stall_ms(c))
        core_give_up(c, out,
                     "the checkpoint of step %llu was not written within %llu s; check the disks "
                     "and `viaduct logs`, or raise coordinator.step_timeout, then resume",
                     step_of(c, core_round(c)), (unsigned long long)waited / 1000);
    else if (waited >= NAME_LEASES * c->config.lease_ms && !c->silence.named)
        core_event(c, out, "waiting", coordinator,
                   "the checkpoint of step %llu has taken %llu s so far; a disk is slow or hangs",
                   step_of(c, core_round(c)), (unsigned long long)waited / 1000);
    c->silence.named |= waited >= NAME_LEASES * c->config.lease_ms;
}

/* How long an export takes depends on the model and the data, so it has no deadline. Its agent
 * tells when it dies, and a stop ends it. */
static void name_export(struct core *c, struct core_out *out)
{
    uint64_t waited = c->now_ms - c->silence.moved_ms;
    if (waited < EXPORT_LEASES * c->config.lease_ms || c->silence.named)
        return;
    c->silence.named = 1;
    core_event(
        c, out, "waiting", (struct process_id){.role = ROLE_EXPORT, .site = core_export_site(c)},
        "the export has taken %llu s so far; `viaduct stop` ends it and keeps the checkpoint",
        (unsigned long long)waited / 1000);
}

/* While a site pauses, nobody else is to blame. Afterwards the round gets its whole time. */
static void wait_out_pauses(struct core *c, struct core_out *out)
{
    c->silence.between = c->silence.gap = true;
    for (unsigned i = 0; i < c->next.site_count; i++) {
        c->gang[i].owes_ms = c->now_ms;
        if (c->own.pauses.silent >> i & 1 && torchrun_is_running(c))
            name_site(c, out, i,
                      "it does not answer. If only its link has paused, the ranks continue "
                      "afterwards. If its machine is gone, start that site again");
    }
}

/* ---- every tick ---- */
void silence_tick(struct core *c, struct core_out *out)
{
    bool open = c->plan.rounds > 0 && core_round(c) < c->plan.rounds, works = false;
    bool saves = c->plan.rounds > 0 && (!open || !ckpt_phase_saved(c));
    c->silence.awaited = 0;
    for (unsigned i = 0; i < c->next.site_count; i++) {
        works = works || gives_lanes(c, i);
        if (!c->plan.own || !owes(c, i) || !own_is_there(c, i))
            c->gang[i].owes_ms = c->now_ms;
        if (own_has_lane(c, i) && !own_is_there(c, i)) /* a start is no measure of a step */
            c->silence.gap = true;
    }
    shards_back(c);
    works = works && !hub_awaited(c);
    bool closed = own_closed(c); /* the last sum may still have to reach the sites */
    if ((closed && !own_needs_servers(c)) ||
        (saves && !open && ckpt_durable_at(c, c->plan.rounds))) {
        if (c->export_running)
            name_export(c, out);
        return;
    }
    if (!saves && !works && !closed)
        name_absent(c, out);
    if (pauses_excuse_any(c)) {
        wait_out_pauses(c, out);
        return;
    }
    if (c->silence.between && !saves && works) { /* steps get their whole time */
        c->silence.waits_ms = c->now_ms;
        c->silence.named = 0;
    }
    c->silence.between = saves || !works;
    uint64_t waited = c->now_ms - (saves ? c->silence.moved_ms : c->silence.waits_ms);
    if (waited < c->config.lease_ms / 2 || (!saves && !works))
        return;
    struct gaps g = find_gaps(c);
    c->silence.gap = c->silence.gap || g.ms > 0;
    for (unsigned i = 0; i < c->next.site_count; i++)
        c->gang[i].owes_ms = g.with[i] ? c->now_ms : c->gang[i].owes_ms;
    int site = whom_to_set_aside(c, &g, true);
    if (site < 0 && MIN(waited, g.ms) >= 2 * aside_ms(c))
        site = whom_to_set_aside(c, &g, false);
    if (waited < name_ms(c) || (g.ms > 0 && judge_gap(c, out, RULE_ASIDE ? site : -1, &g, waited)))
        return;
    if (saves)
        judge_checkpoint(c, out);
    else if (!closed && !(c->plan.own && g.is_overdue)) /* that would restart the gap's deadline */
        judge_workers(c, out, waited);
}

/* A stop waits for no step, only for the parts of its checkpoint. Their disk may be slow. When none
 * comes for so long, the run ends with the checkpoint that it has. */
bool silence_ends_stop(const struct core *c)
{
    return c->stopping &&
           c->now_ms - c->silence.moved_ms >= MAX(hangs_stall_ms(c), 3 * c->silence.longest_ms);
}

/* The first agent stands for its site, and the first rank often evaluates or saves alone. */
uint16_t core_beat_seconds(const struct core *c, struct process_id who)
{
    if ((who.role != ROLE_WORKER && who.role != ROLE_AGENT) || who.index == 0)
        return 1;
    /* Heartbeats also carry the progress within a step. Those of further agents do nothing else. */
    uint64_t deadline_ms = c->config.step_ms ? c->config.step_ms : hangs_stall_ms(c);
    if (who.role == ROLE_WORKER)
        deadline_ms = MIN(deadline_ms, silence_ms(c));
    return cadence_seconds(c->next.gang[who.site].ranks, deadline_ms);
}

uint64_t core_waiting_ms(const struct core *c, unsigned site)
{
    return c->silence.awaited >> site & 1 ? c->now_ms - c->silence.waits_ms : 0;
}

bool core_is_waiting(const struct core *c)
{
    return c->silence.named != 0;
}
