/* Forked ranks on the transport "nccl". Each compares its sums and weights with the CPU's. The
 * parent never touches a GPU. */
#ifndef VIADUCT_TESTS_GPU_NCCL_RANKS_H
#define VIADUCT_TESTS_GPU_NCCL_RANKS_H

#include <math.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include "collectives/nccl.h"
#include "lib/net/net.h"
#include "tests/unit/collectives/split_parts.h"
#include "tests/unit/unit.h"

#define RANKS 4
#define TENSORS 8
#define JOB "nccl"
#define PATIENCE_MS 60000
#define SCRATCH_BYTES (16u << 20)

static struct layout layout;
static char tls[64];

struct setting {
    unsigned ranks, lanes, at_once;
    struct lane_range gang[6]; /* one after the other, on one communicator */
    unsigned gangs;
    uint16_t host[RANKS]; /* all 0: shm */
    enum encoding encoding;
    bool any_order;
    bool by_tensor;       /* in another order on each rank, and one of them from the host */
    bool overlap;         /* the last put waits until the sum of the others is in pinned memory */
    unsigned model_ranks; /* 2 or 4 ranks split each model */
    uint64_t timeout_ms;
    /* Of rank 1 only. */
    const char *device; /* "": none */
    const char *variable, *value;
    bool dies; /* while the others wait for its weights inside NCCL, also the real one */
    bool gives_nothing;
    bool leaves; /* after its first lane */
    /* Of all ranks. */
    const char *fault, *abort_ms;
};

static struct board { /* shared */
    char address[RANKS][ADDRESS_LIMIT];
    atomic_uint listening, inexact;
    unsigned gpus;
    struct result {
        struct err err, why;
        bool ended;
        size_t device_bytes;
    } result[RANKS];
} *board;

struct rank {
    const struct setting *s;
    struct coll_config config;
    struct coll *coll;
    struct device *device;
    struct memory gradient;
    struct tensor_part parts[TENSORS]; /* whole tensors, unless the model is split */
    float *host, *flat;                /* a part arena, and a flat arena */
    void *scratch;
    unsigned round;
};

/* The magnitudes vary, so each order of additions has its own rounding. */
static void fill(float *to, uint64_t first, uint64_t count, unsigned lane, unsigned round)
{
    for (uint32_t i = 0; i < count; i++) {
        uint32_t x = ((uint32_t)first + i + 1) * (2654435761u + 81006 * lane + 7922 * round);
        to[i] = (float)(int32_t)x * (x & 0x1000 ? 0x1p-31f : 0x1p-35f);
    }
}

/* Rank 1 of two has other columns than rank 0, and ranks 2 and 3 of four have other rows. */
static int cut_model(struct rank *r, struct err *err)
{
    unsigned together = coll_model_ranks(&r->config), position = r->config.rank % together;
    for (uint32_t i = 0; i < layout.tensor_count; i++) {
        const struct tensor_desc *t = &layout.tensors[i];
        r->parts[i] = whole_part(t);
        cut_part(t, &r->parts[i], t->dim_count - 1 + (i == 1), position % 2, MIN(together, 2));
        cut_part(t, &r->parts[i], 0, position / 2, (together + 1) / 2);
        r->parts[i].gives &= !(r->s->gives_nothing && r->config.rank == 1);
    }
    r->config.parts = together > 1 ? r->parts : NULL;
    return coll_place_parts(&layout, r->parts, err);
}

/* Copies this rank's parts of `flat` to `to`. */
static void take_parts(const struct rank *r, float *to)
{
    for (uint32_t i = 0; i < layout.tensor_count; i++)
        for (uint64_t k = 0; k < r->parts[i].elems; k++)
            to[r->parts[i].offset + k] = r->flat[flat_place(&layout.tensors[i], &r->parts[i], k)];
}

static void fill_gradient(struct rank *r, unsigned lane)
{
    fill(r->config.parts ? r->flat : r->host, 0, layout.elems, lane, r->round);
    if (r->config.parts)
        take_parts(r, r->host);
    for (const struct tensor_part *p = r->parts; p < r->parts + layout.tensor_count; p++)
        memset(r->host + p->offset, 0xff, p->gives ? 0 : p->elems * sizeof(float));
}

