/* Flow control of an RDMA stream, and the header of its packets. This is a core: it does no I/O.
 *
 * A packet needs a posted receive buffer at the peer. A sender starts with RDMA_WINDOW credits and
 * spends one per packet. The receiver returns them in grants of RDMA_GRANT credits. A grant costs
 * no credit, so two full windows cannot block each other. At most RDMA_WINDOW / RDMA_GRANT grants
 * are under way, and each end posts that many buffers more. Both ends must agree on the numbers. */
#ifndef VIADUCT_NET_RDMA_CREDIT_H
#define VIADUCT_NET_RDMA_CREDIT_H

#include <stddef.h>
#include <stdint.h>

enum {
    RDMA_WINDOW = 32,
    RDMA_GRANT = 8,
    RDMA_RECEIVES = RDMA_WINDOW + RDMA_WINDOW / RDMA_GRANT, /* buffers */
    RDMA_SENDS = 16,                                        /* buffers */
    RDMA_PACKET_BYTES = 32768,                              /* of a buffer, header included */
    RDMA_HEAD_BYTES = 16,
};

enum rdma_packet { PACKET_PROBE = 1, PACKET_DATA, PACKET_GRANT };
struct rdma_head {
    enum rdma_packet kind;
    uint64_t offset; /* data: bytes of the connection before it, those over TCP included */
};
void rdma_head_encode(const struct rdma_head *h, uint8_t out[RDMA_HEAD_BYTES]);
/* size: of the whole packet. false: an unknown kind, or a size that this kind cannot have. */
bool rdma_head_decode(const uint8_t *packet, size_t size, struct rdma_head *out);

/* All zero at the start. */
struct credit {
    unsigned spent;   /* credits that the peer has not returned */
    unsigned sending; /* send buffers in use */
    unsigned unread;  /* packets that arrived and still occupy their buffer */
    unsigned owed;    /* buffers that are posted again, but not granted yet */
};
/* true: the caller must send one packet of this kind now. false: it must not. */
bool credit_send(struct credit *c, enum rdma_packet kind);
void credit_on_sent(struct credit *c); /* a send has completed */
/* false: the peer broke the rules. Post the buffer of a grant again before the next send. */
bool credit_on_packet(struct credit *c, enum rdma_packet kind);
void credit_on_read(struct credit *c); /* the buffer of a probe or of data is posted again */

#endif
