/* The coordinator's core: events, and the beginning (replay, start). */
#include "coordinator/core/core_private.h"

#include <stdarg.h>
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/err.h"

/* ---- actions ---- */
struct core_action *core_act(struct core_out *out, enum core_action_kind kind)
{
    CHECK(out->count < CORE_ACTIONS_MAX);
    struct core_action *a = &out->action[out->count++];
    a->kind = kind;
    a->to = (struct process_id){0};
    return a;
}

struct core_action *core_event(struct core *c, struct core_out *out, const char *kind,
                               struct process_id who, const char *fmt, ...)
{
    struct core_action *a = core_act(out, CORE_EVENT);
    va_list args;
    snprintf(a->u.event.kind, sizeof a->u.event.kind, "%s", kind);
    a->u.event.who = who;
    a->u.event.step = core_round(c);
    a->u.event.died = a->u.event.is_of_all = false;
    va_start(args, fmt);
    vsnprintf(a->u.event.text, sizeof a->u.event.text, fmt, args);
    va_end(args);
    return a;
}

void core_append(struct core *c, struct core_out *out, const struct log_entry *entry, bool sync)
{
    struct core_action *a = core_act(out, sync ? CORE_APPEND_SYNC : CORE_APPEND);
    a->u.entry = *entry;
    a->u.entry.position = c->position++;
    /* Later actions wait for this sync, and it covers what was appended before. */
    if (sync)
        rounds_synced(c, c->position);
}

bool core_over(const struct core *c)
{
    return c->phase == CORE_DONE || c->phase == CORE_FAILED;
}

/* ---- beginning ---- */
size_t core_size(void)
{
    return (sizeof(struct core) + 15) & ~(size_t)15;
}

struct core *core_init(void *memory, const struct core_config *config)
{
    struct core *c = memory;
    memset(c, 0, offsetof(struct core, norm2));
    c->config = *config;
    c->plan = config->placement.plan;
    /* from the first entry on: a coordinator that takes over knows only the log */
    c->plan.uneven_epochs = config->checkpoint.uneven_epochs;
    c->phase = CORE_RECOVERING;
    return c;
}

void core_set_state_bytes(struct core *c, uint64_t bytes)
{
    uint64_t before_ms = gang_ms(c);
    c->state_bytes = bytes;
    for (unsigned i = 0; i < SITES_LIMIT; i++)
        if (c->gang[i].patience_ms == before_ms) /* it is starting */
            c->gang[i].patience_ms = gang_ms(c);
}

/* starts: the first view of a start. It begins from what lies on disk, and whose manifest is in
 * place: with the words of an earlier start, so nobody writes it again. */
static void replay_view(struct core *c, const struct view *view, bool starts)
{
    bool newer = view->generation != c->view.generation;
    c->view = c->next = *view;
    if (!newer)
        return;
    rounds_reset(c, view->base);
    own_generation(c);
    ckpt_forget_above(c, view->base);
    const struct checkpoint_entry *e = ckpt_latest(c);
    bool known = !starts && e && e->step == view->base;
    if (view->base_from == BASE_CHECKPOINT && !known)
        ckpt_start_from(c, view->base, view->base_generation);
    view_remember_base(c, view->generation, view->base);
}

void core_replay(struct core *c, const struct log_entry *entry)
{
    c->position = entry->position + 1;
    c->ended = false;
    switch (entry->kind) {
    case LOG_JOB:
        hub_follow_sites(c, &entry->u.job);
        if (!c->config.fresh)
            c->plan = entry->u.job;
        c->unstarted = entry->u.job.layout_hash == 0;
        if (c->unstarted) /* another start */
            rounds_forget_reached(c);
        break;
    case LOG_VIEW:
        replay_view(c, &entry->u.view, c->unstarted);
        c->unstarted = false;
        break;
    case LOG_COMMIT: rounds_replay(c, &entry->u.record, entry->position); break;
    case LOG_CHECKPOINT: ckpt_replay(c, &entry->u.checkpoint); break;
    case LOG_OWN: own_replay(c, &entry->u.own); break;
    case LOG_DIGEST: break; /* digest_core reads its blob */
    case LOG_END:
        c->ended = true;
        c->end_why = entry->u.end.why;
        snprintf(c->end_text, sizeof c->end_text, "%s", entry->u.end.text);
        break;
    }
}

