/* The transport "nccl" for a model that is split over several ranks (split.h). No GPU holds a whole
 * arena: each has its parts and its own blocks.
 *
 * The trainer uses a communicator of its own between these ranks, and two communicators that run at
 * once can block each other. So all transfers happen inside coll_reduce and coll_gather, after
 * every rank has arrived there. */
#include <stdlib.h>

#include "lib/base/base.h"
#include "collectives/nccl.h"

static unsigned position_of(const struct nccl *n)
{
    return n->c->cfg.rank % coll_model_ranks(&n->c->cfg);
}

/* ---- opening ---- */
/* why: this rank's lack of memory. All ranks get the same result. */
static int check_alike(struct nccl *n, size_t table_bytes, struct err *why, struct err *err)
{
    const struct coll_config *c = &n->c->cfg;
    uint64_t all[LANES_MAX];
    TRY(gpu_vote(n->control, xxh64_of(c->parts, table_bytes, 0) >> 1, all, why, err));
    if (why->code < 0)
        return err_set(err, ERR_NO_MEMORY, "%s", why->text);
    for (unsigned r = 0; r < c->ranks; r++)
        if (all[r] != all[r % c->model_ranks])
            return err_set(err, ERR_USAGE,
                           "ranks %u and %u have different parts of the tensors; split all models "
                           "of a site alike",
                           r % c->model_ranks, r);
    return 0;
}

/* The ranks of the first model broadcast their tables. */
static int share_parts(struct nccl *n, struct tensor_part *parts, struct err *err)
{
    const struct coll_config *c = &n->c->cfg;
    struct stream *work = n->gpu->stream[STREAM_WORK];
    struct comm_move move[LANES_MAX];
    size_t table_bytes = c->layout->tensor_count * sizeof *parts,
           floats = table_bytes / sizeof(float);
    struct err why = ERR_INIT;
    if (!parts)
        err_set(&why, ERR_NO_MEMORY, "no memory for the parts of a split model");
    else
        gpu_reserve(n->gpu, POOL_SUMS, c->model_ranks * table_bytes, &why);
    TRY(check_alike(n, table_bytes, &why, err));
    float *tables = n->gpu->pool[POOL_SUMS].memory;
    TRY(stream_copy(work, tables + position_of(n) * floats, SPACE_DEVICE, c->parts, SPACE_HOST,
                    table_bytes, NULL, err));
    for (unsigned m = 0; m < c->model_ranks; m++)
        move[m] = (struct comm_move){COMM_BROADCAST, m, tables + m * floats, floats};
    TRY(gpu_transfer(n->gpu, n->control, move, c->model_ranks, err));
    TRY(stream_copy(work, parts, SPACE_HOST, tables, SPACE_DEVICE, c->model_ranks * table_bytes,
                    NULL, err));
    TRY(nccl_drain(work, err));
    for (unsigned m = 0; m < c->model_ranks; m++) /* this checks all bounds again */
        TRY(coll_place_parts(c->layout, parts + (size_t)m * c->layout->tensor_count, err));
    return 0;
}

int nccl_plan_split(struct nccl *n, struct err *err)
{
    const struct coll_config *c = &n->c->cfg;
    struct split *s = &n->split;
    s->parts = calloc((size_t)c->model_ranks * c->layout->tensor_count, sizeof *s->parts);
    TRY(share_parts(n, s->parts, err));
    TRY(split_plan_init(&s->plan, c, s->parts, n->run, err));
    /* A span moves once per term or once per model. There are at most LANES_MAX of either. */
    s->move = calloc(s->plan.mine_count * LANE_NODES_MAX + s->plan.theirs_count * LANES_MAX + 1,
                     sizeof *s->move);
    return s->move ? 0 : err_set(err, ERR_NO_MEMORY, "no memory for the list of transfers");
}

void nccl_free_split(struct nccl *n)
{
    split_plan_fini(&n->split.plan);
    free(n->split.parts);
    free(n->split.move);
}

/* ---- transfers ---- */
static void add_move(struct nccl *n, enum comm_kind kind, unsigned rank, float *at, uint64_t elems)
{
    if (rank != n->c->cfg.rank)
        n->split.move[n->moves++] = (struct comm_move){kind, rank, at, elems};
}

static int copy_here(struct nccl *n, float *to, const float *from, uint64_t elems, struct err *err)
{
    return stream_copy(n->gpu->stream[STREAM_WORK], to, SPACE_DEVICE, from, SPACE_DEVICE,
                       elems * sizeof(float), NULL, err);
}

static bool has_gradient(const struct split_span *span)
{
    return span->given && !span->frozen;
}

