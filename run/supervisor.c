/* The processes of a run: coordinator and agents, which are restarted when they crash. The
 * supervisor decides nothing about the training: when it dies, the others finish the round, save
 * and exit. */
#include "run/supervisor.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "run/agent/agent.h"
#include "coordinator/coordinator.h"
#include "jobs/launch/launch.h"
#include "lib/report/report.h"
#include "run/launchers/mpi_hosts.h"
#include "lib/base/patience.h"

/* of one process; a run that needs more has another problem */
#define RESTARTS_MAX 50
#define QUICK_MS 2000 /* a process that ends this soon after its start ... */
#define QUICK_MAX 5   /* ... so many times in a row will not do better */
#define RESTART_AFTER_MS 100
#define STEP_AFTER_MS 2000 /* a Slurm step: its nodes may need a moment */
#define FAREWELL_MS 12000
/* of a run that was told to stop: it has waited for its agents already */
#define FAREWELL_STOPPED_MS 3000
#define TELL_GRACE_MS 3000  /* scripts that end sooner are nothing to speak of */
#define UNTOLD_MS 2000      /* by then, an agent has read the coordinator's last message */
#define BEAT_QUIET_MS 60000 /* a full disk is news again after it has worked for so long */
#define TICK_MS 250
/* told to stop, and no coordinator has ever answered: there is nothing to save */
#define NO_START_MS 5000
/* The coordinator answers several times a second. One that does not for so long is started again;
 * one that reads a long log gets longer. */
#define HUNG_MS 30000
#define BEGIN_MS 300000
/* told to stop, and the coordinator has stopped answering: nothing will be saved */
#define SILENT_MS 60000

static void on_end(void *arg, pid_t pid, int code, int signo);

static int start(struct minder *m, struct err *err)
{
    char path[700];
    snprintf(path, sizeof path, "%s/log/%s.out", m->s->dir.run.path, m->name);
    /* A pipe does not reach another host, and this one's address and memory are not that one's. */
    const char *none = m->step ? "" : NULL;
    struct launch what = {.tell = {.parent_fd = LAUNCH_NUMBER(m->step ? -1 : m->s->parent_pipe[0]),
                                   .host_address = none,
                                   .shm_dir = none},
                          .argv = m->argv,
                          .output_path = path,
                          .keep_fd = m->s->parent_pipe[0],
                          .own_session = true};
    if (m->step) {
        what.program = slurm_run_srun(m->s->slurm);
        what.argv = m->step->argv;
        what.kind = PROGRAM_SRUN;
        what.keep_fd = -1;
    }
    TRY(launch_local(&what, &m->pid, err));
    m->started_ms = loop_now_ms(m->s->loop);
    return process_watch(m->s->loop, m->pid, on_end, m, &m->watch, err);
}

/* Everything of the run, also what is no child of ours. */
static void give_up(void *arg)
{
    struct supervisor *s = arg;
    rundirs_end_all(&s->dir);
    loop_stop(s->loop);
}

static void tell_grace(void *arg)
{
    struct supervisor *s = arg;
    char note[200];
    snprintf(note, sizeof note,
             "the run is ending; the scripts have up to %u s to finish (worker.grace); "
             "press Ctrl-C to end them",
             s->script.grace_s);
    live_note(s->live, note);
}

static const char *agent_name(const struct minder *m)
{
    return m->name + strlen("agent-");
}

static bool has_died(const struct minder *m)
{
    return m->site && (m->restarts || m->code);
}

/* An agent that had not joined has missed the stop, and would dial for a minute. The signal ends
 * only such an agent. srun would pass it on to the scripts too, so a step without processes is
 * cancelled instead. */
static void end_untold_agents(void *arg)
{
    const struct supervisor *s = arg;
    for (unsigned i = 1; s->minder[0].over && i < s->minder_count; i++) {
        const struct minder *m = &s->minder[i];
        if (m->pid && !(m->step && agent_has_launched(s->dir.run.path, agent_name(m))))
            kill(m->pid, m->step ? SIGTERM : SIGUSR1);
    }
}

/* The coordinator is over: the agents have been told, and get a moment. */
static void begin_farewell(struct supervisor *s)
{
    if (s->farewell)
        return;
    char status[32];
    rundirs_status(s->dir.run.path, status, sizeof status);
    /* Slurm takes the nodes, and the job must be queued again before that */
    bool stopped = strcmp(status, "stopped") == 0, grace = s->script.program &&
                                                           !slurm_run_signalled(s->slurm) &&
                                                           strcmp(status, "running") != 0;
    s->farewell = true;
    timer_start(s->loop,
                grace     ? 1000ull * s->script.grace_s + FAREWELL_MS
                : stopped ? FAREWELL_STOPPED_MS
                          : FAREWELL_MS,
                0, give_up, s);
    if (grace)
        timer_start(s->loop, TELL_GRACE_MS, 0, tell_grace, s);
    if (grace && stopped)
        timer_start(s->loop, UNTOLD_MS, 0, end_untold_agents, s);
}

