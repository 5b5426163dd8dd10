/* Moves an open link from TCP to RDMA. The owner's messages flow all the time.
 *
 *   1. The dialing end sends its ENDPOINT. The accepting end connects and answers with its own.
 *   2. Both ends exchange a probe over the queue pair, and then send READY.
 *   3. An end that has sent and received READY writes its TLS records to the queue pair.
 *
 * Until it has sent READY, an end answers any failure with DECLINE, and the link stays on TCP. A
 * later failure ends the link. The socket stays open, because it reports the death of the peer.
 *
 * - No memory is registered for remote access. An attacker on the fabric can end or stall a link,
 *   but cannot read or change it.
 * - A sender needs a credit, so a busy peer causes no retries, and is not taken for dead.
 * - There is no librdmacm. It needs IP addresses on the fabric, and its messages are not
 *   authenticated.
 * - `VIADUCT_RDMA` is no key of the spec, because device names belong to a host. */
#include <errno.h>
#include <poll.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "lib/net/link_private.h"

#define SLOW_CONNECT_MS 200
#define SETTLE_MS 500

void loop_use_rdma(struct loop *l, const char *site, const char *run_path, struct log *log)
{
    struct loop_rdma *shared = loop_rdma(l);
    snprintf(shared->site, sizeof shared->site, "%s", site);
    shared->failures_path[0] = '\0';
    if (run_path)
        breaker_path(run_path, "rdma", site, shared->failures_path);
    shared->log = log;
    rdma_choice_init(&shared->choice);
}

static void note(struct link *link, enum log_level level, const char *event, const char *detail)
{
    struct loop_rdma *shared = loop_rdma(link->loop);
    const struct process_id *peer = &link->peer.who;
    if (!shared->log)
        return;
    /* One cause usually hits all links of a process. */
    if (level == LOG_WARN && shared->warnings++ > 0)
        level = LOG_INFO;
    log_at(shared->log, level, "the connection with %s %u/%u %s: %s", role_word(peer->role),
           peer->site, peer->index, event, detail);
}

static void tell(struct link *link, const struct msg_rdma *m)
{
    struct err err = ERR_INIT;
    size_t max = link->out.max;
    if (link->no_more_out)
        return;
    link->out.max = SIZE_MAX; /* the limit is for the owner's messages */
    int rc = link_queue_frame(link, MSG_RDMA, 0, m, NULL, 0, &err);
    link->out.max = max;
    if (rc < 0)
        link_end(link, &err, false);
    else if (!link->blocked)
        link_push(link);
}

/* ---- a fabric that passes the probe and fails later ---- */
static int check_failures(struct link *link, struct err *err)
{
    if (breaker_allows(loop_rdma(link->loop)->failures_path, &link->rdma.failures_before))
        return 0;
    return err_set(err, ERR_FAILED,
                   "RDMA failed repeatedly in this site, so new connections avoid it for an hour");
}

void link_rdma_record_failure(struct link *link)
{
    const char *path = loop_rdma(link->loop)->failures_path;
    if (!link->wire.sends_rdma || !link_silence(link))
        return;
    note(link, LOG_WARN, "failed over RDMA", link_cause(link));
    if (*path && !breaker_record(path, link->rdma.failures_before))
        note(link, LOG_WARN, "cannot record its failure (if it repeats, set VIADUCT_RDMA=off)",
             strerror(errno));
}

/* ---- the end ---- */
void link_rdma_drop(struct link *link)
{
    if (link->wire.sends_rdma) {
        char text[96];
        struct rdma_counts counts = rdma_counts(link->rdma.stream);
        snprintf(text, sizeof text, "%llu bytes sent and %llu received over RDMA",
                 (unsigned long long)counts.sent, (unsigned long long)counts.received);
        note(link, LOG_INFO, "ended", text);
    }
    watch_stop(link->rdma.watch);
    rdma_close(link->rdma.stream);
    link->rdma = (struct link_rdma){.state = UPGRADE_DECLINED};
    link->wire.rdma = NULL;
    link->wire.sends_rdma = false;
}

void link_rdma_settle(struct link *link)
{
    struct loop_rdma *shared = loop_rdma(link->loop);
    while (wire_rdma_sending(&link->wire) && shared->settled_ms < SETTLE_MS) {
        struct pollfd fds[] = {{rdma_fd(link->rdma.stream), POLLIN, 0},
                               {link->wire.fd, POLLRDHUP, 0}};
        uint64_t begin_ms = clock_now_ms();
        poll(fds, ARRAY_LEN(fds), (int)(SETTLE_MS - shared->settled_ms));
        shared->settled_ms += clock_now_ms() - begin_ms;
        if (fds[1].revents)
            return;
        rdma_progress(link->rdma.stream);
    }
}

static void decline(struct link *link, struct err *why)
{
    struct msg_rdma m = {.step = RDMA_DECLINE};
    if (link->rdma.port[0])
        err_wrap(why, "%s", link->rdma.port);
    snprintf(m.reason, sizeof m.reason, "%.*s", (int)sizeof m.reason - 1, why->text);
    note(link, why->code == ERR_NOT_FOUND ? LOG_INFO : LOG_WARN, "uses TCP, not RDMA", why->text);
    link_rdma_drop(link);
    tell(link, &m);
}

