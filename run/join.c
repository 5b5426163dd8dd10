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

#include "launch/launch.h"
#include "report/report.h"
#include "run/joining.h"
#include "run/mpi_hosts.h"
#include "run/mpi_world.h"
#include "run/orphans.h"
#include "run/script_ends.h"
#include "slurm/slurm.h"

#define AGAIN_MS 1000
#define PATIENCE_MS 600000 /* without a coordinator, before this machine gives up */
/* an agent that finds no coordinator ends within a minute: one that lived longer had one */
#define COMPANY_MS 120000
/* not accepted after this: the person is told what this machine waits for */
#define SILENT_MS 3000
#define QUICK_MS 2000
#define QUICK_MAX 5

static void accepted_path(const struct joining *j, char out[PATH_MAX + 160])
{
    snprintf(out, PATH_MAX + 160, "%s/state/agent-%s.accepted", j->dir, j->site);
}

static int start_agent(struct joining *j, struct err *err)
{
    char log[PATH_MAX + 160];
    accepted_path(j, log);
    unlink(log); /* of an earlier agent */
    const char *argv[] = {
        "agent", "--run", j->dir, "--site", j->site, j->q->ranks ? "--external-gang" : NULL, NULL};
    snprintf(log, sizeof log, "%s/log/agent-%s.out", j->dir, j->site);
    struct launch what = {
        .tell = {.parent_fd = LAUNCH_NUMBER(j->parent_pipe[0]),
                 .visiting = LAUNCH_NUMBER(1),
                 .mpi_world_ranks = LAUNCH_NUMBER(j->q->ranks ? (int64_t)j->q->ranks : -1)},
        .argv = argv,
        .output_path = log,
        .keep_fd = j->parent_pipe[0],
        .own_session = true};
    j->started_ms = clock_now_ms();
    return launch_local(&what, &j->agent, err);
}

/* a signal handler has no other way to say it */
static volatile sig_atomic_t signals, newest_signal;
static void on_signal(int signo)
{
    newest_signal = signo;
    signals++;
}

/* RUN/state/start tells an agent that Slurm lost, and started again elsewhere, that it is not the
 * one any more. */
static int open_slurm(struct joining *j, struct err *err)
{
    char path[PATH_MAX + 64], start[64];
    struct slurm_environment env = slurm_environment_read();
    int site = -1;
    if (!env.inside)
        return 0;
    j->job = calloc(1, sizeof *j->job);
    CHECK(j->job != NULL);
    snprintf(path, sizeof path, "%s/spec.yaml", j->dir);
    TRY(job_load(j->job, path, NULL, 0, false, err));
    for (unsigned i = 0; i < j->job->spec.site_count; i++)
        if (strcmp(j->job->spec.sites[i].name, j->site) == 0)
            site = (int)i;
    snprintf(path, sizeof path, "%s/state/start", j->dir);
    snprintf(start, sizeof start, "%llu.%u\n", (unsigned long long)env.job, env.restart);
    TRY(fs_publish_file(&fs_real, path, start, strlen(start), err));
    return slurm_run_open(&j->job->spec, site, &j->run.run, &j->slurm, err);
}

static const char *what_others_do(const struct joining *j)
{
    return j->own_loop ? "the other sites go on with a smaller global batch"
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
    if ((unsigned)signals == j->signals || !j->agent)
        return;
    j->signals = (unsigned)signals;
    enum process_wish wish = process_wish(&j->wishes, clock_now_ms());
    if (wish == WISH_FIRST)
        fprintf(stderr, "leaving the run; %s; press Ctrl-C again to end at once\n",
                what_others_do(j));
    if (wish != WISH_SAME)
        kill(j->agent, wish == WISH_FIRST ? SIGUSR1 : SIGQUIT);
}

static uint64_t patience_of(const struct join_patience *p)
{
    return p->longest_ms ? p->longest_ms : PATIENCE_MS;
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
        fprintf(stderr,
                "the run is not reachable; this machine waits up to %s for its next start\n",
                patience);
    j->told = TOLD_SILENCE;
}

