/* Decisions about snapshots of a lane: when to take one, where to write it, and which one a
 * restarted rank may load. A snapshot is the state of a lane after some local steps of a round. It
 * only saves time: without it, the lane computes the same result from the start of the round.
 *
 * Pure. client/snapshots.c and the simulator keep the data. */
#ifndef VIADUCT_CLIENT_SNAPSHOT_CORE_H
#define VIADUCT_CLIENT_SNAPSHOT_CORE_H

#include "client/core.h"

/* A lane has two slots, so one stays complete while the rank writes the other. */
#define SNAPSHOT_SLOTS 2

/* What a slot holds. steps 0: nothing. */
struct snapshot_label {
    uint64_t version; /* of the weights that the round began with */
    uint32_t generation;
    uint32_t steps; /* local steps that the lane had made */
};

/* The label for a snapshot of the round that begins with these weights. */
struct snapshot_label snapshot_label(const struct rank_origin *origin, uint32_t steps);
/* Local steps of this round that a slot holds; 0: it is empty or belongs to another round. */
uint32_t snapshot_steps(const struct rank_origin *origin, struct snapshot_label label);
/* The slot with the most steps up to `max_steps`; -1: none. */
int snapshot_newest(const struct rank_origin *origin,
                    const struct snapshot_label slot[SNAPSHOT_SLOTS], uint32_t max_steps);
/* The slot that the next snapshot overwrites. */
unsigned snapshot_target(const struct rank_origin *origin,
                         const struct snapshot_label slot[SNAPSHOT_SLOTS]);

/* The time of one snapshot. A single slow one must not delay the next, because the process may have
 * stood still. So the quicker of the last two counts, and a guess precedes the first. */
struct snapshot_cost {
    uint64_t ms, last_ms;
};
struct snapshot_cost snapshot_cost_guess(uint64_t size_bytes);
void snapshot_cost_add(struct snapshot_cost *cost, uint64_t took_ms);

struct snapshot_moment {
    uint32_t every;              /* checkpoint.ram_every; 0: decide by time */
    uint32_t steps, round_steps; /* that the lane has made, and has to make */
    uint32_t saved_steps;        /* of its newest snapshot */
    uint64_t unsaved_ms;         /* that it has computed since then */
    uint64_t cost_ms;            /* of one snapshot */
};
bool snapshot_due(const struct snapshot_moment *m);

#endif
