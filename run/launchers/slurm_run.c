#include "run/launchers/slurm_run.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/service.h"
#include "lib/base/text/shell.h"
#include "run/launchers/preemption.h"
#include "run/launchers/slurm_nodes.h"
#include "run/launchers/slurm_notes.h"
#include "run/launchers/slurm_places.h"

/* How long Slurm is asked. At the start, only a controller that answers can start the steps. */
#define START_MS 300000
#define END_S 3600         /* at the end: until the job's time is over, and at most so long */
#define MEANWHILE_MS 10000 /* while the run trains, its supervisor has other things to do */
#define ASK_AGAIN_MS 60000
#define REQUEUED_S 10 /* Slurm's signal to what it requeues comes within this */

struct slurm_run {
    const struct job_spec *spec;
    const struct job_slurm *settings; /* of the site that asked for this job */
    const char *verb;
    struct slurm_environment env;
    struct slurm_places places;
    struct slurm_book book; /* before this start was written into it */
    char path[600], run_dir[512], job[24], program[PATH_MAX], srun[PATH_MAX];
    char job_dir[PATH_MAX]; /* of the run that the job was submitted for */
    char who[100], cause[160], ago[24], address[128], go_on[640];
    const char *ended[5];
    int64_t started_s, planned_end_s;
    bool end_told;     /* by Slurm; else the spec's time limit counts */
    uint64_t until_ms; /* of all questions at the end */
    bool warned, terminated;
};

static int64_t now_s(void)
{
    return (int64_t)time(NULL);
}

/* ---- asking Slurm: what it does not say is not known, and no reason to stop ---- */
static void ask_job(const char *verb, const char *id, uint64_t until_ms, struct slurm_job *out)
{
    char *text;
    struct err err = ERR_INIT;
    const char *argv[] = {"scontrol", "-o", "show", "job", id, NULL};
    *out = (struct slurm_job){0};
    if (slurm_ask(argv, until_ms, slurm_job_is_whole, &text, &err) == 0)
        slurm_job_parse(text, out);
    else
        fprintf(stderr, "viaduct %s: %s\n", verb, err.text);
    free(text);
}

/* Corrects what this job inherited from the one that it was submitted from. Without an answer of
 * scontrol all stays as it is. */
static int settle_environment(const char *verb, uint64_t number, struct slurm_job *job,
                              struct err *err)
{
    char id[24], restarts[16];
    snprintf(id, sizeof id, "%llu", (unsigned long long)number);
    ask_job(verb, id, clock_now_ms() + START_MS, job);
    if (!job->known)
        return 0;
    snprintf(restarts, sizeof restarts, "%u", job->restarts);
    bool set = setenv("SLURM_RESTART_COUNT", restarts, 1) == 0 &&
               (job->heterogeneous || unsetenv("SLURM_HET_SIZE") == 0);
    return set ? 0 : err_errno(err, errno, "cannot change the environment");
}

int slurm_run_enter(const char *verb, struct err *err)
{
    struct slurm_environment env = slurm_environment_read();
    struct slurm_job job;
    return env.inside && (env.restart || env.heterogeneous)
               ? settle_environment(verb, env.job, &job, err)
               : 0;
}

/* What is needed at the time limit is looked for at the start. */
static int find_commands(char srun[PATH_MAX], struct err *err)
{
    char path[PATH_MAX];
    TRY(slurm_find("srun", srun, PATH_MAX, err));
    if (slurm_find("scontrol", path, sizeof path, err) < 0)
        return err_set(err, ERR_NOT_FOUND,
                       "`scontrol` is not on the PATH of this node, so the job could not be "
                       "requeued at its time limit. Put Slurm's commands on the PATH of the job "
                       "(Debian: apt install slurm-client; in a container, bind-mount them)");
    return 0;
}

