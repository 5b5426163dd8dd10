/* Keeps apart the machines that have copies of one site's folder. */
#include <string.h>

#include "lib/base/rundir/visit.h"
#include "coordinator/core/core_replace.h"
#include "coordinator/shell/shell_enrol.h"

static void turn_away(struct shell *s, const struct member *me, int code, const char *what)
{
    struct err why = ERR_INIT;
    err_set(&why, code,
            "another machine with a copy of this folder %s site %s; give each machine its own "
            "empty --dir, and keep that folder out of disk images",
            what, s->job.spec.sites[me->who.site].name);
    /* Other nodes may see the folder's new number late. They dial again, or end with the first. */
    if (me->who.index == 0)
        shell_deny(s, me->link, &why);
    link_close(me->link);
}

/* Returns the first agent, or the first rank, if it is linked with the same key as `me`. */
static struct member *twin_of(struct shell *s, const struct member *me, enum role role)
{
    struct process_id who = {.role = (uint8_t)role, .site = me->who.site};
    who.instance = role == ROLE_WORKER ? core_view(s->core)->gang[who.site].incarnation : 0;
    struct member *twin = shell_member(s, who);
    return twin && strcmp(link_peer_key(twin->link), link_peer_key(me->link)) == 0 ? twin : NULL;
}

/* Whether earlier ranks may live. Those of an unchanged program outlast their connections. */
static bool has_earlier_ranks(struct shell *s, const struct member *me)
{
    return twin_of(s, me, ROLE_WORKER) ||
           (s->config.mode == MODE_TORCHRUN && !core_site_has_left(s->core, me->who.site));
}

/* Ends the site's earlier visit: that machine may wake up, and must not have ranks that count. */
static void end_earlier_visit(struct shell *s, const struct member *me, const struct msg_join *m)
{
    struct member *agent = twin_of(s, me, ROLE_AGENT);
    if (agent) {
        struct link *stale = agent->link;
        *agent = (struct member){0};
        link_close(stale);
    } else if (m->alive_count || me->brings || !has_earlier_ranks(s, me)) {
        return;
    }
    /* A JOIN does not name the folder's checkpoints, so all of them still count. */
    const struct applicant a = {
        .site = me->who.site, .is_holder = true, .brought_step = UINT32_MAX};
    core_on_admitted(s->core, loop_now_ms(s->loop), &a, s->out);
    shell_run(s);
}

bool shell_admits_visit(struct shell *s, const struct member *me, const struct msg_join *m)
{
    const uint64_t visit = m->layout_hash;
    const char *key = link_peer_key(me->link);
    struct err err = ERR_INIT;
    enum visit_age age = VISIT_UNKNOWN;
    if (m->who.role != ROLE_AGENT || !shell_visits(s, m->who.site) || !visit || me->joined)
        return true;
    int rc = visit_find(s->run.path, key, visit, &age, &err);
    if (age == VISIT_OLDER)
        turn_away(s, me, VISIT_REPLACED, "has replaced this one as");
    if (age != VISIT_UNKNOWN)
        return age == VISIT_NEWEST;
    /* A start that Slurm has lost goes on until its successor takes the link. */
    const bool succeeds = visit & VISIT_IN_SLURM;
    if (!succeeds && twin_of(s, me, ROLE_AGENT) && core_site_answers(s->core, m->who.site)) {
        turn_away(s, me, VISIT_TAKEN, "works as");
        return false;
    }
    if (rc < 0 || visit_add(s->run.path, key, visit, &err) < 0)
        log_warn(&s->log, "cannot tell the machines with key %s apart: %s", key, err.text);
    if (!succeeds)
        end_earlier_visit(s, me, m);
    return true;
}
