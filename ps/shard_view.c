/* What a view makes of a copy: its role, its peers and its state. */
#include "ps/shard_private.h"

#include "lib/base/err.h"

void shard_enter(struct shard *s, enum shard_state next, struct shard_out *out)
{
    if (move_allowed(MOVES_OF(SHARD_MOVES), s->state, next))
        s->state = next;
    else
        shard_fail(out,
                   "shard %u cannot change from state %d to state %d; this is a bug in Viaduct, "
                   "please report it",
                   s->config.shard, s->state, next);
}

static enum copy_role role_in(const struct shard *s, const struct view *view)
{
    const struct view_shard *vs = &view->shard[s->config.shard];
    if (view->slot[s->config.slot].instance != s->config.instance && RULE_INST)
        return COPY_NONE;
    for (unsigned i = 0; i < vs->copy_count; i++)
        if (vs->copy[i].slot == s->config.slot)
            return vs->copy[i].role;
    return COPY_NONE;
}

static void learn_peers(struct shard *s, const struct view *view)
{
    const struct view_shard *vs = &view->shard[s->config.shard];
    s->peer_count = 0;
    s->turn = s->taken = 0;
    s->copies_active = 0;
    s->primary_instance = 0;
    s->primary_slot = UINT8_MAX;
    for (unsigned i = 0; i < vs->copy_count; i++) {
        uint8_t slot = vs->copy[i].slot, role = vs->copy[i].role;
        if (role == COPY_NONE)
            continue;
        s->copies_active++;
        if (role == COPY_PRIMARY) {
            s->primary_slot = slot;
            s->primary_instance = view->slot[slot].instance;
        }
        if (slot == s->config.slot || s->role != COPY_PRIMARY)
            continue;
        s->copy_bit[s->peer_count] = (uint8_t)i;
        s->peer[s->peer_count++] = (struct peer){.slot = slot,
                                                 .role = role,
                                                 .site = view->slot[slot].site,
                                                 .instance = view->slot[slot].instance,
                                                 .due = true};
    }
}

static void start_base(struct shard *s, struct shard_out *out)
{
    shard_blank(s, s->base);
    shard_enter(s, SHARD_LOADING, out);
    struct shard_action *a = shard_act(out, SHARD_LOAD_BASE);
    a->version = s->base;
}

void shard_begin_serving(struct shard *s, uint64_t now_ms, struct shard_out *out)
{
    shard_set_blocks(s, true);
    shard_enter(s, SHARD_SERVING, out);
    if (s->role == COPY_SYNC)
        send_ack(s, out);
    shard_settle(s, now_ms, out);
}

void shard_on_view(struct shard *s, uint64_t now_ms, const struct view *view, struct shard_out *out)
{
    out->count = 0;
    if (view->number <= s->view || s->config.shard >= view->shard_count ||
        s->config.slot >= view->slot_count)
        return;
    uint8_t old_slot = s->primary_slot;
    uint32_t old_instance = s->primary_instance;
    bool newer = view->generation != s->generation;
    s->view = view->number;
    s->role = (uint8_t)role_in(s, view);
    s->base = view->base;
    s->base_from = view->base_from;
    s->working_lanes = view_working_lanes(view);
    learn_peers(s, view);
    s->wants_cover = false;
    s->report.any = false;
    bool same_primary = s->primary_slot == old_slot && s->primary_instance == old_instance;

    if (newer) {
        s->generation = view->generation;
        shard_blank(s, view->base);
        if (RULE_GENHELD)
            shard_act(out, SHARD_DROP)->index = SHARD_ALL;
        shard_enter(s, SHARD_NONE, out);
    } else if (!RULE_KEEP) {
        names_drop_all(s);
    }
    if (!shard_in_sync(s) && s->role != COPY_COPYING) {
        shard_blank(s, view->base);
        shard_enter(s, SHARD_NONE, out);
        return;
    }
    if (s->role == COPY_COPYING) {
        bool keeps = (s->state == SHARD_COPYING && same_primary) ||
                     (!RULE_WIPE && s->state == SHARD_SERVING);
        if (!keeps) {
            shard_blank(s, 0);
            shard_act(out, SHARD_DROP)->index = SHARD_ALL;
        }
        shard_enter(s, SHARD_COPYING, out);
        send_ack(s, out);
        return;
    }
    if (s->state == SHARD_COPYING)
        shard_enter(s, SHARD_SERVING, out);
    if (s->state == SHARD_NONE) {
        start_base(s, out);
        if (s->config.own || (s->base_from == BASE_SEED && s->config.block_count == 0))
            shard_begin_serving(s, now_ms, out);
        return;
    }
    if (s->role == COPY_SYNC && s->state == SHARD_SERVING)
        send_ack(s, out);
    shard_settle(s, now_ms, out);
}

void shard_loaded(struct shard *s, uint64_t now_ms, uint64_t version, struct shard_out *out)
{
    out->count = 0;
    if (s->state != SHARD_LOADING || version != s->base)
        return;
    shard_begin_serving(s, now_ms, out);
}
