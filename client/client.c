/* The loop of a rank: what comes from the coordinator and from shards, and how the rank leaves. */
#include "client/client.h"

#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define TICK_MS 50
/* of the weights' bytes: what a rank's links carry both ways before they count */
#define WARM_PART 32
#define FLUSH_MS 1500 /* for the last words of a failing rank */

int client_misused(const struct viaduct *v, struct viaduct_error *out, const char *when)
{
    struct err err = ERR_INIT;
    err_set(&err, ERR_USAGE, "%s",
            v ? when : "no run: call this function after viaduct_join and before viaduct_leave");
    return client_error(out, &err);
}

void client_end(struct viaduct *v, const struct err *why)
{
    if (v->end.code == 0 && !v->stopping)
        v->end = *why;
    if (v->coll)
        coll_abort(v->coll);
    else if (v->segment[0])
        coll_abort_segment(v->segment); /* the trainer waits in there for the other ranks */
    pthread_cond_broadcast(&v->wake);
}

static void end_with(struct viaduct *v, int code, const char *text)
{
    struct err err = ERR_INIT;
    err_set(&err, code, "%s", text);
    client_end(v, &err);
}

bool client_is_member(const struct viaduct *v)
{
    const struct view_gang *g = &v->view.view.gang[v->hello.who.site];
    return v->have_view && v->have_plan && g->incarnation == v->hello.who.instance;
}

/* ---- sending ---- */
bool client_send(struct viaduct *v, uint8_t slot, enum msg_type type, const void *m,
                 const struct bytes *payload, unsigned pieces)
{
    if (slot == UINT8_MAX)
        return false;
    if (!v->plan.embedded)
        return ps_peers_send(v->peers, slot, type, v->view.view.number, m, payload, pieces);
    return v->host && slot == v->hello.who.index && embedded_send(v, type, m, payload, pieces);
}

void client_tell_failure(struct viaduct *v, int code, uint64_t step, const char *text)
{
    struct msg_failed *m = &v->failed;
    *m = (struct msg_failed){.who = v->hello.who, .code = code, .step = step};
    snprintf(m->text, sizeof m->text, "%.*s", (int)sizeof m->text - 1, text);
    log_error(&v->log, "%s", text);
    ps_member_send(v->member, MSG_FAILED, v->view.view.number, m, NULL, 0);
}

/* ---- the coordinator's messages ---- */
static void on_plan(struct viaduct *v, const struct msg_plan *m)
{
    struct err err = ERR_INIT;
    if (v->have_plan)
        return;
    if (m->layout_hash != layout_hash(&v->layout)) {
        end_with(v, ERR_JOB, "the run trains a different model than this rank declares");
        return;
    }
    if (!m->lanes || !m->shard_count || !m->batch || !m->samples_per_pass) {
        end_with(v, ERR_CORRUPT, "the coordinator's plan has no lanes, shards or samples");
        return;
    }
    v->plan = *m;
    v->have_plan = true;
    if (m->embedded && embedded_open(v, &err) < 0)
        client_tell_failure(v, err.code, 0, err.text);
}

/* A rank that has no lanes is given some when it says this. From then on a round waits for its
 * links, so what they have to learn they learn before. */
static void tell_ready(struct viaduct *v)
{
    const struct view_gang *gang = &v->view.view.gang[v->hello.who.site];
    struct msg_ready m = {.who = v->hello.who};
    if (!client_is_member(v) || !v->have_plan || gang->lanes.lo < gang->lanes.hi)
        return;
    size_t share = v->layout.elems * sizeof(float) / WARM_PART / MAX(gang->ranks, 1) /
                   MAX(v->plan.shard_count, 1);
    bool ready = true;
    for (unsigned s = 0; s < v->plan.shard_count; s++)
        ready = ps_peers_warmed(v->peers, rank_primary(&v->core, s), MIN(share, WARM_BYTES_MAX)) &&
                ps_peers_queued(v->peers, rank_primary(&v->core, s)) == 0 && ready;
    if (ready)
        ps_member_send(v->member, MSG_READY, v->view.view.number, &m, NULL, 0);
}

