/* A rank that holds a shard itself, because the run has no parameter servers: how the shard's host
 * talks to this rank and to the coordinator. */
#include "client/client.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define COPY_BYTES ((size_t)8 << 20) /* a heartbeat may be sent after each piece */

bool embedded_send(struct viaduct *v, enum msg_type type, const void *m,
                   const struct bytes *payload, unsigned pieces)
{
    size_t size = 0;
    for (unsigned i = 0; i < pieces; i++)
        size += payload[i].size;
    if (size > v->scratch_size) {
        uint8_t *more = realloc(v->scratch, size);
        if (!more)
            return false;
        v->scratch = more;
        v->scratch_size = size;
    }
    size_t at = 0;
    for (unsigned i = 0; i < pieces; i++) {
        memcpy(v->scratch + at, payload[i].data, payload[i].size);
        at += payload[i].size;
    }
    ps_host_message(v->host, (uint8_t)v->hello.who.index, v->hello.who.instance, v, type, m,
                    v->scratch, size);
    return true;
}

static void host_send(void *arg, uint8_t slot, enum msg_type type, const void *m,
                      const struct bytes *payload, unsigned pieces)
{
    struct viaduct *v = arg;
    if (slot == PS_TO_COORDINATOR)
        ps_member_send(v->member, type, v->view.view.number, m, payload, pieces);
}

/* Posted, because the host is in the middle of its own actions. */
struct answer {
    struct viaduct *v;
    bool offer; /* of an offer: `wanted`; else of a pull */
    struct msg_wanted wanted;
    struct msg_pullreply m;
    size_t size;
    uint8_t payload[];
};

static void deliver(void *arg)
{
    struct answer *a = arg;
    pthread_mutex_lock(&a->v->lock);
    if (a->offer)
        rounds_wanted(a->v, (uint8_t)a->v->hello.who.index, &a->wanted);
    else
        rounds_reply(a->v, &a->m, a->payload, a->size);
    pthread_mutex_unlock(&a->v->lock);
    a->v->answers_posted -= !a->offer;
    free(a);
}

/* Copies in pieces, because an answer holds the whole shard. */
static void append(struct answer *a, struct bytes piece)
{
    for (size_t at = 0; at < piece.size; at += COPY_BYTES) {
        size_t size = MIN(piece.size - at, COPY_BYTES);
        memcpy(a->payload + a->size, (const uint8_t *)piece.data + at, size);
        a->size += size;
        ps_member_works(a->v->member);
    }
}

static void host_reply(void *arg, void *peer, const struct msg_pullreply *m,
                       const struct bytes *payload, unsigned pieces)
{
    struct viaduct *v = arg;
    size_t size = 0;
    for (unsigned i = 0; i < pieces; i++)
        size += payload[i].size;
    struct answer *a = malloc(sizeof *a + size);
    (void)peer;
    if (!a) /* asked again in a while */
        return;
    a->v = v;
    a->offer = false;
    a->m = *m;
    a->size = 0;
    for (unsigned i = 0; i < pieces; i++)
        append(a, payload[i]);
    if (loop_post(v->loop, deliver, a) < 0)
        free(a); /* asked again in a while */
    else
        v->answers_posted++;
}

/* A large answer takes so long to copy that the rank asks again before it is delivered. */
static bool host_busy(void *arg, void *peer)
{
    (void)peer;
    return ((struct viaduct *)arg)->answers_posted > 0;
}

static void host_wanted(void *arg, void *peer, const struct msg_wanted *m)
{
    struct viaduct *v = arg;
    struct answer *a = calloc(1, sizeof *a);
    (void)peer;
    if (!a) /* offered again in a while */
        return;
    a->v = v;
    a->offer = true;
    a->wanted = *m;
    if (loop_post(v->loop, deliver, a) < 0)
        free(a); /* offered again in a while */
}

static void host_fail(void *arg, int code, uint64_t step, const char *text)
{
    client_tell_failure(arg, code, step, text);
}

static void host_works(void *arg)
{
    ps_member_works(((struct viaduct *)arg)->member);
}

void embedded_ram_name(const struct viaduct *v, char out[160])
{
    snprintf(out, 160, "/viaduct-%s-%s-ram-%u", v->run.job, v->site, v->hello.who.index);
}

static void open_ram(struct viaduct *v)
{
    uint16_t rank = v->hello.who.index;
    char name[160];
    embedded_ram_name(v, name);
    struct err no_copy = ERR_INIT; /* it saves steps after a death, and no more */
    if (ps_ram_open(name, layout_hash(&v->layout), ps_state_floats(&v->plan, &v->declaration, rank),
                    host_works, v, &v->ram, &no_copy) < 0)
        log_warn(&v->log,
                 "cannot keep a copy of the weights in memory, so the run returns to its last "
                 "checkpoint if a rank dies: %s",
                 no_copy.text);
}

/* The loop's thread, not locked. */
static void add_ram(void *arg)
{
    struct viaduct *v = arg;
    if (v->ram)
        return;
    open_ram(v);
    if (v->ram)
        ps_host_use_ram(v->host, v->ram);
}

int embedded_gang_opened(struct viaduct *v, struct err *err)
{
    return v->host && loop_post(v->loop, add_ram, v) < 0
               ? err_set(err, ERR_NO_MEMORY, "no memory to copy the weights")
               : 0;
}

/* A predecessor's copy may become the base of this generation. */
static bool inherits_ram(const struct viaduct *v)
{
    char name[160];
    uint64_t version[2];
    uint32_t generation[2];
    embedded_ram_name(v, name);
    ps_ram_peek(name, layout_hash(&v->layout), version, generation);
    return version[0] || version[1];
}

int embedded_open(struct viaduct *v, struct err *err)
{
    uint16_t rank = v->hello.who.index;
    if (inherits_ram(v))
        open_ram(v);
    TRY(work_thread_open(v->loop, &v->disk, err));
    struct ps_host_config c = {.loop = v->loop,
                               .disk = v->disk,
                               .log = &v->log,
                               .plan = &v->plan,
                               .declaration = &v->declaration,
                               .run_dir = v->run.path,
                               .job = v->run.job,
                               .site = v->hello.who.site,
                               .slot = (uint8_t)rank,
                               .shard = (uint8_t)rank,
                               .instance = v->hello.who.instance,
                               .send = host_send,
                               .reply = host_reply,
                               .wanted = host_wanted,
                               .busy = host_busy,
                               .fail = host_fail,
                               .works = host_works,
                               .ram = v->ram,
                               .arg = v};
    return ps_host_open(&c, &v->host, err);
}
