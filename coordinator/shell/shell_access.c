/* Follows the access list, passes it on to the run's processes, and renews certificates. */
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "lib/base/security/audit.h"
#include "coordinator/shell/shell.h"

/* A command on another host, such as a login node, can only change the file. */
#define LOOK_MS 500
#define RENEW_MS_MAX 3600000L

static long renew_every_ms(void)
{
    return MIN(identity_life_s() * 1000 / 6, RENEW_MS_MAX);
}

void shell_deny(struct shell *s, struct link *link, const struct err *why)
{
    struct err lost = ERR_INIT;
    struct msg_failed m = {.who = {.role = ROLE_COORDINATOR}, .code = why->code};
    snprintf(m.text, sizeof m.text, "%.*s", (int)sizeof m.text - 1, why->text);
    log_warn_few(&s->log, &s->refused, "%s", why->text);
    (void)link_send(link, MSG_FAILED, 0, &m, NULL, 0, &lost); /* the peer has a deadline */
}

/* ---- the list ---- */
void shell_access_tell(struct shell *s, const struct member *to)
{
    struct err err = ERR_INIT;
    const struct bytes text = {s->access.shared, s->access.shared_size};
    if (text.data &&
        link_send(to->link, MSG_ACCESS, 0, &(struct msg_access){0}, &text, 1, &err) < 0)
        shell_refuse(s, to->link, "cannot receive the access list");
}

static int share(struct shell *s, const struct access *list, struct err *err)
{
    char *text = NULL;
    size_t size = 0;
    bool concerns_sites = s->access.shared != NULL;
    for (unsigned i = 0; i < list->count; i++)
        concerns_sites |= list->entry[i].role == ACCESS_SITE && !list->entry[i].key[0];
    if (!concerns_sites)
        return 0;
    TRY(access_encode(list, true, &text, &size, err));
    bool is_news = !s->access.shared || strcmp(text, s->access.shared) != 0;
    free(s->access.shared);
    s->access.shared = text;
    s->access.shared_size = size;
    for (unsigned i = 0; is_news && i < s->member_end; i++)
        if (s->member[i].link && s->member[i].joined)
            shell_access_tell(s, &s->member[i]);
    return 0;
}

/* Finds an entry in another list. It looks at `place` first, which entries usually keep. */
static const struct access_entry *twin_in(const struct access *list, const struct access_entry *e,
                                          unsigned place)
{
    bool stayed = place < list->count && strcmp(list->entry[place].key, e->key) == 0 &&
                  strcmp(list->entry[place].name, e->name) == 0;
    return stayed ? &list->entry[place] : access_find(list, e->name, e->key);
}

/* Reads the list, and stores again the entries that it has lost. A file that was removed, or
 * replaced by an older one, must not let a revoked key in again. */
static int read_whole(struct shell *s, struct access *list, struct err *err)
{
    const struct access *known = loop_access(s->loop);
    bool mended = false;
    TRY(access_read(s->run.path, list, err));
    for (unsigned i = 0; i < known->count; i++) {
        struct access_entry e = known->entry[i];
        const struct access_entry *now = twin_in(list, &e, i);
        if (now && (now->revoked || !e.revoked || !e.key[0]))
            continue;
        e.revoked |= access_check(list, e.name, NULL, &(struct err)ERR_INIT) < 0;
        TRY(access_store(s->run.path, e, err));
        mended = true;
    }
    if (!mended)
        return 0;
    log_warn(&s->log, "%s/state/access had lost entries; wrote them again", s->run.path);
    access_free(list);
    return access_read(s->run.path, list, err);
}

static void tell_replaced(struct shell *s, const struct access_entry *e)
{
    char what[ACCESS_WHAT_BYTES];
    shell_event(s, "replaced", e->name, core_round(s->core), "the key %s no longer works", e->key);
    audit_note(s->run.path, &s->log,
               &(struct audit_entry){.action = AUDIT_REVOKED,
                                     .who = e->by,
                                     .site = e->name,
                                     .text = access_describe(e, what)});
}

/* Reports new revocations. Returns the sites that have lost a key, other than to a replacement. */
static unsigned tell_revocations(struct shell *s, const struct access *old,
                                 const struct access *now)
{
    unsigned sites = 0;
    for (unsigned i = 0; i < now->count; i++) {
        char what[ACCESS_WHAT_BYTES];
        const struct access_entry *e = &now->entry[i], *was = twin_in(old, e, i);
        if (!e->revoked || (was && was->revoked))
            continue;
        if (access_was_replaced(e)) {
            tell_replaced(s, e);
            continue;
        }
        const struct access_entry *holder = access_find(now, e->name, "");
        sites |= 1U << shell_site(s, e->name);
        if (e == holder || !holder || !holder->revoked)
            shell_event(s, "revoked", access_describe(e, what), core_round(s->core), "by %s",
                        e->by);
    }
    return sites;
}

static bool is_out(struct shell *s, uint8_t site, bool lost_key)
{
    const char *name = s->job.spec.sites[site].name;
    const struct member *agent =
        lost_key ? shell_member(s, (struct process_id){.role = ROLE_AGENT, .site = site}) : NULL;
    /* A site that was admitted again may have trained with a key that this hub has not heard of. */
    bool is_awaited = core_takeover(s->core)->needed >> site & 1 &&
                      access_check(loop_access(s->loop), name, NULL, &(struct err)ERR_INIT) == 0;
    return (access_is_out(loop_access(s->loop), name) && !is_awaited) ||
           (agent && access_check(loop_access(s->loop), name, link_peer_key(agent->link),
                                  &(struct err)ERR_INIT) < 0);
}

