/* A joined site of an own loop keeps what a takeover needs: its seals, and the mirror of the log.
 * When its folder follows another leader, the agent ends, and `viaduct join` starts the next.
 *
 * An agent that ends without a coordinator protects its seals for a day. So does an agent whose
 * coordinator has seen no training, because such a coordinator saves nothing. An agent that follows
 * a new hub leaves a mark, so an old coordinator on its host clears none of its seals. */
#include <time.h>

#include "run/agent/agent_private.h"

#define WRITE_MS 10000
#define PENDING_MS 30000
#define LOOK_NS 20000000
#define SEALS_S 86400 /* for somebody to notice that the coordinator is lost */

static bool may_change(const struct agent *a)
{
    return agent_is_visiting() && a->job.spec.mode != MODE_LANES;
}

int leader_begin(struct agent *a, struct err *err)
{
    struct promise p;
    struct err ignored = ERR_INIT; /* the next message replaces a damaged mirror */
    if (!agent_is_visiting())
        return 0;
    (void)mirror_read(a->run.path, &a->leader.mirror, &ignored);
    for (uint64_t began_ms = clock_now_ms(); clock_now_ms() - began_ms < PENDING_MS;
         nanosleep(&(struct timespec){0, LOOK_NS}, NULL)) {
        TRY(promise_read(a->run.path, &p, err));
        a->leader.number = p.leader;
        if (p.leader)
            shm_mark_taken_over(a->run.job);
        if (!promise_is_pending(&p))
            return 0;
    }
    return err_set(err, ERR_USAGE,
                   "the change to the new hub was interrupted; repeat `viaduct join`");
}

static uint32_t promised_leader(const struct agent *a)
{
    struct promise p;
    struct err ignored = ERR_INIT;
    return promise_read(a->run.path, &p, &ignored) == 0 ? p.leader : a->leader.number;
}

bool leader_has_changed(const struct agent *a)
{
    return agent_is_visiting() && promised_leader(a) != a->leader.number;
}

/* Runs `work` in a thread, because a slow disk must not delay heartbeats. */
bool leader_ask_thread(struct agent *a, void (*work)(void *arg), void (*done)(void *arg))
{
    struct leader *l = &a->leader;
    struct err err = ERR_INIT;
    return (l->thread || work_thread_open(a->loop, &l->thread, &err) == 0) &&
           work_thread_ask(l->thread, work, done, a, &err) == 0;
}

static void end_unless_led_by(struct agent *a, uint32_t leader)
{
    if (a->stopping || leader == a->leader.number)
        return;
    log_info(&a->log, "another hub has taken the run over; this site's processes start again");
    agent_give_up(a, err_exit_code(ERR_CONFLICT));
}

static void read_promise(void *arg)
{
    struct agent *a = arg;
    a->leader.promised = promised_leader(a);
}

static void on_read(void *arg)
{
    struct agent *a = arg;
    a->leader.is_reading = false;
    end_unless_led_by(a, a->leader.promised);
}

void leader_look(struct agent *a)
{
    if (!may_change(a) || a->stopping)
        return;
    if (!a->joined)
        end_unless_led_by(a, promised_leader(a));
    else if (!a->leader.is_reading)
        a->leader.is_reading = leader_ask_thread(a, read_promise, on_read);
}

static void write_mirror(void *arg)
{
    struct agent *a = arg;
    struct err ignored = ERR_INIT; /* it only says less */
    (void)mirror_write(a->run.path, &a->leader.writing, &ignored);
}

static void on_written(void *arg)
{
    struct agent *a = arg;
    a->leader.busy = false;
    leader_store(a);
}

void leader_store(struct agent *a)
{
    struct leader *l = &a->leader;
    uint64_t now_ms = loop_now_ms(a->loop);
    bool soon = !a->joined || l->mirror.generation != l->writing.generation;
    if (!l->has_news || l->busy || a->node > 0 || (!soon && now_ms - l->written_ms < WRITE_MS))
        return;
    l->writing = l->mirror;
    l->written_ms = now_ms;
    l->busy = leader_ask_thread(a, write_mirror, on_written);
    l->has_news = !l->busy;
}

void leader_joined(struct agent *a)
{
    struct leader *l = &a->leader;
    struct msg_mirror m = {.generation = l->mirror.generation, .step = l->mirror.step};
    l->has_view = false;
    if (l->number && m.step)
        agent_tell(a, MSG_MIRROR, &m);
}

void leader_heard(struct agent *a, const struct msg_mirror *m)
{
    a->leader.mirror = (struct mirror){m->generation, m->step ? m->step : a->leader.mirror.step};
    a->leader.has_news = true;
    leader_store(a);
}

/* Whether the seals must stay for the coordinator's next start, or for another leader. One that has
 * seen no training saves nothing at a stop. One that is ending sends no view, so it may be such. */
bool leader_needs_seals(const struct agent *a)
{
    const struct leader *l = &a->leader;
    if (!may_change(a) || !l->mirror.generation || l->finished ||
        !segments_has_seals(a->run.job, &a->job.spec, a->site_index))
        return false;
    return a->told_to_stop ? !l->has_view || a->view.generation != l->mirror.generation
                           : !a->joined;
}

/* Protects the run's shared memory. A host has one protection per run. A site of the first leader
 * must not end that of a later. */
void leader_protect(const struct agent *a, uint32_t seconds)
{
    if (a->leader.number || !shm_is_taken_over(a->run.job))
        shm_keep(&a->shm, seconds);
}

void leader_end_protection(const struct agent *a)
{
    const struct job_spec *spec = &a->job.spec;
    for (unsigned i = 0; i < spec->site_count; i++)
        if (spec->sites[i].via == VIA_JOIN && segments_has_seals(a->run.job, spec, i))
            return;
    leader_protect(a, 0);
}

void leader_keep_seals(const struct agent *a)
{
    uint32_t wait_s = a->job.spec.between.wait_s;
    shm_keep(&a->shm, MIN(MAX(wait_s, (uint32_t)SEALS_S), 7U * SEALS_S));
}

void leader_end(struct agent *a)
{
    work_thread_close(a->leader.thread);
    a->leader.writing = a->leader.mirror;
    if (a->leader.has_news && a->node == 0)
        write_mirror(a);
}