int slurm_run_check(const struct job_spec *spec, struct err *err)
{
    char path[PATH_MAX];
    struct slurm_job job;
    int first = slurm_first_site(spec);
    if (first < 0)
        return slurm_run_enter("run", err);
    struct slurm_environment env = slurm_environment_read();
    if (!env.inside)
        return err_set(err, ERR_USAGE,
                       "site '%s' is `via: slurm`; submit the run with viaduct submit SPEC, or use "
                       "`via: local`",
                       spec->sites[first].name);
    TRY(find_commands(path, err));
    TRY(settle_environment("run", env.job, &job, err));
    env = slurm_environment_read();
    if (slurm_state_is_end(job.state))
        return err_set(err, ERR_USAGE,
                       "Slurm job %llu (from SLURM_JOB_ID) is over (%s); submit the run with "
                       "viaduct submit SPEC",
                       (unsigned long long)env.job, slurm_state_name(job.state));
    if (slurm_site_count(spec) > 1 && !env.heterogeneous)
        return err_set(err, ERR_USAGE,
                       "the spec has %u Slurm sites, but Slurm job %llu is not a heterogeneous "
                       "job; submit the run with viaduct submit SPEC",
                       slurm_site_count(spec), (unsigned long long)env.job);
    return 0;
}

/* The state that accounting has of the book's last start (-D: each start of a job is a line);
 * unknown without accounting. */
static enum slurm_state ask_accounting(const struct slurm_book *book)
{
    char *text, id[24];
    struct err err = ERR_INIT;
    snprintf(id, sizeof id, "%llu", (unsigned long long)book->job);
    const char *argv[] = {"sacct", "-n", "-P", "-D", "-X", "-j", id, "-o", "JobIDRaw,State", NULL};
    if (slurm_ask(argv, 0, NULL, &text, &err) < 0)
        return SLURM_UNKNOWN;
    enum slurm_state state = slurm_accounted(text, book->job, book->restart);
    free(text);
    return state;
}

static void take_end(struct slurm_run *r, const struct slurm_job *job)
{
    if (!job->known)
        return;
    r->end_told = true;
    r->started_s = job->start_s;
    r->planned_end_s = job->end_s;
}

static void ask_end(struct slurm_run *r, int site, struct slurm_job *job)
{
    r->started_s = now_s();
    for (unsigned i = 0; i < r->spec->site_count; i++) {
        const struct job_site *s = &r->spec->sites[i];
        int64_t end_s = r->started_s + s->slurm.time_s;
        bool of_this_job =
            (int)i == site || (s->via == VIA_SLURM && r->spec->sites[site].via == VIA_SLURM);
        if (of_this_job && s->slurm.time_s && (!r->planned_end_s || end_s < r->planned_end_s))
            r->planned_end_s = end_s;
    }
    ask_job(r->verb, r->job, 0, job);
    take_end(r, job);
    int64_t drain_s =
        r->planned_end_s - slurm_drain_at_s(r->started_s, r->planned_end_s, r->settings->drain_s);
    if (r->planned_end_s && drain_s != r->settings->drain_s)
        fprintf(stderr,
                "viaduct %s: the job's shortest time limit is %lld s, so the run saves %lld s "
                "before it, not %u s (slurm.drain)\n",
                r->verb, (long long)(r->planned_end_s - r->started_s), (long long)drain_s,
                r->settings->drain_s);
}

/* ---- the book ---- */
/* Half a line, over which the host died or the disk became full, is none. */
static bool cut_half_a_line(int fd)
{
    off_t end = lseek(fd, 0, SEEK_END), at = end;
    char c;
    while (at > 0 && pread(fd, &c, 1, at - 1) == 1 && c != '\n')
        at--;
    return at == end || ftruncate(fd, at) == 0;
}

