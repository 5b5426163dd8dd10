/* The end of a run: its last checkpoint, the export, a stop, a failure. */
#include "coordinator/core/core_private.h"

#include <stdarg.h>
#include <stdio.h>

#include "lib/base/base.h"
#include "lib/base/err.h"

static void end_now(struct core *c, struct core_out *out, enum stop_why why, const char *text)
{
    struct log_entry entry = {.kind = LOG_END};
    uint32_t open = why == STOP_REQUESTED ? local_open_steps(c) : 0;
    if (open)
        core_event(c, out, "round discarded", (struct process_id){.role = ROLE_COORDINATOR},
                   "the sites had made up to %u local steps since their last exchange; a resume "
                   "repeats them",
                   open);
    c->discarded_steps = open;
    entry.u.end.why = (uint8_t)why;
    snprintf(entry.u.end.text, sizeof entry.u.end.text, "%s", text);
    core_append(c, out, &entry, true);
    core_act(out, CORE_SEND_STOP)->u.stop.why = (uint8_t)why;
    core_enter(c, why == STOP_FAILED ? CORE_FAILED : CORE_DONE);
    c->end_why = (uint8_t)why;
    c->end_ms = c->now_ms;
}

void end_failed(struct core *c, struct core_out *out, int code, const char *text)
{
    if (c->failing && !ckpt_durable_at(c, core_round(c)))
        core_event(c, out, "not saved", (struct process_id){.role = ROLE_COORDINATOR},
                   "step %llu was not saved (%s); a resume begins at the checkpoint before it",
                   step_of(c, core_round(c)), text);
    text = c->failing ? c->cause : text; /* the first cause counts */
    c->failure = code;
    end_now(c, out, STOP_FAILED, text);
    snprintf(core_act(out, CORE_FAIL)->u.text, TEXT_LIMIT, "%s", text);
}

void end_run(struct core *c, struct core_out *out, enum stop_why why, const char *text)
{
    if (c->failing)
        end_failed(c, out, c->failure, "its state was lost, or no part of it arrived in time");
    else
        end_now(c, out, why, text);
}

static void give_up(struct core *c, struct core_out *out, int code, const char *text)
{
    if (!core_over(c) && !(c->plan.own && own_keep(c, out, STOP_FAILED, code, text)))
        end_failed(c, out, code, text);
}

void core_give_up(struct core *c, struct core_out *out, const char *fmt, ...)
{
    char text[TEXT_LIMIT];
    va_list args;
    va_start(args, fmt);
    vsnprintf(text, sizeof text, fmt, args);
    va_end(args);
    give_up(c, out, ERR_JOB, text);
}

void core_diverge(struct core *c, struct core_out *out, const char *fmt, ...)
{
    char text[TEXT_LIMIT];
    va_list args;
    va_start(args, fmt);
    vsnprintf(text, sizeof text, fmt, args);
    va_end(args);
    give_up(c, out, ERR_DIVERGED, text);
}

/* A site that visits ends nobody's job but its own. */
void end_refused(struct core *c, struct core_out *out, unsigned site, int code, const char *text)
{
    if (core_over(c))
        return;
    if (site < c->next.site_count && fails_alone(c, site))
        send_away(c, out, site, STOP_FAILED, text);
    else
        give_up(c, out, code, text);
}

void core_refuse(struct core *c, struct core_out *out, unsigned site, const char *fmt, ...)
{
    char text[TEXT_LIMIT];
    va_list args;
    va_start(args, fmt);
    vsnprintf(text, sizeof text, fmt, args);
    va_end(args);
    end_refused(c, out, site, ERR_JOB, text);
}

uint32_t core_discarded_steps(const struct core *c)
{
    return c->discarded_steps;
}

int core_failure(const struct core *c)
{
    return c->failure;
}

/* ---- the last checkpoint, then the end ---- */
static bool gangs_finished(const struct core *c)
{
    for (unsigned i = 0; i < c->view.site_count; i++) {
        bool linked = !rank_set_within(&c->gang[i].linked, &c->gang[i].finished);
        /* one without lanes may pull nothing */
        bool works = c->view.gang[i].lanes.lo < c->view.gang[i].lanes.hi;
        if (c->view.gang[i].wanted && works && linked)
            return false;
    }
    return true;
}

/* Not for ranks that are gone, or whose trainer has left them. But over a slow link the last
 * weights may take minutes: as long as data moves, somebody gets them. */
static bool waited_for_gangs(const struct core *c)
{
    return c->now_ms >= MAX(c->end_ms, c->silence.data_ms + c->config.lease_ms);
}

static bool anyone_linked(const struct core *c)
{
    for (unsigned i = 0; i < c->view.site_count; i++)
        if (c->gang[i].linked.count || c->agent[i].joined)
            return true;
    for (unsigned s = 0; s < c->view.slot_count; s++)
        if (c->slot[s].linked)
            return true;
    return false;
}

/* A visitor may leave, and has no run directory that others read. */
uint8_t core_export_site(const struct core *c)
{
    uint8_t site = c->own.export_site;
    while (visiting(c, site))
        site++;
    return site;
}

void end_export(struct core *c, struct core_out *out)
{
    const struct checkpoint_entry *e = ckpt_latest(c);
    uint8_t site = core_export_site(c);
    if (!c->agent[site].joined)
        return;
    if (!c->export_running)
        c->export_attempt++;
    c->export_running = true;
    struct core_action *a = core_act(out, CORE_SEND_LAUNCH);
    a->to = (struct process_id){.role = ROLE_AGENT, .site = site};
    a->u.launch =
        (struct msg_launch){.what = LAUNCH_EXPORT,
                            .attempt = c->export_attempt,
                            /* own loop: of this generation or an earlier one */
                            .step = c->plan.own ? own_export_step(c) : e->step,
                            .generation = c->plan.own ? c->view.generation : e->generation};
}

