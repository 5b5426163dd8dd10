/* Moves messages between links and the relay, as fast as each link takes them. */
#include <stdio.h>
#include <stdlib.h>
#include <sys/queue.h>

#include "lib/base/patience.h"
#include "ps/relay.h"
#include "ps/relay_links.h"

#define FULL_BYTES ((size_t)64 << 10)
/* A payload in shared memory does not fill the link's queue, and urgent messages must not wait. */
#define TURN_BYTES ((size_t)4 << 20)
#define CALLERS_MAX (8u * MAIL_RANKS)

struct caller {
    struct relay_links *owner;
    struct link *link;
    struct relay_seat *seat; /* NULL: not yet, or no longer */
    LIST_ENTRY(caller) all;
    struct caller *next_ready;
    bool is_ready;
    struct timer *next_turn; /* NULL: none is due */
};

struct relay_links {
    struct loop *loop;
    struct log *log;
    struct log_few few;
    struct process_id who;
    struct relay relay;
    LIST_HEAD(, caller) callers;
    unsigned count;
    uint64_t trimmed_ms;
    struct caller *ready; /* empty between events */
};

static void on_ready(void *peer)
{
    struct caller *c = peer;
    if (c->is_ready)
        return;
    c->is_ready = true;
    c->next_ready = c->owner->ready;
    c->owner->ready = c;
}

static void on_replaced(void *peer)
{
    struct caller *c = peer;
    c->seat = NULL;
    link_close(c->link);
}

static void refuse(struct caller *c, const struct err *why)
{
    struct relay_links *r = c->owner;
    const struct process_id *who = &link_peer(c->link)->who;
    struct msg_failed m = {.who = r->who, .code = why->code};
    struct err ignored = ERR_INIT;
    snprintf(m.text, sizeof m.text, "%.500s", why->text);
    log_warn_few(r->log, &r->few, "messages of worker %u/%u: %s; connection closed", who->site,
                 who->index, why->text);
    link_send(c->link, MSG_FAILED, 0, &m, NULL, 0, &ignored);
    link_close(c->link);
    if (c->seat)
        relay_detach(c->seat, 0);
    c->seat = NULL;
}

static void send_more(void *arg, struct link *link);

static void on_next_turn(void *arg)
{
    struct caller *c = arg;
    c->next_turn = NULL;
    send_more(c, c->link);
}

static void send_more(void *arg, struct link *link)
{
    struct caller *c = arg;
    struct err err = ERR_INIT;
    struct msg_mail m;
    const struct mail_item *item;
    size_t sent_bytes = 0;
    while (c->seat && link_queued(link) < FULL_BYTES && sent_bytes < TURN_BYTES &&
           relay_next(c->seat, &m, &item)) {
        struct bytes payload = {item ? item->payload : NULL, item ? item->size : 0};
        if (link_send_from(link, MSG_MAIL, &m, payload, item ? item->buffer : NULL, &err) < 0)
            refuse(c, &err);
        sent_bytes += payload.size;
    }
    if (sent_bytes >= TURN_BYTES && !c->next_turn) /* at 0 ms, libuv may not poll in between */
        c->next_turn = timer_start(c->owner->loop, 1, 0, on_next_turn, c);
}

static void serve_ready(struct relay_links *r)
{
    while (r->ready) {
        struct caller *c = r->ready;
        r->ready = c->next_ready;
        c->is_ready = false;
        send_more(c, c->link);
    }
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *m,
                       const uint8_t *payload, size_t size)
{
    struct caller *c = arg;
    struct relay *relay = &c->owner->relay;
    const struct process_id *who = &link_peer(link)->who;
    struct err err = ERR_INIT;
    if (type != MSG_MAIL || who->role != ROLE_WORKER)
        err_set(&err, ERR_DENIED, "it is not allowed to send a %s message", msg_type_name(type));
    else if (c->seat)
        relay_receive(relay, c->seat, m, (struct bytes){payload, size}, link_buffer(link), &err);
    else
        relay_open(relay, c, who->site, m, &c->seat, &err);
    if (err.code < 0)
        refuse(c, &err);
    serve_ready(c->owner);
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct caller *c = arg;
    uint64_t grace_ms =
        spool_grace_ms(link_is_tls(link), link_silence(link), why->code, patience_at_least_ms(0));
    if (c->seat)
        relay_detach(c->seat, grace_ms ? loop_now_ms(c->owner->loop) + grace_ms : 0);
    c->owner->count--;
    LIST_REMOVE(c, all);
    timer_stop(c->next_turn);
    free(c);
}

void relay_links_adopt(struct relay_links *r, struct link *link)
{
    static const struct link_ops ops = {.message = on_message, .closed = on_closed};
    struct caller *c = r->count < CALLERS_MAX ? calloc(1, sizeof *c) : NULL;
    if (!c) {
        log_warn_few(r->log, &r->few, "no room for more than %u connections of ranks", r->count);
        link_close(link);
        return;
    }
    c->owner = r;
    c->link = link;
    LIST_INSERT_HEAD(&r->callers, c, all);
    r->count++;
    link_set_arg(link, &ops, c);
    link_limit_payload(link, MAIL_PAYLOAD_BYTES);
    link_use_cells(link);
    link_on_drain(link, FULL_BYTES, send_more);
}

void relay_links_tick(struct relay_links *r)
{
    uint64_t now_ms = loop_now_ms(r->loop);
    relay_tick(&r->relay, now_ms);
    serve_ready(r);
    if (now_ms - r->trimmed_ms >= BUFFER_TRIM_MS) {
        r->trimmed_ms = now_ms;
        buffer_trim();
    }
}

uint64_t relay_links_wan_bytes(const struct relay_links *r)
{
    return r->relay.transit_bytes;
}

int relay_links_open(struct loop *loop, struct log *log, struct process_id who,
                     struct relay_links **out, struct err *err)
{
    struct relay_links *r = malloc(sizeof *r);
    if (!r)
        return err_set(err, ERR_NO_MEMORY, "no memory to relay messages");
    *r = (struct relay_links){.loop = loop, .log = log, .who = who};
    r->relay = (struct relay){.ready = on_ready,
                              .replaced = on_replaced,
                              .site = who.site,
                              .outlasts_pauses = patience_outlasts_pauses()};
    *out = r;
    return 0;
}

void relay_links_close(struct relay_links *r)
{
    if (!r)
        return;
    relay_fini(&r->relay);
    for (struct caller *c = LIST_FIRST(&r->callers), *next; c; c = next) {
        next = LIST_NEXT(c, all);
        free(c);
    }
    free(r);
}
