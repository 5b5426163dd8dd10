/* What arrives over a link: HELLO, then messages. */
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/rundir/service.h"
#include "lib/net/link_private.h"

/* ---- HELLO ---- */
/* The certificate names job and role as HELLO does. */
static int check_certificate(struct link *link, const struct msg_hello *peer, struct err *err)
{
    char uri[320], job[80], role[64];
    if (!tls_peer_uri(link->tls, uri, sizeof uri))
        return err_set(err, ERR_DENIED,
                       "the certificate of the peer does not name a process of a run");
    snprintf(job, sizeof job, "viaduct://%s/site/", link->hello.job);
    snprintf(role, sizeof role, "/role/%s", role_word(peer->who.role));
    const char *is = strstr(uri, "/role/");
    if (strncmp(uri, job, strlen(job)) != 0 || !is)
        return err_set(err, ERR_DENIED,
                       "the certificate of the peer (%s) belongs to another job than %s", uri,
                       link->hello.job);
    if (strcmp(is, role) != 0)
        return err_set(err, ERR_DENIED, "the peer identifies as %s, but its certificate is for %s",
                       role_word(peer->who.role), is + 6);
    snprintf(link->peer_site, sizeof link->peer_site, "%.*s",
             (int)(is - uri - (ptrdiff_t)strlen(job)), uri + strlen(job));
    link->peer_key = tls_peer_key(link->tls);
    TRY(link_check_access(link, err));
    return link_check_expiry(link, err);
}

enum { END_NAME_BYTES = 128 };

/* Names one end of a link as the place that a person can upgrade. site: "" if it is not known. */
static void name_end(const struct msg_hello *end, const char *site, char out[END_NAME_BYTES])
{
    const char *part = end->who.role == ROLE_WORKER ? "the libviaduct of a rank at " : "";
    if (end->who.role == ROLE_COORDINATOR)
        (void)snprintf(out, END_NAME_BYTES, "the machine of `viaduct run`");
    else if (end->who.role == ROLE_CLI || access_person(site))
        (void)snprintf(out, END_NAME_BYTES, "the machine of this login");
    else
        (void)snprintf(out, END_NAME_BYTES, "%s%s%.64s", part, *site ? "site " : "this site", site);
}

/* Refuses a peer of another release, and names the end to upgrade. Two releases would misread each
 * other, or train by different rules. A command on the run's own machine passes, because a person
 * who has upgraded too early must still be able to stop the run. */
static int check_release(const struct link *link, const struct msg_hello *peer, struct err *err)
{
    const struct msg_hello *we = &link->hello;
    const bool is_command = link->local && (peer->who.role == ROLE_CLI || we->who.role == ROLE_CLI);
    if (is_command || strcmp(peer->build, we->build) == 0)
        return 0;
    char ours[END_NAME_BYTES], theirs[END_NAME_BYTES];
    name_end(we, "", ours);
    name_end(peer, link->peer_site, theirs);
    return err_set(err, ERR_DENIED,
                   "%s has Viaduct %s, but %s has %s; upgrade %s, because all parts of a run need "
                   "the same release",
                   theirs, peer->build, ours, we->build,
                   strverscmp(peer->build, we->build) < 0 ? theirs : ours);
}

static int check_frames(const struct msg_hello *peer, const struct msg_hello *we, struct err *err)
{
    if (MIN(peer->version_max, we->version_max) >= MAX(peer->version_min, we->version_min))
        return 0;
    return err_set(err, ERR_DENIED,
                   "the peer (%s) supports protocol versions %u to %u, this process (%s) "
                   "supports %u to %u; install the same version on all machines",
                   peer->build, peer->version_min, peer->version_max, we->build, we->version_min,
                   we->version_max);
}

