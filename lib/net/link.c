/* Links: connect, TLS, HELLO both ways, then messages, until an end that is told once.
 *
 * The dialing end says HELLO first; the accepting end answers with its own HELLO, or with FAILED
 * and why it refuses. Nothing but HELLO leaves before the other end is accepted. A link that ends
 * by our own will sends what is queued, tells closed(), and lingers unseen until the other end has
 * closed too, so that the last bytes are not lost to a reset. closed() always comes from the timer,
 * hence never inside a call of the owner. */
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/patience.h"
#include "lib/net/link_private.h"

#define FLUSH_MS 2000 /* for what is queued when the owner closes */
#define LINGER_MS 1000
#define NO_ANSWER_MS 4000 /* to an opened connection: a refusal comes sooner */
#define SILENT_MS 15000   /* without a confirmation: several repetitions by TCP were lost too */

static void on_timer(void *arg);

/* ---- names in messages ---- */
static void who_text(const struct process_id *p, char out[64])
{
    if (p->role == ROLE_NONE)
        snprintf(out, 64, "a peer");
    else
        snprintf(out, 64, "%s %u/%u", role_word(p->role), p->site, p->index);
}

static void name_ends(struct link *link, struct err *err)
{
    char us[64], them[64];
    size_t cause = strlen(err->text);
    who_text(&link->hello.who, us);
    who_text(&link->peer.who, them);
    if (link->accepted)
        err_wrap(err, "%s at %s, from %s", us, link->address, them);
    else
        err_wrap(err, "%s to %s at %s", us, them, link->address);
    link->cause = strlen(err->text) - cause;
}

/* ---- state ---- */
void link_arm(struct link *link, uint64_t ms)
{
    timer_stop(link->timer);
    link->timer = timer_start(link->loop, ms, 0, on_timer, link);
}

/* A coordinator has thousands of links over which it sends nothing. */
static void set_idle(struct link *link, bool idle)
{
    if (!link->look || idle == link->idle)
        return;
    link->idle = idle;
    timer_pause(link->look, idle);
    if (!idle)
        link->moved_ms = link->looked_ms = loop_now_ms(link->loop);
}

void link_set_interest(struct link *link)
{
    if (!link->watch)
        return;
    bool in = link->state >= LINK_PROXY && link->state != LINK_ENDING && !link->no_more_in;
    bool out = link->blocked && !link->no_more_out && !link->wire.sends_rdma;
    watch_set(link->watch, in, link->state == LINK_CONNECT || out);
}

void link_drop_socket(struct link *link)
{
    watch_stop(link->watch);
    link->watch = NULL;
    tls_free(link->tls);
    link->tls = NULL;
    if (link->wire.fd >= 0)
        close(link->wire.fd);
    link->wire.fd = -1;
}

void link_destroy(struct link *link)
{
    resolving_drop(link->resolving);
    timer_stop(link->timer);
    timer_stop(link->look);
    link_drop_socket(link);
    link_rdma_drop(link);
    link_cells_drop(link);
    link_proxy_drop(link);
    inbox_free(&link->in);
    outbox_clear(&link->out);
    owned_remove(&link->waiting);
    owned_remove(&link->owned);
    free(link->msg);
    free(link);
}

void link_drop_owned(struct owned *o)
{
    link_rdma_settle((struct link *)o);
    link_destroy((struct link *)o);
}

void link_drop_waiting(struct owned *o)
{
    link_destroy((struct link *)((char *)o - offsetof(struct link, waiting)));
}

/* ---- out ---- */
/* Whoever is gone may have said why before: a failed write waits for the reader to meet the end. */
void link_fail_out(struct link *link, const struct err *why)
{
    link->no_more_out = true;
    outbox_clear(&link->out);
    if (link->state < LINK_ENDING) {
        link->why = *why;
        name_ends(link, &link->why);
        link_arm(link, LINGER_MS);
    }
}

void link_push(struct link *link)
{
    struct err err = ERR_INIT;
    int rc = link_flush(link, &err);
    link->blocked = rc == 0;
    set_idle(link, false);
    if (rc < 0)
        link_fail_out(link, &err);
    link_set_interest(link);
}

/* ---- the end ---- */
/* Whoever dialled: the connection opened and then no answer came, until one of the ends gave up.
 * The answers are large, so the path may be the cause. */
