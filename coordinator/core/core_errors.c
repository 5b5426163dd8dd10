/* Errors that processes report. A worker's first one is tried again if it may pass. And before a
 * run with lanes fails for its workers, the shards save the committed step, as at a stop. */
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/err.h"
#include "coordinator/core/core_private.h"

enum { FAILURE_LEASES = 30 }; /* without a part of the checkpoint */

/* ---- the committed step is saved first ---- */
static bool has_unsaved_steps(const struct core *c)
{
    bool at_base = c->view.base_from == BASE_CHECKPOINT && c->view.base == core_round(c);
    /* Embedded shards outlive their ranks in shared memory, and the next launch saves them. */
    return core_round(c) > 0 && !at_base && !ckpt_durable_at(c, core_round(c)) &&
           (c->plan.embedded || !view_copies_lost(c));
}

void errors_of_workers(struct core *c, struct core_out *out, const char *text)
{
    if (c->plan.own || core_over(c) || c->failing || !has_unsaved_steps(c)) {
        core_give_up(c, out, "%s", text);
        return;
    }
    c->failing = c->stopping = true;
    c->failure = ERR_JOB;
    c->stop_step = UINT64_MAX;
    c->silence.moved_ms = c->now_ms;
    snprintf(c->cause, sizeof c->cause, "%s", text);
    core_event(c, out, "failing", (struct process_id){.role = ROLE_COORDINATOR},
               "saving step %llu first: %s", step_of(c, core_round(c)), text);
}

bool errors_waited(const struct core *c)
{
    uint64_t start_ms = c->plan.embedded && !gang_whole(c, 0) ? gang_ms(c) : 0;
    return c->failing &&
           c->now_ms - c->silence.moved_ms >= FAILURE_LEASES * c->config.lease_ms + start_ms;
}

/* ---- another try ---- */
/* Whether a site may start again after an error. ERR_TEMPORARY is tried again once after each
 * progress. ERR_ABORTED may as well be a check of the script that a restart resets, so a site gets
 * only one try for those. */
static bool gets_another_try(const struct core *c, unsigned site, int code)
{
    bool repeats = c->deaths.erred >> site & 1 && c->gang[site].relaunches > 0;
    bool trains = c->phase <= CORE_RUNNING && !own_closed(c);
    return trains && !repeats && (code == ERR_TEMPORARY || !(c->deaths.doubted >> site & 1));
}

static void try_again(struct core *c, struct core_out *out, const struct msg_failed *m)
{
    uint8_t bit = (uint8_t)(1U << m->who.site);
    /* "worker SITE/RANK: ...": the event names the process itself */
    const char *words = strncmp(m->text, "worker ", 7) == 0 ? strstr(m->text, ": ") : NULL;
    gang_died(c, out, m->who.site, true, words ? words + 2 : m->text);
    c->deaths.erred |= bit;
    c->deaths.doubted |= m->code == ERR_ABORTED ? bit : 0;
}

/* ---- a site that has found itself faulty: its ranks report ERR_CORRUPT ---- */
static bool goes_on_without(const struct core *c, unsigned site)
{
    return own_has_lane(c, site) && c->config.mode != MODE_TORCHRUN && c->phase <= CORE_RUNNING &&
           !own_closed(c) && own_can_spare(c, site) && !own_holds_source(c, site) && RULE_OWNFAULTY;
}

/* Takes a faulty site out of the run. Nobody waits for it. A permanent site keeps its agent and its
 * servers, and a resume starts its ranks again. */
static void dismiss(struct core *c, struct core_out *out, unsigned site, const char *text)
{
    static const char why[] = "it is faulty";
    if (visiting(c, site)) {
        send_away(c, out, site, STOP_FAILED, text);
        site_left(c, out, site, why);
        return;
    }
    core_event(c, out, "site failed",
               (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site}, "%s", text);
    own_lane_lost(c, out, site, why);
    gang_died(c, out, site, false, why);
    gang_enter(c, site, GANG_AWAY);
}

void errors_reported(struct core *c, struct core_out *out, const struct msg_failed *m)
{
    unsigned site = m->who.site;
    bool known = site < c->next.site_count, worker = known && m->who.role == ROLE_WORKER;
    bool may_pass = worker && (m->code == ERR_TEMPORARY || m->code == ERR_ABORTED);
    /* An agent that cannot start its workers; the parameter servers are well. */
    bool launcher =
        known && m->who.role == ROLE_AGENT && !c->plan.embedded && m->code != ERR_TEMPORARY;
    if (core_over(c) || (worker && c->failing))
        return;
    if (worker && c->plan.own && !visiting(c, site) && gang_place(c, site) == GANG_AWAY)
        return; /* another rank of a site that was dismissed */
    if (may_pass && own_has_lane(c, site) && torchrun_abandon_save(c, out, m->text))
        return;
    if (may_pass && c->stopping) /* the signal that stops the run may have caused it */
        core_event(c, out, "error at stop", m->who, "%s", m->text);
    else if (may_pass && (c->config.mode == MODE_TORCHRUN || gets_another_try(c, site, m->code)))
        try_again(c, out, m);
    else if (worker && m->code == ERR_CORRUPT && goes_on_without(c, site))
        dismiss(c, out, site, m->text);
    else if (worker && torchrun_blames_added(c, out, m->text))
        gang_died(c, out, site, false, m->text);
    else if (worker && torchrun_is_running(c) && own_has_lane(c, site))
        core_give_up(c, out, "%s", m->text); /* a visitor too speaks for the whole world */
    else if ((worker || launcher) && m->code != ERR_DIVERGED && !visiting(c, site))
        errors_of_workers(c, out, m->text);
    else
        end_refused(c, out, site, m->code == ERR_DIVERGED ? ERR_DIVERGED : ERR_JOB, m->text);
}