void core_start(struct core *c, uint64_t now_ms, struct core_out *out)
{
    out->count = 0;
    c->now_ms = now_ms;
    c->started = true;
    c->hub.started_ms = now_ms;
    c->silence.waits_ms = c->silence.moved_ms = now_ms;
    ckpt_replayed(c);
    rounds_synced(c, c->position);
    if (c->ended && !c->config.fresh) {
        core_enter(c, c->end_why == STOP_FAILED ? CORE_FAILED : CORE_DONE);
        c->end_ms = now_ms;
        core_act(out, CORE_SEND_STOP)->u.stop.why = c->end_why;
        /* the one that logged it may have died before it said so */
        if (c->phase == CORE_FAILED && RULE_SAYFAIL)
            snprintf(core_act(out, CORE_FAIL)->u.text, TEXT_LIMIT, "%s", c->end_text);
        return;
    }
    /* A start logs its plan, then its first view; one that died between them never showed anything
     * to anyone. */
    bool first = c->config.fresh || c->view.number == 0 || c->unstarted;
    if (first) {
        struct log_entry entry = {.kind = LOG_JOB, .u.job = c->plan};
        if (RULE_PLANFIRST)
            core_append(c, out, &entry, true);
        rounds_forget_reached(c);
        c->saves.due_ms = now_ms + c->config.checkpoint_ms;
        if (c->plan.own)
            own_first(c, out);
        view_first(c);
    } else {
        own_restarted(c);
        view_again(c);
        rounds_fit_view(c); /* the log may end with the plan */
    }
    for (unsigned s = 0; first && s < c->next.slot_count; s++)
        c->slot[s].deadline_ms = now_ms + c->config.relaunch_ms;
    for (unsigned i = 0; i < c->next.site_count; i++)
        c->agent[i].heard_ms = now_ms;
    for (unsigned i = 0; first && i < c->next.site_count; i++) {
        c->gang[i].since_ms = now_ms;
        c->gang[i].patience_ms = gang_ms(c);
    }
    view_settle(c, out);
}

/* What every event ends with: a round, a view or the end may have become possible. */
static void settle(struct core *c, struct core_out *out)
{
    view_settle(c, out);
    end_progress(c, out);
}

static void begin(struct core *c, uint64_t now_ms, struct core_out *out)
{
    out->count = 0;
    c->now_ms = now_ms;
}

/* ---- events ---- */
static bool slot_is(const struct core *c, const struct process_id *who)
{
    return !c->plan.embedded && who->role == ROLE_PS && who->index < c->next.slot_count &&
           c->next.slot[who->index].site == who->site &&
           c->next.slot[who->index].instance == who->instance;
}

static bool rank_is(const struct core *c, const struct process_id *who)
{
    return who->role == ROLE_WORKER && who->site < c->next.site_count &&
           who->index < c->next.gang[who->site].ranks && who->index < RANKS_LIMIT &&
           c->next.gang[who->site].incarnation == who->instance && c->next.gang[who->site].wanted;
}

/* A site of several hosts has an agent on each. The first speaks for the site. The others are
 * heard for the deaths of their ranks and shards; that they are silent themselves, the leases of
 * those say. */
static bool is_head(const struct process_id *who)
{
    return who->role == ROLE_AGENT && who->site < SITES_LIMIT && (who->index == 0 || !RULE_HEAD);
}

/* The slots that this agent launches, a bit for each. */
static uint32_t slots_of_agent(const struct core *c, const struct process_id *who)
{
    uint32_t slots = 0;
    for (unsigned s = 0; s < c->next.slot_count; s++)
        if (c->next.slot[s].site == who->site &&
            (c->config.placement.slot_node[s] == who->index || !RULE_HEAD))
            slots |= 1U << s;
    return slots;
}

/* Only the list of a slot's own agent can say that it is gone. */
static void agent_has_slots(struct core *c, struct core_out *out, const struct msg_join *m)
{
    const uint32_t slots = slots_of_agent(c, &m->who);
    c->hosted |= is_head(&m->who) ? 0 : slots;
    core_doubt_seals(c, &m->who);
    /* A shard process that may have run and is not among the living must never be launched again
     * under its old instance. */
    for (unsigned s = 0; s < c->next.slot_count && !c->plan.embedded; s++) {
        bool alive = c->slot[s].joined || !c->slot[s].offered || !(slots >> s & 1);
        for (uint16_t i = 0; i < m->alive_count; i++)
            alive = alive || (m->alive[i].role == ROLE_PS && m->alive[i].index == s &&
                              m->alive[i].instance == c->next.slot[s].instance);
        if (!alive)
            /* not counted: over a bad link it may never have been launched */
            slot_died(c, out, s, !RULE_JOINFREE, "ended while no agent was running");
    }
    for (unsigned s = 0; s < c->next.slot_count; s++)
        if (slots >> s & 1 && !c->slot[s].offered && !c->dirty) {
            c->slot[s].offered = true;
            c->slot[s].deadline_ms = c->now_ms + c->config.relaunch_ms;
        }
}