/* Whether the coordinator has accepted this site, or does not answer: each is printed once. */
static void tell_progress(struct joining *j)
{
    char path[PATH_MAX + 160], patience[40];
    if (j->told == TOLD_WORK || !j->agent || j->wishes.first_ms)
        return;
    accepted_path(j, path);
    if (access(path, F_OK) == 0) {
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

/* Whether it is to be started again. */
static bool agent_ended(struct joining *j, int code)
{
    uint64_t now = clock_now_ms();
    j->agent = 0;
    j->code = code;
    /* 3: sent away, and would be again */
    if (code == 0 || j->wishes.first_ms || slurm_run_signalled(j->slurm) || code == 2 ||
        code == 3 || code == 5)
        return false;
    if (code == 75 && j->q->ranks) /* an MPI world is for once */
        return false;
    bool first = !j->patience.alone_since_ms,
         again = join_again(&j->patience, now - j->started_ms, now, code == 75);
    if (again && first && code == 75)
        say_away(j);
    return again;
}

static bool is_agent(void *arg, pid_t child)
{
    return ((struct joining *)arg)->agent == child;
}

static void show_notice(void *arg, const char *line)
{
    (void)arg;
    fprintf(stderr, "%s\n", line);
}

static int supervise(struct joining *j, struct err *err)
{
    struct sigaction act = {.sa_handler = on_signal};
    struct process_end end;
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
    TRY(start_agent(j, err));
    for (;;) {
        process_reap_adopted(is_agent, j); /* those whose agent died */
        bool runs = process_look(j->agent, &end) == PROCESS_RUNS;
        notices_follow(j->dir, &notices, show_notice, NULL);
        if (runs) {
            nanosleep(&(struct timespec){0, 100000000}, NULL);
        } else {
            if (!agent_ended(j, process_exit_code(end)))
                return 0;
            nanosleep(&(struct timespec){AGAIN_MS / 1000, 0}, NULL);
            TRY(start_agent(j, err));
        }
        tell_progress(j);
        drain_or_kill(j);
        int beaten = rundirs_beat(&j->run, j->dir, err);
        if (beaten == ERR_CONFLICT || beaten == ERR_JOB)
            return err->code;
    }
}

static void print_gpu_advice(const struct joining *j)
{
    char path[PATH_MAX + 16];
    struct job job = {0};
    struct err ignored = ERR_INIT;
    const char *advice = NULL;
    unsigned site;
    snprintf(path, sizeof path, "%s/spec.yaml", j->dir);
    if (job_load(&job, path, NULL, 0, false, &ignored) == 0 &&
        join_find_site(&job.spec, j->site, &site, &ignored) == 0)
        advice = gpu_failure_advice(&job.spec, site, true);
    if (advice)
        fprintf(stderr, "%s\n", advice);
    job_fini(&job);
}

static int fail_with_words(const struct joining *j)
{
    char path[PATH_MAX + 160], line[600], command[RESUME_COMMAND_BYTES];
    bool world_ended = j->q->ranks && j->code == 75;
    script_ends_tell(j->dir, false, stderr);
    snprintf(path, sizeof path, "%s/state/gang-told", j->dir);
    if (world_ended && access(path, F_OK) == 0) { /* a rank has said the rest */
        fprintf(stderr, "viaduct %s: site %s has left the run, because its MPI job ended\n",
                j->q->verb, j->site);
        return j->code;
    }
    snprintf(path, sizeof path, "%s/log/agent-%s.out", j->dir, j->site);
    last_line_of(path, line, sizeof line);
    fprintf(stderr, "viaduct %s: the agent ended with code %d%s%s; see %s/log\n", j->q->verb,
            j->code, line[0] ? ": " : "", line, j->dir);
    print_gpu_advice(j);
    rundirs_resume_command(j->dir, command, sizeof command);
    if (world_ended)
        fprintf(stderr, "rejoin with: %s\n", command);
    return j->code;
}

void join_default_dir(const char *site, const char *dir, char *out, size_t size)
{
    snprintf(out, size, "%s%s", dir ? "" : "runs/join-", dir ? dir : site);
}

int join_find_site(const struct job_spec *spec, const char *site, unsigned *index, struct err *err)
{
    const char *names[SITES_MAX];
    for (*index = 0; *index < spec->site_count; (*index)++) {
        names[*index] = spec->sites[*index].name;
        if (strcmp(names[*index], site) == 0)
            return 0;
    }
    const char *near = nearest_name(site, names, spec->site_count);
    return err_set(err, ERR_NOT_FOUND, "the run has no site named '%s'%s%s%s", site,
                   near ? "; did you mean '" : "", near ? near : "", near ? "'?" : "");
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

static int check_file_limits(const struct joining *j, struct err *err)
{
    char path[PATH_MAX + 16];
    struct job job = {0};
    snprintf(path, sizeof path, "%s/spec.yaml", j->dir);
    int rc = job_load(&job, path, NULL, 0, false, err);
    if (rc == 0)
        rc = run_check_file_limits(j->q->verb, &job.spec, j->site, err);
    job_fini(&job);
    return rc;
}

/* All that the agent finds in the site's folder. */
static int settle_in(struct joining *j, struct err *err)
{
    const struct join_request *q = j->q;
    char before[60], address[MPI_HOST_BYTES];
    TRY(check_site(q, err));
    TRY(slurm_run_enter(q->verb, err));
    TRY(joining_make_folders(j, err));
    j->run = (struct opened_run){.supervisor_fd = -1, .lock_fd = -1};
    /* there a start that Slurm has lost may live on: RUN/state/start ends it */
    if (!slurm_environment_read().inside)
        TRY(rundirs_lock_visit(&j->run, j->dir, err));
    TRY(joining_enrol(j, err));
    script_ends_forget(j->dir);
    TRY(joining_take_spec(j, err));
    TRY(check_file_limits(j, err));
    mpirun_words(q->ranks, before, sizeof before);
    TRY(rundirs_keep_command(j->dir, q->ranks ? before : "", q->argc, q->argv, err));
    TRY(rundir_open(&j->run.run, j->dir, err));
    TRY(mpi_hosts_call(j->dir, q->ranks ? j->site : NULL, q->ranks,
                       q->job ? q->job->spec.start_s : 0, address, err));
    if (address[0])
        TRY(launch_variables_keep(&(struct launch_variables){.host_address = address}, err));
    return open_slurm(j, err);
}

/* What a person is told at the end, and the exit code. */
static int tell_end(const struct joining *j)
{
    char command[RESUME_COMMAND_BYTES];
    if (j->code != 0 && !j->wishes.first_ms && !slurm_run_signalled(j->slurm))
        return fail_with_words(j);
    bool script_failed = script_ends_tell(j->dir, true, stderr);
    rundirs_resume_command(j->dir, command, sizeof command);
    bool again = j->wishes.first_ms && !j->slurm;
    fprintf(stderr, "site %s has left the run%s%s\n", j->site, again ? "; rejoin with: " : "",
            again ? command : "");
    return script_failed ? err_exit_code(ERR_JOB) : 0;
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
    snprintf(j.tls_address, sizeof j.tls_address, "tls:%.363s", j.address);
    if (settle_in(&j, &err) < 0)
        return err_print(q->verb, &err);
    int rc = supervise(&j, &err);
    rundirs_end_all(&j.run);
    orphans_end();
    if (!rundirs_is_lost(&j.run))
        lease_give_back(j.dir);
    rundirs_give_back(&j.run);
    if (rc < 0)
        return err_print(q->verb, &err);
    mpi_world_take_terminal();
    int code = tell_end(&j);
    *interrupted = signals > 0 || slurm_run_signalled(j.slurm);
    if (j.slurm)
        code = slurm_run_end(j.slurm, code == 0 && !slurm_run_signalled(j.slurm) ? "completed" : "",
                             code);
    slurm_run_free(j.slurm);
    if (j.job)
        job_fini(j.job);
    free(j.job);
    return code;
}

int join_check_run(const struct run_request *q, struct err *err)
{
    if (!q->coordinator && !q->token)
        return 0;
    if (!q->coordinator || !q->token || !q->site)
        return err_set(err, ERR_USAGE,
                       "to join a run on another machine, give all of --site NAME --coordinator "
                       "HOST:PORT --token FILE");
    if (q->resume || q->worker || q->from)
        return err_set(
            err, ERR_USAGE,
            "%s only works for a run on this machine; to rejoin, repeat the first command",
            q->resume ? "--resume"
            : q->from ? "--from"
                      : "--worker");
    return 0;
}

int join_run(const struct run_request *run)
{
    struct job job;
    memset(&job, 0, sizeof job);
    struct join_request q = {.verb = "run",
                             .address = run->coordinator,
                             .site = run->site,
                             .token = run->token,
                             .dir = run->dir,
                             .overrides = run->overrides,
                             .override_count = run->override_count,
                             .job = &job,
                             .ranks = run->ranks ? (unsigned)strtoul(run->ranks, NULL, 10) : 0,
                             .argc = run->argc,
                             .argv = run->argv};
    int rc = job_load_or_print(&job, "run", run->spec, run->overrides, run->override_count, true);
    int code = rc < 0 ? err_exit_code(rc) : join_site(&q);
    job_fini(&job);
    return code;
}
