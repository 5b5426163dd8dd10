/* Keeps revoked and expired certificates off the links of a loop. */
#include <time.h>

#include "lib/net/link_private.h"

int link_check_access(const struct link *link, struct err *err)
{
    unsigned role = link->peer.who.role;
    if (role == ROLE_COORDINATOR) /* a site may have its name */
        return 0;
    return access_check(loop_access(link->loop), link->peer_site,
                        role == ROLE_JOIN ? NULL : link->peer_key.id, err);
}

bool link_peer_has_expired(const struct link *link)
{
    return !link->local && link->peer_key.until_s < time(NULL);
}

/* Refuses an expired certificate. The error is temporary, because that site's agent renews it. */
int link_check_expiry(const struct link *link, struct err *err)
{
    unsigned role = link->peer.who.role;
    bool renews = link->hello.who.role == ROLE_COORDINATOR && !link->peer_key.of_node[0] &&
                  link->peer.features & FEATURE_ACCESS && (role == ROLE_AGENT || role == ROLE_CLI);
    if (!link->accepted || renews || !link_peer_has_expired(link))
        return 0;
    if (role == ROLE_JOIN)
        return err_set(err, ERR_DENIED, "the token has expired; ask for a new one");
    return err_set(err, ERR_TEMPORARY,
                   "the certificate of the %s expired %lld s ago, by the clock of the %s; if that "
                   "lasts, compare the clocks of the hosts",
                   role_word(role), (long long)(time(NULL) - link->peer_key.until_s),
                   role_word(link->hello.who.role));
}

const char *link_peer_key(const struct link *link)
{
    return link->peer_key.id;
}

const char *link_peer_node_key(const struct link *link)
{
    return link->peer_key.of_node;
}

/* Takes a new list, and ends the links of revoked peers. What is queued for one is dropped. It
 * learns the cause when it dials again. */
void loop_set_access(struct loop *l, struct access *list)
{
    access_free(loop_access(l));
    *loop_access(l) = *list;
    *list = (struct access){0};
    for (struct owned *all = loop_owned(l), *o = all->next; o != all; o = o->next) {
        struct link *link = (struct link *)o;
        struct err why = ERR_INIT;
        if (o->drop == link_drop_owned && link->state == LINK_OPEN && !link->local &&
            link_check_access(link, &why) < 0)
            link_end(link, &why, false);
    }
}
