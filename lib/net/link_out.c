/* What leaves over a link. A large payload goes from its owner's memory to the socket. */
#include <string.h>

#include "lib/base/training/cold.h"
#include "lib/net/link_private.h"

#define SEND_PER_TURN ((size_t)8 << 20)
#define PIECES_PER_SEND 16
#define DIRECT_PIECES 64 /* more are joined first, since each takes a record of TLS */

static const uint8_t padding[FRAME_ALIGN];

/* The front of a frame: its header, and the encoded message. */
struct front {
    struct frame_head head;
    size_t size;
    uint8_t bytes[FRAME_HEAD_BYTES + MSG_BODY_MAX + FRAME_ALIGN];
};

static ssize_t write_some(struct link *link, const struct iovec *v, unsigned count, struct err *err)
{
    return link->tls ? tls_write(link->tls, v->iov_base, v->iov_len, err)
                     : wire_send(&link->wire, v, count, err);
}

int link_flush(struct link *link, struct err *err)
{
    struct iovec v[PIECES_PER_SEND];
    for (size_t moved = 0; moved < SEND_PER_TURN;) {
        bool early = link->state == LINK_HELLO && (link->accepted || link->hello_sent);
        unsigned n =
            early || link->state < LINK_HELLO
                ? 0
                : outbox_peek(&link->out, v, link->state == LINK_HELLO ? 1 : PIECES_PER_SEND);
        if (n == 0)
            return link->tls ? tls_flush(link->tls, err) : 1;
        ssize_t put = write_some(link, v, n, err);
        if (put <= 0)
            return (int)put;
        link->hello_sent = link->hello_sent || (size_t)put >= v[0].iov_len;
        outbox_sent(&link->out, (size_t)put);
        moved += (size_t)put;
    }
    return 0;
}

static int encode(const struct link *link, enum msg_type type, uint32_t view, const void *msg,
                  size_t payload_bytes, struct front *out, struct err *err)
{
    struct writer w = writer_over(out->bytes + FRAME_HEAD_BYTES, MSG_BODY_MAX);
    bool is_encoded = msg_encode(type, msg, &w);
    out->head = (struct frame_head){.version = FRAME_VERSION,
                                    .type = (uint16_t)type,
                                    .job_hash = link->job_hash,
                                    .view = view,
                                    .sequence = link->next_out,
                                    .body_size = (uint32_t)w.pos,
                                    .payload_size = (uint32_t)payload_bytes};
    out->size = FRAME_HEAD_BYTES + frame_padded(w.pos);
    if (!is_encoded)
        return err_set(err, ERR_FAILED, "cannot encode a message (%s)", msg_type_name(type));
    if (payload_bytes > FRAME_PAYLOAD_MAX)
        return err_set(err, ERR_FAILED, "a payload (%s) of more than %u MiB", msg_type_name(type),
                       FRAME_PAYLOAD_MAX >> 20);
    memset(out->bytes + FRAME_HEAD_BYTES + w.pos, 0, FRAME_ALIGN);
    frame_head_encode(&out->head, out->bytes);
    return 0;
}

static struct iovec vector_of(const void *data, size_t size)
{
    return (struct iovec){(void *)(uintptr_t)data, size}; /* it is only read */
}

/* Writes a frame without its padding. Returns how much the connection has taken, or an error. */
static ssize_t write_directly(struct link *link, const struct front *front,
                              const struct bytes *payload, unsigned pieces, struct err *err)
{
    struct iovec v[1 + DIRECT_PIECES] = {vector_of(front->bytes, front->size)};
    size_t moved = 0;
    for (unsigned i = 0; i < pieces; i++)
        v[1 + i] = vector_of(payload[i].data, payload[i].size);
    for (unsigned at = 0; at <= pieces && moved < SEND_PER_TURN;) {
        ssize_t put = write_some(link, v + at, 1 + pieces - at, err);
        if (put <= 0)
            return put < 0 ? put : (ssize_t)moved;
        size_t left = (size_t)put;
        moved += left;
        while (at <= pieces && left >= v[at].iov_len)
            left -= v[at++].iov_len;
        if (at <= pieces)
            v[at] = vector_of((uint8_t *)v[at].iov_base + left, v[at].iov_len - left);
    }
    return (ssize_t)moved;
}

/* Puts a part at its place in the frame, as far as it lies behind `sent`. Returns its end. */
static size_t copy_unsent(uint8_t *frame, size_t sent, size_t at, struct bytes part)
{
    size_t skip = sent > at ? sent - at : 0;
    if (skip < part.size)
        cold_copy(frame + at + skip, (const uint8_t *)part.data + skip, part.size - skip);
    return at + part.size;
}

int link_queue_frame(struct link *link, enum msg_type type, uint32_t view, const void *msg,
                     const struct bytes *payload, unsigned pieces, struct err *err)
{
    struct front front;
    struct outgoing *f;
    struct err lost = ERR_INIT;
    size_t total = 0;
    for (unsigned i = 0; i < pieces && total <= FRAME_PAYLOAD_MAX; i++)
        total += MIN(payload[i].size, (size_t)FRAME_PAYLOAD_MAX + 1);
    TRY(encode(link, type, view, msg, total, &front, err));
    /* First, because half a frame cannot be taken back. */
    TRY(outbox_new(&link->out, frame_total(&front.head), &f, err));
    bool is_bulk = link_is_bulk(link, total),
         is_direct = is_bulk && !link->blocked && !link->out.first && pieces <= DIRECT_PIECES;
    ssize_t put = is_direct ? write_directly(link, &front, payload, pieces, &lost) : 0;
    link->next_out++;
    outbox_add(&link->out, f);
    if (put < 0) {
        link_fail_out(link, &lost);
        return 0;
    }
    size_t at = copy_unsent(f->data, (size_t)put, 0, (struct bytes){front.bytes, front.size});
    for (unsigned i = 0; i < pieces; i++)
        at = copy_unsent(f->data, (size_t)put, at, payload[i]);
    memset(f->data + at, 0, f->size - at);
    if (!is_bulk)
        frame_finish(&front.head, f->data);
    outbox_sent(&link->out, (size_t)put);
    return 0;
}

int link_queue_held(struct link *link, enum msg_type type, const void *msg, struct bytes payload,
                    struct buffer *in, struct err *err)
{
    struct front front;
    struct outgoing *f;
    TRY(encode(link, type, 0, msg, payload.size, &front, err));
    TRY(outbox_check_room(&link->out, frame_total(&front.head), err));
    TRY(outbox_new(&link->out, front.size, &f, err));
    memcpy(f->data, front.bytes, front.size);
    f->held = buffer_hold(in);
    f->part[1] = vector_of(payload.data, payload.size);
    f->part[2] = vector_of(padding, frame_padded(payload.size) - payload.size);
    f->size = frame_total(&front.head);
    link->next_out++;
    outbox_add(&link->out, f);
    return 0;
}

int link_queue_cell(struct link *link, enum msg_type type, const void *msg, struct bytes payload,
                    unsigned cell, struct err *err)
{
    struct front front;
    struct outgoing *f;
    TRY(encode(link, type, 0, msg, payload.size, &front, err));
    TRY(outbox_new(&link->out, front.size, &f, err));
    cells_out_fill(link->cells.out, cell, payload.data, payload.size);
    memcpy(f->data, front.bytes, front.size);
    front.head.cell = cell;
    frame_finish(&front.head, f->data);
    link->next_out++;
    outbox_add(&link->out, f);
    return 0;
}
