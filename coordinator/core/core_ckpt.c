/* Checkpoints: parts come in from the sites' writers; a decision is logged in one sync with the
 * commits below it. core_copies.c goes on from there. */
#include "coordinator/core/core_private.h"

#include <string.h>

/* ---- parts ---- */
/* A stop does not wait for the open round, which may take minutes: every in-sync copy of a site
 * that stays writes aside what it has. */
void ckpt_save(struct core *c, struct core_out *out)
{
    if (c->saves.asked_ms && c->now_ms - c->saves.asked_ms < SAVE_AGAIN_MS)
        return;
    c->saves.asked_ms = c->now_ms;
    for (unsigned s = 0; s < c->view.shard_count; s++)
        for (unsigned i = 0; i < c->view.shard[s].copy_count; i++) {
            uint8_t slot = c->view.shard[s].copy[i].slot;
            if (!view_in_sync(c->view.shard[s].copy[i].role) ||
                visiting(c, c->view.slot[slot].site))
                continue;
            struct core_action *a = core_act(out, CORE_SEND_SAVE);
            a->to = view_slot_process(c, slot);
            a->u.save = (struct msg_save){.view = c->view.number,
                                          .generation = c->view.generation,
                                          .shard = (uint8_t)s,
                                          .version = core_round(c)};
        }
}

static uint64_t full_sites(const struct core *c, const struct open_checkpoint *o);
static void decide(struct core *c, struct core_out *out, struct open_checkpoint *o, uint64_t sites);

static struct open_checkpoint *open_for(struct core *c, struct core_out *out, uint64_t step,
                                        uint32_t generation)
{
    struct open_checkpoint *oldest = NULL, *free_one = NULL;
    for (unsigned i = 0; i < OPEN_LIMIT; i++) {
        struct open_checkpoint *o = &c->saves.open[i];
        if (o->used && o->step == step && (o->generation == generation || !RULE_CKGEN))
            return o;
        if (!o->used)
            free_one = o;
        else if (!oldest || o->step < oldest->step)
            oldest = o;
    }
    struct open_checkpoint *o = free_one ? free_one : oldest;
    if (!free_one && o->step > step)
        return NULL;
    /* else a site that is always late would keep every checkpoint from its decision */
    if (!free_one && o->full && RULE_CKROOM)
        decide(c, out, o, full_sites(c, o));
    *o = (struct open_checkpoint){.used = true, .step = step, .generation = generation};
    return o;
}

static uint64_t full_sites(const struct core *c, const struct open_checkpoint *o)
{
    uint64_t all = c->view.shard_count >= 64 ? ~0ull : (1ull << c->view.shard_count) - 1, sites = 0;
    for (unsigned i = 0; i < c->plan.site_count; i++)
        if ((o->have[i] & all) == all)
            sites |= 1ull << i;
    return sites;
}

bool ckpt_parts_differ(const struct msg_part *a, const struct msg_part *b)
{
    return memcmp(a->sha256, b->sha256, sizeof a->sha256) != 0 || a->size_bytes != b->size_bytes;
}

void ckpt_refuse_part(struct core *c, struct core_out *out, unsigned site, unsigned other,
                      const struct msg_part *m)
{
    core_refuse(c, out, site,
                "checkpoint of step %llu: sites %s and %s wrote different data for shard %u; the "
                "memory or disk of one site is damaged",
                step_of(c, m->step), c->plan.site_name[other], c->plan.site_name[site], m->shard);
}

/* All copies of a version are the same bytes, and a site that stays says which: what visitors wrote
 * before it is judged by it. False: the part does not count. */
static bool take_part(struct core *c, struct core_out *out, struct open_checkpoint *o,
                      const struct msg_part *m)
{
    struct msg_part was = o->part[m->shard];
    uint64_t bit = 1ull << m->shard;
    bool known = o->known[m->shard], differs = known && ckpt_parts_differ(&was, m);
    bool visitors_word = known && visiting(c, was.site);
    if (differs && visitors_word && visiting(c, m->site))
        return false; /* nobody knows yet which of the two is right */
    if (differs && !visitors_word) {
        ckpt_refuse_part(c, out, m->site, was.site, m);
        return false;
    }
    for (unsigned i = 0; i < c->plan.site_count && differs; i++)
        if (o->have[i] & bit) {
            o->have[i] &= ~bit;
            ckpt_refuse_part(c, out, i, m->site, m);
        }
    if (!known || (visitors_word && !visiting(c, m->site))) {
        o->known[m->shard] = true;
        o->part[m->shard] = *m;
    }
    return true;
}

