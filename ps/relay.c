/* Rooms, seats and credit of the relay. */
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/patience.h"
#include "ps/mail_sums.h"
#include "ps/relay.h"

#define ROOM_SEATS_MIN 64u /* what a smaller room counts, which bounds the number of rooms */
#define PAUSE_MS 3000      /* less than any grace of a connection between sites */

enum seat_state { SEAT_EMPTY, SEAT_TAKEN, SEAT_CLOSED, SEAT_DEAD };

struct relay_seat {
    struct relay_room *room; /* NULL while it is empty */
    void *peer;              /* NULL: no connection */
    enum seat_state state;
    bool welcomed;
    uint8_t site;
    uint64_t nonce, until_ms;
    struct spool spool;
    uint64_t spent_bytes, freed_bytes, grown_bytes, told_credit_bytes; /* as a sender */
    uint8_t *watchers;                                                 /* a bit per rank, or NULL */
};

struct relay_room {
    struct relay_room *next;
    struct mail_open is;
    uint32_t turn, size;
    uint32_t connected, awaited; /* seats with a connection; taken ones without */
    uint64_t grown_bytes;
    bool has_death;
    struct mail_sums sums;
    struct relay_seat seat[];
};

static uint16_t rank_of(const struct relay_seat *seat)
{
    return (uint16_t)(seat - seat->room->seat);
}

static bool is_gone(const struct relay_seat *seat)
{
    return seat->state >= SEAT_CLOSED;
}

static void wake(const struct relay *r, const struct relay_seat *seat)
{
    if (seat->peer)
        r->ready(seat->peer);
}

static int no_memory(struct err *err)
{
    return err_set(err, ERR_NO_MEMORY, "the server has no memory for more messages");
}

/* ---- credit ---- */
static uint64_t window_bytes(const struct relay_seat *seat)
{
    return MIN(RELAY_ROOM_BYTES / seat->room->size, RELAY_WINDOW_BYTES) + seat->grown_bytes;
}

/* In a large world few ranks may do all the sending, so a window grows by what has passed through
 * it. */
static void return_credit(const struct relay *r, struct relay_seat *to, uint64_t cost_bytes)
{
    struct relay_room *room = to->room;
    uint64_t left =
        MIN(RELAY_WINDOW_BYTES - window_bytes(to), RELAY_ROOM_BYTES - room->grown_bytes);
    uint64_t more = MIN(left, cost_bytes);
    to->grown_bytes += more;
    room->grown_bytes += more;
    to->freed_bytes += cost_bytes;
    wake(r, to);
}

/* Frees an item that has reached all its receivers. */
static void release(struct relay *r, struct relay_room *room, struct mail_item *item)
{
    if (item->spools > 0)
        return;
    if (item->kind == MAIL_DATA && !item->is_sum)
        return_credit(r, &room->seat[item->rank], item->cost_bytes);
    r->held_bytes -= item->cost_bytes;
    mail_item_free(item);
}

static void release_up_to(struct relay *r, struct relay_room *room, struct spool *s, uint64_t count)
{
    for (struct mail_item *item; (item = spool_pop(s, count));)
        release(r, room, item);
}

static int acknowledge(struct relay *r, struct relay_seat *seat, uint64_t received, struct err *err)
{
    if (is_gone(seat))
        return 0;
    if (!spool_is_plausible(&seat->spool, received))
        return err_set(err, ERR_CORRUPT, "the rank acknowledges other messages than were sent");
    release_up_to(r, seat->room, &seat->spool, received);
    return 0;
}

static bool deliver(const struct relay *r, struct relay_seat *to, struct mail_item *item)
{
    if (is_gone(to))
        return true;
    wake(r, to);
    return spool_add(&to->spool, item);
}

/* ---- ranks that go ---- */
static bool tell_gone(struct relay *r, const struct relay_seat *gone, struct relay_seat *to)
{
    struct msg_mail m = {.kind = gone->state == SEAT_DEAD ? MAIL_DIED : MAIL_CLOSED,
                         .rank = rank_of(gone)};
    struct mail_item *item = mail_item_new(&m, 0);
    if (!item)
        return false;
    bool told = deliver(r, to, item);
    release(r, gone->room, item);
    return told;
}