static void on_view(struct viaduct *v, const struct msg_view *m)
{
    const struct view_gang *g = &m->view.gang[v->hello.who.site];
    bool older = v->have_view && m->view.number < v->view.view.number,
         same = v->have_view && m->view.number == v->view.view.number;
    if (older)
        return;
    v->view = *m;
    v->have_view = true;
    if (!v->plan.embedded)
        ps_peers_view(v->peers, m);
    if (g->incarnation > v->hello.who.instance) {
        end_with(v, ERR_ABORTED, "a newer launch of this site's workers has replaced this process");
        return;
    }
    if (v->host && !same)
        ps_host_view(v->host, &v->view.view);
    if (!same)
        rounds_view(v);
    tell_ready(v);
    pthread_cond_broadcast(&v->wake);
}

static void on_gang(struct viaduct *v, const struct msg_gang *m)
{
    if (v->have_gang || m->site != v->hello.who.site || m->incarnation != v->hello.who.instance ||
        v->hello.who.index >= m->rank_count)
        return;
    v->gang = *m;
    v->have_gang = true;
}

static void on_message(void *arg, enum msg_type type, void *m, const uint8_t *payload, size_t size)
{
    struct viaduct *v = arg;
    pthread_mutex_lock(&v->lock);
    if (type == MSG_PLAN) {
        bool had = v->have_plan;
        on_plan(v, m);
        if (v->host && v->have_view && !had)
            ps_host_view(v->host, &v->view.view);
    } else if (type == MSG_VIEW) {
        on_view(v, m);
    } else if (type == MSG_GANG) {
        on_gang(v, m);
    } else if (type == MSG_STOP) {
        v->stopping = true;
        if (!v->coll && v->segment[0])
            coll_abort_segment(v->segment);
    } else if ((type == MSG_COMMIT || type == MSG_SUM || type == MSG_SAVE) && v->host) {
        ps_host_message(v->host, PS_TO_COORDINATOR, 0, NULL, type, m, payload, size);
    }
    pthread_cond_broadcast(&v->wake);
    pthread_mutex_unlock(&v->lock);
}

static void fill_join(void *arg, struct msg_join *join, struct bytes *payload)
{
    struct viaduct *v = arg;
    char name[160];
    embedded_ram_name(v, name);
    join->layout_hash = layout_hash(&v->layout);
    join->samples_per_pass = v->samples_per_pass;
    join->every = v->every;
    snprintf(join->data_sha256, sizeof join->data_sha256, "%s", v->declaration.data_sha256);
    snprintf(join->kernels, sizeof join->kernels, "%s", v->kernels);
    join->host = v->host_index;
    if (v->port)
        snprintf(join->address_tls, sizeof join->address_tls, "%s", coll_port_address(v->port));
    ps_ram_peek(name, join->layout_hash, join->ram_version, join->ram_generation);
    *payload = (struct bytes){v->declaration_bytes, v->declaration_size};
}

static void on_linked(void *arg)
{
    struct viaduct *v = arg;
    struct msg_part part[32];
    if (v->failed.code < 0)
        ps_member_send(v->member, MSG_FAILED, v->view.view.number, &v->failed, NULL, 0);
    if (!v->host)
        return;
    unsigned n = ps_host_parts(v->host, part, ARRAY_LEN(part));
    for (unsigned i = 0; i < n; i++)
        ps_member_send(v->member, MSG_PART, v->view.view.number, &part[i], NULL, 0);
    ps_host_linked(v->host, PS_TO_COORDINATOR);
}

static void heartbeat(void *arg, struct msg_heartbeat *m)
{
    struct viaduct *v = arg;
    pthread_mutex_lock(&v->lock);
    m->version = v->step.finished ? v->plan.rounds : v->version;
    m->wan_sent_bytes = ps_peers_wan_bytes(v->peers);
    m->progress = atomic_load(&v->progress) + (v->host ? ps_host_saved(v->host) : 0);
    snapshots_tell(v, true);
    struct msg_stuck stuck = {.who = v->hello.who};
    stuck.slots = ps_peers_stuck(v->peers, rank_needs(&v->core), &stuck.ms);
    if (stuck.slots)
        ps_member_send(v->member, MSG_STUCK, v->view.view.number, &stuck, NULL, 0);
    tell_ready(v);
    pthread_mutex_unlock(&v->lock);
}

