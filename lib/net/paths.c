#include "lib/net/paths.h"

#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"

/* 1280 is the smallest MTU of IPv6, 576 what every IPv4 host must take; less the longest headers
 * without options of IP and TCP. */
static const unsigned segments[] = {0, 1280 - 60, 576 - 60};

static int find(const struct paths *p, const char *host)
{
    for (int i = 0; i < PATHS_MAX; i++)
        if (p->at[i].host[0] && strcmp(p->at[i].host, host) == 0)
            return i;
    return -1;
}

unsigned paths_segment(const struct paths *p, const char *host)
{
    int i = find(p, host);
    return i < 0 ? 0 : segments[p->at[i].step];
}

unsigned paths_narrow(struct paths *p, const char *host, unsigned segment)
{
    int i = find(p, host);
    uint8_t step = 0;
    while (step + 1u < ARRAY_LEN(segments) && segments[step] != segment)
        step++;
    step += step + 1u < ARRAY_LEN(segments);
    if (i < 0) {
        i = (int)(p->next++ % PATHS_MAX);
        snprintf(p->at[i].host, sizeof p->at[i].host, "%s", host);
        p->at[i].step = 0;
    }
    /* Several connections fail at once, and say the same once. */
    p->at[i].step = MAX(p->at[i].step, step);
    return segments[p->at[i].step];
}
