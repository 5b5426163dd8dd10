/* Checkpoints and the end of an own-loop run. Sites write checkpoints by themselves; the core
 * counts their copies. Every end but a divergence waits until the sites have saved the last step,
 * because their seals do not outlive the run. */
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/err.h"
#include "coordinator/core/core_private.h"

/* Without a sign of progress, for a site that is there and has not answered. */
enum { SAVE_LEASES = 180, FAILURE_LEASES = 30, MEETING_LEASES = 3 };

static const char *which_site(const struct core *c)
{
    return has_hub(c) ? "site" : "permanent site";
}

static uint8_t lane_sites(const struct core *c)
{
    return (uint8_t)view_working_lanes(&c->view);
}

/* ---- copies ---- */
static int index_of(const struct own *own, uint64_t step)
{
    for (int i = 0; i < own->copies_count; i++)
        if (own->copies[i].step == step)
            return i;
    return -1;
}

static int newest_durable(const struct own *own)
{
    int i = own->copies_count - 1;
    while (i >= 0 && !own->copies[i].durable)
        i--;
    return i;
}

/* Picks the checkpoint to forget: the oldest, unless it is the newest durable or a hub needs it. */
static size_t giving_way(const struct core *c)
{
    for (int i = 0; i < OWN_CHECKPOINTS; i++)
        if (i != newest_durable(&c->own) && !hub_remembers(c, &c->own.copies[i]))
            return (size_t)i;
    return 0;
}

static struct own_copies *copies_of(struct core *c, uint64_t step)
{
    struct own *own = &c->own;
    int at = index_of(own, step);
    if (at >= 0)
        return &own->copies[at];
    if (own->copies_count == OWN_CHECKPOINTS) {
        size_t gone = giving_way(c);
        own->copies_count--;
        memmove(own->copies + gone, own->copies + gone + 1,
                (own->copies_count - gone) * sizeof own->copies[0]);
    }
    for (at = own->copies_count++; at > 0 && own->copies[at - 1].step > step; at--)
        own->copies[at] = own->copies[at - 1];
    own->copies[at] = (struct own_copies){.step = step};
    return &own->copies[at];
}

void own_forget_copies_above(struct core *c, uint64_t step)
{
    while (c->own.copies_count > 0 && c->own.copies[c->own.copies_count - 1].step > step)
        c->own.copies_count--;
}

void own_copy(struct core *c, const struct own_entry *e)
{
    struct own *own = &c->own;
    if (e->what == OWN_BEGAN && !e->ok)
        return;
    struct own_copies *k = copies_of(c, e->step);
    if (!relied_on(c, k->saved))
        k->since_ms = c->now_ms;
    k->saved = e->ok ? k->saved | e->sites : k->saved;
    k->refused = e->ok ? k->refused & ~e->sites : k->refused | e->sites;
    /* The log does not say when enough copies were there: an earlier coordinator has waited. */
    k->durable = k->durable || e->what == OWN_BEGAN || (!c->started && relied_on(c, k->saved));
    if (e->what == OWN_BEGAN)
        return;
    if (!e->ok && relied_on(c, e->sites))
        snprintf(own->refusal, sizeof own->refusal, "%s", e->text);
    if (e->final) {
        own->final |= e->sites;
        own->saved |= e->ok ? e->sites : 0;
        own->final_step[__builtin_ctz(e->sites)] = e->step;
    }
    if (e->final || (own->keeps && (!e->ok || e->step >= own->keep.step)))
        own->answered |= e->sites;
}

/* Returns the sites that have a checkpoint. The last one replaces an earlier one of its step, whose
 * weights may be others. */
static uint8_t sites_with(const struct core *c, const struct own_copies *k)
{
    uint8_t last = relied_on(c, c->own.saved);
    return last && c->own.final_step[__builtin_ctz(last)] == k->step ? c->own.saved : k->saved;
}