static int append(const struct slurm_run *r, const char *line, struct err *err)
{
    int fd = open(r->path, O_RDWR | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    ssize_t size = (ssize_t)strlen(line),
            put = fd >= 0 && cut_half_a_line(fd) ? write(fd, line, (size_t)size) : -1;
    bool ok = put == size && fsync(fd) == 0;
    int why = put >= 0 && put < size ? ENOSPC : errno;
    if (fd >= 0)
        close(fd);
    return ok ? 0 : err_errno(err, why, "cannot write %s", r->path);
}

static int append_end(const struct slurm_run *r, const char *verb, enum slurm_cause cause,
                      int64_t at_s, struct err *err)
{
    char line[120];
    snprintf(line, sizeof line, "%s %s %lld\n", verb, slurm_cause_word(cause), (long long)at_s);
    return append(r, line, err);
}

static int read_book(struct slurm_run *r, struct err *err)
{
    void *bytes = NULL;
    size_t size = 0;
    struct err none = ERR_INIT;
    if (fs_read_file(&fs_real, r->path, BOOK_BYTES_MAX, &bytes, &size, &none) < 0) {
        if (none.code == ERR_NOT_FOUND)
            return slurm_book_parse("", &r->book, err);
        *err = none;
        return none.code;
    }
    int rc = slurm_book_parse(bytes, &r->book, err);
    free(bytes);
    return rc < 0 ? err_wrap(err, "%s is damaged; remove the file to start with full retry counts",
                             r->path)
                  : 0;
}

/* A start whose end is open: Slurm has requeued it, its node died, or something killed it. Slurm
 * has started the job again by itself, unless a person did. Only a known cause has a limit. */
static int settle_silent_end(struct slurm_run *r, enum slurm_cause *cause, struct err *err)
{
    bool same_job = r->book.job == r->env.job;
    *cause = r->book.requeued;
    if (*cause == CAUSE_REQUEUED)
        *cause = slurm_why_silent(ask_accounting(&r->book));
    if (*cause == CAUSE_REQUEUED && !same_job)
        *cause = CAUSE_NONE;
    if (*cause == CAUSE_REQUEUED && slurm_nodes_any_down(r->path, r->book.node))
        *cause = CAUSE_NODE_FAILURE;
    bool may = !same_job || *cause >= (enum slurm_cause)RETRIES ||
               slurm_may_retry(&r->book, *cause, r->settings->retries);
    TRY(append_end(r, "end", *cause, r->book.last_s, err));
    if (may)
        return 0;
    return err_set(
        err, ERR_JOB,
        "Slurm restarted the job after a %s, but slurm.retries.%s only allows %u restarts; to "
        "continue, submit the job again",
        slurm_cause_text(*cause), slurm_cause_word(*cause),
        (unsigned)(*cause < (enum slurm_cause)RETRIES ? r->settings->retries[*cause] : 0));
}

/* ---- start ---- */
static void tell_ended(struct slurm_run *r, enum slurm_cause cause)
{
    int64_t ago = now_s() - r->book.last_s;
    snprintf(r->cause, sizeof r->cause, "%s (Slurm job %llu, start %u)", slurm_cause_text(cause),
             (unsigned long long)r->book.job, r->book.restart);
    snprintf(r->ago, sizeof r->ago, "%lld", (long long)MAX(ago, (int64_t)0) * 1000);
    r->ended[0] = "--ended";
    r->ended[1] = r->who;
    r->ended[2] = r->cause;
    r->ended[3] = r->ago;
}

/* Slurm requeues a preempted job by itself, even if a person has stopped the run meanwhile. */
static int check_not_stopped(const struct slurm_run *r, struct err *err)
{
    if (r->book.job != r->env.job || r->book.restart >= r->env.restart ||
        !service_is_held(r->run_dir))
        return 0;
    slurm_notes_set_queued(r->run_dir, false);
    return err_set(err, ERR_CONFLICT,
                   "Slurm restarted the job after `viaduct stop`, so the run stays stopped. "
                   "Resume with: %s",
                   r->go_on);
}

static int begin(struct slurm_run *r, struct err *err)
{
    char line[200];
    enum slurm_cause cause = CAUSE_NONE;
    TRY(find_commands(r->srun, err));
    /* by the batch script: our own path may be one that exists in a container only */
    const char *named = getenv("VIADUCT_STEP_PROGRAM");
    ssize_t n = readlink("/proc/self/exe", r->program, sizeof r->program - 1);
    if (n < 0)
        return err_errno(err, errno, "cannot find the path of the viaduct program");
    r->program[n] = '\0';
    if (named && *named)
        snprintf(r->program, sizeof r->program, "%s", named);
    TRY(read_book(r, err));
    TRY(check_not_stopped(r, err));
    if (r->book.open)
        TRY(settle_silent_end(r, &cause, err));
    else
        cause = r->book.last;
    if (r->book.starts > 0)
        tell_ended(r, cause);
    snprintf(line, sizeof line, "start %llu %u %s %lld\n", (unsigned long long)r->env.job,
             r->env.restart, r->env.node, (long long)now_s());
    TRY(append(r, line, err));
    slurm_notes_set_queued(r->run_dir, false);
    TRY(slurm_nodes_note(r->path, r->env.heterogeneous ? slurm_site_count(r->spec) : 0, err));
    return read_book(r, err);
}

void slurm_run_submitted_for(struct slurm_run *r, const char *first)
{
    if (!realpath(first, r->job_dir))
        snprintf(r->job_dir, sizeof r->job_dir, "%s", first);
    snprintf(r->go_on, sizeof r->go_on, "viaduct submit SPEC --dir %.512s", SHELL_WORD(r->job_dir));
}

int slurm_run_open(const struct job_spec *spec, int site, const struct rundir *run,
                   struct slurm_run **out, struct err *err)
{
    *out = NULL;
    if (site < 0)
        return 0;
    bool joins = spec->sites[site].via == VIA_JOIN;
    struct slurm_run *r = calloc(1, sizeof *r);
    CHECK(r != NULL);
    r->spec = spec;
    r->settings = &spec->sites[site].slurm;
    r->verb = joins ? "join" : "run";
    r->env = slurm_environment_read();
    snprintf(r->path, sizeof r->path, "%s/state/slurm", run->path);
    snprintf(r->run_dir, sizeof r->run_dir, "%s", run->path);
    snprintf(r->job, sizeof r->job, "%llu", (unsigned long long)r->env.job);
    snprintf(r->who, sizeof r->who, "slurm %.80s/0", spec->sites[site].name);
    slurm_run_submitted_for(r, run->path);
    if (joins)
        snprintf(r->go_on, sizeof r->go_on, "sbatch, and the script of this job");
    struct slurm_job job;
    int rc = begin(r, err);
    if (rc == 0) {
        ask_end(r, site, &job);
        rc = slurm_places_ask(spec, (unsigned)site, &job, clock_now_ms() + START_MS, &r->places,
                              err);
    }
    if (rc < 0) {
        slurm_run_free(r);
        return rc;
    }
    /* others dial this node */
    if (!joins && (slurm_node_count(spec) > 1 || spec->coordinator_door))
        slurm_nodes_address(r->verb, r->env.node, clock_now_ms() + START_MS, r->address,
                            sizeof r->address);
    *out = r;
    return 0;
}

void slurm_run_free(struct slurm_run *r)
{
    if (r)
        slurm_places_free(&r->places);
    free(r);
}
const char *const *slurm_run_ended(const struct slurm_run *r)
{
    return r->ended;
}
const char *slurm_run_srun(const struct slurm_run *r)
{
    return r->srun;
}
const char *slurm_run_address(const struct slurm_run *r)
{
    return r->address[0] ? r->address : NULL;
}

void slurm_run_step(const struct slurm_run *r, unsigned site, unsigned node, struct slurm_step *out)
{
    slurm_step_of(&r->spec->sites[site], &r->places.of_site[site][node], r->program, r->run_dir,
                  out);
}

/* ---- signals ---- */
const char *slurm_run_signal(struct slurm_run *r, int signo)
{
    if (signo == SIGUSR1) {
        if (r->spec->mode == MODE_TORCHRUN && !r->warned)
            preemption_note_signal(
                r->run_dir, signo,
                r->planned_end_s ? MAX(r->planned_end_s - now_s(), (int64_t)1) : 0);
        r->warned = true;
        return "Slurm's time limit is near";
    }
    r->terminated = true;
    return SLURM_SIGNALLED;
}

static uint64_t left_ms(const struct slurm_run *r)
{
    if (!r->planned_end_s)
        return UINT64_MAX;
    int64_t at_s = slurm_drain_at_s(r->started_s, r->planned_end_s, r->settings->drain_s);
    return (uint64_t)MAX(at_s - now_s(), (int64_t)0) * 1000;
}

uint64_t slurm_run_drain_in_ms(struct slurm_run *r)
{
    char text[65536];
    struct slurm_job job;
    struct err err = ERR_INIT;
    const char *argv[] = {"scontrol", "-o", "show", "job", r->job, NULL};
    if ((!r->end_told || left_ms(r) == 0) &&
        slurm_command(argv, MEANWHILE_MS, text, sizeof text, &err) == 0 &&
        slurm_job_is_whole(text)) {
        slurm_job_parse(text, &job);
        take_end(r, &job);
    }
    return r->end_told ? left_ms(r) : MIN(left_ms(r), (uint64_t)ASK_AGAIN_MS);
}

bool slurm_run_signalled(const struct slurm_run *r)
{
    return r && (r->warned || r->terminated);
}

/* ---- end ---- */
/* What another start would not do better: usage, nothing there, not allowed, in use. */
static bool is_final(int code)
{
    return code == 2 || code == 4 || code == 5 || code == 6;
}

/* a signal handler has no other way to say it */
static volatile sig_atomic_t terminated_late;
static void on_late_signal(int signo)
{
    if (signo == SIGTERM)
        terminated_late = 1;
}

/* While Slurm is slow to answer, its signals still come, and must not end this process before the
 * next start is arranged. */
static void begin_end(struct slurm_run *r)
{
    struct sigaction act = {.sa_handler = on_late_signal, .sa_flags = SA_RESTART};
    terminated_late = 0;
    sigaction(SIGTERM, &act, NULL);
    sigaction(SIGUSR1, &act, NULL);
    /* a controller that is down ends no job either */
    int64_t left_s = r->planned_end_s ? r->planned_end_s - now_s() : END_S;
    r->until_ms =
        clock_now_ms() + START_MS + 1000 * (uint64_t)MIN(MAX(left_s, (int64_t)0), (int64_t)END_S);
}

static enum slurm_cause why(const struct slurm_run *r, struct slurm_ending *end,
                            const struct slurm_job *job)
{
    end->terminated = r->terminated || terminated_late;
    end->now_s = now_s();
    return slurm_why(end, job);
}

/* Where jobs may not be requeued, the same script is submitted again, to begin when this job is
 * over. */
static int resubmit(const struct slurm_run *r, struct err *err)
{
    char script[600], after[60], folder[600], *answer;
    snprintf(script, sizeof script, "%s/state/slurm-script", r->run_dir);
    snprintf(folder, sizeof folder, "%.512s/slurm", r->job_dir);
    snprintf(after, sizeof after, "--dependency=afterany:%s", r->job);
    TRY(fs_mkdirs(&fs_real, folder, err));
    const char *const fetch[] = {"scontrol", "write", "batch_script", r->job, script, NULL};
    unlink(script);
    TRY(slurm_ask(fetch, r->until_ms, NULL, &answer, err));
    free(answer);
    struct slurm_submission next = {.run_dir = r->job_dir,
                                    .script = script,
                                    .dependency = after,
                                    .after = r->env.job,
                                    .until_ms = r->until_ms,
                                    .waits = true};
    struct err why = ERR_INIT;
    if (slurm_submit(&next, &why) == 0)
        fprintf(stderr, "viaduct %s: submitted as Slurm job %s\n", r->verb, next.id);
    else if (next.taken)
        fprintf(stderr, "viaduct %s: %s; check with `squeue --me` that the next job is there\n",
                r->verb, why.text);
    else
        return *err = why, why.code;
    return append(r, "resubmitted\n", err);
}

/* After a lost answer the job may be requeued already, or a person may have cancelled it. Only a
 * refusal leads to a new job. */
static int requeue_or_resubmit(struct slurm_run *r, struct slurm_ending *end, struct err *err)
{
    const char *const argv[] = {"scontrol", "requeue", r->job, NULL};
    struct slurm_job job;
    char *answer;
    int rc;
    terminated_late = 0;
    while ((rc = slurm_ask(argv, 0, NULL, &answer, err)) < 0) {
        if (rc == ERR_TEMPORARY)
            sleep(SLURM_PAUSE_S);
        ask_job(r->verb, r->job, r->until_ms, &job);
        if (slurm_was_requeued(&job, r->env.restart))
            return 0;
        if (terminated_late && why(r, end, &job) == CAUSE_CANCELLED) {
            TRY(append_end(r, "end", CAUSE_CANCELLED, now_s(), err));
            return err_set(err, ERR_TEMPORARY, "it was cancelled meanwhile");
        }
        if (clock_now_ms() >= r->until_ms)
            return rc;
        fprintf(stderr, "viaduct %s: %s; %s\n", r->verb, err->text,
                rc == ERR_TEMPORARY ? "trying again" : "submitting it again");
        if (rc != ERR_TEMPORARY)
            return resubmit(r, err);
    }
    free(answer);
    /* an end of our own before Slurm's signal would be another end of the job */
    for (unsigned i = 0; i < REQUEUED_S && !terminated_late; i++)
        sleep(1);
    return 0;
}

static int start_again(struct slurm_run *r, struct slurm_ending *end, enum slurm_cause cause,
                       struct err *err)
{
    fprintf(stderr, "viaduct %s: %s: Slurm job %s restarts (%u of %u)\n", r->verb,
            slurm_cause_text(cause), r->job, r->book.used[cause] + 1, r->settings->retries[cause]);
    /* first: Slurm ends this process soon after it is asked */
    TRY(append_end(r, "end", cause, now_s(), err));
    return requeue_or_resubmit(r, end, err);
}

/* The next start books the end: accounting may know more by then, and the limits count there. */
static int leave_to_next_start(const struct slurm_run *r, enum slurm_cause cause, struct err *err)
{
    if (cause == CAUSE_REQUEUED && slurm_nodes_any_down(r->path, r->book.node))
        cause = CAUSE_NODE_FAILURE;
    fprintf(stderr, "viaduct %s: %s: Slurm has requeued job %s\n", r->verb, slurm_cause_text(cause),
            r->job);
    return append_end(r, "requeued", cause, now_s(), err);
}

static int give_up(const struct slurm_run *r, enum slurm_cause cause, struct err *err)
{
    TRY(append_end(r, "end", cause, now_s(), err));
    if (cause == CAUSE_UNKNOWN)
        return err_set(err, ERR_TEMPORARY, "Slurm does not say whether it was preempted");
    if (cause < (enum slurm_cause)RETRIES && !service_is_held(r->run_dir))
        fprintf(stderr,
                "viaduct %s: the job is not restarted, because slurm.retries.%s is %u. Resume "
                "with: %s\n",
                r->verb, slurm_cause_word(cause), r->settings->retries[cause], r->go_on);
    return 0;
}

int slurm_run_end(struct slurm_run *r, const char *status, int code)
{
    struct err err = ERR_INIT;
    struct slurm_job job = {0};
    struct slurm_ending end = {.completed = strcmp(status, "completed") == 0,
                               .failed = code != 0,
                               .final = is_final(code),
                               .warned = r->warned,
                               .terminated = r->terminated,
                               .restart = r->env.restart,
                               .planned_end_s = r->planned_end_s};
    begin_end(r);
    if (slurm_needs_asking(&end))
        ask_job(r->verb, r->job, r->until_ms, &job);
    enum slurm_cause cause = why(r, &end, &job);
    r->terminated = end.terminated;
    slurm_notes_name_stop(r->run_dir, cause, end.terminated);
    bool requeued = slurm_was_requeued(&job, r->env.restart),
         again =
             slurm_may_retry(&r->book, cause, r->settings->retries) && !service_is_held(r->run_dir);
    if (again && !requeued && cause == CAUSE_TIME_LIMIT && r->spec->mode == MODE_TORCHRUN &&
        (strcmp(r->verb, "run") == 0 || preemption_has_run(r->run_dir, r->started_s)) &&
        preemption_gets_no_further(r->run_dir, r->verb, r->go_on)) {
        (void)append_end(r, "end", cause, now_s(), &err);
        return err_exit_code(ERR_JOB);
    }
    slurm_notes_set_queued(r->run_dir, requeued || again);
    int rc = requeued ? leave_to_next_start(r, cause, &err)
             : again  ? start_again(r, &end, cause, &err)
                      : give_up(r, cause, &err);
    if (rc < 0) {
        slurm_notes_set_queued(r->run_dir, requeued);
        fprintf(stderr, "viaduct %s: %s: %s. Resume with: %s\n", r->verb,
                requeued ? "the end is not recorded" : "the job is not restarted", err.text,
                r->go_on);
        return code ? code : err_exit_code(rc);
    }
    return (requeued || again) && cause != CAUSE_JOB_FAILURE ? 0 : code;
}
