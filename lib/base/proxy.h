/* An HTTP proxy that opens tunnels with CONNECT: the variables that name it, the request, and the
 * decoder of its answer. No text from here, other than the request, contains the credentials.
 * libcurl ignores ports in no_proxy, and cannot tell before it dials which way it would take. */
#ifndef VIADUCT_BASE_PROXY_H
#define VIADUCT_BASE_PROXY_H

#include <stddef.h>

#include "lib/base/err.h"
#include "lib/base/host.h"

#define PROXY_MARK "proxy@" /* "tls:proxy@HOST:PORT" is dialled through the proxy */
#define PROXY_CREDENTIALS_MAX 2048
#define PROXY_REQUEST_BYTES 4096
#define PROXY_ANSWER_MAX 16384 /* bytes up to the empty line */

struct proxy {
    char host[HOST_BYTES], port[8];
    char credentials[PROXY_CREDENTIALS_MAX]; /* USER:PASSWORD */
    size_t credentials_size;
};

const char *proxy_url(void); /* https_proxy, or else HTTPS_PROXY; NULL: neither has a value */
/* Whether there is a proxy, and neither no_proxy nor the rule for loopback addresses excludes
 * HOST:PORT. A "/" or a "," may follow the port. */
bool proxy_serves(const char *host_port);

/* ---- pure ---- */
/* Parses a proxy's URL: [http://][USER[:PASSWORD]@]HOST[:PORT][/] */
int proxy_parse(const char *url, struct proxy *out, struct err *err);
/* Whether the list names the host. It has "*", domains, addresses and networks such as 10.0.0.0/8,
 * each with an optional port. */
bool proxy_is_excluded(const char *list, const char *host, const char *port);
/* Writes a CONNECT request, and returns its bytes; 0: the host cannot stand in a request. */
size_t proxy_request(const struct proxy *p, const char *host, const char *port,
                     char out[PROXY_REQUEST_BYTES]);
/* Returns the status of the answer, 0 if more bytes must come, or ERR_CORRUPT. */
int proxy_answer(const char *bytes, size_t size);

#endif
