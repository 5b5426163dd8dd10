#include "run/launchers/mpi_rank.h"

#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

#include "run/agent/agent.h"
#include "lib/base/base.h"
#include "lib/net/net.h"
#include "run/launchers/mpi_hosts.h"
#include "run/rundirs.h"
#include "jobs/launch/launch.h"
#include "run/launchers/preemption.h"

#define TURN_MS 50
/* a rank that gave up is rarely the cause: so long mpirun or the supervisor may say more */
#define VERDICT_MS 15000
/* the run is over: workers get this long to leave MPI together */
#define FINISH_MS 10000
/* mpirun kills the ranks this long after its SIGTERM; Open MPI 5 after 250 ms */
#define TERM_MS 1000
#define INVITATION_MS 500 /* between two looks for another start */
#define LEFTOVER_MS 2000  /* from SIGTERM to SIGKILL */
/* for a script to notice that the run has failed, and to clean up if it has only lost a peer:
 * LINGER_S of python/viaduct/ending.py */
#define NOTICE_MS (1500 + 5000)

struct life {
    struct mpi_rank *r;
    pid_t worker;                     /* 0: ended */
    int worker_code, supervisor_code; /* -1: runs */
    bool leaving;
    uint64_t until_ms; /* 0: no end is due */
    unsigned next;     /* the start that the agent wants instead of this one; 0: none */
    uint64_t look_ms, dismiss_ms, failed_ms;
};

/* ---- what ranks of a world tell each other and their agent: files that name the world ---- */
static void path_of(const struct mpi_rank *r, const char *name, char out[700])
{
    snprintf(out, 700, "%s/state/%s", r->dir, name);
}

void mpi_rank_clear(const struct mpi_rank *r)
{
    static const char *const names[] = {"gang-told", "gang-end"};
    char path[700];
    for (unsigned i = 0; i < ARRAY_LEN(names); i++) {
        path_of(r, names[i], path);
        unlink(path);
    }
}

bool mpi_rank_is_invited(const struct mpi_rank *r, unsigned *incarnation)
{
    char path[700], name[160] = "";
    void *bytes = NULL;
    size_t size = 0;
    struct err none = ERR_INIT;
    snprintf(path, sizeof path, "%s/state/gang-%s", r->dir, r->site);
    if (fs_read_file(&fs_real, path, 1024, &bytes, &size, &none) < 0)
        return false;
    bool mine = sscanf(bytes, "%u %159s", incarnation, name) == 2 && strcmp(name, r->world) == 0;
    free(bytes);
    return mine;
}

bool mpi_rank_is_over(const struct mpi_rank *r, int *code)
{
    char path[700], world[160] = "";
    int told;
    path_of(r, "gang-end", path);
    FILE *f = fopen(path, "re");
    bool over = f && fscanf(f, "%159s %d", world, &told) == 2 && strcmp(world, r->world) == 0;
    if (f)
        fclose(f);
    if (over) /* else it is what an earlier world left */
        *code = told;
    return over;
}

void mpi_rank_say_over(const struct mpi_rank *r, int code)
{
    char path[700], line[200];
    struct err err = ERR_INIT;
    path_of(r, "gang-end", path);
    int n = snprintf(line, sizeof line, "%.159s %d\n", r->world, code);
    if (fs_publish_file(&fs_real, path, line, (size_t)n, &err) < 0)
        fprintf(stderr, "viaduct run: cannot notify the other ranks that the run is over: %s\n",
                err.text);
}

/* Why this world ends; the first to say it is right, and the agent reports it. false: another has
 * said it. signo: positive if it killed the worker, negative if this process received it. */
static bool tell(const struct mpi_rank *r, int code, int signo)
{
    char path[700];
    path_of(r, "gang-told", path);
    int fd = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
    if (fd >= 0) {
        dprintf(fd, "%s %u %d %d\n", r->world, r->rank, code, signo);
        close(fd);
    }
    return fd >= 0;
}

