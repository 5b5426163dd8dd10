/* The loop of a rank: what comes from the coordinator and from shards, and how the rank leaves. */
#include <signal.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/patience.h"
#include "client/membership_private.h"

#define TICK_MS 50
#define CROWDED_TICK_MS 200 /* less than a line of metrics waits for the values of ranks */
/* of the weights' bytes: what a rank's links carry both ways before they count */
#define WARM_PART 32
/* pulls are small, and a shard that was not ready yet knows nothing of them */
#define ASK_AGAIN_MS 250
/* after data went out: does the shard hold them? A message of some bytes, and rarer each time */
#define OFFER_MS 500
/* floats of an answer from the own site, where a whole piece is too much for one: 1 MiB */
#define NEAR_ELEMS (4ull * BLOCK_ELEMS)
/* from another site: 512 KiB. A version that is overtaken costs only what is under way */
#define PULL_ELEMS (2ull * BLOCK_ELEMS)
/* such answers under way: a link of 600 Mbit/s and 50 ms stays full */
#define PULL_WINDOW 8

static const struct layout *layout_of(const struct membership *m)
{
    return &m->offer.declaration->layout;
}

struct rank_config membership_core_config(const struct membership *m)
{
    const struct msg_plan *plan = &m->is.plan;
    struct rank_config c = {.site = m->is.who.site,
                            .index = m->is.who.index,
                            .instance = m->is.who.instance,
                            .embedded = plan->embedded,
                            .sparse = plan->own,
                            .shard_count = plan->shard_count,
                            .block_count = layout_of(m)->block_count,
                            .rounds = plan->rounds,
                            .ask_again_ms = ASK_AGAIN_MS,
                            .offer_ms = OFFER_MS,
                            .at_once = PS_BLOCKS_AT_ONCE,
                            .near_elems = NEAR_ELEMS,
                            .far_elems = PULL_ELEMS,
                            .window = PULL_WINDOW};
    for (unsigned s = 0; s < plan->shard_count; s++)
        ps_shard_blocks(layout_of(m), plan->shard_count, s, &c.shard[s].first, &c.shard[s].count);
    return c;
}

bool membership_is_member(const struct membership *m)
{
    const struct standing *is = &m->is;
    return is->have_view && is->have_plan &&
           is->view.gang[is->who.site].incarnation == is->who.instance;
}

bool membership_goes_on(const struct membership *m)
{
    return m->is.end.code == 0 && !m->is.stopping;
}

void membership_end(struct membership *m, const struct err *why)
{
    if (membership_goes_on(m))
        m->is.end = *why;
    if (m->offer.ops->ended)
        m->offer.ops->ended(m->offer.arg);
    membership_wake(m);
}

static void end_with(struct membership *m, int code, const char *text)
{
    struct err err = ERR_INIT;
    err_set(&err, code, "%s", text);
    membership_end(m, &err);
}

void membership_stop(struct membership *m)
{
    m->is.stopping = true;
}

/* ---- sending ---- */
void membership_send(struct membership *m, enum msg_type type, const void *msg,
                     const struct bytes *payload, unsigned pieces)
{
    ps_member_send(m->member, type, m->is.view.number, msg, payload, pieces);
}

bool membership_send_slot(struct membership *m, uint8_t slot, enum msg_type type, const void *msg,
                          const struct bytes *payload, unsigned pieces)
{
    return slot < SLOTS_LIMIT &&
           ps_peers_send(m->peers, slot, type, m->is.view.number, msg, payload, pieces);
}

const struct ps_peers *membership_peers(const struct membership *m)
{
    return m->peers;
}

struct rank_traffic membership_traffic(const struct membership *m)
{
    struct rank_traffic traffic = {0};
    for (uint8_t slot = 0; slot < m->is.view.slot_count && !m->is.plan.embedded; slot++) {
        traffic.received[slot] = ps_peers_received(m->peers, slot);
        traffic.queued |= ps_peers_queued(m->peers, slot) > 0 ? 1u << slot : 0;
    }
    return traffic;
}

void membership_works(struct membership *m)
{
    ps_member_works(m->member);
}

/* ---- the coordinator's messages ---- */
/* Another launch would be the same program, so the job ends. */
static void refuse_interface(struct membership *m)
{
    const char *text =
        m->offer.own_loop
            ? "the script keeps its own loop (viaduct.join with state=), but the spec lacks "
              "`parallel: script`; add that line and start a new run"
            : "the spec has `parallel: script`, but the program lets the parameter servers run its "
              "optimizer; remove that line and start a new run, or call viaduct.join(model, "
              "state=...) and run.average()";
    membership_tell_failure(m, ERR_JOB, 0, text);
    letters_send(m, false);
    end_with(m, ERR_JOB, text);
}

static uint32_t own_shards(const struct membership *m)
{
    if (!m->is.have_plan)
        return 0;
    return m->offer.ops->shards ? m->offer.ops->shards(m->offer.arg)
                                : UINT32_MAX >> (SHARDS_LIMIT - m->is.plan.shard_count);
}

