/* The transport "nccl": gradients and weights stay on the GPUs. Only a rank's own blocks cross to
 * and from the host, through pinned memory. */
#include "collectives/nccl.h"

#include <string.h>

#include "lib/base/base.h"

int nccl_drain(struct stream *s, struct err *err)
{
    struct handle h;
    TRY(stream_mark(s, &h, err));
    return handle_wait(h, COPY_TIMEOUT_MS, err);
}

/* ---- gradients ---- */
/* Locked. The first put or the reduce starts a round. */
static int begin_round(struct nccl *n, struct err *err)
{
    if (n->in_round)
        return 0;
    TRY(nccl_drain(n->gpu->stream[STREAM_TO_HOST], err)); /* it reads the last round's arenas */
    for (struct node_sum *s = n->node; s < n->node + n->c->node_count; s++) {
        s->completed = 0;
        for (unsigned b = 0; b < BUCKETS; b++)
            s->missing[b] = n->moving[b] * (uint32_t)(s->arenas.mine.hi - s->arenas.mine.lo);
    }
    n->added = (struct handle){0};
    n->in_round = true;
    n->summing = n->started;
    pthread_cond_broadcast(&n->wake);
    return 0;
}

static struct node_sum *node_of(struct nccl *n, unsigned lane)
{
    struct node_sum *s = n->node;
    CHECK(lane >= n->c->mine.lo && lane < n->c->mine.hi);
    while (lane >= s->lanes.hi)
        s++;
    return s;
}

/* Locked. */
bool nccl_add_lanes(void *nccl, struct lane_range total, const struct lane_range *nodes,
                    const float *const *parts, unsigned count, float *sum)
{
    struct nccl *n = nccl;
    return stream_lane_sum(n->gpu->stream[STREAM_LANES], n->c->cfg.lanes, total, nodes, parts,
                           count, sum, n->arena_elems, &n->added, &n->failure) == 0;
}

/* Locked. The arena may be written after *vacant. */
static int take_arena(struct nccl *n, unsigned lane, float **arena, struct handle *vacant,
                      struct err *err)
{
    struct arenas *a = &node_of(n, lane)->arenas;
    TRY(begin_round(n, err));
    struct arena_slot *slot = arenas_take(a, lane);
    if (!slot)
        return n->failure.code < 0 ? (*err = n->failure, err->code) : arenas_refused(lane, err);
    *arena = arenas_memory(a, slot);
    *vacant = n->added;
    return 0;
}

/* Locked. */
static int count_put(struct nccl *n, struct node_sum *s, struct coll_run part, struct err *err)
{
    uint64_t buckets = 0;
    struct handle puts;
    for (uint32_t b = part.first_block; b < part.first_block + part.block_count; b++)
        if (!layout_block_frozen(n->c->cfg.layout, b) && --s->missing[n->bucket_of[b]] == 0)
            buckets |= 1ull << n->bucket_of[b];
    if (!buckets)
        return 0;
    if (stream_mark(n->gpu->stream[STREAM_LANES], &puts, err) < 0)
        return n->failure = *err, err->code;
    s->complete[s->completed].buckets = buckets;
    s->complete[s->completed++].puts = puts;
    pthread_cond_broadcast(&n->wake);
    return 0;
}

static int copy_in(struct nccl *n, float *arena, struct handle vacant, struct coll_run part,
                   struct memory from, struct err *err)
{
    bool on_host = from.space == SPACE_HOST;
    struct stream *stream = on_host ? n->gpu->stream[STREAM_FROM_HOST] : from.stream;
    struct handle copied;
    part = coll_in_parts(n->c->cfg.layout, n->c->cfg.parts, part);
    TRY(stream_after(stream, vacant, err));
    TRY(stream_copy(stream, arena + part.first_offset, SPACE_DEVICE, from.pointer, from.space,
                    part.elems * sizeof(float), &copied, err));
    return on_host ? coll_wait_copy(n->control, copied, COPY_TIMEOUT_MS, err)
                   : stream_after(n->gpu->stream[STREAM_LANES], copied, err);
}

/* A bucket may be on its way before its frozen blocks are put, and must not change then. */
static bool is_skipped(const struct nccl *n, uint32_t block)
{
    return !n->c->cfg.parts && layout_block_frozen(n->c->cfg.layout, block);
}

/* Takes the first blocks of *part: those that are all skipped, or all not. Shortens *part to these
 * blocks. */
