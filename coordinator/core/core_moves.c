/* The states of the run, of copies and of gangs. Each is changed in one function, which asks the
 * table of allowed moves first. Only a view that begins or is replayed sets them anew.
 *
 * A move that the table lacks is a defect of the core, and ends this process, also in a release:
 * nobody knows what it would commit from such a state. The run is not lost by that. `viaduct run`
 * starts another coordinator, which reads its state from the log, and the workers wait for it. */
#include "coordinator/core/core_private.h"

#include "lib/base/base.h"

void core_enter(struct core *c, enum core_phase next)
{
    CHECK(move_allowed(MOVES_OF(CORE_MOVES), c->phase, next));
    c->phase = next;
}

void copy_enter(struct view_shard *shard, unsigned copy, enum copy_role next)
{
    CHECK(move_allowed(MOVES_OF(COPY_MOVES), shard->copy[copy].role, next));
    shard->copy[copy].role = (uint8_t)next;
}

void copy_begin(struct view_shard *shard, unsigned copy, enum copy_role first)
{
    shard->copy[copy].role = (uint8_t)first;
}

/* Agents read in the view whether to launch a gang; that it is parked concerns the core alone. */
enum gang_place gang_place(const struct core *c, unsigned site)
{
    return !c->next.gang[site].wanted ? GANG_AWAY
           : c->gang[site].parked     ? GANG_PARKED
                                      : GANG_PLACED;
}

void gang_enter(struct core *c, unsigned site, enum gang_place next)
{
    CHECK(move_allowed(MOVES_OF(GANG_MOVES), gang_place(c, site), next));
    c->next.gang[site].wanted = next != GANG_AWAY;
    c->gang[site].parked = next == GANG_PARKED;
    c->dirty = true;
}
