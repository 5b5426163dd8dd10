/* How a link begins: names and addresses, the connection, TLS. */
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/patience.h"
#include "lib/net/link_private.h"

/* ---- the way to HELLO ---- */
struct msg_hello hello_from(struct process_id who, const char *job)
{
    struct msg_hello m = {.version_min = FRAME_VERSION, .version_max = FRAME_VERSION, .who = who};
    snprintf(m.job, sizeof m.job, "%s", job);
    snprintf(m.build, sizeof m.build, "%s", VIADUCT_VERSION);
    return m;
}

static void handshake(struct link *link)
{
    struct err err = ERR_INIT;
    int rc = tls_handshake(link->tls, &err);
    if (rc < 0) {
        link->no_more_in = rc == ERR_TEMPORARY;
        link_end(link, &err, false);
        return;
    }
    if (rc == 1) {
        link->state = LINK_HELLO;
        wire_tune_distance(&link->wire);
    }
    link_push(link);
    if (rc == 1)
        link_receive(link);
}

static int start_talking(struct link *link, struct err *err)
{
    if (link->local)
        TRY(wire_check_user(link->wire.fd, err));
    else
        TRY(tls_new(link->identity, link->accepted, link->server_name, &link->wire, &link->tls,
                    err));
    link->state = link->tls ? LINK_TLS : LINK_HELLO;
    link->talking_ms = loop_now_ms(link->loop);
    link_arm(link, patience_to_open_ms(HELLO_MS));
    return 0;
}

static void connected(struct link *link)
{
    struct err err = ERR_INIT;
    if (start_talking(link, &err) < 0)
        link_end(link, &err, false);
    else if (link->tls)
        handshake(link);
    else
        link_push(link);
}

static void ask_proxy(struct link *link)
{
    struct err err = ERR_INIT;
    link->state = LINK_PROXY;
    int rc = link_proxy_talk(link, &err);
    if (rc < 0)
        link_end(link, &err, false);
    else if (rc == 1)
        connected(link);
}

static int try_target(struct link *link, unsigned i, struct err *err)
{
    int rc = wire_connect(&link->targets.list[i], link->targets.size[i], SOCK_STREAM, link->segment,
                          &link->wire.fd);
    if (rc < 0)
        return err_set(err, ERR_TEMPORARY, "cannot connect: %s", strerror(-rc));
    rc = watch_start(link->loop, link->wire.fd, link_on_ready, link, &link->watch, err);
    if (rc < 0) {
        close(link->wire.fd);
        link->wire.fd = -1;
    }
    return rc;
}

/* The next address that does not fail at once; the last failure ends the link. */
static void try_next(struct link *link, struct err *err)
{
    link->state = LINK_CONNECT;
    link_drop_socket(link);
    while (link->target < link->targets.count)
        if (try_target(link, link->target++, err) == 0) {
            link_set_interest(link);
            return;
        }
    link_end(link, err, false);
}

static void on_resolved(void *arg, const struct resolved *r)
{
    struct link *link = arg;
    struct err err = ERR_INIT;
    link->resolving = NULL;
    if (link->state != LINK_RESOLVE)
        return;
    link->targets = *r;
    err_set(&err, ERR_TEMPORARY, "cannot resolve the name: %s", r->why ? r->why : "no address");
    try_next(link, &err);
}

static void finish_connect(struct link *link)
{
    struct err err = ERR_INIT;
    int why = 0;
    socklen_t size = sizeof why;
    getsockopt(link->wire.fd, SOL_SOCKET, SO_ERROR, &why, &size);
    if (why == 0) {
        (link->proxy ? ask_proxy : connected)(link);
        return;
    }
    err_set(&err, ERR_TEMPORARY, "cannot connect: %s", strerror(why));
    try_next(link, &err);
}

