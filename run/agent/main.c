/* How an agent begins and ends: arguments, spec, what an agent before it left, sockets, signals,
 * timers. */
#include "run/agent/agent.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "run/agent/agent_private.h"
#include "lib/base/rundir/versions.h"
#include "run/agent/scripts.h"
#include "lib/base/files/fsprobe.h"
#include "coordinator/plan/plan.h"
#include "slurm/slurm.h"
#include "lib/base/patience.h"

#define RETRY_MS 200
#define HEARTBEAT_MS 1000
#define OUTPUT_MS 200 /* how exact the times of what scripts print are */

static int watch_parent(struct agent *a, struct err *err)
{
    struct launch_number parent = launch_variables_read().parent_fd;
    if (!parent.set)
        return 0;
    int fd = (int)parent.value;
    fcntl(fd, F_SETFD, FD_CLOEXEC);
    return loop_read_lines(a->loop, fd, agent_parent_line, a, err);
}

static int find_node(struct agent *a, const struct placement *placed, struct err *err)
{
    uint16_t first[NODES_LIMIT + 1];
    a->nodes = (uint16_t)a->job.spec.sites[a->site_index].nodes;
    if (a->node >= a->nodes)
        return err_set(err, ERR_USAGE, "--node %u: site '%s' has nodes 0 to %u", a->node, a->site,
                       a->nodes - 1u);
    placement_nodes(placed->plan.lanes, &placed->gang[a->site_index], placed->model_ranks, a->nodes,
                    first);
    a->first_rank = first[a->node];
    a->end_rank = first[a->node + 1];
    return 0;
}

static int read_spec(struct agent *a, struct err *err)
{
    char path[600];
    struct placement *placed = calloc(1, sizeof *placed);
    CHECK(placed != NULL);
    snprintf(path, sizeof path, "%s/spec.yaml", a->run.path);
    a->version_id = version_id_read(a->run.path);
    int rc = job_load(&a->job, path, NULL, 0, false, err);
    patience_set(rc == 0 ? a->job.spec.silence_s : 0);
    patience_set_unchanged_program(rc == 0 && a->job.spec.mode == MODE_TORCHRUN);
    patience_set_crowded(rc == 0 && job_has_large_site(&a->job.spec));
    unsigned i = 0;
    while (rc == 0 && i < a->job.spec.site_count && strcmp(a->job.spec.sites[i].name, a->site) != 0)
        i++;
    if (rc == 0 && i == a->job.spec.site_count)
        rc = err_set(err, ERR_USAGE, "%s has no site named '%s'", path, a->site);
    if (rc == 0) {
        a->site_index = (uint8_t)i;
        placement_of(&a->job.spec, placed); /* the plan's message comes after the first launch */
        a->embedded = placed->plan.embedded;
        rc = find_node(a, placed, err);
    }
    free(placed);
    return rc;
}

/* A site that is `via: join` may be the job of another cluster. */
static bool in_slurm_job(const struct agent *a)
{
    return a->job.spec.sites[a->site_index].via == VIA_SLURM ||
           (agent_is_visiting() && slurm_environment_read().inside);
}

static int watch_signals(struct agent *a, struct err *err)
{
    a->in_slurm_job = in_slurm_job(a);
    TRY(loop_on_signal(a->loop, SIGTERM, agent_term, a, err));
    TRY(loop_on_signal(a->loop, SIGINT, agent_term, a, err));
    if (!process_ignores(SIGHUP)) /* else `viaduct run` gets it, or nohup keeps it away */
        TRY(loop_on_signal(a->loop, SIGHUP, agent_term, a, err));
    TRY(loop_on_signal(a->loop, SIGQUIT, agent_quit, a, err));
    return loop_on_signal(a->loop, SIGUSR1, agent_drain, a, err);
}

/* This host may see other file systems than the one that made the run. An agent that is started
 * again does not ask: the run goes on. */
static int probe_folders(const struct agent *a, struct err *err)
{
    char path[700];
    struct stat state, ckpt;
    if (access(a->children.record_path, F_OK) == 0)
        return 0;
    snprintf(path, sizeof path, "%s/state", a->run.path);
    TRY(fs_probe(path, err));
    bool known = stat(path, &state) == 0;
    snprintf(path, sizeof path, "%s/ckpt/%s", a->run.path, a->site);
    TRY(fs_mkdirs(&fs_real, path, err));
    return known && stat(path, &ckpt) == 0 && ckpt.st_dev == state.st_dev ? 0 : fs_probe(path, err);
}