static bool is_sum(const struct rank *r, struct lane_range node, uint32_t block, const void *got)
{
    static float part[LANES_MAX][BLOCK_ELEMS], sum[BLOCK_ELEMS];
    const struct block_desc *d = &layout.blocks[block];
    enum encoding e = layout_block_encoding(&layout, block, r->s->encoding);
    struct lane_range leaf[LANES_MAX];
    const float *at[LANES_MAX];
    for (uint16_t l = node.lo; l < node.hi; l++) {
        fill(part[l], d->offset, d->elems, l, r->round);
        leaf[l] = (struct lane_range){l, (uint16_t)(l + 1)};
        at[l] = part[l];
    }
    coll_sum(r->s->lanes, node, leaf + node.lo, at + node.lo, node.hi - node.lo, sum, d->elems);
    encoding_write(e, sum, d->elems, (uint8_t *)part[0]);
    if (memcmp(got, part[0], encoding_bytes(e, d->elems)) == 0)
        return true;
    board->inexact++;
    for (uint32_t i = 0; r->s->any_order && i < d->elems; i++)
        if (!(fabsf(((const float *)got)[i] - sum[i]) < 1e-5f))
            return false;
    return r->s->any_order;
}

/* Watches the pinned memory of the last block, which the GPU writes meanwhile. */
__attribute__((no_sanitize("thread"))) static int await_staging(struct rank *r, struct err *err)
{
    static uint8_t seen[BLOCK_ELEMS * sizeof(float)];
    const struct coll *c = r->coll;
    const struct nccl *n = c->state;
    if (c->cfg.rank + 1 < c->cfg.ranks)
        return 0;
    const struct kernel_block *last = &n->block[c->block_count - 1];
    for (unsigned i = 0; i < c->node_count; i++)
        for (uint64_t until = coll_deadline(PATIENCE_MS);; usleep(5000)) {
            const volatile uint8_t *staged = n->node[i].staged + last->offset_bytes;
            for (size_t k = 0; k < last[1].offset_bytes - last->offset_bytes; k++)
                seen[k] = staged[k];
            if (is_sum(r, c->node[i], layout.block_count - 1, seen))
                break;
            if (clock_now_ms() > until)
                return err_set(err, ERR_FAILED, "nothing is staged before the last put");
        }
    return 0;
}

/* Stands for a layer's backward pass: the stream lags behind the host, and the ranks differ. */
static int compute(struct rank *r, struct err *err)
{
    usleep(5000 * r->config.rank);
    return stream_zero(r->gradient.stream, r->scratch, SCRATCH_BYTES, NULL, err);
}

static int put_lane(struct rank *r, unsigned lane, struct err *err)
{
    struct handle h;
    bool last = lane + 1 == coll_rank_lanes(r->coll).hi;
    fill_gradient(r, lane);
    TRY(memory_copy(r->gradient, (struct memory){.pointer = r->host}, layout.elems * sizeof(float),
                    &h, err));
    TRY(handle_wait(h, PATIENCE_MS, err));
    if (!r->s->by_tensor)
        return coll_put_lane(r->coll, lane, coll_whole(&layout), r->gradient, err);
    for (uint32_t k = layout.tensor_count; k-- > 0;) {
        uint32_t index = (k + (r->s->overlap ? 0 : 2 * r->config.rank)) % layout.tensor_count;
        const struct tensor_desc *t = &layout.tensors[index];
        struct memory from = index == 1 ? (struct memory){.pointer = r->host} : r->gradient;
        from.pointer = (float *)from.pointer + r->parts[index].offset;
        if (last)
            TRY(compute(r, err));
        if (last && k == 0 && r->s->overlap)
            TRY(await_staging(r, err));
        if (!(t->rules & TENSOR_FROZEN))
            TRY(coll_put_lane(r->coll, lane,
                              coll_blocks(&layout, t->first_block, t->first_block + t->block_count),
                              from, err));
    }
    return 0;
}

static int check_sums(struct rank *r, struct err *err)
{
    struct lane_range mine = coll_rank_lanes(r->coll);
    struct lane_totals totals[LANES_MAX];
    struct coll_sums sums;
    uint32_t first, count;
    for (unsigned l = mine.lo; l < mine.hi; l++) {
        TRY(put_lane(r, l, err));
        coll_lane_done(r->coll, l);
        totals[l - mine.lo] = (struct lane_totals){.samples = 1ull << l};
        if (r->s->leaves && r->config.rank == 1)
            return err_set(err, ERR_FAILED, "leaves");
    }
    TRY(coll_wait_lanes(r->coll, err));
    TRY(coll_reduce(r->coll, totals, &sums, err));
    coll_owned_blocks(r->coll, &first, &count);
    for (unsigned n = 0; n < sums.count; n++)
        for (uint32_t b = first; b < first + count; b++) {
            const void *got;
            if (layout_block_frozen(&layout, b))
                continue;
            if (sums.sum[n])
                got = sums.sum[n] + (layout.blocks[b].offset - sums.first_offset);
            else
                TRY(coll_staged_block(r->coll, n, b, &got, err));
            if (!is_sum(r, sums.node[n], b, got) ||
                sums.totals[n].samples != lane_mask(sums.node[n]))
                return err_set(err, ERR_FAILED, "round %u, node %u, block %u: wrong sum", r->round,
                               n, b);
        }
    return 0;
}

