/* The buckets, terms and memory of the transport "nccl" for one range of lanes. */
#include <stdlib.h>

#include "lib/base/base.h"
#include "collectives/nccl.h"
#include "lib/base/text/size_text.h"

#define ALIGN_BYTES 256

static int open_control(struct nccl *n, struct err *err)
{
    static const struct tensor_desc scalar = {.name = "control", .kind = TENSOR_PARAMETER};
    struct coll_config config = n->c->cfg;
    TRY(layout_init(&n->control_layout, &scalar, 1, err));
    config.transport = config.control;
    config.layout = &n->control_layout;
    config.at_once = 0;
    config.gpu = NULL;
    config.parts = NULL;
    config.watch_ranks = true;
    return coll_open(&config, &n->control, err);
}

static void cut_buckets(struct nccl *n)
{
    const struct layout *l = n->c->cfg.layout;
    uint64_t least = MAX(l->elems / BUCKETS + 1, BLOCK_ELEMS), elems = 0;
    unsigned bucket = 0;
    for (uint32_t b = 0; b < l->block_count; elems += l->blocks[b++].elems) {
        if (elems >= least) {
            bucket++;
            elems = 0;
        }
        n->bucket_of[b] = (uint8_t)bucket;
        n->bucket_first[bucket + 1] = b + 1;
        if (!layout_block_frozen(l, b)) {
            n->moving[bucket]++;
            n->moving_buckets |= 1ull << bucket;
        }
    }
}

/* Without a codec the staged sum keeps the arena's padding, so it needs no kernel. */
static void place_blocks(struct nccl *n)
{
    const struct coll *c = n->c;
    uint64_t at_bytes = 0;
    for (uint32_t i = 0; i < c->block_count; i++) {
        const struct block_desc *d = &c->cfg.layout->blocks[c->first_block + i];
        enum encoding e = layout_block_encoding(c->cfg.layout, c->first_block + i, c->cfg.encoding);
        uint64_t offset = d->offset - c->first_offset;
        if (!c->cfg.encoding)
            at_bytes = offset * sizeof(float);
        n->block[i] = (struct kernel_block){
            .offset = offset, .offset_bytes = at_bytes, .elems = d->elems, .encoding = (uint16_t)e};
        at_bytes += encoding_bytes(e, d->elems);
    }
    n->block[c->block_count].offset_bytes = at_bytes;
}

static struct lane_range lanes_inside(const struct coll *c, struct lane_range node, unsigned rank)
{
    struct lane_range all = coll_lanes_of(&c->cfg, rank);
    uint16_t lo = MAX(all.lo, node.lo), hi = MIN(all.hi, node.hi);
    return (struct lane_range){lo, MAX(lo, hi)};
}

static size_t arena_bytes(const struct nccl *n)
{
    return (n->arena_elems * sizeof(float) + ALIGN_BYTES - 1) / ALIGN_BYTES * ALIGN_BYTES;
}

static void plan_node(struct nccl *n, struct node_sum *s, struct lane_range lanes)
{
    const struct coll *c = n->c;
    bool all_have_lanes = true;
    s->lanes = lanes;
    arenas_open(&s->arenas, c->cfg.lanes, lanes_inside(c, lanes, c->cfg.rank), c->cfg.at_once);
    s->arenas.stride = arena_bytes(n) / sizeof(float);
    s->arenas.add = nccl_add_lanes;
    s->arenas.add_arg = n;
    for (unsigned r = 0; r < c->cfg.ranks; r += coll_model_ranks(&c->cfg)) {
        struct lane_range term[LANE_NODES_MAX];
        unsigned count = lane_nodes(c->cfg.lanes, lanes_inside(c, lanes, r), term);
        all_have_lanes = all_have_lanes && count > 0;
        for (unsigned i = 0; i < count; i++) {
            s->term[s->terms] = term[i];
            s->term_rank[s->terms++] = (uint8_t)r;
        }
    }
    /* A rank without lanes would have to send an arena of zeros. */
    if (c->cfg.any_order && all_have_lanes && c->cfg.ranks > 1 && !c->cfg.parts)
        s->terms = 0;
}

struct carving {
    uint8_t *memory; /* NULL: only measure */
    size_t size_bytes;
};

