/* The supervisor is a `viaduct run` of its own, in its own session and without mpirun's variables,
 * so that it outlives the MPI job. Its agent of the gang's site launches no ranks; it writes
 * "INCARNATION WORLD" to RUN/state/gang-SITE, where WORLD names this MPI job, and each rank waits
 * for that line: a file of an earlier start never starts a worker. */
#include "run/launchers/mpi_world.h"

#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/net/net.h"
#include "run/join/join.h"
#include "run/launchers/mpi_hosts.h"
#include "run/launchers/mpi_rank.h"
#include "run/rundirs.h"
#include "run/supervisor.h"

#define FIRST_WORD_MS 5000 /* rank 0 has this long to tell a problem that all ranks have */

struct world {
    struct mpi_environment mpi;
    const struct run_request *run;
    struct job job;
    const char *name; /* of this MPI job: no two are the same */
    const char *site;
    unsigned site_index;
    char dir[600];
    pid_t supervisor; /* rank 0 only */
    bool second;      /* `dir` is that of the recovery run */
};

static bool is_spread(const struct world *w)
{
    return w->mpi.local_ranks < w->mpi.ranks;
}

static bool is_first_of_another_host(const struct world *w)
{
    return w->mpi.rank > 0 && w->mpi.local_rank == 0;
}

/* The world's size counts instead of the spec's `ranks`. */
static int set_up_visit(struct world *w, struct err *err)
{
    const struct job_spec *spec = &w->job.spec;
    uint32_t ranks = w->mpi.ranks;
    for (unsigned i = 0; i < spec->site_count; i++)
        ranks += i == w->site_index ? 0 : spec->sites[i].ranks;
    if (!w->run->site)
        return err_set(err, ERR_USAGE, "choose the site of this MPI job with --site NAME");
    if (spec->mode != MODE_LANES && w->mpi.ranks != spec->sites[w->site_index].ranks)
        return err_set(
            err, ERR_USAGE,
            "site '%s' has %u ranks in the spec, and this MPI job has %u. With "
            "`parallel: script` or `torchrun` all sites count on the spec: use mpirun -n %u",
            w->site, spec->sites[w->site_index].ranks, w->mpi.ranks,
            spec->sites[w->site_index].ranks);
    if (spec->mode == MODE_LANES && ranks > spec->lanes)
        return err_set(err, ERR_USAGE,
                       "%u ranks over all sites (%u in this MPI job) need at least as many lanes, "
                       "but train.lanes is %u; start fewer ranks",
                       ranks, w->mpi.ranks, spec->lanes);
    join_default_dir(w->site, w->run->dir, w->dir, sizeof w->dir);
    return 0;
}

static int set_up(struct world *w, struct err *err)
{
    const struct job_spec *spec = &w->job.spec;
    w->name = mpi_world_name();
    if (!w->name)
        return err_set(err, ERR_USAGE, "mpirun did not set PMIX_NAMESPACE for this process");
    TRY(run_use_worker(spec, w->run->worker, err));
    if (w->run->site)
        TRY(join_find_site(spec, w->run->site, &w->site_index, err));
    w->site = spec->sites[w->site_index].name;
    if (w->run->coordinator)
        return set_up_visit(w, err);
    for (unsigned i = 0; i < spec->site_count; i++) {
        if (spec->sites[i].ssh.on)
            return err_set(err, ERR_USAGE,
                           "site '%s' is `via: ssh`, and a run under mpirun prepares no machine. "
                           "Start `viaduct run` without mpirun",
                           spec->sites[i].name);
        if (spec->sites[i].kubernetes.on)
            return err_set(err, ERR_USAGE,
                           "site '%s' is `via: kubernetes`, and a run under mpirun submits no Job. "
                           "Start `viaduct run` without mpirun; a site with `via: mpirun` then "
                           "calls it",
                           spec->sites[i].name);
    }
    if (spec->sites[w->site_index].via == VIA_JOIN)
        return err_set(err, ERR_USAGE,
                       "site '%s' is `via: join`, so it needs a running run: add --coordinator "
                       "HOST:PORT --token FILE, or choose another site with --site",
                       w->site);
    snprintf(w->dir, sizeof w->dir, "%s%s", w->run->dir ? "" : "runs/",
             w->run->dir ? w->run->dir : spec->name);
    return is_spread(w) ? mpi_hosts_check(spec, err) : 0;
}