static bool all_reported(const struct core *c)
{
    for (unsigned s = 0; s < c->view.shard_count; s++)
        if (!rounds_report_of(c, s))
            return false;
    return true;
}

/* No step was done since a rollback, and all shards have read the checkpoint that it went back to.
 * So that checkpoint is published, also when a later one was the newest before. */
static bool stands_at_base(const struct core *c)
{
    bool stands = c->view.base_from == BASE_CHECKPOINT && c->view.base == core_round(c);
    for (unsigned s = 0; s < c->view.shard_count; s++)
        stands = stands && rounds_open_report(c, s);
    return stands;
}

/* The newest committed step is the last one, and is saved as it is: the open round is given up,
 * because it may take minutes. */
static void stop(struct core *c, struct core_out *out)
{
    if (c->stop_step == UINT64_MAX)
        c->stop_step = core_round(c);
    const struct checkpoint_entry *newest = ckpt_latest(c);
    bool decided = newest && newest->step == c->stop_step;
    if (core_round(c) == 0)
        end_run(c, out, STOP_REQUESTED, "stopped on request, before the first step was done");
    else if (ckpt_durable_at(c, c->stop_step) || stands_at_base(c))
        end_run(c, out, STOP_REQUESTED, "stopped on request");
    else if (!decided)
        ckpt_save(c, out);
}

void end_progress(struct core *c, struct core_out *out)
{
    if (!c->started)
        return;
    if (core_over(c)) {
        bool left = !anyone_linked(c) || c->now_ms - c->end_ms >= LEAVE_WAIT_MS;
        if (c->phase == CORE_DONE && left && c->end_ms != UINT64_MAX) {
            core_act(out, CORE_DONE_RUN);
            c->end_ms = UINT64_MAX;
        }
        return;
    }
    if (c->phase == CORE_RECOVERING && all_reported(c))
        core_enter(c, CORE_RUNNING);
    if (c->plan.own) {
        own_end_progress(c, out);
        return;
    }
    if (c->phase == CORE_RUNNING && c->stopping)
        core_enter(c, CORE_STOPPING);
    if (c->plan.rounds > 0 && core_round(c) >= c->plan.rounds &&
        (c->phase == CORE_RUNNING || c->phase == CORE_STOPPING))
        core_enter(c, CORE_FINISHING);
    if (silence_ends_stop(c) || errors_waited(c)) {
        end_run(c, out, STOP_REQUESTED,
                "stopped on request; the last step was not saved, because no more parts of its "
                "checkpoint arrived");
        return;
    }
    if (c->phase == CORE_STOPPING) {
        stop(c, out);
        return;
    }
    if (c->phase != CORE_FINISHING || !ckpt_durable_at(c, c->plan.rounds))
        return;
    if (c->config.has_export && !c->export_done) {
        if (c->stopping)
            end_run(c, out, STOP_REQUESTED, "stopped on request, before the export was done");
        else if (!c->export_running)
            end_export(c, out);
        return;
    }
    if (c->end_ms == 0)
        c->end_ms = c->now_ms + c->config.lease_ms;
    if ((ckpt_copies_pending(c) || visitor_is_due(c)) && !c->stopping)
        return;
    if (gangs_finished(c) || c->plan.embedded || c->stopping || waited_for_gangs(c))
        end_run(c, out, STOP_FINISHED, "finished");
}

void end_exported(struct core *c, struct core_out *out, const struct msg_exited *m)
{
    if (!c->export_running || m->who.site != core_export_site(c) ||
        m->who.instance != c->export_attempt)
        return;
    c->export_running = false;
    /* by itself: it would say the same again */
    bool ended = m->signal <= 0 && m->code >= 0 && m->code != err_exit_code(ERR_TEMPORARY);
    if (ended && m->code == 0)
        c->export_done = true;
    else if (ended)
        core_give_up(c, out, "the export failed: %s; the checkpoint of step %llu is safe", m->text,
                     step_of(c, c->plan.rounds));
    else if (c->export_attempt >= EXPORT_LIMIT)
        core_give_up(c, out,
                     "the export failed %d times (last: %s); the checkpoint of step %llu is safe",
                     EXPORT_LIMIT, m->text, step_of(c, c->plan.rounds));
    else
        core_event(c, out, "export failed", m->who, "%s", m->text)->u.event.died = true;
}

/* ---- a stop ---- */
bool end_asked(struct core *c, struct core_out *out)
{
    if (core_over(c) || c->stopping)
        return false;
    /* of this start, and it has no other log */
    bool nothing = c->plan.rounds == 0 || (c->config.fresh && core_round(c) == 0);
    /* While the run finishes, the last checkpoint is kept; an export can be made again. */
    if (!c->plan.own && c->phase != CORE_FINISHING &&
        (nothing || ckpt_durable_at(c, core_round(c)))) {
        end_run(c, out, STOP_REQUESTED, "stopped on request");
        return false;
    }
    c->stopping = true;
    c->silence.moved_ms = c->now_ms;
    /* Also while it finishes: a rollback may take the end away. Then the next step is the last. */
    c->stop_step = UINT64_MAX;
    return true;
}