static void *carve(struct carving *from, size_t size_bytes)
{
    void *piece = from->memory ? from->memory + from->size_bytes : NULL;
    from->size_bytes += (size_bytes + ALIGN_BYTES - 1) / ALIGN_BYTES * ALIGN_BYTES;
    return piece;
}

static void carve_split(struct nccl *n, struct carving *device)
{
    struct split *split = &n->split;
    unsigned terms = 1;
    for (struct node_sum *s = n->node; s < n->node + n->c->node_count; s++) {
        s->sum = carve(device, n->c->owned_elems * sizeof(float));
        terms = MAX(terms, s->terms);
    }
    for (unsigned t = 0; t < terms; t++)
        split->packed[t] = carve(device, split->plan.packed_elems * sizeof(float));
    split->device_piece = carve(device, split->plan.piece_count * sizeof *split->device_piece);
}

static void carve_sums(struct nccl *n, struct carving *device, struct carving *host)
{
    const struct coll *c = n->c;
    size_t staged_bytes = n->block[c->block_count].offset_bytes;
    n->device_block = carve(device, (c->block_count + 1) * sizeof *n->block);
    for (struct node_sum *s = n->node; s < n->node + c->node_count; s++) {
        s->arenas.memory = carve(device, s->arenas.count * s->arenas.stride * sizeof(float));
        for (unsigned t = 0; t < s->terms && !c->cfg.parts; t++)
            if (s->term_rank[t] != c->cfg.rank)
                s->received[t] = carve(device, c->owned_elems * sizeof(float));
        s->encoded = c->cfg.encoding ? carve(device, staged_bytes) : NULL;
        s->staged = carve(host, staged_bytes);
    }
    if (c->cfg.parts)
        carve_split(n, device);
}

static int check_room(const struct nccl *n, size_t needed_bytes, struct err *err)
{
    const struct coll_gpu *g = n->gpu;
    uint64_t free_bytes,
        held_bytes = g->pool[POOL_WEIGHTS].size_bytes + g->pool[POOL_SUMS].size_bytes;
    uint64_t reserve_bytes = n->c->cfg.reserve_bytes;
    if (!reserve_bytes || needed_bytes <= held_bytes)
        return 0;
    TRY(device_available_bytes(g->device, &free_bytes, err));
    free_bytes += held_bytes;
    if (reserve_bytes <= free_bytes && needed_bytes <= free_bytes - reserve_bytes)
        return 0;
    return err_set(err, ERR_NO_MEMORY,
                   "they need at least %s; the GPU has %s free, and the program keeps "
                   "%s of them for its activations",
                   SIZE_TEXT(needed_bytes), SIZE_TEXT(free_bytes), SIZE_TEXT(reserve_bytes));
}

static int allocate(struct nccl *n, struct err *err)
{
    struct coll_gpu *g = n->gpu;
    struct carving device = {0}, host = {0};
    struct handle h;
    /* The own blocks lie inside a flat arena, but behind a part arena. */
    bool split = n->c->cfg.parts;
    uint64_t owned_offset = split ? arena_bytes(n) / sizeof(float) : n->c->first_offset;
    carve_sums(n, &device, &host);
    size_t weights_bytes = arena_bytes(n) + split * n->c->owned_elems * sizeof(float);
    TRY(check_room(n, weights_bytes + device.size_bytes, err));
    TRY(gpu_reserve(g, POOL_WEIGHTS, weights_bytes, err));
    TRY(gpu_reserve(g, POOL_SUMS, device.size_bytes, err));
    TRY(gpu_reserve(g, POOL_HOST_WEIGHTS, n->c->owned_elems * sizeof(float), err));
    TRY(gpu_reserve(g, POOL_HOST_SUMS, host.size_bytes, err));
    n->weights = g->pool[POOL_WEIGHTS].memory;
    n->owned = n->weights + owned_offset;
    n->own_weights = g->pool[POOL_HOST_WEIGHTS].memory;
    carve_sums(n, &(struct carving){.memory = g->pool[POOL_SUMS].memory},
               &(struct carving){.memory = g->pool[POOL_HOST_SUMS].memory});
    if (split)
        TRY(stream_copy(g->stream[STREAM_FROM_HOST], n->split.device_piece, SPACE_DEVICE,
                        n->split.plan.piece, SPACE_HOST,
                        n->split.plan.piece_count * sizeof *n->split.plan.piece, NULL, err));
    TRY(stream_copy(g->stream[STREAM_FROM_HOST], n->device_block, SPACE_DEVICE, n->block,
                    SPACE_HOST, (n->c->block_count + 1) * sizeof *n->block, &h, err));
    return handle_wait(h, COPY_TIMEOUT_MS, err);
}

