/* The codec: one function per struct names each field once, for both directions. A decoder checks
 * counts and enumerations as it goes; after a bad field everything reads as zero, so loops end, and
 * msg_decode refuses the whole. */
#include <math.h>
#include <string.h>

#include "lib/base/security/access.h"
#include "lib/net/codec.h"
#include "lib/net/msg.h"

/* ---- parts ---- */
static void process(struct codec *c, struct process_id *p)
{
    choice(c, &p->role, ROLE_JOIN);
    u8(c, &p->site);
    u16(c, &p->index);
    u32(c, &p->instance);
}

static void names(struct codec *c, uint16_t *count, struct name *list)
{
    count16(c, count, NAMES_LIMIT);
    for (unsigned i = 0; i < *count; i++)
        code_name(c, &list[i]);
}

static void records(struct codec *c, uint8_t *count, struct record *list)
{
    count8(c, count, RECORDS_LIMIT);
    for (unsigned i = 0; i < *count; i++)
        code_record(c, &list[i]);
}

static void fence(struct codec *c, uint32_t *view, uint32_t *generation, uint8_t *shard)
{
    u32(c, view);
    u32(c, generation);
    count8(c, shard, SHARDS_LIMIT - 1);
}

/* ---- messages ---- */
static void code_hello(struct codec *c, struct msg_hello *m)
{
    u16(c, &m->version_min);
    u16(c, &m->version_max);
    u64(c, &m->features);
    process(c, &m->who);
    text(c, m->job, sizeof m->job);
    text(c, m->build, sizeof m->build);
}

/* The highest bit says that the number of local steps follows. Other ranks have the bytes that they
 * always had. */
#define SAMPLES_AND_EVERY (1ull << 63)
static void samples_and_every(struct codec *c, struct msg_join *m)
{
    uint64_t samples = m->samples_per_pass | (c->w && m->every ? SAMPLES_AND_EVERY : 0);
    u64(c, &samples);
    m->samples_per_pass = samples & ~SAMPLES_AND_EVERY;
    if (!(samples & SAMPLES_AND_EVERY))
        return;
    u32(c, &m->every);
    if (m->every < 2 || m->every > PACE_EVERY_MAX)
        refuse(c);
}

static void code_join(struct codec *c, struct msg_join *m)
{
    process(c, &m->who);
    u64(c, &m->layout_hash);
    samples_and_every(c, m);
    for (unsigned i = 0; i < 2; i++) {
        u64(c, &m->ram_version[i]);
        u32(c, &m->ram_generation[i]);
    }
    text(c, m->data_sha256, sizeof m->data_sha256);
    text(c, m->kernels, sizeof m->kernels);
    text(c, m->address_unix, sizeof m->address_unix);
    text(c, m->address_tls, sizeof m->address_tls);
    count16(c, &m->host, NODES_LIMIT - 1);
    count16(c, &m->alive_count, SLOTS_LIMIT + LANES_MAX);
    for (unsigned i = 0; i < m->alive_count; i++)
        process(c, &m->alive[i]);
}

static void code_msg_view(struct codec *c, struct msg_view *m)
{
    code_view(c, &m->view);
    for (unsigned i = 0; i < m->view.slot_count; i++) {
        text(c, m->address_unix[i], sizeof m->address_unix[i]);
        text(c, m->address_tls[i], sizeof m->address_tls[i]);
    }
}

static void code_contribute(struct codec *c, struct msg_contribute *m)
{
    fence(c, &m->view, &m->generation, &m->shard);
    u64(c, &m->round);
    code_name(c, &m->name);
    code_totals(c, &m->totals);
    u32(c, &m->block_first);
    u32(c, &m->block_count);
}

static void code_offer(struct codec *c, struct msg_offer *m)
{
    fence(c, &m->view, &m->generation, &m->shard);
    u64(c, &m->round);
    u32(c, &m->turn);
    u32(c, &m->block_first);
    u32(c, &m->block_count);
    count16(c, &m->name_count, LANE_NODES_MAX);
    for (unsigned i = 0; i < m->name_count; i++)
        code_name(c, &m->name[i]);
}

