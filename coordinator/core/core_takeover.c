/* A hub that has taken a run over. It has no entry of the earlier log, and needs none: the sites
 * have the state. It must only count above all earlier leaders, and let no sites begin while one
 * that is away may have a newer state.
 *
 * TAKESTEPS must not undo a `--resume --from`, so it ignores the generations from which the run has
 * gone back.
 *
 * Rejected:
 * - A copy of each log entry at each site, confirmed before anyone acts. Each view would wait for
 *   the slowest link. A site that is cut off, and so no longer gets the entries, still could not
 *   know that.
 * - A coordinator inside the site that trains. The run would again depend on that site's Slurm job.
 * - One authority for all leaders. Each joined machine would need its key.
 * - Sites that follow without a reusable token. Nobody can dial them, and they would have to trust
 *   an address without a proof. */
#include "lib/base/base.h"
#include "coordinator/core/core_private.h"

static_assert((int)LEADER_SITES == (int)SITES_LIMIT, "each site has a number of its own");

static uint32_t first_number(const struct core *c)
{
    return RULE_TAKEABOVE ? c->config.takeover.leader * LEADER_SPAN : 0;
}

void takeover_raise(const struct core *c, struct view *old)
{
    old->number = MAX(old->number, first_number(c));
    old->generation = MAX(old->generation, first_number(c));
    old->gang[0].incarnation = MAX(old->gang[0].incarnation, first_number(c));
    for (unsigned s = 0; s < SLOTS_LIMIT; s++)
        old->slot[s].instance = MAX(old->slot[s].instance, first_number(c));
}

bool takeover_expects(const struct core *c, unsigned site)
{
    const struct takeover *t = &c->config.takeover;
    return !t->leader || t->needed >> site & 1 || hub_newest_at(c, site) > 0;
}

/* Returns 0 for an offer that does not count. An earlier leader may have gone on with some site,
 * and reached any step. */
uint64_t takeover_offered(const struct core *c, uint64_t offered)
{
    bool counts = !c->config.takeover.leader || offered & LEADER_OFFERS_OWN || !RULE_TAKEFORK;
    return counts ? offered & ~LEADER_OFFERS_OWN : 0;
}

uint8_t takeover_needs(const struct core *c, uint64_t offered)
{
    const struct takeover *t = &c->config.takeover;
    if (offered & LEADER_OFFERS_OWN)
        return 0;
    for (unsigned i = 0; i < c->view.site_count; i++)
        if (hub_newest_at(c, i) > 0) /* the sites have met, and the log says who has the result */
            return 0;
    return (RULE_TAKEWAITS ? t->needed : 0) |
           (offered < t->step && RULE_TAKEMIRROR ? t->optional : 0);
}

void takeover_give_up(struct core *c, unsigned site)
{
    c->config.takeover.needed &= (uint8_t)~(1U << site);
    c->config.takeover.optional &= (uint8_t)~(1U << site);
}

void takeover_name(struct core *c, struct core_out *out, unsigned site)
{
    core_event(c, out, "site needed",
               (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site},
               "the run waits for it, because it may have steps of the earlier coordinator that no "
               "other site has. Join it with its new token and its old --dir, or a new one if that "
               "is lost. To go on without "
               "it: viaduct drain RUN --site %s --give-up",
               c->plan.site_name[site]);
}

/* Whether the hub knows the committed step. The log of a coordinator that has restarted may have
 * lost its end. A stop only repeats the step of that log. */
static bool knows_step(const struct core *c)
{
    return c->own.trained &&
           (c->hub.saw_step || c->own.last || !c->config.takeover.leader || !RULE_TAKESURE);
}

/* Tells of the steps that a takeover has lost. It does so in any generation: the hub may have been
 * started again while it waited. */
void takeover_progress(struct core *c, struct core_out *out)
{
    const struct takeover *t = &c->config.takeover;
    if (!t->leader || !knows_step(c) || c->hub.has_begun)
        return;
    c->hub.has_begun = true;
    if (c->own.step < t->step)
        core_event(c, out, "steps lost", (struct process_id){.role = ROLE_COORDINATOR},
                   "the earlier coordinator had committed step %llu, but the sites that are here "
                   "have only step %llu; they repeat the rest",
                   (unsigned long long)t->step, (unsigned long long)c->own.step);
}

/* Takes a later step of an earlier leader, and returns whether it did. The site that took over may
 * have been cut off, and then others have heard of later steps. */
bool core_on_mirror(struct core *c, const struct msg_mirror *m)
{
    struct takeover *t = &c->config.takeover;
    if (m->generation / LEADER_SPAN >= t->leader || m->step <= t->step ||
        m->step >= LEADER_OFFERS_OWN || !RULE_TAKEHEARD)
        return false;
    t->step = m->step;
    c->hub.has_begun = false;
    return true;
}

const struct takeover *core_takeover(const struct core *c)
{
    return &c->config.takeover;
}

/* Fills the message for the sites' mirrors, and returns whether its step is known. The last record
 * names a step before the sites have sealed it. */
bool core_mirror(const struct core *c, struct msg_mirror *out)
{
    const struct record *r = line_record(&c->line[0], core_round(c) - 1);
    bool is_sealed = r && own_record_is_firm(r) && !(r->flags & RECORD_LAST);
    *out = (struct msg_mirror){.generation = c->view.generation,
                               .step = is_sealed ? r->totals.own.step : 0};
    return c->plan.own && knows_step(c);
}
