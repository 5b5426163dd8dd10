/* Drafts: gradients that are summed and staged before the trainer knows that they are final. The
 * sums leave the lanes' arenas intact. So the put of a drafted block can compare itself with the
 * draft, and the ranks can sum a bucket again if any of them found a difference. */
#include <stdlib.h>

#include "base/base.h"
#include "collectives/nccl.h"

/* After so many rounds in a row that summed most buckets twice, drafts are no longer wanted. */
#define WASTED_ROUNDS_MAX 3

int nccl_agree_on_drafts(struct nccl *n, struct err *err)
{
    const struct coll_config *c = &n->c->cfg;
    struct drafts *d = &n->drafts;
    uint64_t all[LANES_MAX];
    TRY(coll_exchange(n->control, c->drafts && !c->parts, all, err));
    for (unsigned r = 0; r < c->ranks; r++)
        if (!all[r])
            return 0;
    d->lanes = calloc(c->layout->block_count, sizeof *d->lanes);
    if (!d->lanes)
        return err_set(err, ERR_NO_MEMORY, "no memory for the list of drafts");
    d->allowed = true;
    return 0;
}

static size_t flag_bytes(const struct nccl *n)
{
    return n->c->cfg.layout->block_count * sizeof *n->drafts.differs;
}

int nccl_prepare_drafts(struct nccl *n, struct err *err)
{
    const struct layout *l = n->c->cfg.layout;
    struct stream *stream = n->gpu->stream[STREAM_FROM_HOST];
    struct drafts *d = &n->drafts;
    if (!d->allowed)
        return 0;
    for (uint32_t b = 0; b < l->block_count; b++)
        d->table[b] =
            (struct kernel_block){.offset = l->blocks[b].offset, .elems = l->blocks[b].elems};
    TRY(stream_zero(stream, d->device_differs, flag_bytes(n), NULL, err));
    return stream_copy(stream, d->device_table, SPACE_DEVICE, d->table, SPACE_HOST,
                       l->block_count * sizeof *d->table, NULL, err);
}

struct coll_drafts coll_drafts(const struct coll *c)
{
    if (c->ops != &coll_nccl)
        return (struct coll_drafts){0};
    const struct nccl *n = c->state;
    const struct drafts *d = &n->drafts;
    bool transfers = c->cfg.ranks > 1 || !n->sums_stay;
    return (struct coll_drafts){d->allowed && transfers && d->wasted_rounds < WASTED_ROUNDS_MAX,
                                d->repeated_buckets};
}

bool nccl_on_own_gpu(const struct nccl *n, struct memory m)
{
    return m.space != SPACE_HOST &&
           device_index(stream_device(m.stream)) == device_index(n->gpu->device);
}

/* The thread may read a block while the kernel corrects it. That sum is replaced later. */
int nccl_amend(struct nccl *n, float *arena, struct coll_run part, struct memory from,
               struct err *err)
{
    struct stream *lanes = n->gpu->stream[STREAM_LANES];
    struct drafts *d = &n->drafts;
    struct handle drafted, amended;
    if (!nccl_on_own_gpu(n, from))
        return err_set(err, ERR_USAGE, "put a drafted tensor from the GPU that holds its draft");
    TRY(stream_mark(lanes, &drafted, err)); /* the draft may have used another stream */
    TRY(stream_after(from.stream, drafted, err));
    TRY(stream_amend(from.stream, d->device_table + part.first_block, part.block_count,
                     from.pointer, arena, d->device_differs + part.first_block, &amended, err));
    return stream_after(lanes, amended, err);
}

/* Reads and clears the flags. */
static int find_wrong_buckets(struct nccl *n, uint64_t *buckets, struct err *err)
{
    struct stream *lanes = n->gpu->stream[STREAM_LANES];
    struct drafts *d = &n->drafts;
    struct handle cleared;
    if (!d->any)
        return 0;
    d->any = false;
    TRY(stream_copy(lanes, d->differs, SPACE_HOST, d->device_differs, SPACE_DEVICE, flag_bytes(n),
                    NULL, err));
    TRY(stream_zero(lanes, d->device_differs, flag_bytes(n), &cleared, err));
    TRY(nccl_wait_for_trainer(n, cleared, err));
    for (uint32_t b = 0; b < n->c->cfg.layout->block_count; b++) {
        if (d->lanes[b])
            return err_set(err, ERR_JOB, "block %u has a draft, but no gradient", b);
        *buckets |= (uint64_t)(d->differs[b] != 0) << n->bucket_of[b];
    }
    return 0;
}

int nccl_correct_drafts(struct nccl *n, struct err *err)
{
    struct drafts *d = &n->drafts;
    uint64_t wrong = 0, all[LANES_MAX];
    struct handle staged;
    if (!coll_drafts(n->c).wanted)
        return 0;
    TRY(find_wrong_buckets(n, &wrong, err));
    TRY(coll_exchange(n->control, wrong, all, err));
    for (unsigned r = 0; r < n->c->cfg.ranks; r++)
        wrong |= all[r] & n->moving_buckets;
    int count = __builtin_popcountll(wrong);
    d->repeated_buckets += (unsigned)count;
    d->wasted_rounds =
        2 * count > __builtin_popcountll(n->moving_buckets) ? d->wasted_rounds + 1 : 0;
    if (!wrong && d->suspect_buckets) { /* no put has changed them */
        err_set(err, ERR_ABORTED, WRONG_DATA);
        return gpu_wrong_data(n->gpu, n->control, err);
    }
    if (!wrong)
        return 0;
    wrong |= d->suspect_buckets;
    d->suspect_buckets = 0;
    TRY(stream_mark(n->gpu->stream[STREAM_TO_HOST], &staged, err)); /* it reads the old sums */
    TRY(stream_after(n->gpu->stream[STREAM_WORK], staged, err));
    for (unsigned i = 0; i < n->c->node_count; i++)
        TRY(nccl_sum_batch(n, &n->node[i], wrong, false, err));
    return 0;
}
