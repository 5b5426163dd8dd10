/* A hub has no state of the training: only sites that come and go have. So it knows where the
 * newest checkpoints are and lets nobody go on without them, makes the last site save before it
 * leaves, and fetches the last checkpoint for the export. */
#include "lib/base/base.h"
#include "coordinator/core/core_private.h"

enum { BAD_COPIES_LIMIT = 3 };

static_assert((int)OWN_CHECKPOINTS >= (int)SITES_LIMIT, "each site's newest, and a new one");

/* ---- where the checkpoints are ---- */
uint64_t hub_newest_at(const struct core *c, unsigned site)
{
    for (unsigned i = c->own.copies_count; i-- > 0;)
        if (c->own.copies[i].saved >> site & 1)
            return c->own.copies[i].step;
    return 0;
}

bool hub_remembers(const struct core *c, const struct own_copies *k)
{
    for (unsigned i = HUB_SITE + 1; has_hub(c) && RULE_HUBKNOWS && i < SITES_LIMIT; i++)
        if (k->saved >> i & 1 && hub_newest_at(c, i) == k->step)
            return true;
    return false;
}

uint64_t hub_sealed_step(const struct core *c)
{
    return c->own.unsaved && RULE(HUBTWICE) ? c->own.unsaved : c->own.step;
}

uint8_t hub_holders(const struct core *c)
{
    return c->own.with_state & (uint8_t)~c->own.behind;
}

struct own_entry hub_beginning(const struct core *c)
{
    struct own_entry e = {.what = OWN_BEGAN};
    for (unsigned i = 0; i < c->own.copies_count; i++) {
        const struct own_copies *k = &c->own.copies[i];
        uint8_t sites = k->saved & c->config.placement.visiting;
        if (sites)
            e = (struct own_entry){.what = OWN_BEGAN, .sites = sites, .step = k->step, .ok = true};
    }
    return e;
}

void hub_forget(struct core *c, const struct own_entry *e)
{
    struct own *own = &c->own;
    for (struct own_copies *k = own->copies; k < own->copies + own->copies_count; k++) {
        if (k->step >= e->step)
            k->saved &= (uint8_t)~e->sites;
        k->durable = k->durable && k->saved;
    }
    own->saved &= (uint8_t)~e->sites;
    if (e->step == 0 && !c->started) /* it was given up, and send_away logs nothing of its seals */
        own->with_state &= (uint8_t)~e->sites;
    for (unsigned i = 0; i < SITES_LIMIT; i++)
        if (e->sites >> i & 1)
            own->final_step[i] = 0;
}

static void forget(struct core *c, struct core_out *out, unsigned site, uint64_t from_step)
{
    const struct own_entry e = {
        .what = OWN_GONE, .sites = (uint8_t)(1U << site), .step = from_step};
    own_log(c, out, &e);
}

/* Whether the run has gone back from that step, and only sites that were given up offer it. */
static bool is_given_up_state(const struct core *c, uint64_t step)
{
    return !(view_working_lanes(&c->view) & ~c->config.returns.given_up) &&
           step > hub_sealed_step(c) && RULE(HUBGIVEN);
}

/* Returns the sites without which those who meet would begin with an older state. Theirs would then
 * count, and replace the later one when its site is back. A site that is there says itself what it
 * still has. */
uint8_t hub_awaited(const struct core *c)
{
    const struct shard_report *r = has_hub(c) ? rounds_open_report(c, 0) : NULL;
    uint8_t sites = 0;
    if (!r || !RULE_HUBWAITS || own_closed(c) || r->cover_count == 0 || r->totals.with_state)
        return 0;
    const uint64_t offered = takeover_offered(c, r->totals.offered);
    for (unsigned i = HUB_SITE + 1; i < c->view.site_count; i++)
        if (hub_newest_at(c, i) > (is_given_up_state(c, offered) ? 0 : offered))
            sites |= (uint8_t)(1U << i);
    return (sites | takeover_needs(c, r->totals.offered)) & (uint8_t)~view_working_lanes(&c->view);
}

