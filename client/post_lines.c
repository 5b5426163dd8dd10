/* The thread of a post: dials the servers, sends the spools, and fills the mailbox. */
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>

#include "lib/base/base.h"
#include "lib/base/patience.h"
#include "lib/base/rundir/routes.h"
#include "client/post_private.h"

#define FULL_BYTES ((size_t)64 << 10)
#define TURN_BYTES ((size_t)1 << 20) /* for one line, before urgent ones get their turn again */
#define ACKNOWLEDGE_MS 10 /* at the latest, since the sender may lack credit until then */
#define REDIAL_MS 200
#define PAUSE_REDIAL_MS 1000 /* all lines of a site may dial for hours */
#define FIRST_DIAL_MS 20000

static int index_of(const struct post_line *line)
{
    return (int)(line - line->post->line);
}

void post_wake_all(struct viaduct_post *p)
{
    pthread_cond_broadcast(&p->changed);
    for (unsigned i = 0; i < POST_BELLS; i++)
        pthread_cond_broadcast(&p->bell[i]);
}

void post_arrive(struct viaduct_post *p, struct mail_item *item)
{
    mailbox_put(&p->mailbox, item);
    pthread_cond_broadcast(&p->bell[mailbox_bucket(&item->key) % POST_BELLS]);
}

void post_lose(struct viaduct_post *p, int line, const struct err *why)
{
    if (p->loss.code < 0)
        return;
    p->loss = *why;
    p->lost_line = line;
    post_wake_all(p);
    post_kick(p);
}

static void lose(struct post_line *line, const struct err *why)
{
    line->flows = false;
    if (line->link)
        link_close(line->link);
    pthread_mutex_lock(&line->post->lock);
    post_lose(line->post, index_of(line), why);
    pthread_mutex_unlock(&line->post->lock);
}

/* ---- out ---- */
static void send_more(void *arg, struct link *link)
{
    struct post_line *line = arg;
    struct viaduct_post *p = line->post;
    struct err err = ERR_INIT;
    for (size_t moved = 0; line->flows && link_queued(link) < FULL_BYTES;) {
        struct msg_mail m;
        const struct mail_item *item = NULL;
        pthread_mutex_lock(&p->lock);
        bool news = moved < TURN_BYTES && spool_next(&line->spool, &m, &item);
        if (moved >= TURN_BYTES)
            post_kick(p);
        pthread_mutex_unlock(&p->lock);
        if (!news)
            return;
        struct bytes payload = {item ? item->payload : NULL, item ? item->size : 0};
        if (link_send_from(link, MSG_MAIL, &m, payload, item ? item->buffer : NULL, &err) < 0)
            lose(line, &err);
        moved += mail_cost(payload.size, 0);
    }
}

/* After a loss all lines end, so that the other ranks hear of it. */
static void on_kick(void *arg)
{
    struct viaduct_post *p = arg;
    pthread_mutex_lock(&p->lock);
    p->kicked = false;
    p->ending = p->loss.code < 0 || (p->closing && p->kept_bytes == 0);
    if (p->ending)
        loop_stop(p->loop);
    pthread_mutex_unlock(&p->lock);
    for (int urgent = 1; urgent >= 0; urgent--)
        for (unsigned i = 0; i < p->line_count; i++)
            if (p->line[i].urgent == urgent)
                send_more(&p->line[i], p->line[i].link);
}

void post_kick(struct viaduct_post *p)
{
    if (!p->kicked && !p->ending)
        p->kicked = loop_post(p->loop, on_kick, p) == 0; /* its queue holds nothing else */
}

/* Under the lock, the thread would wake only to wait for it. */
void post_unlock_and_kick(struct viaduct_post *p)
{
    bool kicks = !p->kicked && !p->ending;
    p->kicked = true;
    pthread_rwlock_rdlock(&p->loop_lives);
    pthread_mutex_unlock(&p->lock);
    if (kicks)
        CHECK(loop_post(p->loop, on_kick, p) == 0); /* its queue holds nothing else */
    pthread_rwlock_unlock(&p->loop_lives);
}

static void acknowledge(void *arg)
{
    struct viaduct_post *p = arg;
    p->acknowledges_soon = false;
    pthread_mutex_lock(&p->lock);
    for (unsigned i = 0; i < p->line_count; i++)
        p->line[i].spool.owes_now = true;
    post_kick(p);
    pthread_mutex_unlock(&p->lock);
}

