/* Hosts with real floats, without sockets: a primary and its copy in one loop, whose messages go
 * through a queue. */
#ifndef VIADUCT_TESTS_UNIT_PS_HOST_RIG_H
#define VIADUCT_TESTS_UNIT_PS_HOST_RIG_H

#include <ftw.h>
#include <math.h>

#include "lib/base/training/magnitude.h"
#include "ps/ps.h"
#include "tests/unit/unit.h"

enum { LANES = 4, QUEUE = 256, FLAG = RECORD_CHECKPOINT };

/* who computes here: ranks at the site of slot 0 */
#define GANG name_attempt(0, 1, 0)
struct rig;

struct end {
    struct rig *rig;
    uint8_t slot;
    struct ps_host *host;
};

struct packet {
    uint8_t from, to;
    enum msg_type type;
    void *m;
    uint8_t *payload;
    size_t size;
};

struct rig {
    struct loop *loop;
    struct work_thread *disk;
    struct log log;
    struct msg_plan plan;
    struct declaration d;
    char dir[64];
    struct end end[2];
    struct view view;
    struct packet queue[QUEUE];
    unsigned queued;
    size_t sent_bytes; /* of all payloads between the hosts */
    /* what came out */
    struct msg_prepared prepared;
    double norms[64];
    uint32_t bins[MAGNITUDE_BINS];
    unsigned prepared_count, part_count, reply_count, fail_count;
    struct msg_part part[64];
    struct msg_pullreply reply;
    float *answer; /* payload of the last reply */
    size_t answer_size;
    char fail_text[TEXT_LIMIT];
    bool busy; /* what was replied is still on its way */
    unsigned works;
    uint64_t floats;
    uint32_t blocks;
    unsigned ticks;
};

/* ---- the wires ---- */
static inline uint8_t *flat(const struct bytes *payload, unsigned pieces, size_t *size)
{
    *size = 0;
    for (unsigned i = 0; i < pieces; i++)
        *size += payload[i].size;
    uint8_t *out = malloc(*size + 1);
    for (unsigned i = 0, at = 0; i < pieces; at += (unsigned)payload[i++].size)
        memcpy(out + at, payload[i].data, payload[i].size);
    return out;
}

static inline void to_coordinator(struct rig *r, enum msg_type type, const void *m,
                                  const uint8_t *payload, size_t size)
{
    if (type == MSG_PREPARED) {
        r->prepared = *(const struct msg_prepared *)m;
        r->prepared_count++;
        size_t norms = r->prepared.norm_count * sizeof r->norms[0];
        assert_true(norms <= sizeof r->norms &&
                    size == norms + r->prepared.bin_count * sizeof r->bins[0]);
        memcpy(r->norms, payload, norms);
        memcpy(r->bins, payload + norms, size - norms);
    } else if (type == MSG_PART) {
        r->part[r->part_count++ % 64] = *(const struct msg_part *)m;
    }
}

static inline void on_send(void *arg, uint8_t slot, enum msg_type type, const void *m,
                           const struct bytes *payload, unsigned pieces)
{
    struct end *end = arg;
    struct rig *r = end->rig;
    size_t size;
    uint8_t *bytes = flat(payload, pieces, &size);
    if (slot == PS_TO_COORDINATOR) {
        to_coordinator(r, type, m, bytes, size);
        free(bytes);
        return;
    }
    assert_true(r->queued < QUEUE);
    r->sent_bytes += size;
    void *copy = malloc(msg_struct_size(type));
    memcpy(copy, m, msg_struct_size(type));
    r->queue[r->queued++] = (struct packet){end->slot, slot, type, copy, bytes, size};
}

static inline void on_reply(void *arg, void *peer, const struct msg_pullreply *m,
                            const struct bytes *payload, unsigned pieces)
{
    struct rig *r = ((struct end *)arg)->rig;
    (void)peer;
    r->reply = *m;
    r->reply_count++;
    free(r->answer);
    r->answer = (float *)(void *)flat(payload, pieces, &r->answer_size);
}

static inline bool is_busy(void *arg, void *peer)
{
    (void)peer;
    return ((struct end *)arg)->rig->busy;
}

static inline void on_work(void *arg)
{
    ((struct end *)arg)->rig->works++;
}

static inline void on_fail(void *arg, int code, uint64_t step, const char *text)
{
    struct rig *r = ((struct end *)arg)->rig;
    (void)code;
    (void)step;
    r->fail_count++;
    snprintf(r->fail_text, sizeof r->fail_text, "%s", text);
}

/* Delivers until nobody has anything to say. */
static inline void pump(struct rig *r)
{
    for (unsigned i = 0; i < r->queued; i++) {
        struct packet p = r->queue[i];
        if (r->end[p.to].host)
            ps_host_message(r->end[p.to].host, p.from, 1, NULL, p.type, p.m, p.payload, p.size);
        free(p.m);
        free(p.payload);
    }
    r->queued = 0;
}