struct own_checkpoint core_own_checkpoint(const struct core *c)
{
    int at = newest_durable(&c->own);
    if (at < 0)
        return (struct own_checkpoint){0};
    return (struct own_checkpoint){true, c->own.copies[at].step, sites_with(c, &c->own.copies[at])};
}

static void tell_durable(struct core_out *out, const struct core *c, const struct own_copies *k)
{
    core_act(out, CORE_DURABLE)->u.checkpoint = (struct checkpoint_entry){
        .generation = c->view.generation, .step = k->step, .site_mask = sites_with(c, k)};
}

static void make_durable(struct core *c, struct core_out *out, struct own_copies *k)
{
    int copies = __builtin_popcount(k->saved);
    bool few = copies < c->config.checkpoint_replicas;
    k->durable = true;
    deaths_durable(c);
    tell_durable(out, c, k);
    if (few && (!c->own.short_of_copies || own_closed(c)))
        core_event(c, out, "few copies", (struct process_id){.role = ROLE_COORDINATOR},
                   "the checkpoint of step %llu has %d of the %u copies that checkpoint.replicas "
                   "asks for",
                   (unsigned long long)k->step, copies, c->config.checkpoint_replicas);
    c->own.short_of_copies = few;
}

/* Makes checkpoints durable that have enough copies or have waited. now: nobody waits for more. */
static void settle_copies(struct core *c, struct core_out *out, bool now)
{
    struct own *own = &c->own;
    for (int i = newest_durable(own) + 1; i < own->copies_count; i++) {
        struct own_copies *k = &own->copies[i];
        bool enough = __builtin_popcount(k->saved) >= c->config.checkpoint_replicas ||
                      !(lane_sites(c) & ~(k->saved | k->refused));
        bool waited = !own_closed(c) && c->now_ms - k->since_ms > c->config.relaunch_ms;
        if ((RULE_OWNCOPY ? relied_on(c, k->saved) : k->saved) && (enough || waited || now))
            make_durable(c, out, k);
    }
}

/* ---- MSG_SAVED ---- */
static void echo(struct core *c, struct core_out *out, struct process_id to, unsigned site)
{
    struct core_action *a = core_act(out, CORE_SEND_SAVED);
    a->to = to;
    a->u.saved = (struct msg_saved){.site = (uint8_t)site,
                                    .generation = c->view.generation,
                                    .step = c->own.final_step[site],
                                    .final = true,
                                    .ok = c->own.saved >> site & 1};
}

static bool is_news(const struct core *c, const struct own_entry *e)
{
    const struct own *own = &c->own;
    int at = index_of(own, e->step);
    if (e->final)
        return !(own->final & e->sites);
    if (at < 0 || (own->keeps && !e->ok && !(own->answered & e->sites)))
        return true;
    return !((e->ok ? own->copies[at].saved : own->copies[at].refused) & e->sites);
}

static void refused(struct core *c, struct core_out *out, unsigned site, const struct msg_saved *m)
{
    const struct own_copies *k = &c->own.copies[index_of(&c->own, m->step)];
    if (hub_pauses(c) && !(c->own.with_state >> site & 1)) /* it was not meant */
        return;
    core_event(c, out, "checkpoint failed",
               (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site}, "step %llu: %s",
               (unsigned long long)(m->final && m->step == 0 ? c->own.step : m->step), m->text);
    if (!own_closed(c) && !relied_on(c, k->saved) && !(relied_on(c, lane_sites(c)) & ~k->refused))
        core_give_up(c, out, "no site could save the checkpoint of step %llu: %s",
                     (unsigned long long)m->step, m->text);
}

