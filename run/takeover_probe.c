/* A guard against a mistake, not a part of the protocol: a takeover is also safe if a coordinator
 * that lives is too slow to answer. */
#include "base/base.h"
#include "base/routes.h"
#include "net/net.h"
#include "run/takeover.h"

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

bool takeover_coordinator_answers(const struct rundir *dir, const char *site, unsigned index)
{
    static const struct link_ops ops = {on_opened, on_message, on_closed};
    const struct msg_hello hello =
        hello_from((struct process_id){.role = ROLE_AGENT, .site = (uint8_t)index}, dir->job);
    char list[ADDRESS_BYTES], address[ADDRESS_BYTES];
    struct err none = ERR_INIT;
    struct identity *identity = NULL;
    struct probe p = {0};
    unsigned at = 0;
    if (rundir_coordinator(dir, "tls", address, &none) < 0 ||
        identity_load_run(dir->path, site, ROLE_AGENT, &identity, &none) < 0 ||
        loop_new(&p.loop, &none) < 0) {
        identity_free(identity);
        return false;
    }
    routes_stored(dir, list, &at);
    for (unsigned i = 0; i < routes_count(list); i++) {
        struct link *link = NULL;
        if (list[0])
            routes_pick(list, i, address);
        p.open += net_dial(p.loop, address, identity, &hello, &ops, &p, &link, &none) == 0;
    }
    timer_start(p.loop, p.open ? ANSWER_MS : 0, 0, on_late, &p);
    loop_run(p.loop);
    loop_free(p.loop);
    identity_free(identity);
    return p.answers;
}