/* ---- the rig ---- */
static inline struct ps_host *open_host(struct rig *r, unsigned slot, struct ps_ram *ram)
{
    struct err e = ERR_INIT;
    struct end *end = &r->end[slot];
    *end = (struct end){.rig = r, .slot = (uint8_t)slot};
    struct ps_host_config c = {.loop = r->loop,
                               .disk = r->disk,
                               .log = &r->log,
                               .plan = &r->plan,
                               .declaration = &r->d,
                               .run_dir = r->dir,
                               .job = "test",
                               .site = (uint8_t)slot,
                               .slot = (uint8_t)slot,
                               .instance = 1,
                               .blocks_at_once = 2,
                               .send = on_send,
                               .reply = on_reply,
                               .busy = is_busy,
                               .full = is_busy,
                               .fail = on_fail,
                               .works = on_work,
                               .ram = ram,
                               .arg = end};
    assert_ok(ps_host_open(&c, &end->host, &e));
    return end->host;
}

static inline int set_up(void **state)
{
    static const struct tensor_desc tensors[] = {
        {.name = "a", .kind = TENSOR_PARAMETER, .dim_count = 2, .dims = {70, 1001}},
        {.name = "b", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {33}},
        {.name = "mean", .kind = TENSOR_STATE, .dim_count = 1, .dims = {5}}};
    struct err e = ERR_INIT;
    struct rig *r = calloc(1, sizeof *r);
    assert_ok(layout_init(&r->d.layout, tensors, 3, &e));
    assert_ok(loop_new(&r->loop, &e));
    assert_ok(work_thread_open(r->loop, &r->disk, &e));
    log_open(&r->log, NULL, "test", "");
    r->log.stderr_level = LOG_ERROR;
    snprintf(r->dir, sizeof r->dir, "/tmp/viaduct-host-XXXXXX");
    assert_non_null(mkdtemp(r->dir));
    r->plan = (struct msg_plan){.rounds = 1000,
                                .samples_per_pass = 100,
                                .batch = 16,
                                .lanes = LANES,
                                .shard_count = 1,
                                .slot_count = 2,
                                .site_count = 2,
                                .slot_site = {0, 1},
                                .site_name = {"left", "right"},
                                .optim.kind = OPTIM_ADAMW,
                                .optim.weight_decay = 0.01f,
                                .optim.beta1 = 0.9f,
                                .optim.beta2 = 0.999f,
                                .optim.eps = 1e-8f,
                                .optim.state_momentum = 0.1f,
                                .ram_every = 1};
    for (uint32_t b = 0; b < r->d.layout.block_count; b++)
        r->floats += r->d.layout.blocks[b].elems;
    r->blocks = r->d.layout.block_count;
    r->view = (struct view){.number = 1,
                            .generation = 1,
                            .base_from = BASE_SEED,
                            .shard_count = 1,
                            .slot_count = 2,
                            .site_count = 2};
    r->view.shard[0].copy_count = 2;
    for (unsigned i = 0; i < 2; i++) {
        r->view.slot[i] = (struct view_slot){.site = (uint8_t)i, .up = true, .instance = 1};
        r->view.shard[0].copy[i].slot = (uint8_t)i;
        r->view.shard[0].copy[i].role = i ? COPY_SYNC : COPY_PRIMARY;
    }
    *state = r;
    return 0;
}

static inline int remove_one(const char *path, const struct stat *st, int flag, struct FTW *at)
{
    (void)st, (void)flag, (void)at;
    return remove(path);
}

static inline int tear_down(void **state)
{
    struct rig *r = *state;
    pump(r);
    work_thread_close(r->disk);
    loop_free(r->loop);
    for (unsigned i = 0; i < 2; i++)
        ps_host_close(r->end[i].host);
    declaration_fini(&r->d);
    nftw(r->dir, remove_one, 16, FTW_DEPTH | FTW_PHYS);
    free(r->answer);
    free(r);
    return 0;
}

static inline void show(struct rig *r)
{
    for (unsigned i = 0; i < 2; i++)
        if (r->end[i].host)
            ps_host_view(r->end[i].host, &r->view);
    pump(r);
}

static inline float weight_of(uint64_t i)
{
    return 0.001f * (float)(i % 977) - 0.4f;
}

static inline float gradient_of(uint64_t i, unsigned lane, uint64_t round)
{
    return (float)((i + 13 * lane + 7 * round) % 101) - 50;
}

static inline float *fill(const struct rig *r, int lane, uint64_t round)
{
    float *out = malloc((r->floats + 1) * sizeof *out);
    for (uint64_t i = 0; i < r->floats; i++)
        out[i] = lane < 0 ? weight_of(i) : gradient_of(i, (unsigned)lane, round);
    return out;
}

static inline void seed(struct rig *r)
{
    float *w = fill(r, -1, 0);
    struct msg_seed m = {
        .view = r->view.number, .generation = r->view.generation, .block_count = r->blocks};
    for (unsigned i = 0; i < 2; i++)
        if (r->end[i].host)
            ps_host_message(r->end[i].host, 9, 1, r, MSG_SEED, &m, (const uint8_t *)w,
                            r->floats * sizeof *w);
    free(w);
    pump(r);
}