void ckpt_part(struct core *c, struct core_out *out, const struct msg_part *m)
{
    if (m->site >= c->plan.site_count || m->shard >= c->view.shard_count ||
        (RULE_CKGEN && m->generation != c->view.generation))
        return;
    const struct checkpoint_entry *newest = ckpt_latest(c);
    if (newest && m->step <= newest->step) {
        ckpt_late_part(c, out, m);
        return;
    }
    struct open_checkpoint *o = open_for(c, out, m->step, m->generation);
    if (!o)
        return;
    if (!take_part(c, out, o, m))
        return;
    if (!(o->have[m->site] >> m->shard & 1))
        silence_moved(c, false);
    o->have[m->site] |= 1ull << m->shard;
    ckpt_decide(c, out);
}

/* Sites whose parts are worth waiting for: they hold an in-sync copy of every shard. */
uint64_t ckpt_expected_sites(const struct core *c)
{
    uint64_t sites = ~0ull;
    for (unsigned s = 0; s < c->view.shard_count; s++) {
        uint64_t have = 0;
        for (unsigned i = 0; i < c->view.shard[s].copy_count; i++)
            if (view_in_sync(c->view.shard[s].copy[i].role))
                have |= 1ull << c->view.slot[c->view.shard[s].copy[i].slot].site;
        sites &= have;
    }
    return sites;
}

static void decide(struct core *c, struct core_out *out, struct open_checkpoint *o, uint64_t sites)
{
    struct log_entry entry = {.kind = LOG_CHECKPOINT};
    struct checkpoint_entry *e = &entry.u.checkpoint;
    e->generation = o->generation;
    e->step = o->step;
    e->site_mask = sites;
    e->part_count = c->view.shard_count;
    memcpy(e->part, o->part, e->part_count * sizeof e->part[0]);
    core_append(c, out, &entry, RULE_CKLOG);
    ckpt_remember(c, e);
    /* a slow site may have reported some of its parts, and does not repeat them */
    memcpy(c->saves.decided[c->saves.decided_count - 1].late, o->have, sizeof o->have);
    for (unsigned i = 0; i < OPEN_LIMIT; i++)
        if (c->saves.open[i].step <= e->step)
            c->saves.open[i].used = false;
    ckpt_send(c, out);
}

void ckpt_decide(struct core *c, struct core_out *out)
{
    for (unsigned i = 0; i < OPEN_LIMIT && !core_over(c); i++) {
        struct open_checkpoint *o = &c->saves.open[i];
        if (!o->used || (o->step > core_round(c) && RULE_CKLOG))
            continue;
        uint64_t sites = full_sites(c, o),
                 expected = ckpt_expected_sites(c) &
                            ~(c->saves.asked_ms ? (uint64_t)c->config.placement.visiting : 0);
        /* a visitor takes its copy away with it */
        if ((sites & ~(uint64_t)c->config.placement.visiting) == 0)
            continue;
        if (!o->full) {
            o->full = true;
            o->full_since_ms = c->now_ms;
        }
        if ((expected & ~sites) == 0 || c->now_ms - o->full_since_ms >= PART_WAIT_MS)
            decide(c, out, o, sites);
    }
}

/* Later checkpoints may take the place of one whose manifest was never written, and its phase's
 * last weights could not be told any more. A generation that starts from that very checkpoint has
 * it. */
bool ckpt_phase_saved(const struct core *c)
{
    bool begins = core_round(c) > 0 && phases_end(&c->plan.phases, core_round(c));
    bool started_there = c->view.base_from == BASE_CHECKPOINT && c->view.base == core_round(c);
    return !RULE_PHASE || !begins || started_there || ckpt_durable_at(c, core_round(c));
}
