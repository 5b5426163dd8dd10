/* Admits an agent only with the run's version, and gives that version to `viaduct join`.
 *
 * The check is at the agent's join, and not at `apply`. A resume, a return to the version before,
 * and a site that was away all take the same path. A kill while a site fetches the version leaves a
 * hash that no run has. */
#include "coordinator/shell/shell_versions.h"

#include <stdlib.h>
#include <string.h>

/* The program has ended with 0, without a step and without its save (parent/finished.py). */
#define VERSION_UNTRAINED "version/untrained"

int shell_versions_open(struct shell *s, struct err *err)
{
    char dir[PATH_MAX];
    const struct version_facts facts = versions_read(s->run.path);
    if (s->job.spec.mode != MODE_TORCHRUN || !facts.now.current)
        return 0;
    struct shell_versions *v = s->versions = calloc(1, sizeof *v);
    CHECK(v != NULL);
    v->facts = facts;
    for (unsigned i = 0; i < s->job.spec.site_count; i++)
        if (versions_has_mark(s->run.path, MARK_ADDED, s->job.spec.sites[i].name) ||
            versions_has_mark(s->run.path, MARK_AWAY, s->job.spec.sites[i].name))
            s->config.added_sites |= (uint8_t)(1U << i);
    TRY(version_read(s->run.path, version_folder(s->run.path, facts.now.current, dir), &v->current,
                     err));
    v->id = version_id(&v->current);
    return 0;
}

void shell_versions_free(struct shell *s)
{
    if (s->versions)
        version_free(&s->versions->current);
    free(s->versions);
    s->versions = NULL;
}

/* Sends a notice, and closes the link. With the kept copy of `viaduct apply`, `step` tells the site
 * to keep its own too. */
static void turn_away(const struct shell *s, struct link *link, const char *kind)
{
    struct msg_notice m = {.step = s->versions->facts.now.fallback != 0};
    (void)snprintf(m.kind, sizeof m.kind, "%s", kind);
    (void)link_send(link, MSG_NOTICE, 0, &m, NULL, 0, &(struct err)ERR_INIT); /* it asks again */
    link_close(link);
}

/* ---- links that do not join ---- */
/* Sends a version to a site. number 0: the current version. */
static void send_version(const struct shell *s, struct link *link, unsigned site, uint64_t number)
{
    char dir[PATH_MAX];
    struct err err = ERR_INIT;
    struct version proposed = {0};
    const struct shell_versions *v = s->versions;
    struct msg_piece piece = {.turn = number ? v->facts.proposal.is_forced : v->facts.now.current};
    if (number && (number != v->proposed || !(v->staying >> site & 1)))
        err_set(&err, ERR_NOT_FOUND, "that version is not proposed to this site");
    else if (number)
        (void)version_read(version_folder(s->run.path, v->proposed, dir), dir, &proposed, &err);
    (void)snprintf(piece.text, sizeof piece.text, "%.*s", (int)sizeof piece.text - 1, err.text);
    const struct version *sent = number ? &proposed : &v->current;
    if (link_queued(link) > 0 || (!number && shell_send_needs(s, link, &err) < 0) ||
        link_send(link, MSG_PIECE, 0, &piece, &(struct bytes){sent->image, sent->size}, 1, &err) <
            0)
        link_close(link);
    version_free(&proposed);
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *msg,
                       const uint8_t *payload, size_t size)
{
    struct shell *s = arg;
    const unsigned site = shell_site(s, link_peer_site(link));
    const char *kind = type == MSG_NOTICE ? ((const struct msg_notice *)msg)->kind : "";
    (void)payload, (void)size;
    if (type == MSG_RENEW && site < s->job.spec.site_count) {
        (void)shell_renew(s, link, msg, (struct bytes){payload, size});
    } else if (type == MSG_RENEW) {
        return; /* the agent's next message says whether it would understand an answer */
    } else if (site >= s->job.spec.site_count && strcmp(kind, VERSION_HAS) == 0) {
        if (s->versions->facts.now.fallback) /* the version before may need the site again */
            link_close(link);
        else
            turn_away(s, link, VERSION_REMOVED);
    } else if (strcmp(kind, VERSION_HAS) == 0) {
        turn_away(s, link, VERSION_NEEDED);
    } else if (!shell_visits(s, site) || link_peer_has_expired(link)) {
        shell_refuse(s, link, "is no joined site of this run, or has an expired certificate");
    } else if (type == MSG_FETCH) {
        send_version(s, link, site, ((const struct msg_fetch *)msg)->step);
    } else if (strcmp(kind, VERSION_CHECKED) == 0) {
        shell_change_checked(s, site, msg);
        link_close(link);
    } else if (strcmp(kind, VERSION_NO_ROOM) == 0) {
        shell_change_no_room(s, site, ((const struct msg_notice *)msg)->text);
        link_close(link);
    } else {
        shell_refuse(s, link, "has another number in the spec now, and must join with a new token");
    }
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct shell_versions *v = ((struct shell *)arg)->versions;
    (void)why;
    for (unsigned i = 0; v && i < ARRAY_LEN(v->fetching); i++)
        if (v->fetching[i] == link)
            v->fetching[i] = NULL;
}