static void code_wanted(struct codec *c, struct msg_wanted *m)
{
    fence(c, &m->view, &m->generation, &m->shard);
    u64(c, &m->round);
    u32(c, &m->turn);
    u32(c, &m->names);
}

static void code_replicate(struct codec *c, struct msg_replicate *m)
{
    fence(c, &m->view, &m->generation, &m->shard);
    u32(c, &m->turn);
    u64(c, &m->version);
    u64(c, &m->stable);
    u64(c, &m->synced);
    names(c, &m->name_count, m->name);
    for (unsigned i = 0; i < m->name_count; i++)
        code_totals(c, &m->totals[i]);
    u64(c, &m->with_data[0]);
    u64(c, &m->with_data[1]);
    u32(c, &m->block_first);
    u32(c, &m->block_count);
    records(c, &m->record_count, m->record);
}

static void code_block(struct codec *c, struct msg_block *m)
{
    fence(c, &m->view, &m->generation, &m->shard);
    u64(c, &m->version);
    u32(c, &m->block);
}

static void code_ack(struct codec *c, struct msg_ack *m)
{
    fence(c, &m->view, &m->generation, &m->shard);
    u32(c, &m->turn);
    u64(c, &m->version);
    u64(c, &m->records);
    flag(c, &m->complete);
    names(c, &m->name_count, m->name);
}

static void code_prepared(struct codec *c, struct msg_prepared *m)
{
    fence(c, &m->view, &m->generation, &m->shard);
    u64(c, &m->version);
    names(c, &m->name_count, m->name);
    code_cover(c, &m->cover_count, m->cover);
    code_totals(c, &m->totals);
    u64(c, &m->nonfinite);
    u32(c, &m->nonfinite_block);
    if (m->nonfinite)
        code_lanes(c, &m->nonfinite_lanes);
    if (m->totals.settings)
        u64(c, &m->skipped);
    u32(c, &m->norm_count);
    u32(c, &m->bin_count);
    u8(c, &m->complete_mask);
    records(c, &m->record_count, m->record);
}

static void code_sum(struct codec *c, struct msg_sum *m)
{
    fence(c, &m->view, &m->generation, &m->shard);
    u64(c, &m->version);
    code_cover(c, &m->cover_count, m->cover);
}

static void code_save(struct codec *c, struct msg_save *m)
{
    fence(c, &m->view, &m->generation, &m->shard);
    u64(c, &m->version);
}

static void code_commit(struct codec *c, struct msg_commit *m)
{
    fence(c, &m->view, &m->generation, &m->shard);
    u64(c, &m->synced);
    records(c, &m->record_count, m->record);
}

static void code_pull(struct codec *c, struct msg_pull *m)
{
    fence(c, &m->view, &m->generation, &m->shard);
    u64(c, &m->version);
    u32(c, &m->block_first);
    u32(c, &m->block_count);
    uint8_t flags = (uint8_t)(m->moving | m->early << 1);
    choice(c, &flags, 3);
    if (c->r) {
        m->moving = flags & 1;
        m->early = flags & 2;
    }
}

static void code_pullreply(struct codec *c, struct msg_pullreply *m)
{
    fence(c, &m->view, &m->generation, &m->shard);
    choice(c, &m->status, PULL_EARLY);
    u64(c, &m->version);
    code_record(c, &m->record);
    u32(c, &m->block_first);
    u32(c, &m->block_count);
    flag(c, &m->moving);
}

static void code_seed(struct codec *c, struct msg_seed *m)
{
    fence(c, &m->view, &m->generation, &m->shard);
    u32(c, &m->block_first);
    u32(c, &m->block_count);
}

static void code_published(struct codec *c, struct msg_published *m)
{
    count8(c, &m->site, SITES_LIMIT - 1);
    u32(c, &m->generation);
    u64(c, &m->step);
    flag(c, &m->ok);
    text(c, m->text, sizeof m->text);
}

