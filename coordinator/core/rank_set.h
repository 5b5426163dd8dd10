/* A set of the ranks, or of the nodes, of one site. Zeroed: empty. */
#ifndef VIADUCT_COORDINATOR_RANK_SET_H
#define VIADUCT_COORDINATOR_RANK_SET_H

#include "lib/net/msg.h"

struct rank_set {
    unsigned count;
    uint64_t bits[RANKS_LIMIT / 64];
};

static inline bool rank_set_has(const struct rank_set *set, unsigned rank)
{
    return rank < RANKS_LIMIT && set->bits[rank / 64] >> (rank % 64) & 1;
}

static inline void rank_set_add(struct rank_set *set, unsigned rank)
{
    if (rank >= RANKS_LIMIT || rank_set_has(set, rank))
        return;
    set->bits[rank / 64] |= 1ULL << (rank % 64);
    set->count++;
}

static inline void rank_set_remove(struct rank_set *set, unsigned rank)
{
    if (!rank_set_has(set, rank))
        return;
    set->bits[rank / 64] &= ~(1ULL << (rank % 64));
    set->count--;
}

static inline bool rank_set_within(const struct rank_set *set, const struct rank_set *other)
{
    for (unsigned i = 0; i < RANKS_LIMIT / 64; i++)
        if (set->bits[i] & ~other->bits[i])
            return false;
    return true;
}

#endif
