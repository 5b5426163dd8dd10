/* The host in an own-loop run: a version is the sum of one round, and every payload is sparse
 * (lib/base/training/sparse.h). There are no weights, slots, seeds or checkpoint parts.
 *
 * Two shortcuts keep the link busy. Unit tests and runs with kills cover them, but the simulator
 * does not.
 *
 * - A primary forwards each piece when it arrives. After a new view or connection, it sends the
 *   whole contribution again.
 * - A rank fetches large sums before their commit. These early sums name their contributions, and
 *   count only if the published record names the same ones. The server keeps the contributions,
 *   because the round may still get another cover. */
#include <stdlib.h>
#include <string.h>

#include "ps/host_private.h"
#include "ps/sums.h"

/* 1 MiB of data in one message: it stays in the cache from the sum to the socket */
#define OWN_BLOCKS_AT_ONCE 4
#define SPAN_BYTES sizeof(uint32_t) /* in front of a BLOCK's payload: how many blocks it spans */
/* A contribution that begins with a smaller piece goes to the copies in one go. */
#define FORWARD_BYTES_MIN ((size_t)32 << 10)

/* Of a contribution whose pieces a primary forwards as they come. */
struct forwarding {
    uint32_t view;  /* of its first piece; 0: none has come */
    uint32_t slots; /* bits: those that were sent every piece so far */
};

struct own_host {
    struct sum_pool pool;
    struct block_set version;
    bool lazy;   /* some of its blocks may not be added up yet */
    bool wanted; /* it was made or read since the last tick */
    struct block_set given[NAMES_LIMIT];
    struct name name[NAMES_LIMIT]; /* whose blocks these are */
    uint8_t *table;                /* of the payload that is being sent, behind SPAN_BYTES */
    float *early;                  /* the blocks of one early sum */
    struct forwarding forwarding[NAMES_LIMIT];
};

static void out_of_memory(struct ps_host *h)
{
    /* With a fault, nothing of a version that is not whole leaves this copy. */
    err_set(
        &h->fault, ERR_NO_MEMORY,
        "no memory for the sums of shard %u, which holds %zu MiB; give its machine more memory, "
        "or raise ps_shards",
        h->config.shard, h->own->pool.bytes >> 20);
    host_fail(h, ERR_NO_MEMORY, h->fault.text);
}

static uint32_t blocks_at_once(const struct ps_host *h)
{
    return h->config.blocks_at_once ? h->config.blocks_at_once : OWN_BLOCKS_AT_ONCE;
}

static void forget(struct block_set *set)
{
    block_set_clear(set, 0, set->block_count);
}

/* A copy in the making gets the version in pieces of blocks_at_once present blocks. */
static void version_changed(struct ps_host *h)
{
    uint32_t most = blocks_at_once(h), pieces = (h->own->version.present + most - 1) / most;
    shard_set_copy_pieces(h->core, MAX(pieces, 1U));
}

/* ---- out ---- */
/* The blocks of `set` from `first` on as h->pieces, as many as one message takes. Lowers *count to
 * what they span. Returns the number of pieces; 0: out of memory. */
static unsigned gather(struct ps_host *h, struct block_set *set, uint32_t first, uint32_t *count)
{
    uint8_t *table = h->own->table + SPAN_BYTES;
    size_t room = bytes_of((uint64_t)blocks_at_once(h) * BLOCK_ELEMS);
    uint32_t present = 0;
    for (uint32_t b = block_set_next(set, first); b < first + *count;
         b = block_set_next(set, b + 1)) {
        const struct addend *a = set == &h->own->version ? block_set_sum(set, b) : set->at[b];
        if (!a) {
            out_of_memory(h);
            return 0;
        }
        size_t bytes = encoding_bytes((enum encoding)a->encoding, a->elems);
        if (bytes > room) {
            *count = b - first;
            break;
        }
        room -= bytes;
        bool raw = set != &h->own->version && a->encoding != encoding_at(h, b);
        sparse_put_entry(table, present, b - first, a->elems | (raw ? SPARSE_RAW : 0));
        h->pieces[++present] = (struct bytes){a->data, bytes};
    }
    sparse_put_head(table, present);
    h->pieces[0] = (struct bytes){table, sparse_table_bytes(present)};
    return present + 1;
}

