/* The core's part of a digest: every field that core_replay sets. The simulator compares runs with
 * and without digests, and so notices one that is missing. */
#include <string.h>

#include "coordinator/core/core_private.h"
#include "coordinator/log/digest.h"

static void digest_line(struct codec *c, struct line *l)
{
    digest_u64(c, &l->round);
    digest_u64(c, &l->synced_round);
    digest_u64(c, &l->reached);
    uint32_t count = digest_count(c, (uint32_t)(l->round - l->ring_first), RING_ROUNDS);
    if (count > l->round) {
        digest_refuse(c);
        return;
    }
    l->ring_first = l->round - count;
    for (uint64_t r = l->ring_first; r < l->round; r++) {
        code_record(c, &l->ring[r % RING_ROUNDS].record);
        digest_u64(c, &l->ring[r % RING_ROUNDS].position);
    }
}

static void digest_saves(struct codec *c, struct saves *s)
{
    s->decided_count = (uint8_t)digest_count(c, s->decided_count, DECIDED_LIMIT);
    for (struct decided *d = s->decided; d < s->decided + s->decided_count; d++) {
        log_code_checkpoint(c, &d->entry);
        digest_bool(c, &d->durable);
        digest_bool(c, &d->counted);
    }
}

static void digest_own_end(struct codec *c, struct own *own)
{
    digest_bool(c, &own->last);
    digest_bool(c, &own->last_meets);
    digest_bool(c, &own->keeps);
    log_code_own(c, &own->keep);
    digest_u8(c, &own->asked);
    digest_u8(c, &own->answered);
    digest_u8(c, &own->final);
    digest_u8(c, &own->saved);
    for (unsigned i = 0; i < SITES_LIMIT; i++)
        digest_u64(c, &own->final_step[i]);
    digest_text(c, own->refusal, sizeof own->refusal);
}

static void digest_own(struct codec *c, struct own *own)
{
    digest_u64(c, &own->step);
    digest_u64(c, &own->reached);
    digest_bool(c, &own->trained);
    digest_u32(c, &own->bad_steps);
    digest_u8(c, &own->bad_sums);
    digest_u8(c, &own->starting);
    digest_u8(c, &own->with_state);
    own->copies_count = (uint8_t)digest_count(c, own->copies_count, OWN_CHECKPOINTS);
    for (struct own_copies *k = own->copies; k < own->copies + own->copies_count; k++) {
        digest_u64(c, &k->step);
        digest_u8(c, &k->saved);
        digest_u8(c, &k->refused);
        digest_bool(c, &k->durable);
    }
    digest_own_end(c, own);
}

bool digest_can_hold(const struct core *core)
{
    return core->own.unsaved == 0;
}

void digest_core(struct codec *c, struct core *core)
{
    struct msg_plan plan = c->w ? core->plan : (struct msg_plan){0};
    uint32_t failure = (uint32_t)core->failure;
    digest_u64(c, &core->position);
    code_plan(c, &plan);
    if (!core->config.fresh)
        core->plan = plan;
    if (!c->w)
        memcpy(core->hub.site_name, plan.site_name, sizeof core->hub.site_name);
    code_view(c, &core->view);
    core->next = core->view;
    digest_bool(c, &core->unstarted);
    digest_bool(c, &core->ended);
    digest_u8(c, &core->end_why);
    digest_text(c, core->end_text, sizeof core->end_text);
    digest_u32(c, &failure);
    core->failure = (int)failure;
    core->base_count = (uint8_t)digest_count(c, core->base_count, BASES_LIMIT);
    for (unsigned i = 0; i < core->base_count; i++) {
        digest_u32(c, &core->bases[i].generation);
        digest_u64(c, &core->bases[i].base);
    }
    for (struct line *l = core->line; l < core->line + LINES; l++)
        digest_line(c, l);
    digest_saves(c, &core->saves);
    digest_own(c, &core->own);
}