static void on_over(void *arg, const struct err *why)
{
    struct viaduct *v = arg;
    pthread_mutex_lock(&v->lock);
    client_end(v, why);
    pthread_mutex_unlock(&v->lock);
}

/* ---- shards ---- */
static void peer_silent(void *arg, struct process_id to, const struct link *link)
{
    ps_member_silence(((struct viaduct *)arg)->member, to, link);
}

static void peer_opened(void *arg, uint8_t slot)
{
    struct viaduct *v = arg;
    pthread_mutex_lock(&v->lock);
    rounds_linked(v, slot);
    tell_ready(v);
    pthread_mutex_unlock(&v->lock);
}

static void peer_message(void *arg, uint8_t slot, uint32_t instance, enum msg_type type, void *m,
                         const uint8_t *payload, size_t size)
{
    struct viaduct *v = arg;
    (void)instance;
    pthread_mutex_lock(&v->lock);
    if (type == MSG_PULLREPLY)
        rounds_reply(v, m, payload, size);
    else if (type == MSG_WANTED)
        rounds_wanted(v, slot, m);
    else if (type == MSG_WARM)
        tell_ready(v);
    pthread_mutex_unlock(&v->lock);
}

static void on_tick(void *arg)
{
    struct viaduct *v = arg;
    pthread_mutex_lock(&v->lock);
    if (v->host)
        ps_host_tick(v->host);
    embedded_watch_gpu(v);
    rounds_tick(v);
    snapshots_tell(v, false);
    times_tell(v);
    pthread_mutex_unlock(&v->lock);
}

static void *serve(void *arg)
{
    struct viaduct *v = arg;
    loop_run(v->loop);
    return NULL;
}

int client_start(struct viaduct *v, struct err *err)
{
    TRY(loop_new(&v->loop, err));
    loop_use_rdma(v->loop, v->site, v->run.path, &v->log);
    struct ps_peers_config peers = {.loop = v->loop,
                                    .run = &v->run,
                                    .identity = v->identity,
                                    .hello = &v->hello,
                                    .log = &v->log,
                                    .own_slot = UINT8_MAX,
                                    .other_host = v->host_index > 0,
                                    .opened = peer_opened,
                                    .message = peer_message,
                                    .silent = peer_silent,
                                    .arg = v};
    TRY(ps_peers_open(&peers, &v->peers, err));
    ps_peers_expect(v->peers, PS_QUEUE_MODELS * v->layout.elems * sizeof(float));
    struct ps_member_config member = {.loop = v->loop,
                                      .run = &v->run,
                                      .identity = v->identity,
                                      .hello = &v->hello,
                                      .log = &v->log,
                                      .fill_join = fill_join,
                                      .linked = on_linked,
                                      .message = on_message,
                                      .heartbeat = heartbeat,
                                      .over = on_over,
                                      .arg = v};
    TRY(ps_member_open(&member, &v->member, err));
    timer_start(v->loop, TICK_MS, TICK_MS, on_tick, v);
    /* Signals are for the trainer's own threads. */
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    int rc = pthread_create(&v->thread, NULL, serve, v);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (rc != 0)
        return err_errno(err, rc, "cannot start a thread");
    v->running = true;
    return 0;
}

/* ---- the end ---- */
/* What was queued goes out before the loop ends. */
static void say_goodbye(void *arg)
{
    struct viaduct *v = arg;
    struct msg_leave m = {.who = v->hello.who};
    struct msg_heartbeat last = {.who = v->hello.who};
    heartbeat(v, &last);
    pthread_mutex_lock(&v->lock);
    times_tell(v);
    pthread_mutex_unlock(&v->lock);
    ps_member_send(v->member, MSG_HEARTBEAT, 0, &last, NULL, 0);
    if (v->end.code == 0 && v->step.finished)
        ps_member_send(v->member, MSG_LEAVE, 0, &m, NULL, 0);
    timer_start(v->loop, 20, 0, (void (*)(void *))loop_stop, v->loop);
}