void own_send_reply(struct ps_host *h, void *peer, struct msg_pullreply *m)
{
    h->own->wanted = true;
    unsigned pieces =
        h->fault.code ? 0 : gather(h, &h->own->version, m->block_first, &m->block_count);
    if (pieces)
        h->config.reply(h->config.arg, peer, m, h->pieces, pieces);
}

/* As gather, for the sum of contributions that are not committed. It makes two pieces. */
static void gather_early(struct ps_host *h, const struct shard_early *e, uint32_t first,
                         uint32_t *count)
{
    struct own_host *own = h->own;
    const struct block_set *sets[COVER_LIMIT];
    uint32_t present = 0, elems = 0, i = 0, room = blocks_at_once(h) * BLOCK_ELEMS;
    for (uint16_t k = 0; k < e->count; k++)
        sets[k] = &own->given[e->index[k]];
    for (; i < *count && elems + block_at(h, first + i)->elems <= room; i++) {
        uint32_t used = block_sets_sum(sets, e->count, first + i, own->early + elems);
        if (used)
            sparse_put_entry(own->table, present++, i, used);
        elems += used;
    }
    *count = i;
    sparse_put_head(own->table, present);
    h->pieces[0] = (struct bytes){own->table, sparse_table_bytes(present)};
    h->pieces[1] = (struct bytes){own->early, bytes_of(elems)};
}

void own_send_early(struct ps_host *h, void *peer, struct msg_pull *m)
{
    struct shard_early e;
    uint32_t ready = h->fault.code ? 0 : shard_early_blocks(h->core, m, &e);
    while (ready > 0 && !(h->config.full && h->config.full(h->config.arg, peer))) {
        struct msg_pullreply r = {.view = m->view,
                                  .generation = m->generation,
                                  .shard = h->config.shard,
                                  .status = PULL_EARLY,
                                  .version = m->version,
                                  .record.cover_count = e.count,
                                  .block_first = m->block_first,
                                  .block_count = ready};
        memcpy(r.record.cover, e.cover, e.count * sizeof e.cover[0]);
        host_works(h);
        gather_early(h, &e, r.block_first, &r.block_count);
        h->config.reply(h->config.arg, peer, &r, h->pieces, 2);
        m->block_first += r.block_count;
        m->block_count -= r.block_count;
        ready -= r.block_count;
    }
}

static void send_block(struct ps_host *h, const struct shard_action *a)
{
    struct block_set *version = &h->own->version;
    uint64_t before = (uint64_t)a->block * blocks_at_once(h);
    struct msg_block m = {.view = shard_view(h->core),
                          .generation = shard_generation(h->core),
                          .shard = h->config.shard,
                          .version = a->version,
                          .block = a->block ? block_set_nth(version, before) : 0};
    uint32_t span = block_set_nth(version, before + blocks_at_once(h)) - m.block;
    unsigned pieces = span ? gather(h, version, m.block, &span) : 0;
    if (!pieces)
        return;
    struct writer w = writer_over(h->own->table, SPAN_BYTES);
    put_u32(&w, span);
    h->pieces[0] = (struct bytes){h->own->table, SPAN_BYTES + h->pieces[0].size};
    failpoint(FAIL_PS_COPY);
    h->config.send(h->config.arg, a->slot, MSG_BLOCK, &m, h->pieces, pieces);
}

/* The link would idle until the contribution is whole. The core need not know: it believes only
 * the copy's ACK, and has all sent again if that lacks the name. */