static void code_exited(struct codec *c, struct msg_exited *m)
{
    process(c, &m->who);
    i32(c, &m->code);
    i32(c, &m->signal);
    text(c, m->text, sizeof m->text);
}

static void code_launch(struct codec *c, struct msg_launch *m)
{
    choice(c, &m->what, LAUNCH_EXPORT);
    u32(c, &m->attempt);
    u64(c, &m->step);
    u32(c, &m->generation);
}

static void code_stop(struct codec *c, struct msg_stop *m)
{
    choice(c, &m->why, STOP_DRAINED);
}

static void code_failed(struct codec *c, struct msg_failed *m)
{
    process(c, &m->who);
    i32(c, &m->code);
    u64(c, &m->step);
    text(c, m->text, sizeof m->text);
}

static void code_cadence(struct codec *c, struct msg_cadence *m)
{
    u16(c, &m->seconds);
}

static void code_heartbeat(struct codec *c, struct msg_heartbeat *m)
{
    process(c, &m->who);
    u64(c, &m->version);
    u64(c, &m->wan_sent_bytes);
    u64(c, &m->progress);
}

static void code_leave(struct codec *c, struct msg_leave *m)
{
    process(c, &m->who);
}
static void code_status(struct codec *c, struct msg_status *m)
{
    u8(c, &m->what);
}
static void code_statusreply(struct codec *c, struct msg_statusreply *m)
{
    u8(c, &m->phase);
}

static void code_enrol(struct codec *c, struct msg_enrol *m)
{
    text(c, m->site, sizeof m->site);
    text(c, m->secret, sizeof m->secret);
}

static void code_enrolled(struct codec *c, struct msg_enrolled *m)
{
    text(c, m->name, sizeof m->name);
}
static void code_drain(struct codec *c, struct msg_drain *m)
{
    enum { GIVES_UP = 0x80 };
    uint8_t both = c->w ? (uint8_t)(m->site | (m->gives_up ? GIVES_UP : 0)) : 0;
    u8(c, &both);
    m->site = both & (uint8_t)~GIVES_UP;
    m->gives_up = both & GIVES_UP;
}
static void code_brings(struct codec *c, struct msg_brings *m)
{
    count16(c, &m->ranks, LANES_MAX);
}

static void code_gang(struct codec *c, struct msg_gang *m)
{
    count8(c, &m->site, SITES_LIMIT - 1);
    u32(c, &m->incarnation);
    count16(c, &m->rank_count, LANES_MAX);
    for (unsigned i = 0; i < m->rank_count; i++) {
        count16(c, &m->host[i], HOSTS_LIMIT - 1);
        text(c, m->address_tls[i], sizeof m->address_tls[i]);
    }
}

static void code_insite(struct codec *c, struct msg_insite *m)
{
    count8(c, &m->site, SITES_LIMIT - 1);
    u32(c, &m->incarnation);
    u32(c, &m->turn);
    u64(c, &m->round);
    choice(c, &m->kind, INSITE_VALUE);
    u64(c, &m->first);
    u32(c, &m->count);
    if (m->count > INSITE_LIMIT)
        refuse(c);
    u64(c, &m->value);
}

static void code_times(struct codec *c, struct msg_times *m)
{
    u32(c, &m->generation);
    count8(c, &m->count, TIMES_LIMIT);
    for (unsigned i = 0; i < m->count; i++) {
        u64(c, &m->step[i].round);
        for (unsigned k = 0; k < TIME_PARTS; k++)
            f32(c, &m->step[i].seconds[k]);
    }
}

static void code_values(struct codec *c, struct msg_values *m)
{
    u32(c, &m->generation);
    count8(c, &m->count, VALUES_LIMIT);
    for (unsigned i = 0; i < m->count; i++) {
        u64(c, &m->value[i].round);
        text(c, m->value[i].name, sizeof m->value[i].name);
        f64(c, &m->value[i].value);
        if (!value_name_is_sound(m->value[i].name) || !isfinite(m->value[i].value))
            refuse(c);
    }
}