/* Tells the core of the sites without a key, so that nobody waits for one that cannot come back. */
static void put_out(struct shell *s, unsigned news)
{
    for (uint8_t site = 0; site < (uint8_t)s->job.spec.site_count && !s->ending; site++) {
        bool lost_key = news >> site & 1;
        if (!shell_visits(s, site) || !(lost_key || core_view(s->core)->gang[site].wanted) ||
            !is_out(s, site, lost_key))
            continue;
        core_on_revoked(s->core, loop_now_ms(s->loop), site, s->out);
        shell_run(s);
    }
}

void shell_access_look(struct shell *s)
{
    struct err err = ERR_INIT;
    struct access list;
    unsigned news = 0;
    int rc = read_whole(s, &list, &err);
    if (rc == 0) {
        news = tell_revocations(s, loop_access(s->loop), &list);
        loop_set_access(s->loop, &list);
        rc = share(s, loop_access(s->loop), &err);
    }
    access_free(&list);
    if (rc < 0)
        log_warn_few(&s->log, &s->access.failures, "the earlier access list stays: %s", err.text);
    put_out(s, news);
}

/* ---- renewal ---- */
/* Renews the run's certificates when due by the wall clock, which jumps when the machine wakes. */
static void renew_own(struct shell *s)
{
    struct err err = ERR_INIT;
    if (llabs(time(NULL) - s->access.renewed_s) * 1000 < renew_every_ms())
        return;
    s->access.renewed_s = time(NULL);
    if (authority_issue(&s->run, &s->job.spec, &err) < 0)
        log_warn(&s->log, "cannot renew the certificates: %s", err.text);
}

/* Renews a peer's certificate. A key renews only itself, or its revocation would miss its
 * successors. The exception is the key that an earlier release has given to the site. */
static int renew(struct shell *s, struct link *link, const struct msg_renew *m,
                 struct bytes request, struct pem *out, struct err *err)
{
    char who[ACCESS_WHAT_BYTES];
    const char *name = link_peer_site(link);
    struct key_facts key;
    TRY(authority_sign(&s->run, name, request, out, &key, err));
    bool is_listed = access_find(loop_access(s->loop), name, key.id) != NULL,
         is_same = strcmp(key.id, link_peer_key(link)) == 0;
    if (!is_same && access_find(loop_access(s->loop), name, link_peer_key(link)))
        return err_set(err, ERR_DENIED, "the key of %s has changed, so it needs a new token", name);
    if (is_listed && is_same && !identity_is_due((int64_t)m->until_s, identity_life_s())) {
        out->size = 0;
        return 0;
    }
    TRY(authority_list_key(&s->run, name, key.id, "a certificate of an earlier release", err));
    const struct access_entry e = access_entry_of(name, key.id, ACCESS_NOBODY, "");
    audit_note(s->run.path, &s->log,
               &(struct audit_entry){.action = AUDIT_RENEWED,
                                     .who = access_describe(&e, who),
                                     .site = access_person(name) ? NULL : name,
                                     .text = "its certificate",
                                     .once = true});
    return 0;
}

/* Signs a node's key. Only the folder's key vouches, so a node that has lost the folder loses its
 * certificates too. */
static int sign_node(struct shell *s, struct link *link, struct bytes request, struct pem *out,
                     struct err *err)
{
    char tls[PATH_MAX];
    struct key_facts key;
    if (*link_peer_node_key(link) || access_person(link_peer_site(link)))
        return err_set(err, ERR_DENIED, "only the key of a site's folder can admit a node");
    snprintf(tls, sizeof tls, "%s/state/tls", s->run.path);
    return identity_sign_node(tls, s->run.job, link_peer_site(link), link_peer_key(link), request,
                              out, &key, err);
}

bool shell_renew(struct shell *s, struct link *link, const struct msg_renew *m,
                 struct bytes request)
{
    struct err err = ERR_INIT;
    struct pem pems = {0};
    const struct msg_renewed reply = {(uint32_t)renew_every_ms()};
    bool for_node = link_peer(link)->features & FEATURE_NODE_KEY;
    int rc = for_node ? sign_node(s, link, request, &pems, &err)
                      : renew(s, link, m, request, &pems, &err);
    if (rc == 0 && link_send(link, MSG_RENEWED, 0, &reply, &(struct bytes){pems.text, pems.size}, 1,
                             &err) == 0)
        return !for_node;
    shell_deny(s, link, &err);
    return false;
}

int shell_sign_for_token(struct shell *s, const struct msg_enrol *m, struct bytes request,
                         struct pem *out, struct key_facts *key, struct err *err)
{
    TRY(enrol_check_secret(s->run.path, m->site, m->secret, err));
    TRY(authority_sign(&s->run, m->site, request, out, key, err));
    TRY(authority_list_key(&s->run, m->site, key->id, "a token", err));
    shell_access_look(s);
    return 0;
}

/* ---- start ---- */
static void on_look(void *arg)
{
    struct shell *s = arg;
    if (s->ending)
        return;
    renew_own(s);
    shell_access_look(s);
}

int shell_access_open(struct shell *s, struct err *err)
{
    struct access list;
    TRY(access_read(s->run.path, &list, err));
    loop_set_access(s->loop, &list);
    TRY(share(s, loop_access(s->loop), err));
    put_out(s, ~0U);
    s->access.renewed_s = s->restarted ? 0 : time(NULL); /* `viaduct run` has just done it */
    timer_start(s->loop, LOOK_MS, LOOK_MS, on_look, s);
    return 0;
}
