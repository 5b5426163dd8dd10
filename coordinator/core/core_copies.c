/* Decided checkpoints, from the decision until they are readable: which site has the parts, who is
 * asked to publish, who has done so, and which checkpoint a rollback loads. */
#include "coordinator/core/core_private.h"

#include <string.h>

#include "lib/base/base.h"

static uint64_t permanent(const struct core *c, uint64_t sites)
{
    return sites & ~(uint64_t)c->config.placement.visiting;
}

static unsigned count_of(uint64_t sites)
{
    return (unsigned)__builtin_popcountll(sites);
}

/* ---- what is remembered ---- */
static struct decided *newest(struct core *c)
{
    return c->saves.decided_count > 0 ? &c->saves.decided[c->saves.decided_count - 1] : NULL;
}

static struct decided *find(struct core *c, uint64_t step, uint32_t generation)
{
    for (unsigned i = c->saves.decided_count; i-- > 0;) {
        struct decided *d = &c->saves.decided[i];
        if (d->entry.step == step && d->entry.generation == generation)
            return d;
    }
    return NULL;
}

/* Whether it was decided in this generation. Earlier starts had other specs, and so other
 * manifests. Each began a generation. */
static bool is_current(const struct core *c, const struct decided *d)
{
    return d->entry.part_count > 0 && d->entry.generation == c->view.generation;
}

void ckpt_remember(struct core *c, const struct checkpoint_entry *entry)
{
    struct saves *s = &c->saves;
    if (s->decided_count == DECIDED_LIMIT) {
        memmove(s->decided, s->decided + 1, sizeof s->decided - sizeof s->decided[0]);
        s->decided_count--;
    }
    s->decided[s->decided_count++] = (struct decided){.entry = *entry, .since_ms = c->now_ms};
}

void ckpt_replay(struct core *c, const struct checkpoint_entry *entry)
{
    struct decided *known = find(c, entry->step, entry->generation), *before = newest(c);
    if (known) { /* another site has it */
        known->entry.site_mask = entry->site_mask;
        return;
    }
    if (before) /* the log does not say who published it, and nobody is asked again */
        before->counted = true;
    ckpt_remember(c, entry);
}

void ckpt_replayed(struct core *c)
{
    for (unsigned i = 0; i < c->saves.decided_count; i++)
        c->saves.decided[i].since_ms = c->now_ms;
}

const struct checkpoint_entry *ckpt_latest(const struct core *c)
{
    return c->saves.decided_count > 0 ? &c->saves.decided[c->saves.decided_count - 1].entry : NULL;
}

void ckpt_start_from(struct core *c, uint64_t step, uint32_t generation)
{
    ckpt_remember(
        c, &(struct checkpoint_entry){.generation = generation, .step = step, .site_mask = ~0ULL});
    newest(c)->durable = newest(c)->counted = true;
}

void ckpt_forget_above(struct core *c, uint64_t base)
{
    uint64_t pruned = 0; /* sites that may have deleted older ones for a void one */
    while (c->saves.decided_count > 0 && newest(c)->entry.step > base) {
        pruned |= RULE_CKPRUNED ? newest(c)->entry.site_mask : 0;
        c->saves.decided_count--;
        struct decided *d = newest(c);
        if (d) /* durable again when the sites say so */
            *d = (struct decided){.entry = d->entry, .since_ms = c->now_ms, .counted = true};
    }
    for (unsigned i = 0; i < c->saves.decided_count; i++)
        if (c->saves.decided[i].entry.part_count > 0)
            c->saves.decided[i].entry.site_mask &= ~pruned;
}

bool ckpt_durable_at(const struct core *c, uint64_t step)
{
    const struct checkpoint_entry *e = ckpt_latest(c);
    return e && e->step == step && c->saves.decided[c->saves.decided_count - 1].durable;
}

/* ---- loading ---- */
static bool site_answers(const struct core *c, uint64_t site_mask)
{
    for (unsigned i = 0; i < c->plan.site_count; i++)
        if (site_mask >> i & 1 && c->agent[i].joined)
            return true;
    return false;
}

/* Returns the checkpoint for a rollback: the newest that a permanent site which answers has; when
 * none answers, the newest. Only a site's newest one is sure to be there. The log does not say who
 * has the one that a start began with, so that may be gone once there is another; the weights of
 * --from stay. */
const struct checkpoint_entry *ckpt_for_rollback(const struct core *c)
{
    for (unsigned back = 1; back <= c->saves.decided_count && back <= ROLLBACK_DEPTH; back++) {
        const struct checkpoint_entry *e = &c->saves.decided[c->saves.decided_count - back].entry;
        if (e->part_count == 0 && e->step > 0 && RULE_CKSTART)
            break;
        if (site_answers(c, RULE_CKSTAYS ? permanent(c, e->site_mask) : e->site_mask))
            return e;
    }
    return ckpt_latest(c);
}

