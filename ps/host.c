/* One copy of one shard: the core decides (shard.h), this file holds the blocks and does it. Their
 * weights lie one after the other without padding, so a pull is one run of floats. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "ps/host_private.h"
#include "ps/rules.h"

#define RESEND_MS 2000

void ps_shard_blocks(const struct layout *l, uint32_t shards, uint32_t shard, uint32_t *first,
                     uint32_t *count)
{
    layout_shard(l, shards, shard, first, count);
}

void host_fail(struct ps_host *h, int code, const char *text)
{
    h->config.fail(h->config.arg, code, ps_host_version(h), text);
}

static size_t contribution_bytes(const struct ps_host *h)
{
    return h->given[h->block_count] + 64;
}

/* ---- actions ---- */
/* Whether a multiple of ram_every lies in the round before this version, or inside the round after
 * it. The lanes' snapshots of that round are useless without the version. */
static bool ram_due(const struct msg_plan *p, uint64_t version)
{
    uint32_t every = MAX(p->ram_every, 1u);
    return !version ||
           (plan_steps(p, version + 1) - 1) / every > plan_steps(p, version - 1) / every;
}

static void save_ram(struct ps_host *h)
{
    if (h->config.ram && host_fetch(h))
        ps_ram_save(h->config.ram, shard_version(h->core), shard_generation(h->core), host_past(h),
                    h->weights, h->floats, h->slots, h->floats * h->slot_count);
}

void ps_host_ram_on_request(struct ps_host *h)
{
    h->ram_on_request = true;
}

void ps_host_save_ram(struct ps_host *h)
{
    bool published;
    shard_published(h->core, &published);
    if (published)
        save_ram(h);
}

static bool saves_this_version(const struct ps_host *h)
{
    return !h->ram_on_request && ram_due(h->config.plan, shard_version(h->core));
}

void ps_host_use_ram(struct ps_host *h, struct ps_ram *ram)
{
    h->config.ram = ram;
    if (saves_this_version(h))
        ps_host_save_ram(h);
}

static void publish(struct ps_host *h)
{
    if (saves_this_version(h))
        save_ram(h);
    failpoint(FAIL_PS_PUBLISH);
    host_snapshot(h);
    host_answer_pulls(h);
}

/* In a block of that version: no optimizer has touched the first one. */
static unsigned slots_of(const struct ps_host *h, uint64_t version)
{
    return version ? h->slot_count : 0;
}

static void send_block(struct ps_host *h, const struct shard_action *a)
{
    struct msg_block m = {.view = shard_view(h->core),
                          .generation = shard_generation(h->core),
                          .shard = h->config.shard,
                          .version = a->version,
                          .block = a->block};
    uint64_t at = h->start[a->block], n = h->start[a->block + 1] - at;
    struct bytes piece[2 + CKPT_SLOTS_MAX] = {{h->weights + at, bytes_of(n)}};
    struct ckpt_past past = host_past(h);
    unsigned pieces = 1;
    for (unsigned k = 0; k < slots_of(h, a->version); k++)
        piece[pieces++] = (struct bytes){h->slots + k * h->floats + at, bytes_of(n)};
    if (h->settings)
        piece[pieces++] = (struct bytes){&past, sizeof past};
    failpoint(FAIL_PS_COPY);
    h->config.send(h->config.arg, a->slot, MSG_BLOCK, &m, piece, pieces);
}

static void send_prepared(struct ps_host *h, const struct shard_action *a)
{
    struct msg_prepared m = a->u.prepared;
    struct bytes pieces[2] = {0};
    unsigned count = 0;
    m.skipped = host_past(h).skipped;
    if (!host_settings_agree(h, m.cover, m.cover_count, a->name_index))
        return;
    if (m.cover_count > 0) {
        host_measure(h, m.version, m.cover, m.cover_count, a->name_index);
        m.nonfinite = h->measure.nonfinite;
        m.nonfinite_block = h->measure.nonfinite_block;
        if (m.nonfinite)
            m.nonfinite_lanes = host_lanes_not_finite(h, a);
        m.norm_count = h->block_count;
        if (h->block_count > 0)
            pieces[count++] = (struct bytes){h->norms, h->block_count * sizeof(double)};
        if (phases_ramp(&h->config.plan->phases, m.version) > 0) {
            if (h->config.plan->phases.limited)
                host_count_within_limits(h);
            else
                h->numbers->count_magnitudes(h);
            m.bin_count = MAGNITUDE_BINS;
            pieces[count++] = (struct bytes){h->bins, sizeof h->bins};
        }
        failpoint(FAIL_PS_PREPARED);
    }
    if (!h->fault.code)
        h->config.send(h->config.arg, PS_TO_COORDINATOR, MSG_PREPARED, &m, pieces, count);
}

