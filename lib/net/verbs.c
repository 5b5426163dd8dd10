#include "lib/net/verbs.h"

#if __has_include(<infiniband/verbs.h>)
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <infiniband/verbs.h>
#include <netinet/in.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>

#include "lib/base/base.h"

/* A packet is sent 1 + RETRIES times, 4.096 us * 2^ACK_TIMEOUT apart: about 9 s in all. */
#define ACK_TIMEOUT 18
#define RETRIES 7
/* Credits rule out "receiver not ready". The value 7 would retry forever and hide a fault. */
#define RNR_RETRIES 6
#define RNR_TIMER 12 /* 0.64 ms */
#define HOP_LIMIT 64

/* ---- the library ---- */
/* Posting and polling are inline functions of the header, which call through the context. */
/* clang-format off */
#define FUNCTIONS(X) \
    X(get_device_list) X(free_device_list) X(get_device_name) X(open_device) X(close_device) \
    X(query_device) X(query_port) X(alloc_pd) X(dealloc_pd) X(reg_mr) X(dereg_mr) \
    X(create_comp_channel) X(destroy_comp_channel) X(create_cq) X(destroy_cq) X(get_cq_event) \
    X(ack_cq_events) X(create_qp) X(modify_qp) X(destroy_qp) X(wc_status_str) X(fork_init) \
    X(is_fork_initialized)
/* clang-format on */
#define MEMBER(name) __typeof__(ibv_##name) *name;
static struct {
    FUNCTIONS(MEMBER)
    __typeof__(_ibv_query_gid_ex) *query_gid_ex;
    const char *unusable;
} ibv;

static void *find(void *library, const char *name)
{
    void *function = dlsym(library, name);
    if (!function)
        ibv.unusable = "libibverbs.so.1 is older than rdma-core 35";
    return function;
}

static void load(void)
{
    void *library = dlopen("libibverbs.so.1", RTLD_NOW | RTLD_LOCAL);
    if (!library) {
        ibv.unusable = "no libibverbs.so.1";
        return;
    }
#define FIND(name) *(void **)&ibv.name = find(library, "ibv_" #name);
    FUNCTIONS(FIND)
    *(void **)&ibv.query_gid_ex = find(library, "_ibv_query_gid_ex");
}

/* Queues count as locked memory too, so the limit can make any call fail. */
static int failed(struct err *err, int why, const char *call)
{
    struct rlimit limit;
    if ((why == ENOMEM || why == EPERM) && getrlimit(RLIMIT_MEMLOCK, &limit) == 0 &&
        limit.rlim_cur != RLIM_INFINITY)
        return err_set(err, ERR_IO,
                       "%s failed: %s. Each connection locks %zu KiB of memory, and the limit is "
                       "%llu KiB; raise it with `ulimit -l unlimited`",
                       call, strerror(why), VERBS_LOCKED_BYTES >> 10,
                       (unsigned long long)limit.rlim_cur >> 10);
    return err_set(err, ERR_IO, "%s failed: %s", call, strerror(why));
}

/* ---- ports ---- */
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER; /* of ibv_fork_init and `devices` */

/* Before Linux 5.12, a fork can separate a process from the pages that its device uses. Data
 * loaders fork. The library prevents that if it is asked before the first registration. */
static int prepare_for_fork(struct err *err)
{
    pthread_mutex_lock(&lock);
    int why = ibv.is_fork_initialized() == IBV_FORK_DISABLED ? ibv.fork_init() : 0;
    pthread_mutex_unlock(&lock);
    if (why != 0)
        return err_set(err, ERR_IO, "ibv_fork_init failed: %s; set RDMAV_FORK_SAFE=1",
                       strerror(why));
    return 0;
}

static enum rdma_fabric fabric_of(const struct ibv_port_attr *port, const struct ibv_gid_entry *gid)
{
    struct in6_addr ip;
    memcpy(&ip, gid->gid.raw, sizeof ip);
    if (port->link_layer != IBV_LINK_LAYER_ETHERNET)
        return FABRIC_INFINIBAND;
    if (gid->gid_type != IBV_GID_TYPE_ROCE_V2)
        return FABRIC_ROCE1;
    return IN6_IS_ADDR_V4MAPPED(&ip) ? FABRIC_ROCE2_IPV4 : FABRIC_ROCE2_IPV6;
}