static void code_ready(struct codec *c, struct msg_ready *m)
{
    process(c, &m->who);
}
static void code_warm(struct codec *c, struct msg_warm *m)
{
    u32(c, &m->back);
}

static void code_silent(struct codec *c, struct msg_silent *m)
{
    process(c, &m->who);
    process(c, &m->to);
    text(c, m->text, sizeof m->text);
}

static void code_stuck(struct codec *c, struct msg_stuck *m)
{
    process(c, &m->who);
    u32(c, &m->slots);
    u32(c, &m->ms);
}

static void code_progress(struct codec *c, struct msg_progress *m)
{
    u64(c, &m->version);
    u32(c, &m->generation);
    u32(c, &m->steps);
    u32(c, &m->saved);
    count16(c, &m->lanes, LANES_MAX);
    flag(c, &m->contributed);
}

static void code_saved(struct codec *c, struct msg_saved *m)
{
    count8(c, &m->site, SITES_LIMIT - 1);
    u32(c, &m->generation);
    u64(c, &m->step);
    flag(c, &m->final);
    flag(c, &m->ok);
    text(c, m->text, sizeof m->text);
}

static void code_keep(struct codec *c, struct msg_keep *m)
{
    u32(c, &m->generation);
    u64(c, &m->version);
    u64(c, &m->step);
}

static void code_notice(struct codec *c, struct msg_notice *m)
{
    text(c, m->kind, sizeof m->kind);
    u64(c, &m->step);
    text(c, m->text, sizeof m->text);
}

static void code_fetch(struct codec *c, struct msg_fetch *m)
{
    u32(c, &m->turn);
    u64(c, &m->step);
    u64(c, &m->offset_bytes);
    text(c, m->name, sizeof m->name);
}

static void code_piece(struct codec *c, struct msg_piece *m)
{
    u32(c, &m->turn);
    text(c, m->text, sizeof m->text);
}

static void code_mirror(struct codec *c, struct msg_mirror *m)
{
    u32(c, &m->generation);
    u64(c, &m->step);
    if (m->step > OWN_ROUNDS)
        refuse(c);
}

static void code_rdma(struct codec *c, struct msg_rdma *m)
{
    struct rdma_endpoint *e = &m->endpoint;
    choice(c, &m->step, RDMA_DECLINE);
    if (m->step == RDMA_DECLINE)
        text(c, m->reason, sizeof m->reason);
    if (m->step != RDMA_ENDPOINT)
        return;
    choice(c, &e->address.fabric, FABRIC_INFINIBAND);
    choice(c, &e->address.mtu, RDMA_MTU_MAX);
    flag(c, &e->address.global);
    u16(c, &e->address.lid);
    raw(c, e->address.gid, sizeof e->address.gid);
    u32(c, &e->qp);
    u32(c, &e->psn);
    if (e->address.mtu == 0 || e->qp > RDMA_NUMBER_MAX || e->psn > RDMA_NUMBER_MAX)
        refuse(c);
}

static void code_renew(struct codec *c, struct msg_renew *m)
{
    u64(c, &m->until_s);
}

static void code_renewed(struct codec *c, struct msg_renewed *m)
{
    u32(c, &m->again_ms);
}

static void code_access(struct codec *c, struct msg_access *m)
{
    choice(c, &m->version, 0);
}

static void code_command(struct codec *c, struct msg_command *m)
{
    choice(c, &m->action, ACCESS_ACTIONS - 1);
    flag(c, &m->json);
    flag(c, &m->follow);
    text(c, m->level, sizeof m->level);
    text(c, m->name, sizeof m->name);
    text(c, m->key, sizeof m->key);
}

static void code_output(struct codec *c, struct msg_output *m)
{
    flag(c, &m->last);
}