/* Another rank has told: mpirun would say so a second later. */
static bool was_told(const struct mpi_rank *r, int *code)
{
    char path[700], world[160] = "";
    unsigned rank;
    int signo;
    path_of(r, "gang-told", path);
    FILE *f = fopen(path, "re");
    bool told = f && fscanf(f, "%159s %u %d %d", world, &rank, code, &signo) == 4 &&
                strcmp(world, r->world) == 0;
    if (f)
        fclose(f);
    if (told && signo)
        *code = err_exit_code(ERR_TEMPORARY);
    return told;
}

static void print_line(const struct mpi_rank *r, const char *why)
{
    char command[RESUME_COMMAND_BYTES];
    rundirs_resume_command(r->dir, command, sizeof command);
    fprintf(stderr, "viaduct run: mpirun ends this MPI job %s; %s with: %s\n", why,
            r->visiting ? "rejoin" : "resume", command);
}

/* ---- this rank's worker ---- */
static int launch_worker(struct life *l, struct err *err)
{
    const struct mpi_rank *r = l->r;
    char rank[16], incarnation[16];
    snprintf(rank, sizeof rank, "%u", r->rank);
    snprintf(incarnation, sizeof incarnation, "%u", r->incarnation);
    const char *const argv[] = {"worker", "--run", r->dir,          "--site",    r->site,
                                "--rank", rank,    "--incarnation", incarnation, NULL};
    /* Out of mpirun's process group: what it signals is for us to judge. */
    struct launch what = {
        .tell = {.transport = "mpi",
                 .node_key = node_key_place(r->key),
                 .visiting = LAUNCH_NUMBER(r->visiting ? 1 : -1),
                 .host_index = LAUNCH_NUMBER(r->spread ? (int64_t)r->place.host_index : -1),
                 .host_address = r->spread ? r->place.address : NULL},
        .argv = argv,
        .keep_fd = -1,
        .own_session = true,
        .dies_with_us = true,
        /* mpirun binds a rank to one core unless it is told otherwise */
        .unbound = mpi_cores_here() < r->threads};
    return launch_local(&what, &l->worker, err);
}

static bool gave_up(int code)
{
    return code == err_exit_code(ERR_TEMPORARY);
}

static int fell(const struct mpi_rank *r, int code, int signo)
{
    char why[200];
    if (signo)
        snprintf(why, sizeof why, "because rank %u was killed by signal %d%s", r->rank, signo,
                 process_signal_words(signo));
    else
        snprintf(why, sizeof why, "because rank %u ended early", r->rank);
    /* other codes: the worker has said why, and nothing is to be gone on with */
    if (tell(r, code, signo) && (signo || gave_up(code)))
        print_line(r, why);
    return signo ? err_exit_code(ERR_TEMPORARY) : code;
}

/* ---- its script ---- */
static struct script_rank script_of(const struct mpi_rank *r, unsigned rank)
{
    return (struct script_rank){r->dir, r->site, rank, r->incarnation};
}

static void say_ended(const struct mpi_rank *r)
{
    struct err err = ERR_INIT;
    if (r->script && mpi_hosts_say_ended(&(struct mpi_roll){r->dir, r->site, r->world}, r->rank,
                                         r->incarnation, &err) < 0)
        fprintf(stderr, "viaduct run: %s\n", err.text);
}

/* Whether the script of any rank still runs; if `cleaning`, only those that clean up count. */
static bool scripts_run(const struct mpi_rank *r, bool cleaning)
{
    const struct mpi_roll roll = {r->dir, r->site, r->world};
    for (unsigned rank = 0; r->script && rank < r->ranks; rank++)
        if (mpi_hosts_ended(&roll, rank) < r->incarnation &&
            (!cleaning || script_cleans_up(script_of(r, rank))))
            return true;
    return false;
}

static void end_offspring(const struct mpi_rank *r, uint64_t patience_ms)
{
    const struct script_rank who = script_of(r, r->rank);
    uint64_t until_ms = clock_now_ms() + patience_ms;
    if (!r->script || script_signal_offspring(who, SIGTERM) == 0)
        return;
    while (clock_now_ms() < until_ms && script_signal_offspring(who, 0) > 0)
        nanosleep(&(struct timespec){0, TURN_MS * 1000000L}, NULL);
    script_signal_offspring(who, SIGKILL);
}

