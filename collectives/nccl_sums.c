/* The thread that reduces buckets while the trainer computes. For each node of the gang it repeats:
 *
 *   vote      the ranks exchange their complete buckets; those that all have are the next batch
 *   scatter   each rank adds its own lanes, and NCCL takes the terms to the owners of the blocks
 *   stage     each owner completes the tree, encodes the sum and copies it to pinned memory
 *
 * Batches depend on timing, but the order of additions per element does not. NCCL's kernels start
 * only when all data exist, so they never occupy the GPU while another rank computes. */
#include "lib/base/base.h"
#include "collectives/nccl.h"

struct coll_run nccl_take_run(const struct nccl *n, uint64_t *buckets)
{
    unsigned first = (unsigned)__builtin_ctzll(*buckets), end = first;
    while (end < BUCKETS && *buckets >> end & 1)
        *buckets &= ~(1ull << end++);
    return coll_blocks(n->c->cfg.layout, n->bucket_first[first], n->bucket_first[end]);
}

struct coll_run nccl_owned_by(const struct nccl *n, struct coll_run run, unsigned rank)
{
    const struct coll_run *own = &n->run[rank];
    return coll_blocks(n->c->cfg.layout, MAX(run.first_block, own->first_block),
                       MIN(run.first_block + run.block_count, own->first_block + own->block_count));
}

int nccl_wait_for_trainer(struct nccl *n, struct handle h, struct err *err)
{
    int rc;
    while ((rc = handle_wait(h, WATCH_MS, err)) == ERR_ABORTED)
        TRY(n->control->ops->watch(n->control, err));
    return rc;
}

/* ---- one batch ---- */
static struct lane_range lanes_of(const struct node_sum *s, unsigned t)
{
    return s->terms ? s->term[t] : s->lanes;
}

/* The arena that holds, or will hold, the sum of an own term. */
static float *arena_of(const struct node_sum *s, const struct terms *own, unsigned t)
{
    unsigned i = 0;
    while (own->node[i].lo < lanes_of(s, t).lo)
        i++;
    return (float *)(uintptr_t)own->at[i];
}

/* Where NCCL adds, the arenas need not form a node of the lane tree, so they become the leaves of a
 * tree of their own. */
int nccl_add_own(struct nccl *n, const struct node_sum *s, const struct terms *own, unsigned t,
                 struct coll_run run, float **arena, struct err *err)
{
    struct lane_range node[LANES_MAX], total = lanes_of(s, t);
    const float *at[LANES_MAX];
    *arena = arena_of(s, own, t);
    float *sum = *arena + run.first_offset;
    uint16_t count = 0;
    for (unsigned i = 0; i < own->count; i++) {
        if (own->node[i].lo < total.lo || own->node[i].hi > total.hi)
            continue;
        node[count] = s->terms ? own->node[i] : (struct lane_range){count, (uint16_t)(count + 1)};
        at[count++] = own->at[i] + run.first_offset;
    }
    if (count < 2)
        return 0;
    return stream_lane_sum(n->gpu->stream[STREAM_WORK], s->terms ? n->c->cfg.lanes : count,
                           s->terms ? total : (struct lane_range){0, count}, node, at, count, sum,
                           run.elems, NULL, err);
}

/* Owners have unequal shares, so this is a group of moves instead of one ncclReduceScatter. */
static void move_to_owners(struct nccl *n, enum comm_kind kind, float *arena, struct coll_run run)
{
    for (unsigned r = 0; r < n->c->cfg.ranks; r++) {
        struct coll_run part = nccl_owned_by(n, run, r);
        if (part.elems && (kind == COMM_REDUCE || r != n->c->cfg.rank))
            n->move[n->moves++] =
                (struct comm_move){kind, r, arena + part.first_offset, part.elems};
    }
}

static int scatter(struct nccl *n, const struct node_sum *s, const struct terms *own,
                   struct coll_run run, struct err *err)
{
    struct coll_run part = nccl_owned_by(n, run, n->c->cfg.rank);
    float *arena;
    if (!s->terms) {
        TRY(nccl_add_own(n, s, own, 0, run, &arena, err));
        move_to_owners(n, COMM_REDUCE, arena, run);
    }
    for (unsigned t = 0; t < s->terms; t++) {
        if (!s->received[t]) {
            TRY(nccl_add_own(n, s, own, t, run, &arena, err));
            move_to_owners(n, COMM_SEND, arena, run);
        } else if (part.elems) {
            float *to = s->received[t] + (part.first_offset - n->c->first_offset);
            n->move[n->moves++] = (struct comm_move){COMM_RECEIVE, s->term_rank[t], to, part.elems};
        }
    }
    return 0;
}

/* In pieces of whole buckets, so that the first can be sent while the next is copied. */
static int copy_to_host(struct nccl *n, struct node_sum *s, const uint8_t *from,
                        struct coll_run part, struct err *err)
{
    const uint8_t *bucket = n->bucket_of + n->c->first_block;
    uint32_t first = part.first_block - n->c->first_block, end = first + part.block_count;
    for (uint32_t i = first + 1; i <= end; i++) {
        uint64_t at = n->block[first].offset_bytes, size_bytes = n->block[i].offset_bytes - at;
        struct handle copied;
        if (i < end && (size_bytes < COPY_BYTES || bucket[i] == bucket[i - 1]))
            continue;
        TRY(stream_copy(n->gpu->stream[STREAM_TO_HOST], s->staged + at, SPACE_HOST, from + at,
                        SPACE_DEVICE, size_bytes, &copied, err));
        while (first < i)
            s->copied[bucket[first++]] = copied;
    }
    return 0;
}

