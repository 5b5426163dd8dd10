/* A guard against a mistake, not a part of the protocol: a takeover is also safe if a coordinator
 * that lives is too slow to answer. */
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/rundir/routes.h"
#include "lib/net/net.h"
#include "run/join/joining.h"
#include "run/takeover/takeover.h"

#define ANSWER_MS 2000

struct probe {
    struct loop *loop;
    unsigned open; /* links */
    bool answers;
};

static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct probe *p = arg;
    p->answers = p->answers || peer->who.role == ROLE_COORDINATOR;
    link_close(link);
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *msg,
                       const uint8_t *payload, size_t size)
{
    (void)arg, (void)link, (void)type, (void)msg, (void)payload, (void)size;
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct probe *p = arg;
    (void)why;
    /* It may have refused an expired or a revoked certificate. */
    p->answers = p->answers || link_peer(link)->who.role == ROLE_COORDINATOR;
    if (--p->open == 0 || p->answers)
        loop_stop(p->loop);
}

static void on_late(void *arg)
{
    loop_stop(((struct probe *)arg)->loop);
}

bool probe_coordinator(const char *list, const struct identity *identity,
                       const struct msg_hello *hello, uint64_t longest_ms)
{
    static const struct link_ops ops = {on_opened, on_message, on_closed};
    char address[ADDRESS_BYTES];
    struct err none = ERR_INIT;
    struct probe p = {0};
    if (loop_new(&p.loop, &none) < 0)
        return false;
    for (unsigned i = 0; i < routes_ways(list); i++) {
        struct link *link = NULL;
        routes_way(list, i, address);
        p.open += net_dial(p.loop, address, identity, hello, &ops, &p, &link, &none) == 0;
    }
    timer_start(p.loop, p.open ? longest_ms : 0, 0, on_late, &p);
    loop_run(p.loop);
    loop_free(p.loop);
    return p.answers;
}

bool takeover_coordinator_answers(const struct rundir *dir, const char *site, unsigned index)
{
    const struct msg_hello hello =
        hello_from((struct process_id){.role = ROLE_AGENT, .site = (uint8_t)index}, dir->job);
    char list[ADDRESS_BYTES], address[ADDRESS_BYTES];
    struct err none = ERR_INIT;
    struct identity *identity = NULL;
    if (rundir_coordinator(dir, "tls", address, &none) < 0 ||
        identity_load_run(dir->path, site, ROLE_AGENT, &identity, &none) < 0)
        return false;
    routes_stored(dir, list, &(unsigned){0});
    bool answers =
        probe_coordinator(list[0] ? list : address + strlen("tls:"), identity, &hello, ANSWER_MS);
    identity_free(identity);
    return answers;
}
