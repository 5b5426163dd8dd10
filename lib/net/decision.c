/* Encodes and decodes what the coordinator decides, and compares it. */
#include <string.h>

#include "lib/net/codec.h"
#include "lib/net/decision.h"

/* ---- names, records ---- */
void code_lanes(struct codec *c, struct lane_range *l)
{
    u16(c, &l->lo);
    u16(c, &l->hi);
    if (l->lo > l->hi || l->hi > LANES_MAX)
        refuse(c);
}

void code_name(struct codec *c, struct name *n)
{
    code_lanes(c, &n->lanes);
    u32(c, &n->attempt);
}

/* The highest bit of `samples` says that more follows: what a trainer with weights or an optimizer
 * of its own adds. Other jobs have the bytes that they always had. */
#define TOTALS_MORE (1ull << 63)
static bool says_more(const struct totals *t)
{
    return t->weight != 0 || t->settings || t->lr != 0 || t->clip_norm != 0 || t->skips;
}

/* The next bit says the same of what an own-loop run adds. */
#define TOTALS_OWN (1ull << 62)
static void code_own_totals(struct codec *c, struct totals *t)
{
    struct own_totals *own = &t->own;
    u8(c, &t->with_state);
    u64(c, &own->step);
    u32(c, &own->pass);
    choice(c, &own->flags, OWN_PRESENT | OWN_MEETS | OWN_LAST | OWN_OFFERS);
    if (own->flags & OWN_OFFERS)
        u64(c, &t->offered);
    if (!(own->flags & OWN_PRESENT))
        refuse(c);
}

void code_totals(struct codec *c, struct totals *t)
{
    bool own = t->own.flags || t->own.step || t->own.pass;
    uint64_t samples =
        t->samples | (c->w && says_more(t) ? TOTALS_MORE : 0) | (c->w && own ? TOTALS_OWN : 0);
    f64(c, &t->loss_sum);
    u64(c, &t->correct);
    u64(c, &samples);
    t->samples = samples & ~(TOTALS_MORE | TOTALS_OWN);
    u64(c, &t->nonfinite);
    if (samples & TOTALS_OWN)
        code_own_totals(c, t);
    if (!(samples & TOTALS_MORE))
        return;
    f64(c, &t->weight);
    u64(c, &t->settings);
    f32(c, &t->lr);
    f32(c, &t->clip_norm);
    flag(c, &t->skips);
    if (!says_more(t))
        refuse(c);
}

void code_cover(struct codec *c, uint16_t *count, struct name *names)
{
    count16(c, count, COVER_LIMIT);
    for (unsigned i = 0; i < *count; i++)
        code_name(c, &names[i]);
}

void code_record(struct codec *c, struct record *r)
{
    u64(c, &r->round);
    u32(c, &r->generation);
    u32(c, &r->view);
    u32(c, &r->pass);
    u64(c, &r->first);
    u32(c, &r->count);
    f32(c, &r->lr);
    f32(c, &r->clip);
    f64(c, &r->norm);
    choice(c, &r->flags, RECORD_CHECKPOINT | RECORD_LAST | RECORD_MASKED | RECORD_SKIPPED);
    f32(c, &r->threshold);
    code_totals(c, &r->totals);
    if (r->totals.settings)
        u64(c, &r->skipped);
    code_cover(c, &r->cover_count, r->cover);
}

/* ---- equality ---- */
bool cover_eq(const struct name *a, uint16_t a_count, const struct name *b, uint16_t b_count)
{
    bool same = a_count == b_count;
    for (uint16_t i = 0; same && i < a_count; i++)
        same = name_eq(&a[i], &b[i]);
    return same;
}

#define RECORD_BYTES_MAX 1024 /* one has at most 646 */

static size_t record_bytes(const struct record *r, uint8_t out[RECORD_BYTES_MAX])
{
    struct writer w = writer_over(out, RECORD_BYTES_MAX);
    struct codec c = {.w = &w};
    code_record(&c, (struct record *)(uintptr_t)r); /* a writing codec changes nothing */
    return w.bad ? 0 : w.pos;
}

bool record_eq(const struct record *a, const struct record *b)
{
    uint8_t one[RECORD_BYTES_MAX], two[RECORD_BYTES_MAX];
    size_t size = record_bytes(a, one);
    return size > 0 && size == record_bytes(b, two) && memcmp(one, two, size) == 0;
}

/* ---- views, plans, checkpoints ---- */
void code_view(struct codec *c, struct view *v)
{
    u32(c, &v->number);
    u32(c, &v->generation);
    u64(c, &v->base);
    choice(c, &v->base_from, BASE_RAM);
    u32(c, &v->base_generation);
    u64(c, &v->log_position);
    count8(c, &v->shard_count, SHARDS_LIMIT);
    count8(c, &v->slot_count, SLOTS_LIMIT);
    count8(c, &v->site_count, SITES_LIMIT);
    for (unsigned s = 0; s < v->shard_count; s++) {
        count8(c, &v->shard[s].copy_count, COPIES_LIMIT);
        for (unsigned k = 0; k < v->shard[s].copy_count; k++) {
            count8(c, &v->shard[s].copy[k].slot, SLOTS_LIMIT - 1);
            choice(c, &v->shard[s].copy[k].role, COPY_COPYING);
        }
    }
    for (unsigned s = 0; s < v->slot_count; s++) {
        count8(c, &v->slot[s].site, SITES_LIMIT - 1);
        flag(c, &v->slot[s].up);
        u32(c, &v->slot[s].instance);
    }
    for (unsigned s = 0; s < v->site_count; s++) {
        code_lanes(c, &v->gang[s].lanes);
        u16(c, &v->gang[s].ranks);
        u32(c, &v->gang[s].incarnation);
        flag(c, &v->gang[s].wanted);
    }
}

