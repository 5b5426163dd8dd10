/* `viaduct join`, `viaduct run --coordinator`: this machine becomes a site of a running job. A
 * token gets it the files of a run directory; then an agent does the rest, is started again when it
 * dies and dials again when the coordinator was out of reach. */
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

#include "run/agent/agent.h"
#include "lib/base/patience.h"
#include "lib/base/rundir/visit.h"
#include "jobs/launch/launch.h"
#include "lib/report/report.h"
#include "run/encryption.h"
#include "run/join/join_leader.h"
#include "run/live/echo.h"
#include "run/full_disk.h"
#include "run/join/join_version.h"
#include "run/join/join_warning.h"
#include "run/join/joined.h"
#include "run/join/joining.h"
#include "run/managed.h"
#include "run/launchers/mpi_hosts.h"
#include "run/launchers/mpi_world.h"
#include "run/orphans.h"
#include "run/script_ends.h"
#include "run/takeover/successor.h"
#include "slurm/slurm.h"

#define AGAIN_MS 1000
/* an agent that finds no coordinator ends within a minute: one that lived longer had one */
#define COMPANY_MS 120000
/* not accepted after this: the person is told what this machine waits for */
#define SILENT_MS 3000
#define QUICK_MS 2000
#define QUICK_MAX 5

static bool agent_is(const struct joining *j, const char *note)
{
    return joined_has_note(j->dir, j->agent_name, note);
}

static int start_agent(struct joining *j, struct err *err)
{
    char log[PATH_MAX + 160], node[16];
    joined_forget_notes(j->dir, j->agent_name);
    snprintf(node, sizeof node, "%u", j->q->node);
    const char *argv[8] = {"agent", "--run", j->dir, "--site", j->site};
    if (j->q->ranks) {
        argv[5] = "--external-gang";
    } else if (j->q->node) {
        argv[5] = "--node";
        argv[6] = node;
    }
    snprintf(log, sizeof log, "%s/log/agent-%s.out", j->dir, j->agent_name);
    struct launch what = {
        .tell = {.parent_fd = LAUNCH_NUMBER(j->parent_pipe[0]),
                 .visiting = LAUNCH_NUMBER(1),
                 .mpi_world_ranks = LAUNCH_NUMBER(j->q->ranks ? (int64_t)j->q->ranks : -1)},
        .argv = argv,
        .output_path = log,
        .keep_fd = j->parent_pipe[0],
        .own_session = true};
    if (j->nodes)
        what.tell.mpi_world_spread = LAUNCH_NUMBER(1);
    if (!j->q->node)
        uploads_start_joined(&j->uploads, j->dir);
    j->quits = false;
    j->started_ms = clock_now_ms();
    return launch_local(&what, &j->agent, err);
}

/* a signal handler has no other way to say it */
static volatile sig_atomic_t signals, newest_signal;
static void on_signal(int signo, siginfo_t *info, void *)
{
    if (warning_repeats_wish(signo, info->si_pid, signals > 0))
        return;
    newest_signal = signo;
    signals++;
}

void join_end_at_sigterm(const struct join_request *q)
{
    if (q->managed)
        managed_end_at_sigterm();
}

static const char *what_others_do(const struct joining *j)
{
    return j->mode == MODE_TORCHRUN ? "the program is first asked to save"
           : j->mode != MODE_LANES  ? "the other sites go on with a smaller global batch"
                                    : "the other sites take over its lanes and replicas";
}

/* Its signals come to everyone and more than once: the first makes the site leave, and what takes
 * too long Slurm kills itself. */
static void leave_for_slurm(struct joining *j)
{
    int signo = (unsigned)signals == j->signals ? 0 : newest_signal;
    bool first = !slurm_run_signalled(j->slurm);
    j->signals = (unsigned)signals;
    if (first && signo == 0 && clock_now_ms() >= j->drain_ms) {
        uint64_t left = slurm_run_drain_in_ms(j->slurm);
        j->drain_ms = left == UINT64_MAX ? left : clock_now_ms() + left;
        signo = left == 0 ? SIGUSR1 : 0;
    }
    if (!signo)
        return;
    const char *text = slurm_run_signal(j->slurm, signo);
    if (!first)
        return;
    fprintf(stderr, "%s: leaving the run; %s\n", text, what_others_do(j));
    if (j->agent)
        kill(j->agent, SIGUSR1);
}