void link_on_ready(void *arg, bool readable, bool writable)
{
    struct link *link = arg;
    switch (link->state) {
    case LINK_RESOLVE: break;
    case LINK_CONNECT: finish_connect(link); break;
    case LINK_PROXY: ask_proxy(link); break;
    case LINK_TLS: handshake(link); break;
    case LINK_HELLO:
    case LINK_OPEN:
        if (writable) {
            link_push(link);
            if (link->drained && link->state == LINK_OPEN && link->out.bytes < link->low)
                link->drained(link->arg, link);
        }
        if (readable)
            link_receive(link);
        break;
    case LINK_ENDING:
        link_push(link);
        if (!link->blocked)
            link_arm(link, 0);
        break;
    case LINK_OVER: link_discard(link); break;
    }
}

/* ---- making one ---- */
static struct link *link_new(struct loop *l, const char *address, bool local,
                             const struct identity *identity, const struct msg_hello *hello,
                             const struct link_ops *ops, void *arg)
{
    struct link *link = calloc(1, sizeof *link);
    if (!link)
        return NULL;
    link->loop = l;
    link->local = local;
    link->identity = identity;
    link->hello = *hello;
    if (!local && loop_rdma(l)->site[0])
        link->hello.features |= FEATURE_RDMA;
    link->ops = *ops;
    link->arg = arg;
    link->wire.fd = -1;
    link->payload_max = FRAME_PAYLOAD_MAX;
    link->out.max = LINK_QUEUE_MAX;
    link->job_hash = xxh64_of(hello->job, strlen(hello->job), 0);
    snprintf(link->address, sizeof link->address, "%s", address);
    loop_own(l, &link->owned, link_drop_owned);
    return link;
}

int link_accepted(struct loop *l, int fd, bool local, const char *address,
                  const struct identity *identity, const struct msg_hello *hello,
                  const struct link_ops *ops, void *arg, struct owned *waiting, struct err *err)
{
    struct link *link = link_new(l, address, local, identity, hello, ops, arg);
    if (!link)
        return err_set(err, ERR_NO_MEMORY, "no memory for a link");
    link->accepted = true;
    int rc = watch_start(l, fd, link_on_ready, link, &link->watch, err);
    if (rc < 0) {
        link_destroy(link);
        return rc;
    }
    link->wire.fd = fd;
    owned_add(waiting, &link->waiting, link_drop_waiting);
    struct err why = ERR_INIT;
    if (start_talking(link, &why) < 0)
        link_end(link, &why, false);
    link_set_interest(link);
    return 0;
}

static int start_dial(struct link *link, struct address *to, struct err *err)
{
    struct err why = ERR_INIT;
    TRY(link_queue_frame(link, MSG_HELLO, 0, &link->hello, NULL, 0, err));
    if (to->proxied && link_proxy_prepare(link, to, &why) < 0) {
        link_end(link, &why, false);
        return 0;
    }
    memcpy(link->server_name, to->name, sizeof link->server_name);
    memcpy(link->host, to->host, sizeof link->host);
    link->segment = paths_segment(loop_paths(link->loop), link->host);
    link_arm(link, DIAL_MS);
    if (address_numeric(to, &link->targets.list[0], &link->targets.size[0])) {
        link->targets.count = 1;
        try_next(link, &why);
        return 0;
    }
    link->resolving = loop_resolve(link->loop, to->host, to->port, on_resolved, link, err);
    return link->resolving ? 0 : ERR_TEMPORARY;
}

int net_dial(struct loop *l, const char *address, const struct identity *identity,
             const struct msg_hello *hello, const struct link_ops *ops, void *arg,
             struct link **out, struct err *err)
{
    struct address to;
    TRY(address_parse(address, &to, err));
    if (!to.local && !identity)
        return err_set(err, ERR_USAGE, "%s needs a certificate", address);
    struct link *link = link_new(l, address, to.local, identity, hello, ops, arg);
    if (!link)
        return err_set(err, ERR_NO_MEMORY, "no memory for a link");
    int rc = start_dial(link, &to, err);
    if (rc < 0)
        link_destroy(link);
    else
        *out = link;
    return rc;
}