static const float *weights_of(const struct rank *r, uint32_t block)
{
    static float weights[BLOCK_ELEMS];
    fill(weights, layout.blocks[block].offset, layout.blocks[block].elems, LANES_MAX,
         layout_block_frozen(&layout, block) ? 0 : r->round);
    return weights;
}

/* Takes the weights through the GPU in odd rounds. */
static int check_gathered(struct rank *r, struct err *err)
{
    struct memory host = {.pointer = r->host};
    struct handle h;
    TRY(coll_get_weights(r->coll, coll_whole(&layout), r->round % 2 ? r->gradient : host, err));
    TRY(memory_copy(host, r->round % 2 ? r->gradient : host, layout.elems * sizeof(float), &h,
                    err));
    TRY(handle_wait(h, PATIENCE_MS, err));
    for (uint32_t b = 0; b < layout.block_count; b++)
        memcpy(r->flat + layout.blocks[b].offset, weights_of(r, b),
               layout.blocks[b].elems * sizeof(float));
    if (r->config.parts)
        take_parts(r, r->flat); /* no part lies behind its tensor */
    for (const struct tensor_part *p = r->parts; p < r->parts + layout.tensor_count; p++)
        if (memcmp(r->host + p->offset, r->flat + p->offset, p->elems * sizeof(float)) != 0)
            return err_set(err, ERR_FAILED, "round %u, tensor %td: wrong weights", r->round,
                           p - r->parts);
    return 0;
}

static int check_weights(struct rank *r, bool with_frozen, struct err *err)
{
    static const float overtaken[BLOCK_ELEMS]; /* an older version that arrives first */
    uint32_t first, count;
    coll_owned_blocks(r->coll, &first, &count);
    if (with_frozen && count > 0)
        TRY(coll_store_block(r->coll, first, overtaken, err));
    for (uint32_t b = first; b < first + count; b++)
        if (with_frozen || !layout_block_frozen(&layout, b))
            TRY(coll_store_block(r->coll, b, weights_of(r, b), err));
    if (r->s->dies && r->config.rank == 1) {
        uint64_t all[LANES_MAX];
        TRY(coll_exchange(r->coll, UINT64_MAX, all, err)); /* the vote of a gather */
        usleep(300000);
        kill(getpid(), SIGKILL);
    }
    TRY(coll_gather(r->coll, err));
    return check_gathered(r, err);
}

static void segment_of(char out[COLL_SEGMENT_BYTES], pid_t parent, unsigned turn, unsigned host)
{
    coll_segment_name(out, JOB, "test", (uint32_t)parent, turn, host);
}

static int reopen(struct rank *r, unsigned turn, struct err *err)
{
    static char segment[COLL_SEGMENT_BYTES];
    coll_close(r->coll);
    r->coll = NULL;
    segment_of(segment, getppid(), turn, r->s->host[r->config.rank]);
    r->config.segment = segment;
    return coll_open(&r->config, &r->coll, err);
}

static int meet_over_tcp(struct rank *r, struct err *err)
{
    static struct msg_gang where;
    static struct identity *identity;
    TRY(identity_load(tls, "here", ROLE_WORKER, &identity, err));
    struct coll_port_config port = {.address = "tls:127.0.0.1:0",
                                    .identity = identity,
                                    .job = JOB,
                                    .site_name = "here",
                                    .rank = (uint16_t)r->config.rank,
                                    .incarnation = 1};
    TRY(coll_port_open(&port, &r->config.port, err));
    snprintf(board->address[port.rank], ADDRESS_LIMIT, "%s", coll_port_address(r->config.port));
    for (board->listening++; board->listening < r->s->ranks;)
        usleep(1000);
    where = (struct msg_gang){.incarnation = 1, .rank_count = (uint16_t)r->s->ranks};
    memcpy(where.host, r->s->host, sizeof r->s->host);
    memcpy(where.address_tls, board->address, sizeof board->address);
    r->config.where = &where;
    r->config.transport = r->config.control = "tcp";
    return 0;
}