bool shell_versions_take(struct shell *s, struct link *link, const struct msg_hello *peer)
{
    static const struct link_ops ops = {NULL, on_message, on_closed};
    if (!s->versions || !link_is_tls(link) || peer->who.role != ROLE_AGENT)
        return false;
    const unsigned site = shell_site(s, link_peer_site(link));
    const bool is_known = site < s->job.spec.site_count;
    if (is_known && site == peer->who.site && !(peer->features & FEATURE_VERSIONS))
        return false;
    link_limit_payload(link, IDENTITY_REQUEST_MAX);
    link_set_arg(link, &ops, s);
    /* Each site has one such link. An agent that loses it to another dials again. */
    struct link **place = &s->versions->fetching[is_known ? site : SITES_LIMIT];
    if (*place && peer->features & FEATURE_VERSIONS)
        link_close(*place);
    else if (*place)
        link_close(link);
    *place = *place && !(peer->features & FEATURE_VERSIONS) ? *place : link;
    return true;
}

/* ---- members ---- */
static void hear_has(struct shell *s, struct member *me, uint64_t id)
{
    struct err err = ERR_INIT;
    const char *site = s->job.spec.sites[me->who.site].name;
    if (versions_set_mark(s->run.path, MARK_FOLLOWS, site, true, &err) < 0)
        log_warn(&s->log, "%s", err.text);
    me->has_version = versions_admit(s->versions->id, id);
    if (me->has_version && s->versions->facts.now.fallback)
        (void)link_send(me->link, MSG_NOTICE, 0, &(struct msg_notice){.kind = VERSION_SAME}, NULL,
                        0, &(struct err)ERR_INIT); /* so the site keeps its copy all the same */
    if (!me->has_version)
        turn_away(s, me->link, VERSION_NEEDED);
    else if (enrol_mark_current(s->run.path, site, &err) < 0 ||
             versions_set_mark(s->run.path, MARK_AWAY, site, false, &err) < 0)
        log_warn(&s->log, "%s", err.text);
}

/* Marks a site as outdated if its agent names no version: an earlier release filled its folder. */
static void hear_join(struct shell *s, const struct member *me)
{
    struct err err = ERR_INIT;
    const char *site = s->job.spec.sites[me->who.site].name;
    if (me->has_version || !versions_has_mark(s->run.path, MARK_FOLLOWS, site))
        return;
    if (enrol_outdate(s->run.path, site, &err) < 0 ||
        versions_set_mark(s->run.path, MARK_FOLLOWS, site, false, &err) < 0)
        log_warn(&s->log, "%s", err.text);
}

/* Tells if a new version has not resumed the training. A version that has trained may find the
 * training finished without a look at its save. If the run has never made a step, only the trial
 * after an `apply` needs a sign of a training. */
static void hear_untrained(struct shell *s, struct process_id who, struct msg_notice m)
{
    const struct version_facts *f = &s->versions->facts;
    if (f->now.current == 1 || f->of_current == VERSION_TRAINS ||
        (m.step == 0 && !versions_is_on_trial(f)))
        return;
    (void)snprintf(m.kind, sizeof m.kind, "not_resumed");
    shell_notice(s, who, &m);
}

bool shell_versions_hear(struct shell *s, struct member *me, enum msg_type type, const void *m)
{
    struct err err = ERR_INIT;
    const struct msg_notice *n = type == MSG_NOTICE ? m : NULL;
    const bool is_ours = n && strncmp(n->kind, "version/", strlen("version/")) == 0;
    if (!s->versions || me->who.site >= s->job.spec.site_count)
        return is_ours;
    const bool is_agent = me->who.role == ROLE_AGENT && shell_visits(s, me->who.site);
    if (is_agent && type == MSG_JOIN)
        hear_join(s, me);
    else if (is_agent && n && !me->joined && strcmp(n->kind, VERSION_HAS) == 0)
        hear_has(s, me, n->step);
    else if (n && me->joined && strcmp(n->kind, VERSION_BATCH) == 0 &&
             versions_keep_batch(s->run.path, n->text, &err) < 0)
        log_warn(&s->log, "%s", err.text);
    else if (n && me->joined && strcmp(n->kind, VERSION_UNTRAINED) == 0)
        hear_untrained(s, me->who, *n);
    else if (n && me->joined && shell_is_current(s, me->who))
        shell_change_hears(s, n);
    return is_ours;
}
