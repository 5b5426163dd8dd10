/* Shared by verbs.c (devices, memory, completion queues) and verbs_qp.c (queue pairs). */
#ifndef VIADUCT_TESTS_FAKE_VERBS_PRIVATE_H
#define VIADUCT_TESTS_FAKE_VERBS_PRIVATE_H

#pragma GCC visibility push(default)
#include <infiniband/verbs.h>
#pragma GCC visibility pop

#include "tests/fake/verbs.h"

#define QUEUE_MAX 128
#define IB_LID 7

/* In each object, `users` counts the objects that must be destroyed before it. */
struct fake_context {
    struct ibv_context ibv;
    atomic_int users;
    struct fake_verbs_counts *counts;
};
struct fake_pd {
    struct ibv_pd ibv;
    int users, access;
    struct ibv_mr *mr; /* the fake allows one per protection domain */
};
struct fake_cq {
    struct ibv_cq ibv; /* its mutex also guards its queue pair */
    int users, first, count;
    bool armed;
    unsigned unacknowledged;
    struct ibv_wc entry[QUEUE_MAX];
    unsigned *occupied[QUEUE_MAX]; /* work keeps its place in its queue until it is polled */
};

#define RULE(condition, text) ((condition) ? (void)0 : violation(__func__, text))
[[noreturn]] void violation(const char *function, const char *text);
bool fault(const char *name);
/* Maps a file of the shared folder. NULL: it does not exist. */
void *map_shared(const char *name, size_t size, bool create);
void complete(struct fake_cq *cq, struct ibv_wc wc, unsigned *occupied); /* with the mutex held */
int post_send(struct ibv_qp *qp, struct ibv_send_wr *work, struct ibv_send_wr **bad);
int post_recv(struct ibv_qp *qp, struct ibv_recv_wr *work, struct ibv_recv_wr **bad);

#endif