/* Where the own blocks of a term begin after the transfer. */
static float *term_at(const struct nccl *n, const struct node_sum *s, const struct terms *own,
                      unsigned t)
{
    return s->received[t] ? s->received[t] : arena_of(s, own, t) + n->c->first_offset;
}

/* The node's sum replaces this term. */
static unsigned term_of_sum(const struct node_sum *s)
{
    for (unsigned t = 0; t < s->terms; t++)
        if (s->received[t])
            return t;
    return 0;
}

int nccl_stage(struct nccl *n, struct node_sum *s, struct coll_run part, struct err *err)
{
    struct stream *work = n->gpu->stream[STREAM_WORK];
    struct handle ready;
    if (s->encoded)
        TRY(stream_encode(work, n->device_block + (part.first_block - n->c->first_block),
                          part.block_count, s->sum, s->encoded, NULL, err));
    TRY(stream_mark(work, &ready, err));
    TRY(stream_after(n->gpu->stream[STREAM_TO_HOST], ready, err));
    if (n->sums_stay)
        return 0;
    return copy_to_host(n, s, s->encoded ? s->encoded : (const uint8_t *)s->sum, part, err);
}

static int complete_sum(struct nccl *n, struct node_sum *s, const struct terms *own,
                        struct coll_run run, struct err *err)
{
    const struct coll *c = n->c;
    struct stream *work = n->gpu->stream[STREAM_WORK];
    struct coll_run part = nccl_owned_by(n, run, c->cfg.rank);
    const float *at[LANES_MAX];
    if (!part.elems)
        return 0;
    uint64_t offset = part.first_offset - c->first_offset;
    float *sum = term_at(n, s, own, term_of_sum(s));
    for (unsigned t = 0; t < s->terms; t++)
        at[t] = term_at(n, s, own, t) + offset;
    if (s->terms > 1)
        TRY(stream_lane_sum(work, c->cfg.lanes, s->lanes, s->term, at, s->terms, sum + offset,
                            part.elems, NULL, err));
    s->sum = sum;
    return nccl_stage(n, s, part, err);
}

void nccl_own_terms(struct nccl *n, const struct node_sum *s, struct terms *out)
{
    struct lane_range held[LANES_MAX];
    /* All lanes of the node have begun, so their arenas stay where they are. */
    pthread_mutex_lock(&n->lock);
    arenas_tell(&s->arenas, held);
    pthread_mutex_unlock(&n->lock);
    out->count = 0;
    terms_add(out, held, s->arenas.count, s->arenas.memory, s->arenas.stride);
}

int nccl_sum_batch(struct nccl *n, struct node_sum *s, uint64_t batch, struct err *err)
{
    struct terms own;
    nccl_own_terms(n, s, &own);
    n->moves = 0;
    for (uint64_t left = batch; left;)
        TRY(scatter(n, s, &own, nccl_take_run(n, &left), err));
    TRY(gpu_transfer(n->gpu, n->control, n->move, n->moves, err));
    for (uint64_t left = batch; left;)
        TRY(complete_sum(n, s, &own, nccl_take_run(n, &left), err));
    return 0;
}

/* ---- votes ---- */
struct readiness {
    uint64_t buckets;
    unsigned seen; /* entries of node_sum.complete */
};

/* Adds the buckets whose puts have run on the GPU. With `wait`, it adds at least one. */
static int find_ready(struct nccl *n, const struct node_sum *s, bool wait, struct readiness *r,
                      struct err *err)
{
    pthread_mutex_lock(&n->lock);
    while (wait && r->seen == s->completed && !n->closing)
        pthread_cond_wait(&n->wake, &n->lock);
    unsigned completed = s->completed;
    pthread_mutex_unlock(&n->lock);
    if (wait && r->seen == completed)
        return err_set(err, ERR_ABORTED, "the communicator was closed");
    if (wait)
        TRY(nccl_wait_for_trainer(n, s->complete[r->seen].puts, err));
    while (r->seen < completed && handle_done(s->complete[r->seen].puts))
        r->buckets |= s->complete[r->seen++].buckets;
    return 0;
}

static int sum_node(struct nccl *n, struct node_sum *s, struct err *err)
{
    struct readiness ready = {.buckets = s->arenas.count ? 0 : n->moving_buckets};
    uint64_t all[LANES_MAX], batch = 0;
    for (uint64_t left = n->moving_buckets; left; left &= ~batch) {
        /* After a vote without a batch, only a new bucket can change the result. */
        bool wait = ready.buckets != n->moving_buckets && (!batch || !(ready.buckets & left));
        TRY(find_ready(n, s, wait, &ready, err));
        TRY(coll_exchange(n->control, ready.buckets, all, err));
        batch = left;
        for (unsigned r = 0; r < n->c->cfg.ranks; r++)
            batch &= all[r];
        if (batch)
            TRY(nccl_sum_batch(n, s, batch, err));
    }
    return 0;
}

void *nccl_sum_rounds(void *nccl)
{
    struct nccl *n = nccl;
    pthread_mutex_lock(&n->lock);
    while (!n->closing) {
        struct err err = ERR_INIT;
        int rc = 0;
        if (!n->summing) {
            pthread_cond_wait(&n->wake, &n->lock);
            continue;
        }
        pthread_mutex_unlock(&n->lock);
        for (unsigned i = 0; i < n->c->node_count && rc == 0; i++)
            rc = sum_node(n, &n->node[i], &err);
        pthread_mutex_lock(&n->lock);
        if (rc < 0) {
            coll_fail(n->control, &err);
            n->failure = err;
        }
        n->summing = false;
        pthread_cond_broadcast(&n->wake);
    }
    pthread_mutex_unlock(&n->lock);
    return NULL;
}
