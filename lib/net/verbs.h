/* The part of libibverbs that links need: active ports, and reliable connected queue pairs with
 * registered buffers. The library is loaded on first use. Its types stay behind this header. */
#ifndef VIADUCT_NET_VERBS_H
#define VIADUCT_NET_VERBS_H

#include "lib/base/err.h"
#include "lib/net/msg.h"
#include "lib/net/rdma_credit.h"

#define VERBS_NAME_BYTES 64
#define VERBS_PORTS_MAX 256

/* One address of an active port. A RoCE port has one per entry of its GID table. */
struct verbs_port {
    char device[VERBS_NAME_BYTES];
    uint8_t number, gid_index;
    struct rdma_address address;
};
/* Returns how many addresses it wrote, at least 1. ERR_NOT_FOUND: no library, device or active
 * port. It opens every device, which can take some hundred milliseconds. */
int verbs_ports(struct verbs_port out[VERBS_PORTS_MAX], struct err *err);

/* Buffers have RDMA_PACKET_BYTES. The first RDMA_RECEIVES receive, the next RDMA_SENDS send. */
#define VERBS_BUFFERS (RDMA_RECEIVES + RDMA_SENDS)
#define VERBS_LOCKED_BYTES ((size_t)VERBS_BUFFERS * RDMA_PACKET_BYTES)

/* One thread uses a queue pair. All queue pairs of a process share their open device. */
struct verbs_qp;
/* own: what the peer needs for verbs_connect. Receives can be posted at once. */
int verbs_open(const struct verbs_port *port, struct verbs_qp **out, struct rdma_endpoint *own,
               struct err *err);
/* On RoCE the kernel resolves the peer's address here. That blocks for a second if it fails. */
int verbs_connect(struct verbs_qp *q, const struct rdma_endpoint *peer, struct err *err);
/* Stops the queue pair. Packets that it has acknowledged complete, all other work fails. */
void verbs_halt(struct verbs_qp *q);
void verbs_close(struct verbs_qp *q); /* NULL is none */

uint8_t *verbs_buffer(const struct verbs_qp *q, unsigned buffer);
/* Receives into a buffer, or sends its first bytes. The device owns it until its completion. */
int verbs_post(struct verbs_qp *q, unsigned buffer, size_t bytes, struct err *err);

struct verbs_completion {
    unsigned buffer, bytes; /* bytes: received */
    const char *failure;    /* NULL: success */
};
int verbs_fd(const struct verbs_qp *q); /* readable when verbs_poll has something new */
/* Takes all completions, and returns their number. It never blocks. */
int verbs_poll(struct verbs_qp *q, struct verbs_completion out[VERBS_BUFFERS], struct err *err);

#endif