static void join_agent(struct core *c, struct core_out *out, const struct msg_join *m)
{
    unsigned site = m->who.site;
    if (site >= c->next.site_count)
        return;
    c->agent[site].joined = true;
    c->agent[site].is_cut_off = c->agent[site].sent_away = false;
    c->config.returns.awaited &= (uint8_t)~(1U << site);
    c->agent[site].heard_ms = c->now_ms;
    site_arrived(c, out, site);
    agent_has_slots(c, out, m);
    if (c->export_running)
        end_export(c, out);
    ckpt_agent_joined(c, out, site);
}

static void join_worker(struct core *c, struct core_out *out, const struct msg_join *m)
{
    struct gang_state *g = &c->gang[m->who.site];
    rounds_fill_plan(c, m, out);
    if (core_over(c) || !rank_is(c, &m->who)) /* refused; a visitor with its site */
        return;
    g->rank[m->who.index].heard_ms = c->now_ms;
    rank_set_add(&g->joined, m->who.index);
    rank_set_add(&g->linked, m->who.index);
    if (m->who.index < LANES_MAX) {
        memcpy(g->ram_version[m->who.index], m->ram_version, sizeof m->ram_version);
        memcpy(g->ram_generation[m->who.index], m->ram_generation, sizeof m->ram_generation);
    }
    if (c->plan.embedded && m->who.index < c->next.slot_count)
        c->next.slot[m->who.index].up = c->view.slot[m->who.index].up = true;
    gang_unpark(c, m->who.site);
}

void core_on_join(struct core *c, uint64_t now_ms, const struct msg_join *m, struct core_out *out)
{
    begin(c, now_ms, out);
    bool member = m->who.role == ROLE_AGENT || slot_is(c, &m->who) || rank_is(c, &m->who);
    if (core_over(c)) {
        core_act(out, CORE_SEND_STOP)->u.stop.why = c->end_why;
        return;
    }
    if (!member) {
        core_act(out, CORE_DISOWN)->to = m->who;
        return;
    }
    if (is_head(&m->who))
        join_agent(c, out, m);
    else if (m->who.role == ROLE_AGENT)
        agent_has_slots(c, out, m);
    else if (m->who.role == ROLE_WORKER)
        join_worker(c, out, m);
    else if (m->who.role == ROLE_PS) {
        struct slot_state *s = &c->slot[m->who.index];
        bool known = s->joined;
        s->joined = s->linked = s->offered = true;
        s->heard_ms = now_ms;
        if (!known || !c->view.slot[m->who.index].up)
            slot_joined(c, out, m->who.index);
    }
    if (core_over(c))
        return;
    if (c->plan.layout_hash)
        core_act(out, CORE_SEND_PLAN)->to = m->who;
    uint32_t number = c->view.number;
    settle(c, out);
    if (c->view.number == number)
        core_act(out, CORE_SEND_VIEW)->to = m->who;
    if (c->plan.own && !core_over(c) && rank_is(c, &m->who))
        own_rank_joined(c, out, m->who);
}

static void unlink_process(struct core *c, const struct process_id *who)
{
    if (slot_is(c, who))
        c->slot[who->index].linked = false;
    else if (rank_is(c, who))
        rank_set_remove(&c->gang[who->site].linked, who->index);
    else if (is_head(who))
        c->agent[who->site].joined = false;
    else if (who->role == ROLE_AGENT)
        c->hosted &= ~slots_of_agent(c, who);
    core_doubt_seals(c, who);
}

void core_on_gone(struct core *c, uint64_t now_ms, struct process_id who, struct core_out *out)
{
    begin(c, now_ms, out);
    if (is_head(&who))
        c->agent[who.site].is_cut_off = true;
    unlink_process(c, &who);
    settle(c, out);
}

void core_on_leave(struct core *c, uint64_t now_ms, const struct msg_leave *m, struct core_out *out)
{
    begin(c, now_ms, out);
    if (rank_is(c, &m->who))
        rank_set_add(&c->gang[m->who.site].finished, m->who.index);
    unlink_process(c, &m->who);
    settle(c, out);
}

