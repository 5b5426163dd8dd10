/* What follows a notice that stops a run (lib/base/notice_kinds.h). Nothing here is logged: a new
 * coordinator knows of no site that has just entered, and so ends the run. */
#include <stdio.h>

#include "lib/base/base.h"
#include "coordinator/core/core_private.h"

/* Returns the newest step that is committed or saved. Also a copy that is still on its way to other
 * sites has no step of a site that enters now. */
static uint64_t newest_step(const struct own *own)
{
    return MAX(own->step, own->copies_count ? own->copies[own->copies_count - 1].step : 0);
}

static bool takes_part(const struct core *c, unsigned site)
{
    return own_is_there(c, site) &&
           (c->config.mode != MODE_TORCHRUN || torchrun_whole_world(c) >> site & 1);
}

void harm_tick(struct core *c)
{
    struct entering *e = &c->own.entering;
    e->added |= c->config.added_sites;
    for (unsigned i = 0; i < c->next.site_count; i++) {
        const uint8_t bit = (uint8_t)(1U << i);
        const bool is_absent = !own_has_lane(c, i) || !c->agent[i].joined;
        if (c->config.added_sites & bit || (visiting(c, i) && is_absent && c->own.trained))
            e->sites |= bit;
        if (e->sites & bit && !takes_part(c, i)) {
            /* A site of an own loop only asks for the state in its first step. */
            e->after_step[i] = newest_step(&c->own) + (c->config.mode != MODE_TORCHRUN);
        } else if (core_own_checkpoint(c).step > e->after_step[i]) {
            e->sites &= (uint8_t)~bit;
            e->added &= (uint8_t)~bit;
        }
    }
}

/* Returns the sites that may have caused a notice. The ranks of an unchanged program compare all
 * sites, so the sender need not be the one that differs, and they restart from a save. The other
 * sites of an own loop keep their weights, which must have no step of the site. */
static uint8_t suspects_of(const struct core *c, unsigned sender, enum notice_effect effect)
{
    if (c->config.mode == MODE_TORCHRUN)
        return UINT8_MAX;
    if (effect == NOTICE_STOPS_OR_SENDS_AWAY)
        return (uint8_t)(1U << sender);
    uint8_t sites = 0;
    for (unsigned i = 0; i < c->next.site_count; i++)
        sites |= (uint8_t)((c->own.step <= c->own.entering.after_step[i]) << i);
    return sites;
}

/* Returns the entering sites to blame for a notice; none if no site that has trained would stay. */
static uint8_t to_blame(const struct core *c, unsigned sender, enum notice_effect effect)
{
    uint8_t present = 0;
    for (unsigned i = 0; i < c->next.site_count; i++)
        present |= (uint8_t)((own_has_lane(c, i) && c->agent[i].joined) << i);
    const uint8_t suspects = present & suspects_of(c, sender, effect);
    const uint8_t blamed =
        (uint8_t)(suspects & c->own.entering.sites & c->config.placement.visiting);
    return present & ~blamed && !own_closed(c) ? blamed : 0;
}

void core_on_harm(struct core *c, uint64_t now_ms, unsigned site, enum notice_effect effect,
                  const char *text, struct core_out *out)
{
    out->count = 0;
    c->now_ms = now_ms;
    if (core_over(c))
        return;
    const uint8_t blamed = effect == NOTICE_STOPS ? 0 : to_blame(c, site, effect);
    if (!blamed)
        core_give_up(c, out, "%s", text);
    c->config.added_sites |= blamed & c->own.entering.added;
    for (unsigned i = 0; i < c->next.site_count; i++)
        if (blamed >> i & 1) {
            send_away(c, out, i, STOP_FAILED, text);
            c->own.deaths = 0;
        }
    view_settle(c, out);
    end_progress(c, out);
}
