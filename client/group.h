/* Group: the ranks of one site as they sum together. It opens collectives/ over the transport that
 * fits, and anew when the site's lanes change.
 *
 * Calls need the membership's lock unless stated. Those that wait for other ranks release it
 * meanwhile, and belong to the trainer's thread. */
#ifndef VIADUCT_CLIENT_GROUP_H
#define VIADUCT_CLIENT_GROUP_H

#include "client/membership.h"
#include "collectives/collectives.h"

struct group;

/* As viaduct_config has them. Layout and parts live as long as the group. */
struct group_config {
    struct membership *member;
    const struct layout *layout;
    const struct tensor_part *parts;
    const char *transport; /* NULL: as the ranks' hosts ask for */
    const char *device;    /* NULL: the host */
    uint32_t model_ranks, lanes_at_once;
    uint64_t device_reserve_bytes;
};

/* ---- before the rank joins, and after it has left; not locked ---- */
/* *out is for group_free, also after an error. */
int group_new(const struct group_config *config, struct group **out, struct err *err);
int group_listen(struct group *g, struct err *err); /* for ranks on other hosts, if there are any */
void group_free(struct group *g);                   /* waits for copies that are under way */

/* ---- the loop's thread ---- */
void group_fill_join(const struct group *g, struct msg_join *join); /* not locked */
void group_take_places(struct group *g, const struct msg_gang *m);
void group_abort(struct group *g);         /* ends all waits for other ranks */
void group_abort_opening(struct group *g); /* only that in group_open */

/* ---- the trainer's thread ---- */
struct group_opening {
    struct lane_range lanes;
    bool has_worked; /* the trainer has its GPU memory already */
    bool needs_nccl; /* the shard is on the GPU: sums cannot go back to host memory */
};
int group_open(struct group *g, struct group_opening how, struct err *err);
void group_close(struct group *g);
void group_touch(struct group *g); /* its memory, once for each opening */
/* Each rank gives 8 bytes and gets everyone's. */
int group_exchange(struct group *g, uint64_t mine, uint64_t *all, struct err *err);
/* Not locked. Call it in each step; it repeats the GPU's proofs when due. See proof_repeated. */
int group_prove_gpu(struct group *g, uint64_t step, bool is_last, struct err *err);

/* ---- reading; the trainer's thread needs no lock for the first three ---- */
struct coll *group_coll(const struct group *g);    /* NULL: not open */
struct coll_gpu *group_gpu(const struct group *g); /* NULL: the rank sums on the host */
bool group_over_nccl(const struct group *g);       /* as the ranks have agreed */
unsigned group_ranks(const struct group *g);
unsigned group_ranks_on_host(const struct group *g); /* at least 1 */

#endif