static void look_for_next_start(struct life *l)
{
    const struct mpi_rank *r = l->r;
    unsigned wanted;
    l->look_ms = clock_now_ms() + INVITATION_MS;
    if (!mpi_rank_is_invited(r, &wanted) || wanted <= MAX(r->incarnation, l->next))
        return;
    bool cleans = l->worker && script_cleans_up(script_of(r, r->rank));
    l->next = wanted;
    node_key_outdate(r->key); /* a takeover may be the cause */
    l->until_ms = 0;
    l->dismiss_ms = clock_now_ms() + (cleans ? script_clean_up_ms(l->worker, r->grace_s) : 0);
}

/* As an agent does: new scripts start only when all old ones are gone, whose memory they open. */
static int follow_agent(struct life *l, struct err *err)
{
    struct mpi_rank *r = l->r;
    if (l->worker || l->next) /* else it would replace a key that the end of the job removes */
        TRY(mpi_key_tend(r, err));
    if (!r->restarts || l->leaving || l->supervisor_code >= 0)
        return 0;
    if (clock_now_ms() >= l->look_ms)
        look_for_next_start(l);
    if (l->next && l->worker && clock_now_ms() >= l->dismiss_ms) {
        if (script_cleans_up(script_of(r, r->rank)))
            fprintf(stderr, "viaduct run: worker %s/%u " SCRIPT_CUT_SHORT "\n", r->site, r->rank);
        kill(l->worker, SIGKILL);
        l->dismiss_ms = UINT64_MAX;
    }
    if (!l->next || l->worker)
        return 0;
    /* Another rank may have made a start that this one has missed, and would wait for its end. */
    if (r->incarnation + 1 < l->next) {
        end_offspring(r, LEFTOVER_MS);
        r->incarnation = l->next - 1;
        say_ended(r);
    }
    if (scripts_run(r, false) || !node_key_is_ready(r->key))
        return 0;
    end_offspring(r, LEFTOVER_MS);
    r->incarnation = l->next;
    l->next = 0;
    l->worker_code = -1;
    return launch_worker(l, err);
}

static bool worker_ended(struct life *l, struct process_end end, int *code)
{
    const struct mpi_rank *r = l->r;
    l->worker = 0;
    l->worker_code = process_exit_code(end);
    say_ended(r);
    if (l->leaving || l->next || l->supervisor_code >= 0 || l->worker_code == 0)
        return false;
    /* It has reported its error. The coordinator decides, and the others may have to clean up. */
    bool reported =
        !end.signo && !gave_up(l->worker_code) && script_cleans_up(script_of(r, r->rank));
    if (reported || gave_up(l->worker_code))
        l->until_ms = clock_now_ms() + VERDICT_MS + (reported ? r->grace_s * 1000ULL : 0);
    else
        l->until_ms = 0;
    if (!l->until_ms)
        *code = fell(l->r, end.code, end.signo);
    return !l->until_ms;
}

/* ---- ends ---- */
/* mpirun sends SIGKILL early when one of its processes exits. So the other ranks stay until rank 0
 * has told why the MPI job ends. */
static void wait_until_told(const struct mpi_rank *r)
{
    int code;
    uint64_t until_ms = clock_now_ms() + TERM_MS;
    while (!was_told(r, &code) && !mpi_rank_is_over(r, &code) && clock_now_ms() < until_ms)
        mpi_rank_wait(TURN_MS);
}

/* mpirun ends the ranks that are left by SIGTERM, and a second later by SIGKILL: after a death, or
 * because somebody told it to end. */
static bool terminated(struct life *l, int *code)
{
    const struct mpi_rank *r = l->r;
    *code = err_exit_code(ERR_TEMPORARY);
    if (l->leaving)
        return false;
    if (r->rank > 0)
        wait_until_told(r);
    /* else a death, which its rank has told */
    bool first = r->rank == 0 && l->supervisor_code < 0 && tell(r, -1, -SIGTERM);
    l->leaving = first && r->visiting;
    if (first)
        /* it saves the run, or leaves it, and then prints how to resume */
        kill(r->supervisor, SIGINT);
    if (first && !r->visiting)
        print_line(r, r->saves ? "after a signal or the death of a rank, and the run saves its "
                                 "last step"
                               : "after a signal or the death of a rank, too quickly for its hosts "
                                 "to save (kill -USR1 of mpirun lets them)");
    return !l->leaving;
}