/* One host sees its own writes on any mount. */
static int check_shared_folders(const struct agent *a, struct err *err)
{
    char path[2 * PATH_MAX];
    const struct job_spec *spec = &a->job.spec;
    const char *saves = spec->checkpoint_folder, *working = spec->worker.folder;
    const bool has_nodes = a->nodes > 1 || launch_variables_read().mpi_world_spread.set;
    if (has_nodes || (spec->sites[a->site_index].via == VIA_SLURM && slurm_node_count(spec) > 1))
        TRY(fs_check_shared(a->run.path, err));
    if (!has_nodes || !saves)
        return 0;
    const bool below = working && *saves != '/';
    snprintf(path, sizeof path, "%s%s%s", below ? working : "", below ? "/" : "", saves);
    return fs_check_shared(path, err);
}

/* For cli/watch/logs.c: the output outlives a spec that names this site. */
static int mark_restricted(const struct agent *a, struct err *err)
{
    char path[700];
    snprintf(path, sizeof path, "%s/log/%s.restricted", a->run.path, a->site);
    FILE *f = fopen(path, "ae");
    return f && fclose(f) == 0 ? 0 : err_errno(err, errno, "cannot create %s", path);
}

/* The ranks of an MPI job place themselves. */
static int find_gpus(struct agent *a, struct err *err)
{
    struct children *c = &a->children;
    if (a->external_gang || a->job.spec.sites[a->site_index].via == VIA_MPIRUN)
        return 0;
    c->first_rank = a->first_rank;
    TRY(node_gpus_open(&a->job.spec, a->site_index, (unsigned)(a->end_rank - a->first_rank),
                       &c->gpus, err));
    if (c->gpus.unusable.code)
        log_warn(&a->log, "the ranks use CPUs: %s", c->gpus.unusable.text);
    return 0;
}

static void on_prepared(void *arg)
{
    agent_follow_view(arg);
}

/* Only for a script that the agent gives to python3 itself. */
static int open_spare(struct agent *a, struct err *err)
{
    struct children *c = &a->children;
    struct rank_place first = {0};
    /* The parent of an unchanged program reads it too. */
    const char *wish = getenv("VIADUCT_SPARE");
    if (wish && strcmp(wish, "off") == 0)
        return 0;
    if (wish && *wish && strcmp(wish, "auto") != 0)
        return err_set(err, ERR_USAGE, "VIADUCT_SPARE is '%s'; it must be auto or off", wish);
    if (!c->worker || !c->ranks || c->mpirun || a->external_gang ||
        a->worker.argv[0] != a->script.program ||
        (a->script.spec && !strchr(a->script.program, '/')))
        return 0;
    rank_place_of(&c->gpus, 0, &first);
    c->spare = spare_open(&(struct spare_setup){.loop = a->loop,
                                                .log = &a->log,
                                                .command = &a->worker,
                                                .cores = first.cores,
                                                .prepared = on_prepared,
                                                .arg = a});
    return 0;
}

/* Before the spare starts, whose imports must see what all ranks of this node have in common. */
static void prepare_rendezvous(struct agent *a)
{
    a->rendezvous = (struct rendezvous){.run_dir = a->run.path,
                                        .site = a->site,
                                        .first_rank = a->first_rank,
                                        .place = {.run_id = a->job.spec.name,
                                                  .ranks = a->job.spec.sites[a->site_index].ranks,
                                                  .local_ranks = a->end_rank - a->first_rank,
                                                  .node = a->node,
                                                  .nodes = a->nodes,
                                                  .store = {.host = STORE_LOOPBACK}}};
    agent_place_rank(a, a->first_rank);
}

