/* The agent's shell: its link to the coordinator, and how it ends. Everything runs in one loop
 * thread, except publishing (publish.c). */
#include "run/agent/agent_private.h"
#include "run/agent/scripts.h"
#include "coordinator/coordinator.h"
#include "lib/report/report.h"
#include "slurm/slurm.h"
#include "lib/base/patience.h"
#include "lib/base/rundir/visit.h"

#include <errno.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define LOST_MS 60000 /* without a coordinator for this long: give up, exit 75 */
/* without `viaduct run` and coordinator; or told to end, and without a coordinator */
#define ORPHAN_MS 10000
#define STOP_MS 6000    /* children get this long to end by themselves */
#define STOPPED_MS 1500 /* likewise, in a run that was told to stop */
#define FAILED_MS 1000  /* likewise, scripts in a run that has failed */
/* Seals outlive a dead site for sync.between.wait, within these limits. */
#define SEALS_MIN_S 60u
#define SEALS_MAX_S (7u * 86400)

bool agent_is_visiting(void)
{
    return launch_variables_read().visiting.set;
}

void agent_tell(struct agent *a, enum msg_type type, const void *m)
{
    struct err err = ERR_INIT;
    if (a->link && a->joined && link_send(a->link, type, a->view.number, m, NULL, 0, &err) < 0)
        log_warn(&a->log, "%s", err.text);
}

/* A site that joined leaves; else the run saves and stops. Either way the coordinator answers with
 * STOP, when nothing here is needed any more. */
void agent_ask_to_end(struct agent *a)
{
    struct msg_stop stop = {.why = STOP_REQUESTED};
    struct msg_drain drain = {.site = a->site_index};
    if (agent_is_visiting())
        agent_tell(a, MSG_DRAIN, &drain);
    else
        agent_tell(a, MSG_STOP, &stop);
}

/* ---- the end ---- */
/* Orderly: the farewell and what was told before leave the queue, then the link's end ends the
 * loop. */
void agent_end_if_done(struct agent *a)
{
    if (!a->stopping || a->leaving || children_count(&a->children) > 0 || a->endings.sweep ||
        (a->publisher && publisher_waiting(a->publisher) > 0))
        return;
    a->leaving = true;
    segments_end_run(a->run.job, a->site, a->first_rank, a->end_rank);
    if (leader_needs_seals(a)) {
        leader_keep_seals(a);
    } else if (a->told_to_stop && a->job.spec.mode != MODE_LANES && a->end_rank > a->first_rank) {
        segments_end_seals(a->run.job, &a->job.spec, a->site_index);
        leader_end_protection(a);
    }
    struct msg_leave m = {.who = a->hello.who};
    agent_tell(a, MSG_LEAVE, &m);
    if (a->link)
        link_close(a->link);
    else
        loop_stop(a->loop);
}

static void kill_children(void *arg)
{
    struct agent *a = arg;
    for (unsigned i = 0; i < CHILDREN_MAX; i++)
        if (a->children.child[i].used)
            children_kill(&a->children.child[i]);
}

static void end_grace(void *arg)
{
    struct agent *a = arg;
    for (unsigned i = 0; i < CHILDREN_MAX; i++) {
        struct child *k = &a->children.child[i];
        if (!k->used)
            continue;
        log_error(&a->log,
                  "worker %s/%u still runs %u s after the end of the run (worker.grace) and is "
                  "stopped now",
                  a->site, k->who.index, a->script.grace_s);
        k->late = true;
        children_kill(k);
    }
}

/* Nobody waits for an export of a run that was told to stop: another attempt comes to the same
 * files. */
static void kill_export(struct agent *a)
{
    for (unsigned i = 0; i < CHILDREN_MAX; i++)
        if (a->children.child[i].used && a->children.child[i].who.role == ROLE_EXPORT)
            children_kill(&a->children.child[i]);
}

