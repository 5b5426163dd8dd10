/* A state machine as a table of the moves that it makes. The table stands beside the states, one
 * line for each move, and no other drawing is needed:
 *
 *   #define DOOR_MOVES(MOVE)  \
 *       MOVE(SHUT, OPEN) ...  \
 *       MOVE(OPEN, SHUT) ...
 *
 * One function sets the state, and asks the table first:
 *
 *   if (!move_allowed(MOVES_OF(DOOR_MOVES), door->state, next)) */
#ifndef VIADUCT_BASE_MOVES_H
#define VIADUCT_BASE_MOVES_H

#include <stdint.h>

/* A bit for each pair of states. A ninth state does not compile. */
#define MOVES_OF(table) (0ull table(MOVE_BIT))
#define MOVE_BIT(from, to) | 1ull << ((to) < 8 ? (from) * 8 + (to) : 64)

/* A machine may always stay in its state. */
static inline bool move_allowed(uint64_t moves, unsigned from, unsigned to)
{
    return from == to || (from < 8 && to < 8 && moves >> (from * 8 + to) & 1);
}

#endif
