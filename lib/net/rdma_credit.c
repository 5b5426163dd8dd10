#include "lib/net/rdma_credit.h"

#include "lib/base/cursor.h"

void rdma_head_encode(const struct rdma_head *h, uint8_t out[RDMA_HEAD_BYTES])
{
    struct writer w = writer_over(out, RDMA_HEAD_BYTES);
    put_u64(&w, h->kind);
    put_u64(&w, h->offset);
}

bool rdma_head_decode(const uint8_t *packet, size_t size, struct rdma_head *out)
{
    struct reader r = reader_over(packet, size);
    uint64_t kind = get_u64(&r), offset = get_u64(&r);
    bool good = (kind == PACKET_PROBE && size == RDMA_PACKET_BYTES) ||
                (kind == PACKET_GRANT && size == RDMA_HEAD_BYTES) ||
                (kind == PACKET_DATA && size > RDMA_HEAD_BYTES && size <= RDMA_PACKET_BYTES);
    if (good)
        *out = (struct rdma_head){(enum rdma_packet)kind, offset};
    return good;
}

bool credit_send(struct credit *c, enum rdma_packet kind)
{
    bool allowed = kind == PACKET_GRANT ? c->owed >= RDMA_GRANT : c->spent < RDMA_WINDOW;
    if (!allowed || c->sending == RDMA_SENDS)
        return false;
    if (kind == PACKET_GRANT)
        c->owed -= RDMA_GRANT;
    else
        c->spent++;
    c->sending++;
    return true;
}

void credit_on_sent(struct credit *c)
{
    c->sending--;
}

bool credit_on_packet(struct credit *c, enum rdma_packet kind)
{
    if (kind == PACKET_GRANT ? c->spent < RDMA_GRANT : c->unread + c->owed == RDMA_WINDOW)
        return false;
    if (kind == PACKET_GRANT)
        c->spent -= RDMA_GRANT;
    else
        c->unread++;
    return true;
}

void credit_on_read(struct credit *c)
{
    c->unread--;
    c->owed++;
}