static void forward(struct ps_host *h, uint16_t index, const struct msg_contribute *m,
                    struct bytes payload)
{
    struct forwarding *f = &h->own->forwarding[index];
    bool is_worth = payload.size >= FORWARD_BYTES_MIN && m->block_count < h->block_count;
    if (f->view == 0)
        *f = (struct forwarding){m->view, is_worth ? UINT32_MAX : 0};
    f->slots &= f->view == m->view ? shard_far_copies(h->core, index) : 0;
    if (!f->slots)
        return;
    const struct msg_replicate piece = {.view = m->view,
                                        .generation = m->generation,
                                        .shard = m->shard,
                                        .version = m->round,
                                        .name_count = 1,
                                        .name = {m->name},
                                        .totals = {*shard_totals(h->core, index)},
                                        .with_data = {1},
                                        .block_first = m->block_first,
                                        .block_count = m->block_count};
    for (uint32_t slots = f->slots; slots; slots &= slots - 1)
        h->config.send(h->config.arg, (uint8_t)__builtin_ctz(slots), MSG_REPLICATE, &piece,
                       &payload, 1);
}

void own_linked(struct ps_host *h, uint8_t slot)
{
    for (unsigned i = 0; slot < SLOTS_LIMIT && i < NAMES_LIMIT; i++)
        h->own->forwarding[i].slots &= ~(1U << slot);
}

static void send_contribution(struct ps_host *h, const struct shard_action *a)
{
    struct msg_replicate m = a->u.replicate;
    struct forwarding *f = &h->own->forwarding[a->name_index[0]];
    bool is_forwarded = f->view == m.view && f->slots >> a->slot & 1;
    f->slots &= ~(1U << a->slot);
    m.block_first = is_forwarded ? h->block_count : 0;
    do {
        host_works(h);
        m.block_count = h->block_count - m.block_first;
        unsigned pieces =
            gather(h, &h->own->given[a->name_index[0]], m.block_first, &m.block_count);
        h->config.send(h->config.arg, a->slot, MSG_REPLICATE, &m, h->pieces, pieces);
        m.block_first += m.block_count;
    } while (m.block_first < h->block_count);
}

static void send_prepared(struct ps_host *h, const struct shard_action *a)
{
    struct msg_prepared m = a->u.prepared;
    if (m.cover_count > 0) {
        host_measure(h, m.version, m.cover, m.cover_count, a->name_index);
        m.nonfinite = h->measure.nonfinite;
        m.nonfinite_block = h->measure.nonfinite_block;
        m.nonfinite_lanes = (struct lane_range){0, h->config.plan->lanes};
        failpoint(FAIL_PS_PREPARED);
    }
    h->config.send(h->config.arg, PS_TO_COORDINATOR, MSG_PREPARED, &m, NULL, 0);
}

/* ---- numbers ---- */
static void measure(struct ps_host *h, const struct name *cover, uint16_t count,
                    const uint16_t *index)
{
    const struct block_set *sets[COVER_LIMIT];
    bool large = false;
    (void)cover;
    for (uint16_t i = 0; i < count; i++) {
        sets[i] = &h->own->given[index[i]];
        large = large || sets[i]->large > 0;
    }
    for (uint32_t from = 0; large && from < h->block_count;) {
        uint32_t b = h->block_count;
        for (uint16_t i = 0; i < count; i++) {
            uint32_t next = sets[i]->large ? block_set_next(sets[i], from) : b;
            b = MIN(b, next);
        }
        host_works(h);
        if (b < h->block_count && !host_is_state(h, b))
            host_measured(h, b, 0, block_sets_nonfinite(sets, count, b, h->summed));
        from = b + 1;
    }
}

static void apply(struct ps_host *h, const struct shard_action *a)
{
    struct own_host *own = h->own;
    forget(&own->version);
    for (uint16_t i = 0; i < a->u.record.cover_count && !h->fault.code; i++)
        if (!block_set_add(&own->version, &own->given[a->name_index[i]]))
            out_of_memory(h);
    own->lazy = own->wanted = true;
    version_changed(h);
    sum_pool_trim(&own->pool);
}