static void drain_or_kill(struct joining *j)
{
    if (j->slurm) {
        leave_for_slurm(j);
        return;
    }
    if ((unsigned)signals == j->signals)
        return;
    j->signals = (unsigned)signals;
    enum process_wish wish = process_wish(&j->wishes, clock_now_ms());
    if (!j->agent)
        return;
    if (wish == WISH_FIRST) {
        fprintf(stderr, "leaving the run; %s; press Ctrl-C again to end at once\n",
                what_others_do(j));
        nodes_leave(j->nodes);
        process_wish_handled(&j->wishes, clock_now_ms());
    }
    if (wish == WISH_FIRST || (wish == WISH_AGAIN && !slurm_environment_read().inside))
        kill(j->agent, wish == WISH_FIRST ? SIGUSR1 : SIGQUIT);
}

static uint64_t patience_of(const struct join_patience *p)
{
    return p->longest_ms ? p->longest_ms : patience_alone_ms();
}

bool join_has_waited(const struct join_patience *p, uint64_t lived_ms, int64_t silent_s)
{
    return p->keeps_ranks && MIN((int64_t)lived_ms, silent_s * 1000) >= (int64_t)patience_of(p);
}

bool join_again(struct join_patience *p, uint64_t lived_ms, uint64_t now_ms, bool alone)
{
    p->quick = lived_ms < QUICK_MS ? p->quick + 1 : 0;
    if (!alone)
        p->alone_since_ms = 0;
    else if (!p->alone_since_ms || lived_ms > COMPANY_MS)
        p->alone_since_ms = now_ms;
    return p->quick < QUICK_MAX && !(alone && now_ms - p->alone_since_ms > patience_of(p));
}

static void patience_text(const struct join_patience *p, char *out, size_t size)
{
    uint64_t minutes = patience_of(p) / 60000;
    bool hours = minutes >= 120;
    snprintf(out, size, "%llu %s", (unsigned long long)(hours ? minutes / 60 : minutes),
             hours ? "hours" : "minutes");
}

static void say_away(struct joining *j)
{
    char patience[40];
    patience_text(&j->patience, patience, sizeof patience);
    if (j->told != TOLD_SILENCE)
        fprintf(stderr, "the run %s; this machine waits up to %s for its next start\n",
                agent_is(j, "stopped") ? "has stopped its ranks" : "is not reachable", patience);
    j->told = TOLD_SILENCE;
}

/* Whether the coordinator has accepted this site, or does not answer: each is printed once. */
static void tell_progress(struct joining *j)
{
    char patience[40];
    if (j->told == TOLD_WORK || !j->agent || j->wishes.first_ms)
        return;
    if (agent_is(j, "accepted")) {
        fprintf(
            stderr,
            "this machine has joined as site %s of job %s%s%s; press Ctrl-C to leave gracefully\n",
            j->site, j->run.run.job, j->job_name[0] ? ", " : "", j->job_name);
        j->told = TOLD_WORK;
    } else if (j->told == UNTOLD && clock_now_ms() - j->started_ms > SILENT_MS) {
        patience_text(&j->patience, patience, sizeof patience);
        fprintf(stderr, "no coordinator answers at %s; trying again for %s\n", j->address,
                patience);
        j->told = TOLD_SILENCE;
    }
}

static bool is_leaving(const struct joining *j)
{
    return j->wishes.first_ms || slurm_run_signalled(j->slurm);
}

/* The scheduler replaces a node that it has taken away. */
static bool waits_for_node(struct joining *j)
{
    if (!j->q->managed || j->code != 0 || !agent_is(j, "drained") || !nodes_one_has_left(j->nodes))
        return false;
    fprintf(stderr, "another node has left; site %s joins again when all its nodes are there\n",
            j->site);
    return true;
}