static int check_hello(struct link *link, const struct msg_hello *peer, struct err *err)
{
    const struct msg_hello *we = &link->hello;
    if (strcmp(peer->job, we->job) != 0)
        return err_set(err, ERR_DENIED,
                       "the peer belongs to job %s, this process belongs to job %s", peer->job,
                       we->job);
    bool one_asks = peer->who.role == ROLE_JOIN || we->who.role == ROLE_JOIN,
         one_answers = peer->who.role == ROLE_COORDINATOR || we->who.role == ROLE_COORDINATOR;
    /* a hub that has taken over answers with the certificate of its site's agent */
    bool seeks_hub = we->who.index == KEPT_TOKEN_INDEX &&
                     (peer->who.role == ROLE_AGENT || we->who.role == ROLE_AGENT);
    /* any process of the run has a certificate that its authority signed */
    if (one_asks && !one_answers && !seeks_hub)
        return err_set(
            err, ERR_DENIED,
            "the peer is a %s, this process is a %s; a join token only works with the coordinator",
            role_word(peer->who.role), role_word(we->who.role));
    if (peer->who.role == ROLE_NONE)
        return err_set(err, ERR_DENIED, "the peer has no role");
    if (link->tls)
        TRY(check_certificate(link, peer, err));
    TRY(check_release(link, peer, err));
    return check_frames(peer, we, err);
}

/* Tells the dialing end why, in place of our HELLO. */
static void refuse(struct link *link, const struct err *why)
{
    struct msg_failed m = {.who = link->hello.who, .code = why->code};
    struct err ignored = ERR_INIT;
    snprintf(m.text, sizeof m.text, "%.500s", why->text);
    if (link->accepted && link_queue_frame(link, MSG_FAILED, 0, &m, NULL, 0, &ignored) == 0)
        link->state = LINK_OPEN; /* so that it leaves */
    link_end(link, why, true);
}

static void on_hello(struct link *link, const struct msg_hello *peer)
{
    struct err err = ERR_INIT;
    link->peer = *peer;
    int rc = check_hello(link, peer, &err);
    if (rc == 0 && link->accepted)
        rc = link_queue_frame(link, MSG_HELLO, 0, &link->hello, NULL, 0, &err);
    if (rc < 0) {
        refuse(link, &err);
        return;
    }
    link->state = LINK_OPEN;
    timer_stop(link->timer);
    link->timer = NULL;
    owned_remove(&link->waiting);
    if (!link->local) {
        link->moved_ms = link->looked_ms = loop_now_ms(link->loop);
        link->look = timer_start(link->loop, LOOK_MS, LOOK_MS, link_on_look, link);
    }
    link_push(link);
    link->ops.opened(link->arg, link, &link->peer);
    link_rdma_offer(link);
}

static void on_refusal(struct link *link, const struct msg_failed *m)
{
    struct err err = ERR_INIT;
    int code = m->code == ERR_TEMPORARY || m->code == ERR_CORRUPT ? m->code : ERR_DENIED;
    link->peer.who = m->who;
    err_set(&err, code, "refused by the peer: %s", m->text);
    link_end(link, &err, false);
}

/* ---- in ---- */
static int check_head(const struct link *link, struct err *err)
{
    const struct frame_head *h = &link->head;
    if (h->sequence != link->next_in)
        return err_set(err, ERR_CORRUPT, "received message %llu instead of %llu",
                       (unsigned long long)h->sequence, (unsigned long long)link->next_in);
    if (link->state == LINK_HELLO) {
        bool known = h->type == MSG_HELLO || (h->type == MSG_FAILED && !link->accepted);
        return known && h->payload_size == 0 && h->cell == 0
                   ? 0
                   : err_set(err, ERR_CORRUPT, "the first message is not HELLO");
    }
    if (h->type == MSG_HELLO)
        return err_set(err, ERR_CORRUPT, "a second HELLO message");
    if (h->payload_size > link->payload_max)
        return err_set(err, ERR_CORRUPT, "a message (%s) above the size limit",
                       msg_type_name((enum msg_type)h->type));
    if (h->version != FRAME_VERSION)
        return err_set(err, ERR_CORRUPT, "a message (%s) of version %u",
                       msg_type_name((enum msg_type)h->type), h->version);
    if (h->job_hash != link->job_hash)
        return err_set(err, ERR_CORRUPT, "a message (%s) of another job",
                       msg_type_name((enum msg_type)h->type));
    return 0;
}

