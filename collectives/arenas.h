/* The gradients of one rank's lanes in memory. Lanes that are computed one after the other do not
 * each need an arena of the whole model: when none is free, sums of lane-tree nodes are made out of
 * those that are whole. That only makes early what the round's reduce would do, in the same order,
 * so the bits are the same. */
#ifndef VIADUCT_COLLECTIVES_ARENAS_H
#define VIADUCT_COLLECTIVES_ARENAS_H

#include <pthread.h>

#include "lib/base/training/lanes.h"
#include "lib/device/device.h"

#define COPY_TIMEOUT_MS device_patience_ms(60000) /* of one copy into or out of a device */

#define WATCH_MS 50 /* between checks for an abort, during a wait for the trainer's GPU work */

struct coll;
/* Waits for a copy that follows the trainer's own work, which may wait long for other ranks. So the
 * deadline begins only when `gang`, on a host transport, is over. With NULL it begins now. */
int coll_wait_copy(struct coll *gang, struct handle copy, uint64_t timeout_ms, struct err *err);

enum arena_state { ARENA_FREE, ARENA_OPEN, ARENA_WHOLE };
struct arena_slot {
    enum arena_state state;
    struct lane_range node;
    struct handle copy; /* into it, out of a device */
};
/* Adds arenas that lie on a device, as coll_sum does. False: it failed. */
typedef bool arenas_add_fn(void *arg, struct lane_range total, const struct lane_range *nodes,
                           const float *const *parts, unsigned count, float *sum);
struct arenas {
    unsigned lanes, count; /* lanes: of the job */
    bool fixed;            /* one for each lane, always the same */
    bool over;             /* the round was reduced: what lies here is of no use any more */
    struct lane_range mine;
    uint64_t elems, stride;
    float *memory;
    arenas_add_fn *add; /* NULL: host memory */
    void *add_arg;
    struct coll *gang;    /* for coll_wait_copy; NULL unless the rank has a GPU */
    pthread_mutex_t lock; /* threads may fill different lanes at the same time */
    struct arena_slot slot[LANES_MAX];
};

/* at_once: see lane_buffers */
void arenas_open(struct arenas *a, unsigned lanes, struct lane_range mine, unsigned at_once);
void arenas_close(struct arenas *a);
/* The memory of an own lane. NULL: more lanes are open than was said, or it is done already. */
struct arena_slot *arenas_take(struct arenas *a, unsigned lane);
float *arenas_memory(const struct arenas *a, const struct arena_slot *slot);
int arenas_refused(unsigned lane, struct err *err); /* the error for a NULL of arenas_take */
/* Notes a copy into the slot. Waits for an earlier one that runs on another stream. */
int arenas_copying(struct arenas *a, struct arena_slot *slot, struct handle copy, struct err *err);
int arenas_wait(struct arenas *a, struct err *err); /* for all noted copies */
void arenas_done(struct arenas *a, unsigned lane);
/* The round's reduce begins: every lane is whole. ERR_USAGE names one that was never filled. */
int arenas_finish(struct arenas *a, struct err *err);

/* what each arena holds; an empty range: nothing */
static inline void arenas_tell(const struct arenas *a, struct lane_range *out)
{
    for (unsigned i = 0; i < a->count; i++)
        out[i] = a->slot[i].state == ARENA_FREE ? (struct lane_range){0, 0} : a->slot[i].node;
}

#endif
