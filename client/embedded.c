/* A rank that holds a shard itself, because the run has no parameter servers: how the shard's host
 * talks to this rank and to the coordinator. */
#include "client/embedded_private.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

bool embedded_send(struct embedded *e, uint8_t slot, enum msg_type type, const void *m,
                   const struct bytes *payload, unsigned pieces)
{
    size_t size = 0;
    if (!e->host || slot != e->is->who.index)
        return false;
    for (unsigned i = 0; i < pieces; i++)
        size += payload[i].size;
    if (size > e->scratch_size) {
        uint8_t *more = realloc(e->scratch, size);
        if (!more)
            return false;
        e->scratch = more;
        e->scratch_size = size;
    }
    size_t at = 0;
    for (unsigned i = 0; i < pieces; i++) {
        memcpy(e->scratch + at, payload[i].data, payload[i].size);
        at += payload[i].size;
    }
    ps_host_message(e->host, (uint8_t)e->is->who.index, e->is->who.instance, e, type, m, e->scratch,
                    size);
    return true;
}

static void host_send(void *arg, uint8_t slot, enum msg_type type, const void *m,
                      const struct bytes *payload, unsigned pieces)
{
    struct embedded *e = arg;
    if (slot == PS_TO_COORDINATOR)
        membership_send(e->config.member, type, m, payload, pieces);
}

/* Posted, because the host is in the middle of its own actions. */
struct answer {
    struct embedded *e;
    bool offer; /* of an offer: `wanted`; else of a pull */
    struct msg_wanted wanted;
    struct msg_pullreply m;
    size_t size;
    uint8_t payload[];
};

static void deliver(void *arg)
{
    struct answer *a = arg;
    const struct embedded_config *c = &a->e->config;
    uint8_t slot = (uint8_t)a->e->is->who.index;
    membership_lock(c->member);
    if (a->offer)
        c->answer(c->arg, slot, MSG_WANTED, &a->wanted, NULL, 0);
    else
        c->answer(c->arg, slot, MSG_PULLREPLY, &a->m, a->payload, a->size);
    membership_unlock(c->member);
    a->e->answers_posted -= !a->offer;
    free(a);
}

static void host_reply(void *arg, void *peer, const struct msg_pullreply *m,
                       const struct bytes *payload, unsigned pieces)
{
    struct embedded *e = arg;
    size_t size = 0;
    for (unsigned i = 0; i < pieces; i++)
        size += payload[i].size;
    struct answer *a = malloc(sizeof *a + size);
    (void)peer;
    if (!a) /* asked again in a while */
        return;
    a->e = e;
    a->offer = false;
    a->m = *m;
    a->size = 0;
    for (unsigned i = 0; i < pieces; i++) {
        memcpy(a->payload + a->size, payload[i].data, payload[i].size);
        a->size += payload[i].size;
    }
    if (loop_post(e->is->loop, deliver, a) < 0)
        free(a); /* asked again in a while */
    else
        e->answers_posted++;
}

/* A large answer takes so long to copy that the rank asks again before it is delivered. */
static bool host_busy(void *arg, void *peer)
{
    (void)peer;
    return ((struct embedded *)arg)->answers_posted > 0;
}

static void host_wanted(void *arg, void *peer, const struct msg_wanted *m)
{
    struct embedded *e = arg;
    struct answer *a = calloc(1, sizeof *a);
    (void)peer;
    if (!a) /* offered again in a while */
        return;
    a->e = e;
    a->offer = true;
    a->wanted = *m;
    if (loop_post(e->is->loop, deliver, a) < 0)
        free(a); /* offered again in a while */
}

static void host_fail(void *arg, int code, uint64_t step, const char *text)
{
    membership_tell_failure(((struct embedded *)arg)->config.member, code, step, text);
}

static void host_works(void *arg)
{
    membership_works(((struct embedded *)arg)->config.member);
}

static void ram_name(const struct embedded *e, char out[160])
{
    snprintf(out, 160, "/viaduct-%s-%s-ram-%u", e->is->run.job, e->is->site, e->is->who.index);
}

static void open_ram(struct embedded *e)
{
    uint16_t rank = e->is->who.index;
    char name[160];
    ram_name(e, name);
    struct err no_copy = ERR_INIT; /* it saves steps after a death, and no more */
    if (ps_ram_open(name, layout_hash(&e->config.declaration->layout),
                    ps_state_floats(&e->is->plan, e->config.declaration, rank), host_works, e,
                    &e->ram, &no_copy) < 0)
        log_warn(e->is->log,
                 "cannot keep a copy of the weights in memory, so the run returns to its last "
                 "checkpoint if a rank dies: %s",
                 no_copy.text);
}

