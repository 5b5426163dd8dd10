/* The first agent of a joined site keeps the site's certificates and its copy of the access list.
 * If several nodes share the folder, each agent also keeps the key of its node. */
#include "run/agent/agent_private.h"
#include "lib/base/rundir/routes.h"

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
    if (!renewal_is_ours(a))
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

/* Stores the run's access list, which a takeover inherits. */
void renewal_keep_list(struct agent *a, struct bytes text)
{
    struct err err = ERR_INIT;
    struct access list = {0};
    if (renewal_is_ours(a) && (access_decode(text.data, text.size, &list, &err) < 0 ||
                               access_write(a->run.path, &list, &err) < 0))
        log_warn(&a->log, "cannot store the access list: %s", err.text);
    access_free(&list);
}

/* ---- the key of this node ---- */
static void warn_of_node(struct agent *a, const struct err *why)
{
    uint64_t now_ms = loop_now_ms(a->loop);
    if (a->warned_ms && now_ms - a->warned_ms < RETRY_MS)
        return;
    a->warned_ms = now_ms;
    log_warn(&a->log, "cannot get the certificates of this node: %s", why->text);
}

/* Handles a failed link for the node's key. Until its first answer, it stands for the agent's. */
static void on_node_failed(void *arg, struct link *link, const struct err *why)
{
    struct agent *a = arg;
    if (!a->has_node_key && node_key_cannot_store(a->children.node_key)) {
        log_error(&a->log, "%s", why->text);
        agent_give_up(a, err_exit_code(ERR_FAILED));
    } else if (!a->has_node_key) {
        agent_link_closed(a, link, why);
    } else if (a->joined) {
        warn_of_node(a, why);
    }
}

int renewal_open_node(struct agent *a, struct err *err)
{
    if (agent_is_visiting() && launch_variables_read().mpi_world_spread.set)
        return node_key_open(
            &(struct node_key_setup){a->loop, a->run.path, a->site, a->node, on_node_failed, a},
            &a->children.node_key, err);
    return 0;
}

static int tend_node(struct agent *a, struct node_key *k, struct err *err)
{
    char address[ADDRESS_LIMIT] = "";
    struct identity *own = NULL;
    if (node_key_is_due(k)) {
        if (!a->link)
            TRY(routes_next(a, address, err));
        else if (a->routes.list[0])
            routes_way(a->routes.list, a->routes.at, address);
        TRY(node_key_ask(k, *address ? address : NULL, err));
    }
    if (a->has_node_key || !node_key_is_ready(k))
        return 0;
    TRY(node_key_load(node_key_place(k), a->run.path, a->site, ROLE_AGENT, &own, err));
    identity_free(a->identity);
    a->identity = own;
    a->has_node_key = true;
    a->routes.since_ms = loop_now_ms(a->loop); /* this address works */
    return 0;
}

bool renewal_tend_node(struct agent *a)
{
    struct err err = ERR_INIT;
    if (!a->children.node_key)
        return true;
    if (tend_node(a, a->children.node_key, &err) < 0) {
        warn_of_node(a, &err);
        if (!a->link && !a->lost_since_ms)
            a->lost_since_ms = loop_now_ms(a->loop);
    }
    return a->has_node_key;
}
