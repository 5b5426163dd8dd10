/* Snapshots: what a rank keeps of its lanes between local steps, and what it tells the coordinator
 * of their progress. */
#ifndef VIADUCT_CLIENT_SNAPSHOTS_H
#define VIADUCT_CLIENT_SNAPSHOTS_H

#include "client/membership.h"

struct snapshots;

/* model_ranks: as viaduct_config has it. elems: of the flat arena. */
int snapshots_new(struct membership *member, uint32_t model_ranks, uint64_t elems,
                  struct snapshots **out, struct err *err);
void snapshots_free(struct snapshots *s); /* the files stay */

struct snapshot_round {
    struct rank_origin origin;
    struct lane_range gang_lanes, lanes; /* lanes: of this rank */
    uint64_t first_step, local_steps;
    unsigned ranks_on_host;
    bool finished; /* there is no round any more */
};
/* Locked, in the trainer's thread. */
void snapshots_begin_round(struct snapshots *s, const struct snapshot_round *round);
/* Locked, in the loop's thread. Tells how far the round is; again: also without news. */
void snapshots_tell(struct snapshots *s, bool contributed, bool again);

/* As viaduct.h describes them; not locked, during a round, in the thread that computes the lane. */
bool snapshots_due(struct snapshots *s, uint32_t lane, uint32_t steps);
void snapshots_save(struct snapshots *s, uint32_t lane, uint32_t steps,
                    const struct viaduct_buffer *part, uint32_t count);
uint32_t snapshots_find(struct snapshots *s, uint32_t lane, uint32_t max_steps,
                        uint64_t *size_bytes);
bool snapshots_load(struct snapshots *s, uint32_t lane, uint32_t steps,
                    const struct viaduct_buffer *part, uint32_t count);

#endif