/* ---- the last checkpoint ---- */
uint8_t hub_needs(const struct core *c)
{
    const struct own *own = &c->own;
    bool lacks = has_hub(c) && RULE_HUBFETCH && !(own->saved >> HUB_SITE & 1);
    return lacks && own->last && !own->keeps ? own->saved : 0;
}

static bool answers(const struct core *c, unsigned site)
{
    return c->agent[site].joined && !c->agent[site].sent_away;
}

/* Picks the site from which the hub fetches the last checkpoint. The first site's counts, as in a
 * run without a hub: it has the buffers of the first rank. */
bool core_hub_source(const struct core *c, struct msg_saved *out)
{
    uint8_t sites = core_over(c) ? 0 : hub_needs(c);
    for (uint8_t i = 0; sites && i < c->next.site_count; i++) {
        if (own_awaits(c, i) && own_is_there(c, i) && !c->own.last_meets &&
            c->now_ms - c->silence.moved_ms < c->config.relaunch_ms)
            return false;
        if (sites >> i & 1 && answers(c, i)) {
            *out = (struct msg_saved){
                .site = i, .generation = c->view.generation, .step = c->own.final_step[i]};
            return true;
        }
    }
    return false;
}

void hub_fetched(struct core *c, struct core_out *out, const struct msg_saved *m, bool site_failed)
{
    const struct process_id who = {.role = ROLE_AGENT, .site = m->site};
    if (m->generation != c->view.generation || !(hub_needs(c) >> m->site & 1))
        return;
    if (m->ok) {
        own_saved(c, out, HUB_SITE,
                  &(struct msg_saved){.step = m->step, .final = true, .ok = true});
    } else if (site_failed && ++c->hub.bad_copies < BAD_COPIES_LIMIT) {
        core_event(c, out, "checkpoint failed", who, "step %llu: %s", (unsigned long long)m->step,
                   m->text);
        forget(c, out, m->site, m->step);
    } else {
        core_give_up(c, out,
                     "the hub cannot fetch the checkpoint of step %llu from site %s: %.350s. Mend "
                     "that, resume the run, and join again",
                     (unsigned long long)m->step, c->plan.site_name[m->site], m->text);
    }
}

/* ---- sites that leave ---- */
void hub_lost_state(struct core *c, unsigned site)
{
    if (has_hub(c) && site < SITES_LIMIT)
        c->own.with_state &= (uint8_t)~(1U << site);
}

static bool is_only_holder(const struct core *c, unsigned site)
{
    /* A site that is behind may have the best seal that is left. */
    const uint8_t holders = hub_holders(c) >> site & 1 ? hub_holders(c) : c->own.with_state;
    if (!has_hub(c) || !(holders >> site & 1) || !own_has_lane(c, site) || c->own.saved)
        return false;
    for (unsigned i = 0; i < c->next.site_count; i++)
        if (i != site && holders >> i & 1 && own_has_lane(c, i) && answers(c, i))
            return false;
    return true;
}

bool hub_depends_on(const struct core *c, unsigned site)
{
    return c->own.trained && c->own.step > 0 && is_only_holder(c, site);
}

bool core_site_is_alone(const struct core *c, unsigned site)
{
    for (unsigned i = HUB_SITE + 1; i < c->next.site_count; i++)
        if (i != site && answers(c, i))
            return false;
    return is_only_holder(c, site) && hub_sealed_step(c) > 0;
}

/* Whether a drained site must meet the others before it saves. After a kill, only the first step of
 * the resume shows which seal it must save. */
static bool meets_first(const struct core *c, unsigned site)
{
    return c->own.unsaved && is_only_holder(c, site) && answers(c, site) && !hub_awaited(c) &&
           c->now_ms - c->hub.drained_ms < gang_ms(c) && RULE_HUBMEETS;
}

static bool must_stay(const struct core *c, unsigned site)
{
    return own_closed(c) ? own_awaits(c, site) : meets_first(c, site);
}