static void add_port(struct ibv_context *context, uint8_t number, struct verbs_port *out,
                     int *count)
{
    struct ibv_port_attr port = {0};
    if (ibv.query_port(context, number, (struct _compat_ibv_port_attr *)&port) != 0 ||
        port.state != IBV_PORT_ACTIVE)
        return;
    bool roce = port.link_layer == IBV_LINK_LAYER_ETHERNET;
    int gids = roce ? MIN(port.gid_tbl_len, UINT8_MAX + 1) : 1;
    for (int i = 0; i < gids && *count < VERBS_PORTS_MAX; i++) {
        struct ibv_gid_entry gid = {0};
        /* The table has gaps. In a container it also has entries without a visible interface. */
        if (ibv.query_gid_ex(context, number, (uint32_t)i, &gid, 0, sizeof gid) != 0 ||
            (roce && gid.ndev_ifindex == 0))
            continue;
        struct verbs_port *p = &out[(*count)++];
        *p = (struct verbs_port){.number = number, .gid_index = (uint8_t)i};
        p->address = (struct rdma_address){.fabric = (uint8_t)fabric_of(&port, &gid),
                                           .mtu = (uint8_t)port.active_mtu,
                                           .global = roce || (port.flags & IBV_QPF_GRH_REQUIRED),
                                           .lid = port.lid};
        memcpy(p->address.gid, gid.gid.raw, sizeof p->address.gid);
        snprintf(p->device, sizeof p->device, "%s", ibv.get_device_name(context->device));
    }
}

static int scan(struct ibv_device **list, struct verbs_port *out, struct err *err)
{
    int count = 0, why = 0;
    if (!list || !*list)
        return err_set(err, ERR_NOT_FOUND, "libibverbs found, but no device");
    TRY(prepare_for_fork(err));
    for (; *list; list++) {
        struct ibv_device_attr device;
        /* iWARP needs a connection manager, and EFA has no reliable connections. */
        if ((*list)->transport_type != IBV_TRANSPORT_IB)
            continue;
        struct ibv_context *context = ibv.open_device(*list);
        if (!context) {
            why = errno;
            continue;
        }
        unsigned ports = ibv.query_device(context, &device) == 0 ? device.phys_port_cnt : 0;
        for (unsigned number = 1; number <= ports; number++)
            add_port(context, (uint8_t)number, out, &count);
        ibv.close_device(context);
    }
    if (count > 0)
        return count;
    return why ? failed(err, why, "ibv_open_device")
               : err_set(err, ERR_NOT_FOUND, "no InfiniBand or RoCE port is active");
}

int verbs_ports(struct verbs_port out[VERBS_PORTS_MAX], struct err *err)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, load);
    if (ibv.unusable)
        return err_set(err, ERR_NOT_FOUND, "%s", ibv.unusable);
    struct ibv_device **list = ibv.get_device_list(NULL);
    int rc = scan(list, out, err);
    if (list)
        ibv.free_device_list(list);
    return rc;
}

/* ---- open devices: a context takes scarce doorbell pages, so queue pairs share it ---- */
static struct shared_device {
    struct ibv_context *context;
    unsigned users;
} devices[32];

static struct ibv_context *open_by_name(const char *name, struct err *err)
{
    struct ibv_device **list = ibv.get_device_list(NULL), **at = list;
    while (at && *at && strcmp(ibv.get_device_name(*at), name) != 0)
        at++;
    errno = ENODEV;
    struct ibv_context *context = at && *at ? ibv.open_device(*at) : NULL;
    if (!context)
        failed(err, errno, "ibv_open_device");
    if (list)
        ibv.free_device_list(list);
    return context;
}

/* The caller holds the lock. */
static struct shared_device *use_device(const char *name, struct err *err)
{
    struct shared_device *unused = NULL;
    for (struct shared_device *d = devices; d < devices + ARRAY_LEN(devices); d++) {
        if (d->users == 0) {
            unused = d;
        } else if (strcmp(ibv.get_device_name(d->context->device), name) == 0) {
            d->users++;
            return d;
        }
    }
    if (!unused)
        failed(err, EMFILE, "ibv_open_device");
    if (!unused || !(unused->context = open_by_name(name, err)))
        return NULL;
    unused->users = 1;
    return unused;
}