static int take_alike(struct nccl *n, unsigned lane, struct coll_run *part, struct memory from,
                      struct err *err)
{
    uint32_t first = part->first_block, end = first + 1;
    struct handle vacant = {0};
    float *arena = NULL;
    pthread_mutex_lock(&n->lock);
    int rc = take_arena(n, lane, &arena, &vacant, err);
    pthread_mutex_unlock(&n->lock);
    bool skipped = is_skipped(n, first);
    while (end < first + part->block_count && is_skipped(n, end) == skipped)
        end++;
    *part = coll_blocks(n->c->cfg.layout, first, end);
    if (rc < 0 || skipped)
        return rc;
    TRY(copy_in(n, arena, vacant, *part, from, err));
    pthread_mutex_lock(&n->lock);
    rc = count_put(n, node_of(n, lane), *part, err);
    pthread_mutex_unlock(&n->lock);
    return rc;
}

/* A put succeeds after the end of the gang, as with the other transports. The reduce reports it. */
static int nccl_put(struct coll *c, unsigned lane, struct coll_run part, struct memory from,
                    struct err *err)
{
    float *source = from.pointer;
    for (uint32_t b = part.first_block, end = b + part.block_count; b < end;) {
        struct coll_run piece = coll_blocks(c->cfg.layout, b, end);
        from.pointer = source + (piece.first_offset - part.first_offset);
        TRY(take_alike(c->state, lane, &piece, from, err));
        b += piece.block_count;
    }
    return 0;
}

static void nccl_lane_done(struct coll *c, unsigned lane)
{
    struct nccl *n = c->state;
    pthread_mutex_lock(&n->lock);
    arenas_done(&node_of(n, lane)->arenas, lane);
    pthread_mutex_unlock(&n->lock);
}

static int nccl_wait_lanes(struct coll *c, struct err *err)
{
    struct nccl *n = c->state;
    struct handle puts;
    TRY(stream_mark(n->gpu->stream[STREAM_LANES], &puts, err));
    return nccl_wait_for_trainer(n, puts, err);
}

/* Locked. */
static int finish_round(struct nccl *n, struct err *err)
{
    TRY(begin_round(n, err));
    for (struct node_sum *s = n->node; s < n->node + n->c->node_count; s++)
        for (unsigned b = 0; b < BUCKETS; b++)
            if (s->missing[b])
                return err_set(err, ERR_USAGE, "lanes [%u, %u) must put each block exactly once",
                               s->arenas.mine.lo, s->arenas.mine.hi);
    while (n->summing && n->failure.code == 0)
        pthread_cond_wait(&n->wake, &n->lock);
    if (n->failure.code < 0)
        return *err = n->failure, err->code;
    for (unsigned i = 0; i < n->c->node_count; i++)
        n->node[i].arenas.over = true;
    n->in_round = false;
    return 0;
}

static int nccl_reduce(struct coll *c, const struct lane_totals *totals, struct err *err)
{
    struct nccl *n = c->state;
    struct coll_sums unused;
    pthread_mutex_lock(&n->lock);
    int rc = finish_round(n, err);
    pthread_mutex_unlock(&n->lock);
    TRY(rc);
    if (c->cfg.parts && nccl_sum_split(n, err) < 0)
        return coll_fail(n->control, err);
    TRY(coll_reduce(n->control, totals, &unused, err));
    memcpy(c->totals, n->control->totals, sizeof c->totals);
    return 0;
}

int coll_staged_block(struct coll *c, unsigned node, uint32_t block, const void **out,
                      struct err *err)
{
    struct nccl *n = c->state;
    struct node_sum *s = &n->node[node];
    CHECK(!n->sums_stay);
    TRY(handle_wait(s->copied[n->bucket_of[block]], COPY_TIMEOUT_MS, err));
    *out = s->staged + n->block[block - c->first_block].offset_bytes;
    return 0;
}

struct memory coll_device_sum(struct coll *c, unsigned node)
{
    struct nccl *n = c->state;
    n->sums_stay = true;
    return (struct memory){n->node[node].sum, SPACE_DEVICE, n->gpu->stream[STREAM_WORK]};
}

/* ---- weights ---- */
static int copy_pending(struct nccl *n, struct err *err)
{
    struct coll_run run = coll_blocks(n->c->cfg.layout, n->pending_first, n->pending_end);
    n->pending_first = n->pending_end;
    if (!run.elems)
        return 0;
    uint64_t at = run.first_offset - n->c->first_offset;
    return stream_copy(n->gpu->stream[STREAM_FROM_HOST], n->owned + at, SPACE_DEVICE,
                       n->own_weights + at, SPACE_HOST, run.elems * sizeof(float), NULL, err);
}

static int finish_stores(struct nccl *n, struct err *err)
{
    TRY(copy_pending(n, err));
    TRY(nccl_drain(n->gpu->stream[STREAM_FROM_HOST], err));
    memset(n->in_flight, 0, n->c->block_count * sizeof *n->in_flight);
    return 0;
}

