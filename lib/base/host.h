/* HOST:PORT as text. */
#ifndef VIADUCT_BASE_HOST_H
#define VIADUCT_BASE_HOST_H

#include <stddef.h>

#define HOST_BYTES 256    /* a DNS name has at most 253 characters, and may end with a dot */
#define ADDRESS_BYTES 368 /* "tls:HOST:PORT/NAME" */

/* 0.0.0.0, :: or *, with or without brackets and port: every address of this host, IPv4 and
 * IPv6. */
bool host_is_everywhere(const char *host);
/* "localhost" and its relatives, which stand for this host only. */
bool host_is_localhost(const char *host);
/* Those names, and the addresses with which a caller reaches its own host. Without a port. */
bool host_is_this_one(const char *host);
/* PREFIX, HOST with the brackets that IPv6 needs, ":" and PORT. false: it does not fit. */
bool host_join(const char *prefix, const char *host, const char *port, char *out, size_t size);

#endif
