/* When a process of a large site sends a heartbeat. It still looks once per second whether one is
 * due. Pure functions.
 *
 * Agents cannot carry the heartbeats of ranks, because ranks outlive their agent. */
#ifndef VIADUCT_BASE_CADENCE_H
#define VIADUCT_BASE_CADENCE_H

#include <stdint.h>

struct cadence { /* zeroed: at each look */
    uint64_t every_ms, next_ms;
};

/* Returns the seconds between a process's heartbeats at a site with that many ranks; at least 1. */
uint16_t cadence_seconds(unsigned ranks, uint64_t deadline_ms);
/* Starts the heartbeats of a process. Its index spreads those of a site over the interval. */
struct cadence cadence_begin(uint16_t seconds, unsigned index, uint64_t now_ms);
bool cadence_due(struct cadence *c, uint64_t now_ms);

#endif