static void send_replicate(struct ps_host *h, const struct shard_action *a)
{
    struct msg_replicate m = a->u.replicate;
    if (!m.with_data[0] && !m.with_data[1]) {
        h->config.send(h->config.arg, a->slot, MSG_REPLICATE, &m, NULL, 0);
        return;
    }
    uint32_t at = 0, most = h->config.blocks_at_once ? h->config.blocks_at_once : PS_BLOCKS_AT_ONCE;
    do {
        host_works(h);
        m.block_first = at;
        m.block_count = MIN(h->block_count - at, most);
        struct bytes data[2] = {{h->contribution[a->name_index[0]] + h->given[at],
                                 h->given[at + m.block_count] - h->given[at]}};
        unsigned pieces = data[0].size > 0;
        if (h->settings)
            data[pieces++] =
                (struct bytes){host_settings(h, a->name_index[0]), host_settings_bytes(h)};
        h->config.send(h->config.arg, a->slot, MSG_REPLICATE, &m, data, pieces);
        at += m.block_count;
    } while (at < h->block_count);
}

/* Memory that the round did not use goes back to the system: another cut of the lanes, or a gang
 * that was launched again, has left it. */
static void forget_contributions(struct ps_host *h)
{
    h->measure.have = false;
    for (unsigned i = 0; i < NAMES_LIMIT; i++)
        if (h->contribution[i] && !h->stored[i]) {
            pages_free(h->contribution[i], contribution_bytes(h));
            h->contribution[i] = NULL;
        }
    memset(h->stored, 0, sizeof h->stored);
}

static void act(struct ps_host *h, const struct shard_action *a)
{
    if (h->own && own_act(h, a))
        return;
    switch (a->kind) {
    case SHARD_LOAD_BASE: host_load_base(h, a->version); break;
    case SHARD_APPLY: host_apply(h, a); break;
    case SHARD_DROP:
        forget_contributions(h);
        if (a->index == SHARD_ALL) /* what it began with is void, too */
            h->past = (struct ckpt_past){.norm = -1};
        break;
    case SHARD_PUBLISH: publish(h); break;
    case SHARD_SAVE: host_save(h); break;
    case SHARD_SEND_REPLICATE: send_replicate(h, a); break;
    case SHARD_SEND_ACK: h->config.send(h->config.arg, a->slot, MSG_ACK, &a->u.ack, NULL, 0); break;
    case SHARD_SEND_BLOCK: send_block(h, a); break;
    case SHARD_SEND_PREPARED: send_prepared(h, a); break;
    case SHARD_FAIL: host_fail(h, ERR_JOB, a->u.text); break;
    }
}

void host_run(struct ps_host *h)
{
    for (;;) {
        h->base_loaded = false;
        for (unsigned i = 0; i < h->out->count && !h->fault.code; i++)
            act(h, &h->out->action[i]);
        if (!h->base_loaded)
            break;
        shard_loaded(h->core, now(h), h->view.base, h->out);
    }
    host_answer_pulls(h);
}

/* ---- events ---- */
static bool store_at(struct ps_host *h, uint16_t index, struct err *err)
{
    if (!h->contribution[index])
        h->contribution[index] = pages_alloc(contribution_bytes(h), err);
    h->stored[index] = true;
    return h->contribution[index] != NULL;
}

static bool has_blocks(const struct ps_host *h, uint32_t first, uint32_t count)
{
    return first <= h->block_count && count <= h->block_count - first;
}

/* Blocks [first, first + count) of this shard, and exactly what a contribution has of them as
 * payload. */
static bool sound(const struct ps_host *h, uint32_t first, uint32_t count, size_t payload_size)
{
    return has_blocks(h, first, count) && payload_size == h->given[first + count] - h->given[first];
}

/* To a rank that gives or offers its sums to a copy that waits for seeds. */
static void ask_for_seed(struct ps_host *h, void *peer, uint32_t view, uint32_t generation,
                         uint32_t first, uint32_t count)
{
    struct msg_pull like = {
        .view = view, .generation = generation, .block_first = first, .block_count = count};
    if (shard_needs_seed(h->core) && view == shard_view(h->core) && RULE_NEEDSEED)
        host_send_reply(h, peer, &like, PULL_NEED_SEED, 0);
}

