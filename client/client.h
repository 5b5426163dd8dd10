/* The inside of client/: join.c (how a rank joins), client.c (messages, views, the end), shards.c
 * and rounds.c (the shell of core.h), and the state they share.
 *
 * Two threads: the trainer's, which calls viaduct.h and waits on `wake`; and the loop's, which owns
 * every link. `lock` guards everything below it. Weights of the own blocks are written by the
 * loop's thread into the gang's shared memory while the trainer waits (RANK_WAITING), never
 * else. */
#ifndef VIADUCT_CLIENT_CLIENT_H
#define VIADUCT_CLIENT_CLIENT_H

#include <pthread.h>
#include <stdatomic.h>
#include "base/base.h"
#include "client/core.h"
#include "client/declare.h"
#include "client/membership.h"
#include "client/snapshot_core.h"
#include "client/version0.h"
#include "client/viaduct.h"
#include "collectives/collectives.h"
#include "net/net.h"
#include "ps/ps.h"

/* Of one lane in the open round; only the thread that computes the lane uses it. */
struct lane_progress {
    uint32_t steps, saved_steps;
    uint64_t saved_ms, due_ms; /* when it was last saved, and last asked whether to be */
    struct snapshot_cost cost; /* 0 before the first local step */
    bool has_files;
};

struct viaduct {
    enum caller caller;
    /* what init() needs; all else that the trainer said is in `declaration` or below */
    void (*init)(void *arg, uint64_t seed, float *arena);
    void *init_arg;
    uint64_t samples_per_pass;
    uint32_t every; /* local steps of a round at most; 0: none */
    char kernels[16];
    char transport[16];        /* "": as the ranks' hosts ask for */
    char device[24];           /* viaduct_config.device; "": the host */
    uint32_t model_ranks;      /* that hold one model together; 0, 1: one */
    struct tensor_part *parts; /* by tensor; NULL: the trainer has not declared any */
    uint32_t lanes_at_once;
    bool drafts;
    uint64_t device_reserve_bytes;
    /* calls of the trainer in its steps: one that computes for hours gets on */
    atomic_ullong progress;
    struct rundir run;
    struct shm_hold shm;
    char site[64];
    struct log log;
    struct identity *identity;
    struct msg_hello hello;
    struct layout layout; /* the same memory as declaration.layout, which owns it */
    void *declaration_bytes;
    size_t declaration_size;
    struct loop *loop;
    pthread_t thread;
    bool running;

    /* not recursive: an embedded shard's answers are posted */
    pthread_mutex_t lock;
    pthread_cond_t wake;
    struct ps_member *member;
    struct ps_peers *peers;
    bool have_plan, have_view, have_gang, stopping;
    struct msg_plan plan;
    struct declaration declaration;
    struct msg_view view;
    /* where the ranks of this launch are: does not change once it is known */
    struct msg_gang gang;
    /* for ranks on other hosts; NULL: this site has one host */
    struct coll_port *port;
    uint16_t host_index; /* of this site's hosts */
    struct err end;      /* code < 0: this rank is over */
    /* code < 0: told again over each new link to the coordinator */
    struct msg_failed failed;
    struct msg_failed given_up; /* by the trainer: on its way to the loop's thread */

    struct rank_core core;
    struct rank_out out;
    struct coll_gpu *gpu; /* of `device` */
    bool nccl_off;        /* by the user */
    bool over_nccl;       /* as the gang has agreed */
    unsigned openings;
    struct coll *coll;
    bool touched;                     /* its memory */
    char segment[COLL_SEGMENT_BYTES]; /* of coll; set while it is being opened too */
    struct lane_range lanes;          /* of this rank */
    /* With `device`, by lane and tensor: whether it was put in this step. */
    atomic_bool *put;
    /* of a GPU, that the trainer has named; locked */
    struct {
        void *native;
        struct stream *stream;
    } stream[LANES_MAX];
    unsigned stream_count;
    /* by block of the layout, for the core */
    uint64_t *held;
    struct rank_block *block;
    /* of the step before core.target, until that version is here */
    struct coll_sums sums;
    uint8_t *encoded; /* blocks of one message, where the plan has an encoding */
    /* of the trainer's own optimizer, for the step under way; hash 0: not given yet */
    struct {
        struct group_settings *group;
        float clip_norm;
        uint64_t hash;
    } settings;
    _Atomic float local_lr;    /* of the newest local step */
    struct rank_origin origin; /* of the step under way */
    uint64_t start_id;         /* hash of rundir_start_token */
    struct lane_progress lane[LANES_MAX];
    atomic_uint steps_done, steps_saved; /* sums over `lane` */
    struct msg_progress told;
    uint64_t told_ms;
    atomic_bool snapshots_fit, snapshots_off;
    /* what became of the step that made `version`; some ranks own nothing and have to be told */
    struct {
        uint64_t version;
        double norm;
        bool skipped;
    } past;
    bool tells_past;
    struct viaduct_step step;
    uint64_t version; /* of the weights that it begins with */
    bool in_step;     /* the trainer's own: from viaduct_next to viaduct_contribute */
    bool works;       /* contributed before */
    /* of the step under way; the trainer's own */
    struct {
        uint64_t since_ns;
        double seconds[TIME_PARTS];
    } spent;
    /* of finished steps, not yet told; when full the oldest give way */
    struct msg_times times;
    /* the trainer's own values, not yet told; and the names that it has used */
    struct given_value *given;
    unsigned given_count, given_room, value_names;
    char value_name[VALUE_NAMES_LIMIT][VALUE_NAME_BYTES];
    /* the flat arena at version 0, made when first asked for */
    float *seed;
    struct coll_run own; /* the blocks that this rank seeds; they stay when the lanes change */
    /* of the trainer, while it waits: the loop's thread would be silent for as long as that
     * takes */
    bool seed_wanted;

