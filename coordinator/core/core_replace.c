/* The machine that has a site always wins against one that asks. So none is displaced while it
 * works, and two cannot take turns.
 *
 * A holder is a site that has a state which the run needs. To keep its site means that no new
 * machine replaces it.
 *
 * - NEXTLIVES: A machine that answers keeps its site. A new coordinator counts silence from its own
 *   start.
 * - NEXTSTARTS: An admitted machine has 30 s to join. That doubles for each one in a row that did
 *   not, up to 8 minutes.
 * - NEXTSTATE: At a hub, the last holder of the newest steps keeps its site for
 *   `sync.between.wait`, and at least for a script's start.
 * - NEXTONLY: The only holder of the newest checkpoint keeps its site. The exception is a single
 *   checkpoint on its way to a store, or to the other sites of an unchanged program.
 * - NEXTLAST: So does the last holder of unsaved steps, unless a store has a checkpoint or another
 *   site answers.
 * - NEXTCOPY: A folder with the valid key counts as a new machine if it lacks the only newest
 *   checkpoint.
 * - NEXTENDS: If a new machine waits for a holder that stays away, the run fails after the wait, or
 *   after 5 minutes if that is longer. So nobody pays for idle machines.
 * - NEXTDISK: The hub forgets the checkpoints of a replaced disk.
 *
 * Rejected:
 * - The site's key as the secret. Two machines with one key cannot be told apart, or shut out
 *   singly.
 * - The newer machine wins. Two would displace each other forever, and an empty one would end the
 *   last holder.
 * - Any older checkpoint after a deadline. A long outage of the network could discard days of
 *   training.
 * - Tokens that outlive a takeover without `--token`. Each site would need a proof for all other
 *   sites, so each rented machine could pose as the coordinator.
 * - No replacement of a last holder, even with a store. Each preemption of a run's only site would
 *   need a person. `wait: forever` chooses that. */
#include "coordinator/core/core_replace.h"

#include "lib/base/base.h"
#include "coordinator/core/core_private.h"

enum {
    RESERVED_FACTOR_MAX = 16,
    ONLY_COPY_LEASES = 30, /* at least, for a person to read the notice */
    ASKS_LEASES = 6,       /* without a question, nobody waits any more */
};

static struct process_id agent_of(unsigned site)
{
    return (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site};
}

/* ---- whether the site has a machine ---- */
/* Returns how long agent and first rank have been silent. Ranks train while an agent restarts. */
static uint64_t silent_ms(const struct core *c, unsigned site)
{
    return c->now_ms - MAX(c->agent[site].heard_ms, c->gang[site].rank[0].heard_ms);
}

static bool has_not_come(const struct core *c, unsigned site)
{
    const struct succession *s = &c->hub.succession[site];
    return s->reserved_ms && c->agent[site].heard_ms <= s->admitted_ms;
}

static bool is_starting(const struct core *c, unsigned site)
{
    const struct succession *s = &c->hub.succession[site];
    return has_not_come(c, site) && c->now_ms - s->admitted_ms <= s->reserved_ms;
}

static bool is_taken(const struct core *c, const struct applicant *a)
{
    const struct agent_state *agent = &c->agent[a->site];
    if (agent->joined && RULE_NEXTLIVES) /* also against a copy of its own folder */
        return !(a->is_holder && a->is_requeued);
    if (!a->has_predecessor)
        return false;
    if (is_starting(c, a->site) && RULE_NEXTSTARTS)
        return true;
    /* After a pause of this process, only the next tick says who was silent. */
    bool has_slept = c->now_ms - c->ticked_ms > ASLEEP_MS;
    return RULE_NEXTLIVES && !agent->sent_away &&
           (has_slept || silent_ms(c, a->site) <= silence_ms(c));
}

/* ---- what would be lost with it ---- */
bool core_site_answers(const struct core *c, unsigned site)
{
    return c->agent[site].joined && !c->agent[site].sent_away &&
           silent_ms(c, site) <= silence_ms(c) / 2;
}

static bool may_have_seals(const struct core *c, unsigned site)
{
    return c->own.with_state >> site & 1 && c->config.mode != MODE_TORCHRUN;
}

static bool another_has_state(const struct core *c, unsigned site)
{
    for (unsigned i = 0; i < c->next.site_count && c->own.trained; i++)
        if (i != site && may_have_seals(c, i) && own_has_lane(c, i) && core_site_answers(c, i) &&
            (c->gang[i].works || c->hub.succession[i].has_trained ||
             !c->hub.succession[i].has_restarted))
            return true;
    return false;
}

