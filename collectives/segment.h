/* One piece of shared memory for the ranks of a gang that are on one host: weights and lanes lie in
 * it, so a gradient is written where its readers find it and a weight where everybody reads it.
 * Barriers are counters that a futex wakes. */
#ifndef VIADUCT_COLLECTIVES_SEGMENT_H
#define VIADUCT_COLLECTIVES_SEGMENT_H

#include <stdatomic.h>

#include "collectives/arenas.h"
#include "collectives/collectives.h"

/* a wait looks at the abort flag and its deadline at least so often: a dead peer never hangs the
 * others */
#define SEGMENT_LOOK_MS 100
#define SEGMENT_WHY_BYTES 400

struct segment_reason {
    char why[SEGMENT_WHY_BYTES];
    bool blames; /* `why` begins with the rank that is the cause */
};

struct segment_head {
    uint64_t magic, elems;
    uint32_t members, lanes, arenas;
    atomic_uint aborted, arrived, phase, users;
    /* A rank writes its own reason and then publishes it. So a rank that stops or dies in between
     * does not hide the reason of another one. */
    atomic_uint told; /* 1 + the first rank that published its reason; 0: none */
    struct segment_reason reason[LANES_MAX]; /* by rank */
    atomic_ullong here;                      /* bit per rank of this host that has come */
    atomic_ullong locking;                   /* bit per rank that holds its lock, unless it died */
    /* by rank: phases it has entered, so that a deadline names who has not */
    atomic_uint at[LANES_MAX];
    /* By arena: what it holds. Told before the barrier of a reduce, as arenas are filled before
     * it. */
    struct lane_range held[LANES_MAX];
    /* By round number, modulo 2: ranks on other hosts may be one round ahead of this host. */
    uint64_t exchange[2][LANES_MAX];         /* by rank */
    struct lane_totals totals[2][LANES_MAX]; /* by lane */
};

struct segment {
    char name[256];
    uint8_t *memory;           /* NULL: not open */
    size_t size_bytes, stride; /* stride: floats from one arena to the next */
    unsigned members, rank;
    /* If watched, each rank locks byte `rank` of this file, and the kernel unlocks it when the rank
     * ends. Unlike a pid, that also works between containers. Otherwise -1. */
    int fd;
    /* for people; NULL: by its number */
    void (*name_rank)(const void *arg, unsigned rank, char out[256]);
    const void *arg;
    struct segment_head *head;
    float *weights, *lane;        /* lane: `arenas` arenas */
    unsigned arenas, first_arena; /* first_arena: of this rank's */
};
/* members: ranks on this host; lanes: of the job; rank: own */
struct segment_shape {
    unsigned members, lanes, arenas, rank;
    uint64_t elems;
    bool watched; /* the same on all ranks */
};

/* Maps the segment, which whoever comes first makes, and waits for all members. segment_close
 * follows in any case. */
int segment_open(struct segment *s, const char *name, const struct segment_shape *shape,
                 uint64_t timeout_ms, struct err *err);
void segment_close(struct segment *s); /* the last one out removes it */
/* this rank's, which follow `before` others */
static inline void segment_give_arenas(struct segment *s, unsigned before, struct arenas *out)
{
    s->first_arena = before;
    out->memory = s->lane + before * s->stride;
    out->stride = s->stride;
}
int segment_barrier(struct segment *s, uint64_t timeout_ms, struct err *err);
/* Any thread. why: the first reason stays, and every member tells it; NULL: none is known.
 * blames: it begins with the rank that is the cause. */
void segment_abort(struct segment *s, const char *why, bool blames);
/* Any thread. ERR_ABORTED if the gang is over, or a rank of a watched segment is gone. */
int segment_watch(struct segment *s, struct err *err);
bool segment_aborted(const struct segment *s);
bool segment_blames(const struct segment *s);                   /* its reason names a rank */
int segment_given_up(const struct segment *s, struct err *err); /* ERR_ABORTED and why */

#endif