static void code_pace(struct codec *c, struct pace *p, bool has_cuts)
{
    u32(c, &p->every);
    u32(c, &p->growth);
    if (has_cuts) {
        flag(c, &p->span_epochs);
        count8(c, &p->cut_count, PACE_CUTS_MAX);
        for (unsigned i = 0; i < p->cut_count; i++)
            u64(c, &p->cut[i]);
        if (!p->span_epochs && !p->cut_count)
            refuse(c);
    }
    if (!pace_is_sound(p))
        refuse(c);
}

#define PRUNING_LIMITED 128 /* in the byte of the count, so that earlier logs read as they did */
static void phases(struct codec *c, struct phases *p)
{
    uint8_t all = (uint8_t)(p->count | (p->limited ? PRUNING_LIMITED : 0));
    u8(c, &all);
    p->limited = all & PRUNING_LIMITED;
    p->count = all % PRUNING_LIMITED;
    if (p->count > PHASES_MAX) {
        refuse(c);
        p->count = 0;
    }
    for (unsigned i = 0; i < p->count; i++) {
        choice(c, &p->at[i].kind, PHASE_KINDS - 1);
        u64(c, &p->at[i].end);
    }
    f64(c, &p->sparsity);
}

static void optimizer(struct codec *c, struct optim_config *o)
{
    uint8_t kind = (uint8_t)o->kind;
    u8(c, &kind);
    o->kind = (enum optim_kind)kind;
    f32(c, &o->weight_decay);
    f32(c, &o->beta1);
    f32(c, &o->beta2);
    f32(c, &o->eps);
    f32(c, &o->momentum);
    f32(c, &o->state_momentum);
    flag(c, &o->nesterov);
}

/* The decision log has plans of earlier builds, where this byte was `embedded` alone. Plans with
 * local steps say in it that their pace follows. */
#define LOCAL_STEPS 8
#define PACE_CUTS 16     /* span_epochs and the cuts follow, too */
#define UNEVEN_EPOCHS 32 /* their number follows */
#define OWN_LOOP 64
#define STORED_BFLOAT16 3 /* in the two bits of the encoding; no plan has ENCODING_SIGN */
static void embedded_encoding_and_pace(struct codec *c, struct msg_plan *m)
{
    bool local = pace_is_local(m->pace), cuts = m->pace.span_epochs || m->pace.cut_count;
    if (c->w && m->encoding == ENCODING_SIGN)
        refuse(c);
    uint8_t stored = m->encoding == ENCODING_BFLOAT16 ? STORED_BFLOAT16 : m->encoding;
    uint8_t all =
        (uint8_t)(m->embedded | stored << 1 | (local ? LOCAL_STEPS : 0) | (cuts ? PACE_CUTS : 0) |
                  (m->uneven_epochs ? UNEVEN_EPOCHS : 0) | (m->own ? OWN_LOOP : 0));
    choice(c, &all, OWN_LOOP | UNEVEN_EPOCHS | PACE_CUTS | LOCAL_STEPS | 1 | STORED_BFLOAT16 << 1);
    m->embedded = all & 1;
    stored = all >> 1 & 3;
    m->encoding = stored == STORED_BFLOAT16 ? ENCODING_BFLOAT16 : stored;
    m->own = all & OWN_LOOP;
    if (m->own && (m->embedded || all & LOCAL_STEPS))
        refuse(c);
    if ((m->encoding >= CODECS && !m->own) || (all & (PACE_CUTS | LOCAL_STEPS)) == PACE_CUTS)
        refuse(c);
    if (all & LOCAL_STEPS)
        code_pace(c, &m->pace, all & PACE_CUTS);
    if (all & UNEVEN_EPOCHS)
        u32(c, &m->uneven_epochs);
    if (all & UNEVEN_EPOCHS && !m->uneven_epochs)
        refuse(c);
}

void code_plan(struct codec *c, struct msg_plan *m)
{
    u64(c, &m->rounds);
    phases(c, &m->phases);
    u64(c, &m->samples_per_pass);
    u32(c, &m->batch);
    count16(c, &m->lanes, LANES_MAX);
    flag(c, &m->deterministic);
    u64(c, &m->seed);
    u32(c, &m->checkpoint_every);
    u32(c, &m->ram_every);
    count8(c, &m->shard_count, SHARDS_LIMIT);
    count8(c, &m->slot_count, SLOTS_LIMIT);
    count8(c, &m->site_count, SITES_LIMIT);
    embedded_encoding_and_pace(c, m);
    for (unsigned i = 0; i < m->slot_count; i++)
        count8(c, &m->slot_site[i], SITES_LIMIT - 1);
    for (unsigned i = 0; i < m->site_count; i++)
        text(c, m->site_name[i], sizeof m->site_name[i]);
    optimizer(c, &m->optim);
    f64(c, &m->clip);
    u64(c, &m->layout_hash);
}

void code_part(struct codec *c, struct msg_part *m)
{
    count8(c, &m->site, SITES_LIMIT - 1);
    count8(c, &m->shard, SHARDS_LIMIT - 1);
    u32(c, &m->generation);
    u64(c, &m->step);
    u64(c, &m->size_bytes);
    raw(c, m->sha256, sizeof m->sha256);
    u64(c, &m->record_round);
}

void code_manifest(struct codec *c, struct msg_manifest *m)
{
    u32(c, &m->generation);
    u64(c, &m->step);
    u64(c, &m->site_mask);
}
