/* How long each site computes in a step, averaged over BUSY_MS. Of two such times in a row the
 * shorter one counts: a site that stood still for a moment is not a slow one. Pure. */
#include <string.h>

#include "coordinator/shell/shell.h"

void busy_take(struct busy *b, const struct view *v, uint64_t now_ms, struct process_id who,
               uint64_t steps, double seconds)
{
    if (who.site >= SITES_LIMIT || who.index >= LANES_MAX || !(seconds >= 0 && seconds < 1e6))
        return;
    if (b->view != v->number || !b->since_ms)
        *b = (struct busy){.view = v->number, .since_ms = now_ms};
    struct busy_rank *rank = &b->rank[who.site][who.index];
    if (rank->known) {
        rank->steps += steps;
        rank->seconds += seconds;
    }
    /* The first one may be of the lanes before; a script may also compile its model anew in it. */
    rank->known = true;
}

/* The slowest rank's; 0: not measured. */
static uint32_t site_us(const struct busy *b, unsigned site)
{
    double most = 0;
    for (unsigned r = 0; r < LANES_MAX; r++)
        if (b->rank[site][r].steps)
            most = MAX(most, b->rank[site][r].seconds / (double)b->rank[site][r].steps);
    return (uint32_t)MIN(most * 1e6, 4e9);
}

bool busy_whole(struct busy *b, const struct view *v, uint64_t now_ms,
                uint32_t busy_us[SITES_LIMIT])
{
    uint32_t us[SITES_LIMIT] = {0};
    bool again = b->again;
    if (b->view != v->number || !b->since_ms || now_ms - b->since_ms < BUSY_MS)
        return false;
    for (unsigned i = 0; i < v->site_count; i++) {
        us[i] = site_us(b, i);
        if (v->gang[i].lanes.hi > v->gang[i].lanes.lo && !us[i])
            return false; /* long steps */
        busy_us[i] = MIN(us[i], b->before_us[i]);
    }
    for (unsigned i = 0; i < SITES_LIMIT; i++)
        for (unsigned r = 0; r < LANES_MAX; r++)
            b->rank[i][r] = (struct busy_rank){.known = b->rank[i][r].known};
    memcpy(b->before_us, us, sizeof us);
    b->since_ms = now_ms;
    b->again = true;
    return again;
}
