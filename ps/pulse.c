#include "ps/pulse.h"

#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <time.h>

#include "lib/base/base.h"
#include "lib/base/patience.h"

#define REDIAL_MS 2000

struct pulse {
    const struct rundir *run;
    const struct identity *identity;
    struct msg_hello hello;
    clockid_t watched; /* the CPU time of the loop's thread */
    pthread_t thread;
    /* written by the loop's thread */
    atomic_bool wanted;
    atomic_uint joins;
    atomic_ullong beat_ms, works, version, wan_sent_bytes, progress;
    /* the pulse's own */
    struct loop *loop;
    struct link *link;
    bool open;
    unsigned dialled_for; /* that many joins */
    uint64_t dial_at_ms;
    struct pulse_watch watch;
};

bool pulse_due(struct pulse_watch *w, uint64_t now_ms, struct pulse_signs signs)
{
    if (signs.beat_ms != w->vouched.beat_ms) {
        *w = (struct pulse_watch){signs, signs.beat_ms, signs.beat_ms};
        return false;
    }
    if (now_ms < w->sent_ms + HEARTBEAT_MS + PULSE_LOOK_MS)
        return false;
    if (signs.works != w->vouched.works)
        w->progress_ms = now_ms;
    else if (signs.cpu_ns == w->vouched.cpu_ns || now_ms - w->progress_ms > PULSE_SPIN_MS)
        return false;
    w->vouched = signs;
    w->sent_ms = now_ms;
    return true;
}

/* ---- its link ---- */
static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct pulse *p = arg;
    p->open = peer->who.role == ROLE_COORDINATOR;
    if (!p->open)
        link_close(link);
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *msg,
                       const uint8_t *payload, size_t payload_size)
{
    (void)arg, (void)type, (void)msg, (void)payload, (void)payload_size;
    link_close(link); /* nothing comes this way */
}

/* The loop's own link tells why the coordinator is gone. */
static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct pulse *p = arg;
    (void)link, (void)why;
    p->link = NULL;
    p->open = false;
}

static void dial(struct pulse *p)
{
    static const struct link_ops ops = {on_opened, on_message, on_closed};
    char address[ADDRESS_LIMIT];
    struct err err = ERR_INIT;
    if (rundir_coordinator(p->run, "tls", address, &err) < 0 ||
        net_dial(p->loop, address, p->identity, &p->hello, &ops, p, &p->link, &err) < 0)
        p->link = NULL;
}

/* ---- its thread ---- */
static void look(void *arg)
{
    struct pulse *p = arg;
    struct timespec cpu;
    struct err unused = ERR_INIT;
    if (!atomic_load(&p->wanted) || clock_gettime(p->watched, &cpu) != 0)
        return;
    struct pulse_signs signs = {atomic_load(&p->beat_ms), atomic_load(&p->works),
                                (uint64_t)cpu.tv_sec * 1000000000 + (uint64_t)cpu.tv_nsec};
    uint64_t now_ms = clock_now_ms();
    unsigned joins = atomic_load(&p->joins);
    /* What ended the loop's link may have silenced this one too. */
    if (p->link && p->dialled_for != joins)
        link_close(p->link);
    if (!p->link && now_ms >= p->dial_at_ms) {
        p->dialled_for = joins;
        p->dial_at_ms = now_ms + REDIAL_MS;
        dial(p);
    }
    if (!p->open || !pulse_due(&p->watch, now_ms, signs))
        return;
    struct msg_heartbeat m = {.who = p->hello.who,
                              .version = atomic_load(&p->version),
                              .wan_sent_bytes = atomic_load(&p->wan_sent_bytes),
                              .progress = atomic_load(&p->progress)};
    link_send(p->link, MSG_HEARTBEAT, 0, &m, NULL, 0, &unused);
}

static void *serve(void *arg)
{
    loop_run(((struct pulse *)arg)->loop);
    return NULL;
}

static int start(struct pulse *p, struct err *err)
{
    int rc = pthread_getcpuclockid(pthread_self(), &p->watched);
    if (rc != 0)
        return err_errno(err, rc, "cannot read the CPU time of a thread");
    TRY(loop_new(&p->loop, err));
    uint64_t look_ms = patience_is_crowded() ? HEARTBEAT_MS : PULSE_LOOK_MS;
    timer_start(p->loop, PULSE_LOOK_MS, look_ms, look, p);
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    rc = pthread_create(&p->thread, NULL, serve, p);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (rc == 0)
        return 0;
    loop_free(p->loop);
    return err_errno(err, rc, "cannot start a thread");
}

int pulse_open(const struct rundir *run, const struct identity *identity,
               const struct msg_hello *hello, struct pulse **out, struct err *err)
{
    struct pulse *p = calloc(1, sizeof *p);
    if (!p)
        return err_set(err, ERR_NO_MEMORY, "no memory for a thread");
    p->run = run;
    p->identity = identity;
    p->hello = *hello;
    p->hello.features = FEATURE_PULSE;
    atomic_store(&p->beat_ms, clock_now_ms());
    if (start(p, err) < 0) {
        free(p);
        return err->code;
    }
    *out = p;
    return 0;
}

void pulse_want(struct pulse *p, bool wanted)
{
    if (!p)
        return;
    atomic_fetch_add(&p->joins, wanted);
    atomic_store(&p->wanted, wanted);
}

void pulse_beat(struct pulse *p, const struct msg_heartbeat *sent)
{
    if (!p)
        return;
    atomic_store(&p->version, sent->version);
    atomic_store(&p->wan_sent_bytes, sent->wan_sent_bytes);
    atomic_store(&p->progress, sent->progress);
    atomic_store(&p->beat_ms, clock_now_ms());
}

void pulse_works(struct pulse *p)
{
    if (p)
        atomic_fetch_add_explicit(&p->works, 1, memory_order_relaxed);
}

static void stop(void *loop)
{
    loop_stop(loop);
}

void pulse_close(struct pulse *p)
{
    if (!p)
        return;
    while (loop_post(p->loop, stop, p->loop) < 0)
        nanosleep(&(struct timespec){0, 1000000}, NULL);
    pthread_join(p->thread, NULL);
    loop_free(p->loop);
    free(p);
}