static uint64_t saved_elsewhere(const struct core *c, const struct applicant *a, bool also_away)
{
    uint64_t step = MAX(a->brought_step, a->stored_step);
    for (unsigned i = 0; i < c->next.site_count; i++)
        if (i != a->site && (also_away || core_site_answers(c, i)))
            step = MAX(step, hub_newest_at(c, i));
    return step;
}

void core_doubt_seals(struct core *c, const struct process_id *who)
{
    if (who->role == ROLE_AGENT && who->site < SITES_LIMIT)
        c->hub.succession[who->site].has_trained = false;
}

bool core_site_is_awaited(const struct core *c, unsigned site)
{
    return (hub_awaited(c) | hub_needs(c)) >> site & 1;
}

/* Whether a site has shown that it has the state of `from`. The log may still credit it with what
 * its earlier machine had. */
static bool has_taken_over(const struct core *c, unsigned site, unsigned from)
{
    if (c->config.mode == MODE_TORCHRUN) /* a world has no seals, only checkpoints */
        return c->hub.succession[site].saved_by == c->next.gang[site].incarnation &&
               hub_newest_at(c, site) >= hub_newest_at(c, from);
    return c->hub.succession[site].has_trained && another_has_state(c, from);
}

bool core_site_hands_over(const struct core *c, unsigned site)
{
    bool is_alone = true, has_arrived = false;
    for (unsigned i = HUB_SITE + 1; i < c->next.site_count; i++) {
        if (i == site)
            continue;
        const bool answers = core_site_answers(c, i);
        is_alone &= !answers && !(core_site_reconnects(c, i) && c->next.gang[i].wanted);
        has_arrived |= answers && has_taken_over(c, i, site);
    }
    return core_site_is_awaited(c, site) || !(is_alone || has_arrived);
}

/* Whether it is the site's earlier machine. A disk image has the key, but not the later saves. */
static bool is_same_machine(const struct core *c, const struct applicant *a)
{
    bool is_older = has_hub(c) && c->config.mode != MODE_TORCHRUN &&
                    hub_newest_at(c, a->site) > saved_elsewhere(c, a, true);
    return a->changes_over || (a->is_holder && !(is_older && RULE_NEXTCOPY));
}

/* Whether its admission may lose steps. Without a hub, a permanent site always has the state. */
static bool may_lose_steps(const struct core *c, const struct applicant *a)
{
    if (!has_hub(c) || is_same_machine(c, a) || another_has_state(c, a->site))
        return false;
    const uint64_t safe_step = saved_elsewhere(c, a, false);
    if (hub_newest_at(c, a->site) > safe_step)
        return true;
    if (c->own.trained)
        return may_have_seals(c, a->site) && c->own.step > safe_step;
    /* Whoever restores a hub from a store has given up the disks. */
    bool took_over = c->config.takeover.leader % LEADER_SITES != HUB_SITE;
    return (may_have_seals(c, a->site) && c->own.unsaved) ||
           (took_over && takeover_needs(c, safe_step) >> a->site & 1);
}

/* Whether the site alone has more checkpoints than may be lost. A preemption often ends the copy of
 * one checkpoint to a store, or to the other sites of a world. To go back further is a person's
 * decision. */
static bool has_only_checkpoints(const struct core *c, const struct applicant *a)
{
    const uint64_t safe_step = saved_elsewhere(c, a, true);
    const unsigned under_way =
        a->stored_step > 0 || (c->config.mode == MODE_TORCHRUN && safe_step > 0);
    unsigned only_here = 0;
    for (unsigned i = 0; i < c->own.copies_count; i++)
        only_here += c->own.copies[i].saved >> a->site & 1 && c->own.copies[i].step > safe_step;
    return only_here > under_way && RULE_NEXTONLY;
}

/* Whether the site may hold the last state, with no store and no other site. Silence does not show
 * that a machine is lost. But a spec with a store expects to lose disks, and another site goes on
 * after the wait in any case. */
static bool is_last_holder(const struct core *c, const struct applicant *a)
{
    for (unsigned i = HUB_SITE + 1; i < c->next.site_count; i++)
        if (i != a->site && core_site_answers(c, i))
            return false;
    return may_have_seals(c, a->site) && a->stored_step == 0 && RULE_NEXTLAST;
}

bool core_holder_stays(const struct core *c, const struct applicant *a)
{
    return has_only_checkpoints(c, a) || is_last_holder(c, a);
}

