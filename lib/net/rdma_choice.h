/* Chooses the device, port and GID of a link. */
#ifndef VIADUCT_NET_RDMA_CHOICE_H
#define VIADUCT_NET_RDMA_CHOICE_H

#include "lib/net/verbs.h"

/* The user's settings, and the ports that they allow. It holds no resource. */
struct rdma_choice {
    char setting[96];               /* VIADUCT_RDMA */
    char nearest[VERBS_NAME_BYTES]; /* VIADUCT_NIC: preferred among ports of one fabric */
    uint64_t valid_until_ms;        /* of what follows */
    int count;                      /* negative: `why` explains it */
    struct err why;
    struct verbs_port port[VERBS_PORTS_MAX];
};
void rdma_choice_init(struct rdma_choice *c); /* reads the environment, and loads nothing */
/* own_host: the numeric address of this end of the TCP connection, or "". peer: what the other end
 * has chosen, or NULL. ERR_NOT_FOUND: RDMA is absent or off, which is normal. ERR_USAGE: the
 * setting is wrong. */
int rdma_choose(struct rdma_choice *c, const char *own_host, const struct rdma_address *peer,
                struct verbs_port *out, struct err *err);
/* For a minute, rdma_choose fails with this reason. */
void rdma_choice_pause(struct rdma_choice *c, const struct err *why);
#define RDMA_PORT_TEXT_BYTES 128
void rdma_port_text(const struct verbs_port *p, char out[RDMA_PORT_TEXT_BYTES]);

#endif
