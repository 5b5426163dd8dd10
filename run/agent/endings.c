/* How scripts end: they get time to clean up, what they started ends with them, and a gang that
 * fails again and again is launched less often. */
#include <signal.h>
#include <string.h>

#include "run/agent/agent.h"
#include "run/agent/agent_private.h"
#include "run/agent/offspring.h"

#define ANSWER_MS 3000   /* for PROCESS_END_SIGNAL, besides the time of a step */
#define LEFTOVER_MS 2000 /* from SIGTERM to SIGKILL */
#define LOOK_MS 50
#define MPIRUN_LOOK_MS 500
#define PAUSE_MS 500ULL /* before the first launch after a failure; it doubles */
#define PAUSE_MAX_MS 60000ULL
#define AWAITED_PAUSE_MAX_MS 8000ULL /* while the run waits for this site */
#define HEALTHY_MS 120000            /* a gang that lived so long begins a new count */
#define ACTIVE_CPU_MS 100            /* in a second; one that waits needs far less */

static void release_mpirun(void *arg);

/* ---- the run is over ---- */
static bool is_in_the_way(const struct child *k)
{
    return k->used && !children_has_finished(k) && !children_cleans_up(k);
}

static void kill_unfinished(void *arg)
{
    struct agent *a = arg;
    for (unsigned i = 0; i < CHILDREN_MAX; i++)
        if (is_in_the_way(&a->children.child[i]))
            children_kill(&a->children.child[i]);
}

void endings_interrupt(void *arg)
{
    struct agent *a = arg;
    for (unsigned i = 0; i < CHILDREN_MAX; i++) {
        struct child *k = &a->children.child[i];
        if (!is_in_the_way(k))
            continue;
        if (k->who.role != ROLE_WORKER || a->children.mpirun || !k->watch) {
            children_kill(k);
            continue;
        }
        k->killed = true;
        process_signal(k->watch, PROCESS_END_SIGNAL);
    }
    timer_start(a->loop, ANSWER_MS + a->step_patience_ms, 0, kill_unfinished, a);
    if (a->children.mpirun)
        timer_start(a->loop, 0, MPIRUN_LOOK_MS, release_mpirun, a);
}

void endings_cut_short(void *arg, struct process_id who)
{
    struct agent *a = arg;
    struct msg_notice m = {.kind = "clean_up_cut"};
    snprintf(m.text, sizeof m.text, "worker %s/%u " SCRIPT_CUT_SHORT, a->site, who.index);
    log_warn(&a->log, "%s", m.text);
    agent_tell(a, MSG_NOTICE, &m);
}

/* ---- what scripts leave behind ---- */
static unsigned signal_leftovers(const struct agent *a, int signo)
{
    const struct lineage of = {a->run.path, a->site, a->endings.swept, a->first_rank, a->end_rank};
    return offspring_signal(&of, signo);
}

static void look_at_leftovers(void *arg)
{
    struct agent *a = arg;
    bool over = loop_now_ms(a->loop) >= a->endings.sweep_until_ms;
    a->endings.sweep = NULL;
    if (signal_leftovers(a, over ? SIGKILL : 0) > 0 && !over)
        a->endings.sweep = timer_start(a->loop, LOOK_MS, 0, look_at_leftovers, a);
    else
        agent_end_if_done(a);
}

/* Ends the processes that the ranks have left. Only after the last rank: one may serve them all. */
static void end_leftovers(struct agent *a, uint32_t incarnation)
{
    struct endings *e = &a->endings;
    if (e->sweep) {
        timer_stop(e->sweep);
        signal_leftovers(a, SIGKILL);
    }
    e->swept = incarnation;
    e->sweep_until_ms = loop_now_ms(a->loop) + LEFTOVER_MS;
    e->sweep = signal_leftovers(a, SIGTERM) > 0
                   ? timer_start(a->loop, LOOK_MS, 0, look_at_leftovers, a)
                   : NULL;
}

/* Ends the leftovers of an mpirun, which outlives its ranks while one holds their output open. */
static void release_mpirun(void *arg)
{
    struct agent *a = arg;
    for (unsigned i = 0; i < CHILDREN_MAX; i++) {
        const struct child *k = &a->children.child[i];
        if (k->used && k->who.role == ROLE_WORKER && !a->endings.sweep && !offspring_exists(k->pid))
            end_leftovers(a, k->who.instance);
    }
}

/* ---- pauses between launches ---- */
/* Whether a rank has crashed or failed, but not by a kill from outside or the loss of its peers. */
static bool failed_by_itself(const struct msg_exited *m)
{
    return m->signal == SIGSEGV || m->signal == SIGBUS || m->signal == SIGABRT ||
           m->signal == SIGILL || m->signal == SIGFPE ||
           (m->code > 0 && m->code != err_exit_code(ERR_TEMPORARY));
}

static void count_failure(struct agent *a, const struct msg_exited *m, bool killed)
{
    struct endings *e = &a->endings;
    const struct lane_range lanes = a->view.gang[a->site_index].lanes;
    uint64_t now = loop_now_ms(a->loop);
    bool awaited = lanes.lo < lanes.hi;
    bool counts = (a->script.program && failed_by_itself(m)) || (!awaited && !killed);
    if (!counts || e->failed == m->who.instance)
        return;
    e->failed = m->who.instance;
    e->failures = now - e->launch_ms < HEALTHY_MS ? e->failures + 1 : 1;
    uint64_t pause_ms = PAUSE_MS << MIN(e->failures - 1, 8U);
    e->launch_ms = now + MIN(pause_ms, awaited ? AWAITED_PAUSE_MAX_MS : PAUSE_MAX_MS);
}

uint64_t endings_pause_ms(struct agent *a)
{
    uint64_t now = loop_now_ms(a->loop);
    a->endings.launch_ms = MAX(a->endings.launch_ms, now);
    return a->endings.launch_ms - now;
}

void endings_rank_ended(struct agent *a, const struct msg_exited *m, bool killed)
{
    count_failure(a, m, killed);
    if (a->script.program && !agent_gang_lives(a, m->who.instance))
        end_leftovers(a, m->who.instance);
}

/* ---- signs of life ---- */
bool endings_scripts_work(struct agent *a)
{
    bool works = a->world != NULL; /* its ranks are not ours, so nothing is known of them */
    for (unsigned i = 0; i < CHILDREN_MAX; i++) {
        struct child *k = &a->children.child[i];
        if (!k->used || k->who.role != ROLE_WORKER || !a->script.program)
            continue;
        uint64_t cpu_ms = offspring_cpu_ms(k->pid);
        works = works || cpu_ms >= k->cpu_ms + ACTIVE_CPU_MS || k->output_timed > k->output_seen;
        k->cpu_ms = cpu_ms;
        k->output_seen = k->output_timed;
    }
    return works && a->script.program;
}

void endings_keep_reason(struct agent *a, const char *text)
{
    char path[PATH_MAX];
    struct err err = ERR_INIT;
    snprintf(path, sizeof path, "%s/state/agent-%s.reason", a->run.path, a->name);
    if (fs_publish_file(&fs_real, path, text, strlen(text), &err) < 0)
        log_warn(&a->log, "%s", err.text);
}