    struct work_thread *disk; /* embedded shards only */
    struct ps_host *host;
    struct ps_ram *ram;
    unsigned answers_posted; /* answers to pulls that are not yet delivered; loop thread only */
    enum { OPTIMIZER_AUTO, OPTIMIZER_ON, OPTIMIZER_OFF } gpu_optimizer; /* the user's wish */
    bool shard_placed, shard_on_gpu;
    uint64_t ram_saved_ms; /* of the last RAM copy that the gang chose */
    struct snapshot_cost ram_cost;
    uint8_t *scratch;
    size_t scratch_size;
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
int client_start(struct viaduct *v, struct err *err); /* the loop, in a thread of its own */
/* to the coordinator: the job cannot go on; in the loop's thread */
void client_tell_failure(struct viaduct *v, int code, uint64_t step, const char *text);
/* locked; the first reason stays */
void client_end(struct viaduct *v, const struct err *why);
bool client_send(struct viaduct *v, uint8_t slot, enum msg_type type, const void *m,
                 const struct bytes *payload, unsigned pieces);
bool client_is_member(const struct viaduct *v);
/* Wrong use of viaduct.h, such as a call after viaduct_leave, is told like any other error. v: may
 * be NULL. when: the call's place among the others. */
int client_misused(const struct viaduct *v, struct viaduct_error *out, const char *when);

/* memory.c */
int client_open_gpu(struct viaduct *v, struct err *err);
int client_begin_puts(struct viaduct *v, struct err *err);       /* at the start of a step */
int client_check_puts(const struct viaduct *v, struct err *err); /* names a missing gradient */
/* coll_reduce, with a log line about wrong drafts. */
int client_reduce(struct viaduct *v, const struct lane_totals *totals, struct coll_sums *sums,
                  struct err *err);
void client_close_memory(struct viaduct *v); /* after all copies: the gang and the streams */

/* times.c: where the step's time goes. The first two in the trainer's thread; the others locked. */
void times_start(struct viaduct *v); /* a step begins now */
/* the time since the last of these calls was spent so */
void times_add(struct viaduct *v, enum time_part part);
void times_keep(struct viaduct *v, uint64_t round); /* that round is whole */
void times_tell(struct viaduct *v);                 /* the loop's thread */
/* values.c: what the trainer measures itself; locked, values_tell in the loop's thread */
void values_tell(struct viaduct *v);
/* With local steps the weights of the sites differ until they meet: each site's loss is a value
 * "loss/SITE". */
void values_take_loss(struct viaduct *v, const struct coll_sums *sums);
/* Likewise "wait_seconds/SITE": from its contribution to the next weights. */
void values_take_wait(struct viaduct *v, double seconds);

/* snapshots.c; locked, in the trainer's thread */
void snapshots_begin_round(struct viaduct *v);
/* The loop's thread. Tells the coordinator how far the round is; again: also without news. */
void snapshots_tell(struct viaduct *v, bool again);

/* embedded.c */
int embedded_open(struct viaduct *v, struct err *err);
/* Locked. The gang has its shared memory now, so the optional RAM copy may take the rest. */
int embedded_gang_opened(struct viaduct *v, struct err *err);
/* As client_send, to that shard. False: no memory; the round protocol sends it again. */
bool embedded_send(struct viaduct *v, enum msg_type type, const void *m,
                   const struct bytes *payload, unsigned pieces);
void embedded_ram_name(const struct viaduct *v, char out[160]);

/* embedded_gpu.c; all but the first are locked */
int embedded_read_wish(struct viaduct *v, struct err *err);
/* The loop's thread. False: the shard is not on the GPU and needs messages. */
bool embedded_give_sum(struct viaduct *v, const struct rank_action *a);
/* The loop's thread, for a reply without payload. False: the weights were not stored. */
bool embedded_take_weights(struct viaduct *v, uint64_t version);
void embedded_watch_gpu(struct viaduct *v); /* the loop's thread: a fault ends this rank */
/* The trainer's thread, on all ranks at the start of a step. It releases the lock meanwhile. */
int embedded_vote_on_ram(struct viaduct *v, struct err *err);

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