void own_saved(struct core *c, struct core_out *out, unsigned site, const struct msg_saved *m)
{
    struct own_entry e = {.what = OWN_SAVED,
                          .sites = (uint8_t)(1U << site),
                          .step = m->step,
                          .final = m->final,
                          .ok = m->ok};
    if (!m->ok)
        snprintf(e.text, sizeof e.text, "%s", m->text);
    if (is_news(c, &e)) {
        own_log(c, out, &e);
        silence_moved(c, false);
        int at = index_of(&c->own, m->step);
        if (!m->ok)
            refused(c, out, site, m);
        else if (at == newest_durable(&c->own)) /* a late copy */
            tell_durable(out, c, &c->own.copies[at]);
    }
    if (m->final)
        echo(c, out, (struct process_id){0}, site);
}

/* ---- MSG_KEEP ---- */
static void send_keep(struct core *c, struct core_out *out, struct process_id to)
{
    struct core_action *a = core_act(out, CORE_SEND_KEEP);
    a->to = to;
    a->u.keep = (struct msg_keep){
        .generation = c->view.generation, .version = core_round(c), .step = c->own.keep.step};
}

void own_rank_joined(struct core *c, struct core_out *out, struct process_id who)
{
    torchrun_rank_joined(c, out, who);
    if (c->own.final >> who.site & 1 && RULE_OWNAGAIN)
        echo(c, out, who, who.site);
    else if (c->own.keeps && RULE_OWNAGAIN)
        send_keep(c, out, who);
}

/* Returns the sites that have the committed step on disk, or the seal after it. */
static uint8_t have_step(const struct core *c)
{
    uint8_t sites = c->own.saved;
    for (unsigned i = 0; i < c->own.copies_count; i++)
        sites |= c->own.copies[i].step >= c->own.step ? c->own.copies[i].saved : 0;
    return sites;
}

bool own_keep(struct core *c, struct core_out *out, enum stop_why why, int code, const char *text)
{
    struct own *own = &c->own;
    struct own_entry e = {.what = OWN_KEPT,
                          .sites = own->last ? own->asked : lane_sites(c),
                          .step = own->step,
                          .why = (uint8_t)why,
                          .code = code};
    if (own->keeps && !hub_pauses(c))
        return true;
    if (code == ERR_DIVERGED || !own->trained || own->step == 0 || !RULE_OWNSAVE ||
        c->config.mode == MODE_TORCHRUN || /* only its program can save */
        !(e.sites & ~(have_step(c) | own->answered))) {
        settle_copies(c, out, true);
        return false;
    }
    snprintf(e.text, sizeof e.text, "%s", text);
    own_log(c, out, &e);
    silence_moved(c, false);
    if (why == STOP_FAILED)
        core_event(c, out, "failing", (struct process_id){.role = ROLE_COORDINATOR},
                   "saving step %llu first: %s", (unsigned long long)e.step, text);
    send_keep(c, out, (struct process_id){0});
    return true;
}

/* ---- who is waited for ---- */
void own_restarted(struct core *c)
{
    c->own.starting = 0;
    for (unsigned i = 0; i < c->own.copies_count; i++)
        c->own.copies[i].since_ms = c->now_ms;
}

static bool is_safe(const struct core *c)
{
    return relied_on(c, c->own.keeps ? have_step(c) : c->own.saved) != 0;
}

/* Whether servers are still needed. Ranks that restart need the last sum to end their loop, but no
 * server to save a seal. */
bool own_needs_servers(const struct core *c)
{
    return !c->own.keeps && !(c->own.last && is_safe(c));
}

/* Whether the last step is lost. A site says step 0 if it has no last state, and the step if its
 * disk has refused that. */
bool own_lost_last(const struct core *c)
{
    const struct own *own = &c->own;
    /* Or it was still catching up. No round follows in which it could get the state. */
    bool lost = !has_hub(c) && own->last_meets && !relied_on(c, own->with_state) && RULE_OWNBEHIND;
    for (unsigned i = 0; i < c->next.site_count; i++)
        lost = lost || (relied_on(c, own->final) >> i & 1 && own->final_step[i] < own->step);
    return lost && own->last && !own->keeps && !c->stopping && !is_safe(c) && RULE_OWNREDO &&
           !relied_on(c, own->asked & own->with_state & lane_sites(c) & ~own->answered);
}

