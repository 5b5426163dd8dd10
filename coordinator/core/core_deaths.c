/* Deaths without progress. A job whose processes die again and again at the same place ends with
 * the cause instead of running for ever. Progress is a commit of a round that this start has never
 * committed before, or a durable checkpoint. A round that is committed again after a rollback is
 * none. But workers that hold no shards lose nothing when they die: for them it is enough that the
 * round in which they died is committed. A rollback may cost hours of steps, with other deaths.
 *
 * New rounds alone do not show that a job gets on: where the writer of each checkpoint dies, its
 * weights are never saved. So checkpoints that a death interrupts are counted, too, until one is
 * durable. */
#include "coordinator/core/core_private.h"

#include <stdio.h>

#include "lib/base/base.h"
#include "lib/base/patience.h"

/* The steps of other sites say nothing of a visitor whose workers have no part in them. */
static void forget_gang(struct core *c, unsigned site)
{
    if (!visiting(c, site) || c->gang[site].works)
        c->gang[site].relaunches = 0;
}

static void forget(struct core *c)
{
    c->deaths.rollbacks = 0;
    for (unsigned i = 0; i < SITES_LIMIT; i++)
        forget_gang(c, i);
    for (unsigned i = 0; i < SLOTS_LIMIT; i++)
        c->slot[i].relaunches = 0;
}

static void forget_workers(struct core *c, const struct line *l, uint64_t round)
{
    for (unsigned i = 0; i < SITES_LIMIT; i++)
        if (round >= l->died_at[i])
            forget_gang(c, i);
}

/* Scripts that start again and again commit the rounds of their meetings each time. */
static void own_steps(struct core *c, const struct line *l)
{
    if (c->own.step > c->own.reached || !RULE_OWNSTEPS)
        forget(c);
    else if (c->own.step > 0)
        forget_workers(c, l, c->own.step - 1);
    c->own.reached = MAX(c->own.reached, c->own.step);
}

void deaths_committed(struct core *c, struct line *l, const struct record *record)
{
    if (c->plan.own) {
        own_steps(c, l);
        return;
    }
    if (record->round >= l->reached || !RULE_PROGRESS)
        forget(c);
    else if (!c->plan.embedded)
        forget_workers(c, l, record->round);
    l->reached = MAX(l->reached, record->round + 1);
    c->deaths.ckpt_due = c->deaths.ckpt_due || record->flags & RECORD_CHECKPOINT;
}

/* A round of local steps may take longer than a worker lives. Its snapshots are progress, if they
 * reach further than all before. */
void deaths_saved(struct core *c, struct process_id who, uint64_t round, uint32_t steps)
{
    struct saved_steps *most = &c->deaths.saved[who.site][who.index];
    bool further = round > most->round || (round == most->round && steps > most->steps);
    if (!further || !RULE_SNAPSHOT)
        return;
    most->round = round;
    most->steps = steps;
    c->gang[who.site].relaunches = 0;
    if (c->plan.embedded) /* each of their deaths is a rollback */
        c->deaths.rollbacks = 0;
}

void deaths_durable(struct core *c)
{
    forget(c);
    c->deaths.ckpt_due = false;
    c->deaths.ckpts = 0;
}

/* A visitor that dies takes only its own copy of a checkpoint with it. */
void deaths_one(struct core *c, struct core_out *out, struct process_id who, const char *why)
{
    static const char *const names[] = {[ROLE_WORKER] = "a rank", [ROLE_PS] = "a parameter server"};
    snprintf(c->deaths.last, sizeof c->deaths.last, "%s", why);
    if (who.role == ROLE_WORKER && c->gang[who.site].relaunches == 0)
        c->deaths.erred &= (uint8_t)~(1U << who.site);
    for (struct line *l = c->line; l < c->line + LINES && who.role == ROLE_WORKER; l++)
        l->died_at[who.site] = c->plan.own ? c->own.step : l->round;
    if (!c->deaths.ckpt_due || visiting(c, who.site) || !RULE_CKDEATH)
        return;
    c->deaths.ckpt_due = false;
    if (++c->deaths.ckpts > CKPT_DEATH_LIMIT)
        core_give_up(c, out,
                     "%u checkpoints in a row were not saved, because processes died without "
                     "progress between them (last: %s of site %s: %s)",
                     c->deaths.ckpts, names[who.role], c->plan.site_name[who.site], why);
}

void deaths_too_many(struct core *c, struct core_out *out, unsigned site, const char *why)
{
    char text[TEXT_LIMIT];
    snprintf(text, sizeof text,
             "the ranks of site %s died %u times without progress between them (last: %.440s)",
             c->plan.site_name[site], c->gang[site].relaunches, why);
    if (fails_alone(c, site))
        send_away(c, out, site, STOP_FAILED, text);
    else
        errors_of_workers(c, out, text);
}

/* A gang that ran before this coordinator began has died. One that starts may stand in a queue, or
 * be slow, so that does not count. */
void deaths_not_joined(struct core *c, struct core_out *out, unsigned site, uint64_t age_ms)
{
    bool ran = c->gang[site].patience_ms < gang_ms(c);
    if (!ran && c->agent[site].joined)
        core_event(c, out, "slow start",
                   (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site},
                   "the ranks of site %s did not join within %llu s, and start again; if they "
                   "need longer, raise coordinator.start_seconds",
                   c->plan.site_name[site], (unsigned long long)age_ms / 1000);
    gang_died(c, out, site, ran, "did not join in time");
}

const char *deaths_silent(bool is_cut_off)
{
    return is_cut_off ? "no heartbeat in time, and no connection: killed, crashed or disconnected"
                      : "no heartbeat in time; " PATIENCE_ADVICE;
}

const char *deaths_absent(bool is_cut_off)
{
    return is_cut_off ? "did not join in time, and its site has no connection"
                      : "did not join in time; " PATIENCE_ADVICE;
}