static void supervisor_ended(struct life *l, struct process_end end)
{
    l->supervisor_code = process_exit_code(end);
    bool killed = end.signo != 0; /* its children finish the round, save and end */
    if (l->worker && (killed || l->supervisor_code == 0))
        l->until_ms = clock_now_ms() + (killed ? VERDICT_MS : FINISH_MS + l->r->grace_s * 1000ULL);
    else
        l->until_ms = 1;
    l->failed_ms = !killed && l->supervisor_code != 0 ? clock_now_ms() : 0;
    if (killed)
        l->supervisor_code = err_exit_code(ERR_TEMPORARY);
}

/* mpirun ends all ranks as soon as rank 0 exits with the code of a failed run. */
static bool scripts_clean_up(const struct life *l)
{
    uint64_t since_ms = clock_now_ms() - l->failed_ms;
    return l->failed_ms && since_ms < l->r->grace_s * 1000ULL &&
           scripts_run(l->r, since_ms > NOTICE_MS);
}

/* Rank 0 ends as the supervisor did; the others follow it, or mpirun ends them. */
static bool is_over(struct life *l, int *code)
{
    const struct mpi_rank *r = l->r;
    bool late = l->until_ms && clock_now_ms() >= l->until_ms;
    if (!l->leaving && was_told(r, code))
        return true;
    if (scripts_clean_up(l))
        return false;
    if (r->supervisor && l->supervisor_code >= 0 && (late || !l->worker)) {
        *code = l->supervisor_code;
        mpi_rank_say_over(r, *code);
        return true;
    }
    if (!r->supervisor && !l->worker && mpi_rank_is_over(r, code) && *code == 0)
        return true;
    if (late)
        *code = fell(r, l->worker_code, 0);
    return late;
}

void mpi_rank_prepare(void)
{
    static const int ours[] = {SIGTERM, SIGUSR1, SIGUSR2, SIGCHLD};
    sigset_t set;
    sigemptyset(&set);
    for (unsigned i = 0; i < ARRAY_LEN(ours); i++)
        sigaddset(&set, ours[i]);
    sigprocmask(SIG_BLOCK, &set, NULL);
    prctl(PR_SET_PDEATHSIG, SIGTERM);
}

int mpi_rank_wait(long ms)
{
    sigset_t set;
    sigprocmask(SIG_BLOCK, NULL, &set);
    return sigtimedwait(&set, NULL, &(struct timespec){ms / 1000, ms % 1000 * 1000000});
}

static int live(struct mpi_rank *r)
{
    struct life l = {.r = r, .worker_code = -1, .supervisor_code = -1};
    struct err err = ERR_INIT;
    struct process_end end;
    int code;
    for (int rc = launch_worker(&l, &err); rc == 0; rc = follow_agent(&l, &err)) {
        int signo = mpi_rank_wait(TURN_MS);
        if (signo == SIGTERM && terminated(&l, &code))
            return code;
        /* mpirun forwards them: an end in good order, for which there is time */
        if ((signo == SIGUSR1 || signo == SIGUSR2) && r->supervisor) {
            preemption_note_signal(r->dir, signo, 0);
            kill(r->supervisor, SIGINT);
        }
        if (l.worker && process_look(l.worker, &end) != PROCESS_RUNS &&
            worker_ended(&l, end, &code))
            return code;
        if (r->supervisor && l.supervisor_code < 0 &&
            process_look(r->supervisor, &end) != PROCESS_RUNS)
            supervisor_ended(&l, end);
        if (is_over(&l, &code))
            return code;
    }
    fprintf(stderr, "viaduct run: %s\n", err.text);
    return err_exit_code(err.code);
}

int mpi_rank_run(struct mpi_rank *r)
{
    int code = live(r);
    /* After a failure, mpirun may kill this process at any moment. */
    end_offspring(r, code == 0 ? LEFTOVER_MS : TURN_MS);
    return code;
}
