/* The input is read as a set-up message, and as a packet. What decodes is within the limits that
 * the verbs calls and the buffers rely on, and encodes to the same bytes. */
#include <string.h>

#include "lib/base/err.h"
#include "lib/net/msg.h"
#include "lib/net/rdma_credit.c"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    uint8_t out[sizeof(struct msg_rdma)];
    struct msg_rdma m;
    struct rdma_head head;
    struct reader r = reader_over(data, size);
    if (msg_decode(MSG_RDMA, &r, &m)) {
        const struct rdma_endpoint *e = &m.endpoint;
        struct writer w = writer_over(out, sizeof out);
        CHECK(m.step <= RDMA_DECLINE && memchr(m.reason, 0, sizeof m.reason));
        CHECK(e->address.fabric <= FABRIC_INFINIBAND && (e->qp | e->psn) >> 24 == 0);
        CHECK(m.step != RDMA_ENDPOINT || (e->address.mtu >= 1 && e->address.mtu <= 5));
        CHECK(msg_encode(MSG_RDMA, &m, &w) && w.pos == size && memcmp(out, data, size) == 0);
    }
    if (rdma_head_decode(data, size, &head)) {
        CHECK(size >= RDMA_HEAD_BYTES && size <= RDMA_PACKET_BYTES);
        rdma_head_encode(&head, out);
        CHECK(memcmp(out, data, RDMA_HEAD_BYTES) == 0);
    }
    return 0;
}