static bool is_watched_by(const struct relay_seat *seat, unsigned rank)
{
    return seat->watchers && seat->watchers[rank / 8] >> rank % 8 & 1;
}

/* All hear of the first death. If all heard of each end, that would be ranks squared messages.
 * A rank that cannot be told for want of memory waits until its own timeout. */
static void leave(struct relay *r, struct relay_seat *seat, enum seat_state state)
{
    struct relay_room *room = seat->room;
    bool to_all = state == SEAT_DEAD && !room->has_death;
    room->has_death |= to_all;
    seat->state = state;
    release_up_to(r, room, &seat->spool, UINT64_MAX);
    for (unsigned rank = 0; rank < room->size && (to_all || seat->watchers); rank++)
        if (to_all || is_watched_by(seat, rank))
            tell_gone(r, seat, &room->seat[rank]);
}

static int watch(struct relay *r, struct relay_seat *seat, unsigned rank, struct err *err)
{
    if (rank >= seat->room->size)
        return err_set(err, ERR_CORRUPT, "the world has no rank %u", rank);
    struct relay_seat *other = &seat->room->seat[rank];
    if (is_watched_by(other, rank_of(seat)))
        return 0;
    if (!other->watchers)
        other->watchers = calloc(seat->room->size / 8 + 1, 1);
    if (!other->watchers)
        return no_memory(err);
    other->watchers[rank_of(seat) / 8] |= (uint8_t)(1u << rank_of(seat) % 8);
    return !is_gone(other) || tell_gone(r, other, seat) ? 0 : no_memory(err);
}

/* ---- messages ---- */
/* The payload may lie in memory that the rank can still write, so its list is read only once. */
static int check_data(const struct relay_seat *seat, unsigned to_count, struct reader payload,
                      uint16_t to[MAIL_RANKS], struct err *err)
{
    for (unsigned i = 0; i < to_count; i++)
        to[i] = get_u16(&payload);
    atomic_signal_fence(memory_order_seq_cst); /* or the compiler may read it again */
    for (unsigned i = 0; i < to_count; i++)
        if (to[i] >= seat->room->size)
            return err_set(err, ERR_CORRUPT, "a message for a rank outside the world");
    if (payload.bad || reader_left(&payload) > MAIL_BODY_BYTES)
        return err_set(err, ERR_CORRUPT, "a message of the wrong size");
    if (seat->spent_bytes >= seat->told_credit_bytes)
        return err_set(err, ERR_CORRUPT, "the rank sends without credit");
    return 0;
}

/* Replaces an addend by its sum, or by NULL. Its credit returns at once: a rank that waited for
 * credit could hold back the addend for which another rank's credit waits. */
static int add(struct relay *r, struct relay_seat *seat, const uint16_t *to, unsigned to_count,
               struct mail_item **item, struct err *err)
{
    struct mail_sums *sums = &seat->room->sums;
    return_credit(r, seat, (*item)->cost_bytes);
    r->held_bytes -= sums->held_bytes;
    const int rc = mail_sums_add(sums, to, to_count, *item, item, err);
    r->held_bytes += sums->held_bytes;
    if (*item) {
        (*item)->is_sum = true;
        (*item)->cost_bytes = (uint32_t)mail_cost((*item)->size, to_count);
    }
    return rc;
}

static int route(struct relay *r, struct relay_seat *seat, const struct msg_mail *m,
                 struct reader payload, struct buffer *in, struct err *err)
{
    struct relay_room *room = seat->room;
    uint16_t to[MAIL_RANKS];
    TRY(check_data(seat, m->to_count, payload, to, err));
    size_t list_bytes = 2 * (size_t)m->to_count, size = payload.size - list_bytes;
    struct msg_mail out = {
        .kind = m->kind, .rank = rank_of(seat), .key = m->key, .encoding = m->encoding};
    if (r->held_bytes >= RELAY_HELD_BYTES)
        return no_memory(err);
    struct mail_item *item =
        mail_item_of(&out, (struct bytes){payload.data + list_bytes, size}, in);
    if (!item)
        return no_memory(err);
    item->cost_bytes = (uint32_t)mail_cost(size, m->to_count);
    seat->spent_bytes += item->cost_bytes;
    if (m->kind == MAIL_ADDEND)
        TRY(add(r, seat, to, m->to_count, &item, err));
    if (!item)
        return 0;
    r->held_bytes += item->cost_bytes;
    bool whole = true, from_afar = mail_site_of(&room->is.world, out.rank) != r->site;
    for (unsigned i = 0; i < m->to_count && whole; i++) {
        whole = deliver(r, &room->seat[to[i]], item);
        r->transit_bytes +=
            from_afar && mail_site_of(&room->is.world, to[i]) != r->site ? item->size : 0;
    }
    release(r, room, item);
    return whole ? 0 : no_memory(err);
}