void agent_begin_stop(struct agent *a, int code)
{
    if (a->stopping)
        return;
    a->stopping = true;
    a->exit_code = code;
    if (a->grace) {
        timer_start(a->loop, a->patience_ms, 0, endings_interrupt, a);
        timer_start(a->loop, 1000ull * a->script.grace_s, 0, end_grace, a);
    } else {
        timer_start(a->loop, STOP_MS, 0, kill_children, a);
    }
    agent_end_if_done(a);
}

void agent_give_up(struct agent *a, int code)
{
    kill_children(a);
    agent_begin_stop(a, code);
}

/* ---- deaths ---- */
static bool is_over(void *arg, const struct process_id *who)
{
    const struct agent *a = arg;
    if (who->site != a->site_index) /* of an earlier start, after which a site was removed */
        return true;
    if (who->role == ROLE_EXPORT)
        return who->instance < a->export_attempt;
    if (!a->have_view)
        return false;
    if (who->role == ROLE_WORKER)
        return a->view.gang[a->site_index].incarnation > who->instance;
    return who->index >= a->view.slot_count || a->view.slot[who->index].instance > who->instance;
}

/* A death may have been told to a coordinator that died, or over a link that broke: it is told
 * until a view names a newer instance. */
static void tell_deaths(struct agent *a)
{
    children_forget(&a->children, is_over, a);
    for (unsigned i = 0; i < a->children.death_count; i++)
        agent_tell(a, MSG_EXITED, &a->children.death[i]);
}

/* ---- checkpoints and export ---- */
void agent_published(void *arg, const struct msg_published *m)
{
    struct agent *a = arg;
    if (!m->ok)
        log_error(&a->log, "checkpoint step-%08llu: %s", (unsigned long long)m->step, m->text);
    agent_tell(a, MSG_PUBLISHED, m);
    agent_end_if_done(a);
}

/* An attempt runs once: a coordinator that restarted and asks for it again is told how it ended. */
static void launch_export(struct agent *a, const struct msg_launch *m)
{
    struct err err = ERR_INIT;
    char step[32], generation[16], attempt[16];
    struct process_id who = {.role = ROLE_EXPORT, .site = a->site_index, .instance = m->attempt};
    a->export_attempt = MAX(a->export_attempt, m->attempt);
    if (a->stopping || children_find(&a->children, ROLE_EXPORT, 0, m->attempt))
        return;
    const struct msg_exited *before = children_death(&a->children, who);
    if (before) {
        agent_tell(a, MSG_EXITED, before);
        return;
    }
    snprintf(step, sizeof step, "%llu", (unsigned long long)m->step);
    snprintf(generation, sizeof generation, "%u", m->generation);
    snprintf(attempt, sizeof attempt, "%u", m->attempt);
    const char *argv[] = {"--step", step, "--generation", generation, "--attempt", attempt, NULL};
    failpoint(FAIL_AGENT_EXPORT);
    if (children_launch(&a->children, who, argv, &err) < 0) {
        /* it said nothing: the next may be launched */
        struct msg_exited gone = {.who = who, .code = -1};
        snprintf(gone.text, sizeof gone.text, "%.*s", (int)sizeof gone.text - 1, err.text);
        children_remember_death(&a->children, &gone);
        agent_tell(a, MSG_EXITED, &gone);
    }
}

/* ---- link to the coordinator ---- */
/* Slurm may start a job again whose node it cannot reach, while we still run there: then the run
 * has begun another start, and we are no part of it. */
static bool superseded(struct agent *a)
{
    char token[sizeof a->start_token];
    if (!a->start_token[0] || rundir_start_token(&a->run, token) < 0 ||
        strcmp(token, a->start_token) == 0)
        return false;
    log_error(&a->log, "the run was restarted elsewhere; the processes of this site end");
    a->children.record_path[0] = '\0';
    agent_give_up(a, err_exit_code(ERR_CONFLICT));
    return true;
}

/* A visiting MPI world has its own size. */
static int say_ranks(struct agent *a, struct link *link, struct err *err)
{
    struct msg_brings m = {.ranks =
                               (uint16_t)MAX(launch_variables_read().mpi_world_ranks.value, 0)};
    return a->world && m.ranks ? link_send(link, MSG_BRINGS, 0, &m, NULL, 0, err) : 0;
}

