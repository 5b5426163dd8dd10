/* `parallel: torchrun`: a site of which nothing is heard has paused, and is not dead. To start all
 * ranks again would cost the steps since the last save, and the new ranks would wait for the same
 * site. So no deadline runs for its processes. A pause ends in a restart only through a fact: an
 * agent reports a death, another machine takes the site, or the others stop waiting (own_wait).
 * None of this is logged: a new coordinator has heard nobody yet.
 *
 * A NAT keeps the port of a closed connection for two minutes, and a node may have few ports to
 * spare. So after a pause, all ends allow 3 min for a connection. The rule about silence is
 * suspended during a drain, and at a stop for a site that was already silent. Otherwise a machine
 * that is gone would hold up the end. Viaduct does not extend the program's own timeouts during a
 * pause, because they are the user's limit for a wait. */
#include "lib/base/base.h"
#include "lib/base/patience.h"
#include "coordinator/core/core_private.h"

/* After a silence that was too short to end a connection, TCP still has to repeat its packets. */
enum { REPEAT_LEASES = 3 };

static uint64_t heard_ms(const struct core *c, unsigned site)
{
    uint64_t newest_ms = c->agent[site].heard_ms;
    for (unsigned r = 0; r < c->next.gang[site].ranks; r++)
        newest_ms = MAX(newest_ms, c->gang[site].rank[r].heard_ms);
    for (unsigned s = 0; s < c->next.slot_count; s++)
        if (c->next.slot[s].site == site)
            newest_ms = MAX(newest_ms, c->slot[s].heard_ms);
    return newest_ms;
}

/* Whether the run waits through a site's silence. coordinator.silence_seconds asks for a deadline.
 * A site that drains is about to lose its machine. A stop waits for a save, up to worker.grace, but
 * not for a site that was silent before. */
static bool may_pause(const struct core *c, unsigned site)
{
    const struct program_end *e = &c->own.ending;
    return c->config.mode == MODE_TORCHRUN && !c->config.silence_ms && own_has_lane(c, site) &&
           !own_closed(c) && !e->leaving && (!c->stopping || heard_ms(c, site) > e->asked_ms);
}

/* Excuses the sites that are quiet. It begins well before the lease of any process ends. */
void pauses_tick(struct core *c)
{
    struct pauses *p = &c->own.pauses;
    p->silent = 0;
    for (unsigned i = 0; i < c->next.site_count; i++) {
        const uint64_t quiet_ms = may_pause(c, i) ? c->now_ms - heard_ms(c, i) : 0;
        const bool is_silent = quiet_ms > silence_ms(c);
        const uint64_t excuse_ms =
            is_silent ? PATIENCE_RETURN_MS : REPEAT_LEASES * c->config.lease_ms;
        if (quiet_ms > c->config.lease_ms / 3)
            p->until_ms[i] = MAX(p->until_ms[i], c->now_ms + excuse_ms);
        p->silent |= (uint8_t)(is_silent << i);
    }
}

bool pauses_excuse(const struct core *c, unsigned site)
{
    return c->now_ms < c->own.pauses.until_ms[site] && may_pause(c, site);
}

bool pauses_excuse_any(const struct core *c)
{
    for (unsigned i = 0; i < c->next.site_count; i++)
        if (pauses_excuse(c, i))
            return true;
    return false;
}