static int allocate_together(struct nccl *n, struct err *err)
{
    struct err why = ERR_INIT;
    uint64_t all[LANES_MAX];
    if (n->c->cfg.parts)
        nccl_plan_split(n, &why);
    if (why.code == 0 && allocate(n, &why) < 0)
        err_wrap(&why, "buffers for sums on the GPU");
    /* A host transport may have the memory, and it takes parts of any shape. */
    if (why.code < 0 && why.code != ERR_NO_MEMORY && why.code != ERR_USAGE)
        return *err = why, coll_fail(n->control, err);
    TRY(gpu_vote(n->control, 0, all, &why, err));
    if (why.code == 0)
        return 0;
    TRY(gpu_leave_nccl(n->gpu, &why, err));
    n->gpu->refused = true;
    return *err = why, err->code;
}

static int drain_streams(struct nccl *n, struct err *err)
{
    /* Copies for the previous lanes may still use the pools. */
    for (unsigned s = 0; s < STREAMS; s++)
        TRY(nccl_drain(n->gpu->stream[s], err));
    return 0;
}

int nccl_open(struct coll *c, struct err *err)
{
    struct coll_gpu *g = c->cfg.gpu;
    if (!g || !c->cfg.control || g->aborting || (c->cfg.ranks > 1 && !g->comm))
        return err_set(err, ERR_USAGE,
                       "the transport nccl cannot be requested; ranks with GPUs choose it "
                       "themselves");
    struct nccl *n = c->state = calloc(1, sizeof *n);
    if (!n)
        return err_set(err, ERR_NO_MEMORY, "no memory for a communicator");
    n->c = c;
    n->gpu = g;
    n->arena_elems = coll_in_parts(c->cfg.layout, c->cfg.parts, coll_whole(c->cfg.layout)).elems;
    g->transfer_bytes = coll_flat_bytes(&c->cfg) / coll_model_ranks(&c->cfg);
    pthread_mutex_init(&n->lock, NULL);
    pthread_cond_init(&n->wake, NULL);
    for (unsigned i = 0; i < c->node_count; i++)
        plan_node(n, &n->node[i], c->node[i]);
    n->bucket_of = malloc(c->cfg.layout->block_count);
    n->block = calloc(c->block_count + 1, sizeof *n->block);
    n->in_flight = calloc(c->block_count + 1, sizeof *n->in_flight);
    if (!n->bucket_of || !n->block || !n->in_flight)
        return err_set(err, ERR_NO_MEMORY, "no memory for the block table");
    cut_buckets(n);
    place_blocks(n);
    TRY(coll_runs(&c->cfg, n->run, err));
    TRY(open_control(n, err));
    if (drain_streams(n, err) < 0)
        return coll_fail(n->control, err);
    TRY(allocate_together(n, err));
    if (c->cfg.parts)
        return 0;
    int rc = coll_thread(&n->thread, nccl_sum_rounds, n);
    n->started = rc == 0;
    return n->started ? 0 : err_errno(err, rc, "cannot start a thread");
}

void nccl_close(struct coll *c)
{
    struct nccl *n = c->state;
    struct err why = ERR_INIT;
    if (!n)
        return;
    pthread_mutex_lock(&n->lock);
    n->closing = true;
    pthread_cond_broadcast(&n->wake);
    if (n->in_round) {
        err_set(&why, ERR_ABORTED, "left in the middle of a step");
        coll_fail(n->control, &why);
    }
    pthread_mutex_unlock(&n->lock);
    if (n->started)
        pthread_join(n->thread, NULL);
    coll_close(n->control);
    layout_fini(&n->control_layout);
    for (unsigned i = 0; i < c->node_count; i++)
        arenas_close(&n->node[i].arenas);
    pthread_cond_destroy(&n->wake);
    pthread_mutex_destroy(&n->lock);
    nccl_free_split(n);
    free(n->bucket_of);
    free(n->block);
    free(n->in_flight);
    free(n);
}
