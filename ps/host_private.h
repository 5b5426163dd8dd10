/* The inside of a host, and the state that its files share. */
#ifndef VIADUCT_PS_HOST_PRIVATE_H
#define VIADUCT_PS_HOST_PRIVATE_H

#include <pthread.h>
#include <stdatomic.h>

#include "lib/base/base.h"
#include "lib/base/training/magnitude.h"
#include "lib/optim/optim.h"
#include "ps/ps.h"

#define PARTS_KEPT 32
#define HOST_SUM_FLOATS ((uint64_t)2048) /* added up at once: all levels fit the nearest cache */

/* the newest of a peer for these blocks */
struct pull {
    struct pull *next;
    void *peer;
    struct msg_pull m;
};
/* A rank asks for a large shard in many pieces, and waits for a few of them at a time. The others
 * are found by their hash. */
#define PULLS_ANSWERED 4096

/* of the sum of one cover, kept for PREPARED's repeats; its norms stand beside it */
struct measure {
    bool have;
    uint64_t version;
    uint16_t count;
    struct name cover[COVER_LIMIT];
    uint64_t nonfinite;
    uint32_t nonfinite_block;
};

/* The arithmetic of a shard: one row for each place where its numbers can lie. A row that
 * fails sets h->fault. */
struct numbers_ops {
    /* Calls host_measured for each block that is not frozen, in ascending order. */
    void (*measure)(struct ps_host *h, const struct name *cover, uint16_t count,
                    const uint16_t *index);
    void (*count_magnitudes)(struct ps_host *h); /* of prunable weights, into h->bins */
    void (*apply)(struct ps_host *h, const struct shard_action *a);
};
extern const struct numbers_ops numbers_on_host;

struct ps_host {
    struct ps_host_config config;
    const struct numbers_ops *numbers;
    struct own_host *own;      /* of an own-loop run, which has no weights; else NULL */
    struct resident *resident; /* of the device row; one allocation */
    /* Where the present version is. Call host_fetch before reading `weights` or `slots`. */
    enum { ON_HOST, ON_DEVICE, ON_BOTH } present;
    struct err fault;
    bool ram_on_request;
    struct shard *core;
    struct shard_out *out;
    const struct layout *layout;
    struct optim_config optim;
    uint32_t block_first, block_count; /* in the layout */
    uint64_t *start;                   /* [block_count + 1] first float of a block */
    uint64_t floats;
    /* [block_count + 1] first byte of a block in a contribution; frozen ones have none there */
    size_t *given;
    struct bytes *pieces; /* [block_count + 1] of an answer */
    unsigned slot_count;
    float *weights, *slots;  /* slots: slot-major */
    float *summed, *scratch; /* of the block that is being added up */
    float *decoded;          /* COVER_LIMIT pieces of it */
    /* as they came; allocated when used, freed when a round does not use it */
    uint8_t *contribution[NAMES_LIMIT];
    bool stored[NAMES_LIMIT]; /* since contributions were last forgotten */
    struct measure measure;
    double *norms;
    uint32_t bins[MAGNITUDE_BINS];
    /* of a trainer's own optimizer, by name as the contributions, then by group; else NULL */
    struct group_settings *settings;
    struct ckpt_past past; /* of the version that this copy began with */
    struct view view;
    bool base_loaded;         /* by an action that is being executed */
    struct load *paused_load; /* waits for the manifest of its checkpoint */
    struct pull *pulls;       /* that wait */
    struct pull *answered[PULLS_ANSWERED];
    /* oldest first; one more is with the disk when `writing` */
    struct snapshot *waiting;
    bool writing;
    struct msg_part cut; /* the newest snapshot, written or not */
    struct msg_part part[PARTS_KEPT];
    unsigned part_count;
    uint64_t part_seen;
    /* The snapshot that still shares blocks with the memory above; keep: its columns' states. */
    struct snapshot *live;
    pthread_mutex_t keep;
    uint64_t kept_ns; /* by copies for it since the last step */
    atomic_ullong disk_bytes;
    struct step_times held[4]; /* not told yet */
    unsigned held_count;
};

static inline uint64_t now(const struct ps_host *h)
{
    return loop_now_ms(h->config.loop);
}
static inline size_t bytes_of(uint64_t floats)
{
    return (size_t)floats * sizeof(float);
}
static inline const struct block_desc *block_at(const struct ps_host *h, uint32_t i)
{
    return &h->layout->blocks[h->block_first + i];
}

/* Column 0 has the weights, and the others have the optimizer's slots. */
static inline float *column_of(const struct ps_host *h, uint32_t column, uint32_t b)
{
    return (column ? h->slots + (column - 1) * h->floats : h->weights) + h->start[b];
}
static inline size_t column_bytes(const struct ps_host *h, uint32_t b)
{
    return bytes_of(h->start[b + 1] - h->start[b]);
}

