/* MSG_MAIL: what a rank of `parallel: torchrun` and a parameter server that relays its messages
 * tell each other. Other folders include lib/net/msg.h. */
#ifndef VIADUCT_NET_MAIL_H
#define VIADUCT_NET_MAIL_H

#include "lib/net/decision.h"

enum {
    MAIL_KEY_BYTES = 96,
    MAIL_BODY_BYTES = 1 << 20,
    MAIL_RANKS = 1 << 15, /* of a world */
    MAIL_PAYLOAD_BYTES = MAIL_BODY_BYTES + 2 * MAIL_RANKS,
};

enum mail_kind {
    MAIL_OPEN,    /* to the server, first on each connection */
    MAIL_WELCOME, /* its answer */
    MAIL_ACK,
    /* The following kinds are counted, and repeated on a new connection until acknowledged. */
    MAIL_DATA,   /* payload: to_count ranks of 16 bits, then the body */
    MAIL_WATCH,  /* to the server: tell me when `rank` has closed or died */
    MAIL_CLOSED, /* to the server: my last message; from it: `rank` has said so */
    MAIL_DIED,   /* from the server: nothing more comes from `rank` */
    MAIL_ADDEND, /* to the server: as MAIL_DATA, but the ranks get the sum of their addends */
};

/* Ranks are counted site by site, in this order. */
struct mail_world {
    uint64_t start;
    uint8_t site_count;
    uint8_t site[SITES_LIMIT]; /* index in the plan */
    uint16_t ranks[SITES_LIMIT];
};

struct mail_key {
    uint8_t size, bytes[MAIL_KEY_BYTES];
};

struct mail_open {
    struct mail_world world;
    uint8_t channel;
    bool urgent;
    bool again;     /* the server has welcomed this nonce before */
    uint64_t nonce; /* tells one opening of a channel from the rank's next one */
};

struct msg_mail {
    uint8_t kind;      /* enum mail_kind */
    uint16_t rank;     /* who opens, has sent, is watched, or has gone */
    uint64_t received; /* counted messages, over all connections */
    /* from the server: the rank may send while all its messages so far cost less (mail_cost) */
    uint64_t credit_bytes;
    struct mail_open open; /* MAIL_OPEN */
    uint32_t turn;         /* MAIL_WELCOME: how often the rank has opened this channel before */
    struct mail_key key;   /* MAIL_DATA, MAIL_ADDEND */
    uint16_t to_count;     /* likewise; 0 from the server */
    uint8_t encoding;      /* MAIL_ADDEND: enum encoding */
};

void code_mail(struct codec *c, struct msg_mail *m);
unsigned mail_world_size(const struct mail_world *w);
int mail_site_of(const struct mail_world *w, unsigned rank); /* -1: there is no such rank */

/* Returns the bytes of a server's memory that a message takes. */
static inline uint64_t mail_cost(size_t body_bytes, unsigned to_count)
{
    return body_bytes + 160 + 32ull * to_count;
}

#endif