bool own_awaits(const struct core *c, unsigned site)
{
    const struct own *own = &c->own;
    uint8_t done = own->answered | (own->keeps ? have_step(c) : 0);
    /* after the death that ended the job, it has one more start to save */
    return (own->asked & ~done) >> site & 1 && c->next.gang[site].wanted &&
           !c->agent[site].sent_away && (own->keeps || !c->aside[site].on) &&
           c->gang[site].relaunches <= RELAUNCH_LIMIT + 1;
}

/* Returns how long the end waits for a site's save. A further copy is worth less waiting than the
 * first, and a stop or a failure less than the end of a run that went well. */
static uint64_t patience_ms(const struct core *c, unsigned site)
{
    const struct own *own = &c->own;
    const struct core_config *config = &c->config;
    bool fails = own->keeps && own->keep.why == STOP_FAILED, hurries = own->keeps || c->stopping;
    bool restarts = c->agent[site].joined && !fails;
    if (gang_whole(c, site) && (own->keeps || !view_copies_lost(c))) {
        if (fails)
            return FAILURE_LEASES * config->lease_ms;
        /* It may never have got the state, and without a lane it does not get the last sum. */
        if (!own->keeps && (own->last_meets || !own_has_lane(c, site)) && is_safe(c))
            return MEETING_LEASES * config->lease_ms;
        if (!hurries && own->last_meets && !(own->with_state >> site & 1) && RULE_HUBLATE) {
            /* It cannot save, so not even `wait: forever` waits for it. */
            const uint64_t wait_ms = MIN(config->wait_ms, SAVE_LEASES * config->lease_ms);
            return MAX(wait_ms, gang_ms(c));
        }
        return hurries || is_safe(c) ? SAVE_LEASES * config->lease_ms : WAIT_FOREVER_MS;
    }
    if (is_safe(c) && (hurries || view_copies_lost(c)))
        return config->lease_ms;
    if (hurries)
        return restarts ? gang_ms(c) : config->relaunch_ms;
    if (is_safe(c))
        return restarts ? gang_ms(c) : MIN(config->wait_ms, gang_ms(c));
    /* A rank needs a lease to give up on a coordinator that hangs. */
    bool searches = c->gang[site].since_ms <= c->hub.started_ms && RULE_OWNFINDS;
    return MAX(config->wait_ms, gang_ms(c) + (searches ? config->lease_ms : 0));
}

static bool waits(const struct core *c)
{
    for (unsigned i = 0; i < c->next.site_count; i++) {
        uint64_t quiet_ms = c->now_ms - MAX(c->gang[i].since_ms, c->silence.moved_ms);
        if (own_awaits(c, i) && quiet_ms < patience_ms(c, i))
            return true;
    }
    return false;
}

/* ---- the end ---- */
uint64_t own_export_step(const struct core *c)
{
    return c->own.final_step[__builtin_ctz(relied_on(c, c->own.saved))];
}

/* Picks the site that exports. All permanent sites see the run directory, so another can stand in
 * for one that is silent. */
static uint8_t exporting_site(const struct core *c)
{
    for (uint8_t i = 0; i < c->next.site_count; i++)
        if (!visiting(c, i) && c->now_ms - c->agent[i].heard_ms <= c->config.lease_ms)
            return i;
    return c->own.export_site;
}

static void end_kept(struct core *c, struct core_out *out)
{
    const struct own *own = &c->own;
    char nobody[60];
    snprintf(nobody, sizeof nobody, "no %s answered in time", which_site(c));
    if (!is_safe(c))
        core_event(c, out, "not saved", (struct process_id){.role = ROLE_COORDINATOR},
                   "step %llu was not saved (%s); a resume begins at the checkpoint before it",
                   (unsigned long long)own->keep.step, own->refusal[0] ? own->refusal : nobody);
    if (hub_pauses(c) && !c->stopping)
        hub_go_on(c, out);
    else if (own->keep.why == STOP_FAILED)
        end_failed(c, out, own->keep.code, own->keep.text);
    else
        end_run(c, out, STOP_REQUESTED, "stopped on request");
}