/* ---- who is asked to publish ---- */
void ckpt_send(struct core *c, struct core_out *out)
{
    const struct checkpoint_entry *e = ckpt_latest(c);
    if (e && e->part_count > 0)
        core_act(out, CORE_SEND_MANIFEST)->u.checkpoint = *e;
}

static void send_to_site(struct core_out *out, const struct decided *d, unsigned site)
{
    struct core_action *a = core_act(out, CORE_SEND_MANIFEST);
    a->to = (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site};
    a->u.checkpoint = d->entry;
}

static bool has_answered(const struct decided *d, unsigned site)
{
    return (d->published | d->refused) >> site & 1;
}

/* Returns the site's newest checkpoint. NULL: it has none of those that are remembered. */
static const struct decided *newest_at(const struct core *c, unsigned site)
{
    for (unsigned i = c->saves.decided_count; i-- > 0;)
        if (c->saves.decided[i].entry.site_mask >> site & 1)
            return &c->saves.decided[i];
    return NULL;
}

void ckpt_agent_joined(struct core *c, struct core_out *out, unsigned site)
{
    const struct decided *d = newest(c), *own = newest_at(c, site);
    if (!d)
        return;
    if (own && own != d && is_current(c, own) && !has_answered(own, site) && RULE_CKLATE)
        send_to_site(out, own, site);
    bool awaited = !has_answered(d, site) && own == d && !visiting(c, site),
         useful = !has_answered(d, site) && (own == d || !visiting(c, site)) &&
                  count_of(d->published) < c->config.checkpoint_replicas;
    if (!d->durable || awaited)
        ckpt_send(c, out);
    else if (useful && is_current(c, d))
        send_to_site(out, d, site);
}

/* ---- copies that come after the decision ---- */
/* Logs that the site has this checkpoint. It deletes older ones for it, so the next coordinator
 * must know. */
static void add_holder(struct core *c, struct core_out *out, struct decided *d, unsigned site)
{
    d->entry.site_mask |= 1ULL << site;
    d->unsure |= (1ULL << site) & ~(d->refused | d->published);
    d->refused &= ~(1ULL << site);
    if (RULE_CKHOLD)
        core_append(c, out, &(struct log_entry){.kind = LOG_CHECKPOINT, .u.checkpoint = d->entry},
                    true);
}

/* Whether the site has published this one or a newer one. It has then copied that from another
 * site's folder, and prunes its own. */
static bool has_published_since(const struct core *c, const struct decided *d, unsigned site)
{
    for (; d < c->saves.decided + c->saves.decided_count; d++)
        if (d->published >> site & 1)
            return true;
    return false;
}

void ckpt_late_part(struct core *c, struct core_out *out, const struct msg_part *m)
{
    struct decided *d = find(c, m->step, m->generation);
    if (!d || !is_current(c, d) || m->shard >= d->entry.part_count || !RULE_CKLATE)
        return;
    const struct msg_part *decided = &d->entry.part[m->shard];
    if (ckpt_parts_differ(decided, m) && RULE_CKSAME) {
        ckpt_refuse_part(c, out, m->site, decided->site, m);
        return;
    }
    if (d->entry.site_mask >> m->site & 1 || has_published_since(c, d, m->site))
        return;
    if (!(d->late[m->site] >> m->shard & 1))
        silence_moved(c, false);
    d->late[m->site] |= 1ULL << m->shard;
    if (count_of(d->late[m->site]) < d->entry.part_count)
        return;
    add_holder(c, out, d, m->site);
    send_to_site(out, d, m->site);
}

/* Whether some site may still publish it: one that has the parts, one that writes them, or a
 * permanent one, which copies them from the folder of another. */
static bool copy_may_come(const struct core *c, const struct decided *d)
{
    uint64_t holders = d->entry.site_mask,
             coming = ((holders | permanent(c, ~0ULL)) & ~d->refused) |
                      (ckpt_expected_sites(c) & ~holders);
    for (unsigned i = 0; i < c->plan.site_count; i++) {
        bool there = c->now_ms - c->agent[i].heard_ms <= silence_ms(c) &&
                     (!visiting(c, i) || c->view.gang[i].wanted);
        if ((coming & ~d->published) >> i & 1 && there)
            return true;
    }
    return false;
}

/* Warns, once for each checkpoint, if it has fewer copies than the spec asks for. While the run
 * trains, a copy is overdue some time after the decision. The last one has time as long as a disk
 * gets on. */
static void count_copies(struct core *c, struct core_out *out, struct decided *d)
{
    bool last = d->entry.step == c->plan.rounds,
         few = count_of(d->published) < c->config.checkpoint_replicas;
    uint64_t since_ms = last ? MAX(d->since_ms, c->silence.moved_ms) : d->since_ms;
    if (d->counted || !d->durable ||
        (few && copy_may_come(c, d) && c->now_ms - since_ms <= c->config.relaunch_ms))
        return;
    d->counted = true;
    if (few && (!c->saves.short_of_copies || last) && RULE_CKFEW)
        core_event(c, out, "few copies", (struct process_id){.role = ROLE_COORDINATOR},
                   "the checkpoint of step %llu has %u of the %u copies that checkpoint.replicas "
                   "asks for",
                   step_of(c, d->entry.step), count_of(d->published),
                   c->config.checkpoint_replicas);
    c->saves.short_of_copies = few;
}