static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct agent *a = arg;
    if (peer->who.role != ROLE_COORDINATOR) {
        log_warn(&a->log,
                 "another process answers at the coordinator's address; connection closed");
        link_close(link);
        return;
    }
    if (keys_differ(a, peer))
        return;
    routes_opened(a);
    renewal_ask(a);
    struct msg_join *m = calloc(1, sizeof *m);
    CHECK(m != NULL);
    m->who = a->hello.who;
    m->samples_per_pass = a->accepted;
    m->layout_hash = agent_is_visiting() ? visit_read(a->run.path) : 0;
    for (unsigned i = 0; i < CHILDREN_MAX; i++) {
        const struct child *k = &a->children.child[i];
        if (k->used && !k->killed && k->who.role != ROLE_EXPORT &&
            m->alive_count < ARRAY_LEN(m->alive))
            m->alive[m->alive_count++] = k->who;
    }
    struct err err = ERR_INIT;
    if (version_tell(a, link, peer, &err) < 0 || say_ranks(a, link, &err) < 0 ||
        link_send(link, MSG_JOIN, 0, m, NULL, 0, &err) < 0)
        log_warn(&a->log, "%s", err.text);
    free(m);
    a->joined = a->accepted = true;
    a->cadence = (struct cadence){0};
    leader_joined(a);
    a->lost_since_ms = 0;
    if (!launch_variables_read().host_address)
        link_own_host(link, a->children.host_address, sizeof a->children.host_address);
    tell_deaths(a);
    if (a->drain)
        agent_ask_to_end(a);
}

/* An empty file in the run directory, for other processes. */
__attribute__((format(printf, 2, 3))) static void mark(struct agent *a, const char *format, ...)
{
    struct err err = ERR_INIT;
    char name[NAME_MAX], path[PATH_MAX];
    va_list args;
    va_start(args, format);
    vsnprintf(name, sizeof name, format, args);
    va_end(args);
    snprintf(path, sizeof path, "%s/%s", a->run.path, name);
    if (fs_publish_file(&fs_real, path, "", 0, &err) < 0)
        log_warn(&a->log, "%s", err.text);
}

/* `viaduct join` looks for these files. */
static void note_state(struct agent *a, const char *state)
{
    mark(a, "state/agent-%s.%s", a->name, state);
}

/* Servers on the other nodes are behind this node's gateway too. */
static void forward_servers(struct agent *a, const struct msg_view *m)
{
    struct err err = ERR_INIT;
    for (unsigned s = 0; a->front && s < m->view.slot_count; s++)
        if (m->view.slot[s].site == a->site_index && agent_node_of_slot(a, s) &&
            front_forward(a->front, &a->run, a->site, s, m->address_unix[s], &err) < 0)
            log_error(&a->log, "other sites cannot reach parameter server %u: %s", s, err.text);
}

/* A completed run was resumed with more steps. */
static void forget_completed(const struct agent *a)
{
    char path[700];
    snprintf(path, sizeof path, "%s/" ENROL_COMPLETED_FILE, a->run.path);
    unlink(path);
}

/* `viaduct run` protects the shared memory of its own host. On another host all processes of the
 * run may be dead for a while, and the site still comes back for its seals. */
static void keep_seals(const struct agent *a)
{
    const struct job_spec *spec = &a->job.spec;
    if (spec->mode != MODE_LANES && !a->leaving && !job_site_is_local(&spec->sites[a->site_index]))
        leader_protect(a, MIN(MAX(spec->between.wait_s, SEALS_MIN_S), SEALS_MAX_S));
}

static void on_view(struct agent *a, const struct msg_view *m)
{
    if (a->have_view && m->view.number < a->view.number)
        return;
    if (!a->have_view && agent_is_visiting())
        note_state(a, "accepted"); /* no other site gets a view */
    if (!a->have_view && agent_is_visiting() && a->node == 0 && !a->told_to_stop)
        forget_completed(a);
    a->have_view = a->leader.has_view = true;
    a->view = m->view;
    forward_servers(a, m);
    tell_deaths(a);
    keep_seals(a); /* a rank may seal before the first heartbeat */
    sender_accepted(a);
    agent_follow_view(a);
    status_ask(a);
}

