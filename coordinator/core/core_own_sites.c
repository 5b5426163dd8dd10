/* Sites of an own-loop run that are away. Nobody can compute in their place, and without them the
 * global batch is another one. So a site keeps its lane, however it went, until the others have
 * waited for as long as the spec says. */
#include "lib/base/base.h"
#include "coordinator/core/core_private.h"

bool own_has_lane(const struct core *c, unsigned site)
{
    return c->plan.own && gang_place(c, site) == GANG_PLACED;
}

bool own_is_there(const struct core *c, unsigned site)
{
    return gang_whole(c, site) && c->gang[site].linked.count >= c->next.gang[site].ranks &&
           !(c->own.pauses.silent >> site & 1);
}

/* Whether the site's machine is there, or may still come back. Its workers may be dead. */
static bool may_have_memory(const struct core *c, unsigned site)
{
    const uint64_t silent_ms = c->agent[site].joined ? 0 : c->now_ms - c->agent[site].heard_ms;
    return own_has_lane(c, site) && silent_ms <= MAX(c->config.wait_ms, gang_ms(c));
}

static bool keeps_state(const struct core *c, unsigned site)
{
    return relied_on(c, c->own.with_state) >> site & 1 && may_have_memory(c, site);
}

/* Whether the site has the state. One that has just got it is in no record yet, but has reported it
 * as a checkpoint. */
static bool has_got_state(const struct core *c, unsigned site)
{
    return c->own.with_state >> site & 1 ||
           (has_hub(c) && c->own.step > 0 && hub_newest_at(c, site) >= c->own.step);
}

/* Whether the site still waits for the state, and would go on from an older one or the start. */
static bool lacks_state(const struct core *c, unsigned site)
{
    bool anywhere = false;
    /* A killed hub may have missed this site's checkpoint. The meeting shows what it has, and
     * hub_awaited() protects the checkpoints of the others. */
    if (has_hub(c) && !c->own.unsaved && !c->own.trained && c->own.step > 0)
        return false;
    for (unsigned i = 0; i < c->next.site_count; i++)
        anywhere = anywhere || keeps_state(c, i);
    return anywhere && !has_got_state(c, site) && RULE_OWNSTATE;
}

/* Whether another site can go on without this one. Without a hub, checkpoints count at permanent
 * sites only, so one of them must have the state. */
bool own_can_spare(const struct core *c, unsigned site)
{
    for (unsigned i = 0; i < c->next.site_count; i++)
        if (i != site && own_has_lane(c, i) && own_is_there(c, i) && !lacks_state(c, i) &&
            (relied_on(c, 1U << i) || !RULE_OWNSTAYS))
            return true;
    return false;
}

bool own_holds_source(const struct core *c, unsigned site)
{
    unsigned lanes = 0;
    for (unsigned i = 0; i < c->next.site_count; i++)
        lanes |= (unsigned)own_has_lane(c, i) << i;
    for (unsigned k = 0; k < ARRAY_LEN(c->config.source_sites); k++)
        if ((c->config.source_sites[k] & lanes) == 1U << site)
            return !own_closed(c);
    return false;
}

/* Whether the site is awaited. One that follows a new hub never returns, so an old coordinator
 * waits for ever. */
bool own_must_return(const struct core *c, unsigned site)
{
    return c->config.returns.awaited >> site & 1 && RULE(OWNRETURNS);
}

void own_note_sites(struct core *c, const struct record *r)
{
    uint8_t sites = 0;
    for (uint16_t i = 0; i < r->cover_count; i++)
        sites |= (uint8_t)lane_mask(r->cover[i].lanes);
    if (!c->started || r->totals.own.flags & OWN_MEETS)
        return;
    c->config.returns.trained = sites & c->config.placement.visiting;
    c->config.returns.given_up &= (uint8_t)~sites;
}

struct returns core_returns(const struct core *c)
{
    return c->config.returns;
}

uint64_t own_wait_ms(const struct core *c, unsigned site)
{
    return own_holds_source(c, site) || own_must_return(c, site) ? WAIT_FOREVER_MS
                                                                 : c->config.wait_ms;
}

/* Whether it may read an awaited source that no permanent site may. The run must not begin before
 * such a site has joined. */
static bool brings_source(const struct core *c, unsigned site)
{
    for (unsigned k = 0; k < ARRAY_LEN(c->config.source_sites); k++) {
        unsigned sites = c->config.source_sites[k];
        if (sites >> site & 1 && !(sites & ~(unsigned)c->config.placement.visiting))
            return true;
    }
    return false;
}

void own_first_view(struct core *c)
{
    for (unsigned i = 0; i < c->next.site_count; i++) {
        if (c->config.added_sites >> i & 1)
            continue;
        if ((c->config.wait_ms == WAIT_FOREVER_MS && takeover_expects(c, i)) ||
            (has_hub(c) && c->own.with_state >> i & 1) || brings_source(c, i) ||
            c->config.mode == MODE_TORCHRUN || own_must_return(c, i))
            c->next.gang[i].wanted = c->next.gang[i].ranks > 0;
    }
}