static void blame_path(struct link *link, struct err *why)
{
    uint64_t waited_ms = loop_now_ms(link->loop) - link->talking_ms;
    if (!link->host[0] || (link->state != LINK_TLS && link->state != LINK_HELLO) ||
        why->code != ERR_TEMPORARY || waited_ms < NO_ANSWER_MS ||
        wire_segment(&link->wire) > WIRE_SEGMENT_MAX)
        return;
    unsigned next = paths_narrow(loop_paths(link->loop), link->host, link->segment);
    snprintf(link->silence, sizeof link->silence,
             "the connection opened, but no answer came for %u s. "
             "The network may drop large packets (a tunnel with a smaller MTU, filtered ICMP): "
             "the next attempt uses segments of at most %u bytes. For full speed, correct the MTU "
             "or allow ICMP",
             (unsigned)(waited_ms / 1000), next);
    err_set(why, ERR_TEMPORARY, "%s", link->silence);
}

/* farewell: what is queued goes out first, if the other end takes it in time. */
void link_end(struct link *link, const struct err *why, bool farewell)
{
    if (link->state >= LINK_ENDING)
        return;
    struct err reason = *why;
    blame_path(link, &reason);
    link_proxy_blame(link, &reason);
    if (reason.code)
        name_ends(link, &reason);
    link->why = reason;
    bool out = farewell && link->state == LINK_OPEN && !link->no_more_out;
    link->state = LINK_ENDING;
    timer_stop(link->look);
    link->look = NULL;
    if (out)
        link_push(link);
    else
        outbox_clear(&link->out);
    link_arm(link, out && link->blocked ? FLUSH_MS : 0);
    link_set_interest(link);
}

static void linger(struct link *link)
{
    struct err ignored = ERR_INIT;
    if (link->wire.fd < 0 || link->no_more_in || link->no_more_out || link->blocked) {
        link_destroy(link);
        return;
    }
    if (link->tls) {
        tls_goodbye(link->tls);
        tls_flush(link->tls, &ignored);
    }
    wire_shutdown(&link->wire);
    link_arm(link, LINGER_MS);
    link_set_interest(link);
}

static void report(struct link *link)
{
    link->state = LINK_OVER;
    owned_remove(&link->waiting);
    link_rdma_record_failure(link);
    link->ops.closed(link->arg, link, &link->why);
    linger(link);
}

void link_discard(struct link *link)
{
    uint8_t bytes[16384];
    struct err ignored = ERR_INIT;
    link->wire.takes_file = false;
    if (link->wire.sends_rdma)
        wire_shutdown(&link->wire);
    for (unsigned i = 0; i < READS_PER_TURN; i++) {
        ssize_t n = wire_recv(&link->wire, bytes, sizeof bytes, &ignored);
        if (n == 0)
            return;
        if (n < 0) {
            link_destroy(link);
            return;
        }
    }
}

static void on_timer(void *arg)
{
    struct link *link = arg;
    struct err err = ERR_INIT;
    link->timer = NULL;
    if (link->state == LINK_ENDING) {
        report(link);
    } else if (link->state == LINK_OVER && wire_rdma_sending(&link->wire) &&
               loop_now_ms(link->loop) - link->moved_ms < SILENT_MS) {
        link_arm(link, LINGER_MS); /* the device repeats a lost packet only while the link exists */
    } else if (link->state == LINK_OVER) {
        link_destroy(link);
    } else if (link->state >= LINK_HELLO && link->no_more_out) {
        /* the reader met no end either; `why` is what the writer met */
        link->state = LINK_ENDING;
        report(link);
    } else {
        const char *what = link->state < LINK_TLS ? "no answer" : "no identification";
        err_set(&err, ERR_TEMPORARY, "%s within %d s", what,
                (int)(link->state < LINK_TLS ? DIAL_MS : patience_to_open_ms(HELLO_MS)) / 1000);
        link_end(link, &err, false);
    }
}

/* ---- silence ---- */
/* A connection whose packets vanish looks open for a quarter of an hour, and longer where only the
 * other end sends. TCP_USER_TIMEOUT would end it, but also one whose reader is busy. */
