/* NCCL does not notice when a link delivers wrong data. So each rank adds up the checksums of what
 * it has sent, and subtracts those of what it has received. Over all ranks, the total must be 0.
 *
 * A comparison of weights would miss a wrong gradient, which its owner turns into the same wrong
 * weights everywhere. */
#include <float.h>
#include <math.h>
#include <string.h>

#include "lib/base/base.h"
#include "collectives/gpu.h"

#define CELLS_BYTES (CHECKSUM_CELLS * sizeof(struct checksum))
#define FLUSHED 1e-25 /* more than all subnormal values of a transfer, which NCCL may drop */

int gpu_checks_open(struct coll_gpu *g, struct err *err)
{
    g->pool[POOL_HOST_CELLS].pinned = true;
    TRY(gpu_reserve(g, POOL_CELLS, CELLS_BYTES, err));
    return gpu_reserve(g, POOL_HOST_CELLS, CELLS_BYTES, err);
}

static int clear_cells(struct coll_gpu *g, uint64_t most_elems, struct err *err)
{
    g->cells = checksum_cells(most_elems);
    return stream_zero(g->stream[STREAM_WORK], g->pool[POOL_CELLS].memory,
                       g->cells * sizeof(struct checksum), NULL, err);
}

static int add(struct coll_gpu *g, const struct comm_move *m, uint32_t name, int32_t factor,
               struct err *err)
{
    struct checksum_params p = {m->elems, name + 1, factor, m->kind == COMM_REDUCE};
    CHECKSUM_MIX(p.salt);
    return stream_checksum(g->stream[STREAM_WORK], &p, m->at, g->pool[POOL_CELLS].memory, err);
}

static int fetch_cells(struct coll_gpu *g, struct handle *out, struct err *err)
{
    return stream_copy(g->stream[STREAM_WORK], g->pool[POOL_HOST_CELLS].memory, SPACE_HOST,
                       g->pool[POOL_CELLS].memory, SPACE_DEVICE, g->cells * sizeof(struct checksum),
                       out, err);
}

static struct checksum total_of_cells(const struct coll_gpu *g)
{
    const struct checksum *cell = g->pool[POOL_HOST_CELLS].memory;
    struct checksum total = {0};
    for (unsigned i = 0; i < g->cells; i++) {
        total.hash += cell[i].hash;
        total.sum += cell[i].sum;
        total.magnitude += cell[i].magnitude;
    }
    return total;
}

/* ---- transfers ---- */
int gpu_check_before(struct coll_gpu *g, const struct comm_move *move, unsigned count,
                     struct err *err)
{
    uint64_t most_elems = 0;
    for (unsigned i = 0; i < count; i++)
        most_elems = MAX(most_elems, move[i].elems);
    TRY(clear_cells(g, most_elems, err));
    /* A reduction overwrites its root's term. */
    for (unsigned i = 0; i < count && move[i].kind == COMM_REDUCE; i++)
        TRY(add(g, &move[i], i, 1, err));
    return 0;
}

/* Both ends give a move the same name, so data in the wrong place shows too. */
int gpu_check_after(struct coll_gpu *g, const struct comm_move *move, unsigned count,
                    struct handle *out, struct err *err)
{
    uint32_t earlier[COMM_RECEIVE + 1][LANES_MAX] = {{0}};
    for (unsigned i = 0; i < count; i++) {
        const struct comm_move *m = &move[i];
        bool sends = m->kind == COMM_SEND, is_root = m->rank == g->rank;
        if (m->kind == COMM_BROADCAST) {
            TRY(add(g, m, i, is_root ? (int32_t)g->ranks - 1 : -1, err));
        } else if (m->kind != COMM_REDUCE) {
            uint32_t pair = sends ? g->rank * LANES_MAX + m->rank : m->rank * LANES_MAX + g->rank;
            TRY(add(g, m, earlier[m->kind][m->rank]++ * LANES_MAX * LANES_MAX + pair,
                    sends ? 1 : -1, err));
        } else if (is_root) {
            TRY(add(g, m, i, -1, err));
        }
    }
    return fetch_cells(g, out, err);
}

static bool adds(const struct comm_move *move, unsigned count)
{
    return count && move->kind == COMM_REDUCE;
}

/* The first float gives up its lowest bit. */
uint64_t gpu_check_word(const struct coll_gpu *g, const struct comm_move *move, unsigned count)
{
    struct checksum total = count ? total_of_cells(g) : (struct checksum){0};
    uint64_t word = total.hash << 1;
    if (adds(move, count)) {
        const float pair[] = {(float)total.magnitude, (float)total.sum};
        memcpy(&word, pair, sizeof word);
    }
    return word | 1;
}

/* NCCL's sums depend on its order, so they are checked only up to rounding. Terms that are not
 * finite, as with a loss scale, say nothing about NCCL. */
static bool sums_agree(const uint64_t *word, unsigned ranks)
{
    double magnitude = 0, sum = 0;
    for (unsigned r = 0; r < ranks; r++) {
        float pair[2];
        memcpy(pair, &word[r], sizeof pair);
        magnitude += pair[0];
        sum += pair[1];
    }
    return !(magnitude < FLT_MAX / 4) ||
           fabs(sum) <= (ranks + 2.0) * FLT_EPSILON * magnitude + FLUSHED;
}

bool gpu_checks_agree(const uint64_t *word, unsigned ranks, const struct comm_move *move,
                      unsigned count)
{
    uint64_t total = 0;
    if (adds(move, count))
        return sums_agree(word, ranks);
    for (unsigned r = 0; r < ranks; r++)
        total += word[r] - 1;
    return total == 0;
}

/* ---- weights ---- */
static int hash_of(struct coll_gpu *g, struct coll *control, const struct comm_move *whole,
                   uint64_t *out, struct err *err)
{
    struct handle fetched;
    TRY(clear_cells(g, whole->elems, err));
    TRY(add(g, whole, 0, 1, err));
    TRY(fetch_cells(g, &fetched, err));
    TRY(coll_wait_copy(control, fetched, COPY_TIMEOUT_MS, err));
    *out = total_of_cells(g).hash;
    return 0;
}

int gpu_compare_weights(struct coll_gpu *g, struct coll *control, float *weights, uint64_t elems,
                        unsigned model_ranks, struct err *err)
{
    struct comm_move whole = {COMM_BROADCAST, 0, NULL, elems};
    uint64_t own = 0, all[LANES_MAX];
    whole.at = weights;
    if (control->cfg.ranks == model_ranks)
        return 0;
    if (hash_of(g, control, &whole, &own, err) < 0)
        return coll_fail(control, err);
    TRY(coll_exchange(control, own, all, err));
    for (unsigned r = model_ranks; r < control->cfg.ranks; r++)
        if (all[r] != all[r % model_ranks]) {
            err_set(err, ERR_ABORTED, "ranks %u and %u have different weights on their GPUs",
                    r % model_ranks, r);
            return gpu_wrong_data(g, control, err);
        }
    return 0;
}
