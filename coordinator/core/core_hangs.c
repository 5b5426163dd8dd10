/* Workers that live, but give nothing to the open round: when they count as hung. */
#include <stdio.h>

#include "lib/base/base.h"
#include "coordinator/core/core_private.h"

enum { STEP_LEASES = 180 };

static uint64_t default_ms(const struct core *c)
{
    return STEP_LEASES * c->config.lease_ms + c->state_bytes / LOAD_BYTES_PER_S * 1000;
}

uint64_t hangs_stall_ms(const struct core *c)
{
    return MAX(default_ms(c), c->config.step_ms);
}

bool hangs_restart(struct core *c, struct core_out *out, unsigned site, uint64_t quiet_ms)
{
    const struct gang_state *g = &c->gang[site];
    char why[200];
    uint64_t limit_ms = c->config.step_ms, still_ms = quiet_ms;
    if (!limit_ms) {
        /* Perhaps it only waits for something slow, so each further start gets twice the time. */
        limit_ms = MAX(default_ms(c), 10 * c->silence.longest_ms) << MIN(g->relaunches, 4U);
        still_ms = MIN(quiet_ms, c->now_ms - g->active_ms);
    }
    if (still_ms < limit_ms)
        return false;
    snprintf(why, sizeof why,
             "its ranks contributed nothing to a step for too long (%llu s); if a step or an "
             "evaluation needs that time, raise coordinator.step_timeout",
             (unsigned long long)quiet_ms / 1000);
    gang_died(c, out, site, true, why);
    return true;
}