/* ---- completions ---- */
static void switch_when_ready(struct link *link)
{
    if (link->state != LINK_OPEN || link->rdma.state != UPGRADE_READY || !link->rdma.peer_ready)
        return;
    link->wire.sends_rdma = true;
    note(link, LOG_INFO, "uses RDMA", link->rdma.port);
    link_on_ready(link, false, link->blocked);
}

static void check_probe(struct link *link)
{
    struct rdma_stream *stream = link->rdma.stream;
    struct err err = ERR_INIT;
    if (rdma_failure(stream)) {
        err_set(&err, ERR_TEMPORARY,
                "the probe failed (%s); check the fabric and its MTU, or set VIADUCT_RDMA to "
                "another device or to off",
                rdma_failure(stream));
        decline(link, &err);
    } else if (rdma_probed(stream)) {
        link->rdma.state = UPGRADE_READY;
        link->wire.rdma = stream;
        tell(link, &(struct msg_rdma){.step = RDMA_READY});
        switch_when_ready(link);
    }
}

static void on_completion(void *arg, bool readable, bool writable)
{
    struct link *link = arg;
    (void)readable, (void)writable;
    rdma_progress(link->rdma.stream);
    if (link->rdma.state == UPGRADE_READY)
        link_on_ready(link, wire_pending(&link->wire), link->blocked);
    else if (link->state == LINK_OPEN)
        check_probe(link);
}

/* ---- set-up ---- */
/* The certificate decides, because the site in HELLO is only the peer's word. */
static bool eligible(struct link *link)
{
    return (link->hello.features & link->peer.features & FEATURE_RDMA) &&
           strcmp(link->peer_site, loop_rdma(link->loop)->site) == 0;
}

static int open_stream(struct link *link, const struct rdma_address *peer,
                       struct rdma_endpoint *own, struct err *err)
{
    struct link_rdma *r = &link->rdma;
    struct verbs_port port;
    char host[64];
    wire_own_host(&link->wire, host, sizeof host);
    TRY(rdma_choose(&loop_rdma(link->loop)->choice, host, peer, &port, err));
    rdma_port_text(&port, r->port);
    TRY(check_failures(link, err));
    TRY(rdma_open(&port, &r->stream, own, err));
    TRY(watch_start(link->loop, rdma_fd(r->stream), on_completion, link, &r->watch, err));
    watch_set(r->watch, true, false);
    return 0;
}

void link_rdma_offer(struct link *link)
{
    struct msg_rdma m = {.step = RDMA_ENDPOINT};
    struct err err = ERR_INIT;
    if (link->accepted || link->state != LINK_OPEN || !eligible(link))
        return;
    if (open_stream(link, NULL, &m.endpoint, &err) < 0)
        decline(link, &err);
    else
        tell(link, &m);
}

/* A missing route blocks the loop for a second. Many such seconds in a row would stop the
 * heartbeats, so the next links do not try. */
static int start_stream(struct link *link, const struct rdma_endpoint *peer, struct err *err)
{
    struct rdma_choice *choice = &loop_rdma(link->loop)->choice;
    uint64_t begin_ms = clock_now_ms();
    if (choice->count < 0)
        return *err = choice->why, err->code;
    int rc = rdma_start(link->rdma.stream, peer, !link->accepted, err);
    if (rc < 0 && clock_now_ms() - begin_ms >= SLOW_CONNECT_MS)
        rdma_choice_pause(choice, err);
    return rc;
}

static void on_endpoint(struct link *link, const struct rdma_endpoint *peer)
{
    struct msg_rdma answer = {.step = RDMA_ENDPOINT};
    struct err err = ERR_INIT;
    link->rdma.state = UPGRADE_PROBING;
    if ((link->accepted && open_stream(link, &peer->address, &answer.endpoint, &err) < 0) ||
        start_stream(link, peer, &err) < 0)
        decline(link, &err);
    else if (link->accepted)
        tell(link, &answer);
}

int link_rdma_message(struct link *link, const struct msg_rdma *m, struct err *err)
{
    struct link_rdma *r = &link->rdma;
    if (!eligible(link))
        return err_set(err, ERR_CORRUPT, "an RDMA message on a connection that cannot use RDMA");
    if (r->state == UPGRADE_DECLINED) /* it crossed our DECLINE */
        return 0;
    if (m->step == RDMA_ENDPOINT && r->state == UPGRADE_WAITING) {
        on_endpoint(link, &m->endpoint);
    } else if (m->step == RDMA_READY && r->state != UPGRADE_WAITING && !r->peer_ready) {
        r->peer_ready = true;
        switch_when_ready(link);
    } else if (m->step == RDMA_DECLINE && !r->peer_ready) {
        note(link, LOG_INFO, "uses TCP, not RDMA: the peer reports", m->reason);
        link_rdma_drop(link);
    } else {
        return err_set(err, ERR_CORRUPT, "an RDMA message out of order");
    }
    return 0;
}