static int take_over(struct agent *a, struct err *err)
{
    struct children *c = &a->children;
    const struct job_site *site = &a->job.spec.sites[a->site_index];
    bool script = job_worker_of(&a->job.spec, &a->script);
    a->script.threads = site->threads;
    a->script.exports = job_worker_exports(&a->job.spec, a->site_index);
    if (script)
        TRY(worker_command(&a->script, &a->worker, err));
    prepare_rendezvous(a);
    *c = (struct children){.loop = a->loop,
                           .log = &a->log,
                           .run_dir = a->run.path,
                           .site = a->site,
                           .worker = a->script.program ? &a->worker : NULL,
                           .script = a->script.program,
                           .ranks = site->ranks,
                           .host = a->node,
                           .hosts = a->nodes,
                           .grace_s = a->script.grace_s,
                           .withholds_output = job_site_has_restricted(&a->job.spec, a->site),
                           .cut_short = endings_cut_short,
                           .ended = agent_child_ended,
                           .arg = a};
    if (site->via == VIA_MPIRUN && !a->external_gang) {
        TRY(mpirun_find(a->mpirun, sizeof a->mpirun, err));
        c->mpirun = a->mpirun;
    }
    snprintf(c->record_path, sizeof c->record_path, AGENT_RECORD_FILE, a->run.path, a->name);
    TRY(check_shared_folders(a, err));
    TRY(probe_folders(a, err));
    if (c->withholds_output)
        TRY(mark_restricted(a, err));
    snprintf(c->socket_path, sizeof c->socket_path, a->node ? "%s/a-%u.%u" : "%s/a-%u",
             a->run.sockets, a->site_index, a->node);
    TRY(door_open(c->socket_path, &a->door, err));
    TRY(find_gpus(a, err)); /* may be slow; the children of an earlier agent wait for the door */
    /* nobody dials a visiting site */
    const char *door = agent_is_visiting() ? NULL : a->door_wanted ? a->door_wanted : site->door;
    a->has_door = door && *door;
    /* before any launch */
    TRY(front_open(a->loop, &a->log, &a->run, a->site, a->site_index,
                   (struct front_place){a->node ? NULL : door, site->door_address}, &a->front,
                   err));
    TRY(children_init(c, err));
    if (a->external_gang)
        TRY(world_open(a->loop, a->run.path, a->site, agent_world_gone, a, &a->world, err));
    segments_sweep(a->run.job, a->site, agent_own_host(a), agent_gang_lives, a);
    return 0;
}

/* `viaduct run` has done so for all sites on its own host. */
static int find_shared_memory(struct agent *a, struct err *err)
{
    struct job_worker own;
    uint64_t need;
    char note[400];
    if (launch_variables_read().shm_dir || job_worker_of(&a->job.spec, &own) || a->external_gang ||
        a->job.spec.sites[a->site_index].via == VIA_MPIRUN)
        return 0;
    TRY(placement_shared_memory(&a->job.spec, a->site_index, a->node, &need, err));
    TRY(shm_choose(a->run.job, need, a->run.sockets, note, err));
    if (*note)
        log_warn(&a->log, "%s", note);
    return 0;
}

static void time_output(void *arg)
{
    children_time_output(&((struct agent *)arg)->children);
}

static int set_up(struct agent *a, struct err *err)
{
    if (rundir_start_token(&a->run, a->start_token) < 0)
        /* a visiting site has a folder of its own, and its token is its fence */
        a->start_token[0] = '\0';
    TRY(leader_begin(a, err));
    TRY(read_spec(a, err));
    TRY(find_shared_memory(a, err));
    TRY(loop_new(&a->loop, err));
    routes_read(a);
    TRY(identity_load_run(a->run.path, a->site, ROLE_AGENT, &a->identity, err));
    a->hello =
        hello_from((struct process_id){.role = ROLE_AGENT, .site = a->site_index, .index = a->node},
                   a->run.job);
    a->hello.features |= renewal_is_ours(a) ? FEATURE_ACCESS : 0;
    TRY(keys_check_node(a, err));
    if (a->node == 0 && a->job.spec.mode == MODE_LANES) /* there the ranks publish checkpoints */
        TRY(publisher_open(a->loop, &a->log, a->run.path, a->site, a->site_index, &a->job.spec,
                           agent_published, a, &a->publisher, err));
    TRY(take_over(a, err));
    sender_open(a);
    TRY(renewal_open_node(a, err));
    TRY(watch_signals(a, err));
    TRY(watch_parent(a, err));
    TRY(open_spare(a, err)); /* it must not inherit the pipe to the parent */
    timer_start(a->loop, 0, RETRY_MS, agent_tick, a);
    timer_start(a->loop, HEARTBEAT_MS, HEARTBEAT_MS, agent_beat, a);
    if (a->script.program)
        timer_start(a->loop, OUTPUT_MS, OUTPUT_MS, time_output, a);
    return 0;
}