/* How the run ended, the coordinator's own exit says; but a visitor is its own. It waits for the
 * next start of a stopped run where that is the usual course: when the run, or the visitor itself,
 * is a Slurm job, or when the run is a service. */
static void stop_asked(struct agent *a, enum stop_why why)
{
    bool waits =
        agent_is_visiting() && why == STOP_REQUESTED &&
        (a->run_returns || slurm_first_site(&a->job.spec) >= 0 || slurm_environment_read().inside);
    if (agent_is_visiting() && why == STOP_FINISHED && a->job.spec.mode != MODE_LANES)
        mark(a, ENROL_COMPLETED_FILE); /* `viaduct join` may then follow into the recovery run */
    /* For python/viaduct/loop/checkpoint/manager.py, so it outlives the next `viaduct join`. */
    if (why == STOP_DRAINED && a->node == 0 && job_has_hub(&a->job.spec))
        mark(a, "state/drained-%s", a->job.spec.sites[a->site_index].name);
    if (agent_is_visiting() && !a->stopping && why != STOP_DRAINED)
        note_state(a, why == STOP_FINISHED ? "finished"
                      : why == STOP_FAILED ? "failed"
                                           : "stopped");
    if (agent_is_visiting() && !a->stopping)
        note_state(a, why == STOP_DRAINED ? "drained" : "ending");
    a->told_to_stop = true;
    a->leader.finished = why == STOP_FINISHED;
    a->sent_away = agent_is_visiting() && why == STOP_FAILED;
    waits = waits || a->goes_without_world;
    a->grace = a->script.program && !a->orphan;
    a->children.run_failed = why == STOP_FAILED || why == STOP_DRAINED;
    a->step_patience_ms = script_step_patience_ms(a->run.path);
    a->patience_ms = why == STOP_FAILED
                         ? FAILED_MS
                         : MAX(why == STOP_REQUESTED ? STOPPED_MS : STOP_MS, a->step_patience_ms);
    if (why == STOP_REQUESTED && !a->grace)
        timer_start(a->loop, STOPPED_MS, 0, kill_children, a);
    agent_begin_stop(a, a->sent_away ? err_exit_code(ERR_JOB)
                        : waits      ? err_exit_code(ERR_TEMPORARY)
                                     : 0);
}

/* `viaduct join` shows it from there. */
static void keep_notice(const struct agent *a, const struct msg_notice *m)
{
    char path[700];
    snprintf(path, sizeof path, "%s/events.jsonl", a->run.path);
    FILE *f = lines_append(path);
    report_notice(f, "coordinator", &(struct notice){m->kind, NULL, m->text, m->step});
    if (f)
        fclose(f);
}

/* For python/viaduct/common/checkpoint/restore.py. Not synced, because each new link brings it. */
static void keep_saved_step(struct agent *a, const struct msg_saved *m)
{
    char path[PATH_MAX], made[PATH_MAX + 8];
    snprintf(path, sizeof path, "%s/state/saved-%s", a->run.path,
             a->job.spec.sites[a->site_index].name);
    snprintf(made, sizeof made, "%s.new", path);
    FILE *f = fopen(made, "we");
    if (f)
        fprintf(f, "%llu\n", (unsigned long long)m->step);
    if (!f || fclose(f) != 0 || rename(made, path) < 0)
        log_warn(&a->log, "cannot write %s: %s", path, strerror(errno));
}

static void end_refused(struct agent *a, const char *why)
{
    char path[PATH_MAX];
    struct err err = ERR_INIT;
    a->put_out = true;
    snprintf(path, sizeof path, "%s/state/agent-%s.refused", a->run.path, a->name);
    if (agent_is_visiting() && fs_publish_file(&fs_real, path, why, strlen(why), &err) < 0)
        log_warn(&a->log, "%s", err.text);
    snprintf(a->lost_why, sizeof a->lost_why, "%.390s", why);
    agent_give_up(a, err_exit_code(ERR_DENIED));
}