/* ---- in; locked ---- */
static int on_welcome(struct post_line *line, const struct msg_mail *m, struct err *err)
{
    struct viaduct_post *p = line->post;
    if (p->known_lines > 0 && m->turn != p->turn)
        return err_set(err, ERR_CONFLICT,
                       "another process of this rank has reached only some servers");
    p->turn = m->turn;
    p->known_lines += !line->known;
    line->flows = line->known = true;
    spool_rewind(&line->spool);
    return 0;
}

static void on_gone(struct post_line *line, const struct msg_mail *m)
{
    struct viaduct_post *p = line->post;
    p->sender[m->rank].ended |= 1ull << index_of(line);
    p->sender[m->rank].died |= m->kind == MAIL_DIED;
    if (m->kind == MAIL_DIED && p->first_dead < 0)
        p->first_dead = m->rank;
    post_wake_all(p);
}

static int on_mail(struct post_line *line, const struct msg_mail *m, size_t size, struct err *err)
{
    struct viaduct_post *p = line->post;
    if (m->kind == MAIL_OPEN || m->kind == MAIL_WATCH || m->kind == MAIL_ADDEND ||
        (m->kind == MAIL_WELCOME) == line->flows || m->rank >= p->size || m->to_count ||
        !spool_is_plausible(&line->spool, m->received))
        return err_set(err, ERR_CORRUPT, "an unexpected message of kind %u", m->kind);
    for (struct mail_item *item; (item = spool_pop(&line->spool, m->received));) {
        p->kept_bytes -= item->cost_bytes;
        mail_item_free(item);
    }
    line->credit_bytes = m->credit_bytes;
    if (m->kind >= MAIL_DATA)
        spool_count(&line->spool, m->kind, size);
    pthread_cond_broadcast(&p->changed);
    if (m->kind == MAIL_WELCOME || line->spool.owes_now || p->closing) {
        post_kick(p);
    } else if (m->kind == MAIL_DATA && !p->acknowledges_soon) {
        p->acknowledges_soon = true;
        timer_start(p->loop, ACKNOWLEDGE_MS, 0, acknowledge, p);
    }
    if (m->kind == MAIL_CLOSED || m->kind == MAIL_DIED)
        on_gone(line, m);
    return m->kind == MAIL_WELCOME ? on_welcome(line, m, err) : 0;
}

/* ---- links ---- */
static int receive(struct post_line *line, const struct msg_mail *m, struct bytes body,
                   struct err *err)
{
    struct mail_item *item =
        m->kind == MAIL_DATA ? mail_item_of(m, body, link_buffer(line->link)) : NULL;
    if (m->kind == MAIL_DATA && !item)
        return err_set(err, ERR_NO_MEMORY, "this rank has no memory for a message");
    pthread_mutex_lock(&line->post->lock);
    int rc = on_mail(line, m, body.size, err);
    if (rc == 0 && item)
        mailbox_put(&line->post->mailbox, item);
    else
        mail_item_free(item);
    pthread_mutex_unlock(&line->post->lock);
    if (m->kind == MAIL_DATA) /* only now, or the thread that wakes would wait for the lock */
        pthread_cond_broadcast(&line->post->bell[mailbox_bucket(&m->key) % POST_BELLS]);
    return rc;
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *m,
                       const uint8_t *payload, size_t size)
{
    struct err err = ERR_INIT;
    (void)link;
    if (type == MSG_MAIL)
        receive(arg, m, (struct bytes){payload, size}, &err);
    else if (type == MSG_FAILED)
        err_set(&err, ERR_ABORTED, "%s", text_plain(((struct msg_failed *)m)->text));
    else
        err_set(&err, ERR_CORRUPT, "an unexpected %s message", msg_type_name(type));
    if (err.code < 0)
        lose(arg, &err);
}

static int check_server(const struct post_line *line, const struct msg_hello *peer, struct err *err)
{
    const struct process_id *is = &peer->who, *expected = &line->server;
    if (is->role != ROLE_PS || is->index != expected->index ||
        (link_is_tls(line->link) &&
         rundir_site(&line->post->run, link_peer_site(line->link)) != expected->site))
        return err_set(err, ERR_DENIED, "another process answers at %s", line->address);
    if (is->instance != expected->instance)
        return err_set(err, ERR_ABORTED, "it has restarted, and its messages are gone");
    return 0;
}