/* Whether it is to be started again. */
static bool agent_ended(struct joining *j, int code)
{
    uint64_t now = clock_now_ms();
    j->agent = 0;
    j->code = code;
    if (code == 75 || j->quits)
        nodes_forget_store(j->nodes);
    if (!is_leaving(j) &&
        ((j->quits && code == 128 + SIGQUIT) || waits_for_node(j) || agent_is(j, "needed"))) {
        j->told = UNTOLD;
        if (agent_is(j, "needed")) /* a coordinator has answered */
            j->patience.alone_since_ms = 0;
        return true;
    }
    /* With a grace time, Slurm announces a preemption only to the steps. */
    if (j->steps && code == 0 && !is_leaving(j) && agent_is(j, "drained") &&
        nodes_one_has_left(j->nodes))
        slurm_run_signal(j->slurm, SIGTERM);
    /* 3: sent away, and would be again */
    if (code == 0 || is_leaving(j) || code == 2 || code == 3 || code == 5)
        return false;
    if (code == 75 && j->q->ranks) /* an MPI world is for once */
        return false;
    if (code == 75 && join_has_waited(&j->patience, now - j->started_ms, joined_silence_s(j->dir)))
        return false;
    /* With a long coordinator.silence_seconds, an agent also lives long without a coordinator. */
    uint64_t lived_ms = MIN(now - j->started_ms, agent_is(j, "accepted") ? UINT64_MAX : COMPANY_MS);
    bool first = !j->patience.alone_since_ms,
         again = join_again(&j->patience, lived_ms, now, code == 75);
    if (again && first && code == 75)
        say_away(j);
    return again;
}

/* The run hears it at each look, because a proposed version needs an answer. */
static void watch_disk(const struct joining *j, struct full_disk *disk)
{
    const uint64_t due_ms = disk->due_ms;
    if (full_disk_is_news(disk, j->dir, clock_now_ms()))
        full_disk_tell(j->q->verb, j->dir);
    if (disk->is_full && disk->due_ms != due_ms)
        version_tell_full_disk(j, 0);
}

static bool is_own(void *arg, pid_t child)
{
    const struct joining *j = arg;
    return j->agent == child || steps_is_child(j->steps, child) ||
           agent_awaits_rank(j->dir, j->agent_name, child) ||
           uploads_is_child(&j->uploads, child) || successor_is_child(j->q->successor, child);
}

/* The coordinator tells all nodes of the site at once. */
static bool was_told_to_end(const struct joining *j)
{
    return agent_is(j, "drained") || agent_is(j, "ending");
}

static void forget_contact(const struct joining *j)
{
    if (!j->q->node)
        joined_forget_contact(j->dir, was_told_to_end(j));
}

static bool shows_status(const struct joining *j)
{
    return !j->q->node && j->agent && !j->quits && j->told == TOLD_WORK && !is_leaving(j) &&
           !was_told_to_end(j);
}

static void show_notice(void *arg, const char *line)
{
    (void)arg;
    fprintf(stderr, "%s\n", line);
}

/* Ranks that wait for those of a missing node would fail again and again, and the run would send
 * the site away. No drain: the seals stay, for the node may come back with its own. */
static int follow_nodes(struct joining *j, struct err *err)
{
    bool ready;
    if (!j->agent)
        TRY(joining_check_start(j, err));
    if (j->steps)
        TRY(steps_follow(j->steps, !is_leaving(j) && !was_told_to_end(j), err));
    TRY(nodes_look(j->nodes, j->agent != 0, &ready, err));
    if (ready && !j->agent)
        return start_agent(j, err);
    if (!ready && j->agent && !j->quits && !was_told_to_end(j))
        j->quits = kill(j->agent, SIGQUIT) == 0;
    return 0;
}