int relay_receive(struct relay *r, struct relay_seat *seat, const struct msg_mail *m,
                  struct bytes payload, struct buffer *in, struct err *err)
{
    r->was_heard[seat->site] = true;
    TRY(acknowledge(r, seat, m->received, err));
    if (m->kind == MAIL_ACK)
        return 0;
    if (is_gone(seat))
        return err_set(err, ERR_CORRUPT, "a message after the rank's last one");
    switch (m->kind) {
    case MAIL_ADDEND:
    case MAIL_DATA: TRY(route(r, seat, m, reader_over(payload.data, payload.size), in, err)); break;
    case MAIL_WATCH: TRY(watch(r, seat, m->rank, err)); break;
    case MAIL_CLOSED: leave(r, seat, SEAT_CLOSED); break;
    default: return err_set(err, ERR_CORRUPT, "an unexpected message of kind %u", m->kind);
    }
    spool_count(&seat->spool, m->kind, payload.size);
    wake(r, seat);
    return 0;
}

bool relay_next(struct relay_seat *seat, struct msg_mail *m, const struct mail_item **item)
{
    bool news = true;
    if (seat->welcomed) {
        news = spool_next(&seat->spool, m, item);
    } else {
        *m = (struct msg_mail){
            .kind = MAIL_WELCOME, .received = seat->spool.received, .turn = seat->room->turn};
        *item = NULL;
        seat->welcomed = true;
    }
    m->credit_bytes = seat->freed_bytes + window_bytes(seat);
    /* Credit alone is worth a message only if the rank may soon lack it. */
    news |= m->credit_bytes > seat->told_credit_bytes &&
            seat->told_credit_bytes < seat->spent_bytes + window_bytes(seat) / 8 * 7;
    if (news)
        seat->told_credit_bytes = m->credit_bytes;
    return news;
}

/* ---- rooms ---- */
static bool same_sites(const struct mail_world *a, const struct mail_world *b)
{
    return a->site_count == b->site_count && memcmp(a->site, b->site, a->site_count) == 0 &&
           memcmp(a->ranks, b->ranks, a->site_count * sizeof *a->ranks) == 0;
}

/* The room that knows this nonce, or else the first one in which the rank has not been. */
static int find_room(struct relay *r, const struct msg_mail *m, struct relay_room **out,
                     struct err *err)
{
    struct relay_room **at = &r->rooms;
    uint32_t turn = 0, size = mail_world_size(&m->open.world);
    bool known = false;
    for (; *at; at = &(*at)->next) {
        struct relay_room *room = *at;
        if (room->is.world.start != m->open.world.start)
            continue;
        known = true;
        if (!same_sites(&room->is.world, &m->open.world))
            return err_set(err, ERR_CONFLICT, "other ranks of this start have named other sites");
        if (room->is.channel != m->open.channel || room->is.urgent != m->open.urgent)
            continue;
        if (room->seat[m->rank].state == SEAT_EMPTY || room->seat[m->rank].nonce == m->open.nonce)
            return *out = room, 0;
        turn++;
    }
    if (m->open.again)
        return err_set(err, ERR_ABORTED, "this start of the ranks is over");
    if (r->seats + MAX(size, ROOM_SEATS_MIN) > RELAY_SEATS)
        return err_set(err, ERR_NO_MEMORY, "the ranks have run too many programs in one start");
    struct relay_room *room = calloc(1, sizeof *room + size * sizeof *room->seat);
    if (!room)
        return no_memory(err);
    room->is = m->open;
    room->turn = turn;
    room->size = size;
    r->seats += MAX(size, ROOM_SEATS_MIN);
    if (!known)
        r->newest_start = m->open.world.start;
    *out = *at = room;
    return 0;
}

