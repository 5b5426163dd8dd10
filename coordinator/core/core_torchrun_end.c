/* `parallel: torchrun`: a stop, a drain and a returning site end the program just after a save.
 * The links stay meanwhile. None of this is logged, because a new coordinator is asked again. */
#include "lib/base/base.h"
#include "coordinator/core/core_private.h"

static void send_wish(struct core *c, struct core_out *out, struct process_id to)
{
    struct core_action *a = core_act(out, CORE_SEND_KEEP);
    a->to = to;
    /* A site that leaves with the only whole copy must first give it to the others. */
    a->u.keep = (struct msg_keep){.generation = c->view.generation,
                                  .version = c->stopping ? 0 : c->own.ending.leaving,
                                  .step = c->own.ending.wish};
}

void torchrun_rank_joined(struct core *c, struct core_out *out, struct process_id who)
{
    if (c->config.mode == MODE_TORCHRUN)
        send_wish(c, out, who);
}

bool torchrun_drains(struct core *c, unsigned site)
{
    const bool stays = torchrun_whole_world(c) >> site & 1 && c->agent[site].joined;
    c->own.ending.leaving |= (uint8_t)(stays << site);
    return stays;
}

static enum end_wish wish_of(const struct core *c)
{
    if (c->stopping || c->own.ending.leaving)
        return END_NOW;
    if (c->own.wants_change)
        return END_AT_SAVE;
    for (unsigned i = 0; i < c->next.site_count && !c->config.resume_lacks; i++)
        if (torchrun_can_enter(c, i))
            return END_AT_SAVE;
    return END_NEVER;
}

bool torchrun_abandon_save(struct core *c, struct core_out *out, const char *why)
{
    if (c->own.ending.wish != END_NOW)
        return false;
    if (!c->own.ending.is_abandoned)
        core_event(c, out, "not saved", (struct process_id){.role = ROLE_COORDINATOR},
                   "%.400s. The program continues from its newest finished save", why);
    c->own.ending.is_abandoned = true;
    return true;
}

/* Starts the program anew. world: the sites that still run it; 0: it has died or finished. */
static void start_next(struct core *c, struct core_out *out, uint8_t world)
{
    const struct program_end was = c->own.ending;
    c->own.ending = (struct program_end){.is_planned = world && was.was_asked};
    send_wish(c, out, (struct process_id){0}); /* ranks that have waited to enter stay */
    if (c->own.ending.is_planned && !c->config.resume_lacks)
        core_event(c, out, "sites change", (struct process_id){.role = ROLE_COORDINATOR},
                   "all ranks start again, because a site %s", was.leaving ? "leaves" : "enters");
    for (unsigned i = 0; i < c->next.site_count; i++)
        if (was.leaving >> i & 1 && !hub_drains(c, out, i))
            send_away(c, out, i, STOP_DRAINED, "drained on request");
    if (world && !was.leaving)
        gang_died(c, out, (unsigned)__builtin_ctz(world), !was.was_asked,
                  "the program has ended after a signal from outside");
    view_settle(c, out);
    c->own.ending.is_planned = false;
}

bool torchrun_saves(struct core *c, struct core_out *out)
{
    struct program_end *e = &c->own.ending;
    const uint8_t world = torchrun_whole_world(c);
    const bool has_new_wish = world && wish_of(c) != e->wish;
    if (has_new_wish) {
        e->wish = wish_of(c);
        e->asked_ms = c->now_ms;
        e->was_asked = true;
    }
    if (has_new_wish || (world && e->leaving != e->told_leaving)) {
        e->told_leaving = e->leaving;
        send_wish(c, out, (struct process_id){0});
    }
    if (world & ~e->ended && c->now_ms - e->asked_ms > c->config.grace_ms)
        torchrun_abandon_save(c, out, "the program has not saved and ended within worker.grace");
    if (world & ~e->ended && !e->is_abandoned)
        return true;
    c->stopping |= c->own.wants_change && !own_closed(c);
    if (!c->stopping && (e->was_asked || e->ended || e->leaving))
        start_next(c, out, world);
    return false;
}

void core_on_change(struct core *c, uint64_t now_ms, bool is_wanted, struct core_out *out)
{
    out->count = 0;
    c->now_ms = now_ms;
    c->own.wants_change = is_wanted;
    end_progress(c, out);
}

void core_on_ended(struct core *c, uint64_t now_ms, struct process_id from, struct core_out *out)
{
    out->count = 0;
    c->now_ms = now_ms;
    if (from.role == ROLE_WORKER && from.site < c->next.site_count &&
        from.instance == c->next.gang[from.site].incarnation)
        c->own.ending.ended |= (uint8_t)(torchrun_whole_world(c) & 1U << from.site);
    end_progress(c, out);
}
