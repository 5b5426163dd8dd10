/* The first agent of a joined site keeps the site's certificates and its copy of the access list.
 * All other processes of the site find the certificates in the folder. */
#include "agent/agent_private.h"

#define RETRY_MS 60000

bool renewal_is_ours(const struct agent *a)
{
    return agent_is_visiting() && a->node == 0;
}

static const char *tls_of(const struct agent *a, char out[PATH_MAX])
{
    snprintf(out, PATH_MAX, "%s/state/tls", a->run.path);
    return out;
}

void renewal_ask(struct agent *a)
{
    char tls[PATH_MAX];
    struct err err = ERR_INIT;
    struct pem request;
    a->renew_ms = loop_now_ms(a->loop) + RETRY_MS;
    if (!renewal_is_ours(a) || !(link_peer(a->link)->features & FEATURE_ACCESS))
        return;
    const struct msg_renew m = {
        (uint64_t)identity_facts(tls_of(a, tls), a->site, ROLE_AGENT).until_s};
    if (identity_request(tls, &request, &err) < 0 ||
        link_send(a->link, MSG_RENEW, 0, &m, &(struct bytes){request.text, request.size}, 1, &err) <
            0)
        log_error(&a->log, "cannot renew the certificates: %s", err.text);
}

void renewal_heard(struct agent *a, const struct msg_renewed *m, struct bytes pems)
{
    char tls[PATH_MAX];
    struct err err = ERR_INIT;
    a->renew_ms = loop_now_ms(a->loop) + m->again_ms;
    if (!pems.size || leader_has_changed(a))
        return;
    if (identity_install(tls_of(a, tls), a->site, pems, &err) < 0)
        log_error(&a->log, "cannot renew the certificates: %s", err.text);
    else
        log_info(&a->log, "renewed the certificates of this site");
}

/* A takeover inherits it. */
void renewal_keep_list(struct agent *a, struct bytes text)
{
    struct err err = ERR_INIT;
    struct access list = {0};
    if (renewal_is_ours(a) && (access_decode(text.data, text.size, &list, &err) < 0 ||
                               access_write(a->run.path, &list, &err) < 0))
        log_warn(&a->log, "cannot store the access list: %s", err.text);
    access_free(&list);
}
