/* The inside of a link: link.c (timers, the end), link_open.c (how it begins), link_out.c (what
 * leaves), link_in.c (what arrives), link_rdma.c (the move from TCP to RDMA) and link_cells.c
 * (shared memory). */
#ifndef VIADUCT_NET_LINK_PRIVATE_H
#define VIADUCT_NET_LINK_PRIVATE_H

#include "lib/base/base.h"
#include "lib/net/cells.h"
#include "lib/net/frame.h"
#include "lib/net/link.h"
#include "lib/net/queue.h"
#include "lib/net/rdma_stream.h"
#include "lib/net/tls.h"
#include "lib/net/wire.h"

#define DIAL_MS 10000
#define HELLO_MS 10000
#define LOOK_MS 1000 /* between looks at what the other machine confirms */
#define READS_PER_TURN 16

enum link_state {
    LINK_RESOLVE,
    LINK_CONNECT,
    LINK_PROXY,
    LINK_TLS,
    LINK_HELLO,
    LINK_OPEN,
    LINK_ENDING, /* `why` is known; closed() comes */
    LINK_OVER,   /* closed() was called; what remains is nobody's */
};

enum upgrade_state {
    UPGRADE_WAITING, /* for the peer's endpoint */
    UPGRADE_PROBING,
    UPGRADE_READY, /* this end has sent READY */
    UPGRADE_DECLINED,
};

struct link_rdma {
    enum upgrade_state state;
    bool peer_ready;
    unsigned failures_before; /* of the fabric, when the set-up began */
    struct rdma_stream *stream;
    struct watch *watch;
    char port[RDMA_PORT_TEXT_BYTES];
};

struct link_cells {
    bool may_offer;
    struct cells_out *out;
    struct timer *trim;
    struct cells_in *in;
    struct buffer *taken; /* during message(), if its payload lies in a cell */
};

struct link {
    struct owned owned, waiting; /* by the loop; by its listener until it opens */
    struct loop *loop;
    enum link_state state;
    bool accepted, local;
    bool hello_sent, blocked; /* blocked: bytes wait for the socket */
    bool no_more_in;          /* the other end has closed, or the connection broke */
    bool no_more_out;         /* writing failed: only what comes in still counts */
    struct link_ops ops;
    void *arg;
    const struct identity *identity;
    char address[ADDRESS_LIMIT + 32], server_name[SERVER_NAME_MAX + 1];
    struct resolving *resolving;
    struct resolved targets;
    unsigned target;
    struct link_proxy *proxy; /* until the proxy has opened the tunnel */
    bool proxy_refused;
    struct wire wire;
    struct watch *watch;
    struct tls *tls;
    struct link_rdma rdma;
    struct link_cells cells;
    struct timer *timer, *look;
    bool idle;             /* all that was sent is confirmed, so `look` pauses */
    char silence[280];     /* it ended because nothing passed: what was seen */
    char host[HOST_BYTES]; /* dialled; "" on a local link, and on an accepted one */
    unsigned segment;      /* it was dialled with; 0: as the route allows */
    uint64_t talking_ms;   /* since when it is connected */
    /* bytes that the other machine has confirmed, and when that changed or nothing was due */
    uint64_t confirmed, moved_ms;
    uint64_t looked_ms; /* when we looked at that */
    struct msg_hello hello, peer;
    char peer_site[64];
    struct key_facts peer_key;
    uint64_t job_hash, next_out, next_in;
    uint32_t payload_max;
    struct frame_head head; /* of the frame at the inbox's start, when need > 0 */
    size_t need;
    struct inbox in;
    struct outbox out;
    void (*drained)(void *arg, struct link *link); /* when fewer than `low` bytes wait */
    size_t low;
    void *msg;
    size_t msg_size;
    struct err why;
    size_t cause; /* where it stands in why.text, behind the names of both ends */
};

/* Whether such a frame goes without a checksum of its contents (lib/net/frame.h). */
static inline bool link_is_bulk(const struct link *link, size_t payload_bytes)
{
    return link->state == LINK_OPEN && payload_bytes >= FRAME_BULK_BYTES;
}

/* link.c */
/* farewell: what is queued goes out first, if the other end takes it in time. */
void link_end(struct link *link, const struct err *why, bool farewell);
void link_arm(struct link *link, uint64_t ms); /* the timer of the present state */
void link_set_interest(struct link *link);     /* in what the socket can do, by state */
void link_fail_out(struct link *link, const struct err *why);
void link_push(struct link *link);    /* as much as the socket takes */
void link_discard(struct link *link); /* what still comes to a link that ends */
void link_on_look(void *arg);         /* timer: does the other machine confirm? */
void link_drop_socket(struct link *link);
void link_destroy(struct link *link);
void link_drop_owned(struct owned *o);
void link_drop_waiting(struct owned *o);

/* link_out.c */
/* 1: all that may go is gone; 0: the socket takes no more; or an error. */
int link_flush(struct link *link, struct err *err);
int link_queue_frame(struct link *link, enum msg_type type, uint32_t view, const void *msg,
                     const struct bytes *payload, unsigned pieces, struct err *err);
int link_queue_held(struct link *link, enum msg_type type, const void *msg, struct bytes payload,
                    struct buffer *in, struct err *err); /* only if link_is_bulk */
int link_queue_cell(struct link *link, enum msg_type type, const void *msg, struct bytes payload,
                    unsigned cell, struct err *err);

/* link_open.c */
void link_on_ready(void *arg, bool readable, bool writable); /* may free a link that is over */

/* link_proxy.c */
int link_proxy_prepare(struct link *link, struct address *to, struct err *err); /* changes `to` */
int link_proxy_talk(struct link *link, struct err *err); /* 1: the tunnel is open; 0: not yet */
void link_proxy_blame(const struct link *link, struct err *why); /* if it is not open yet */
void link_proxy_drop(struct link *link);

/* link_rdma.c */
void link_rdma_offer(struct link *link); /* once, when the link has opened */
int link_rdma_message(struct link *link, const struct msg_rdma *m, struct err *err);
/* For loop_free: blocks until posted sends have completed, 0.5 s at most for all links. A closed
 * socket still delivers its bytes, but a destroyed queue pair does not. */
void link_rdma_settle(struct link *link);
void link_rdma_record_failure(struct link *link); /* before closed(), which may end the process */
void link_rdma_drop(struct link *link);

/* link_cells.c */
unsigned link_cells_find(struct link *link, size_t payload_bytes); /* 0: it takes the socket */
void link_cells_accept(struct link *link);                         /* after each wire_recv */
int link_cells_take(struct link *link, const struct frame_head *h, struct err *err);
void link_cells_drop(struct link *link);

/* link_access.c */
int link_check_access(const struct link *link, struct err *err);
int link_check_expiry(const struct link *link, struct err *err);

/* link_in.c */
void link_receive(struct link *link); /* everything that is there, or some of it */

#endif
