/* `parallel: torchrun`: the ranks of all sites are one world, which starts and dies whole. The
 * newest record names the launches that make up that world, so the log needs no entry for it. */
#include <stdio.h>

#include "lib/base/base.h"
#include "coordinator/core/core_private.h"

/* Sets of sites. Both are empty while the sites meet. */
struct members {
    uint8_t all, living;
};

static bool is_of_launch(const struct name *name, uint32_t incarnation)
{
    return name->attempt / name_attempt(0, 1, 0) ==
           name_attempt(0, incarnation, 0) / name_attempt(0, 1, 0);
}

static struct members members_in(const struct core *c, const struct view *v)
{
    const struct record *r = line_record(&c->line[0], core_round(c) - 1);
    struct members m = {0};
    if (c->config.mode != MODE_TORCHRUN || !r || r->totals.own.flags & OWN_MEETS || own_closed(c))
        return m;
    for (const struct name *name = r->cover; name < r->cover + r->cover_count; name++) {
        const unsigned site = name_home(name);
        m.all |= (uint8_t)(1U << site);
        if (v->gang[site].wanted && is_of_launch(name, v->gang[site].incarnation))
            m.living |= (uint8_t)(1U << site);
    }
    return m;
}

bool torchrun_is_running(const struct core *c)
{
    return members_in(c, &c->next).living != 0;
}

uint8_t torchrun_whole_world(const struct core *c)
{
    const struct members m = members_in(c, &c->next);
    return m.living == m.all ? m.all : 0;
}

/* ---- added sites ---- */
uint8_t core_note_step(struct core *c)
{
    const uint8_t proven = c->config.added_sites & members_in(c, &c->view).living;
    c->config.added_sites &= (uint8_t)~proven;
    return proven;
}

/* Sends the added sites away. The program has trained without them, so they are the likely cause at
 * any rank. */
bool torchrun_blames_added(struct core *c, struct core_out *out, const char *why)
{
    bool blames = false;
    for (unsigned i = 0; i < c->next.site_count; i++)
        if (c->config.added_sites >> i & 1 && own_has_lane(c, i)) {
            char text[TEXT_LIMIT];
            (void)snprintf(text, sizeof text,
                           "the run trains on without site %s, with which it has made no step. "
                           "The site can join again once this is mended: %.400s",
                           c->plan.site_name[i], why);
            send_away(c, out, i, STOP_FAILED, text);
            c->own.deaths = 0;
            blames = true;
        }
    return blames;
}

/* ---- restarts ---- */
/* Whether a world has lost a server. Its mail goes through those of its sites, and of a hub. */
static bool lost_server(const struct core *c, uint8_t sites)
{
    for (unsigned s = 0; s < c->view.slot_count; s++) {
        const struct view_slot *slot = &c->view.slot[s];
        if (slot->up && slot->instance != c->next.slot[s].instance &&
            (sites >> slot->site & 1 || c->view.gang[slot->site].ranks == 0))
            return true;
    }
    return view_copies_lost(c);
}

/* Returns a restart's death event, and adds one if needed: people are told of one each time. */
static const struct core_action *cause_of(struct core *c, struct core_out *out, uint8_t lost)
{
    const uint8_t site = lost ? (uint8_t)__builtin_ctz(lost) : 0;
    for (unsigned i = 0; i < out->count; i++)
        if (out->action[i].kind == CORE_EVENT && out->action[i].u.event.died)
            return &out->action[i];
    const char *words = own_has_lane(c, site) ? c->gang[site].last_words : "";
    struct core_action *a =
        core_event(c, out, "dead", (struct process_id){.role = ROLE_WORKER, .site = site}, "%s",
                   lost && *words ? words : "its site is away");
    a->u.event.died = true;
    return a;
}

static bool has_returned(const struct core *c, unsigned site)
{
    return gang_place(c, site) == GANG_PARKED && own_is_there(c, site);
}

/* Whether a site may enter. One set aside for its silence gets a new trial from time to time. */
bool torchrun_can_enter(const struct core *c, unsigned site)
{
    const struct aside *a = &c->aside[site];
    return has_returned(c, site) &&
           (!a->on || (c->gang[site].ready_ms && c->now_ms >= a->until_ms));
}

static void enter(struct core *c, unsigned site)
{
    gang_enter(c, site, GANG_PLACED);
    if (c->aside[site].on)
        site_back(c, site);
}

