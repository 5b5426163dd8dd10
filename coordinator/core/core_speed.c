/* Sites of unequal speed: each gets as many lanes as it computes in the same time. Weights do not
 * depend on who computes a lane.
 *
 * Cores mean little when one site has faster processors. So the coordinator measures the sites, and
 * moves lanes if that saves more than an eighth of the time. */
#include "coordinator/core/core_private.h"

#include <string.h>

#include "lib/base/base.h"

/* Other lanes must save more than a GAIN-th of the time: measured times vary a little. */
#define GAIN 8

struct speeds {
    uint64_t works;                /* bit per site */
    uint64_t turn_us[SITES_LIMIT]; /* for as many lanes as a site computes at the same time */
    unsigned slowest;
    uint64_t least_us, most_us;
};

/* False: a site that computes was not measured. */
static bool speeds_of(const struct core *c, const uint32_t busy_us[SITES_LIMIT], struct speeds *s)
{
    const struct view *v = &c->next;
    *s = (struct speeds){.works = working_sites(c), .least_us = UINT64_MAX};
    for (unsigned i = 0; i < v->site_count; i++) {
        if (!(s->works >> i & 1))
            continue;
        unsigned turns = placement_turns(&c->config.placement, v, s->works, i, v->gang[i].lanes);
        if (!turns || !busy_us[i])
            return false;
        s->turn_us[i] = MAX(busy_us[i] / turns, 1u);
        s->least_us = MIN(s->least_us, s->turn_us[i]);
        if (s->turn_us[i] > s->most_us) {
            s->most_us = s->turn_us[i];
            s->slowest = i;
        }
    }
    return s->most_us > 0;
}

/* How long the busiest site takes with these lanes. */
static uint64_t step_us(const struct core *c, const struct speeds *s,
                        const struct lane_range lanes[SITES_LIMIT])
{
    uint64_t most = 0;
    for (unsigned i = 0; i < c->next.site_count; i++)
        most = MAX(most, s->turn_us[i] * placement_turns(&c->config.placement, &c->next, s->works,
                                                         i, lanes[i]));
    return most;
}

void speeds_measured(struct core *c, const uint32_t busy_us[SITES_LIMIT])
{
    struct speeds s;
    struct lane_cut cut = c->cut;
    struct lane_range now[SITES_LIMIT], then[SITES_LIMIT];
    c->recut = false;
    if (c->plan.own || !speeds_of(c, busy_us, &s))
        return;
    for (unsigned i = 0; i < c->next.site_count; i++) {
        uint64_t turn = (s.turn_us[i] * LANE_TURN + s.least_us / 2) / s.least_us;
        cut.turn[i] = s.turn_us[i] ? (uint32_t)MIN(turn, LANE_TURN_MAX) : 0;
        now[i] = c->next.gang[i].lanes;
    }
    placement_lanes(&c->config.placement, &c->next, s.works, &cut, then);
    uint64_t before = step_us(c, &s, now), after = step_us(c, &s, then);
    c->recut = after + after / GAIN < before;
    memcpy(c->turn, cut.turn, sizeof c->turn);
    c->slowest = (uint8_t)s.slowest;
}

/* With a commit, so that no gang is computing with others. */
bool speeds_committed(struct core *c, struct core_out *out)
{
    if (!c->recut)
        return false;
    c->recut = false;
    memcpy(c->cut.turn, c->turn, sizeof c->turn);
    struct process_id who = {.role = ROLE_AGENT, .site = c->slowest};
    if (c->turn[c->slowest] <= LANE_TURN)
        core_event(c, out, "lanes moved", who,
                   "all sites are equally fast now, and get lanes by their cores");
    else
        core_event(c, out, "lanes moved", who,
                   "this site takes %.1f times as long for a lane as the fastest one; each site "
                   "now gets as many lanes as it computes in the same time",
                   (double)c->turn[c->slowest] / LANE_TURN);
    return true;
}
