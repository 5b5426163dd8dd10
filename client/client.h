/* The rank behind viaduct.h: join.c (how it joins and leaves), client.c (the membership's events),
 * shards.c and rounds.c (the shell of core.h), and the state of a step that they share. Membership,
 * group, embedded shard and snapshots have their own, and do not see this.
 *
 * Two threads: the trainer's, which calls viaduct.h; and the loop's, which owns every link. The
 * membership's lock guards what both use. Weights of the own blocks are written by the loop's
 * thread into the gang's shared memory while the trainer waits (RANK_WAITING), never else. */
#ifndef VIADUCT_CLIENT_CLIENT_H
#define VIADUCT_CLIENT_CLIENT_H

#include <stdatomic.h>
#include "client/declare.h"
#include "client/embedded.h"
#include "client/group.h"
#include "client/membership.h"
#include "client/snapshots.h"

struct viaduct {
    struct membership *member;
    const struct standing *is;
    struct group *group;
    struct embedded *embedded;
    struct snapshots *snapshots;

    /* ---- what the trainer declared; constant ---- */
    void (*init)(void *arg, uint64_t seed, float *arena);
    void *init_arg;
    uint64_t samples_per_pass;
    uint32_t every; /* local steps of a round at most; 0: none */
    char kernels[16];
    bool on_gpu;               /* viaduct_config.device names one */
    uint32_t model_ranks;      /* that hold one model together; 0, 1: one */
    struct tensor_part *parts; /* by tensor; NULL: the trainer has not declared any */
    struct declaration declaration;
    struct layout layout; /* the same memory as declaration.layout, which owns it */

    /* ---- the round protocol ---- */
    struct rank_core core;
    struct rank_out out;
    /* by block of the layout, for the core */
    uint64_t *held;
    struct rank_block *block;
    /* of the step before core.target, until that version is here */
    struct coll_sums sums;
    uint8_t *encoded; /* blocks of one message, where the plan has an encoding */
    /* the flat arena at version 0, made when first asked for */
    float *seed;
    struct coll_run own; /* the blocks that this rank seeds; they stay when the lanes change */
    bool seed_wanted;    /* of the trainer, while it waits: that may take long */
    /* what became of the step that made `version`; some ranks own nothing and have to be told */
    struct {
        uint64_t version;
        double norm;
        bool skipped;
    } past;
    bool tells_past;

    /* ---- the step under way ---- */
    struct viaduct_step step;
    uint64_t version;        /* of the weights that it begins with */
    struct lane_range lanes; /* of this rank */
    bool in_step;            /* the trainer's own: from viaduct_next to viaduct_contribute */
    /* With a GPU, by lane and tensor: whether it was put in this step. */
    atomic_bool *put;
    /* of a GPU, that the trainer has named; locked */
    struct {
        void *native;
        struct stream *stream;
    } stream[LANES_MAX];
    unsigned stream_count;
    /* of the trainer's own optimizer; hash 0: not given yet */
    struct {
        struct group_settings *group;
        float clip_norm;
        uint64_t hash;
    } settings;
    _Atomic float local_lr; /* of the newest local step */
    /* the trainer's own */
    struct {
        uint64_t since_ns;
        double seconds[TIME_PARTS];
    } spent;
    /* of finished steps, not yet told; when full the oldest give way */
    struct msg_times times;
    bool works; /* contributed before */
};

/* settings.c */
bool settings_own(const struct viaduct *v); /* the trainer has an optimizer of its own */
/* what rides with a contribution to a shard */
struct totals settings_totals(const struct viaduct *v, const struct lane_totals *of);
unsigned settings_piece(const struct viaduct *v, struct bytes *out); /* 0: none */
/* Before and after the gang's sums: may this step be contributed? */
int settings_check(const struct viaduct *v, const struct viaduct_totals *totals, struct err *err);
int settings_check_gang(const struct viaduct *v, const struct coll_sums *sums, struct err *err);

/* client.c */
extern const struct membership_ops client_membership_ops;
/* Wrong use of viaduct.h, such as a call after viaduct_leave, is told like any other error. v: may
 * be NULL. when: the call's place among the others. */
int client_misused(const struct viaduct *v, struct viaduct_error *out, const char *when);

/* memory.c */
int client_begin_puts(struct viaduct *v, struct err *err);       /* at the start of a step */
int client_check_puts(const struct viaduct *v, struct err *err); /* names a missing gradient */
void client_close_memory(struct viaduct *v); /* after all copies: the group and the streams */

/* times.c: where the step's time goes. The first two in the trainer's thread; the others locked. */
void times_start(struct viaduct *v); /* a step begins now */
/* the time since the last of these calls was spent so */
void times_add(struct viaduct *v, enum time_part part);
void times_keep(struct viaduct *v, uint64_t round); /* that round is whole */
void times_tell(struct viaduct *v);                 /* the loop's thread */

/* values.c; locked. With local steps the weights of the sites differ until they meet: each site's
 * loss is a value "loss/SITE". */
void values_take_loss(struct viaduct *v, const struct coll_sums *sums);
/* Likewise "wait_seconds/SITE": from its contribution to the next weights. */
void values_take_wait(struct viaduct *v, double seconds);

/* shards.c */
/* NULL: no memory. Not locked where the trainer's thread calls it. */
float *client_make_seed(const struct viaduct *v, struct err *err);
void rounds_go_on(void *arg); /* by loop_post: the trainer waits, or has contributed */
/* all locked, in the loop's thread */
void rounds_configure(struct viaduct *v); /* the core, once the plan is known */
void rounds_view(struct viaduct *v);
void rounds_linked(struct viaduct *v, uint8_t slot);
void rounds_tick(struct viaduct *v);
void rounds_reply(struct viaduct *v, const struct msg_pullreply *m, const uint8_t *payload,
                  size_t payload_size);
void rounds_wanted(struct viaduct *v, uint8_t slot, const struct msg_wanted *m);

#endif
