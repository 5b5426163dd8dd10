/* Paths that drop large packets: a tunnel with a smaller MTU whose "packet too big" messages are
 * filtered. TCP sends the lost segment again and again at the same size, so a connection over such
 * a path opens and then carries nothing. Who dials remembers here which hosts are reached with
 * smaller segments only. */
#ifndef VIADUCT_NET_PATHS_H
#define VIADUCT_NET_PATHS_H

#include <stdint.h>

#include "lib/base/host.h"

enum { PATHS_MAX = 16 };

struct paths {
    unsigned next; /* the entry that a new host takes */
    struct {
        char host[HOST_BYTES];
        uint8_t step;
    } at[PATHS_MAX];
};

/* Largest TCP segment for a connection to that host, in bytes; 0: as the route allows. */
unsigned paths_segment(const struct paths *p, const char *host);
/* A connection with that largest segment opened and carried no large packet. Returns the segment of
 * the next attempt. */
unsigned paths_narrow(struct paths *p, const char *host, unsigned segment);

#endif