static int read_node(struct agent *a, const char *text, struct err *err)
{
    char *end;
    unsigned long n = strtoul(text, &end, 10);
    if (!*text || *end || n >= NODES_LIMIT)
        return err_set(err, ERR_USAGE,
                       "--node: '%s' is not the number of a node of the site (the first is 0)",
                       text);
    a->node = (uint16_t)n;
    return 0;
}

static int parse(struct agent *a, int argc, char **argv, struct err *err)
{
    const char *run = NULL;
    a->door_wanted = getenv("VIADUCT_DOOR");
    for (int i = 1; i < argc; i++) {
        if (strcmp(argv[i], "--run") == 0 && i + 1 < argc)
            run = argv[++i];
        else if (strcmp(argv[i], "--site") == 0 && i + 1 < argc)
            a->site = argv[++i];
        else if (strcmp(argv[i], "--door") == 0 && i + 1 < argc)
            a->door_wanted = argv[++i];
        else if (strcmp(argv[i], "--node") == 0 && i + 1 < argc)
            TRY(read_node(a, argv[++i], err));
        else if (strcmp(argv[i], "--external-gang") == 0)
            a->external_gang = true;
        else
            return err_set(err, ERR_USAGE, "unknown argument '%s'", argv[i]);
    }
    if (!run || !a->site)
        return err_set(
            err, ERR_USAGE,
            "an agent needs --run DIR and --site NAME; `viaduct run` starts agents automatically");
    snprintf(a->name, sizeof a->name, a->node ? "%.64s.%u" : "%.64s", a->site, a->node);
    TRY(rundir_open(&a->run, run, err));
    a->shm = shm_hold(a->run.job, a->run.sockets);
    shm_sweep();
    return 0;
}

static int start(struct agent *a, struct err *err)
{
    char name[100], who[80];
    snprintf(name, sizeof name, "agent-%s", a->name);
    snprintf(who, sizeof who, a->node ? "agent %.64s/%u" : "agent %.64s", a->site, a->node);
    TRY(slurm_step_check(err));
    TRY(rundir_begin(&a->run, name, who, &a->log, err));
    failpoint(FAIL_AGENT_START);
    return set_up(a, err);
}

int agent_main(int argc, char **argv)
{
    struct err err = ERR_INIT;
    struct agent *a = calloc(1, sizeof *a);
    CHECK(a != NULL);
    int rc = parse(a, argc, argv, &err);
    if (rc == 0)
        rc = start(a, &err);
    if (rc == 0) {
        loop_run(a->loop);
        if (a->leader.finished)
            children_keep_lost_ends(&a->children);
        if (a->put_out) /* `viaduct join` shows the last line */
            fprintf(stderr, "viaduct: agent: %s\n", a->lost_why);
        if (a->sent_away)
            fprintf(stderr, "viaduct: agent: the run has failed, or it continues without this site "
                            "because the site's processes failed\n");
    } else {
        fprintf(stderr, "viaduct: agent: %s\n", err.text);
        a->exit_code = err_exit_code(rc);
    }
    if (a->exit_code && a->run.job[0] && leader_has_changed(a)) /* its files changed under it */
        a->exit_code = err_exit_code(ERR_CONFLICT);
    leader_end(a);
    status_end(a);
    sender_close(a);
    publisher_close(a->publisher);
    door_close(a->door);
    front_close(a->front);
    world_close(a->world);
    if (a->loop)
        loop_free(a->loop);
    spare_close(a->children.spare);
    rendezvous_close(&a->rendezvous);
    worker_command_free(&a->worker);
    shm_let_go(&a->shm);
    shm_sweep(); /* the last of the run on this host leaves nothing */
    identity_free(a->identity);
    node_key_close(a->children.node_key);
    secrets_free(&a->children.masks);
    job_fini(&a->job);
    log_close(&a->log);
    int code = a->exit_code;
    free(a);
    return code;
}
