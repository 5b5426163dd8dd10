/* The fake libibverbs: queue pairs. A thread per queue pair plays the device. It reads send buffers
 * some time after their post, and copies them to the peer's mailbox. So a send completes while the
 * receiving process is stopped, and before that process sees its own completion. */
#include <semaphore.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#include "tests/fake/verbs_private.h"

#define PACKET_MAX 65536
#define RETRY_MS 10
#define RETRIES 30

/* In shared memory. The owner writes the plain fields before it changes `state`. */
struct mailbox {
    sem_t wake;
    pid_t pid;
    atomic_int state;
    char device[IBV_SYSFS_NAME_MAX];
    struct ibv_gid_entry gid;
    struct ibv_qp_attr path; /* of the change to RTR */
    atomic_uint posted, arrived;
    struct packet {
        uint32_t size;
        uint8_t data[PACKET_MAX];
    } packet[QUEUE_MAX];
};

struct work {
    uint64_t id;
    uint8_t *at;
    uint32_t size;
};
struct queue {
    unsigned posted, done, occupied, capacity;
    struct work work[QUEUE_MAX];
};

struct fake_qp {
    struct ibv_qp ibv;
    struct fake_cq *cq;
    struct fake_verbs_counts *counts;
    struct mailbox *own, *peer;
    struct queue sends, receives;
    struct ibv_port_attr port;
    uint8_t port_number;
    uint32_t psn;
    unsigned retries;
    pthread_t thread;
};

static struct mailbox *mailbox_of(uint32_t number, bool create)
{
    char name[32];
    snprintf(name, sizeof name, "qp-%u", number);
    return map_shared(name, sizeof(struct mailbox), create);
}

/* ---- the device ---- */
/* Fields that the API leaves undefined get nonsense. */
static void finish(struct fake_qp *q, struct queue *queue, enum ibv_wc_status status, uint32_t size)
{
    struct ibv_wc wc;
    memset(&wc, 0x5a, sizeof wc);
    wc.wr_id = queue->work[queue->done++ % QUEUE_MAX].id;
    wc.status = status;
    wc.qp_num = q->ibv.qp_num;
    if (status == IBV_WC_SUCCESS)
        wc.opcode = queue == &q->sends ? IBV_WC_SEND : IBV_WC_RECV;
    if (wc.opcode == IBV_WC_RECV)
        wc.byte_len = size;
    complete(q->cq, wc, &queue->occupied);
}

static void receive(struct fake_qp *q)
{
    while (q->receives.done < q->own->arrived) {
        const struct packet *p = &q->own->packet[q->receives.done % QUEUE_MAX];
        const struct work *w = &q->receives.work[q->receives.done % QUEUE_MAX];
        RULE(p->size <= w->size, "a packet is longer than its receive buffer");
        memcpy(w->at, p->data, p->size);
        finish(q, &q->receives, IBV_WC_SUCCESS, p->size);
    }
}

static void enter_error(struct fake_qp *q)
{
    q->own->state = IBV_QPS_ERR;
    receive(q);
    while (q->sends.done < q->sends.posted)
        finish(q, &q->sends, IBV_WC_WR_FLUSH_ERR, 0);
    while (q->receives.done < q->receives.posted)
        finish(q, &q->receives, IBV_WC_WR_FLUSH_ERR, 0);
}

static bool reaches_peer(const struct fake_qp *q, uint32_t size)
{
    const struct mailbox *own = q->own, *peer = q->peer;
    const struct ibv_ah_attr *to = &own->path.ah_attr;
    int state = peer->state;
    RULE(state != IBV_QPS_INIT, "the peer is not ready to receive");
    if ((state != IBV_QPS_RTR && state != IBV_QPS_RTS) || kill(peer->pid, 0) != 0)
        return false;
    RULE(peer->path.dest_qp_num == q->ibv.qp_num, "the peer is connected to another queue pair");
    RULE(peer->path.rq_psn == q->psn, "the peer expects another sequence number");
    RULE(peer->path.path_mtu == own->path.path_mtu, "the ends have different MTUs");
    RULE(peer->gid.gid_type == own->gid.gid_type, "the ends have different GID types");
    RULE(!to->is_global || !memcmp(&to->grh.dgid, &peer->gid.gid, 16), "not the peer's GID");
    return !strcmp(own->device, peer->device) && !fault("cut") && !(size > 1024 && fault("mtu"));
}

