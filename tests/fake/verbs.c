/* The fake libibverbs: devices, memory and completion queues. verbs.h describes it. */
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include "tests/fake/verbs_private.h"

#define GIDS 10
#define FAIL_ON(name, result) \
    if (fault(name))          \
    return errno = ENOMEM, result

/* ---- the shared folder ---- */
static int open_shared(const char *prefix, const char *name, int flags)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s%s", getenv("FAKE_VERBS_DIR"), prefix, name);
    return open(path, flags | O_RDWR | O_CLOEXEC, 0600);
}

void violation(const char *function, const char *text)
{
    dprintf(open_shared("", "violations", O_CREAT | O_APPEND), "%s: %s\n", function, text);
    fprintf(stderr, "fake verbs: %s: %s\n", function, text);
    abort();
}

bool fault(const char *name)
{
    int fd = open_shared("fault-", name, 0);
    if (fd < 0)
        return false;
    off_t passes = lseek(fd, 0, SEEK_END);
    RULE(passes == 0 || ftruncate(fd, passes - 1) == 0, "cannot count an occasion");
    close(fd);
    return passes == 0;
}

void *map_shared(const char *name, size_t size, bool create)
{
    int fd = open_shared("", name, create ? O_CREAT : 0);
    if (fd < 0 && !create)
        return NULL;
    RULE(ftruncate(fd, (off_t)size) == 0, "cannot write to FAKE_VERBS_DIR");
    void *at = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    RULE(at != MAP_FAILED, "cannot map a shared file");
    close(fd);
    return at;
}

/* ---- completion queues ---- */
struct fake_channel {
    struct ibv_comp_channel ibv;
    struct fake_cq *cq; /* the fake allows one */
};

static void add_users(struct ibv_context *context, int count)
{
    ((struct fake_context *)context)->users += count;
}

struct ibv_comp_channel *ibv_create_comp_channel(struct ibv_context *context)
{
    FAIL_ON("create_comp_channel", NULL);
    struct fake_channel *c = calloc(1, sizeof *c);
    c->ibv.context = context;
    c->ibv.fd = eventfd(0, EFD_CLOEXEC | EFD_SEMAPHORE);
    add_users(context, 1);
    return &c->ibv;
}

int ibv_destroy_comp_channel(struct ibv_comp_channel *channel)
{
    RULE(!((struct fake_channel *)channel)->cq, "a completion queue still uses it");
    RULE(close(channel->fd) == 0, "the caller has closed its descriptor");
    add_users(channel->context, -1);
    free(channel);
    return 0;
}

struct ibv_cq *ibv_create_cq(struct ibv_context *context, int entries, void *arg,
                             struct ibv_comp_channel *channel, int vector)
{
    struct fake_channel *c = (struct fake_channel *)channel;
    RULE(entries > 0 && entries <= QUEUE_MAX, "bad size");
    RULE(vector >= 0 && vector < context->num_comp_vectors, "bad completion vector");
    RULE(c && !c->cq && channel->context == context, "bad channel");
    FAIL_ON("create_cq", NULL);
    c->cq = calloc(1, sizeof *c->cq);
    c->cq->ibv =
        (struct ibv_cq){.context = context, .channel = channel, .cq_context = arg, .cqe = entries};
    pthread_mutex_init(&c->cq->ibv.mutex, NULL);
    return &c->cq->ibv;
}

int ibv_destroy_cq(struct ibv_cq *ibv)
{
    struct fake_cq *cq = (struct fake_cq *)ibv;
    RULE(cq->users == 0, "a queue pair still uses it");
    RULE(cq->unacknowledged == 0, "it would wait forever for ibv_ack_cq_events");
    ((struct fake_channel *)ibv->channel)->cq = NULL;
    pthread_mutex_destroy(&ibv->mutex);
    free(cq);
    return 0;
}

void complete(struct fake_cq *cq, struct ibv_wc wc, unsigned *occupied)
{
    RULE(cq->count < cq->ibv.cqe, "completion queue overrun");
    int at = (cq->first + cq->count++) % QUEUE_MAX;
    cq->entry[at] = wc;
    cq->occupied[at] = occupied;
    if (cq->armed)
        eventfd_write(cq->ibv.channel->fd, 1);
    cq->armed = false;
}