int relay_open(struct relay *r, void *peer, uint8_t site, const struct msg_mail *m,
               struct relay_seat **out, struct err *err)
{
    struct relay_room *room = NULL;
    if (m->kind != MAIL_OPEN || (m->received && !m->open.again))
        return err_set(err, ERR_CORRUPT, "the first message does not open a channel");
    if (mail_site_of(&m->open.world, m->rank) != site)
        return err_set(err, ERR_DENIED, "rank %u is not at the site of this certificate", m->rank);
    TRY(find_room(r, m, &room, err));
    CHECK(room != NULL);
    struct relay_seat *seat = &room->seat[m->rank];
    if (seat->state == SEAT_DEAD || (seat->state == SEAT_EMPTY && m->open.again))
        return err_set(err, ERR_ABORTED, "the connection was broken for too long");
    seat->room = room;
    seat->site = site;
    TRY(acknowledge(r, seat, m->received, err));
    if (seat->peer) {
        r->replaced(seat->peer);
    } else {
        room->connected++;
        room->awaited -= seat->state == SEAT_TAKEN;
    }
    if (seat->state == SEAT_EMPTY)
        seat->state = SEAT_TAKEN;
    seat->nonce = m->open.nonce;
    seat->peer = peer;
    seat->welcomed = false;
    spool_rewind(&seat->spool);
    wake(r, seat);
    *out = seat;
    return 0;
}

void relay_detach(struct relay_seat *seat, uint64_t until_ms)
{
    seat->peer = NULL;
    seat->until_ms = until_ms;
    seat->room->connected--;
    seat->room->awaited += seat->state == SEAT_TAKEN;
}

static void drop_room(struct relay *r, struct relay_room **at)
{
    struct relay_room *room = *at;
    for (unsigned rank = 0; rank < room->size; rank++)
        room->seat[rank].peer = NULL;
    for (unsigned rank = 0; rank < room->size; rank++) {
        release_up_to(r, room, &room->seat[rank].spool, UINT64_MAX);
        free(room->seat[rank].watchers);
    }
    r->held_bytes -= room->sums.held_bytes;
    mail_sums_clear(&room->sums);
    r->seats -= MAX(room->size, ROOM_SEATS_MIN);
    *at = room->next;
    free(room);
}

static bool is_over(const struct relay *r, uint64_t start)
{
    if (start == r->newest_start)
        return false;
    for (const struct relay_room *room = r->rooms; room; room = room->next)
        if (room->is.world.start == start && room->connected + room->awaited > 0)
            return false;
    return true;
}

/* The coordinator judges a silent site. An earlier start that all have left waits for nobody. */
static bool has_paused(const struct relay *r, const struct relay_seat *seat, uint64_t now_ms)
{
    return r->outlasts_pauses && seat->until_ms && seat->site != r->site &&
           now_ms - r->heard_ms[seat->site] > PAUSE_MS &&
           (seat->room->is.world.start == r->newest_start || seat->room->connected > 0);
}

void relay_tick(struct relay *r, uint64_t now_ms)
{
    for (unsigned site = 0; site < SITES_LIMIT; site++) {
        r->heard_ms[site] = r->was_heard[site] ? now_ms : r->heard_ms[site];
        r->was_heard[site] = false;
    }
    for (struct relay_room *room = r->rooms; room; room = room->next)
        for (unsigned rank = 0; rank < room->size && room->awaited; rank++) {
            struct relay_seat *seat = &room->seat[rank];
            if (seat->state != SEAT_TAKEN || seat->peer)
                continue;
            if (has_paused(r, seat, now_ms))
                seat->until_ms = MAX(seat->until_ms, now_ms + PATIENCE_RETURN_MS);
            if (now_ms < seat->until_ms)
                continue;
            room->awaited--;
            leave(r, seat, SEAT_DEAD);
        }
    for (struct relay_room **at = &r->rooms; *at;)
        if (is_over(r, (*at)->is.world.start))
            drop_room(r, at);
        else
            at = &(*at)->next;
}

void relay_fini(struct relay *r)
{
    while (r->rooms)
        drop_room(r, &r->rooms);
}