static int supervise(struct joining *j, struct echo *echo, struct err *err)
{
    struct sigaction act = {.sa_sigaction = on_signal, .sa_flags = SA_SIGINFO};
    struct process_end end;
    struct join_line line = {.echo = echo};
    struct full_disk disk = {0};
    long notices = notices_end(j->dir);
    sigaction(SIGINT, &act, NULL);
    sigaction(SIGTERM, &act, NULL);
    if (!process_ignores(SIGHUP)) /* else: nohup */
        sigaction(SIGHUP, &act, NULL);
    if (j->slurm)
        sigaction(SIGUSR1, &act, NULL);
    prctl(PR_SET_CHILD_SUBREAPER, 1);
    if (pipe2(j->parent_pipe, O_CLOEXEC) < 0)
        return err_errno(err, errno, "cannot create a pipe");
    forget_contact(j);
    joined_forget_notes(j->dir, j->agent_name);
    TRY(follow_nodes(j, err));
    while (j->agent || !is_leaving(j)) {
        process_reap_adopted(is_own, j); /* those whose agent died */
        bool ended = j->agent && process_look(j->agent, &end) != PROCESS_RUNS;
        notices_follow(j->dir, &notices, show_notice, NULL);
        if (!ended) {
            join_line_pause(&line, j->dir, shows_status(j));
        } else {
            forget_contact(j);
            if (!agent_ended(j, process_exit_code(end)))
                return 0;
            /* A run that has said so is back in a moment. */
            const bool hurries = j->mode == MODE_TORCHRUN &&
                                 (agent_is(j, "stopped") || (agent_is(j, "needed") && !j->q->node));
            if (hurries && !j->q->node) /* the next start has failures of its own */
                script_ends_forget(j->dir);
            nanosleep(&(struct timespec){hurries ? 0 : AGAIN_MS / 1000, 0}, NULL);
            TRY(joining_take_version(j, err));
        }
        joining_check_version(j);
        TRY(follow_nodes(j, err));
        tell_progress(j);
        watch_disk(j, &disk);
        uploads_tend(&j->uploads);
        if (j->q->successor && !j->q->node && !is_leaving(j))
            successor_tend(j->q->successor, j->q,
                           agent_is(j, "accepted") && joined_silence_s(j->dir) < 0);
        drain_or_kill(j);
        int beaten = rundirs_beat(&j->run, j->node_dir, err);
        if (beaten == ERR_CONFLICT || beaten == ERR_JOB)
            return err->code;
    }
    return 0;
}

static int check_site(const struct join_request *q, struct err *err)
{
    unsigned index;
    if (!q->job)
        return 0;
    TRY(join_find_site(&q->job->spec, q->site, &index, err));
    return q->job->spec.sites[index].via == VIA_JOIN
               ? 0
               : err_set(err, ERR_USAGE,
                         "site '%s' is `via: %s`, so the run starts it; only sites with `via: "
                         "join` need a token",
                         q->site, job_via_word(q->job->spec.sites[index].via));
}

static int open_nodes(struct joining *j, const struct job_spec *spec, struct err *err)
{
    unsigned site;
    TRY(join_find_site(spec, j->site, &site, err));
    unsigned count = spec->sites[site].nodes;
    if (count > 1 && j->q->ranks)
        return err_set(err, ERR_USAGE,
                       "site '%s' has `nodes: %u`, but mpirun selects the hosts itself; remove "
                       "nodes, or start `viaduct join --node N` on each node",
                       j->site, count);
    if (j->q->node >= count)
        return err_set(err, ERR_USAGE, "--node %u: site '%s' has `nodes: %u`, and the first is 0",
                       j->q->node, j->site, count);
    struct job_worker worker;
    j->has_script = job_worker_of(spec, &worker);
    j->mode = spec->mode;
    j->patience.keeps_ranks = spec->mode == MODE_TORCHRUN && !spec->silence_s;
    j->nodes = nodes_open(j->dir, j->q, count, patience_of(&j->patience));
    return 0;
}

static int follow_spec(struct joining *j, struct err *err)
{
    char path[PATH_MAX + 16];
    struct job job = {0};
    snprintf(path, sizeof path, "%s/spec.yaml", j->dir);
    int rc = job_load(&job, path, NULL, 0, false, err);
    if (rc == 0 && j->q->node) /* the first node has checked itself */
        rc = joining_check_needs(j, &job, err);
    if (rc == 0)
        rc = run_check_file_limits(j->q->verb, &job.spec, j->site, err);
    if (rc == 0)
        rc = encryption_join(j->dir, &job.spec, j->q->node == 0, err);
    if (rc == 0)
        rc = joining_fetch_teacher(j, &job.spec, err);
    if (rc == 0)
        rc = open_nodes(j, &job.spec, err);
    if (rc == 0)
        joining_tell_output(j, &job.spec);
    job_fini(&job);
    return rc;
}

