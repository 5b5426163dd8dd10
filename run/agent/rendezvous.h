/* How the ranks of an own-loop run find each other: torchrun's variables for the ranks of this
 * node. The first node reserves a port for each incarnation, and the other nodes wait for it. */
#ifndef VIADUCT_AGENT_RENDEZVOUS_H
#define VIADUCT_AGENT_RENDEZVOUS_H

#include "jobs/launch/launch.h"

struct rendezvous {
    const char *run_dir, *site;
    unsigned first_rank;
    struct torchrun_place place; /* of the first rank of this node */
    int port_fd;                 /* 0: none */
};

/* Whether the store's address is known. Other nodes wait until the first has published it. */
bool rendezvous_is_ready(struct rendezvous *r, uint32_t incarnation);
/* Reserves and publishes the store's port on the first node. Call it once for each incarnation,
 * before its first rank. own_host: where other nodes reach this one. */
int rendezvous_begin(struct rendezvous *r, uint32_t incarnation, const char *own_host,
                     struct err *err);
struct torchrun_place rendezvous_place(const struct rendezvous *r, unsigned rank);
void rendezvous_close(struct rendezvous *r);

#endif