static void on_offer(struct ps_host *h, void *peer, const struct msg_offer *m)
{
    struct msg_wanted wanted;
    if (shard_on_offer(h->core, m, &wanted))
        h->config.wanted(h->config.arg, peer, &wanted);
    else
        ask_for_seed(h, peer, m->view, m->generation, m->block_first, m->block_count);
}

static bool admit(struct ps_host *h, void *peer, const struct msg_contribute *m, uint16_t *index)
{
    enum shard_verdict verdict = shard_on_contribute(h->core, m, index);
    if (verdict == SHARD_STALE)
        ask_for_seed(h, peer, m->view, m->generation, m->block_first, m->block_count);
    return verdict == SHARD_STORE;
}

static void stored(struct ps_host *h, const struct msg_contribute *m, uint16_t index)
{
    failpoint(FAIL_PS_STORE);
    shard_stored(h->core, now(h), index, m->block_first, m->block_count, h->out);
    host_run(h);
}

static void on_contribute(struct ps_host *h, void *peer, const struct msg_contribute *m,
                          const uint8_t *payload, size_t size)
{
    uint16_t index;
    struct err err = ERR_INIT;
    size_t behind = host_settings_bytes(h), data = size - behind;
    if (size < behind || !sound(h, m->block_first, m->block_count, data)) {
        log_warn(h->config.log,
                 "ignored a contribution to shard %u: %zu bytes do not match its %u blocks",
                 h->config.shard, size, m->block_count);
        return;
    }
    if (!admit(h, peer, m, &index))
        return;
    if (!store_at(h, index, &err)) {
        host_fail(h, ERR_NO_MEMORY, err.text);
        return;
    }
    if (behind && !host_settings_take(h, index, m->name.lanes, &m->totals, payload + data))
        return;
    if (data)
        memcpy(h->contribution[index] + h->given[m->block_first], payload, data);
    stored(h, m, index);
}

void ps_host_give_sum(struct ps_host *h, void *peer, const struct msg_contribute *m,
                      struct memory sum, const void *settings)
{
    uint16_t index;
    if (!admit(h, peer, m, &index) || !host_store_sum(h, index, m, sum))
        return;
    if (!h->settings || host_settings_take(h, index, m->name.lanes, &m->totals, settings))
        stored(h, m, index);
}

static void on_replicate(struct ps_host *h, uint8_t slot, uint32_t instance,
                         const struct msg_replicate *m, const uint8_t *payload, size_t size)
{
    uint16_t index[NAMES_LIMIT];
    struct err err = ERR_INIT;
    unsigned with_data =
        (unsigned)(__builtin_popcountll(m->with_data[0]) + __builtin_popcountll(m->with_data[1]));
    size_t behind = with_data ? host_settings_bytes(h) : 0, data = size - behind;
    if (with_data > 1 || size < behind ||
        !sound(h, m->block_first, with_data ? m->block_count : 0, data)) {
        log_warn(
            h->config.log,
            "ignored a message from slot %u: %zu bytes for shard %u do not match its %u blocks",
            slot, size, h->config.shard, m->block_count);
        return;
    }
    if (shard_on_replicate(h->core, slot, instance, m, index) != SHARD_STORE)
        return;
    for (unsigned n = 0; n < m->name_count; n++) {
        if (!(m->with_data[n / 64] >> (n % 64) & 1) || index[n] == UINT16_MAX)
            continue;
        if (!store_at(h, index[n], &err)) {
            host_fail(h, ERR_NO_MEMORY, err.text);
            return;
        }
        if (behind &&
            !host_settings_take(h, index[n], m->name[n].lanes, &m->totals[n], payload + data))
            return;
        if (data)
            memcpy(h->contribution[index[n]] + h->given[m->block_first], payload, data);
    }
    shard_replicated(h->core, now(h), slot, m, index, h->out);
    host_run(h);
}