/* ---- an optimizer of the trainer's own ---- */
enum { GROUPS = 2 };
static struct group_settings settings[GROUPS]; /* of the next contribution */
static bool broken;                            /* it is not finite */
static uint64_t skipped;                       /* rounds so far */

static inline struct totals totals_now(const struct rig *r)
{
    struct totals t = {.loss_sum = 1, .samples = 8};
    if (r->d.optimizer.kind) {
        t.settings = xxh64_of(settings, sizeof settings, 0);
        t.lr = settings[0].lr;
        t.weight = 100;
        t.skips = true;
    }
    return t;
}

/* Contributions are floats that this encoding gives back. */
static enum encoding rounded_as;

/* Blocks [first, first + count) of the sum of two lanes, whose payload may be cut or made
 * longer. */
static inline void give_blocks(struct rig *r, uint64_t round, uint16_t half, uint32_t first,
                               uint32_t count, long extra)
{
    float *g = fill(r, half, round);
    struct msg_contribute m = {.view = r->view.number,
                               .generation = r->view.generation,
                               .round = round,
                               .name = {{(uint16_t)(2 * half), (uint16_t)(2 * half + 2)}, GANG},
                               .totals = totals_now(r),
                               .block_first = first,
                               .block_count = count};
    if (broken && first == 0)
        g[7] = NAN;
    size_t behind = r->d.optimizer.kind ? sizeof settings : 0, size = 0;
    uint8_t *payload = malloc(r->floats * sizeof *g + behind + 16);
    uint64_t at = 0;
    for (uint32_t b = 0; b < r->blocks; b++) {
        uint64_t elems = r->d.layout.blocks[b].elems;
        if (b >= first && b - first < count && !layout_block_frozen(&r->d.layout, b)) {
            enum encoding e = layout_block_encoding(
                &r->d.layout, b, r->plan.encoding ? r->plan.encoding : rounded_as);
            encoding_write(e, g + at, elems, payload + size);
            if (!r->plan.encoding) {
                encoding_read(e, payload + size, 0, elems, g + at);
                memcpy(payload + size, g + at, elems * sizeof *g);
                e = ENCODING_FLOAT32;
            }
            size += encoding_bytes(e, elems);
        }
        at += elems;
    }
    memcpy(payload + size, settings, behind);
    size += behind;
    ps_host_message(r->end[0].host, 9, 1, r, MSG_CONTRIBUTE, &m, payload,
                    (size_t)((long)size + extra));
    free(payload);
    free(g);
}

static inline void give(struct rig *r, uint64_t round)
{
    for (uint16_t half = 0; half < 2; half++) {
        give_blocks(r, round, half, 0, 1, 0);
        give_blocks(r, round, half, 1, r->blocks - 1, 0);
    }
    pump(r);
}

static float threshold; /* of the next record */

static inline void commit(struct rig *r, uint64_t round, uint8_t flags)
{
    struct msg_commit *m = calloc(1, sizeof *m);
    m->view = r->view.number;
    m->generation = r->view.generation;
    m->synced = round;
    m->record_count = 1;
    m->record[0] = (struct record){.round = round,
                                   .generation = r->view.generation,
                                   .view = r->view.number,
                                   .count = 16,
                                   .lr = 0.01f,
                                   .clip = 1,
                                   .flags = flags,
                                   .threshold = threshold,
                                   .cover_count = 2,
                                   .cover = {{{0, 2}, GANG}, {{2, 4}, GANG}}};
    if (r->d.optimizer.kind) {
        m->record[0].totals = totals_now(r);
        m->record[0].totals.weight = 200;
        m->record[0].skipped = skipped;
    }
    ps_host_message(r->end[0].host, PS_TO_COORDINATOR, 0, NULL, MSG_COMMIT, m, NULL, 0);
    free(m);
    pump(r);
}

static inline void step(struct rig *r, uint64_t round, uint8_t flags)
{
    give(r, round);
    commit(r, round, flags);
}

static inline unsigned ask(struct rig *r, unsigned slot, uint64_t version, uint32_t first,
                           uint32_t count)
{
    unsigned before = r->reply_count;
    struct msg_pull m = {.view = r->view.number,
                         .generation = r->view.generation,
                         .version = version,
                         .block_first = first,
                         .block_count = count};
    ps_host_message(r->end[slot].host, 9, 1, r, MSG_PULL, &m, NULL, 0);
    return r->reply_count - before;
}

static inline void pull(struct rig *r, unsigned slot, uint64_t version, float *out)
{
    assert_int_equal(ask(r, slot, version, 0, r->blocks), 1);
    assert_int_equal(r->reply.status, PULL_OK);
    assert_int_equal(r->reply.version, version);
    assert_int_equal(r->answer_size, r->floats * sizeof(float));
    memcpy(out, r->answer, r->answer_size);
}

static inline void start_pair(struct rig *r)
{
    open_host(r, 0, NULL);
    open_host(r, 1, NULL);
    show(r);
    seed(r);
}

#endif