/* The first node fills the folder. Another one only needs a place for its locks. */
static int settle_beside(struct joining *j, struct err *err)
{
    char path[PATH_MAX + 64];
    struct rundir site;
    join_default_dir(j->site, j->q->dir, path, PATH_MAX);
    TRY(slurm_step_check(err));
    TRY(slurm_run_enter(j->q->verb, err));
    TRY(nodes_await_first(path, j->q, patience_of(&j->patience), err));
    if (!realpath(path, j->dir))
        return err_errno(err, errno, "cannot resolve %s", path);
    TRY(joining_check_folder(j, err));
    TRY(rundir_look(&site, j->dir, err));
    snprintf(j->node_dir, sizeof j->node_dir, "%s/state/node-%u", j->dir, j->q->node);
    snprintf(path, sizeof path, "%s/state", j->node_dir);
    TRY(fs_mkdirs(&fs_real, path, err));
    j->run = (struct opened_run){.supervisor_fd = -1, .lock_fd = -1};
    int rc = slurm_environment_read().inside ? 0 : rundirs_lock_visit(&j->run, j->node_dir, err);
    if (rc == ERR_CONFLICT)
        return err_set(err, ERR_CONFLICT,
                       "node %u of site %s is already running; give each node its own --node",
                       j->q->node, j->site);
    TRY(rc);
    snprintf(path, sizeof path, "%s/state/job", j->node_dir);
    TRY(fs_publish_file(&fs_real, path, site.job, strlen(site.job), err));
    TRY(rundir_look(&j->run.run, j->node_dir, err));
    TRY(joining_choose_output(j, false, err));
    TRY(rundirs_keep_command(j->node_dir, "", j->q->argc, j->q->argv, err));
    return follow_spec(j, err);
}

/* All that the agent finds in the site's folder. */
static int settle_in(struct joining *j, struct err *err)
{
    const struct join_request *q = j->q;
    char before[60], address[MPI_HOST_BYTES];
    TRY(check_site(q, err));
    TRY(slurm_run_enter(q->verb, err));
    TRY(joining_make_folders(j, err));
    snprintf(j->node_dir, sizeof j->node_dir, "%s", j->dir);
    j->run = (struct opened_run){.supervisor_fd = -1, .lock_fd = -1};
    /* there a start that Slurm has lost may live on: RUN/state/start ends it */
    if (!slurm_environment_read().inside)
        TRY(rundirs_lock_visit(&j->run, j->dir, err));
    const bool is_first = joining_is_first(j);
    TRY(joining_enrol(j, err));
    TRY(joining_choose_output(j, is_first, err));
    TRY(visit_begin(j->dir, slurm_environment_read().inside, err));
    script_ends_forget(j->dir);
    TRY(joining_take_spec(j, err));
    TRY(follow_spec(j, err));
    mpirun_words(q->ranks, before, sizeof before);
    TRY(rundirs_keep_command(j->dir, q->ranks ? before : "", q->argc, q->argv, err));
    TRY(rundir_open(&j->run.run, j->dir, err));
    TRY(mpi_hosts_call(j->dir, q->ranks ? j->site : NULL, q->ranks,
                       q->job ? q->job->spec.start_s : 0, address, err));
    if (address[0])
        TRY(launch_variables_keep(&(struct launch_variables){.host_address = address}, err));
    return joining_open_slurm(j, err);
}

static const char *cause_of_end(const struct joining *j)
{
    if (agent_is(j, "finished"))
        return "has finished: the training is complete";
    if (agent_is(j, "removed"))
        return "has ended, because the run no longer has it";
    if (agent_is(j, "stopped"))
        return "has ended, because the run was stopped";
    if (agent_is(j, "failed"))
        return "has ended, because the run or this site has failed";
    if (agent_is(j, "drained") && is_leaving(j))
        return "has left the run gracefully, as this machine asked";
    if (agent_is(j, "drained"))
        return j->nodes ? "has left the run, because it was drained or another of its nodes left"
                        : "has left the run, because it was drained";
    if (j->code == err_exit_code(ERR_DENIED))
        return "has ended, because the coordinator refused it";
    return agent_is(j, "accepted") ? "was interrupted before the coordinator confirmed its leave"
                                   : "was interrupted while it waited to join";
}