static const struct numbers_ops numbers_own = {.measure = measure, .apply = apply};

/* A version that nobody reads, or that all have read early, would keep all its addends. */
static void shrink_version(struct ps_host *h, uint32_t first, uint32_t count)
{
    struct block_set *version = &h->own->version;
    for (uint32_t b = block_set_next(version, first); b < first + count;
         b = block_set_next(version, b + 1)) {
        host_works(h);
        if (!block_set_shrink(version, b))
            return; /* whoever reads it tries again */
    }
}

void own_tick(struct ps_host *h)
{
    struct own_host *own = h->own;
    bool idle = own->lazy && !own->wanted;
    own->wanted = false;
    if (!idle)
        return;
    own->lazy = false;
    shrink_version(h, 0, h->block_count);
}

static void forget_contributions(struct ps_host *h)
{
    h->measure.have = false;
    memset(h->own->forwarding, 0, sizeof h->own->forwarding);
    for (unsigned i = 0; i < NAMES_LIMIT; i++)
        forget(&h->own->given[i]);
}

bool own_act(struct ps_host *h, const struct shard_action *a)
{
    switch (a->kind) {
    case SHARD_LOAD_BASE:
        forget_contributions(h);
        forget(&h->own->version);
        version_changed(h);
        return true;
    case SHARD_DROP: forget_contributions(h); return true;
    case SHARD_PUBLISH:
        failpoint(FAIL_PS_PUBLISH);
        host_answer_pulls(h);
        return true;
    case SHARD_SAVE: return true;
    case SHARD_SEND_REPLICATE:
        if (a->u.replicate.with_data[0])
            send_contribution(h, a);
        return a->u.replicate.with_data[0] != 0;
    case SHARD_SEND_BLOCK: send_block(h, a); return true;
    case SHARD_SEND_PREPARED: send_prepared(h, a); return true;
    default: return false;
    }
}

/* ---- in ---- */
/* encoding: of parameters. False, with a warning, unless `payload` is sound and nothing more. */
static bool open_payload(struct ps_host *h, enum msg_type type, struct sparse_reader *reader,
                         struct sparse_range range, struct bytes payload)
{
    bool inside = range.first <= h->block_count && range.count <= h->block_count - range.first;
    range.layout = h->layout;
    range.first += h->block_first;
    if (inside && sparse_open(reader, range, payload.data, payload.size) &&
        reader->bytes == payload.size)
        return true;
    log_warn(h->config.log,
             "ignored a %s message to shard %u: %zu bytes do not match its %u blocks",
             msg_type_name(type), h->config.shard, payload.size, range.count);
    return false;
}

static struct sparse_range given_range(const struct ps_host *h, uint32_t first, uint32_t count)
{
    return (struct sparse_range){
        .first = first, .count = count, .encoding = (enum encoding)h->config.plan->encoding};
}

static bool store(struct ps_host *h, uint16_t index, const struct name *name, uint32_t first,
                  struct sparse_reader *payload)
{
    struct own_host *own = h->own;
    if (!name_eq(&own->name[index], name)) { /* one that never became whole has made room */
        forget(&own->given[index]);
        own->forwarding[index] = (struct forwarding){0};
    }
    if (own->lazy)
        shrink_version(h, first, payload->range.count);
    own->name[index] = *name;
    if (block_set_store(&own->given[index], first, payload))
        return true;
    out_of_memory(h);
    return false;
}

static void on_contribute(struct ps_host *h, const struct msg_contribute *m, struct bytes payload)
{
    struct sparse_reader reader;
    uint16_t index = 0;
    if (!open_payload(h, MSG_CONTRIBUTE, &reader, given_range(h, m->block_first, m->block_count),
                      payload) ||
        shard_on_contribute(h->core, m, &index) != SHARD_STORE ||
        !store(h, index, &m->name, m->block_first, &reader))
        return;
    failpoint(FAIL_PS_STORE);
    forward(h, index, m, payload);
    shard_stored(h->core, now(h), index, m->block_first, m->block_count, h->out);
    host_run(h);
}