/* ---- gradients ---- */
static int scatter_term(struct nccl *n, const struct node_sum *s, const struct terms *own,
                        unsigned t, struct err *err)
{
    const struct split_plan *p = &n->split.plan;
    unsigned rank = n->c->cfg.rank;
    float *arena = NULL;
    if (s->term_rank[t] + position_of(n) == rank)
        TRY(nccl_add_own(n, s, own, t, (struct coll_run){.elems = n->arena_elems}, &arena, err));
    for (const struct split_span *x = p->mine; arena && x < p->mine + p->mine_count; x++)
        if (has_gradient(x))
            add_move(n, COMM_SEND, x->peer, arena + x->offset, x->elems);
    for (const struct split_span *x = p->theirs; x < p->theirs + p->theirs_count; x++) {
        float *packed = n->split.packed[t] + x->packed_offset;
        if (!has_gradient(x))
            continue;
        add_move(n, COMM_RECEIVE, s->term_rank[t] + x->peer, packed, x->elems);
        if (s->term_rank[t] + x->peer == rank)
            TRY(copy_here(n, packed, arena + x->offset, x->elems, err));
    }
    return 0;
}

/* All terms are packed alike, so the owner adds them first and unpacks only their sum. */
static int sum_node(struct nccl *n, struct node_sum *s, struct err *err)
{
    struct stream *work = n->gpu->stream[STREAM_WORK];
    struct split *split = &n->split;
    struct terms own;
    nccl_own_terms(n, s, &own);
    n->moves = 0;
    for (unsigned t = 0; t < s->terms; t++)
        TRY(scatter_term(n, s, &own, t, err));
    TRY(gpu_transfer(n->gpu, n->control, split->move, n->moves, err));
    if (s->terms > 1)
        TRY(stream_lane_sum(work, n->c->cfg.lanes, s->lanes, s->term,
                            (const float *const *)split->packed, s->terms, split->packed[0],
                            split->plan.packed_elems, NULL, err));
    TRY(stream_pieces(work, split->device_piece, split->plan.moving_pieces, PIECE_UNPACK, s->sum,
                      split->packed[0], NULL, err));
    for (uint64_t left = n->moving_buckets; left;) {
        struct coll_run part = nccl_owned_by(n, nccl_take_run(n, &left), n->c->cfg.rank);
        if (part.elems)
            TRY(nccl_stage(n, s, part, err));
    }
    return 0;
}

int nccl_sum_split(struct nccl *n, struct err *err)
{
    uint64_t all[LANES_MAX];
    TRY(coll_wait_lanes(n->c, err));
    TRY(coll_exchange(n->control, 0, all, err));
    for (unsigned i = 0; i < n->c->node_count; i++)
        TRY(sum_node(n, &n->node[i], err));
    return 0;
}

/* ---- weights ---- */
static int send_weights(struct nccl *n, struct err *err)
{
    const struct coll_config *c = &n->c->cfg;
    struct split *split = &n->split;
    const struct split_plan *p = &split->plan;
    TRY(stream_pieces(n->gpu->stream[STREAM_WORK], split->device_piece,
                      n->stored_frozen ? p->piece_count : p->moving_pieces, PIECE_PACK, n->owned,
                      split->packed[0], NULL, err));
    for (const struct split_span *x = p->theirs; x < p->theirs + p->theirs_count; x++) {
        float *packed = split->packed[0] + x->packed_offset;
        if (x->frozen && !n->stored_frozen)
            continue;
        for (unsigned r = x->peer; r < c->ranks; r += c->model_ranks)
            add_move(n, COMM_SEND, r, packed, x->elems);
        if (x->peer == position_of(n))
            TRY(copy_here(n, n->weights + x->offset, packed, x->elems, err));
    }
    return 0;
}

int nccl_gather_split(struct nccl *n, struct err *err)
{
    const struct split_plan *p = &n->split.plan;
    uint64_t with_frozen[LANES_MAX];
    TRY(coll_exchange(n->c, n->stored_frozen, with_frozen, err));
    n->moves = 0;
    if (send_weights(n, err) < 0)
        return coll_fail(n->control, err);
    n->stored_frozen = false;
    for (const struct split_span *x = p->mine; x < p->mine + p->mine_count; x++)
        if (!x->frozen || with_frozen[x->peer])
            add_move(n, COMM_RECEIVE, x->peer, n->weights + x->offset, x->elems);
    TRY(gpu_transfer(n->gpu, n->control, n->split.move, n->moves, err));
    /* A rank without transfers has not waited for its own copies. */
    return nccl_drain(n->gpu->stream[STREAM_WORK], err) < 0 ? coll_fail(n->control, err) : 0;
}