/* What a person is told at the end, and the exit code. */
static int tell_end(const struct joining *j)
{
    char command[RESUME_COMMAND_BYTES];
    if (j->code != 0 && !is_leaving(j))
        return joining_tell_failure(j);
    bool script_failed = script_ends_tell(j->dir, true, stderr);
    rundirs_resume_command(j->node_dir, command, sizeof command);
    bool again = j->wishes.first_ms && !j->slurm;
    bool may_rejoin = !j->slurm && !agent_is(j, "finished") && !agent_is(j, "removed") &&
                      (again || !j->q->managed);
    const char *how =
        agent_is(j, "stopped") ? "; after a resume, rejoin with: " : "; rejoin with: ";
    fprintf(stderr, "site %s %s%s%s\n", j->site, cause_of_end(j), may_rejoin ? how : "",
            may_rejoin ? command : "");
    if (agent_is(j, "stopped"))
        rundirs_print_repeated(j->dir, j->site, UINT64_MAX, stderr);
    if (again && j->q->managed && (!agent_is(j, "ending") || j->code == 75))
        return 128 + newest_signal;
    return script_failed ? err_exit_code(ERR_JOB) : 0;
}

/* No agent follows one that has died while this machine leaves. A second Ctrl-C is no failure. */
static void keep_unseen_ends(const struct joining *j)
{
    if (j->has_script && j->code != 0 && is_leaving(j) && !j->wishes.again)
        agent_keep_unseen_ends(j->dir, j->agent_name, j->site, agent_is(j, "stopped"), NULL);
}

int joining_visit(const struct join_request *q, bool second, bool *interrupted)
{
    struct err err = ERR_INIT;
    struct joining j = {.q = q,
                        .address = q->address,
                        .site = q->site,
                        .second = second,
                        .parent_pipe = {-1, -1},
                        .patience.longest_ms = q->patience_ms};
    snprintf(j.agent_name, sizeof j.agent_name, q->node ? "%.64s.%u" : "%.64s", j.site, q->node);
    join_end_at_sigterm(q);
    patience_set_alone(q->patience_ms);
    if ((q->node ? settle_beside(&j, &err) : settle_in(&j, &err)) < 0) {
        nodes_close(j.nodes);
        joining_end_steps(&j, false);
        if (successor_is_found(q->successor)) { /* join_site begins again */
            lease_give_back(j.node_dir);
            rundirs_give_back(&j.run);
            return err_exit_code(ERR_TEMPORARY);
        }
        if (j.is_dismissed)
            fprintf(stderr, "%s\n", err.text);
        return j.is_dismissed ? 0 : err_print(q->verb, &err);
    }
    struct echo *echo = j.mode == MODE_TORCHRUN && !q->node ? echo_open(j.dir, j.site) : NULL;
    int rc = supervise(&j, echo, &err);
    echo_close(echo);
    if ((rc < 0 || j.code) && !signals) /* the run may be between two versions, for a moment */
        version_tell_full_disk(&j, 4 * AGAIN_MS);
    nodes_close(j.nodes);
    joining_end_steps(&j, rc == 0 && was_told_to_end(&j));
    keep_unseen_ends(&j);
    rundirs_end_all(&j.run);
    if (j.code == err_exit_code(ERR_DENIED))
        uploads_close_if_empty(&j.uploads);
    if (rc == 0 && !j.wishes.again)
        signals += !!uploads_finish(&j.uploads, &j.run, slurm_run_signalled(j.slurm), signals > 0);
    uploads_close(&j.uploads);
    orphans_end(false);
    if (!rundirs_is_lost(&j.run))
        lease_give_back(j.node_dir);
    rundirs_give_back(&j.run);
    if (rc == ERR_CONFLICT)
        return err_print(q->verb, &err);
    mpi_world_take_terminal();
    join_leader_tell_seals(j.run.run.job, j.site);
    int code = rc < 0 ? err_print(q->verb, &err) : tell_end(&j);
    *interrupted = signals > 0 || slurm_run_signalled(j.slurm);
    const int lag = agent_is(&j, "ending") && !*interrupted ? j.uploads.lag : 0;
    code = joining_end_slurm(&j, code);
    return code == 0 ? err_exit_code(lag) : code;
}