static bool was_stopped(const struct supervisor *s)
{
    char status[32];
    rundirs_status(s->dir.run.path, status, sizeof status);
    return strcmp(status, "stopped") == 0;
}

static void end_when_all_over(struct supervisor *s)
{
    for (const struct minder *m = s->minder; m < s->minder + s->minder_count; m++)
        if (!m->over || (has_died(m) && agent_has_finishing_script(s->dir.run.path, agent_name(m),
                                                                   m->site, was_stopped(s))))
            return;
    loop_stop(s->loop);
}

void supervisor_keep_unseen_ends(struct supervisor *s)
{
    for (const struct minder *m = s->minder; m < s->minder + s->minder_count; m++)
        if (has_died(m))
            agent_keep_unseen_ends(s->dir.run.path, agent_name(m), m->site, was_stopped(s),
                                   &s->log);
}

/* The coordinator has failed, and may not have told them. An agent answers SIGTERM with a question
 * to the coordinator, and ends when there is none. srun passes on no SIGQUIT. When the export has
 * failed, scripts may still be behind their training loops. */
static void end_agents(struct supervisor *s)
{
    char status[32];
    rundirs_status(s->dir.run.path, status, sizeof status);
    bool told = s->script.program && strcmp(status, "failed") == 0;
    for (unsigned i = 1; i < s->minder_count; i++)
        if (s->minder[i].pid)
            kill(s->minder[i].pid, s->minder[i].step || told ? SIGTERM : SIGQUIT);
}

static void process_over(struct minder *m, int code)
{
    struct supervisor *s = m->s;
    m->over = true;
    m->code = code;
    if (code != 0 && !s->farewell)
        s->cause = m;
    if (m->is_coordinator && code != 0)
        end_agents(s);
    if (m->is_coordinator || code != 0)
        begin_farewell(s);
    if (!m->is_coordinator && code != 0) {
        char who[160];
        snprintf(who, sizeof who, "%s ended with code %d", m->name, code);
        live_want_stop(s->live, who);
    }
    end_when_all_over(s);
}

static void restart(void *arg)
{
    struct minder *m = arg;
    struct err err = ERR_INIT;
    if (m->is_coordinator)
        m->argv[m->once] = NULL; /* without --fresh: what lives is taken over */
    /* A coordinator would take the log from the new owner. The next beat ends this start. */
    if (rundirs_is_lost(&m->s->dir))
        return;
    if (m->s->farewell && !m->is_coordinator) {
        process_over(m, 0);
    } else if (start(m, &err) < 0) {
        log_error(&m->s->log, "%s: %s", m->name, err.text);
        process_over(m, err_exit_code(err.code));
    }
}

static void on_end(void *arg, pid_t pid, int code, int signo)
{
    struct minder *m = arg;
    struct supervisor *s = m->s;
    (void)pid;
    m->pid = 0;
    m->watch = NULL;
    bool crashed = signo != 0 || code == 1 || code == 127 || (m->step && code > 128);
    /* srun gets Slurm's signal too, and gives up; the agents go on to their end */
    if (m->step && slurm_run_signalled(s->slurm)) {
        process_over(m, 0);
        return;
    }
    m->killed[0] = '\0';
    if (signo > 0 && (signo != SIGKILL ||
                      !oom_explains(&s->oom, loop_now_ms(s->loop), m->killed, sizeof m->killed)))
        snprintf(m->killed, sizeof m->killed, "killed by signal %d%s", signo,
                 process_signal_words(signo));
    m->quick = loop_now_ms(s->loop) - m->started_ms < QUICK_MS ? m->quick + 1 : 0;
    if (!crashed || s->farewell || m->restarts >= RESTARTS_MAX || m->quick >= QUICK_MAX) {
        process_over(m, signo > 0 ? 128 + signo : code);
        return;
    }
    m->restarts++;
    live_clear(s->live);
    if (signo > 0)
        log_warn(&s->log, "%s was %s%s; restarted it", m->name,
                 strncmp(m->killed, "killed", 6) == 0 ? "" : "killed: ", m->killed);
    else
        log_warn(&s->log, "%s ended (code %d); restarted it", m->name, code);
    timer_start(s->loop, m->step ? STEP_AFTER_MS : RESTART_AFTER_MS, 0, restart, m);
}

