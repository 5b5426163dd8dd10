/* Relays messages between the ranks of `parallel: torchrun`, and adds up those that are
 * addends. It reads no other body. No I/O and no clock: relay_links.c is its shell.
 *
 * A room joins the n-th openings of one channel and urgency in one start. It has a seat for each
 * rank, which holds the messages for that rank. `peer` is the shell's name for a connection. */
#ifndef VIADUCT_PS_RELAY_H
#define VIADUCT_PS_RELAY_H

#include "ps/spool.h"

#define RELAY_WINDOW_BYTES (128ull << 20) /* of one sender at most: 10 Gbit/s for 100 ms */
/* The first windows of a room share this, and those that are used grow by as much in all. */
#define RELAY_ROOM_BYTES (512ull << 20)
#define RELAY_HELD_BYTES (8ull << 30) /* of all rooms */
#define RELAY_SEATS (1u << 20)        /* likewise */

struct relay_room;
struct relay_seat;

/* The shell sets the first four, and zeros. The callbacks must not call the relay. */
struct relay {
    void (*ready)(void *peer);    /* relay_next may have something for it */
    void (*replaced)(void *peer); /* another connection has its seat now */
    uint8_t site;
    /* The time of a rank of another site runs out only while something arrives from that site. */
    bool outlasts_pauses;
    bool was_heard[SITES_LIMIT]; /* since the last tick */
    uint64_t heard_ms[SITES_LIMIT];
    struct relay_room *rooms; /* oldest first */
    uint64_t newest_start;
    uint32_t seats;
    uint64_t held_bytes;
    uint64_t transit_bytes; /* from one other site to another */
};

/* m: the first message of a connection. site: what its certificate says. */
int relay_open(struct relay *r, void *peer, uint8_t site, const struct msg_mail *m,
               struct relay_seat **out, struct err *err);
/* After an error, the shell ends the connection. in: as for mail_item_of. */
int relay_receive(struct relay *r, struct relay_seat *seat, const struct msg_mail *m,
                  struct bytes payload, struct buffer *in, struct err *err);
/* What to send over the seat's connection; see spool_next. */
bool relay_next(struct relay_seat *seat, struct msg_mail *m, const struct mail_item **item);
/* The connection has ended, and the shell forgets the seat. The rank may return until then;
 * 0: it will not. */
void relay_detach(struct relay_seat *seat, uint64_t until_ms);
/* Gives up ranks that have not returned, and drops earlier starts that all ranks have left. */
void relay_tick(struct relay *r, uint64_t now_ms);
void relay_fini(struct relay *r); /* without callbacks */

#endif
