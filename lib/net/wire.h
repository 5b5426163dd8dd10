/* Wires: addresses as text, non-blocking sockets that listen or connect, and plain reads and writes
 * that count bytes. */
#ifndef VIADUCT_NET_WIRE_H
#define VIADUCT_NET_WIRE_H

#include <stdint.h>
#include <sys/socket.h>
#include <sys/types.h>
#include <sys/uio.h>

#include "lib/base/err.h"
#include "lib/base/host.h"
#include "lib/net/client_hello.h"

/* local: unix:/path; else tls:HOST:PORT, with /NAME behind it when the process is reached through a
 * front door, and with PROXY_MARK before HOST when it is reached through the proxy. */
struct address {
    bool local, proxied;
    char path[108];
    char host[HOST_BYTES], port[8], name[SERVER_NAME_MAX + 1];
};
int address_parse(const char *text, struct address *out, struct err *err);
/* Without asking a name server; false: the host is a name. */
bool address_numeric(const struct address *a, struct sockaddr_storage *out, socklen_t *size);

/* Binds and listens; out: the address with the real port. A local path is replaced when nobody
 * listens on it: ERR_CONFLICT otherwise. type: SOCK_STREAM, or SOCK_SEQPACKET for a local path. */
int wire_listen(const struct address *a, int type, int *fd, char *out, size_t out_size,
                struct err *err);
/* Starts to connect. segment: the largest TCP segment each way, 0: as the route allows. 0, or
 * -errno. */
int wire_connect(const struct sockaddr_storage *to, socklen_t size, int type, unsigned segment,
                 int *fd);
int wire_accept(int listening, bool local, int *fd); /* 0, or -errno */
/* Only our own user (or root) may be at the other end of a local socket. */
int wire_check_user(int fd, struct err *err);

/* One byte and a descriptor over a local socket; the sender keeps its own. 0, or -errno; *fd -1: a
 * packet without one; -EPIPE: no more comes. */
int wire_pass(int over, int fd);
int wire_take(int over, int *fd);

#define WIRE_KEEP_TEXT "20 s" /* an idle connection is dead after this time without an answer */
struct rdma_stream;
struct wire {
    int fd;
    uint64_t sent, received;
    bool timed_out; /* the other end's machine answered nothing */
    /* If set, bytes can also arrive over this stream. The link owns it. */
    struct rdma_stream *rdma;
    bool sends_rdma; /* bytes leave over the stream, not over the socket */
    bool rdma_lost;  /* the stream failed while the socket was open */
    /* On a local socket, one descriptor each way can travel beside the bytes, or get lost. */
    bool passes_file, takes_file; /* file_out goes with the next bytes; one may still come */
    bool has_file;                /* file_in has come, and the owner must close it */
    int file_out, file_in;
};
/* Our end's address as a number, without the port; empty: not an internet connection. */
void wire_own_host(const struct wire *w, char *out, size_t size);
/* Bytes moved; 0: not now; ERR_TEMPORARY: the connection is over. */
ssize_t wire_recv(struct wire *w, void *p, size_t n, struct err *err);
ssize_t wire_send(struct wire *w, const struct iovec *v, unsigned count, struct err *err);
/* wire_recv has bytes or an error that no descriptor will announce */
bool wire_pending(const struct wire *w);
bool wire_rdma_sending(const struct wire *w); /* the RDMA device still works on sent bytes */
/* Tells the other end that nothing follows. That must not overtake data, so it has no effect while
 * wire_rdma_sending: call it again after the next completion. */
void wire_shutdown(const struct wire *w);
size_t wire_unconfirmed(const struct wire *w); /* bytes that the kernel or the device holds */
/* Whether it waits for the other machine to confirm data. Bytes that wait because the other
 * process does not read are not counted: it may be busy or stopped. *confirmed: bytes confirmed so
 * far. */
bool wire_in_flight(const struct wire *w, uint64_t *confirmed);
#define WIRE_SEGMENT_MAX 9000u /* of Ethernet's jumbo frames; what is larger is the loopback */
unsigned wire_segment(const struct wire *w); /* bytes of a full TCP segment; 0: not known */
/* the other end is told at once, and nothing is sent again after close */
void wire_reset_on_close(const struct wire *w);
/* Once the other end has answered: a long way gets a congestion control that bears lost packets. */
void wire_tune_distance(const struct wire *w);

#endif