void core_on_exited(struct core *c, uint64_t now_ms, const struct msg_exited *m,
                    struct core_out *out)
{
    begin(c, now_ms, out);
    if (core_over(c)) {
        unlink_process(c, &m->who);
    } else if (m->who.role == ROLE_EXPORT) {
        end_exported(c, out, m);
    } else if (slot_is(c, &m->who)) {
        slot_died(c, out, m->who.index, true, m->text[0] ? m->text : "its process ended");
    } else if (rank_is(c, &m->who)) {
        bool orderly =
            (m->code == 0 && m->signal <= 0 && c->plan.rounds && core_round(c) >= c->plan.rounds) ||
            !gang_needed(c, m->who.site);
        if (orderly) {
            rank_set_add(&c->gang[m->who.site].finished, m->who.index);
            unlink_process(c, &m->who);
        } else {
            gang_died(c, out, m->who.site, true, m->text[0] ? m->text : "its process ended");
        }
    }
    settle(c, out);
}

void core_on_heartbeat(struct core *c, uint64_t now_ms, const struct msg_heartbeat *m,
                       struct core_out *out)
{
    begin(c, now_ms, out);
    if (slot_is(c, &m->who) || rank_is(c, &m->who))
        silence_heard(c, m);
    if (m->who.role == ROLE_AGENT && m->who.site < SITES_LIMIT && m->progress)
        c->gang[m->who.site].active_ms = now_ms;
    if (slot_is(c, &m->who) && c->slot[m->who.index].joined)
        c->slot[m->who.index].heard_ms = now_ms;
    else if (rank_is(c, &m->who)) {
        struct gang_state *g = &c->gang[m->who.site];
        g->rank[m->who.index].heard_ms = now_ms;
        if (c->plan.rounds && m->version >= c->plan.rounds)
            rank_set_add(&g->finished, m->who.index);
    } else if (is_head(&m->who)) {
        c->agent[m->who.site].heard_ms = now_ms;
        /* silent for longer than its lease, but its link held */
        c->agent[m->who.site].joined |= RULE_REBEAT;
        if (!c->agent[m->who.site].sent_away)
            site_arrived(c, out, m->who.site);
    }
    settle(c, out);
}

void core_on_progress(struct core *c, uint64_t now_ms, struct process_id from,
                      const struct msg_progress *m, struct core_out *out)
{
    begin(c, now_ms, out);
    if (rank_is(c, &from))
        progress_heard(c, out, from, m);
    settle(c, out);
}

void core_on_ready(struct core *c, uint64_t now_ms, const struct msg_ready *m, struct core_out *out)
{
    begin(c, now_ms, out);
    if (rank_is(c, &m->who)) {
        struct gang_state *g = &c->gang[m->who.site];
        rank_set_add(&g->ready, m->who.index);
        if (!g->ready_ms && g->ready.count >= c->next.gang[m->who.site].ranks)
            g->ready_ms = c->now_ms;
    }
    settle(c, out);
}

void core_on_busy(struct core *c, uint64_t now_ms, const uint32_t busy_us[SITES_LIMIT],
                  struct core_out *out)
{
    begin(c, now_ms, out);
    speeds_measured(c, busy_us);
    settle(c, out);
}

void core_on_stuck(struct core *c, uint64_t now_ms, const struct msg_stuck *m, struct core_out *out)
{
    begin(c, now_ms, out);
    if (slot_is(c, &m->who) || rank_is(c, &m->who))
        silence_report(c, m);
}

void core_on_prepared(struct core *c, uint64_t now_ms, struct process_id from,
                      const struct msg_prepared *m, const double *norms2, const uint32_t *bins,
                      struct core_out *out)
{
    begin(c, now_ms, out);
    bool other_view = m->view != c->view.number && RULE_REPORT;
    if (!c->started || core_over(c) || m->shard >= c->view.shard_count || other_view ||
        m->generation != c->view.generation)
        return;
    bool sends = false;
    for (unsigned i = 0; i < c->view.shard[m->shard].copy_count; i++) {
        struct process_id holder = view_slot_process(c, c->view.shard[m->shard].copy[i].slot);
        sends = sends || (c->view.shard[m->shard].copy[i].role == COPY_PRIMARY &&
                          holder.role == from.role && holder.site == from.site &&
                          holder.index == from.index && holder.instance == from.instance);
    }
    if (!sends)
        return;
    if (slot_is(c, &from))
        c->slot[from.index].heard_ms = now_ms;
    rounds_report(c, out, m, norms2, bins);
    ckpt_decide(c, out);
    if (m->complete_mask || !RULE_COMPLETE)
        view_promote(c, m->shard, m->complete_mask);
    settle(c, out);
}

