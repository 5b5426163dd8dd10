/* Links to slots. Each process sends over links that it dialled itself and takes messages from
 * those that others dialled: so a link has one owner.
 *
 * Contributions and weights travel in pieces of at most 4 MiB, so a decoder never allocates much
 * for an unknown peer. A connection may queue 16 times the model. With a fixed limit, a large
 * transfer would fail at the same place each time. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/rundir/routes.h"
#include "ps/ps.h"

#define REDIAL_MS 200
#define STUCK_MS 3000 /* without progress, before a link is called stuck */
/* Fewer in that time are no progress: a handshake alone takes some thousand. */
#define STUCK_BYTES 32768
#define FULL_BYTES ((size_t)1 << 20)

struct peer {
    struct ps_peers *owner;
    uint8_t slot, site;
    /* away: at another site; theirs: the link is one that they dialled, because nobody can dial
     * them */
    bool known, open, away, theirs;
    /* of MSG_WARM each way over the present link; 0: not begun */
    size_t warm_bytes;
    bool came, went, warm; /* those from there; those there, sent and received */
    uint32_t instance;
    char address[ADDRESS_LIMIT];
    struct link *link;         /* the newest one dialled */
    uint64_t wan_before;       /* of links that are closed */
    bool told;                 /* that nothing passes; until a link opens */
    bool needed;               /* when ps_peers_stuck last asked */
    uint64_t passed, moved_ms; /* bytes of this link at the last progress, and when that was */
};

struct ps_peers {
    struct ps_peers_config config;
    size_t queue_max;
    uint32_t unwanted;    /* bit per slot */
    struct timer *redial; /* NULL: no link is missing */
    struct log_few few;
    struct peer peer[SLOTS_LIMIT];
};

static void on_timer(void *arg);

static void redial_soon(struct ps_peers *p)
{
    if (!p->redial)
        p->redial = timer_start(p->config.loop, REDIAL_MS, 0, on_timer, p);
}

static uint64_t sent_over(const struct link *link)
{
    uint64_t sent = 0, received;
    if (link)
        link_traffic(link, &sent, &received);
    return sent;
}

static void on_drained(void *arg, struct link *link)
{
    struct peer *p = arg;
    if (link == p->link)
        p->owner->config.drained(p->owner->config.arg, p->slot);
}

static void on_opened(void *arg, struct link *link, const struct msg_hello *hello)
{
    struct peer *p = arg;
    if (link != p->link)
        return;
    if (link_is_tls(link) && rundir_site(p->owner->config.run, link_peer_site(link)) != p->site) {
        log_warn(p->owner->config.log,
                 "a process with a certificate of site '%s' answers instead of slot %u of another "
                 "site; connection closed",
                 link_peer_site(link), p->slot);
        link_close(link);
        return;
    }
    if (hello->who.role != ROLE_PS || hello->who.index != p->slot ||
        hello->who.instance != p->instance) {
        /* its address was taken over by another launch: the next view tells */
        link_close(link);
        return;
    }
    p->open = true;
    if (p->owner->config.drained)
        link_on_drain(link, FULL_BYTES, on_drained);
    p->told = false;
    p->warm_bytes = 0;
    p->came = p->went = p->warm = false;
    p->owner->config.opened(p->owner->config.arg, p->slot);
}

static int send_warm(struct link *link, size_t bytes, bool to_shard, struct err *err)
{
    static const uint8_t nothing[WARM_PIECE_BYTES];
    for (size_t left = bytes; left > 0;) {
        struct bytes piece = {nothing, MIN(left, sizeof nothing)};
        left -= piece.size;
        struct msg_warm m = {.back = to_shard ? left == 0 : (uint32_t)left};
        TRY(link_send(link, MSG_WARM, 0, &m, &piece, 1, err));
    }
    return 0;
}

int ps_warm(struct link *link, size_t bytes, struct err *err)
{
    return send_warm(link, bytes, false, err);
}

/* What was asked for has come; then a byte, which says that what went is there. Links share what is
 * narrow: none goes before all have come. */