/* Blocks go to the GPU while the next ones arrive. */
static int nccl_store(struct coll *c, uint32_t block, const void *from, struct err *err)
{
    struct nccl *n = c->state;
    const struct block_desc *d = &c->cfg.layout->blocks[block];
    uint64_t bucket = 1ull << n->bucket_of[block];
    if (n->in_flight[block - c->first_block]) /* a newer version, or a repeated answer */
        TRY(finish_stores(n, err));
    if (block != n->pending_end) {
        TRY(copy_pending(n, err));
        n->pending_first = block;
    }
    n->in_flight[block - c->first_block] = true;
    memcpy(n->own_weights + (d->offset - c->first_offset), from, d->elems * sizeof(float));
    n->pending_end = block + 1;
    n->stored_buckets |= bucket;
    n->stored_frozen |= layout_block_frozen(c->cfg.layout, block);
    uint64_t elems = coll_blocks(c->cfg.layout, n->pending_first, n->pending_end).elems;
    return elems * sizeof(float) >= COPY_BYTES ? copy_pending(n, err) : 0;
}

int coll_device_weights(struct coll *c, struct memory *out, struct err *err)
{
    struct nccl *n = c->state;
    for (uint32_t b = c->first_block; b < c->first_block + c->block_count; b++)
        if (!layout_block_frozen(c->cfg.layout, b))
            n->stored_buckets |= 1ull << n->bucket_of[b];
    *out = (struct memory){n->owned, SPACE_DEVICE, n->gpu->stream[STREAM_FROM_HOST]};
    return copy_pending(n, err); /* else an older version could arrive later */
}

static int nccl_exchange(struct coll *c, uint64_t mine, uint64_t *all, struct err *err)
{
    struct nccl *n = c->state;
    if (n->in_round) /* the reduce failed, and the thread may still use `control` */
        return err_set(err, ERR_ABORTED, "the last step's sums were aborted");
    return coll_exchange(n->control, mine, all, err);
}

/* An all-gather of unequal shares. Buckets that did not change, such as frozen ones, stay out. */
static int move_weights(struct coll *c, struct err *err)
{
    struct nccl *n = c->state;
    uint64_t stored[LANES_MAX],
        known = ~0ull >> (63 - n->bucket_of[c->cfg.layout->block_count - 1]);
    if (finish_stores(n, err) < 0)
        return coll_fail(n->control, err);
    if (c->cfg.parts)
        return nccl_gather_split(n, err);
    TRY(nccl_exchange(c, n->stored_buckets, stored, err));
    n->stored_buckets = 0;
    n->moves = 0;
    for (unsigned r = 0; r < c->cfg.ranks; r++)
        for (uint64_t left = stored[r] & known; left;) {
            struct coll_run part = nccl_owned_by(n, nccl_take_run(n, &left), r);
            n->move[n->moves++] =
                (struct comm_move){COMM_BROADCAST, r, n->weights + part.first_offset, part.elems};
        }
    return gpu_transfer(n->gpu, n->control, n->move, n->moves, err);
}

static int nccl_gather(struct coll *c, struct err *err)
{
    struct nccl *n = c->state;
    TRY(move_weights(c, err));
    return gpu_compare_weights(n->gpu, n->control, n->weights, n->arena_elems,
                               coll_model_ranks(&c->cfg), err);
}

static int nccl_get(struct coll *c, struct coll_run part, struct memory to, struct err *err)
{
    struct nccl *n = c->state;
    struct handle copied;
    part = coll_in_parts(c->cfg.layout, c->cfg.parts, part);
    TRY(stream_copy(to.space == SPACE_HOST ? n->gpu->stream[STREAM_TO_HOST] : to.stream, to.pointer,
                    to.space, n->weights + part.first_offset, SPACE_DEVICE,
                    part.elems * sizeof(float), &copied, err));
    return coll_wait_copy(n->control, copied, COPY_TIMEOUT_MS, err);
}

static void nccl_abort(struct coll *c, const char *why)
{
    struct coll *control = ((struct nccl *)c->state)->control;
    control->ops->abort(control, why);
}

static const struct coll_device_ops on_device = {nccl_put, nccl_lane_done, nccl_wait_lanes,
                                                 nccl_store, nccl_get};
const struct coll_ops coll_nccl = {.name = "nccl",
                                   .open = nccl_open,
                                   .close = nccl_close,
                                   .abort = nccl_abort,
                                   .reduce = nccl_reduce,
                                   .gather = nccl_gather,
                                   .exchange = nccl_exchange,
                                   .device = &on_device};
