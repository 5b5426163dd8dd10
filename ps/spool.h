/* One end of the stream between a rank and a relay. It keeps each message until the other end has
 * acknowledged it, so that the stream outlives a connection. No I/O. */
#ifndef VIADUCT_PS_SPOOL_H
#define VIADUCT_PS_SPOOL_H

#include "lib/base/err.h"
#include "lib/net/net.h"

struct mail_item {
    struct mail_item *next; /* for a mailbox */
    uint32_t spools;        /* that hold it */
    uint32_t size, cost_bytes;
    uint16_t rank, to_count; /* as in struct msg_mail */
    uint8_t kind, encoding;
    bool is_sum; /* which the relay has made, so it has taken no credit */
    struct mail_key key;
    uint8_t *payload;
    struct buffer *buffer; /* of the payload; NULL: that lies behind the item */
};
/* The caller fills the payload. Both return NULL without memory. */
struct mail_item *mail_item_new(const struct msg_mail *m, size_t size);
/* in: where the payload lies, or NULL. It is held instead of a copy if it is mostly payload. */
struct mail_item *mail_item_of(const struct msg_mail *m, struct bytes payload, struct buffer *in);
void mail_item_free(struct mail_item *item); /* NULL is none */

struct spool_entry;
struct spool { /* begins as zeros */
    struct spool_entry *first, *unsent, *last;
    uint64_t acknowledged, sent; /* counts of our messages */
    uint64_t received, told;     /* of theirs */
    uint64_t untold_bytes;
    bool owes_now; /* an acknowledgement is worth its own message; the owner may set it */
};

bool spool_add(struct spool *s, struct mail_item *item); /* false: no memory */
/* Counts one of their messages. Data is acknowledged with later ones, or with one of ours. */
void spool_count(struct spool *s, enum mail_kind kind, size_t size);
/* Whether the other end can have received that many. */
bool spool_is_plausible(const struct spool *s, uint64_t received);
/* Removes the oldest item if it is among the first `received`; else NULL. */
struct mail_item *spool_pop(struct spool *s, uint64_t received);
void spool_rewind(struct spool *s); /* for a new connection */
/* Fills in the next message, or an acknowledgement with *item NULL. False: it has no news. */
bool spool_next(struct spool *s, struct msg_mail *m, const struct mail_item **item);

#define SPOOL_SILENCE_GRACE_MS 60000
/* How long both ends wait for a new connection, after one has ended with that code. */
uint64_t spool_grace_ms(bool is_tls, bool fell_silent, int code, uint64_t patience_ms);

#endif