bool ckpt_copies_pending(const struct core *c)
{
    return RULE_CKLAST && c->saves.decided_count > 0 &&
           !c->saves.decided[c->saves.decided_count - 1].counted;
}

/* ---- manifests ---- */
static bool newer_is_durable(const struct core *c, const struct decided *d)
{
    for (d++; d < c->saves.decided + c->saves.decided_count; d++)
        if (d->durable)
            return true;
    return false;
}

static void settle_durable(struct core *c, struct core_out *out, struct decided *d)
{
    uint64_t holders = d->entry.site_mask;
    unsigned wanted = MIN((unsigned)c->config.checkpoint_replicas, count_of(holders));
    bool all_answered = (holders & ~(d->published | d->refused)) == 0,
         waited = c->now_ms - d->since_ms > c->config.relaunch_ms;
    /* a visitor takes its copy away with it */
    if (d->durable || !permanent(c, d->published) ||
        (count_of(d->published) < wanted && !all_answered && !waited))
        return;
    d->durable = true;
    if (newer_is_durable(c, d))
        return;
    deaths_durable(c);
    struct core_action *a = core_act(out, CORE_DURABLE);
    a->u.checkpoint = d->entry;
    a->u.checkpoint.site_mask = d->published;
}

static void settle_copies(struct core *c, struct core_out *out, struct decided *d)
{
    settle_durable(c, out, d);
    count_copies(c, out, d);
}

static void take_refusal(struct core *c, struct core_out *out, struct decided *d,
                         const struct msg_published *m)
{
    if (visiting(c, m->site) && !(d->entry.site_mask >> m->site & 1))
        return;                     /* it has no whole copy yet, and nobody counts on one */
    if (d->unsure >> m->site & 1) { /* it may have answered before it had its parts */
        d->unsure &= ~(1ULL << m->site);
        send_to_site(out, d, m->site);
        return;
    }
    d->refused |= 1ULL << m->site;
    core_event(c, out, "checkpoint failed",
               (struct process_id){.role = ROLE_AGENT, .site = m->site}, "step %llu: %s",
               step_of(c, m->step), m->text);
    if (d == newest(c) && !permanent(c, d->entry.site_mask & ~d->refused))
        core_give_up(c, out, "no site could publish the checkpoint of step %llu: %s",
                     step_of(c, m->step), m->text);
}

/* Records that the site has copied another's folder. It deletes its older checkpoints when it is
 * asked as one that has this one, or a newer one. */
static void take_copied(struct core *c, struct core_out *out, struct decided *d, unsigned site)
{
    add_holder(c, out, d, site);
    if (newest_at(c, site) == d)
        send_to_site(out, d, site);
}

void ckpt_published(struct core *c, struct core_out *out, const struct msg_published *m)
{
    struct decided *d = find(c, m->step, m->generation);
    if (!d || m->site >= c->plan.site_count ||
        (d != newest(c) && (!is_current(c, d) || !RULE_CKOLDER)))
        return;
    if (m->ok) {
        silence_moved(c, false);
        d->published |= 1ULL << m->site;
        d->refused &= ~(1ULL << m->site);
        if (is_current(c, d) && !(d->entry.site_mask >> m->site & 1))
            take_copied(c, out, d, m->site);
    } else {
        take_refusal(c, out, d, m);
    }
    if (!core_over(c))
        settle_copies(c, out, d);
}

/* Whether the run waits for it, some sites have refused it, and the other holders are gone. */
static bool is_hopeless(const struct core *c, const struct decided *d)
{
    uint64_t holders = permanent(c, d->entry.site_mask);
    bool awaited = d->entry.step == c->plan.rounds || !ckpt_phase_saved(c);
    if (!awaited || d->entry.step != core_round(c) || permanent(c, d->published) ||
        !(holders & d->refused))
        return false;
    for (unsigned i = 0; i < c->plan.site_count; i++)
        if ((holders & ~d->refused) >> i & 1 &&
            c->now_ms - c->agent[i].heard_ms <= MAX(silence_ms(c), gang_ms(c)))
            return false;
    return true;
}

void ckpt_tick(struct core *c, struct core_out *out)
{
    ckpt_decide(c, out);
    if (newest(c) && !core_over(c) && is_hopeless(c, newest(c))) {
        core_give_up(c, out,
                     "no site could publish the checkpoint of step %llu: it failed at some sites, "
                     "and the others do not answer; `viaduct logs` has the cause",
                     step_of(c, newest(c)->entry.step));
        return;
    }
    for (unsigned i = 0; i < c->saves.decided_count; i++)
        if (&c->saves.decided[i] == newest(c) || is_current(c, &c->saves.decided[i]))
            settle_copies(c, out, &c->saves.decided[i]);
}