bool own_site_gone(struct core *c, struct core_out *out, unsigned site)
{
    if (!own_has_lane(c, site) || c->config.added_sites >> site & 1 || !RULE_OWNWAIT)
        return false;
    for (unsigned s = 0; s < c->next.slot_count; s++)
        if (c->next.slot[s].site == site)
            slot_vacate(c, s, 0);
    c->gang[site].relaunches = 0;
    gang_died(c, out, site, false, "its machine has left");
    return true;
}

/* Whether the site reports that it trains, which it does after a meeting, before a record does. */
static bool says_it_trains(const struct core *c, unsigned site)
{
    const struct msg_progress *told = &c->own.grace.site[site].told;
    return told->lanes && told->generation == c->view.generation && told->version == core_round(c);
}

static bool alone_has_state(const struct core *c, unsigned site)
{
    bool elsewhere = false;
    for (unsigned i = 0; i < c->next.site_count; i++)
        elsewhere = elsewhere || (i != site && (has_got_state(c, i) || says_it_trains(c, i)) &&
                                  own_has_lane(c, i));
    return c->own.trained && c->own.step > 0 && c->own.with_state >> site & 1 && !elsewhere;
}

void own_lane_lost(struct core *c, struct core_out *out, unsigned site, const char *why)
{
    const struct process_id who = {.role = ROLE_AGENT, .site = (uint8_t)site};
    if (!own_has_lane(c, site) || own_closed(c) ||
        c->config.mode == MODE_TORCHRUN) /* its ranks say so */
        return;
    core_event(c, out, "lane lost", who,
               "%s; the other sites go on without it, with a smaller global batch", why);
    if (alone_has_state(c, site) && !has_hub(c))
        core_event(c, out, "steps lost", who,
                   "no other site has step %llu; they repeat the steps since the newest state that "
                   "they can read%s",
                   (unsigned long long)c->own.step,
                   c->agent[site].sent_away
                       ? ""
                       : ". With sync.between.wait: forever, they would wait instead");
    if (alone_has_state(c, site) && has_hub(c) && hub_newest_at(c, site) < c->own.step)
        core_event(c, out, "steps lost", who,
                   "no other site has step %llu; the run goes on from the newest checkpoint of any "
                   "site. With sync.between.wait: forever, it would wait instead",
                   (unsigned long long)c->own.step);
}

bool own_awaits_servers(const struct core *c)
{
    bool awaits = false;
    for (unsigned s = 0; c->plan.own && RULE_OWNWAIT && s < c->next.slot_count; s++) {
        const struct agent_state *agent = &c->agent[c->next.slot[s].site];
        if (visiting(c, c->next.slot[s].site))
            continue;
        if (agent->joined)
            return false;
        awaits = awaits || c->now_ms - agent->heard_ms <= c->config.wait_ms;
    }
    return awaits;
}

/* Whether the site may have the state while nobody trains. Only the end of the meeting shows who
 * still has the committed step. */
static bool may_bring_state(const struct core *c, unsigned site)
{
    const struct record *r = line_record(&c->line[0], core_round(c) - 1);
    bool trains = r && r->totals.with_state;
    for (unsigned i = 0; i < c->next.site_count; i++)
        trains = trains || says_it_trains(c, i);
    return c->config.quorum && !trains && hub_sealed_step(c) > 0 && c->own.with_state >> site & 1 &&
           !c->agent[site].sent_away && RULE(OWNBRINGS);
}

/* Returns how long a site may be away. A script that starts at all sites at once is not away where
 * it takes longer. */
static uint64_t limit_ms(const struct core *c, unsigned site)
{
    if (c->config.mode == MODE_TORCHRUN && c->agent[site].sent_away &&
        c->config.wait_ms != WAIT_FOREVER_MS)
        return 0; /* it has said that it leaves */
    bool starts =
        (c->own.starting >> site & 1 || may_bring_state(c, site)) && c->agent[site].joined;
    return starts ? MAX(own_wait_ms(c, site), gang_ms(c)) : own_wait_ms(c, site);
}

/* Whether the other sites that train are a quorum. Then the grace ends the wait for this one. */
static bool others_are_a_quorum(const struct core *c, unsigned site)
{
    unsigned sites = 0;
    for (unsigned i = 0; i < c->next.site_count; i++)
        sites += i != site && own_has_lane(c, i) && own_is_there(c, i) &&
                 c->own.grace.site[i].incarnation == c->next.gang[i].incarnation &&
                 c->own.grace.site[i].told.lanes;
    return c->config.quorum && sites >= c->config.quorum;
}

bool own_cannot_do_without(const struct core *c, unsigned site)
{
    return c->config.wait_ms == WAIT_FOREVER_MS && !others_are_a_quorum(c, site) && !own_closed(c);
}