static void on_block(struct ps_host *h, uint8_t slot, uint32_t instance, const struct msg_block *m,
                     const uint8_t *payload, size_t size)
{
    if (m->block >= h->block_count)
        return;
    uint64_t at = h->start[m->block], n = h->start[m->block + 1] - at;
    unsigned slots = slots_of(h, m->version);
    size_t data = bytes_of(n) * (1 + slots);
    if (size != data + (h->settings ? sizeof h->past : 0))
        return;
    enum shard_verdict v = shard_on_block(h->core, slot, instance, m);
    if (v != SHARD_STORE && v != SHARD_DUPLICATE)
        return;
    if (v == SHARD_STORE) {
        host_keep(h, m->block);
        memcpy(h->weights + at, payload, bytes_of(n));
        for (unsigned k = 0; k < slots; k++)
            memcpy(h->slots + k * h->floats + at, payload + (k + 1) * bytes_of(n), bytes_of(n));
        for (unsigned k = slots; k < h->slot_count; k++)
            memset(h->slots + k * h->floats + at, 0, bytes_of(n));
        if (h->settings)
            memcpy(&h->past, payload + data, sizeof h->past);
        failpoint(FAIL_PS_COPY);
    }
    shard_block_stored(h->core, now(h), m->block, h->out);
    host_run(h);
}

static void on_seed(struct ps_host *h, const struct msg_seed *m, const uint8_t *payload,
                    size_t size)
{
    if (!has_blocks(h, m->block_first, m->block_count) ||
        size != bytes_of(h->start[m->block_first + m->block_count] - h->start[m->block_first]) ||
        shard_on_seed(h->core, m) != SHARD_STORE)
        return;
    for (uint32_t b = m->block_first; b < m->block_first + m->block_count; b++)
        host_keep(h, b);
    if (size)
        memcpy(h->weights + h->start[m->block_first], payload, size);
    shard_seeded(h->core, now(h), m->block_first, m->block_count, h->out);
    host_run(h);
}

void ps_host_message(struct ps_host *h, uint8_t from_slot, uint32_t from_instance, void *peer,
                     enum msg_type type, const void *m, const uint8_t *payload, size_t size)
{
    log_debug(h->config.log, "%s for shard %u from slot %u; state %d, version %llu",
              msg_type_name(type), h->config.shard, from_slot, shard_state(h->core),
              (unsigned long long)shard_version(h->core));
    if (h->own && own_message(h, from_slot, from_instance, type, m, (struct bytes){payload, size}))
        return;
    switch (type) {
    case MSG_CONTRIBUTE: on_contribute(h, peer, m, payload, size); break;
    case MSG_OFFER: on_offer(h, peer, m); break;
    case MSG_REPLICATE: on_replicate(h, from_slot, from_instance, m, payload, size); break;
    case MSG_BLOCK: on_block(h, from_slot, from_instance, m, payload, size); break;
    case MSG_SEED: on_seed(h, m, payload, size); break;
    case MSG_PULL: host_on_pull(h, peer, m); break;
    case MSG_ACK:
        shard_on_ack(h->core, now(h), from_slot, from_instance, m, h->out);
        host_run(h);
        break;
    case MSG_SUM:
        shard_on_sum(h->core, now(h), m, h->out);
        host_run(h);
        break;
    case MSG_SAVE:
        shard_on_save(h->core, now(h), m, h->out);
        host_run(h);
        break;
    case MSG_COMMIT:
        shard_on_commit(h->core, now(h), m, h->out);
        host_run(h);
        break;
    default: break;
    }
}

void ps_host_view(struct ps_host *h, const struct view *view)
{
    h->view = *view;
    shard_on_view(h->core, now(h), view, h->out);
    host_run(h);
}

void ps_host_linked(struct ps_host *h, uint8_t slot)
{
    if (h->own)
        own_linked(h, slot);
    shard_on_link(h->core, now(h), slot, h->out);
    host_run(h);
}

void ps_host_busy(struct ps_host *h, uint8_t slot)
{
    shard_on_busy(h->core, now(h), slot);
}

void ps_host_tick(struct ps_host *h)
{
    if (h->own)
        own_tick(h);
    host_retry_load(h);
    shard_on_tick(h->core, now(h), h->out);
    host_run(h);
}

uint64_t ps_host_version(const struct ps_host *h)
{
    return shard_version(h->core);
}

