/* All ranks on one host: everything lies in one segment, a rank sums the blocks it owns, and a
 * barrier stands between writers and readers. */
#include <stdlib.h>
#include <string.h>

#include "collectives/segment.h"
#include "collectives/transport.h"

static int shm_open_gang(struct coll *c, struct err *err)
{
    struct segment *s = calloc(1, sizeof *s);
    if (!s)
        return err_set(err, ERR_NO_MEMORY, "no memory for a communicator");
    c->state = s;
    struct segment_shape shape = {.members = c->cfg.ranks,
                                  .lanes = c->cfg.lanes,
                                  .rank = c->cfg.rank,
                                  .watched = c->cfg.watch_ranks,
                                  .elems = c->cfg.layout->elems};
    unsigned before = 0;
    for (unsigned r = 0; r < c->cfg.ranks; r++) {
        before += coll_is_before(&c->cfg, r) ? coll_arenas_of(&c->cfg, r) : 0;
        shape.arenas += coll_arenas_of(&c->cfg, r);
    }
    TRY(segment_open(s, c->segment, &shape, c->cfg.open_timeout_ms, err));
    c->weights = s->weights;
    segment_give_arenas(s, before, &c->arenas);
    return 0;
}

static void shm_close(struct coll *c)
{
    if (c->state)
        segment_close(c->state);
    free(c->state);
}

static void shm_abort(struct coll *c, const char *why)
{
    segment_abort(c->state, why, why != NULL);
}

static int shm_watch(struct coll *c, struct err *err)
{
    return segment_watch(c->state, err);
}

static int shm_reduce(struct coll *c, const struct lane_totals *totals, struct err *err)
{
    struct segment *s = c->state;
    for (unsigned l = c->given.lo; l < c->given.hi; l++)
        s->head->totals[0][l] = totals[l - c->given.lo];
    if (c->kept.lo < c->kept.hi)
        arenas_tell(&c->arenas, s->head->held + s->first_arena);
    TRY(segment_barrier(s, c->cfg.timeout_ms, err));
    memcpy(c->totals, s->head->totals[0], sizeof c->totals);
    struct terms lanes = {0};
    terms_add(&lanes, s->head->held, s->arenas, s->lane, s->stride);
    for (unsigned n = 0; n < c->node_count && c->owned_elems; n++)
        terms_sum(&lanes, c->cfg.lanes, c->node[n], c->first_offset, c->sum[n], c->owned_elems);
    return 0;
}

static int shm_gather(struct coll *c, struct err *err)
{
    return segment_barrier(c->state, c->cfg.timeout_ms, err);
}

static int shm_exchange(struct coll *c, uint64_t mine, uint64_t *all, struct err *err)
{
    struct segment *s = c->state;
    s->head->exchange[0][c->cfg.rank] = mine;
    TRY(segment_barrier(s, c->cfg.timeout_ms, err));
    memcpy(all, s->head->exchange[0], c->cfg.ranks * sizeof *all);
    /* nobody writes the next one before everybody has read this one */
    return segment_barrier(s, c->cfg.timeout_ms, err);
}

const struct coll_ops coll_shm = {.name = "shm",
                                  .open = shm_open_gang,
                                  .close = shm_close,
                                  .abort = shm_abort,
                                  .reduce = shm_reduce,
                                  .gather = shm_gather,
                                  .exchange = shm_exchange,
                                  .watch = shm_watch};