static void transmit(struct fake_qp *q)
{
    while (q->sends.done < q->sends.posted && !fault("hold")) {
        const struct work *w = &q->sends.work[q->sends.done % QUEUE_MAX];
        if (!reaches_peer(q, w->size)) {
            if (q->retries > RETRIES) {
                finish(q, &q->sends, IBV_WC_RETRY_EXC_ERR, 0);
                enter_error(q);
            }
            return;
        }
        RULE(q->peer->arrived < q->peer->posted, "receiver not ready: no buffer is posted");
        struct packet *p = &q->peer->packet[q->peer->arrived % QUEUE_MAX];
        memcpy(p->data, w->at, p->size = w->size);
        p->data[p->size - 1] ^= fault("flip");
        p->data[0] ^= fault("garble") ? 0x80 : 0;
        q->peer->arrived++;
        q->counts->bytes += w->size;
        q->retries = 0;
        sem_post(&q->peer->wake);
        finish(q, &q->sends, IBV_WC_SUCCESS, 0);
    }
}

static void *play_device(void *arg)
{
    struct fake_qp *q = arg;
    pthread_mutex_lock(&q->cq->ibv.mutex);
    while (q->own->state != IBV_QPS_UNKNOWN) {
        bool late = fault("late");
        if (q->own->state == IBV_QPS_ERR)
            enter_error(q);
        if (!late)
            receive(q);
        transmit(q);
        bool stuck = q->sends.done < q->sends.posted;
        q->retries += stuck;
        pthread_mutex_unlock(&q->cq->ibv.mutex);
        if (stuck || late)
            usleep(RETRY_MS * 1000);
        else
            sem_wait(&q->own->wake);
        pthread_mutex_lock(&q->cq->ibv.mutex);
    }
    pthread_mutex_unlock(&q->cq->ibv.mutex);
    return NULL;
}

/* ---- posting ---- */
static bool overlaps(const struct queue *queue, const struct work *w)
{
    for (unsigned i = queue->posted - queue->occupied; i < queue->posted; i++) {
        const struct work *other = &queue->work[i % QUEUE_MAX];
        if (w->at < other->at + other->size && other->at < w->at + w->size)
            return true;
    }
    return false;
}

static void post(struct fake_qp *q, struct queue *queue, uint64_t id, const struct ibv_sge *piece)
{
    const struct ibv_mr *mr = ((struct fake_pd *)q->ibv.pd)->mr;
    struct work w = {id, (uint8_t *)(uintptr_t)piece->addr, piece->length};
    RULE(q->own->pid == getpid(), "a forked child uses its parent's queue pair");
    RULE(mr && piece->lkey == mr->lkey, "wrong key");
    RULE(w.size > 0 && w.size <= PACKET_MAX, "bad length");
    RULE(w.at >= (uint8_t *)mr->addr && w.at + w.size <= (uint8_t *)mr->addr + mr->length,
         "outside the registered memory");
    pthread_mutex_lock(&q->cq->ibv.mutex);
    RULE(queue->occupied < queue->capacity, "the work queue is full");
    RULE(!overlaps(&q->sends, &w) && !overlaps(&q->receives, &w), "the device owns this buffer");
    if (queue == &q->receives) {
        memset(w.at, 0xee, w.size); /* the old content is gone from now on */
        q->own->posted++;
    }
    queue->work[queue->posted++ % QUEUE_MAX] = w;
    queue->occupied++;
    pthread_mutex_unlock(&q->cq->ibv.mutex);
    if (queue == &q->sends || q->own->state == IBV_QPS_ERR)
        sem_post(&q->own->wake);
}