/* Whether the run can go on after the sites with the last step have vanished before they saved it.
 * As earlier in the run, another site can repeat their steps, and a hub can wait for one. A disk
 * would only refuse again. */
static bool can_repeat(const struct core *c)
{
    bool can = has_hub(c);
    for (unsigned i = 0; i < c->next.site_count; i++) {
        if (relied_on(c, c->own.final) >> i & 1 && c->own.final_step[i] >= c->own.step)
            return false;
        bool can_start = c->agent[i].joined && c->next.gang[i].wanted && !(c->own.asked >> i & 1);
        can = can || (relied_on(c, 1U << i) && (own_is_there(c, i) || can_start));
    }
    return can && c->config.mode != MODE_TORCHRUN && c->deaths.rollbacks < RELAUNCH_LIMIT &&
           RULE_OWNREPEAT;
}

static void end_finished(struct core *c, struct core_out *out)
{
    struct own *own = &c->own;
    char text[TEXT_LIMIT];
    bool exports = c->config.has_export && !c->export_done;
    if (hub_needs(c) && !c->stopping)
        return;
    if (c->stopping && (exports || !is_safe(c) || hub_needs(c))) {
        end_run(c, out, STOP_REQUESTED, "stopped on request, before the export was done");
    } else if (!is_safe(c) && can_repeat(c)) {
        core_event(c, out, "not saved", (struct process_id){.role = ROLE_COORDINATOR},
                   "no %s saved the last step, %llu. The run repeats it once a site is there. To "
                   "end the run instead: viaduct stop RUN",
                   which_site(c), (unsigned long long)own->step);
        for (unsigned i = 0; i < c->next.site_count; i++)
            if (own_awaits(c, i) && !c->agent[i].joined) /* it has had its wait */
                own->away_ms[i] = c->now_ms - c->agent[i].heard_ms;
        view_roll_back(c, out);
        view_settle(c, out);
    } else if (!is_safe(c)) {
        snprintf(text, sizeof text, "no %s saved the last step, %llu: %.400s", which_site(c),
                 (unsigned long long)own->step,
                 own->refusal[0] ? own->refusal : "none came back in time; resume the run");
        end_failed(c, out, ERR_JOB, text);
    } else if (!exports) {
        end_run(c, out, STOP_FINISHED, "finished");
    } else if (!c->export_running) {
        own->export_site = exporting_site(c);
        end_export(c, out);
    }
}

static bool awaits_agent(const struct core *c)
{
    return visitor_is_due(c) && (!hub_pauses(c) || c->stopping);
}

void own_end_progress(struct core *c, struct core_out *out)
{
    const struct own *own = &c->own;
    hub_progress(c, out);
    const bool must_wait = !core_over(c) && torchrun_saves(c, out);
    if (core_over(c))
        return;
    bool closed = own->last || own->keeps;
    if (c->phase == CORE_RECOVERING && closed)
        core_enter(c, CORE_RUNNING);
    if (c->phase == CORE_RUNNING && closed && !hub_pauses(c))
        core_enter(c, own->last ? CORE_FINISHING : CORE_STOPPING);
    bool over = closed && (c->export_running || !waits(c)) && !awaits_agent(c);
    settle_copies(c, out, over);
    if (over && own->keeps)
        end_kept(c, out);
    else if (over)
        end_finished(c, out);
    else if (c->stopping && !closed && !must_wait && !own_keep(c, out, STOP_REQUESTED, 0, "") &&
             !awaits_agent(c))
        end_run(c, out, STOP_REQUESTED, "stopped on request");
}