void viaduct_leave(struct viaduct *v)
{
    if (!v)
        return;
    if (v->running) {
        while (loop_post(v->loop, say_goodbye, v) < 0)
            nanosleep(&(struct timespec){0, 1000000}, NULL);
        pthread_join(v->thread, NULL);
    }
    work_thread_close(v->disk);
    if (v->loop)
        loop_free(v->loop);
    ps_member_close(v->member);
    ps_peers_close(v->peers);
    client_close_memory(v);
    coll_port_close(v->port);
    ps_host_close(v->host);
    ps_ram_close(v->ram);
    shm_let_go(&v->shm);
    identity_free(v->identity);
    declaration_fini(&v->declaration);
    free(v->declaration_bytes);
    free(v->parts);
    free(v->held);
    free(v->block);
    free(v->seed);
    free(v->encoded);
    free(v->settings.group);
    free(v->scratch);
    free(v->given);
    log_close(&v->log);
    pthread_mutex_destroy(&v->lock);
    pthread_cond_destroy(&v->wake);
    free(v);
}

static void send_failure(void *arg)
{
    struct viaduct *v = arg;
    pthread_mutex_lock(&v->lock);
    struct msg_failed m = v->given_up;
    pthread_mutex_unlock(&v->lock);
    client_tell_failure(v, m.code, m.step, m.text);
}

void viaduct_fail(struct viaduct *v, int code, const char *text)
{
    struct timespec until;
    if (!v)
        return;
    pthread_mutex_lock(&v->lock);
    v->given_up = (struct msg_failed){.code = code < 0 ? code : ERR_JOB, .step = v->version};
    snprintf(v->given_up.text, sizeof v->given_up.text, "%.*s", TEXT_LIMIT - 1,
             text ? text : "the training program reported a failure without a reason");
    pthread_mutex_unlock(&v->lock);
    if (loop_post(v->loop, send_failure, v) < 0)
        return;
    pthread_mutex_lock(&v->lock);
    clock_gettime(CLOCK_MONOTONIC, &until);
    until.tv_sec += FLUSH_MS / 1000;
    until.tv_nsec += FLUSH_MS % 1000 * 1000000l;
    if (until.tv_nsec >= 1000000000l) {
        until.tv_sec++;
        until.tv_nsec -= 1000000000l;
    }
    /* the coordinator answers with STOP */
    while (!v->stopping && pthread_cond_timedwait(&v->wake, &v->lock, &until) == 0)
        ;
    pthread_mutex_unlock(&v->lock);
}

uint64_t viaduct_elements(const struct viaduct *v)
{
    return v ? v->layout.elems : 0;
}
uint64_t viaduct_offset(const struct viaduct *v, uint32_t tensor)
{
    return v && tensor < v->layout.tensor_count ? v->layout.tensors[tensor].offset : UINT64_MAX;
}
uint32_t viaduct_lanes(const struct viaduct *v)
{
    return v ? v->plan.lanes : 0;
}
uint32_t viaduct_batch(const struct viaduct *v)
{
    return v ? v->plan.batch : 0;
}
uint64_t viaduct_seed(const struct viaduct *v)
{
    return v ? v->plan.seed : 0;
}
uint32_t viaduct_api_version(void)
{
    return VIADUCT_API_VERSION;
}
uint64_t viaduct_order(uint64_t seed, uint64_t samples_per_pass, uint32_t pass, uint64_t position)
{
    return samples_per_pass ? sample_at(seed, samples_per_pass, pass, position % samples_per_pass)
                            : 0;
}
uint64_t viaduct_sample(const struct viaduct *v, uint64_t position)
{
    return v ? viaduct_order(v->plan.seed, v->plan.samples_per_pass, v->step.pass, position) : 0;
}