static inline enum encoding encoding_at(const struct ps_host *h, uint32_t i)
{
    return layout_block_encoding(h->layout, h->block_first + i, h->config.plan->encoding);
}

static inline const struct tensor_desc *host_tensor(const struct ps_host *h, uint32_t i)
{
    return &h->layout->tensors[block_at(h, i)->tensor];
}
static inline bool host_is_frozen(const struct ps_host *h, uint32_t i)
{
    return layout_block_frozen(h->layout, h->block_first + i);
}
static inline bool host_is_state(const struct ps_host *h, uint32_t i)
{
    return host_tensor(h, i)->kind == TENSOR_STATE;
}

void host_fail(struct ps_host *h, int code, const char *text);
/* for each block of work that goes through them all */
static inline void host_works(const struct ps_host *h)
{
    if (h->config.works)
        h->config.works(h->config.arg);
}
/* the core's actions, to the last */
void host_run(struct ps_host *h);

/* host_step.c */
/* Norms and non-finite values of that cover's sum; index: where its contributions are stored. */
void host_measure(struct ps_host *h, uint64_t version, const struct name *cover, uint16_t count,
                  const uint16_t *index);
/* After host_measure found such values: the first name of the cover whose gradient has one; all
 * lanes when only their sum has. */
struct lane_range host_lanes_not_finite(struct ps_host *h, const struct shard_action *a);
void host_measured(struct ps_host *h, uint32_t block, double square_sum, uint32_t nonfinite);
/* What a record does to a block of t. finite: the block's sum; it matters in skipped rounds. */
enum block_update host_update(const struct tensor_desc *t, const struct record *r, bool finite);
/* Of t, only the kind and the group matter. */
struct kernel_step host_step(const struct ps_host *h, const struct tensor_desc *t,
                             const struct shard_action *a);
void host_apply(struct ps_host *h, const struct shard_action *a);

/* host_device.c; false: h->fault is set */
bool host_fetch(struct ps_host *h); /* brings h->weights and h->slots to the present version */
bool host_store_sum(struct ps_host *h, uint16_t index, const struct msg_contribute *m,
                    struct memory sum);

/* host_pulls.c */
/* status: enum pull_status; with PULL_OK the weights that m asks for */
void host_send_reply(struct ps_host *h, void *peer, const struct msg_pull *m, uint8_t status,
                     uint64_t version);
void host_on_pull(struct ps_host *h, void *peer, const struct msg_pull *m);
void host_answer_pulls(struct ps_host *h); /* whatever can be answered now */

/* host_own.c. own_act and own_message: false where an own-loop run is like any other */
int own_open(struct ps_host *h, struct err *err);
void own_close(struct own_host *own);
bool own_act(struct ps_host *h, const struct shard_action *a);
bool own_message(struct ps_host *h, uint8_t from_slot, uint32_t from_instance, enum msg_type type,
                 const void *m, struct bytes payload);
/* Adds the payload, and lowers block_count where one message cannot take all. */
void own_send_reply(struct ps_host *h, void *peer, struct msg_pullreply *m);
/* Sends the leading blocks of m that all sites have given, and takes them out of m. */
void own_send_early(struct ps_host *h, void *peer, struct msg_pull *m);
void own_linked(struct ps_host *h, uint8_t slot);
void own_tick(struct ps_host *h);

/* host_settings.c */
int host_settings_open(struct ps_host *h, struct err *err);
size_t host_settings_bytes(const struct ps_host *h); /* of one contribution; 0: of the spec */
const struct group_settings *host_settings(const struct ps_host *h, uint16_t index);
/* Keeps those of a piece of a contribution. All pieces of a name have the same: if not, the job
 * ends and this is false. */
bool host_settings_take(struct ps_host *h, uint16_t index, struct lane_range lanes,
                        const struct totals *totals, const uint8_t *from);
/* likewise for the names of a cover */
bool host_settings_agree(struct ps_host *h, const struct name *cover, uint16_t count,
                         const uint16_t *index);
struct ckpt_past host_past(const struct ps_host *h); /* of the present version */

/* host_disk.c */
/* at once, or the core hears of it when the disk's thread has read it */
void host_load_base(struct ps_host *h, uint64_t version);
void host_retry_load(struct ps_host *h); /* every tick: looks for a missing manifest again */
void host_drop_load(struct ps_host *h);
/* Before the floats of a block are changed: a snapshot may still need them. */
void host_keep(struct ps_host *h, uint32_t block);

/* ---- host_prune.c ---- */
void host_count_within_limits(struct ps_host *h); /* into h->bins */
void host_cut_within_limits(struct ps_host *h, float threshold);
void host_applied(struct ps_host *h, uint64_t round);
/* of the version just made, when its record says so */
void host_snapshot(struct ps_host *h);
/* of the present version, if there is none yet */
void host_save(struct ps_host *h);
void host_drop_snapshots(struct ps_host *h); /* those that wait */

#endif