/* ---- dispatch ---- */
typedef void (*code_fn)(struct codec *c, void *m);
/* Each row's shim gives the typed function the table's signature. */
/* clang-format off */
#define ROWS(X) \
    X(MSG_HELLO, hello) X(MSG_JOIN, join) X(MSG_PLAN, plan) X(MSG_HEARTBEAT, heartbeat) \
    X(MSG_LEAVE, leave) X(MSG_CONTRIBUTE, contribute) X(MSG_REPLICATE, replicate) \
    X(MSG_BLOCK, block) X(MSG_ACK, ack) X(MSG_PREPARED, prepared) X(MSG_SUM, sum) \
    X(MSG_COMMIT, commit) X(MSG_PULL, pull) X(MSG_PULLREPLY, pullreply) X(MSG_SEED, seed) \
    X(MSG_PART, part) X(MSG_MANIFEST, manifest) X(MSG_PUBLISHED, published) \
    X(MSG_EXITED, exited) X(MSG_LAUNCH, launch) X(MSG_STOP, stop) X(MSG_FAILED, failed) \
    X(MSG_STATUS, status) X(MSG_STATUSREPLY, statusreply) X(MSG_ENROL, enrol) \
    X(MSG_ENROLLED, enrolled) X(MSG_DRAIN, drain) X(MSG_GANG, gang) X(MSG_INSITE, insite) \
    X(MSG_TIMES, times) X(MSG_BRINGS, brings) X(MSG_READY, ready) X(MSG_WARM, warm) \
    X(MSG_SILENT, silent) X(MSG_STUCK, stuck) X(MSG_SAVE, save) X(MSG_OFFER, offer) \
    X(MSG_WANTED, wanted) X(MSG_VALUES, values) X(MSG_PROGRESS, progress) X(MSG_RDMA, rdma) \
    X(MSG_RENEW, renew) X(MSG_RENEWED, renewed) X(MSG_ACCESS, access) X(MSG_COMMAND, command) \
    X(MSG_OUTPUT, output) X(MSG_MAIL, mail) X(MSG_PRINTED, printed) \
    X(MSG_SAVED, saved) X(MSG_KEEP, keep) X(MSG_NOTICE, notice) \
    X(MSG_FETCH, fetch) X(MSG_PIECE, piece) X(MSG_MIRROR, mirror) X(MSG_CADENCE, cadence)
/* clang-format on */
#define SHIM(type, word)                             \
    static void any_##word(struct codec *c, void *m) \
    {                                                \
        code_##word(c, m);                           \
    }
ROWS(SHIM)
static void any_view(struct codec *c, void *m)
{
    code_msg_view(c, m);
}

struct row {
    const char *name;
    size_t size;
    code_fn code;
};
#define ROW(type, word) [type] = {#word, sizeof(struct msg_##word), any_##word},
static const struct row rows[MSG_TYPES] = {
    ROWS(ROW)[MSG_VIEW] = {"view", sizeof(struct msg_view), any_view}};

static const struct row *row_of(enum msg_type type)
{
    return (unsigned)type < MSG_TYPES && rows[type].code ? &rows[type] : NULL;
}

const char *msg_type_name(enum msg_type type)
{
    const struct row *r = row_of(type);
    return r ? r->name : "unknown";
}

size_t msg_struct_size(enum msg_type type)
{
    const struct row *r = row_of(type);
    return r ? r->size : 0;
}

bool msg_encode(enum msg_type type, const void *m, struct writer *w)
{
    const struct row *r = row_of(type);
    struct codec c = {.w = w};
    if (!r)
        return false;
    r->code(&c, (void *)(uintptr_t)m); /* a writing codec changes nothing */
    return !w->bad;
}

bool msg_decode(enum msg_type type, struct reader *reader, void *m)
{
    const struct row *r = row_of(type);
    struct codec c = {.r = reader};
    if (!r)
        return false;
    memset(m, 0, r->size);
    r->code(&c, m);
    return reader_done(reader);
}
