/* NCCL opens a link at its first use. That happens here, while the ranks can still fall back, and
 * before a backward pass takes the GPU's free memory. The trial has the kinds and sizes of a step's
 * transfers, because NCCL chooses other kernels for small messages and for a single root. The host
 * compares each element that arrives. */
#include "lib/base/base.h"
#include "collectives/gpu.h"

#define ELEMS_MAX (1u << 20)       /* per message */
#define TOTAL_ELEMS_MAX (1u << 24) /* per rank */
#define ELEMS_MIN 1024u

/* Slot r of the memory belongs to rank r. The sends begin at different places of the own slot, so
 * each pair of ranks has a pattern of its own. */
struct trial {
    struct coll_gpu *gpu;
    uint64_t elems, stride;
    float *on_device, *on_host;
    struct comm_move move[2 * LANES_MAX];
    unsigned count;
};

/* Integers that a float holds exactly, also as a sum over all ranks. None is 0. */
static float pattern(enum comm_kind kind, unsigned rank, uint64_t i)
{
    uint32_t key = (uint32_t)i + (kind * LANES_MAX + rank) * 2 * ELEMS_MAX;
    CHECKSUM_MIX(key);
    return (float)((key >> 15) + 1);
}

static uint64_t unequal_elems(const struct trial *t, unsigned root)
{
    return t->elems - 5 * (uint64_t)root;
}

static void plan_moves(struct trial *t, enum comm_kind kind)
{
    unsigned self = t->gpu->rank;
    t->count = 0;
    for (unsigned r = 0; r < t->gpu->ranks; r++) {
        float *slot = t->on_device + r * t->stride, *own = t->on_device + self * t->stride;
        if (kind != COMM_SEND) {
            t->move[t->count++] = (struct comm_move){kind, r, slot, unequal_elems(t, r)};
        } else if (r != self) {
            t->move[t->count++] = (struct comm_move){COMM_SEND, r, own + r, t->elems};
            t->move[t->count++] = (struct comm_move){COMM_RECEIVE, r, slot, t->elems};
        }
    }
}

static float wanted(const struct trial *t, enum comm_kind kind, unsigned slot, uint64_t i)
{
    unsigned self = t->gpu->rank;
    float sum = 0;
    if (kind == COMM_SEND && slot != self && i < t->elems)
        return pattern(kind, slot, i + self);
    if (kind == COMM_BROADCAST && i < unequal_elems(t, slot))
        return pattern(kind, slot, i);
    if (kind != COMM_REDUCE || slot != self || i >= unequal_elems(t, slot))
        return pattern(kind, self, i);
    for (unsigned r = 0; r < t->gpu->ranks; r++)
        sum += pattern(kind, r, i);
    return sum;
}

static size_t bytes_of(const struct trial *t)
{
    return t->gpu->ranks * t->stride * sizeof(float);
}

static int upload(const struct trial *t, enum comm_kind kind, struct err *err)
{
    for (unsigned r = 0; r < t->gpu->ranks; r++)
        for (uint64_t i = 0; i < t->stride; i++)
            t->on_host[r * t->stride + i] = pattern(kind, t->gpu->rank, i);
    return stream_copy(t->gpu->stream[STREAM_WORK], t->on_device, SPACE_DEVICE, t->on_host,
                       SPACE_HOST, bytes_of(t), NULL, err);
}

static int compare(const struct trial *t, enum comm_kind kind, struct err *err)
{
    static const char *const names[] = {
        [COMM_SEND] = "sends", [COMM_REDUCE] = "sums", [COMM_BROADCAST] = "broadcasts"};
    struct handle copied;
    TRY(stream_copy(t->gpu->stream[STREAM_WORK], t->on_host, SPACE_HOST, t->on_device, SPACE_DEVICE,
                    bytes_of(t), &copied, err));
    TRY(handle_wait(copied, COPY_TIMEOUT_MS, err));
    for (unsigned r = 0; r < t->gpu->ranks; r++)
        for (uint64_t i = 0; i < t->stride; i++)
            if (t->on_host[r * t->stride + i] != wanted(t, kind, r, i))
                return err_set(err, ERR_CORRUPT,
                               "NCCL delivered wrong data in the test of %s, in the part of rank "
                               "%u; " CHECK_LINKS,
                               names[kind], r);
    return 0;
}

/* The checksums that guard all later transfers must accept a right one. */
static int try_kind(struct coll *host, struct trial *t, enum comm_kind kind, struct err *why,
                    struct err *err)
{
    uint64_t all[LANES_MAX];
    plan_moves(t, kind);
    upload(t, kind, why);
    TRY(gpu_move_together(host, t->gpu, t->move, t->count, why, err));
    if (why->code < 0)
        return 0;
    compare(t, kind, why);
    TRY(gpu_vote(host, 0, all, why, err));
    if (why->code < 0)
        return 0;
    TRY(coll_exchange(host, gpu_check_word(t->gpu, t->move, t->count), all, err));
    if (!gpu_checks_agree(all, t->gpu->ranks, t->move, t->count))
        err_set(why, ERR_CORRUPT,
                "the GPUs' checksums of a right transfer differ; check them with `viaduct doctor`");
    return 0;
}

int gpu_try_links(struct coll *host, struct coll_gpu *g, struct err *why, struct err *err)
{
    uint64_t all[LANES_MAX], share = MIN(host->cfg.layout->elems, TOTAL_ELEMS_MAX) / g->ranks;
    struct trial t = {.gpu = g, .elems = MAX(MIN(share, ELEMS_MAX), ELEMS_MIN)};
    t.stride = (t.elems / LANES_MAX + 2) * LANES_MAX;
    if (gpu_checks_open(g, why) == 0 && gpu_reserve(g, POOL_SUMS, bytes_of(&t), why) == 0)
        gpu_reserve(g, POOL_HOST_SUMS, bytes_of(&t), why);
    TRY(gpu_vote(host, 0, all, why, err));
    if (why->code < 0)
        return 0;
    t.on_device = g->pool[POOL_SUMS].memory;
    t.on_host = g->pool[POOL_HOST_SUMS].memory;
    TRY(try_kind(host, &t, COMM_SEND, why, err));
    if (why->code == 0)
        TRY(try_kind(host, &t, COMM_BROADCAST, why, err));
    if (why->code == 0 && host->cfg.any_order) /* else NCCL never adds */
        TRY(try_kind(host, &t, COMM_REDUCE, why, err));
    if (why->code < 0)
        gpu_count_failure(g);
    return 0;
}
