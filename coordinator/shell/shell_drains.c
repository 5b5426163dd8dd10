/* A machine that is cut off misses its STOP. So a person's drain is stored for the site's newest
 * visit, and ends that visit whenever it is back. */
#include "lib/base/rundir/visit.h"
#include "coordinator/core/core_replace.h"
#include "coordinator/shell/shell_enrol.h"

/* Lists of a site's visits, beside those of each key. */
#define JOINED "joined"
#define DRAINED "drained"
#define DONE "done"     /* the core has got their drain */
#define NEEDED "needed" /* they were let in again for their checkpoint */
enum { LIST_NAME_BYTES = 80, NODES_APART_MS = 10000 };

static const char *list_name(const struct shell *s, unsigned site, const char *list,
                             char out[LIST_NAME_BYTES])
{
    snprintf(out, LIST_NAME_BYTES, "%.64s.%s", s->job.spec.sites[site].name, list);
    return out;
}

static void warn(struct shell *s, unsigned site, const struct err *err)
{
    log_warn(&s->log, "site %s can miss a drain while it is cut off: %s",
             s->job.spec.sites[site].name, err->text);
}

static uint64_t newest_visit(struct shell *s, unsigned site)
{
    char name[LIST_NAME_BYTES];
    struct err err = ERR_INIT;
    uint64_t visit = 0;
    if (visit_newest(s->run.path, list_name(s, site, JOINED, name), &visit, &err) < 0)
        warn(s, site, &err);
    return visit;
}

static bool is_listed(struct shell *s, unsigned site, const char *list, uint64_t visit)
{
    char name[LIST_NAME_BYTES];
    struct err err = ERR_INIT;
    enum visit_age age = VISIT_UNKNOWN;
    if (visit_find(s->run.path, list_name(s, site, list, name), visit, &age, &err) < 0)
        warn(s, site, &err);
    return age != VISIT_UNKNOWN;
}

static void add_visit(struct shell *s, unsigned site, const char *list, uint64_t visit)
{
    char name[LIST_NAME_BYTES];
    struct err err = ERR_INIT;
    if (visit_add(s->run.path, list_name(s, site, list, name), visit, &err) < 0)
        warn(s, site, &err);
}

static void carry_out(struct shell *s, uint8_t site, bool gives_up)
{
    const uint64_t visit = newest_visit(s, site);
    const bool is_stored = is_listed(s, site, DRAINED, visit);
    if (is_stored && !is_listed(s, site, DONE, visit))
        add_visit(s, site, DONE, visit);
    s->drain[site].waits = s->drain[site].hands_over = false;
    s->drain[site].is_known = true;
    if (s->drain[site].is_own && !is_stored)
        core_on_signalled(s->core, loop_now_ms(s->loop), site, s->out);
    else
        (gives_up ? core_on_given_up : core_on_drain)(s->core, loop_now_ms(s->loop), site, s->out);
    shell_run(s);
}

/* Drains a visiting site, now or when it answers. A site's own drain is not stored: after an
 * eviction, its nodes return with the same visit. */
void shell_drain_visit(struct shell *s, const struct msg_drain *m, bool by_person)
{
    if (m->site >= s->job.spec.site_count || !shell_visits(s, m->site))
        return;
    const uint64_t visit = newest_visit(s, m->site);
    if (by_person && visit && !is_listed(s, m->site, DRAINED, visit))
        add_visit(s, m->site, DRAINED, visit);
    s->drain[m->site].is_own = !by_person;
    /* If it is cut off, its save would time out, and it would leave with the only state. */
    const bool must_answer = by_person && core_site_is_alone(s->core, m->site);
    if (!m->gives_up && (must_answer || core_site_reconnects(s->core, m->site)))
        s->drain[m->site].waits = true;
    else
        carry_out(s, m->site, m->gives_up);
}

/* Prints what a drain means for a site that is away. A hub that has taken over knows no earlier
 * visit. Nor did release 0.2.0 list them. */
void drain_print_away(const char *run_dir, const char *site, bool gives_up, FILE *out)
{
    char name[LIST_NAME_BYTES];
    uint64_t visit = 0;
    snprintf(name, sizeof name, "%.64s." DRAINED, site);
    (void)visit_newest(run_dir, name, &visit, &(struct err)ERR_INIT);
    fprintf(out, "site %s is away or still starts%s. %s\n", site,
            gives_up ? ", and the run no longer waits for its checkpoints" : "",
            visit ? "If its `viaduct join` has joined before, it leaves when it reaches the run; a "
                    "new one is not drained"
                  : "This coordinator knows no `viaduct join` of it, so its machine may train when "
                    "it arrives. End the join there, or drain the site again once it is here");
}