/* ---- queue pairs ---- */
struct service {
    uint16_t traffic_class, level, pkey_index;
};

struct verbs_qp {
    struct service service;
    struct verbs_port port;
    uint32_t psn;
    struct shared_device *device;
    uint8_t *memory;
    struct ibv_pd *pd;
    struct ibv_mr *mr;
    struct ibv_comp_channel *channel;
    struct ibv_cq *cq;
    struct ibv_qp *qp;
};

static int register_buffers(struct verbs_qp *q, struct err *err)
{
    void *memory =
        mmap(NULL, VERBS_LOCKED_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (memory == MAP_FAILED)
        return err_set(err, ERR_NO_MEMORY, "no memory for RDMA buffers");
    q->memory = memory;
    /* Otherwise every fork would copy the pinned pages. */
    if (madvise(memory, VERBS_LOCKED_BYTES, MADV_DONTFORK) != 0)
        return failed(err, errno, "madvise");
    if (!(q->pd = ibv.alloc_pd(q->device->context)))
        return failed(err, errno, "ibv_alloc_pd");
    /* No remote access: a peer can fill posted buffers, and nothing else. */
    q->mr = ibv.reg_mr(q->pd, memory, VERBS_LOCKED_BYTES, IBV_ACCESS_LOCAL_WRITE);
    return q->mr ? 0 : failed(err, errno, "ibv_reg_mr");
}

static int request_event(struct verbs_qp *q, struct err *err)
{
    int why = ibv_req_notify_cq(q->cq, 0);
    return why ? failed(err, why, "ibv_req_notify_cq") : 0;
}

static int create_queues(struct verbs_qp *q, struct err *err)
{
    struct ibv_context *context = q->device->context;
    if (!(q->channel = ibv.create_comp_channel(context)))
        return failed(err, errno, "ibv_create_comp_channel");
    if (fcntl(q->channel->fd, F_SETFL, O_NONBLOCK) != 0)
        return failed(err, errno, "fcntl");
    /* A random vector spreads the interrupts of many connections over the cores. */
    int vector = (int)q->psn % MAX(context->num_comp_vectors, 1);
    if (!(q->cq = ibv.create_cq(context, VERBS_BUFFERS, NULL, q->channel, vector)))
        return failed(err, errno, "ibv_create_cq");
    TRY(request_event(q, err));
    struct ibv_qp_init_attr wanted = {.send_cq = q->cq,
                                      .recv_cq = q->cq,
                                      .cap = {.max_send_wr = RDMA_SENDS,
                                              .max_recv_wr = RDMA_RECEIVES,
                                              .max_send_sge = 1,
                                              .max_recv_sge = 1},
                                      .qp_type = IBV_QPT_RC};
    if (!(q->qp = ibv.create_qp(q->pd, &wanted)))
        return failed(err, errno, "ibv_create_qp");
    struct ibv_qp_attr init = {
        .qp_state = IBV_QPS_INIT, .pkey_index = q->service.pkey_index, .port_num = q->port.number};
    int why = ibv.modify_qp(q->qp, &init,
                            IBV_QP_STATE | IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS);
    return why ? failed(err, why, "ibv_modify_qp to INIT") : 0;
}

/* A fabric may be lossless for one class only. Administrators publish that for NCCL. */
static int read_setting(const char *own, const char *of_nccl, long most, uint16_t *out,
                        struct err *err)
{
    const char *name = getenv(own) && *getenv(own) ? own : of_nccl, *text = getenv(name);
    char *end = NULL;
    long value = text && *text ? strtol(text, &end, 0) : 0;
    if (name == of_nccl && value == -1) /* NCCL's word for its default */
        value = 0;
    if ((end && *end) || value < 0 || value > most)
        return err_set(err, ERR_USAGE, "%s is '%.40s'; set it to a number from 0 to %ld", name,
                       text, most);
    *out = (uint16_t)value;
    return 0;
}

static int read_service(struct service *s, struct err *err)
{
    TRY(read_setting("VIADUCT_RDMA_TC", "NCCL_IB_TC", UINT8_MAX, &s->traffic_class, err));
    TRY(read_setting("VIADUCT_RDMA_SL", "NCCL_IB_SL", 15, &s->level, err));
    return read_setting("VIADUCT_RDMA_PKEY", "NCCL_IB_PKEY", UINT16_MAX, &s->pkey_index, err);
}

int verbs_open(const struct verbs_port *port, struct verbs_qp **out, struct rdma_endpoint *own,
               struct err *err)
{
    struct service service;
    TRY(read_service(&service, err));
    struct verbs_qp *q = calloc(1, sizeof *q);
    if (!q)
        return err_set(err, ERR_NO_MEMORY, "no memory for a queue pair");
    q->service = service;
    q->port = *port;
    /* Numbers of queue pairs are reused. Late packets for an earlier one must not fit. */
    random_bytes(&q->psn, sizeof q->psn);
    q->psn &= RDMA_NUMBER_MAX;
    pthread_mutex_lock(&lock);
    q->device = use_device(port->device, err);
    pthread_mutex_unlock(&lock);
    if (!q->device || register_buffers(q, err) < 0 || create_queues(q, err) < 0) {
        verbs_close(q);
        return err->code;
    }
    *own = (struct rdma_endpoint){.address = port->address, .qp = q->qp->qp_num, .psn = q->psn};
    *out = q;
    return 0;
}

int verbs_connect(struct verbs_qp *q, const struct rdma_endpoint *peer, struct err *err)
{
    const struct rdma_address *from = &q->port.address, *to = &peer->address;
    struct ibv_qp_attr rtr = {.qp_state = IBV_QPS_RTR,
                              .path_mtu = (enum ibv_mtu)MIN(from->mtu, to->mtu),
                              .dest_qp_num = peer->qp,
                              .rq_psn = peer->psn,
                              .max_dest_rd_atomic = 1,
                              .min_rnr_timer = RNR_TIMER,
                              .ah_attr = {.dlid = to->lid, .port_num = q->port.number}};
    rtr.ah_attr.sl = (uint8_t)q->service.level;
    if (from->global || to->global) {
        rtr.ah_attr.grh.traffic_class = (uint8_t)q->service.traffic_class;
        rtr.ah_attr.is_global = 1;
        rtr.ah_attr.grh.sgid_index = q->port.gid_index;
        rtr.ah_attr.grh.hop_limit = HOP_LIMIT;
        memcpy(rtr.ah_attr.grh.dgid.raw, to->gid, sizeof to->gid);
    }
    int why = ibv.modify_qp(q->qp, &rtr,
                            IBV_QP_STATE | IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN |
                                IBV_QP_RQ_PSN | IBV_QP_MAX_DEST_RD_ATOMIC | IBV_QP_MIN_RNR_TIMER);
    if (why != 0)
        return failed(err, why, "no route to the peer: ibv_modify_qp to RTR");
    struct ibv_qp_attr rts = {.qp_state = IBV_QPS_RTS,
                              .timeout = ACK_TIMEOUT,
                              .retry_cnt = RETRIES,
                              .rnr_retry = RNR_RETRIES,
                              .sq_psn = q->psn,
                              .max_rd_atomic = 1};
    why = ibv.modify_qp(q->qp, &rts,
                        IBV_QP_STATE | IBV_QP_TIMEOUT | IBV_QP_RETRY_CNT | IBV_QP_RNR_RETRY |
                            IBV_QP_SQ_PSN | IBV_QP_MAX_QP_RD_ATOMIC);
    return why ? failed(err, why, "ibv_modify_qp to RTS") : 0;
}

void verbs_halt(struct verbs_qp *q)
{
    ibv.modify_qp(q->qp, &(struct ibv_qp_attr){.qp_state = IBV_QPS_ERR}, IBV_QP_STATE);
}

void verbs_close(struct verbs_qp *q)
{
    if (!q)
        return;
    if (q->qp)
        ibv.destroy_qp(q->qp);
    if (q->cq)
        ibv.destroy_cq(q->cq);
    if (q->channel)
        ibv.destroy_comp_channel(q->channel);
    if (q->mr)
        ibv.dereg_mr(q->mr);
    if (q->pd)
        ibv.dealloc_pd(q->pd);
    if (q->memory)
        munmap(q->memory, VERBS_LOCKED_BYTES);
    pthread_mutex_lock(&lock);
    if (q->device && --q->device->users == 0)
        ibv.close_device(q->device->context);
    pthread_mutex_unlock(&lock);
    free(q);
}

/* ---- work ---- */
uint8_t *verbs_buffer(const struct verbs_qp *q, unsigned buffer)
{
    return q->memory + (size_t)buffer * RDMA_PACKET_BYTES;
}

int verbs_post(struct verbs_qp *q, unsigned buffer, size_t bytes, struct err *err)
{
    struct ibv_sge piece = {(uintptr_t)verbs_buffer(q, buffer), (uint32_t)bytes, q->mr->lkey};
    if (buffer < RDMA_RECEIVES) {
        struct ibv_recv_wr work = {.wr_id = buffer, .sg_list = &piece, .num_sge = 1}, *bad;
        int why = ibv_post_recv(q->qp, &work, &bad);
        return why ? failed(err, abs(why), "ibv_post_recv") : 0;
    }
    struct ibv_send_wr work = {.wr_id = buffer, .sg_list = &piece, .num_sge = 1}, *bad;
    work.opcode = IBV_WR_SEND;
    work.send_flags = IBV_SEND_SIGNALED;
    int why = ibv_post_send(q->qp, &work, &bad);
    return why ? failed(err, abs(why), "ibv_post_send") : 0;
}

int verbs_fd(const struct verbs_qp *q)
{
    return q->channel->fd;
}

int verbs_poll(struct verbs_qp *q, struct verbs_completion out[VERBS_BUFFERS], struct err *err)
{
    struct ibv_wc done[VERBS_BUFFERS];
    struct ibv_cq *cq;
    void *unused;
    /* The request comes before the poll. A completion between the two would get no event. */
    if (ibv.get_cq_event(q->channel, &cq, &unused) == 0) {
        ibv.ack_cq_events(cq, 1);
        TRY(request_event(q, err));
    } else if (errno != EAGAIN && errno != EINTR) {
        return failed(err, errno, "ibv_get_cq_event");
    }
    int count = ibv_poll_cq(q->cq, VERBS_BUFFERS, done);
    for (int i = 0; i < count; i++) {
        out[i] = (struct verbs_completion){.buffer = (unsigned)done[i].wr_id};
        if (done[i].status != IBV_WC_SUCCESS)
            out[i].failure = ibv.wc_status_str(done[i].status);
        else if (out[i].buffer < RDMA_RECEIVES)
            out[i].bytes = done[i].byte_len;
    }
    return count < 0 ? failed(err, EIO, "ibv_poll_cq") : count;
}

#else /* Without the header there is no port, so nothing reaches the other functions. */
#pragma GCC diagnostic ignored "-Wunused-parameter"

int verbs_ports(struct verbs_port out[VERBS_PORTS_MAX], struct err *err)
{
    return err_set(err, ERR_NOT_FOUND, "this program was built without libibverbs-dev");
}

/* clang-format off */
int verbs_open(const struct verbs_port *port, struct verbs_qp **out, struct rdma_endpoint *own,
               struct err *err) { CHECK(0); }
int verbs_connect(struct verbs_qp *q, const struct rdma_endpoint *peer,
                  struct err *err) { CHECK(0); }
void verbs_halt(struct verbs_qp *q) { CHECK(0); }
void verbs_close(struct verbs_qp *q) { CHECK(0); }
uint8_t *verbs_buffer(const struct verbs_qp *q, unsigned buffer) { CHECK(0); }
int verbs_post(struct verbs_qp *q, unsigned buffer, size_t bytes, struct err *err) { CHECK(0); }
int verbs_fd(const struct verbs_qp *q) { CHECK(0); }
int verbs_poll(struct verbs_qp *q, struct verbs_completion out[VERBS_BUFFERS],
               struct err *err) { CHECK(0); }
/* clang-format on */
#endif