static void on_warm(struct ps_peers *p, struct peer *from)
{
    struct err err = ERR_INIT;
    from->warm = from->came;
    from->came = true;
    for (unsigned s = 0; s < SLOTS_LIMIT; s++)
        if (p->peer[s].open && p->peer[s].warm_bytes && !p->peer[s].came)
            return;
    for (unsigned s = 0; s < SLOTS_LIMIT; s++) {
        struct peer *q = &p->peer[s];
        if (!q->open || !q->warm_bytes || q->warm || q->went)
            continue;
        q->went = true;
        /* a full queue: this link is busy enough */
        q->warm = send_warm(q->link, q->warm_bytes, true, &err) < 0;
    }
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *m,
                       const uint8_t *payload, size_t payload_size)
{
    struct peer *p = arg;
    if (link != p->link || !p->open)
        return;
    if (type == MSG_WARM && ((struct msg_warm *)m)->back == 0)
        on_warm(p->owner, p);
    p->owner->config.message(p->owner->config.arg, p->slot, p->instance, type, m, payload,
                             payload_size);
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct peer *p = arg;
    if (p->away)
        p->wan_before += sent_over(link);
    if (link != p->link)
        return;
    if (p->open)
        log_info(p->owner->config.log, "connection to slot %u closed: %s", p->slot, why->text);
    if (link_silence(link) && !p->told && p->owner->config.silent) {
        struct process_id to = {ROLE_PS, p->site, p->slot, p->instance};
        p->told = true;
        p->owner->config.silent(p->owner->config.arg, to, link);
    }
    p->link = NULL;
    p->open = false;
    p->passed = 0;
    redial_soon(p->owner);
}

static const struct link_ops peer_ops = {on_opened, on_message, on_closed};

void ps_peers_adopt(struct ps_peers *p, uint8_t slot, uint32_t instance, struct link *link)
{
    struct peer *q = &p->peer[slot];
    if (slot >= SLOTS_LIMIT || !q->known || q->instance != instance || q->address[0] ||
        q->link == link)
        return;
    /* They dial again only after their end has died, which this end may learn late, or never. */
    if (q->link)
        link_close(q->link);
    q->link = link;
    q->open = q->theirs = true;
    p->config.opened(p->config.arg, slot);
}

void ps_peers_closed(struct ps_peers *p, const struct link *link)
{
    for (unsigned s = 0; s < SLOTS_LIMIT; s++)
        if (p->peer[s].link == link) {
            p->peer[s].link = NULL;
            p->peer[s].open = p->peer[s].theirs = false;
            redial_soon(p);
        }
}

static void dial(struct ps_peers *p, struct peer *q)
{
    struct err err = ERR_INIT;
    if (!q->known || q->link || !q->address[0] || p->unwanted >> q->slot & 1)
        return;
    char address[ADDRESS_LIMIT];
    routes_to_site(p->config.run, q->site, q->address, address);
    if (net_dial(p->config.loop, address, p->config.identity, p->config.hello, &peer_ops, q,
                 &q->link, &err) < 0) {
        log_info(p->config.log, "slot %u: %s", q->slot, err.text);
        q->link = NULL;
        redial_soon(p);
    }
}

static void on_timer(void *arg)
{
    struct ps_peers *p = arg;
    p->redial = NULL;
    for (unsigned s = 0; s < SLOTS_LIMIT; s++)
        dial(p, &p->peer[s]);
}

void ps_peers_only(struct ps_peers *p, uint32_t slots)
{
    uint32_t added = slots & p->unwanted;
    p->unwanted = ~slots;
    for (unsigned s = 0; s < SLOTS_LIMIT; s++)
        if (added >> s & 1)
            dial(p, &p->peer[s]);
}

int ps_peers_open(const struct ps_peers_config *config, struct ps_peers **out, struct err *err)
{
    struct ps_peers *p = calloc(1, sizeof *p);
    if (!p)
        return err_set(err, ERR_NO_MEMORY, "no memory for connections");
    p->config = *config;
    p->queue_max = LINK_QUEUE_MAX;
    for (unsigned s = 0; s < SLOTS_LIMIT; s++)
        p->peer[s] = (struct peer){.owner = p, .slot = (uint8_t)s};
    *out = p;
    return 0;
}

void ps_peers_close(struct ps_peers *p)
{
    free(p);
}

void ps_peers_expect(struct ps_peers *p, uint64_t bytes)
{
    p->queue_max = MAX(LINK_QUEUE_MAX, (size_t)bytes);
}

/* A shard of our site on another host of it, behind a front door: "tls:HOST:PORT/NAME". */
static const char *inside(const struct ps_peers *p, const char *address, char out[ADDRESS_LIMIT])
{
    char site[80], door[ADDRESS_LIMIT];
    const char *name = strchr(address, '/'), *dot = name ? strchr(name, '.') : NULL;
    struct err none = ERR_INIT;
    snprintf(site, sizeof site, "%.*s", dot ? (int)strcspn(dot + 1, ".") : 0, dot ? dot + 1 : "");
    if (!*site || rundir_door_inside(p->config.run, site, door, &none) < 0)
        return address;
    return snprintf(out, ADDRESS_LIMIT, "%s%s", door, name) < ADDRESS_LIMIT ? out : address;
}