static void on_failed(struct agent *a, const struct msg_failed *m)
{
    /* With a large model, a visit that has died counts as silent only after SILENCE_MAX_MS / 2. */
    enum { TAKEN_MS = 40000 };
    const uint64_t now_ms = loop_now_ms(a->loop);
    if (m->code == VISIT_PAUSED && !m->text[0])
        a->run_returns = true;
    else if (m->code == ERR_JOB && a->sent_away)
        endings_keep_reason(a, m->text);
    else if (m->code != VISIT_TAKEN)
        log_error(&a->log, "coordinator: %s", m->text);
    else if (!a->taken_since_ms)
        a->taken_since_ms = now_ms;
    bool stays =
        m->code == VISIT_TAKEN && now_ms - a->taken_since_ms > patience_at_least_ms(TAKEN_MS);
    if (!a->stopping && (stays || m->code == VISIT_REPLACED))
        end_refused(a, m->text);
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *msg,
                       const uint8_t *payload, size_t payload_size)
{
    struct agent *a = arg;
    (void)link;
    if (type == MSG_VIEW) {
        a->taken_since_ms = 0;
        on_view(a, msg);
    } else if (type == MSG_PLAN) {
        a->embedded = ((const struct msg_plan *)msg)->embedded;
    } else if (type == MSG_CADENCE) {
        a->cadence = cadence_begin(((const struct msg_cadence *)msg)->seconds, a->hello.who.index,
                                   loop_now_ms(a->loop));
    } else if (type == MSG_MANIFEST) {
        failpoint(FAIL_AGENT_MANIFEST);
        if (a->publisher)
            publisher_ask(a->publisher, msg, payload, payload_size);
    } else if (type == MSG_LAUNCH) {
        launch_export(a, msg);
    } else if (type == MSG_FETCH) {
        agent_send_piece(a, msg);
    } else if (type == MSG_MIRROR) {
        leader_heard(a, msg);
    } else if (type == MSG_STATUSREPLY) {
        status_heard(a, (struct bytes){payload, payload_size});
    } else if (type == MSG_PRINTED) {
        sender_heard(a, msg);
    } else if (type == MSG_SAVED) {
        keep_saved_step(a, msg);
    } else if (type == MSG_RENEWED) {
        renewal_heard(a, msg, (struct bytes){payload, payload_size});
    } else if (type == MSG_ACCESS) {
        renewal_keep_list(a, (struct bytes){payload, payload_size});
    } else if (type == MSG_FAILED) {
        on_failed(a, msg);
    } else if (type == MSG_NOTICE && !version_heard(a, msg)) {
        keep_notice(a, msg);
    } else if (type == MSG_STOP) {
        kill_export(a);
        stop_asked(a, ((const struct msg_stop *)msg)->why);
    }
}

/* A stranger, who has no certificate of the run, may stand at the coordinator's address for a
 * while: a portal on the way, or somebody who was given its port. What that refuses says nothing
 * about our place in the run, once we have had one. */
static bool is_put_out(const struct agent *a, const struct link *link, const struct err *why)
{
    bool stranger = link_peer(link)->who.role == ROLE_NONE;
    return why->code == ERR_DENIED && !a->stopping &&
           !(stranger && (a->accepted || agent_is_visiting()));
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct agent *a = arg;
    routes_closed(a, link);
    a->link = NULL;
    a->joined = false;
    status_lost(a);
    sender_lost(a);
    leader_store(a);
    if (a->leaving)
        loop_stop(a->loop);
    if (!a->lost_since_ms) {
        a->lost_since_ms = loop_now_ms(a->loop);
        log_info(&a->log, "coordinator: %s", why->text[0] ? why->text : "the connection is closed");
    }
    if (a->put_out)
        return;
    snprintf(a->lost_why, sizeof a->lost_why, "%.*s", (int)sizeof a->lost_why - 1, why->text);
    if (a->goes_without_world)
        agent_begin_stop(a, err_exit_code(ERR_TEMPORARY));
    if (is_put_out(a, link, why)) {
        log_error(&a->log, "%s", why->text);
        end_refused(a, link_cause(link));
    }
}