/* ---- opening ---- */
static int allocate(struct ps_host *h, const struct shard_config *core, struct err *err)
{
    h->start = calloc(h->block_count + 1, sizeof *h->start);
    h->given = calloc(h->block_count + 1, sizeof *h->given);
    h->pieces = calloc(h->block_count + 1, sizeof *h->pieces);
    h->norms = calloc(h->block_count + 1, sizeof *h->norms);
    h->out = malloc(sizeof *h->out);
    void *memory = aligned_alloc(16, (shard_size(core) + 15) & ~(size_t)15);
    if (!h->start || !h->given || !h->pieces || !h->norms || !h->out || !memory) {
        free(memory);
        return err_set(err, ERR_NO_MEMORY, "no memory for shard %u", h->config.shard);
    }
    h->core = shard_init(memory, core);
    for (uint32_t b = 0; !core->own && b < h->block_count; b++) {
        h->start[b + 1] = h->start[b] + block_at(h, b)->elems;
        h->given[b + 1] =
            h->given[b] +
            (host_is_frozen(h, b) ? 0 : encoding_bytes(encoding_at(h, b), block_at(h, b)->elems));
    }
    h->floats = h->start[h->block_count];
    struct {
        float **to;
        uint64_t floats;
    } wanted[] = {{&h->weights, h->floats + 16},
                  {&h->slots, h->floats * h->slot_count + 16},
                  {&h->summed, BLOCK_ELEMS},
                  {&h->scratch, HOST_SUM_FLOATS * LANE_DEPTH_MAX},
                  {&h->decoded, HOST_SUM_FLOATS * COVER_LIMIT}};
    for (unsigned i = 0; i < ARRAY_LEN(wanted); i++) {
        *wanted[i].to = pages_alloc(bytes_of(wanted[i].floats), err);
        if (!*wanted[i].to)
            return ERR_NO_MEMORY;
    }
    return 0;
}

static struct optim_config optim_of(const struct msg_plan *p, const struct declaration *d)
{
    struct optim_config c = p->optim;
    optim_declare(&c, &d->optimizer);
    return c;
}

uint64_t ps_state_floats(const struct msg_plan *plan, const struct declaration *d, uint32_t shard)
{
    const struct layout *l = &d->layout;
    struct optim_config optim = optim_of(plan, d);
    uint32_t first, count;
    uint64_t floats = 0;
    ps_shard_blocks(l, plan->shard_count, shard, &first, &count);
    for (uint32_t b = first; b < first + count; b++)
        floats += l->blocks[b].elems;
    return floats * (1 + optim_slots(&optim));
}

int ps_host_open(const struct ps_host_config *config, struct ps_host **out, struct err *err)
{
    const struct msg_plan *p = config->plan;
    struct ps_host *h = calloc(1, sizeof *h);
    if (!h)
        return err_set(err, ERR_NO_MEMORY, "no memory for shard %u", config->shard);
    pthread_mutex_init(&h->keep, NULL);
    h->config = *config;
    h->numbers = &numbers_on_host;
    h->layout = &config->declaration->layout;
    h->optim = optim_of(p, config->declaration);
    h->slot_count = optim_slots(&h->optim);
    ps_shard_blocks(h->layout, p->shard_count, config->shard, &h->block_first, &h->block_count);
    struct shard_config core = {.slot = config->slot,
                                .instance = config->instance,
                                .shard = config->shard,
                                .lanes = p->lanes,
                                .own = p->own,
                                .block_count = h->block_count,
                                .resend_ms = RESEND_MS};
    int rc = allocate(h, &core, err);
    if (rc == 0)
        rc = p->own ? own_open(h, err) : host_settings_open(h, err);
    if (rc < 0) {
        ps_host_close(h);
        return rc;
    }
    *out = h;
    return 0;
}

void ps_host_close(struct ps_host *h)
{
    if (!h)
        return;
    ps_host_forget(h, NULL);
    host_drop_load(h);
    host_drop_snapshots(h);
    pages_free(h->weights, bytes_of(h->floats + 16));
    pages_free(h->slots, bytes_of(h->floats * h->slot_count + 16));
    pages_free(h->summed, bytes_of(BLOCK_ELEMS));
    pages_free(h->scratch, bytes_of(HOST_SUM_FLOATS * LANE_DEPTH_MAX));
    pages_free(h->decoded, bytes_of(HOST_SUM_FLOATS * COVER_LIMIT));
    for (unsigned i = 0; i < NAMES_LIMIT; i++)
        pages_free(h->contribution[i], contribution_bytes(h));
    pthread_mutex_destroy(&h->keep);
    own_close(h->own);
    free(h->resident);
    free(h->core);
    free(h->start);
    free(h->given);
    free(h->pieces);
    free(h->norms);
    free(h->settings);
    free(h->out);
    free(h);
}