static bool is_minded(void *arg, pid_t child)
{
    const struct supervisor *s = arg;
    for (const struct minder *m = s->minder; m < s->minder + s->minder_count; m++)
        if (m->pid == child ||
            (m->site && !m->step && agent_awaits_rank(s->dir.run.path, agent_name(m), child)))
            return true;
    for (unsigned i = 0; i < SITES_MAX; i++)
        if (kubernetes_is_child(s->pods[i], child))
            return true;
    return uploads_is_child(&s->uploads, child);
}

static uint64_t at_least_ms(const struct supervisor *s, uint64_t usual_ms)
{
    return MAX(usual_ms, s->job.spec.silence_s * 1000ULL);
}

/* Whoever sent a signal may not be there to send another one. */
static bool waits_in_vain(const struct supervisor *s)
{
    uint64_t heard = live_heard_ms(s->live), since = MAX(heard, s->wishes.first_ms);
    return s->wishes.first_ms && !s->farewell &&
           clock_now_ms() - since > (heard ? at_least_ms(s, SILENT_MS) : NO_START_MS);
}

/* A coordinator that is stopped or stuck keeps its connections, so nobody else would ever notice.
 * The next one takes over from the log. Ticks are counted, not time: this process may have been
 * stopped, too. */
static void replace_hung_coordinator(struct supervisor *s)
{
    uint64_t heard = live_heard_ms(s->live);
    s->unanswered = heard == s->heard_ms ? s->unanswered + 1 : 0;
    s->heard_ms = heard;
    if (!heard || s->farewell || s->unanswered < at_least_ms(s, HUNG_MS) / TICK_MS)
        return;
    s->unanswered = 0;
    for (unsigned i = 0; i < s->minder_count; i++) {
        const struct minder *m = &s->minder[i];
        bool begins = heard < m->started_ms && clock_now_ms() - m->started_ms < BEGIN_MS;
        if (!m->is_coordinator || !m->watch || begins)
            continue;
        live_clear(s->live);
        log_warn(&s->log,
                 "the coordinator has not answered for %d s; restarting it; " PATIENCE_ADVICE,
                 (int)(at_least_ms(s, HUNG_MS) / 1000));
        process_signal(m->watch, SIGKILL);
    }
}

static void on_tick(void *arg)
{
    struct supervisor *s = arg;
    struct err err = ERR_INIT;
    process_reap_adopted(is_minded, s); /* those whose agent died */
    end_when_all_over(s);               /* nothing reports the end of a script without an agent */
    live_tick(s->live);
    uploads_tend(&s->uploads);
    machines_watch(&s->machines, s->dir.run.path, &s->job.spec, s->live, s->farewell);
    replace_hung_coordinator(s);
    if (waits_in_vain(s)) {
        log_error(&s->log,
                  "the coordinator does not answer, so the run ends without a new checkpoint");
        give_up(s);
        return;
    }
    if (++s->ticks % (1000 / TICK_MS) != 0)
        return;
    oom_look(&s->oom, loop_now_ms(s->loop));
    if (full_disk_is_news(&s->disk, s->dir.run.path, loop_now_ms(s->loop))) {
        live_clear(s->live);
        full_disk_tell("run", s->dir.run.path);
    }
    for (unsigned i = 0; i < SITES_MAX && !s->farewell; i++)
        kubernetes_watch(s->pods[i], s->live, &s->log);
    int beaten = rundirs_beat(&s->dir, s->dir.run.path, &err);
    if (lease_is_claimed(s->dir.run.path, &s->dir.me))
        err_set(&err, ERR_CONFLICT,
                "Slurm has restarted this job on another node; this start ends without affecting "
                "the run");
    if (err.code == ERR_CONFLICT || err.code == ERR_JOB) {
        s->lost = err;
        give_up(s);
    } else if (beaten < 0) {
        if (loop_now_ms(s->loop) >= s->beat_quiet_until_ms) {
            live_clear(s->live);
            log_warn(&s->log, "%s", err.text);
        }
        s->beat_quiet_until_ms = loop_now_ms(s->loop) + BEAT_QUIET_MS;
    }
}

/* What the report says of a signal. */
static const char *signal_text(int signo)
{
    return signo == SIGINT   ? "SIGINT (Ctrl-C) to viaduct run"
           : signo == SIGHUP ? "SIGHUP to viaduct run (its terminal was closed)"
                             : "SIGTERM to viaduct run";
}