/* Else each of a thousand ranks would have a connection to every server of every site. */
static void choose_peers(struct membership *m)
{
    const struct view *v = &m->is.view;
    uint32_t shards = own_shards(m), slots = 0;
    if (!m->offer.ops->shards)
        return;
    for (unsigned s = 0; s < v->shard_count; s++)
        for (unsigned k = 0; k < v->shard[s].copy_count && shards >> s & 1; k++)
            slots |= 1u << v->shard[s].copy[k].slot;
    ps_peers_only(m->peers, slots);
}

static void on_plan(struct membership *m, const struct msg_plan *plan)
{
    if (m->is.have_plan || m->is.end.code < 0)
        return;
    if (plan->own != m->offer.own_loop) {
        refuse_interface(m);
    } else if (plan->layout_hash != m->layout_hash) {
        end_with(m, ERR_JOB, "the run trains a different model than this rank declares");
    } else if (!plan->lanes || !plan->shard_count ||
               (!plan->own && (!plan->batch || !plan->samples_per_pass))) {
        end_with(m, ERR_CORRUPT, "the coordinator's plan has no lanes, shards or samples");
    } else {
        m->is.plan = *plan;
        m->is.have_plan = true;
        m->offer.ops->planned(m->offer.arg);
        choose_peers(m);
    }
}

/* A rank that has no lanes is given some when it says this. From then on a round waits for its
 * links, so what they have to learn they learn before. */
static void tell_ready(struct membership *m)
{
    const struct standing *is = &m->is;
    const struct view_gang *gang = &is->view.gang[is->who.site];
    if (!membership_is_member(m) || gang->lanes.lo < gang->lanes.hi)
        return;
    uint32_t shards = own_shards(m);
    size_t share = layout_of(m)->elems * sizeof(float) / WARM_PART / MAX(gang->ranks, 1) /
                   (size_t)MAX(__builtin_popcount(shards), 1);
    bool ready = true;
    for (unsigned s = 0; s < is->plan.shard_count; s++) {
        uint8_t primary = rank_primary_in(&is->view, s);
        if (!(shards >> s & 1))
            continue;
        ready = ps_peers_warmed(m->peers, primary, MIN(share, WARM_BYTES_MAX)) &&
                ps_peers_queued(m->peers, primary) == 0 && ready;
    }
    if (ready)
        membership_send(m, MSG_READY, &(struct msg_ready){.who = is->who}, NULL, 0);
}

static void on_view(struct membership *m, const struct msg_view *told)
{
    struct standing *is = &m->is;
    bool same = is->have_view && told->view.number == is->view.number;
    if (is->have_view && told->view.number < is->view.number)
        return;
    is->view = told->view;
    is->have_view = true;
    choose_peers(m);
    if (!is->plan.embedded)
        ps_peers_view(m->peers, told);
    if (is->view.gang[is->who.site].incarnation > is->who.instance) {
        end_with(m, ERR_ABORTED, "a newer launch of this site's ranks has replaced this process");
        return;
    }
    if (!same)
        m->offer.ops->viewed(m->offer.arg);
    tell_ready(m);
}

static void on_message(void *arg, enum msg_type type, void *msg, const uint8_t *payload,
                       size_t size)
{
    struct membership *m = arg;
    membership_lock(m);
    if (type == MSG_STOP) {
        m->is.stopping = true;
        m->is.stop_why = ((const struct msg_stop *)msg)->why;
    }
    if (type == MSG_PLAN)
        on_plan(m, msg);
    else if (type == MSG_VIEW)
        on_view(m, msg);
    else
        m->offer.ops->message(m->offer.arg, type, msg, payload, size);
    membership_wake(m);
    membership_unlock(m);
}

static void fill_join(void *arg, struct msg_join *join, struct bytes *payload)
{
    struct membership *m = arg;
    join->layout_hash = m->layout_hash;
    join->host = m->is.host_index;
    m->offer.ops->fill_join(m->offer.arg, join);
    *payload = (struct bytes){m->declaration_bytes, m->declaration_size};
}

static void on_linked(void *arg)
{
    struct membership *m = arg;
    letters_send(m, true);
    if (m->offer.ops->linked)
        m->offer.ops->linked(m->offer.arg);
}

static void heartbeat(void *arg, struct msg_heartbeat *beat)
{
    struct membership *m = arg;
    struct msg_stuck stuck = {.who = m->is.who};
    membership_lock(m);
    beat->wan_sent_bytes = ps_peers_wan_bytes(m->peers);
    beat->progress = atomic_load(&m->progress);
    uint32_t needed = m->offer.ops->heartbeat(m->offer.arg, beat);
    if (m->is.have_plan && beat->version >= m->is.plan.rounds) /* the end of the run waits for it */
        ps_member_beat_often(m->member);
    stuck.slots = ps_peers_stuck(m->peers, needed, &stuck.ms);
    if (stuck.slots)
        membership_send(m, MSG_STUCK, &stuck, NULL, 0);
    tell_ready(m);
    membership_unlock(m);
}

static void on_over(void *arg, const struct err *why)
{
    membership_lock(arg);
    membership_end(arg, why);
    membership_unlock(arg);
}