int post_send(struct ibv_qp *qp, struct ibv_send_wr *work, struct ibv_send_wr **bad)
{
    struct fake_qp *q = (struct fake_qp *)qp;
    RULE(qp->state == IBV_QPS_RTS, "the queue pair is not ready to send");
    RULE(work->opcode == IBV_WR_SEND && work->send_flags == IBV_SEND_SIGNALED &&
             work->num_sge == 1 && !work->next,
         "the fake has single signaled sends only");
    if (fault("post_send"))
        return *bad = work, EIO;
    post(q, &q->sends, work->wr_id, work->sg_list);
    return 0;
}

int post_recv(struct ibv_qp *qp, struct ibv_recv_wr *work, struct ibv_recv_wr **bad)
{
    struct fake_qp *q = (struct fake_qp *)qp;
    RULE(qp->state != IBV_QPS_RESET, "the queue pair is not initialized");
    RULE(work->num_sge == 1 && !work->next, "the fake has single receives only");
    RULE(((struct fake_pd *)qp->pd)->access & IBV_ACCESS_LOCAL_WRITE, "the memory is read-only");
    if (fault("post_recv"))
        return *bad = work, EIO;
    post(q, &q->receives, work->wr_id, work->sg_list);
    return 0;
}

/* ---- states ---- */
static long required(const char *variable)
{
    const char *text = getenv(variable);
    return text ? strtol(text, NULL, 10) : 0;
}

static void to_init(struct fake_qp *q, const struct ibv_qp_attr *a, int mask)
{
    RULE(mask == (IBV_QP_STATE | IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS), "mask");
    RULE(a->pkey_index == required("FAKE_VERBS_PKEY") && a->qp_access_flags == 0,
         "bad partition key or access");
    ibv_query_port(q->ibv.context, q->port_number = a->port_num, &q->port);
    RULE(q->port.state == IBV_PORT_ACTIVE, "the port is down");
}

static void to_rtr(struct fake_qp *q, const struct ibv_qp_attr *a, int mask)
{
    const struct ibv_ah_attr *to = &a->ah_attr;
    RULE(mask == (IBV_QP_STATE | IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN | IBV_QP_RQ_PSN |
                  IBV_QP_MAX_DEST_RD_ATOMIC | IBV_QP_MIN_RNR_TIMER),
         "mask");
    RULE(a->path_mtu >= IBV_MTU_256 && a->path_mtu <= q->port.active_mtu, "bad MTU");
    RULE(a->rq_psn < 1 << 24 && a->min_rnr_timer < 32, "a value is out of range");
    RULE(to->port_num == q->port_number, "another port than in INIT");
    RULE(ibv_query_gid_ex(q->ibv.context, to->port_num, to->grh.sgid_index, &q->own->gid, 0) == 0,
         "the source GID is empty");
    if (q->port.link_layer == IBV_LINK_LAYER_ETHERNET)
        RULE(to->is_global && to->grh.hop_limit > 1 && q->own->gid.ndev_ifindex, "bad RoCE route");
    else
        RULE(to->dlid == IB_LID, "not the peer's LID");
    RULE(to->sl == required("FAKE_VERBS_SL"), "another service level than the fabric's");
    RULE(!to->is_global || to->grh.traffic_class == required("FAKE_VERBS_TC"), "a lossy class");
    q->own->path = *a;
    q->peer = mailbox_of(a->dest_qp_num, false);
    RULE(q->peer, "no such queue pair");
}