static void on_interrupt(void *arg, int signo)
{
    struct supervisor *s = arg;
    char note[120];
    const char *does = s->job.spec.mode == MODE_TORCHRUN ? "asking the program to save and stop"
                                                         : "saving a checkpoint and stopping";
    /* Slurm's signals come to everyone and more than once; what takes too long it kills itself */
    if (s->slurm) {
        bool first = !slurm_run_signalled(s->slurm);
        const char *text = slurm_run_signal(s->slurm, signo);
        s->signo = signo;
        if (first) {
            snprintf(note, sizeof note, "%s: %s", text, does);
            live_note(s->live, note);
            live_want_stop(s->live, text);
        }
        return;
    }
    enum process_wish wish = process_wish(&s->wishes, clock_now_ms());
    if (s->farewell && wish != WISH_SAME) { /* the run is saved: only scripts are waited for */
        s->signo = signo;
        s->wishes.again = true;
        give_up(s);
    } else if (wish == WISH_FIRST) {
        s->signo = signo;
        snprintf(note, sizeof note, "%s; press Ctrl-C again to end at once", does);
        live_note(s->live, note);
        live_want_stop(s->live, signal_text(signo)); /* syncs a file */
        process_wish_handled(&s->wishes, clock_now_ms());
    } else if (wish == WISH_AGAIN) {
        s->signo = signo;
        give_up(s);
    }
}

/* Slurm's signal comes up to a minute early, or was lost before anybody listened. */
static void on_drain_time(void *arg)
{
    struct supervisor *s = arg;
    uint64_t left = slurm_run_signalled(s->slurm) ? UINT64_MAX : slurm_run_drain_in_ms(s->slurm);
    if (left == 0)
        on_interrupt(s, SIGUSR1);
    else if (left != UINT64_MAX)
        timer_start(s->loop, left, 0, on_drain_time, s);
}

static void add_minder(struct supervisor *s, const char *role, const char *site, const char *flag)
{
    struct minder *m = &s->minder[s->minder_count++];
    *m = (struct minder){.s = s, .site = site, .is_coordinator = !site};
    snprintf(m->name, sizeof m->name, "%s%s%s", role, site ? "-" : "", site ? site : "");
    unsigned n = 0;
    m->argv[n++] = role;
    m->argv[n++] = "--run";
    m->argv[n++] = s->dir.run.path;
    if (site) {
        m->argv[n++] = "--site";
        m->argv[n++] = site;
    }
    const char *host = s->slurm ? slurm_run_address(s->slurm) : NULL;
    if (!site && (host || s->mpi_address[0])) {
        m->argv[n++] = "--host";
        m->argv[n++] = host ? host : s->mpi_address;
    }
    m->once = n;
    if (flag)
        m->argv[n++] = flag;
    for (const char *const *e = s->slurm && !site ? slurm_run_ended(s->slurm) : NULL; e && *e; e++)
        m->argv[n++] = *e;
}

/* The agents of a Slurm site: a step on each of its nodes. */
static void add_steps(struct supervisor *s, unsigned site)
{
    for (unsigned node = 0; node < s->job.spec.sites[site].nodes; node++) {
        add_minder(s, "agent", s->job.spec.sites[site].name, NULL);
        struct minder *m = &s->minder[s->minder_count - 1];
        size_t n = strlen(m->name);
        if (node)
            snprintf(m->name + n, sizeof m->name - n, ".%u", node);
        m->step = calloc(1, sizeof *m->step);
        CHECK(m->step != NULL);
        slurm_run_step(s->slurm, site, node, m->step);
    }
}

/* At the first start of its hub, `viaduct takeover` lets that site change over. */
static bool takes_over(const struct supervisor *s, unsigned site)
{
    char status[32];
    struct takeover took;
    rundirs_status(s->dir.run.path, status, sizeof status);
    return !*status && takeover_read(s->dir.run.path, &took, &(struct err)ERR_INIT) == 0 &&
           took.leader && took.leader % LEADER_SITES == site;
}

/* After a pause, its `viaduct join` still runs. */
static bool has_joined(const struct supervisor *s, const char *site)
{
    return s->version.follows_pause && versions_has_mark(s->dir.run.path, MARK_FOLLOWS, site);
}