/* The spec's sites with this world's size as ranks of one: whole, because a spec need not name
 * any. */
static void print_sites(const struct world *w, char *out, size_t size)
{
    const struct job_spec *spec = &w->job.spec;
    size_t n = (size_t)snprintf(out, size, "sites=[");
    for (unsigned i = 0; i < spec->site_count && n < size; i++) {
        const struct job_site *s = &spec->sites[i];
        char gpus[24] = "", nodes[24] = "", ps_nodes[24] = "", connections[32] = "";
        if (s->gpus != GPUS_AUTO)
            snprintf(gpus, sizeof gpus, ", gpus: %u", s->gpus);
        if (s->via == VIA_JOIN && s->nodes > 1)
            snprintf(nodes, sizeof nodes, ", nodes: %u", s->nodes);
        if (*nodes && s->ps_nodes)
            snprintf(ps_nodes, sizeof ps_nodes, ", ps_nodes: %u", s->ps_nodes);
        if (s->connections)
            snprintf(connections, sizeof connections, ", connections: %u", s->connections);
        n += (size_t)snprintf(
            out + n, size - n,
            "%s{name: \"%s\", via: %s, ranks: %u, threads: %u, ps_shards: %u%s%s%s%s%s%s%s%s%s%s}",
            i ? ", " : "", s->name,
            job_via_word(i == w->site_index && s->via == VIA_SLURM ? VIA_MPIRUN : s->via),
            i == w->site_index ? w->mpi.ranks : s->ranks, s->threads, s->ps_shards, gpus, nodes,
            ps_nodes, connections, s->door ? ", door: \"" : "", s->door ? s->door : "",
            s->door ? "\"" : "", s->door_address ? ", door_address: \"" : "",
            s->door_address ? s->door_address : "", s->door_address ? "\"" : "");
    }
    CHECK(n + 2 < size);
    snprintf(out + n, size - n, "]");
}

/* What a rank writes goes through mpirun, and ends with it. The supervisor lives longer: it gets
 * mpirun's own standard error, to say how it ended. */
static int open_terminal(void)
{
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/fd/2", (int)getppid());
    return open(path, O_WRONLY | O_APPEND | O_NOCTTY | O_CLOEXEC);
}

void mpi_world_take_terminal(void)
{
    struct pollfd own = {.fd = STDERR_FILENO, .events = POLLOUT};
    int fd = (int)launch_variables_read().terminal_fd.value;
    if (fd > STDERR_FILENO && poll(&own, 1, 0) == 1 && own.revents & (POLLERR | POLLHUP | POLLNVAL))
        dup2(fd, STDERR_FILENO);
}

void mpi_world_keep_terminal(void)
{
    struct err none = ERR_INIT;
    int fd = (int)launch_variables_read().terminal_fd.value;
    if (fd > STDERR_FILENO && fcntl(fd, F_SETFD, FD_CLOEXEC) < 0)
        (void)launch_variables_keep(&(struct launch_variables){.terminal_fd = LAUNCH_NUMBER(-1)},
                                    &none);
}

static int start_supervisor(struct world *w, struct err *err)
{
    const char *args[72];
    char sites[SITES_MAX * 320 + 16], external[160], world_process[80];
    unsigned n = 0;
    if (w->run->coordinator)
        snprintf(sites, sizeof sites, "--ranks=%u", w->mpi.ranks);
    else
        print_sites(w, sites, sizeof sites);
    snprintf(external, sizeof external, "--external-gang=%s", w->site);
    snprintf(world_process, sizeof world_process, "%d %llu", (int)getpid(),
             (unsigned long long)process_start_ticks(getpid()));
    for (int i = 0; i < w->run->argc && n < ARRAY_LEN(args) - 4; i++) {
        const char *word = w->run->argv[i];
        if (w->second && strncmp(word, "--from", 6) == 0)
            i += !word[6];
        else
            args[n++] = word;
    }
    if (w->second && !w->run->resume)
        args[n++] = "--resume"; /* which finds the training complete */
    args[n++] = sites;
    args[n++] = external;
    args[n] = NULL;
    int terminal = open_terminal();
    struct launch what = {
        .tell = {.mpi_world = w->name,
                 .mpi_world_process = world_process,
                 .mpi_world_spread = LAUNCH_NUMBER(is_spread(w) ? 1 : -1),
                 .terminal_fd = LAUNCH_NUMBER(terminal > STDERR_FILENO ? terminal : -1)},
        .argv = args,
        .keep_fd = terminal,
        .own_session = true,
        .kind = PROGRAM_APART,
        .unbound = true};
    int rc = launch_local(&what, &w->supervisor, err);
    if (terminal >= 0)
        close(terminal);
    return rc;
}