static void restart(struct core *c, struct core_out *out, uint8_t living)
{
    for (unsigned i = 0; i < c->next.site_count; i++) {
        if (living >> i & 1)
            gang_died(c, out, i, false, "all ranks start again");
        else if (torchrun_can_enter(c, i))
            enter(c, i);
    }
    c->own.starting = UINT8_MAX;
}

void torchrun_settle(struct core *c, struct core_out *out)
{
    const struct members now = members_in(c, &c->next), was = members_in(c, &c->view);
    const uint8_t lost = (uint8_t)(now.all & ~(now.living & working_sites(c)));
    if (!c->started || core_over(c) || !was.living || !(lost || lost_server(c, now.all)))
        return;
    if (c->stopping && torchrun_abandon_save(c, out, "a process died while the program ended"))
        return;
    const bool is_death = !c->own.ending.is_planned || c->config.resume_lacks;
    const struct core_action *cause =
        was.living == was.all && is_death ? cause_of(c, out, lost) : NULL;
    if (cause && c->config.resume_lacks)
        core_give_up(c, out,
                     "site %s: %.380s. The program is not started again, because it would start "
                     "from the beginning: the spec has no %s",
                     c->plan.site_name[cause->u.event.who.site], cause->u.event.text,
                     c->config.resume_lacks);
    else
        restart(c, out, now.living);
}

/* Counts a death, and gives up after too many without progress. Steps that are not saved are no
 * progress. Nor is one more copy with the next number: a program may save what it has just loaded,
 * in each start. */
void torchrun_death(struct core *c, struct core_out *out, unsigned site, const char *why)
{
    const uint64_t saved = core_own_checkpoint(c).step;
    c->own.deaths = saved > c->own.saved_at_death + 1 ? 1 : c->own.deaths + 1;
    c->own.saved_at_death = saved;
    if (c->own.deaths > RELAUNCH_LIMIT && !torchrun_blames_added(c, out, why))
        core_give_up(c, out,
                     "the program died %u times without a new save between them (last, at site "
                     "%s: %.440s). If preemptions are the cause, save more often",
                     c->own.deaths, c->plan.site_name[site], why);
}

/* ---- every tick ---- */
static void name_waiting(struct core *c, struct core_out *out)
{
    const uint8_t named = c->own.returned;
    c->own.returned = 0;
    for (uint8_t i = 0; i < c->next.site_count && torchrun_is_running(c); i++) {
        c->own.returned |= (uint8_t)(has_returned(c, i) << i);
        if ((c->own.returned & ~named) >> i & 1)
            core_event(c, out, "site waits", (struct process_id){.role = ROLE_AGENT, .site = i},
                       "it is here, %s",
                       c->config.resume_lacks
                           ? "but cannot enter, because the program cannot resume"
                           : "and enters after the program's next save");
    }
}

/* Restarts a program that makes no step in time. Rounds go on whatever the program does, so only
 * the user can say how long a step may take. */
static void time_steps(struct core *c, struct core_out *out)
{
    char why[200];
    const uint8_t living = members_in(c, &c->next).living;
    struct own *own = &c->own;
    if (!living || own->step < own->timed_step || own->ending.wish == END_NOW)
        own->stepped_ms = 0; /* a start may take any time until its first step */
    else if ((own->step > own->timed_step && own->timed) ||
             (own->stepped_ms && pauses_excuse_any(c)))
        own->stepped_ms = c->now_ms;
    own->timed = living != 0;
    own->timed_step = own->step;
    if (!own->stepped_ms || !c->config.step_ms || c->now_ms - own->stepped_ms <= c->config.step_ms)
        return;
    snprintf(why, sizeof why,
             "the program made no step at any site for %llu s; if a step or an evaluation needs "
             "that time, raise coordinator.step_timeout",
             (unsigned long long)(c->now_ms - own->stepped_ms) / 1000);
    const unsigned first = out->count;
    gang_died(c, out, (unsigned)__builtin_ctz(living), true, why);
    if (first < out->count && out->action[first].kind == CORE_EVENT)
        out->action[first].u.event.is_of_all = true; /* the site that hangs is not known */
}

void torchrun_tick(struct core *c, struct core_out *out)
{
    name_waiting(c, out);
    time_steps(c, out);
}
