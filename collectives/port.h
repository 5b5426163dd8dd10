/* Links between the ranks of a gang that are on different hosts: one for each pair, dialled by the
 * lower rank, in a thread of their own that reads whatever comes, so that two ranks that send at
 * once never wait for each other. */
#ifndef VIADUCT_COLLECTIVES_PORT_H
#define VIADUCT_COLLECTIVES_PORT_H

#include "collectives/collectives.h"
#include "lib/net/net.h"

#define PORT_QUEUE 16     /* things to send to one rank at a time */
#define PORT_CHUNK 65536u /* elements in one message */

/* to be sent in chunks: `count` elements from `data` on, which stays until sent() */
struct port_item {
    /* first, count: of the whole; site and incarnation are filled in */
    struct msg_insite m;
    const void *data;
    uint32_t element_bytes; /* 0: no payload, one message */
    bool whole;             /* one message, however long */
    uint16_t tag;           /* the owner's */
};

struct port_ops { /* all in the port's thread */
    /* NULL, or what is wrong with it */
    const char *(*take)(void *arg, unsigned rank, const struct msg_insite *m,
                        const uint8_t *payload, size_t size);
    void (*sent)(void *arg, unsigned rank, uint16_t tag);
    /* its link is over: ERR_DENIED and ERR_CORRUPT for good, else it may have finished */
    void (*gone)(void *arg, unsigned rank, const struct err *why);
    void (*not_reached)(void *arg, unsigned rank, const struct err *why); /* tried again soon */
    /* it gave the gang up. blames: `why` begins with the rank that is the cause; else it saw only
     * that its host's ranks stopped */
    void (*told)(void *arg, unsigned rank, const char *why, bool blames);
};

/* A gang begins to use the port, its next turn; the first time the ranks r with remote[r] are
 * dialled. From now on ops are called, until port_detach returns. where: kept by the caller until
 * then. */
void port_attach(struct coll_port *p, const struct msg_gang *where, const bool *remote,
                 const struct port_ops *ops, void *arg);
/* Links stay for the next turn; items that have not been sent are dropped. */
void port_detach(struct coll_port *p);
/* any thread; at most PORT_QUEUE unsent ones a rank */
void port_send(struct coll_port *p, unsigned rank, const struct port_item *item);
/* any thread: the gang is given up; `blames` as in told */
void port_tell(struct coll_port *p, const char *why, bool blames);
void port_traffic(const struct coll_port *p, unsigned rank, struct coll_traffic *out);
/* whether it was opened for that place */
bool port_is(const struct coll_port *p, const struct msg_gang *where, unsigned rank);

#endif