int mpi_world_check(const char *verb, struct err *err)
{
    struct foreign_world f = foreign_world_read();
    struct mpi_environment m = mpi_environment_read();
    if (m.ranks > 1)
        f = (struct foreign_world){.launcher = "mpirun",
                                   .variable = "OMPI_COMM_WORLD_SIZE",
                                   .rank = m.rank,
                                   .processes = m.ranks};
    if (!f.launcher) {
        /* a world of one is none, nor is the one that a supervisor was started by */
        environment_leave_world();
        return 0;
    }
    if (f.rank > 0) { /* the launcher may end all with the first that ends */
        nanosleep(&(struct timespec){1, 0}, NULL);
        return err_set(err, ERR_USAGE, "see the message of the first process");
    }
    err_set(
        err, ERR_USAGE,
        "%s has started %u processes, and each would %s separately. Start only one: viaduct %s ... "
        "(its agents start the ranks). To use the processes as ranks, start them with Open MPI: "
        "mpirun -n %u viaduct run SPEC. If this process is the only one: env -u %s viaduct %s ...",
        f.launcher, f.processes, verb, verb, f.processes, f.variable, verb);
    return err_print(verb, err), err->code;
}

/* *code: of a run that ended before the gang could begin, else -1. A resume may verify a large
 * checkpoint first, so only the supervisor has deadlines. If it fails, mpirun ends all ranks. */
static int wait_for_gang(const struct world *w, struct mpi_rank *r, int *code, struct err *err)
{
    const struct mpi_roll roll = {w->dir, w->site, w->name};
    struct process_end end;
    bool answered = !r->spread;
    *code = -1;
    for (int signo = -1; signo != SIGTERM; signo = mpi_rank_wait(20)) {
        if (mpi_rank_is_over(r, code))
            return 0;
        TRY(mpi_hosts_answer(&roll, r->rank, &answered, err));
        if (mpi_rank_is_invited(r, &r->incarnation)) {
            if (r->spread && !r->key)
                TRY(mpi_hosts_place(&roll, r->rank, &r->place, err));
            TRY(mpi_key_tend(r, err));
            if (node_key_is_ready(r->key))
                return 0;
        }
        if (w->supervisor > 0 && process_look(w->supervisor, &end) != PROCESS_RUNS) {
            *code = process_exit_code(end); /* it said why */
            mpi_rank_say_over(r, *code);
            return 0;
        }
    }
    if (w->supervisor > 0)
        kill(w->supervisor, SIGINT);
    return err_set(err, ERR_TEMPORARY,
                   "mpirun received a signal, or a rank died, before site '%s' was ready", w->site);
}

/* No agent runs on the other hosts of a world. A site that joins may come back for its seals. */
static void clean_host(const struct world *w, int code)
{
    struct rundir run;
    struct err none = ERR_INIT;
    if (!is_first_of_another_host(w) || (code != 0 && w->run->coordinator) ||
        rundir_look(&run, w->dir, &none) < 0)
        return;
    shm_remove_run(run.job);
    rmdir(run.sockets);
}

/* Whether parameter servers have the weights. Else only the ranks and their hosts do. */
static bool has_servers(const struct world *w)
{
    const struct job_spec *spec = &w->job.spec;
    return spec->mode == MODE_LANES && (spec->site_count > 1 || spec->sites[0].ps_shards > 0);
}