/* Returns the sites that are not there, and without whose checkpoints the run cannot go on. */
static uint8_t missing(const struct core *c)
{
    uint8_t sites = hub_awaited(c) | hub_needs(c);
    for (unsigned i = 0; i < c->next.site_count; i++)
        if (sites >> i & 1 && answers(c, i) && (!c->aside[i].on || hub_needs(c)))
            return 0;
    return sites;
}

void hub_give_up(struct core *c, struct core_out *out, unsigned site)
{
    uint64_t step = hub_newest_at(c, site);
    if (step)
        core_event(
            c, out, "given up", (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site},
            "its checkpoint of step %llu no longer counts, on request", (unsigned long long)step);
    forget(c, out, site, 0);
    c->config.returns.given_up |= (uint8_t)(1U << site);
    takeover_give_up(c, site);
    c->agent[site].was_signalled = false;
    send_away(c, out, site, STOP_DRAINED, "given up on request");
}

bool hub_drains(struct core *c, struct core_out *out, unsigned site)
{
    bool depends = hub_depends_on(c, site); /* then also one whose agent is just restarting */
    if (!has_hub(c) || !(answers(c, site) || depends) || !RULE_HUBSAVES)
        return false;
    if (!own_closed(c) && depends)
        own_keep(c, out, STOP_DRAINED, 0, "");
    if (!c->hub.leaving)
        c->hub.drained_ms = c->now_ms;
    if (must_stay(c, site))
        c->hub.leaving |= (uint8_t)(1U << site);
    return c->hub.leaving >> site & 1;
}

bool hub_pauses(const struct core *c)
{
    return c->own.keeps && c->own.keep.why == STOP_DRAINED;
}

static void let_go(struct core *c, struct core_out *out, bool all)
{
    for (unsigned i = 0; i < c->next.site_count; i++)
        if (c->hub.leaving >> i & 1 && (all || !must_stay(c, i))) {
            c->hub.leaving &= (uint8_t)~(1U << i);
            send_away(c, out, i, STOP_DRAINED, "drained on request");
            view_settle(c, out);
        }
}

/* Asks anew for the save that a drained site awaits, if a rollback ended it or none began. */
static void save_again(struct core *c, struct core_out *out)
{
    for (unsigned i = 0; i < c->next.site_count && !own_closed(c) && RULE_HUBAGAIN; i++)
        if (c->hub.leaving >> i & 1 && hub_depends_on(c, i) && hub_newest_at(c, i) < c->own.step)
            own_keep(c, out, STOP_DRAINED, 0, "");
}

/* Goes on after a drain's save. A rank saves only once on request, so all begin anew. */
void hub_go_on(struct core *c, struct core_out *out)
{
    let_go(c, out, true);
    c->deaths.rollbacks = 0;
    view_roll_back(c, out);
    view_settle(c, out);
}

static void name_missing(struct core *c, struct core_out *out)
{
    uint8_t sites = missing(c);
    for (unsigned i = 0; i < c->next.site_count; i++)
        if ((sites & ~c->hub.named) >> i & 1 && hub_newest_at(c, i) == 0 && !own_closed(c))
            takeover_name(c, out, i);
        else if ((sites & ~c->hub.named) >> i & 1)
            core_event(c, out, "site needed",
                       (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)i},
                       "the run waits for its checkpoint of step %llu, which no site that is here "
                       "has. Join again with its newest token and the same --dir. To go on from "
                       "the newest checkpoint of the other sites or of a store: viaduct drain RUN "
                       "--site %s --give-up",
                       (unsigned long long)hub_newest_at(c, i), c->plan.site_name[i]);
    c->hub.named = sites;
}

void hub_progress(struct core *c, struct core_out *out)
{
    if (!has_hub(c))
        return;
    save_again(c, out);
    let_go(c, out, false);
    takeover_progress(c, out);
    if (c->now_ms - c->hub.started_ms >= c->config.lease_ms / 2) /* agents reconnect first */
        name_missing(c, out);
}