/* Sites that join find the coordinator at its address, and parameter servers at the same host. */
static int expect_visitors(struct supervisor *s, struct err *err)
{
    const struct job_spec *spec = &s->job.spec;
    char path[700], host[HOST_BYTES];
    for (unsigned i = 0; i < spec->site_count; i++) {
        if (spec->sites[i].via != VIA_JOIN)
            continue;
        if (spec->address && !launch_variables_read().host_address) {
            snprintf(host, sizeof host, "%.*s", (int)(strrchr(spec->address, ':') - spec->address),
                     spec->address);
            TRY(launch_variables_keep(&(struct launch_variables){.host_address = host}, err));
        }
        struct access_entry holder;
        TRY(access_holder(s->dir.run.path, spec->sites[i].name, &holder, err));
        if (holder.revoked) {
            fprintf(stderr, "site %s is revoked; to admit it again: viaduct token %s --site %s\n",
                    holder.name, SHELL_WORD(s->dir.run.path), holder.name);
            continue;
        }
        bool pods = spec->sites[i].kubernetes.on;
        /* Pods get the present spec and script only for a token that still works. */
        bool another = pods && spec->sites[i].token == TOKEN_SINGLE_USE;
        TRY(enrol_make_token(s->dir.run.path, s->dir.run.job, spec, i, another, path, err));
        if (pods) {
            TRY(kubernetes_submit(&s->pods[i], spec, i, &s->dir.run, path, err));
            continue;
        }
        if (!spec->sites[i].ssh.on && !takes_over(s, i) && !has_joined(s, spec->sites[i].name))
            invitation_print(&s->dir.run, spec, i, path);
    }
    return 0;
}

/* Parameter servers of all sites listen where the other hosts of an MPI job reach them. */
static int expect_mpi_hosts(struct supervisor *s, const char *site, struct err *err)
{
    const struct job_spec *spec = &s->job.spec;
    for (unsigned i = 0; site && i < spec->site_count; i++)
        if (strcmp(spec->sites[i].name, site) == 0)
            TRY(mpi_hosts_call(s->dir.run.path, site, spec->sites[i].ranks, spec->start_s,
                               s->mpi_address, err));
    if (!s->mpi_address[0] || launch_variables_read().host_address)
        return 0;
    return launch_variables_keep(&(struct launch_variables){.host_address = s->mpi_address}, err);
}

/* The output of a site that joins stays there. */
static void show_first_rank(struct supervisor *s)
{
    const struct job_spec *spec = &s->job.spec;
    for (unsigned i = 0; spec->mode == MODE_TORCHRUN && i < spec->site_count; i++)
        if (spec->sites[i].ranks && spec->sites[i].via != VIA_JOIN) {
            live_show_output(s->live, spec->sites[i].name);
            return;
        }
}

int supervisor_start(struct supervisor *s, const char *external_site, struct err *err)
{
    TRY(expect_visitors(s, err));
    TRY(machines_begin(&s->machines, s->dir.run.path, &s->job.spec, s->version.follows_pause, err));
    TRY(expect_mpi_hosts(s, external_site, err));
    TRY(loop_new(&s->loop, err));
    if (pipe2(s->parent_pipe, O_CLOEXEC) < 0)
        return err_errno(err, errno, "cannot create a pipe");
    prctl(PR_SET_CHILD_SUBREAPER, 1);
    TRY(live_open(s->loop, &s->dir.run, &s->live, err));
    show_first_rank(s);
    TRY(loop_on_signal(s->loop, SIGINT, on_interrupt, s, err));
    TRY(loop_on_signal(s->loop, SIGTERM, on_interrupt, s, err));
    if (!process_ignores(SIGHUP)) /* else: nohup */
        TRY(loop_on_signal(s->loop, SIGHUP, on_interrupt, s, err));
    if (s->slurm)
        TRY(loop_on_signal(s->loop, SIGUSR1, on_interrupt, s, err));
    uploads_start(&s->uploads, s->dir.run.path, &s->job.spec);
    add_minder(s, "coordinator", NULL, "--fresh");
    for (unsigned i = 0; i < s->job.spec.site_count; i++) {
        const char *site = s->job.spec.sites[i].name;
        if (s->job.spec.sites[i].via == VIA_JOIN)
            continue;
        bool external = external_site && strcmp(site, external_site) == 0;
        if (s->job.spec.sites[i].via == VIA_SLURM)
            add_steps(s, i);
        else
            add_minder(s, "agent", site, external ? "--external-gang" : NULL);
    }
    for (unsigned i = 0; i < s->minder_count; i++)
        TRY(start(&s->minder[i], err));
    timer_start(s->loop, 100, TICK_MS, on_tick, s);
    if (s->slurm)
        on_drain_time(s);
    return 0;
}