static int take_part(struct world *w, bool completed, int *code, struct err *err)
{
    struct job_worker script;
    bool own = job_worker_of(&w->job.spec, &script);
    struct mpi_rank r = {.dir = w->dir,
                         .site = w->site,
                         .world = w->name,
                         .rank = w->mpi.rank,
                         .threads = w->job.spec.sites[w->site_index].threads,
                         .ranks = w->mpi.ranks,
                         .script = own,
                         .restarts = w->job.spec.mode != MODE_LANES,
                         .grace_s = own ? script.grace_s : 0,
                         .visiting = w->run->coordinator != NULL,
                         .spread = is_spread(w),
                         .silence_s = w->job.spec.silence_s,
                         .saves = !is_spread(w) || has_servers(w)};
    *code = 0;
    if (completed && w->mpi.rank != 0)
        return 0;
    /* a site that joins may come back for what its hosts still hold */
    if (is_first_of_another_host(w) && !r.visiting)
        shm_sweep();
    if (w->mpi.rank == 0) {
        mpi_rank_clear(&r);
        TRY(start_supervisor(w, err));
    }
    int rc = wait_for_gang(w, &r, code, err);
    r.supervisor = w->supervisor;
    if (rc == 0 && *code < 0)
        *code = mpi_rank_run(&r);
    mpi_key_close(&r);
    TRY(rc);
    clean_host(w, *code);
    return 0;
}

/* As the supervisor decides. */
static bool has_trained(const struct world *w)
{
    char status[32], who[200];
    rundirs_status(w->dir, status, sizeof status);
    return strcmp(status, "completed") == 0 && !rundir_stop_asked(w->dir, who);
}

static int visit_both(struct world *w, int *code, struct err *err)
{
    char second[PATH_MAX];
    if (!join_second_is_next(w->dir, w->run->token)) {
        TRY(take_part(w, false, code, err));
        if (*code != 0 || !join_second_is_next(w->dir, w->run->token))
            return 0;
    }
    recovery_find(w->dir, second);
    snprintf(w->dir, sizeof w->dir, "%.599s", second);
    return take_part(w, false, code, err);
}

static int take_part_in_both(struct world *w, int *code, struct err *err)
{
    char second[PATH_MAX];
    bool completed = false, recovers = job_starts_recovery(&w->job.spec);
    TRY(set_up(w, err));
    if (w->run->coordinator)
        return visit_both(w, code, err);
    if (w->run->resume)
        TRY(rundirs_completed(w->dir, &w->job, &completed, err));
    if (!recovers || !completed || w->run->from) {
        TRY(take_part(w, completed && !recovers, code, err));
        if (!recovers || *code != 0 || !has_trained(w))
            return 0;
    }
    completed = !recovery_is_due(w->dir, &w->job.spec);
    recovery_find(w->dir, second);
    snprintf(w->dir, sizeof w->dir, "%.599s", second);
    w->second = true;
    return take_part(w, completed, code, err);
}

/* What all ranks find, rank 0 tells, and mpirun then ends the others. But another host has other
 * files and variables. */
static void tell_own_problem(const struct world *w, struct err *err)
{
    char host[65] = "";
    for (uint64_t until_ms = clock_now_ms() + FIRST_WORD_MS; clock_now_ms() < until_ms;)
        if (mpi_rank_wait(100) == SIGTERM)
            return;
    gethostname(host, sizeof host - 1);
    err_wrap(err,
             "rank %u on host %s (all hosts need the same files, and `mpirun -x NAME` passes a "
             "variable to them)",
             w->mpi.rank, host);
    err_print("run", err);
}

int mpi_world_run(struct mpi_environment mpi, const struct run_request *run)
{
    struct err err = ERR_INIT;
    struct world *w = calloc(1, sizeof *w);
    CHECK(w != NULL);
    w->mpi = mpi;
    w->run = run;
    int code = 0, rc;
    mpi_rank_prepare();
    if (mpi.rank == 0) /* problems are told once */
        rc =
            job_load_or_print(&w->job, "run", run->spec, run->overrides, run->override_count, true);
    else
        rc = job_load(&w->job, run->spec, run->overrides, run->override_count, false, &err);
    if (rc == 0 && (rc = take_part_in_both(w, &code, &err)) < 0 &&
        (mpi.rank == 0 || rc == ERR_TEMPORARY))
        err_print("run", &err);
    else if (rc < 0 && mpi.rank > 0)
        tell_own_problem(w, &err);
    job_fini(&w->job);
    free(w);
    return rc < 0 ? err_exit_code(rc) : code;
}