/* Recalls an earlier coordinator's drain. A new visit begun with this one has joined by then. */
static void recall_drain(struct shell *s, unsigned site)
{
    if (s->drain[site].is_known || core_is_new(s->core) || !shell_visits(s, site))
        return;
    s->drain[site].is_known = true;
    const uint64_t visit = newest_visit(s, site);
    s->drain[site].waits |= !core_site_has_left(s->core, site) &&
                            is_listed(s, site, DRAINED, visit) && !is_listed(s, site, DONE, visit);
}

static bool is_due(const struct shell *s, unsigned site, unsigned heard_site)
{
    if (s->drain[site].hands_over && core_site_hands_over(s->core, site))
        return false;
    return s->drain[site].waits && !core_site_reconnects(s->core, site) &&
           (site == heard_site || !core_site_is_alone(s->core, site));
}

void shell_follow_drains(struct shell *s, struct process_id heard)
{
    if (heard.role != ROLE_AGENT || heard.index != 0)
        return;
    for (uint8_t i = 0; i < s->job.spec.site_count && !s->ending; i++) {
        recall_drain(s, i);
        if (is_due(s, i, heard.site))
            carry_out(s, i, false);
    }
}

/* Drops a site's drain, except for the same machine at a new coordinator. A join that began with a
 * resume may arrive after the drain that followed it. */
void shell_forget_drain(struct shell *s, unsigned site, bool is_same_machine)
{
    s->drain[site].waits &= is_same_machine && core_is_new(s->core);
    s->drain[site].is_known = true;
    s->drain[site].hands_over = false;
    s->drain[site].back_until_ms = 0;
}

static void send_stop(const struct member *to)
{
    struct err lost = ERR_INIT; /* it dials again */
    (void)link_send(to->link, MSG_STOP, 0, &(struct msg_stop){.why = STOP_DRAINED}, NULL, 0, &lost);
}

static void stop_other_nodes(const struct shell *s, unsigned site)
{
    for (const struct member *m = s->member; m < s->member + s->member_end; m++)
        if (m->link && m->joined && m->who.site == site)
            send_stop(m);
}

/* Handles the JOIN of a drained node, and returns whether it must end. False: it joins, because the
 * run still counts on the site, which may have to save. */
static bool drained_node_is_back(struct shell *s, const struct msg_join *m)
{
    const unsigned site = m->who.site;
    const bool is_awaited = core_site_is_awaited(s->core, site);
    const bool has_left = core_site_has_left(s->core, site) && !is_awaited;
    /* A node of the next visit has this number too, if it starts before the first node. */
    if (m->who.index != 0)
        return has_left && (m->alive_count || loop_now_ms(s->loop) < s->drain[site].back_until_ms);
    s->drain[site].back_until_ms = loop_now_ms(s->loop) + NODES_APART_MS;
    if (is_awaited && !is_listed(s, site, NEEDED, m->layout_hash))
        add_visit(s, site, NEEDED, m->layout_hash);
    s->drain[site].hands_over |= is_awaited || is_listed(s, site, NEEDED, m->layout_hash);
    if (has_left && s->drain[site].waits)
        carry_out(s, m->who.site, false);
    s->drain[site].waits = !has_left;
    if (has_left)
        stop_other_nodes(s, site);
    return has_left;
}

/* Whether a drained site must dial again later. A new hub learns from the other sites whether they
 * lack its checkpoint. */
static bool is_back_too_early(const struct core *c, unsigned site)
{
    return core_is_new(c) && core_site_has_left(c, site) && !core_site_is_awaited(c, site) &&
           core_site_hands_over(c, site);
}

bool shell_ends_visit(struct shell *s, struct member *me, const struct msg_join *m)
{
    const uint64_t visit = m->layout_hash;
    const unsigned site = m->who.site;
    if (m->who.role != ROLE_AGENT || !shell_visits(s, site) || !visit || me->joined)
        return false;
    const bool is_newest = visit == newest_visit(s, site);
    if (!is_listed(s, site, DRAINED, visit)) {
        if (!is_newest && m->who.index == 0) {
            add_visit(s, site, JOINED, visit);
            shell_forget_drain(s, site, true);
        }
        return false;
    }
    if (is_newest && s->config.placement.hub && is_back_too_early(s->core, site)) {
        link_close(me->link); /* it dials again */
        return true;
    }
    if (is_newest && !drained_node_is_back(s, m))
        return false;
    log_info(&s->log, "node %u of site %s was drained while it was away, and ends now",
             m->who.index, s->job.spec.sites[site].name);
    send_stop(me);
    me->left = true;
    return true;
}