static void note_question(struct core *c, struct core_out *out, unsigned site)
{
    struct succession *s = &c->hub.succession[site];
    bool is_first = s->first_asked_ms <= c->agent[site].heard_ms ||
                    c->now_ms - s->asked_ms > ASKS_LEASES * c->config.lease_ms;
    s->asked_ms = c->now_ms;
    if (!is_first)
        return;
    s->first_asked_ms = c->now_ms;
    core_event(c, out, "site needed", agent_of(site),
               "a new machine waits, because the one before may have steps that no other site "
               "here and no store has (sync.between.wait). Join that one again with its --dir. If "
               "its disk is lost: viaduct drain RUN --site %s --give-up",
               c->plan.site_name[site]);
}

/* Ends the run if the only disk stays away: no machine should cost money until a person decides. */
static void end_without_disk(struct core *c, struct core_out *out, unsigned site)
{
    uint64_t waited_ms = c->now_ms - c->hub.succession[site].first_asked_ms;
    if (waited_ms <= MAX(c->config.wait_ms, ONLY_COPY_LEASES * c->config.lease_ms) ||
        c->own.keeps || !RULE_NEXTENDS)
        return;
    const uint64_t sealed = hub_holders(c) >> site & 1 ? hub_sealed_step(c) : c->own.step;
    const uint64_t step = MAX(hub_newest_at(c, site), sealed);
    core_give_up(c, out,
                 "only the earlier machine of site %s has the state, up to step %llu, and it did "
                 "not come back. Resume the run, and join with that machine's --dir. If its disk "
                 "is lost, resume and give up those steps: viaduct drain RUN --site %s --give-up",
                 c->plan.site_name[site], (unsigned long long)step, c->plan.site_name[site]);
}

/* ---- events ---- */
enum admission core_on_applicant(struct core *c, uint64_t now_ms, const struct applicant *a,
                                 struct core_out *out)
{
    out->count = 0;
    c->now_ms = now_ms;
    if (core_over(c))
        return ADMIT_OVER;
    if (is_taken(c, a))
        return ADMIT_TAKEN;
    if (!may_lose_steps(c, a))
        return ADMIT_NOW;
    bool is_only = core_holder_stays(c, a);
    if (!is_only && (silent_ms(c, a->site) > MAX(c->config.wait_ms, gang_ms(c)) || !RULE_NEXTSTATE))
        return ADMIT_NOW;
    note_question(c, out, a->site);
    if (is_only)
        end_without_disk(c, out, a->site);
    return c->config.wait_ms == WAIT_FOREVER_MS ? ADMIT_NEEDED : ADMIT_LATER;
}

/* Reserves the site for the admitted machine. Machines that need longer to start would displace
 * each other for ever, so the time doubles. */
static void reserve(struct core *c, unsigned site)
{
    struct succession *s = &c->hub.succession[site];
    uint64_t reserved_ms = has_not_come(c, site) ? 2 * s->reserved_ms : c->config.relaunch_ms;
    *s = (struct succession){
        .admitted_ms = c->now_ms,
        .reserved_ms = MIN(reserved_ms, RESERVED_FACTOR_MAX * c->config.relaunch_ms),
        .has_restarted = true};
}

static void forget_predecessor(struct core *c, struct core_out *out, const struct applicant *a)
{
    const struct own_entry gone = {
        .what = OWN_GONE, .sites = (uint8_t)(1U << a->site), .step = a->brought_step + 1};
    if (may_lose_steps(c, a))
        core_event(c, out, "given up", agent_of(a->site),
                   "a new machine replaces the one that was silent for %llu s, and steps that "
                   "only that one had are repeated. The newest other checkpoint has step %llu",
                   (unsigned long long)silent_ms(c, a->site) / 1000,
                   (unsigned long long)saved_elsewhere(c, a, true));
    if (has_hub(c) && hub_newest_at(c, a->site) > a->brought_step && RULE_NEXTDISK)
        own_log(c, out, &gone);
    hub_lost_state(c, a->site);
    c->hub.leaving &= (uint8_t)~gone.sites; /* the drain was meant for that machine */
}

void core_on_admitted(struct core *c, uint64_t now_ms, const struct applicant *a,
                      struct core_out *out)
{
    out->count = 0;
    c->now_ms = now_ms;
    if (core_over(c))
        return;
    if (!is_same_machine(c, a))
        forget_predecessor(c, out, a);
    reserve(c, a->site);
    site_enrolled(c, out, a->site,
                  a->is_holder ? "its machine starts again" : "another machine replaced it");
    view_settle(c, out);
    end_progress(c, out);
}
