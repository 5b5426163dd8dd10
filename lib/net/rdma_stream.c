#include "lib/net/rdma_stream.h"

#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

#define DATA_MAX ((size_t)RDMA_PACKET_BYTES - RDMA_HEAD_BYTES)

struct unread {
    unsigned buffer;
    size_t at, end;  /* in the buffer */
    uint64_t offset; /* of `at` in the connection */
};

struct rdma_stream {
    struct verbs_qp *qp;
    struct credit credit;
    bool probe_sent, probe_confirmed, probe_received, finished;
    unsigned next_send;                /* sends complete in order, so their buffers form a ring */
    size_t data_bytes[RDMA_SENDS];     /* in each send buffer */
    struct unread unread[RDMA_WINDOW]; /* a ring of credit.unread entries */
    unsigned first_unread;
    uint64_t next_offset; /* of the next data packet; 0 before the first */
    struct rdma_counts counts;
    struct err failure;
};

static bool running(const struct rdma_stream *s)
{
    return !s->failure.code && !s->finished;
}

static void fail(struct rdma_stream *s, const char *why)
{
    if (running(s))
        err_set(&s->failure, ERR_TEMPORARY, "%s", why);
}

static void post(struct rdma_stream *s, unsigned buffer, size_t bytes)
{
    if (running(s))
        verbs_post(s->qp, buffer, bytes, &s->failure);
}

/* ---- out ---- */
static bool send_packet(struct rdma_stream *s, struct rdma_head head, const void *data, size_t size)
{
    if (!running(s) || !credit_send(&s->credit, head.kind))
        return false;
    unsigned buffer = RDMA_RECEIVES + s->next_send;
    uint8_t *packet = verbs_buffer(s->qp, buffer);
    rdma_head_encode(&head, packet);
    if (size > 0)
        memcpy(packet + RDMA_HEAD_BYTES, data, size);
    s->data_bytes[s->next_send] = size;
    s->next_send = (s->next_send + 1) % RDMA_SENDS;
    s->counts.sent += size;
    s->counts.unconfirmed += size;
    post(s, buffer, head.kind == PACKET_PROBE ? RDMA_PACKET_BYTES : RDMA_HEAD_BYTES + size);
    return true;
}

static void send_probe(struct rdma_stream *s)
{
    if (!s->probe_sent)
        s->probe_sent = send_packet(s, (struct rdma_head){.kind = PACKET_PROBE}, NULL, 0);
}

static void send_grants(struct rdma_stream *s)
{
    while (send_packet(s, (struct rdma_head){.kind = PACKET_GRANT}, NULL, 0))
        continue;
}

size_t rdma_write(struct rdma_stream *s, uint64_t offset, const void *data, size_t size)
{
    size = MIN(size, DATA_MAX);
    return send_packet(s, (struct rdma_head){PACKET_DATA, offset}, data, size) ? size : 0;
}

static void on_sent(struct rdma_stream *s, unsigned buffer)
{
    credit_on_sent(&s->credit);
    s->counts.unconfirmed -= s->data_bytes[buffer - RDMA_RECEIVES];
    s->probe_confirmed = true; /* the probe is the first packet */
}

/* ---- in ---- */
static void release(struct rdma_stream *s, unsigned buffer)
{
    post(s, buffer, RDMA_PACKET_BYTES);
    credit_on_read(&s->credit);
}

static bool in_order(const struct rdma_stream *s, const struct rdma_head *head)
{
    if (head->kind == PACKET_DATA && s->next_offset && head->offset != s->next_offset)
        return false;
    return s->probe_received != (head->kind == PACKET_PROBE);
}

static void on_packet(struct rdma_stream *s, unsigned buffer, size_t bytes)
{
    struct rdma_head head;
    struct unread *next = &s->unread[(s->first_unread + s->credit.unread) % RDMA_WINDOW];
    if (!rdma_head_decode(verbs_buffer(s->qp, buffer), bytes, &head) || !in_order(s, &head) ||
        !credit_on_packet(&s->credit, head.kind)) {
        fail(s, "the peer sent an invalid packet");
    } else if (head.kind == PACKET_DATA) {
        *next = (struct unread){buffer, RDMA_HEAD_BYTES, bytes, head.offset};
        s->next_offset = head.offset + bytes - RDMA_HEAD_BYTES;
    } else if (head.kind == PACKET_PROBE) {
        s->probe_received = true;
        release(s, buffer);
        send_probe(s);
    } else {
        post(s, buffer, RDMA_PACKET_BYTES);
    }
}

bool rdma_readable(const struct rdma_stream *s, uint64_t offset)
{
    return s->credit.unread > 0 && s->unread[s->first_unread].offset == offset;
}

size_t rdma_read(struct rdma_stream *s, uint64_t offset, void *data, size_t size)
{
    size_t done = 0;
    while (done < size && rdma_readable(s, offset + done)) {
        struct unread *u = &s->unread[s->first_unread];
        size_t n = MIN(size - done, u->end - u->at);
        memcpy((uint8_t *)data + done, verbs_buffer(s->qp, u->buffer) + u->at, n);
        done += n;
        u->at += n;
        u->offset += n;
        if (u->at == u->end) {
            s->first_unread = (s->first_unread + 1) % RDMA_WINDOW;
            release(s, u->buffer);
        }
    }
    s->counts.received += done;
    send_grants(s);
    return done;
}

void rdma_progress(struct rdma_stream *s)
{
    struct verbs_completion done[VERBS_BUFFERS];
    int count = verbs_poll(s->qp, done, &s->failure);
    for (int i = 0; i < count; i++) {
        if (done[i].failure)
            fail(s, done[i].failure);
        else if (done[i].buffer < RDMA_RECEIVES)
            on_packet(s, done[i].buffer, done[i].bytes);
        else
            on_sent(s, done[i].buffer);
    }
    send_grants(s);
}

/* A device may acknowledge a packet before it reports the completion. The end of the TCP connection
 * can arrive in between. */
void rdma_finish(struct rdma_stream *s)
{
    if (!s->finished)
        verbs_halt(s->qp);
    s->finished = true;
    rdma_progress(s);
}

/* ---- life ---- */
int rdma_open(const struct verbs_port *port, struct rdma_stream **out, struct rdma_endpoint *own,
              struct err *err)
{
    struct rdma_stream *s = calloc(1, sizeof *s);
    if (!s)
        return err_set(err, ERR_NO_MEMORY, "no memory for an RDMA connection");
    int rc = verbs_open(port, &s->qp, own, err);
    for (unsigned buffer = 0; buffer < RDMA_RECEIVES && rc == 0; buffer++)
        rc = verbs_post(s->qp, buffer, RDMA_PACKET_BYTES, err);
    if (rc < 0)
        rdma_close(s);
    else
        *out = s;
    return rc;
}

int rdma_start(struct rdma_stream *s, const struct rdma_endpoint *peer, bool last, struct err *err)
{
    TRY(verbs_connect(s->qp, peer, err));
    if (last)
        send_probe(s);
    if (s->failure.code)
        *err = s->failure;
    return s->failure.code;
}

void rdma_close(struct rdma_stream *s)
{
    if (s)
        verbs_close(s->qp);
    free(s);
}

int rdma_fd(const struct rdma_stream *s)
{
    return verbs_fd(s->qp);
}

bool rdma_probed(const struct rdma_stream *s)
{
    return s->probe_confirmed && s->probe_received;
}

const char *rdma_failure(const struct rdma_stream *s)
{
    return s->failure.code ? s->failure.text : NULL;
}

struct rdma_counts rdma_counts(const struct rdma_stream *s)
{
    return s->counts;
}