static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct post_line *line = arg;
    struct err err = ERR_INIT;
    struct msg_mail m = {.kind = MAIL_OPEN,
                         .rank = (uint16_t)line->post->rank,
                         .received = line->spool.received,
                         .open = line->post->open};
    m.open.urgent = line->urgent;
    m.open.again = line->known;
    line->fd = link_descriptor(link);
    link_limit_payload(link, MAIL_BODY_BYTES);
    link_use_cells(link);
    link_on_drain(link, FULL_BYTES, send_more);
    if (check_server(line, peer, &err) < 0 || link_send(link, MSG_MAIL, 0, &m, NULL, 0, &err) < 0)
        lose(line, &err);
}

/* The coordinator may hear both ends, and then says nothing. Once per outage. */
static void tell_pause(struct post_line *line, const char *cause)
{
    struct viaduct_post *p = line->post;
    if (loop_now_ms(p->loop) - line->broke_ms < SPOOL_SILENCE_GRACE_MS ||
        line->broke_ms < p->told_ms)
        return;
    p->told_ms = loop_now_ms(p->loop);
    fprintf(stderr,
            "viaduct: rank %u has not reached parameter server %u at %s for a minute, and keeps "
            "trying (%s). Check the link between the two sites\n",
            p->rank, line->server.index, line->address, cause);
}

static bool outlasts_pauses(const struct post_line *line)
{
    return line->server.site != line->post->hello.who.site && patience_outlasts_pauses();
}

static void dial(void *arg);

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct post_line *line = arg;
    struct loop *loop = line->post->loop;
    struct err err = ERR_INIT;
    bool flowed = line->flows;
    /* Only the server can tell a pause from a rank that is late, and says so when it is reached. */
    if (flowed && link_is_tls(link) && outlasts_pauses(line))
        line->until_ms = UINT64_MAX;
    else if (flowed)
        line->until_ms = loop_now_ms(loop) + spool_grace_ms(link_is_tls(link), link_silence(link),
                                                            why->code, patience_at_least_ms(0));
    if (flowed)
        line->broke_ms = loop_now_ms(loop);
    else if (outlasts_pauses(line))
        tell_pause(line, link_cause(link));
    line->link = NULL;
    line->fd = -1;
    line->flows = false;
    if (why->code < 0 && why->code != ERR_DENIED && loop_now_ms(loop) < line->until_ms) {
        const uint64_t again_ms = line->until_ms == UINT64_MAX ? PAUSE_REDIAL_MS : REDIAL_MS;
        timer_start(loop, flowed ? 0 : again_ms, 0, dial, line);
        return;
    }
    err_set(&err, ERR_ABORTED, "%s", link_cause(link));
    lose(line, &err);
}

static void dial(void *arg)
{
    static const struct link_ops ops = {on_opened, on_message, on_closed};
    struct post_line *line = arg;
    struct viaduct_post *p = line->post;
    struct err err = ERR_INIT;
    char address[ADDRESS_LIMIT];
    routes_to_site(&p->run, line->server.site, line->address, address);
    if (net_dial(p->loop, address, p->identity, &p->hello, &ops, line, &line->link, &err) < 0)
        lose(line, &err);
}

static void trim(void *arg)
{
    (void)arg;
    buffer_trim();
}

static void *serve(void *arg)
{
    struct viaduct_post *p = arg;
    for (unsigned i = 0; i < p->line_count; i++) {
        struct post_line *line = &p->line[i];
        line->broke_ms = loop_now_ms(p->loop);
        line->until_ms =
            line->broke_ms +
            (outlasts_pauses(line) ? PATIENCE_RETURN_MS : patience_to_open_ms(FIRST_DIAL_MS));
        dial(line);
    }
    timer_start(p->loop, BUFFER_TRIM_MS, BUFFER_TRIM_MS, trim, NULL);
    loop_run(p->loop);
    pthread_mutex_lock(&p->lock);
    for (unsigned i = 0; i < p->line_count; i++)
        p->line[i].fd = -1;
    pthread_rwlock_wrlock(&p->loop_lives);
    loop_free(p->loop);
    pthread_rwlock_unlock(&p->loop_lives);
    p->ending = p->ended = true;
    post_wake_all(p);
    pthread_mutex_unlock(&p->lock);
    return NULL;
}

int post_start(struct viaduct_post *p, struct err *err)
{
    TRY(loop_new(&p->loop, err));
    /* Signals are for the program's own threads. */
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    int rc = pthread_create(&p->thread, NULL, serve, p);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (rc == 0)
        return 0;
    loop_free(p->loop);
    return err_errno(err, rc, "cannot start a thread");
}
