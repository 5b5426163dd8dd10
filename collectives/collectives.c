/* What does not depend on the transport: opening, where sums lie, totals of nodes. */
#include <signal.h>
#include <stdlib.h>
#include <stdio.h>
#include <string.h>

#include "lib/base/arena.h"
#include "collectives/gpu.h"
#include "collectives/split.h"

/* ---- opening ---- */
static int place_sums(struct coll *c, struct err *err)
{
    unsigned apart = c->node_count - (c->cfg.sums_in_weights && c->node_count > 0);
    c->own_sums_bytes = c->owned_elems * apart * sizeof(float);
    if (c->own_sums_bytes && !(c->own_sums = pages_alloc(c->own_sums_bytes, err)))
        return ERR_NO_MEMORY;
    for (unsigned n = 0, k = 0; n < c->node_count; n++)
        c->sum[n] = n == 0 && c->cfg.sums_in_weights ? c->weights + c->first_offset
                                                     : c->own_sums + c->owned_elems * k++;
    return 0;
}

/* Without NCCL, whole gradients and weights cross to the host. Pinning makes those copies fast and
 * asynchronous. They also work where the system refuses it. */
static void pin(struct coll *c)
{
    struct device *d = c->cfg.gpu->device;
    struct err unused = ERR_INIT;
    size_t flat_bytes = coll_flat_bytes(&c->cfg);
    if (c->arenas.count == 0)
        return;
    c->pinned_weights = device_pin(d, c->weights, flat_bytes, &unused) == 0;
    c->pinned_arenas = device_pin(d, c->arenas.memory, c->arenas.count * flat_bytes, &unused) == 0;
}

static int set_up(struct coll *c, struct err *err)
{
    struct coll_run run[LANES_MAX];
    TRY(coll_runs(&c->cfg, run, err));
    const struct coll_run *own = &run[c->cfg.rank];
    c->first_block = own->block_count ? own->first_block : c->cfg.layout->block_count;
    c->block_count = own->block_count;
    c->first_offset = own->first_offset;
    c->owned_elems = own->elems;
    c->mine = coll_lanes_of(&c->cfg, c->cfg.rank);
    c->given = coll_given_by(&c->cfg, c->cfg.rank);
    c->kept = coll_kept_by(&c->cfg, c->cfg.rank);
    c->node_count = lane_nodes(c->cfg.lanes, c->cfg.gang, c->node);
    c->arenas.elems = c->cfg.layout->elems;
    arenas_open(&c->arenas, c->cfg.lanes, c->mine, coll_at_once(&c->cfg));
    TRY(c->ops->open(c, err));
    if (c->ops->device)
        return 0;
    if (c->cfg.gpu) {
        c->arenas.gang = c;
        pin(c);
    }
    return place_sums(c, err);
}

int coll_open(const struct coll_config *config, struct coll **out, struct err *err)
{
    const struct coll_ops *ops = strcmp(config->transport, "tcp") == 0    ? &coll_tcp
                                 : strcmp(config->transport, "nccl") == 0 ? &coll_nccl
                                                                          : &coll_shm;
    if (strcmp(config->transport, ops->name) != 0)
        TRY(coll_plugin_open(config->transport, &ops, err));
    if (config->rank >= config->ranks || config->ranks > LANES_MAX || config->lanes == 0 ||
        config->lanes > LANES_MAX || config->gang.hi > config->lanes)
        return err_set(err, ERR_USAGE, "rank %u of %u with lanes [%u, %u) of %u is invalid",
                       config->rank, config->ranks, config->gang.lo, config->gang.hi,
                       config->lanes);
    if (config->ranks % coll_model_ranks(config) != 0)
        return err_set(err, ERR_USAGE, "%u ranks cannot be divided into models of %u ranks each",
                       config->ranks, config->model_ranks);
    if (coll_model_ranks(config) > 1 && ops != &coll_shm && ops != &coll_tcp &&
        !(ops == &coll_nccl && config->parts))
        return err_set(err, ERR_USAGE,
                       "this version cannot split one model over ranks that communicate by %s",
                       config->transport);
    struct coll *c = calloc(1, sizeof *c);
    if (!c)
        return err_set(err, ERR_NO_MEMORY, "no memory for a communicator");
    c->ops = ops;
    c->cfg = *config;
    snprintf(c->segment, sizeof c->segment, "%s", config->segment ? config->segment : "");
    int rc = set_up(c, err);
    if (rc < 0) {
        coll_close(c);
        return rc;
    }
    *out = c;
    return 0;
}

void coll_close(struct coll *c)
{
    if (!c)
        return;
    if (c->pinned_weights)
        device_unpin(c->cfg.gpu->device, c->weights);
    if (c->pinned_arenas)
        device_unpin(c->cfg.gpu->device, c->arenas.memory);
    c->ops->close(c);
    pages_free(c->own_sums, c->own_sums_bytes);
    arenas_close(&c->arenas);
    free(c);
}

int coll_thread(pthread_t *out, void *(*run)(void *), void *arg)
{
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    int rc = pthread_create(out, NULL, run, arg);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    return rc;
}

/* ---- rounds ---- */
void coll_abort(struct coll *c)
{
    c->ops->abort(c, NULL);
}

int coll_fail(struct coll *c, const struct err *why)
{
    struct err named = ERR_INIT;
    if (c->ops->watch(c, &named) == 0) { /* else `why` is only a consequence */
        err_set(&named, why->code, "rank %u: %s", c->cfg.rank, why->text);
        c->ops->abort(c, named.text);
    }
    return why->code;
}