static int read_head(struct link *link, struct err *err)
{
    const char *wrong;
    if (!frame_head_decode(link->in.data + link->in.start, &link->head, &wrong))
        return err_set(err, ERR_CORRUPT, "%s", wrong);
    TRY(check_head(link, err));
    link->need = frame_total(&link->head);
    return 0;
}

static int room_for_msg(struct link *link, size_t size, struct err *err)
{
    if (size <= link->msg_size)
        return 0;
    size_t rounded = (size + 63) & ~(size_t)63;
    void *msg = aligned_alloc(64, rounded);
    if (!msg)
        return err_set(err, ERR_NO_MEMORY, "no memory for a message");
    free(link->msg);
    link->msg = msg;
    link->msg_size = rounded;
    return 0;
}

static int deliver(struct link *link, const struct frame_head *h, const uint8_t *payload,
                   struct err *err)
{
    if (h->cell) {
        TRY(link_cells_take(link, h, err));
        payload = buffer_data(link->cells.taken);
    }
    link->ops.message(link->arg, link, (enum msg_type)h->type, link->msg, payload, h->payload_size);
    buffer_release(link->cells.taken);
    link->cells.taken = NULL;
    return 0;
}

/* The whole frame lies in the inbox. */
static int take_frame(struct link *link, struct err *err)
{
    const struct frame_head h = link->head;
    const uint8_t *frame = link->in.data + link->in.start, *body = frame + FRAME_HEAD_BYTES;
    enum msg_type type = (enum msg_type)h.type;
    bool has_sum = h.sum != 0 || !link_is_bulk(link, frame_payload_bytes(&h));
    if (has_sum && frame_sum(frame, link->need) != h.sum)
        return err_set(err, ERR_CORRUPT, "the checksum of a message (%s) does not match",
                       msg_type_name(type));
    struct reader r = reader_over(body, h.body_size);
    TRY(room_for_msg(link, msg_struct_size(type), err));
    if (!msg_decode(type, &r, link->msg))
        return err_set(err, ERR_CORRUPT, "cannot decode a message (%s)", msg_type_name(type));
    link->in.start += link->need;
    link->need = 0;
    link->next_in++;
    if (type == MSG_RDMA)
        return link_rdma_message(link, link->msg, err);
    if (link->state == LINK_OPEN)
        return deliver(link, &h, body + frame_padded(h.body_size), err);
    if (type == MSG_HELLO)
        on_hello(link, link->msg);
    else
        on_refusal(link, link->msg);
    return 0;
}

static int take_frames(struct link *link, struct err *err)
{
    while (link->state < LINK_ENDING) {
        size_t have = link->in.end - link->in.start;
        if (link->need == 0) {
            if (have < FRAME_HEAD_BYTES)
                return 0;
            TRY(read_head(link, err));
        }
        if (have < link->need)
            return 0;
        TRY(take_frame(link, err));
    }
    return 0;
}

static int pull(struct link *link, struct err *err)
{
    if (link->tls)
        tls_fill(link->tls);
    for (unsigned i = 0; link->state < LINK_ENDING && (link->tls || i < READS_PER_TURN); i++) {
        uint8_t *at;
        size_t room;
        TRY(inbox_room(&link->in, link->need, &at, &room, err));
        ssize_t n =
            link->tls ? tls_read(link->tls, at, room, err) : wire_recv(&link->wire, at, room, err);
        link_cells_accept(link);
        link->no_more_in = n == ERR_TEMPORARY;
        if (n <= 0)
            return (int)n;
        link->in.end += (size_t)n;
        TRY(take_frames(link, err));
        if (link->local && (size_t)n < room) /* the socket is empty, and the loop tells of more */
            break;
    }
    return 0;
}

void link_receive(struct link *link)
{
    struct err err = ERR_INIT;
    do {
        if (pull(link, &err) < 0)
            link_end(link, &err, false);
    } while (link->state < LINK_ENDING && wire_pending(&link->wire));
}