void agent_link_closed(void *arg, struct link *link, const struct err *why)
{
    on_closed(arg, link, why);
}

static const struct link_ops ops = {on_opened, on_message, on_closed};

static void dial(struct agent *a)
{
    char address[ADDRESS_LIMIT];
    struct err err = ERR_INIT;
    if (routes_next(a, address, &err) == 0 &&
        net_dial(a->loop, address, a->identity, &a->hello, &ops, a, &a->link, &err) == 0)
        return;
    a->link = NULL;
    if (!a->lost_since_ms)
        a->lost_since_ms = loop_now_ms(a->loop);
}

void agent_tick(void *arg)
{
    struct agent *a = arg;
    if (!a->joined)
        leader_look(a);
    if (a->stopping)
        return;
    if (!a->link && superseded(a))
        return;
    if (renewal_tend_node(a) && !a->link)
        dial(a);
    uint64_t lost = a->lost_since_ms ? loop_now_ms(a->loop) - a->lost_since_ms : 0;
    const bool keeps_ranks = a->have_view && patience_outlasts_pauses();
    const uint64_t limit_ms = keeps_ranks ? patience_alone_ms() : patience_at_least_ms(LOST_MS);
    if (lost <= (a->orphan || a->drain ? ORPHAN_MS : limit_ms))
        return;
    log_error(&a->log,
              "no connection to the coordinator for %llu s; this site stops%s%s"
              " (%s sets a longer time)",
              (unsigned long long)(lost / 1000), a->lost_why[0] ? "; last: " : "", a->lost_why,
              keeps_ranks && agent_is_visiting() ? "--patience" : "coordinator.silence_seconds");
    agent_give_up(a, err_exit_code(ERR_TEMPORARY));
}

void agent_beat(void *arg)
{
    struct agent *a = arg;
    a->scripts_worked |= endings_scripts_work(a);
    if (cadence_due(&a->cadence, loop_now_ms(a->loop))) {
        struct msg_heartbeat m = {.who = a->hello.who, .progress = a->scripts_worked};
        agent_tell(a, MSG_HEARTBEAT, &m);
        a->scripts_worked = false;
    }
    oom_look(&a->children.oom, loop_now_ms(a->loop));
    shm_hold_on(&a->shm, a->run.job, a->run.sockets);
    if (a->joined && loop_now_ms(a->loop) >= a->renew_ms)
        renewal_ask(a);
    keep_seals(a);
    status_ask(a);
    leader_store(a);
    leader_look(a);
}

/* ---- words from outside: `viaduct run`, signals ---- */
void agent_parent_line(void *arg, const char *line)
{
    struct agent *a = arg;
    if (line)
        return;
    a->orphan = true; /* the coordinator sees it too and stops the run in good order */
    if (a->stopping && a->grace)
        timer_start(a->loop, STOP_MS, 0, kill_children, a);
}

/* Once the others have its lanes and copies, a site that joined may go. */
void agent_drain(void *arg, int signo)
{
    struct agent *a = arg;
    (void)signo;
    a->drain = true;
    if (a->joined)
        agent_ask_to_end(a);
    else
        agent_begin_stop(a, 0);
}

void agent_quit(void *arg, int signo)
{
    struct agent *a = arg;
    agent_give_up(a, 128 + signo);
}

/* A signal may come to every process of a run at once (a service manager, a CI runner, Slurm), and
 * the shards here are what is to be saved. So nobody ends by it: the coordinator decides when the
 * run is over. */
void agent_term(void *arg, int signo)
{
    struct agent *a = arg;
    enum process_wish wish = process_wish(&a->wishes, loop_now_ms(a->loop));
    if (wish == WISH_AGAIN && !a->in_slurm_job) {
        agent_quit(a, signo);
    } else if (wish == WISH_FIRST && agent_is_visiting()) {
        agent_drain(a, signo);
    } else if (wish == WISH_FIRST) {
        a->drain = true;
        agent_ask_to_end(a);
    }
}