void core_on_part(struct core *c, uint64_t now_ms, const struct msg_part *m, struct core_out *out)
{
    begin(c, now_ms, out);
    if (!core_over(c))
        ckpt_part(c, out, m);
    settle(c, out);
}

void core_on_published(struct core *c, uint64_t now_ms, const struct msg_published *m,
                       struct core_out *out)
{
    begin(c, now_ms, out);
    if (!core_over(c))
        ckpt_published(c, out, m);
    rounds_commit(c, out); /* the next phase may have waited for it */
    settle(c, out);
}

void core_on_saved(struct core *c, uint64_t now_ms, struct process_id from,
                   const struct msg_saved *m, struct core_out *out)
{
    begin(c, now_ms, out);
    if (c->plan.own && !core_over(c) && rank_is(c, &from)) {
        c->hub.succession[from.site].saved_by = m->ok ? from.instance : 0;
        own_saved(c, out, from.site, m);
    }
    settle(c, out);
}

void core_on_fetched(struct core *c, uint64_t now_ms, const struct msg_saved *m, bool site_failed,
                     struct core_out *out)
{
    begin(c, now_ms, out);
    if (!core_over(c))
        hub_fetched(c, out, m, site_failed);
    settle(c, out);
}

void core_on_synced(struct core *c, uint64_t now_ms, uint64_t position, struct core_out *out)
{
    begin(c, now_ms, out);
    rounds_synced(c, position);
    rounds_commit(c, out);
    settle(c, out);
}

void core_on_failed(struct core *c, uint64_t now_ms, const struct msg_failed *m,
                    struct core_out *out)
{
    begin(c, now_ms, out);
    errors_reported(c, out, m);
    settle(c, out);
}

void core_on_stop(struct core *c, uint64_t now_ms, struct core_out *out)
{
    begin(c, now_ms, out);
    if (end_asked(c, out))
        settle(c, out);
}

void core_on_brings(struct core *c, uint64_t now_ms, uint8_t site, uint16_t ranks,
                    struct core_out *out)
{
    begin(c, now_ms, out);
    if (!core_over(c) && site < c->next.site_count)
        site_brings(c, out, site, ranks);
    settle(c, out);
}

void core_on_enrolled(struct core *c, uint64_t now_ms, uint8_t site, struct core_out *out)
{
    begin(c, now_ms, out);
    if (!core_over(c) && site < c->next.site_count)
        site_enrolled(c, out, site, "another machine replaced it");
    hub_lost_state(c, site);
    settle(c, out);
}

void core_on_drain(struct core *c, uint64_t now_ms, uint8_t site, struct core_out *out)
{
    begin(c, now_ms, out);
    site_drains(c, out, site, false);
    settle(c, out);
}

void core_on_signalled(struct core *c, uint64_t now_ms, uint8_t site, struct core_out *out)
{
    begin(c, now_ms, out);
    site_drains(c, out, site, true);
    settle(c, out);
}

void core_on_revoked(struct core *c, uint64_t now_ms, uint8_t site, struct core_out *out)
{
    begin(c, now_ms, out);
    if (!core_over(c) && site < c->next.site_count && visiting(c, site))
        site_revoked(c, out, site);
    settle(c, out);
}

void core_on_given_up(struct core *c, uint64_t now_ms, uint8_t site, struct core_out *out)
{
    begin(c, now_ms, out);
    if (!core_over(c) && has_hub(c) && site < c->next.site_count && visiting(c, site))
        hub_give_up(c, out, site);
    settle(c, out);
}

void core_on_tick(struct core *c, uint64_t now_ms, struct core_out *out)
{
    uint64_t since = c->ticked_ms ? now_ms - c->ticked_ms : 0;
    /* slow: it read what the others said between two ticks */
    bool stood = RULE_ASLEEP && since > ASLEEP_MS,
         slow = stood && c->stood && since < c->config.lease_ms / 2;
    begin(c, now_ms, out);
    c->ticked_ms = now_ms;
    c->stood = stood;
    if (c->started && !core_over(c) && stood && !slow)
        view_slept(c, since);
    else if (c->started && !core_over(c)) {
        pauses_tick(c);
        view_leases(c, out);
        if (c->plan.own && !core_over(c))
            own_wait(c, out);
        if (!core_over(c))
            silence_tick(c, out);
        ckpt_tick(c, out);
        rounds_commit(c, out);
    }
    settle(c, out);
}
