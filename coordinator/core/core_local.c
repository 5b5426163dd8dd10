/* How far each site is in a round of local steps. */
#include "coordinator/core/core_private.h"

#include "lib/base/base.h"

static void local_heard(struct core *c, struct process_id who, const struct msg_progress *m)
{
    if (m->generation != c->view.generation)
        return;
    c->gang[who.site].local[who.index] = *m;
    if (m->saved && m->version == core_round(c))
        deaths_saved(c, who, m->version, m->saved);
}

void progress_heard(struct core *c, struct core_out *out, struct process_id who,
                    const struct msg_progress *m)
{
    if (c->plan.own && m->saved && who.index == 0)
        deaths_saved(c, who, 0, m->saved);
    else if (c->plan.own)
        grace_heard(c, out, who, m);
    else if (who.index < LANES_MAX)
        local_heard(c, who, m);
}

/* By its slowest rank. It does not know yet whether other sites compute. */
static struct site_progress own_progress(const struct core *c, unsigned site)
{
    const struct view_gang *planned = &c->view.gang[site];
    const struct gang_state *g = &c->gang[site];
    struct site_progress p = {SITE_EXCHANGING, plan_round(&c->plan, core_round(c)).count};
    if (!planned->wanted || planned->lanes.lo == planned->lanes.hi)
        return (struct site_progress){SITE_IDLE, 0};
    if (g->joined.count < planned->ranks)
        return (struct site_progress){SITE_STARTING, 0};
    for (unsigned r = 0; r < MIN(planned->ranks, LANES_MAX); r++) {
        const struct msg_progress *m = &g->local[r];
        if (m->generation != c->view.generation || m->version != core_round(c))
            return (struct site_progress){SITE_FETCHING, 0};
        if (m->contributed)
            continue;
        p.activity = SITE_COMPUTING;
        p.steps = m->lanes ? MIN(p.steps, m->steps / m->lanes) : p.steps;
    }
    return p;
}

struct site_progress core_site_progress(const struct core *c, unsigned site)
{
    struct site_progress p = own_progress(c, site);
    for (unsigned i = 0; p.activity == SITE_EXCHANGING && i < c->view.site_count; i++) {
        enum site_activity other = own_progress(c, i).activity;
        if (other != SITE_EXCHANGING && other != SITE_IDLE)
            p.activity = SITE_WAITING;
    }
    return p;
}

uint32_t local_open_steps(const struct core *c)
{
    uint32_t most = 0;
    for (unsigned i = 0; pace_is_local(c->plan.pace) && i < c->view.site_count; i++)
        most = MAX(most, own_progress(c, i).steps);
    return most;
}