static int poll_cq(struct ibv_cq *ibv, int most, struct ibv_wc *out)
{
    struct fake_cq *cq = (struct fake_cq *)ibv;
    int n = 0;
    pthread_mutex_lock(&ibv->mutex);
    for (; n < most && cq->count > 0; cq->count--, cq->first = (cq->first + 1) % QUEUE_MAX) {
        out[n++] = cq->entry[cq->first];
        --*cq->occupied[cq->first];
    }
    pthread_mutex_unlock(&ibv->mutex);
    return n;
}

/* Only a later completion causes an event, not one that is in the queue already. */
static int req_notify_cq(struct ibv_cq *ibv, int solicited_only)
{
    pthread_mutex_lock(&ibv->mutex);
    ((struct fake_cq *)ibv)->armed = !solicited_only;
    pthread_mutex_unlock(&ibv->mutex);
    return 0;
}

int ibv_get_cq_event(struct ibv_comp_channel *channel, struct ibv_cq **out, void **arg)
{
    struct fake_cq *cq = ((struct fake_channel *)channel)->cq;
    RULE(fcntl(channel->fd, F_GETFL) & O_NONBLOCK, "it could block the event loop");
    if (eventfd_read(channel->fd, &(eventfd_t){0}) != 0)
        return -1;
    cq->unacknowledged++;
    *out = &cq->ibv;
    *arg = cq->ibv.cq_context;
    return 0;
}

void ibv_ack_cq_events(struct ibv_cq *ibv, unsigned count)
{
    struct fake_cq *cq = (struct fake_cq *)ibv;
    RULE(count <= cq->unacknowledged, "more events than were taken");
    cq->unacknowledged -= count;
}

const char *ibv_wc_status_str(enum ibv_wc_status status)
{
    return status == IBV_WC_RETRY_EXC_ERR ? "transport retry counter exceeded" : "flushed";
}

/* ---- devices ---- */
enum { IWARP, ROCE0, ROCE1, IB, DEVICES };
static struct ibv_device devices[DEVICES] = {
    {.name = "iwarp0", .transport_type = IBV_TRANSPORT_IWARP},
    {.name = "roce0"},
    {.name = "roce1"},
    {.name = "ib0"}};

struct ibv_device **(ibv_get_device_list)(int *count)
{
    if (!getenv("FAKE_VERBS_DIR"))
        return errno = ENOSYS, NULL;
    struct ibv_device **list = calloc(DEVICES + 1, sizeof *list);
    for (int i = 0; i < DEVICES; i++)
        list[i] = &devices[i];
    if (count)
        *count = DEVICES;
    return list;
}

void ibv_free_device_list(struct ibv_device **list)
{
    RULE(list, "no list");
    free(list);
}

const char *ibv_get_device_name(struct ibv_device *device)
{
    return device->name;
}

struct ibv_context *ibv_open_device(struct ibv_device *device)
{
    RULE(device != &devices[IWARP], "iWARP needs the connection manager");
    FAIL_ON("open_device", NULL);
    struct fake_context *c = calloc(1, sizeof *c);
    c->ibv = (struct ibv_context){.device = device,
                                  .num_comp_vectors = 3,
                                  .ops = {.poll_cq = poll_cq,
                                          .req_notify_cq = req_notify_cq,
                                          .post_send = post_send,
                                          .post_recv = post_recv}};
    c->counts = map_shared("counts", sizeof *c->counts, true);
    c->counts->contexts++;
    return &c->ibv;
}

int ibv_close_device(struct ibv_context *context)
{
    struct fake_context *c = (struct fake_context *)context;
    RULE(c->users == 0, "it still has objects");
    c->counts->contexts--;
    munmap(c->counts, sizeof *c->counts);
    free(c);
    return 0;
}

static uint8_t port_count(const struct ibv_context *context)
{
    return context->device == &devices[IB] ? 2 : 1;
}

int ibv_query_device(struct ibv_context *context, struct ibv_device_attr *out)
{
    *out = (struct ibv_device_attr){.phys_port_cnt = port_count(context)};
    return 0;
}

