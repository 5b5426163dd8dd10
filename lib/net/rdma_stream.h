/* A byte stream in both directions over one queue pair. It continues a TCP connection: each packet
 * carries its offset in that connection, so a sender can change over at any byte.
 *
 * No call blocks. A failure is permanent, and rdma_failure reports it. */
#ifndef VIADUCT_NET_RDMA_STREAM_H
#define VIADUCT_NET_RDMA_STREAM_H

#include "lib/net/verbs.h"

struct rdma_stream;
int rdma_open(const struct verbs_port *port, struct rdma_stream **out, struct rdma_endpoint *own,
              struct err *err);
/* The end that connects last sends a full-size probe. The other end answers with its own. */
int rdma_start(struct rdma_stream *s, const struct rdma_endpoint *peer, bool last, struct err *err);
void rdma_close(struct rdma_stream *s); /* drops what is under way; NULL is none */

int rdma_fd(const struct rdma_stream *s); /* call rdma_progress when it is readable */
void rdma_progress(struct rdma_stream *s);
/* The peer has closed the connection: makes everything readable that has arrived. */
void rdma_finish(struct rdma_stream *s);
bool rdma_probed(const struct rdma_stream *s);         /* probes have passed both ways */
const char *rdma_failure(const struct rdma_stream *s); /* NULL: none */

/* offset: bytes of the connection that were written or read so far. Both return the bytes that they
 * copied; 0: not now. Data that arrived before a failure stays readable. */
size_t rdma_write(struct rdma_stream *s, uint64_t offset, const void *data, size_t size);
size_t rdma_read(struct rdma_stream *s, uint64_t offset, void *data, size_t size);
bool rdma_readable(const struct rdma_stream *s, uint64_t offset);

struct rdma_counts {
    uint64_t sent, received; /* bytes of the stream */
    size_t unconfirmed;      /* of `sent`: the peer's device has not acknowledged them */
};
struct rdma_counts rdma_counts(const struct rdma_stream *s);

#endif