static void to_rts(struct fake_qp *q, const struct ibv_qp_attr *a, int mask)
{
    RULE(mask == (IBV_QP_STATE | IBV_QP_TIMEOUT | IBV_QP_RETRY_CNT | IBV_QP_RNR_RETRY |
                  IBV_QP_SQ_PSN | IBV_QP_MAX_QP_RD_ATOMIC),
         "mask");
    RULE(a->timeout < 32 && a->retry_cnt < 8 && a->sq_psn < 1 << 24, "a value is out of range");
    RULE(a->timeout > 0 && a->rnr_retry < 7, "it would wait forever");
    q->psn = a->sq_psn;
}

int ibv_modify_qp(struct ibv_qp *qp, struct ibv_qp_attr *a, int mask)
{
    struct fake_qp *q = (struct fake_qp *)qp;
    if (fault("modify_qp"))
        return EINVAL;
    if (a->qp_state == IBV_QPS_RTR && fault("route"))
        return usleep(250000), ETIMEDOUT;
    RULE(a->qp_state == IBV_QPS_ERR ? mask == IBV_QP_STATE : a->qp_state == qp->state + 1,
         "no such change of state");
    pthread_mutex_lock(&q->cq->ibv.mutex);
    switch (a->qp_state) {
    case IBV_QPS_INIT: to_init(q, a, mask); break;
    case IBV_QPS_RTR: to_rtr(q, a, mask); break;
    case IBV_QPS_RTS: to_rts(q, a, mask); break;
    default: enter_error(q);
    }
    q->own->state = (int)(qp->state = a->qp_state);
    pthread_mutex_unlock(&q->cq->ibv.mutex);
    return 0;
}

struct ibv_qp *ibv_create_qp(struct ibv_pd *pd, struct ibv_qp_init_attr *a)
{
    RULE(a->qp_type == IBV_QPT_RC && !a->srq && a->send_cq == a->recv_cq, "not in the fake");
    RULE(a->send_cq->context == pd->context, "objects of two contexts");
    RULE(a->cap.max_send_sge >= 1 && a->cap.max_recv_sge >= 1, "no room for a buffer");
    RULE(a->cap.max_send_wr + a->cap.max_recv_wr <= (unsigned)a->send_cq->cqe,
         "a flush would overrun the completion queue");
    if (fault("create_qp"))
        return errno = ENOMEM, NULL;
    struct fake_qp *q = calloc(1, sizeof *q);
    q->counts = ((struct fake_context *)pd->context)->counts;
    q->ibv = (struct ibv_qp){
        .context = pd->context, .pd = pd, .qp_num = (uint32_t)++q->counts->queue_pairs};
    q->cq = (struct fake_cq *)a->send_cq;
    RULE(q->cq->users++ == 0, "the fake allows one queue pair per completion queue");
    ((struct fake_pd *)pd)->users++;
    q->sends.capacity = a->cap.max_send_wr;
    q->receives.capacity = a->cap.max_recv_wr;
    q->own = mailbox_of(q->ibv.qp_num, true);
    q->own->pid = getpid();
    memcpy(q->own->device, pd->context->device->name, sizeof q->own->device);
    sem_init(&q->own->wake, 1, 0);
    RULE(pthread_create(&q->thread, NULL, play_device, q) == 0, "cannot start a thread");
    return &q->ibv;
}

/* Sends that have not left are lost. */
int ibv_destroy_qp(struct ibv_qp *qp)
{
    struct fake_qp *q = (struct fake_qp *)qp;
    RULE(q->own->pid == getpid(), "a forked child destroys its parent's queue pair");
    pthread_mutex_lock(&q->cq->ibv.mutex);
    q->own->state = IBV_QPS_UNKNOWN;
    q->cq->count = q->cq->users = 0;
    pthread_mutex_unlock(&q->cq->ibv.mutex);
    sem_post(&q->own->wake);
    pthread_join(q->thread, NULL);
    ((struct fake_pd *)qp->pd)->users--;
    if (q->peer)
        munmap(q->peer, sizeof *q->peer);
    munmap(q->own, sizeof *q->own);
    free(q);
    return 0;
}