struct lane_range coll_rank_lanes(const struct coll *c)
{
    return c->mine;
}
float *coll_weights(struct coll *c)
{
    return c->weights;
}

int coll_store_block(struct coll *c, uint32_t block, const void *from, struct err *err)
{
    const struct block_desc *d = &c->cfg.layout->blocks[block];
    if (c->ops->device)
        return c->ops->device->store(c, block, from, err);
    memcpy(c->weights + d->offset, from, d->elems * sizeof(float));
    return 0;
}

void coll_touch(struct coll *c)
{
    if (c->ops->device)
        return;
    pages_touch(c->own_sums, c->own_sums_bytes);
    if (c->kept.lo < c->kept.hi)
        pages_touch(c->arenas.memory, c->arenas.count * c->arenas.stride * sizeof(float));
}

float *coll_lane_buffer(struct coll *c, unsigned lane)
{
    CHECK(lane >= c->mine.lo && lane < c->mine.hi && !c->ops->device);
    struct arena_slot *slot = arenas_take(&c->arenas, lane);
    return slot ? arenas_memory(&c->arenas, slot) : NULL;
}

void coll_lane_done(struct coll *c, unsigned lane)
{
    if (c->ops->device)
        c->ops->device->lane_done(c, lane);
    else
        arenas_done(&c->arenas, lane);
}

int coll_put_lane(struct coll *c, unsigned lane, struct coll_run part, struct memory from,
                  struct err *err)
{
    struct handle copy;
    if (c->ops->device)
        return c->ops->device->put(c, lane, part, from, err);
    struct arena_slot *slot = arenas_take(&c->arenas, lane);
    if (!slot)
        return arenas_refused(lane, err);
    if (c->cfg.parts)
        return split_put(c, slot, part, from, err);
    struct memory to = {.pointer = arenas_memory(&c->arenas, slot) + part.first_offset};
    TRY(memory_copy(to, from, part.elems * sizeof(float), &copy, err));
    return arenas_copying(&c->arenas, slot, copy, err);
}

int coll_get_weights(struct coll *c, struct coll_run part, struct memory to, struct err *err)
{
    struct handle copy;
    if (c->ops->device)
        return c->ops->device->get(c, part, to, err);
    if (c->cfg.parts)
        return split_get(c, part, to, err);
    TRY(memory_copy(to, (struct memory){.pointer = c->weights + part.first_offset},
                    part.elems * sizeof(float), &copy, err));
    return coll_wait_copy(c->arenas.gang, copy, COPY_TIMEOUT_MS, err);
}

int coll_wait_lanes(struct coll *c, struct err *err)
{
    return c->ops->device ? c->ops->device->wait_lanes(c, err) : arenas_wait(&c->arenas, err);
}

void coll_owned_blocks(const struct coll *c, uint32_t *first, uint32_t *count)
{
    *first = c->first_block;
    *count = c->block_count;
}

static struct lane_totals node_totals(const struct coll *c, struct lane_range node)
{
    struct lane_totals t = {.settings = c->totals[node.lo].settings};
    struct lane_range leaf[LANES_MAX];
    double loss[LANES_MAX], weight[LANES_MAX];
    unsigned n = 0;
    for (unsigned l = node.lo; l < node.hi; l++, n++) {
        const struct lane_totals *of = &c->totals[l];
        leaf[n] = (struct lane_range){(uint16_t)l, (uint16_t)(l + 1)};
        loss[n] = of->loss_sum;
        weight[n] = of->weight;
        t.settings = of->settings == t.settings ? t.settings : LANES_DIFFER;
        t.correct += of->correct;
        t.samples += of->samples;
        t.nonfinite += of->nonfinite;
    }
    t.loss_sum = lane_sum_f64(c->cfg.lanes, node, leaf, loss, n);
    t.weight = lane_sum_f64(c->cfg.lanes, node, leaf, weight, n);
    return t;
}

int coll_reduce(struct coll *c, const struct lane_totals *totals, struct coll_sums *out,
                struct err *err)
{
    if (!c->ops->device)
        TRY(arenas_finish(&c->arenas, err));
    TRY(c->ops->reduce(c, totals, err));
    *out = (struct coll_sums){
        .count = c->node_count, .first_offset = c->first_offset, .elems = c->owned_elems};
    for (unsigned n = 0; n < c->node_count; n++) {
        out->node[n] = c->node[n];
        out->sum[n] = c->sum[n];
        out->totals[n] = node_totals(c, c->node[n]);
    }
    return 0;
}

void coll_traffic(const struct coll *c, unsigned to_rank, struct coll_traffic *out)
{
    *out = (struct coll_traffic){0};
    if (c->ops->traffic)
        c->ops->traffic(c, to_rank, out);
}

void coll_segment_name(char out[COLL_SEGMENT_BYTES], const char *job, const char *site,
                       uint32_t incarnation, unsigned turn, unsigned host)
{
    int n = snprintf(out, COLL_SEGMENT_BYTES, "/viaduct-%.50s-%.64s-%u-%u", job, site, incarnation,
                     turn);
    if (host > 0) /* "hosts" of one machine share /dev/shm */
        snprintf(out + n, (size_t)(COLL_SEGMENT_BYTES - n), "-h%u", host);
}

int coll_gather(struct coll *c, struct err *err)
{
    return c->ops->gather(c, err);
}
int coll_exchange(struct coll *c, uint64_t mine, uint64_t *all, struct err *err)
{
    return c->ops->exchange(c, mine, all, err);
}
