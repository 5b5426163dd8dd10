#include "lib/base/cadence.h"

#include "lib/base/base.h"

enum { SMALL_SITE_RANKS = 64, SITE_BEATS_PER_S = 32, BEATS_PER_DEADLINE = 3 };

uint16_t cadence_seconds(unsigned ranks, uint64_t deadline_ms)
{
    uint64_t wanted = ranks > SMALL_SITE_RANKS ? ranks / SITE_BEATS_PER_S : 1;
    uint64_t seconds = MIN(wanted, deadline_ms / BEATS_PER_DEADLINE / 1000);
    return seconds ? (uint16_t)seconds : 1;
}

struct cadence cadence_begin(uint16_t seconds, unsigned index, uint64_t now_ms)
{
    if (seconds <= 1)
        return (struct cadence){0};
    return (struct cadence){1000ULL * seconds, now_ms + 1000ULL * (index % seconds)};
}

bool cadence_due(struct cadence *c, uint64_t now_ms)
{
    if (!c->every_ms)
        return true;
    if (now_ms < c->next_ms)
        return false;
    /* Whole intervals, so that the processes stay spread after a pause of them all. */
    c->next_ms += ((now_ms - c->next_ms) / c->every_ms + 1) * c->every_ms;
    return true;
}