void link_on_look(void *arg)
{
    struct link *link = arg;
    struct err err = ERR_INIT;
    uint64_t now = loop_now_ms(link->loop), confirmed;
    if (link->state != LINK_OPEN)
        return;
    bool due = wire_in_flight(&link->wire, &confirmed);
    /* After a stop of this process, what is in flight may have been sent just now. */
    bool stood = now - link->looked_ms > SILENT_MS / 2;
    if (!due || stood || confirmed != link->confirmed)
        link->moved_ms = now;
    link->confirmed = confirmed;
    link->looked_ms = now;
    /* RDMA also sends without link_push. */
    set_idle(link, !due && !link->blocked && confirmed == link->wire.sent && !link->rdma.stream);
    if (now - link->moved_ms < SILENT_MS)
        return;
    snprintf(link->silence, sizeof link->silence,
             "the connection is dead: %zu bytes were sent, but none was acknowledged for %d s",
             wire_unconfirmed(&link->wire), SILENT_MS / 1000);
    err_set(&err, ERR_TEMPORARY, "%s", link->silence);
    link->no_more_in = link->no_more_out = true;
    wire_reset_on_close(&link->wire); /* the reset is small and may pass where data did not */
    link_end(link, &err, false);
}

const char *link_cause(const struct link *link)
{
    return link->why.text + MIN(link->cause, strlen(link->why.text));
}

const char *link_silence(const struct link *link)
{
    if (link->wire.timed_out)
        return "the connection is dead: the other machine did not answer for " WIRE_KEEP_TEXT;
    if (link->wire.rdma_lost)
        return "the RDMA connection failed";
    return link->silence[0] ? link->silence : NULL;
}

/* ---- for the owner ---- */
static int push_queued(struct link *link, int rc, struct err *err)
{
    if (rc < 0)
        name_ends(link, err);
    else if (link->state == LINK_OPEN && !link->blocked && !link->no_more_out)
        link_push(link);
    return rc;
}

int link_send(struct link *link, enum msg_type type, uint32_t view, const void *msg,
              const struct bytes *payload, unsigned pieces, struct err *err)
{
    CHECK(type != MSG_HELLO);
    if (link->state >= LINK_ENDING || link->no_more_out)
        return 0;
    return push_queued(link, link_queue_frame(link, type, view, msg, payload, pieces, err), err);
}

int link_send_from(struct link *link, enum msg_type type, const void *msg, struct bytes payload,
                   struct buffer *in, struct err *err)
{
    unsigned cell = link_cells_find(link, payload.size);
    if (cell)
        return push_queued(link, link_queue_cell(link, type, msg, payload, cell, err), err);
    if (!in || !link_is_bulk(link, payload.size) || link->no_more_out)
        return link_send(link, type, 0, msg, &payload, 1, err);
    return push_queued(link, link_queue_held(link, type, msg, payload, in, err), err);
}

struct buffer *link_buffer(const struct link *link)
{
    return link->cells.taken ? link->cells.taken : link->in.buffer;
}

size_t link_queued(const struct link *link)
{
    return link->out.bytes;
}

size_t link_under_way(const struct link *link)
{
    return link->out.bytes + wire_unconfirmed(&link->wire);
}

void link_on_drain(struct link *link, size_t low, void (*fn)(void *arg, struct link *link))
{
    link->low = low;
    link->drained = fn;
}

void link_limit_payload(struct link *link, uint32_t bytes)
{
    link->payload_max = bytes;
}
void link_limit_queue(struct link *link, size_t bytes)
{
    link->out.max = bytes;
}

void link_close(struct link *link)
{
    const struct err none = ERR_INIT;
    link_end(link, &none, true);
}

void link_set_arg(struct link *link, const struct link_ops *ops, void *arg)
{
    link->ops = *ops;
    link->arg = arg;
}

const struct msg_hello *link_peer(const struct link *link)
{
    return &link->peer;
}

void link_traffic(const struct link *link, uint64_t *sent, uint64_t *received)
{
    *sent = link->wire.sent;
    *received = link->wire.received;
}

const char *link_peer_site(const struct link *link)
{
    return link->peer_site;
}

void link_own_host(const struct link *link, char *out, size_t size)
{
    wire_own_host(&link->wire, out, size);
}

int link_descriptor(const struct link *link)
{
    return link->wire.fd;
}

bool link_is_tls(const struct link *link)
{
    return !link->local;
}