/* A primary sends the data of one name at most, the first. */
static void on_replicate(struct ps_host *h, uint8_t slot, uint32_t instance,
                         const struct msg_replicate *m, struct bytes payload)
{
    struct sparse_reader reader;
    uint16_t index[NAMES_LIMIT];
    if (m->with_data[0] != 1 || m->with_data[1] || m->name_count == 0 ||
        !open_payload(h, MSG_REPLICATE, &reader, given_range(h, m->block_first, m->block_count),
                      payload) ||
        shard_on_replicate(h->core, slot, instance, m, index) != SHARD_STORE)
        return;
    if (index[0] != UINT16_MAX && !store(h, index[0], &m->name[0], m->block_first, &reader))
        return;
    if (index[0] != UINT16_MAX)
        h->own->forwarding[index[0]] = (struct forwarding){.view = m->view};
    shard_replicated(h->core, now(h), slot, m, index, h->out);
    host_run(h);
}

static void on_block(struct ps_host *h, uint8_t slot, uint32_t instance, const struct msg_block *m,
                     struct bytes payload)
{
    struct reader r = reader_over(payload.data, payload.size);
    struct sparse_range range = {.first = m->block, .count = get_u32(&r)};
    struct sparse_reader reader;
    if (r.bad || !open_payload(h, MSG_BLOCK, &reader, range,
                               (struct bytes){r.data + r.pos, reader_left(&r)}))
        return;
    enum shard_verdict verdict = shard_on_block(h->core, slot, instance, m);
    if (verdict != SHARD_STORE && verdict != SHARD_DUPLICATE)
        return;
    block_set_clear(&h->own->version, range.first, range.count);
    if (!block_set_store(&h->own->version, range.first, &reader)) {
        out_of_memory(h);
        return;
    }
    version_changed(h);
    failpoint(FAIL_PS_COPY);
    shard_blocks_stored(h->core, now(h), range.first, range.count, h->out);
    host_run(h);
}

bool own_message(struct ps_host *h, uint8_t from_slot, uint32_t from_instance, enum msg_type type,
                 const void *m, struct bytes payload)
{
    const struct msg_replicate *replicate = m;
    switch (type) {
    case MSG_CONTRIBUTE: on_contribute(h, m, payload); return true;
    case MSG_REPLICATE:
        if (!replicate->with_data[0] && !replicate->with_data[1])
            return false;
        on_replicate(h, from_slot, from_instance, m, payload);
        return true;
    case MSG_BLOCK: on_block(h, from_slot, from_instance, m, payload); return true;
    case MSG_SEED: return true;
    default: return false;
    }
}

/* ---- opening ---- */
int own_open(struct ps_host *h, struct err *err)
{
    struct own_host *own = calloc(1, sizeof *own);
    uint8_t *table = malloc(SPAN_BYTES + sparse_table_bytes(h->block_count));
    float *early = malloc(bytes_of((uint64_t)blocks_at_once(h) * BLOCK_ELEMS));
    if (!own || !table || !early) {
        free(early);
        free(own);
        free(table);
        return err_set(err, ERR_NO_MEMORY, "no memory for shard %u", h->config.shard);
    }
    own->table = table;
    own->early = early;
    own->version = (struct block_set){.pool = &own->pool, .block_count = h->block_count};
    for (unsigned i = 0; i < NAMES_LIMIT; i++)
        own->given[i] = own->version;
    h->own = own;
    h->numbers = &numbers_own;
    h->past.norm = -1;
    return 0;
}

void own_close(struct own_host *own)
{
    if (!own)
        return;
    block_set_fini(&own->version);
    for (unsigned i = 0; i < NAMES_LIMIT; i++)
        block_set_fini(&own->given[i]);
    sum_pool_fini(&own->pool);
    free(own->table);
    free(own->early);
    free(own);
}