/* The loop's thread, not locked. */
static void add_ram(void *arg)
{
    struct embedded *e = arg;
    if (e->ram)
        return;
    open_ram(e);
    if (e->ram)
        ps_host_use_ram(e->host, e->ram);
}

int embedded_gang_opened(struct embedded *e, struct err *err)
{
    return e->host && loop_post(e->is->loop, add_ram, e) < 0
               ? err_set(err, ERR_NO_MEMORY, "no memory to copy the weights")
               : 0;
}

/* A predecessor's copy may become the base of this generation. */
static bool inherits_ram(const struct embedded *e)
{
    char name[160];
    uint64_t version[2];
    uint32_t generation[2];
    ram_name(e, name);
    ps_ram_peek(name, layout_hash(&e->config.declaration->layout), version, generation);
    return version[0] || version[1];
}

static int open_host(struct embedded *e, struct err *err)
{
    uint16_t rank = e->is->who.index;
    if (inherits_ram(e))
        open_ram(e);
    TRY(work_thread_open(e->is->loop, &e->disk, err));
    struct ps_host_config c = {.loop = e->is->loop,
                               .disk = e->disk,
                               .log = e->is->log,
                               .plan = &e->is->plan,
                               .declaration = e->config.declaration,
                               .run_dir = e->is->run.path,
                               .job = e->is->run.job,
                               .site = e->is->who.site,
                               .slot = (uint8_t)rank,
                               .shard = (uint8_t)rank,
                               .instance = e->is->who.instance,
                               .send = host_send,
                               .reply = host_reply,
                               .wanted = host_wanted,
                               .busy = host_busy,
                               .fail = host_fail,
                               .works = host_works,
                               .ram = e->ram,
                               .arg = e};
    return ps_host_open(&c, &e->host, err);
}

/* ---- the coordinator ---- */
void embedded_fill_join(const struct embedded *e, struct msg_join *join)
{
    char name[160];
    ram_name(e, name);
    ps_ram_peek(name, join->layout_hash, join->ram_version, join->ram_generation);
}

void embedded_linked(struct embedded *e)
{
    struct msg_part part[32];
    if (!e->host)
        return;
    unsigned n = ps_host_parts(e->host, part, ARRAY_LEN(part));
    for (unsigned i = 0; i < n; i++)
        membership_send(e->config.member, MSG_PART, &part[i], NULL, 0);
    ps_host_linked(e->host, PS_TO_COORDINATOR);
}

void embedded_planned(struct embedded *e)
{
    struct err err = ERR_INIT;
    if (e->is->plan.embedded && open_host(e, &err) < 0)
        membership_tell_failure(e->config.member, err.code, 0, err.text);
    if (e->is->have_view)
        embedded_viewed(e);
}

void embedded_viewed(struct embedded *e)
{
    if (e->host)
        ps_host_view(e->host, &e->is->view);
}

void embedded_message(struct embedded *e, enum msg_type type, const void *m, const uint8_t *payload,
                      size_t size)
{
    if (e->host)
        ps_host_message(e->host, PS_TO_COORDINATOR, 0, NULL, type, m, payload, size);
}

void embedded_tick(struct embedded *e)
{
    if (e->host)
        ps_host_tick(e->host);
    embedded_watch_gpu(e);
}

uint64_t embedded_saved_bytes(const struct embedded *e)
{
    return e->host ? ps_host_saved(e->host) : 0;
}

bool embedded_held(struct embedded *e, struct step_times *out)
{
    return e->host && ps_host_held(e->host, out);
}

/* ---- beginning and end ---- */
/* Before this rank joins and offers them, so that the coordinator chooses an older version or the
 * checkpoint. */
static void drop_damaged_ram(const struct embedded *e)
{
    char name[160];
    ram_name(e, name);
    if (ps_ram_drop_damaged(name))
        log_warn(e->is->log, "a copy of the weights in memory is damaged; the run continues from "
                             "an older copy or from its last checkpoint");
}

int embedded_new(const struct embedded_config *config, struct embedded **out, struct err *err)
{
    struct embedded *e = *out = calloc(1, sizeof *e);
    if (!e)
        return err_set(err, ERR_NO_MEMORY, "no memory for this rank's shard");
    e->config = *config;
    e->is = membership_standing(config->member);
    drop_damaged_ram(e);
    return config->has_gpu ? embedded_read_wish(e, err) : 0;
}

void embedded_finish_writing(struct embedded *e)
{
    if (e)
        work_thread_close(e->disk);
}

void embedded_free(struct embedded *e)
{
    if (!e)
        return;
    ps_host_close(e->host);
    ps_ram_close(e->ram);
    free(e->scratch);
    free(e);
}