static void name_away(struct core *c, struct core_out *out, unsigned site)
{
    const struct process_id who = {.role = ROLE_AGENT, .site = (uint8_t)site};
    uint64_t after_ms =
        c->own.starting >> site & 1 ? c->config.relaunch_ms : c->config.lease_ms / 2;
    if (c->own.named >> site & 1 || c->own.away_ms[site] < after_ms)
        return;
    c->own.named |= (uint8_t)(1U << site);
    if (own_holds_source(c, site))
        core_event(c, out, "waiting", who,
                   "site %s is away; the others wait until it is back, because they may not read "
                   "its data (data.sources[].away: wait)",
                   c->plan.site_name[site]);
    else if (own_must_return(c, site) && (c->config.wait_ms != WAIT_FOREVER_MS || c->config.quorum))
        core_event(c, out, "site needed", who,
                   "the run waits for it without a limit, because it made the last step, and may "
                   "have taken the run over since. Join it again. If it is lost, and nobody has "
                   "taken over: viaduct drain RUN --site %s%s",
                   c->plan.site_name[site], has_hub(c) ? " --give-up" : "");
    else if (others_are_a_quorum(c, site))
        core_event(c, out, "waiting", who,
                   "site %s is away; the others go on without it after their round and a grace "
                   "(sync.between.quorum)",
                   c->plan.site_name[site]);
    else if (c->config.wait_ms == WAIT_FOREVER_MS)
        core_event(c, out, "waiting", who,
                   "site %s is away; the others wait until it is back (sync.between.wait: forever)",
                   c->plan.site_name[site]);
    else
        core_event(c, out, "waiting", who,
                   "site %s is away; the others wait up to %llu s for it (sync.between.wait)",
                   c->plan.site_name[site], (unsigned long long)limit_ms(c, site) / 1000);
}

static void take_lane(struct core *c, struct core_out *out, unsigned site)
{
    own_lane_lost(c, out, site, "it was away for longer than sync.between.wait");
    gang_enter(c, site, GANG_PARKED);
    if (c->agent[site].sent_away)
        site_left(c, out, site, "its ranks have ended");
    else if (has_hub(c) && !c->agent[site].joined) /* rounds would still wait for its replicas */
        site_left(c, out, site, "its machine does not answer");
    /* Ranks that have only lost their links would be whole at once, and get the lane again. */
    else if (gang_whole(c, site))
        gang_died(c, out, site, false, "it was away for too long");
}

/* Whether a new coordinator has yet to hear its ranks, which may hold the only state left. */
static bool reconnects(const struct core *c, unsigned site)
{
    const struct gang_state *g = &c->gang[site];
    return g->patience_ms < gang_ms(c) && c->now_ms - g->since_ms < c->config.lease_ms;
}

bool own_needs_guest(const struct core *c, unsigned site)
{
    return !relied_on(c, 1U << site) && alone_has_state(c, site) && may_have_memory(c, site) &&
           !c->agent[site].sent_away && RULE_OWNGUEST;
}

/* Whether others wait for the state of this site, whose machine does not answer. */
static bool withholds_state(const struct core *c, unsigned site)
{
    bool waits = false;
    for (unsigned i = 0; i < c->next.site_count; i++)
        waits = waits || (own_has_lane(c, i) && own_is_there(c, i) && lacks_state(c, i));
    return waits && keeps_state(c, site) && !c->agent[site].joined;
}

/* Counts each site's time away, and takes the lane of one that is overdue. Only time counts in
 * which another site was there to go on, and in which this process ran. */
void own_wait(struct core *c, struct core_out *out)
{
    struct own *own = &c->own;
    uint64_t passed_ms = MIN(c->now_ms - own->counted_ms, (uint64_t)ASLEEP_MS);
    own->counted_ms = c->now_ms;
    harm_tick(c);
    torchrun_tick(c, out);
    grace_tick(c, out);
    for (unsigned i = 0; i < c->next.site_count && !own_closed(c); i++) {
        if (own_is_there(c, i))
            own->starting &= (uint8_t)~(1U << i);
        if (!own_has_lane(c, i) || own_is_there(c, i)) {
            own->away_ms[i] = 0;
            own->named &= (uint8_t)~(1U << i);
        } else if (own_can_spare(c, i)) {
            own->away_ms[i] += passed_ms;
            if (own->away_ms[i] > limit_ms(c, i) && !reconnects(c, i) && !own_needs_guest(c, i))
                take_lane(c, out, i);
            else
                name_away(c, out, i);
        } else if (withholds_state(c, i)) {
            own->away_ms[i] += passed_ms;
        }
    }
}

struct site_wait core_site_wait(const struct core *c, unsigned site)
{
    struct site_wait w = {.has_lane = own_has_lane(c, site), .left_ms = WAIT_FOREVER_MS};
    if (own_closed(c)) {
        w.awaited = own_awaits(c, site) || hub_needs(c) >> site & 1;
        return w;
    }
    w.away = w.has_lane && !own_is_there(c, site);
    w.awaited = w.away || (w.has_lane && silence_lags(c, site)) || hub_awaited(c) >> site & 1;
    if (w.away && own_can_spare(c, site) && own_wait_ms(c, site) != WAIT_FOREVER_MS &&
        !others_are_a_quorum(c, site))
        w.left_ms = limit_ms(c, site) - MIN(limit_ms(c, site), c->own.away_ms[site]);
    return w;
}