static int live(struct rank *r, struct err *why, struct err *err)
{
    const struct setting *s = r->s;
    char own[16];
    snprintf(own, sizeof own, "cuda:%u", r->config.rank);
    const char *name = s->device && r->config.rank == 1 ? s->device : own;
    TRY(device_open(*name ? name : "cpu", &r->device, err));
    TRY(stream_open(r->device, &r->gradient.stream, err));
    TRY(device_alloc(r->device, layout.elems * sizeof(float), &r->gradient.pointer, err));
    if (s->by_tensor)
        TRY(device_alloc(r->device, SCRATCH_BYTES, &r->scratch, err));
    r->gradient.space = device_space(r->device);
    if (*name)
        TRY(coll_gpu_open(name, s->timeout_ms ? s->timeout_ms : PATIENCE_MS, &r->config.gpu, err));
    if (s->host[s->ranks - 1])
        TRY(meet_over_tcp(r, err));
    TRY(cut_model(r, err));
    TRY(reopen(r, 0, err));
    TRY(coll_gpu_connect(r->coll, r->config.gpu, why, err));
    if (why->code == 0)
        r->config.transport = "nccl";
    for (unsigned g = 0; g < MAX(s->gangs, 1); g++) {
        r->config.gang = s->gangs ? s->gang[g] : (struct lane_range){0, (uint16_t)s->lanes};
        if (reopen(r, 2 * g + 1, err) < 0) {
            if (why->code < 0 || !coll_gpu_refused(r->config.gpu))
                return err->code;
            *why = *err;
            r->config.transport = r->config.control;
            TRY(reopen(r, 2 * g + 2, err));
        }
        for (unsigned i = 0; i < 2; i++, r->round++) {
            TRY(check_weights(r, i == 0, err));
            TRY(check_sums(r, err));
        }
    }
    return 0;
}

static void be_rank(const struct setting *s, unsigned rank)
{
    struct result *result = &board->result[rank];
    struct rank r = {.s = s,
                     .host = calloc(layout.elems, sizeof(float)),
                     .flat = calloc(layout.elems, sizeof(float)),
                     .config = {.transport = "shm",
                                .control = "shm",
                                .encoding = s->encoding,
                                .any_order = s->any_order,
                                .rank = rank,
                                .ranks = s->ranks,
                                .lanes = s->lanes,
                                .model_ranks = s->model_ranks,
                                .at_once = s->at_once,
                                .layout = &layout,
                                .open_timeout_ms = PATIENCE_MS}};
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    signal(SIGSEGV, SIG_DFL); /* cmocka's handler would go on with the next test */
    alarm(2 * PATIENCE_MS / 1000);
    if (s->fault)
        setenv("FAKE_NCCL_FAULT", s->fault, 1);
    if (s->abort_ms)
        setenv("FAKE_NCCL_ABORT_MS", s->abort_ms, 1);
    if (s->variable && rank == 1)
        setenv(s->variable, s->value, 1);
    result->err.code = live(&r, &result->why, &result->err);
    if (result->err.code == ERR_FAILED && !s->leaves)
        coll_abort(r.coll);
    for (unsigned i = 0; r.config.gpu && i < POOLS; i++)
        result->device_bytes += r.config.gpu->pool[i].pinned ? 0 : r.config.gpu->pool[i].size_bytes;
    coll_close(r.coll);
    coll_gpu_close(r.config.gpu);
    coll_port_close(r.config.port);
    result->ended = true;
    _exit(0);
}

/* Returns how long the ranks took. */
static uint64_t run_ranks(struct setting s)
{
    char segment[COLL_SEGMENT_BYTES];
    pid_t pid[RANKS];
    int status[RANKS];
    uint64_t since_ms = clock_now_ms();
    if (board->gpus < (s.device ? 1 : s.ranks))
        test_skip("this machine has too few GPUs");
    if ((s.fault || s.variable) && getenv("VIADUCT_REAL_GPU"))
        test_skip("only the fake NCCL has faults on request");
    *board = (struct board){.gpus = board->gpus};
    for (unsigned r = 0; r < s.ranks; r++)
        if ((pid[r] = fork()) == 0)
            be_rank(&s, r);
    for (unsigned r = 0; r < s.ranks; r++)
        waitpid(pid[r], &status[r], WUNTRACED);
    for (unsigned r = 0; r < s.ranks; r++) {
        if (WIFSTOPPED(status[r]) && kill(pid[r], SIGKILL) == 0)
            waitpid(pid[r], NULL, 0);
        for (unsigned turn = 0; turn <= 2 * ARRAY_LEN(s.gang); turn++) {
            segment_of(segment, getpid(), turn, s.host[r]);
            shm_remove(segment);
        }
    }
    return clock_now_ms() - since_ms;
}

#endif