/* ---- shards ---- */
static void peer_silent(void *arg, struct process_id to, const struct link *link)
{
    ps_member_silence(((struct membership *)arg)->member, to, link);
}

static void peer_opened(void *arg, uint8_t slot)
{
    struct membership *m = arg;
    membership_lock(m);
    m->offer.ops->slot_linked(m->offer.arg, slot);
    tell_ready(m);
    membership_unlock(m);
}

static void peer_drained(void *arg, uint8_t slot)
{
    struct membership *m = arg;
    membership_lock(m);
    m->offer.ops->slot_drained(m->offer.arg, slot);
    membership_unlock(m);
}

static void peer_message(void *arg, uint8_t slot, uint32_t instance, enum msg_type type, void *msg,
                         const uint8_t *payload, size_t size)
{
    struct membership *m = arg;
    (void)instance;
    membership_lock(m);
    if (type == MSG_WARM)
        tell_ready(m);
    else
        m->offer.ops->slot_message(m->offer.arg, slot, type, msg, payload, size);
    membership_unlock(m);
}

/* ---- the thread ---- */
static void on_tick(void *arg)
{
    struct membership *m = arg;
    membership_lock(m);
    letters_send(m, false);
    membership_tell_values(m);
    m->offer.ops->tick(m->offer.arg);
    membership_unlock(m);
}

static void *serve(void *arg)
{
    loop_run(((struct membership *)arg)->is.loop);
    return NULL;
}

static int open_links(struct membership *m, struct err *err)
{
    struct standing *is = &m->is;
    TRY(loop_new(&is->loop, err));
    loop_use_rdma(is->loop, is->site, is->run.path, &m->log);
    struct ps_peers_config peers = {.loop = is->loop,
                                    .run = &is->run,
                                    .identity = is->identity,
                                    .hello = &m->hello,
                                    .log = &m->log,
                                    .own_slot = UINT8_MAX,
                                    .other_host = is->host_index > 0,
                                    .opened = peer_opened,
                                    .message = peer_message,
                                    .drained = m->offer.ops->slot_drained ? peer_drained : NULL,
                                    .silent = peer_silent,
                                    .arg = m};
    TRY(ps_peers_open(&peers, &m->peers, err));
    ps_peers_expect(m->peers, PS_QUEUE_MODELS * layout_of(m)->elems * sizeof(float));
    struct ps_member_config member = {.loop = is->loop,
                                      .run = &is->run,
                                      .identity = is->identity,
                                      .hello = &m->hello,
                                      .log = &m->log,
                                      .fill_join = fill_join,
                                      .linked = on_linked,
                                      .message = on_message,
                                      .heartbeat = heartbeat,
                                      .over = on_over,
                                      .arg = m};
    return ps_member_open(&member, &m->member, err);
}

static int start(struct membership *m, struct err *err)
{
    TRY(open_links(m, err));
    uint64_t tick_ms = patience_is_crowded() ? CROWDED_TICK_MS : TICK_MS;
    timer_start(m->is.loop, tick_ms, tick_ms, on_tick, m);
    /* Signals are for the trainer's own threads. */
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    int rc = pthread_create(&m->thread, NULL, serve, m);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (rc != 0)
        return err_errno(err, rc, "cannot start a thread");
    m->running = true;
    return 0;
}

int membership_join(struct membership *m, struct membership_offer offer, struct err *err)
{
    m->offer = offer;
    m->layout_hash = layout_hash(layout_of(m));
    TRY(declaration_encode(offer.declaration, &m->declaration_bytes, &m->declaration_size, err));
    failpoint(FAIL_WORKER_JOIN);
    TRY(start(m, err));
    membership_lock(m);
    while (membership_goes_on(m) && !membership_is_member(m))
        membership_wait(m);
    int rc = m->is.end.code;
    if (rc < 0)
        *err = m->is.end;
    else if (m->is.stopping && !m->is.have_plan)
        rc = err_set(err, ERR_ABORTED, "the run ended before this rank could join");
    membership_unlock(m);
    if (rc == 0)
        log_info(&m->log, "joined as rank %u, incarnation %u, pid %d", m->is.who.index,
                 m->is.who.instance, (int)getpid());
    return rc;
}

static void stop_loop(void *loop)
{
    loop_stop(loop);
}

/* What was queued goes out before the loop ends. */
static void say_goodbye(void *arg)
{
    struct membership *m = arg;
    struct msg_heartbeat last = {.who = m->is.who};
    heartbeat(m, &last);
    on_tick(m);
    ps_member_send(m->member, MSG_HEARTBEAT, 0, &last, NULL, 0);
    if (m->is.end.code == 0 && m->finished)
        ps_member_send(m->member, MSG_LEAVE, 0, &(struct msg_leave){.who = m->is.who}, NULL, 0);
    timer_start(m->is.loop, 20, 0, stop_loop, m->is.loop);
}

void membership_leave(struct membership *m, bool finished)
{
    if (!m || !m->running)
        return;
    m->finished = finished;
    while (loop_post(m->is.loop, say_goodbye, m) < 0)
        nanosleep(&(struct timespec){0, 1000000}, NULL);
    pthread_join(m->thread, NULL);
    m->running = false;
}