void ps_peers_view(struct ps_peers *p, const struct msg_view *m)
{
    for (unsigned s = 0; s < m->view.slot_count; s++) {
        struct peer *q = &p->peer[s];
        const struct view_slot *slot = &m->view.slot[s];
        bool near = slot->site == p->config.hello->who.site && m->address_unix[s][0] &&
                    (!p->config.other_host || strncmp(m->address_unix[s], "tls:", 4) == 0);
        char behind_door[ADDRESS_LIMIT];
        const char *address = near ? m->address_unix[s] : m->address_tls[s];
        if (slot->site == p->config.hello->who.site && p->config.other_host)
            address = inside(p, address, behind_door);
        bool same = q->known && q->instance == slot->instance && strcmp(q->address, address) == 0;
        if (s == p->config.own_slot || same)
            continue;
        if (q->link) {
            struct link *old = q->link;
            q->link = NULL;
            q->open = q->theirs = false;
            link_close(old);
        }
        q->known = slot->up;
        q->instance = slot->instance;
        q->site = slot->site;
        q->away = slot->site != p->config.hello->who.site;
        snprintf(q->address, sizeof q->address, "%s", address);
        dial(p, q);
    }
}

bool ps_peers_send(struct ps_peers *p, uint8_t slot, enum msg_type type, uint32_t view,
                   const void *msg, const struct bytes *payload, unsigned pieces)
{
    struct err err = ERR_INIT;
    struct peer *q = &p->peer[slot];
    if (slot >= SLOTS_LIMIT || !q->open)
        return false;
    link_limit_queue(q->link, p->queue_max);
    if (link_send(q->link, type, view, msg, payload, pieces, &err) == 0)
        return true;
    log_warn_few(p->config.log, &p->few, "slot %u: %s", slot, err.text);
    return false;
}

const char *ps_peers_address(const struct ps_peers *p, uint8_t slot)
{
    return slot < SLOTS_LIMIT && p->peer[slot].known ? p->peer[slot].address : "";
}

bool ps_peers_linked(const struct ps_peers *p, uint8_t slot)
{
    return slot < SLOTS_LIMIT && p->peer[slot].open;
}

uint64_t ps_peers_received(const struct ps_peers *p, uint8_t slot)
{
    uint64_t sent, received = 0;
    if (ps_peers_linked(p, slot))
        link_traffic(p->peer[slot].link, &sent, &received);
    return received;
}

size_t ps_peers_queued(const struct ps_peers *p, uint8_t slot)
{
    return slot < SLOTS_LIMIT && p->peer[slot].open ? link_under_way(p->peer[slot].link) : 0;
}

bool ps_peers_full(const struct ps_peers *p, uint8_t slot)
{
    return ps_peers_linked(p, slot) && link_queued(p->peer[slot].link) >= FULL_BYTES;
}

uint32_t ps_peers_stuck(struct ps_peers *p, uint32_t needed, uint32_t *ms)
{
    uint64_t now = loop_now_ms(p->config.loop);
    uint32_t stuck = 0;
    *ms = 0;
    for (unsigned s = 0; s < SLOTS_LIMIT; s++) {
        struct peer *q = &p->peer[s];
        uint64_t sent = 0, received = 0, waits = 1;
        bool asked = q->needed;
        q->needed = needed >> s & 1;
        if (q->open) {
            link_traffic(q->link, &sent, &received);
            waits = link_under_way(q->link);
            sent -= waits - link_queued(q->link); /* what the other machine has confirmed */
        }
        if (!q->needed || !asked || waits == 0 || sent + received >= q->passed + STUCK_BYTES) {
            q->passed = sent + received;
            q->moved_ms = now;
        } else if (now - q->moved_ms >= STUCK_MS) {
            stuck |= 1u << s;
            *ms = MAX(*ms, (uint32_t)(now - q->moved_ms));
        }
    }
    return stuck;
}

bool ps_peers_warmed(struct ps_peers *p, uint8_t slot, size_t bytes)
{
    if (!ps_peers_linked(p, slot))
        return false;
    struct peer *q = &p->peer[slot];
    struct msg_warm m = {.back = (uint32_t)bytes};
    if (!q->away || q->theirs || bytes == 0)
        return true;
    if (q->warm_bytes == 0 && ps_peers_send(p, slot, MSG_WARM, 0, &m, NULL, 0))
        q->warm_bytes = bytes;
    return q->warm;
}

uint64_t ps_peers_wan_bytes(const struct ps_peers *p)
{
    uint64_t sum = 0;
    for (unsigned s = 0; s < SLOTS_LIMIT; s++)
        sum += p->peer[s].wan_before +
               (p->peer[s].away && !p->peer[s].theirs ? sent_over(p->peer[s].link) : 0);
    return sum;
}