int(ibv_query_port)(struct ibv_context *context, uint8_t port, struct _compat_ibv_port_attr *out)
{
    bool ib = context->device == &devices[IB];
    bool down = fault("down") || (ib && (port == 1 || fault("ib-down")));
    RULE(port >= 1 && port <= port_count(context), "no such port");
    *(struct ibv_port_attr *)out = (struct ibv_port_attr){
        .state = down ? IBV_PORT_DOWN : IBV_PORT_ACTIVE,
        .max_mtu = IBV_MTU_4096,
        .active_mtu = context->device == &devices[ROCE0] ? IBV_MTU_1024 : IBV_MTU_4096,
        .gid_tbl_len = GIDS,
        .lid = ib ? IB_LID : 0,
        .link_layer = ib ? IBV_LINK_LAYER_INFINIBAND : IBV_LINK_LAYER_ETHERNET};
    return 0;
}

int _ibv_query_gid_ex(struct ibv_context *context, uint32_t port, uint32_t index,
                      struct ibv_gid_entry *out, uint32_t flags, size_t size)
{
    uint8_t n = (uint8_t)(context->device - &devices[ROCE0]);
    bool ib = context->device == &devices[IB];
    RULE(port >= 1 && port <= port_count(context) && index < GIDS, "no such entry");
    RULE(flags == 0 && size == sizeof *out, "bad flags or size");
    if (ib ? index > 0 : index == 2 || index > 7)
        return ENODATA;
    *out = (struct ibv_gid_entry){.gid.raw = {0xfe, 0x80, [15] = n},
                                  .gid_index = index,
                                  .port_num = port,
                                  .ndev_ifindex = !ib && index != 3};
    if (!ib)
        out->gid_type = index % 2 ? IBV_GID_TYPE_ROCE_V2 : IBV_GID_TYPE_ROCE_V1;
    if (index > 2)
        out->gid = (union ibv_gid){.raw = {[10] = 0xff, 0xff, index < 6 ? 10 : 127, 0, n, 1}};
    return 0;
}

/* ---- memory, as on a kernel that does not protect pinned pages in a fork ---- */
static atomic_bool fork_safe;

int ibv_fork_init(void)
{
    fork_safe = true;
    return 0;
}

enum ibv_fork_status ibv_is_fork_initialized(void)
{
    return fork_safe ? IBV_FORK_ENABLED : IBV_FORK_DISABLED;
}

struct ibv_pd *ibv_alloc_pd(struct ibv_context *context)
{
    FAIL_ON("alloc_pd", NULL);
    struct fake_pd *pd = calloc(1, sizeof *pd);
    pd->ibv.context = context;
    add_users(context, 1);
    return &pd->ibv;
}

int ibv_dealloc_pd(struct ibv_pd *ibv)
{
    struct fake_pd *pd = (struct fake_pd *)ibv;
    RULE(pd->users == 0 && !pd->mr, "it still has objects");
    add_users(ibv->context, -1);
    free(pd);
    return 0;
}

struct ibv_mr *(ibv_reg_mr)(struct ibv_pd * ibv, void *at, size_t size, int access)
{
    static atomic_uint keys = 1000;
    struct fake_pd *pd = (struct fake_pd *)ibv;
    RULE(fork_safe, "a fork would corrupt this memory: ibv_fork_init comes first");
    RULE(size % 4096 == 0 && msync(at, size, MS_ASYNC) == 0, "not whole mapped pages");
    RULE(!(access & ~IBV_ACCESS_LOCAL_WRITE), "remote access would bypass TLS");
    RULE(!pd->mr, "the fake allows one region per protection domain");
    FAIL_ON("reg_mr", NULL);
    pd->access = access;
    pd->mr = malloc(sizeof *pd->mr);
    *pd->mr = (struct ibv_mr){
        .context = ibv->context, .pd = ibv, .addr = at, .length = size, .lkey = keys++};
    return pd->mr;
}

int ibv_dereg_mr(struct ibv_mr *mr)
{
    struct fake_pd *pd = (struct fake_pd *)mr->pd;
    RULE(pd->users == 0, "a queue pair can still use it");
    RULE(msync(mr->addr, mr->length, MS_ASYNC) == 0, "the memory is unmapped already");
    pd->mr = NULL;
    free(mr);
    return 0;
}
