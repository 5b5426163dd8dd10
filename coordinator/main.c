/* `viaduct coordinator`: opens the log, replays it into the core, listens, runs, writes the
 * report. */
#include <errno.h>
#include <fcntl.h>
#include <math.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/security/crypt.h"
#include "lib/base/patience.h"
#include "coordinator/room.h"
#include "coordinator/shell/shell.h"
#include "coordinator/shell/shell_output.h"
#include "coordinator/shell/shell_enrol.h"
#include "coordinator/shell/shell_versions.h"
#include "jobs/launch/launch.h"

#define TICK_MS 100
/* A tick looks at every rank. */
#define CROWDED_TICK_MS 300
#define DOOR_MS 50 /* between looks whether the front door is there */
#define SYNC_MS 100
#define REPORT_MS 2000
/* to save, when `viaduct run` is gone and nobody is left who could end us */
#define ORPHAN_MS 300000
#define LEASE_MS 10000
#define RELAUNCH_MS 30000
/* A script imports its libraries and may read its data before it joins. A driver may take a minute
 * to start many GPUs. The agent reports a worker that dies meanwhile. */
#define SLOW_START_MS 600000

static float learning_rate(const void *arg, const struct phases *phases, uint64_t round)
{
    uint64_t first;
    const struct phase *phase = phases_find(phases, round, &first);
    return (float)(phase->kind == PHASE_PRUNE ? job_prune_lr : job_lr)(arg, round - first,
                                                                       phase->end - first);
}

static void name_tensor(const void *arg, uint32_t block, char *out, size_t size)
{
    const struct layout *l = &((const struct shell *)arg)->declaration.layout;
    if (block < l->block_count)
        snprintf(out, size, "tensor '%s'", l->tensors[l->blocks[block].tensor].name);
}

static uint64_t milliseconds(const char *name, uint64_t usual)
{
    const char *text = getenv(name);
    uint64_t v = text ? strtoull(text, NULL, 10) : 0;
    return v >= 500 && v <= 600000 ? v : usual;
}

/* ---- the log ---- */
static int ignore(void *arg, const struct log_entry *e, const void *blob, size_t blob_size,
                  struct err *err)
{
    (void)arg, (void)e, (void)blob, (void)blob_size, (void)err;
    return 0;
}

static int verify_log(const char *path, struct err *err)
{
    struct decision_log *db;
    TRY(decision_log_sqlite.open(path, &db, err));
    int rc = decision_log_sqlite.replay(db, ignore, NULL, err);
    decision_log_sqlite.close(db);
    return rc;
}

/* With the log lost, the newest checkpoint that verifies wins: a fresh start puts a damaged log
 * aside and says so. */
static int put_damaged_log_aside(struct shell *s, const char *path, struct err *err)
{
    static const char *const suffixes[] = {"", "-wal", "-shm"};
    struct err why = ERR_INIT;
    int rc = verify_log(path, &why);
    if (rc != ERR_CORRUPT)
        return rc < 0 ? (*err = why, rc) : 0;
    for (unsigned i = 0; i < ARRAY_LEN(suffixes); i++) {
        char from[720], to[760];
        snprintf(from, sizeof from, "%s%s", path, suffixes[i]);
        snprintf(to, sizeof to, "%s.damaged-%llu%s", path, (unsigned long long)clock_now_ms(),
                 suffixes[i]);
        if (rename(from, to) < 0 && errno != ENOENT)
            return err_errno(err, errno, "%s; cannot rename it to %s", why.text, to);
    }
    shell_event(s, "damaged", "coordinator", 0,
                "%s; renamed the log, the run resumes from its newest checkpoint", why.text);
    return 0;
}

static void configure_core(struct shell *s)
{
    const struct job_spec *spec = &s->job.spec;
    placement_of(spec, &s->config.placement);
    s->config.checkpoint_replicas =
        (uint8_t)MIN(spec->checkpoint_replicas, spec->site_count - job_has_hub(spec));
    s->config.checkpoint_ms = spec->checkpoint_every_s * 1000ULL;
    s->config.epochs = spec->epochs;
    s->config.steps = spec->steps;
    s->config.prune_epochs = spec->prune.sparsity > 0 ? spec->prune.epochs : 0;
    s->config.growth = spec->between.growth;
    s->config.span_epochs = spec->between.span_epochs;
    s->config.has_export = true; /* it evaluates and hashes in every case */
    s->config.lease_ms = milliseconds("VIADUCT_LEASE_MS", LEASE_MS);
    s->config.relaunch_ms = milliseconds("VIADUCT_RELAUNCH_MS", RELAUNCH_MS);
    struct job_worker script;
    s->scripted = job_worker_of(&s->job.spec, &script);
    /* A worker tests its GPU before it joins, and a start that is cut short counts against it. */
    bool gpus_here = access("/dev/nvidiactl", F_OK) == 0;
    for (unsigned i = 0; i < spec->site_count; i++)
        if (s->scripted || job_required_gpus(&spec->sites[i]) || (gpus_here && spec->sites[i].gpus))
            s->config.gang_ms = SLOW_START_MS;
    s->config.gang_ms_is_set = spec->start_s > 0;
    if (spec->start_s)
        s->config.gang_ms = spec->start_s * 1000ULL;
    s->config.step_ms =
        spec->step_timeout_s == WAIT_FOREVER ? WAIT_FOREVER_MS : spec->step_timeout_s * 1000ULL;
    s->config.silence_ms = spec->silence_s * 1000ULL;
    patience_set_crowded(job_has_large_site(spec));
    shell_set_waits(s);
    s->config.lr = learning_rate;
    s->config.lr_arg = &s->job.spec.optimizer;
    s->config.tensor = name_tensor;
    s->config.tensor_arg = s;
    s->config.fresh = s->fresh;
}

static int open_log(struct shell *s, struct err *err)
{
    char path[700];
    uint64_t leader;
    snprintf(path, sizeof path, "%s/log/decisions.db", s->run.path);
    if (s->fresh && job_has_hub(&s->job.spec))
        TRY(shell_hub_check_log(s, verify_log(path, &(struct err)ERR_INIT) == ERR_CORRUPT, err));
    if (s->fresh)
        TRY(put_damaged_log_aside(s, path, err));
    TRY(decision_log_sqlite.open(path, &s->db, err));
    TRY(decision_log_sqlite.take_over(s->db, &leader, err));
    TRY(work_thread_open(s->loop, &s->syncer, err));
    configure_core(s);
    TRY(takeover_read(s->run.path, &s->config.takeover, err));
    if (s->fresh && !s->config.placement.hub)
        TRY(shell_find_base(s, err));
    void *memory = aligned_alloc(16, core_size());
    s->out = malloc(sizeof *s->out);
    CHECK(memory && s->out);
    shell_read_returns(s);
    s->core = core_init(memory, &s->config);
    TRY(shell_replay(s, err));
    shell_hub_find_base(s);
    uint64_t base = s->config.checkpoint.have ? s->config.checkpoint.step : 0;
    if (s->history.own) {
        s->history.own_step = s->fresh ? base : core_step(s->core);
        shell_size_deadlines(s);
        return 0;
    }
    s->ended.lost_steps = s->history.count > base ? history_steps(&s->history, s->history.count) -
                                                        history_steps(&s->history, base)
                                                  : 0;
    if (s->fresh)
        history_begin_at(&s->history, base);
    else
        shell_find_published(s);
    if (!s->fresh)
        TRY(shell_recall_base(s, err));
    shell_size_deadlines(s);
    return 0;
}

/* A fresh start that died before its first view was logged is still one: nothing that an older log
 * tells of lives. */
static void marker(const struct shell *s, char out[700])
{
    snprintf(out, 700, "%s/state/fresh", s->run.path);
}

static int begin_fresh(struct shell *s, struct err *err)
{
    char path[700];
    marker(s, path);
    if (s->restarted) {
        s->fresh = access(path, F_OK) == 0;
        return 0;
    }
    s->fresh = true;
    TRY(fs_publish_file(&fs_real, path, "", 0, err));
    TRY(rundir_forget_stop(s->run.path, err));                         /* of an earlier start */
    snprintf(path, sizeof path, "%s/export/result.json", s->run.path); /* of an earlier end */
    return unlink(path) == 0 || errno == ENOENT ? 0
                                                : err_errno(err, errno, "cannot remove %s", path);
}

/* Before anybody can join, so that no one has seen a view that a restart would take back. */
static int has_begun(struct shell *s, struct err *err)
{
    char path[700];
    marker(s, path);
    if (!s->fresh || s->ending)
        return 0;
    if (unlink(path) < 0)
        return err_errno(err, errno, "cannot remove %s", path);
    snprintf(path, sizeof path, "%s/state", s->run.path);
    return fs_fsync_dir(&fs_real, path, err);
}

/* Before anything is touched: who cannot have this run's socket is not its coordinator, and leaves
 * its log and files alone. */
static int listen_all(struct shell *s, struct err *err)
{
    char address[ADDRESS_LIMIT];
    s->hello = hello_from((struct process_id){.role = ROLE_COORDINATOR}, s->run.job);
    s->hello.features = s->versions ? FEATURE_VERSIONS : 0;
    if (!job_saves_connections(&s->job.spec)) /* else its parents and servers do no long work */
        s->hello.features |= FEATURE_PULSE;
    struct crypt_keys keys = {0};
    if (s->job.spec.encryption.key)
        TRY(crypt_keys_find(s->run.path, &keys, err));
    s->hello.features |= keys.id & FEATURE_KEY_BITS;
    snprintf(address, sizeof address, "unix:%s/c", s->run.sockets);
    s->superseded = true;
    TRY(net_listen(s->loop, address, NULL, &s->hello, &shell_link_ops, s, &s->listen_unix, err));
    s->superseded = false;
    TRY(identity_load_run(s->run.path, "coordinator", ROLE_COORDINATOR, &s->identity, err));
    if (s->job.spec.coordinator_door)
        return 0; /* when that door is there: be_found */
    snprintf(address, sizeof address, "tls:%.300s", s->job.spec.listen);
    if (s->host && strcmp(s->job.spec.listen, "127.0.0.1:0") == 0) /* other hosts take part */
        host_join("tls:", s->host, "0", address, sizeof address);
    TRY(net_listen(s->loop, address, s->identity, &s->hello, &shell_link_ops, s, &s->listen_tls,
                   err));
    listener_expect(s->listen_tls, shell_places(s) - MEMBERS_LEAST);
    return 0;
}

/* Who listens at every address of its host is found at the one that it was told. */
static void address_for_others(const struct shell *s, char *out, size_t size)
{
    const char *at = s->listen_tls ? listener_address(s->listen_tls) : "";
    if (*at && s->host && host_is_everywhere(at + strlen("tls:")))
        host_join("tls:", s->host, strrchr(at, ':') + 1, out, size);
    else
        snprintf(out, size, "%s", at);
}

static int tell_addresses(const struct shell *s, struct err *err)
{
    char path[700], text[600], at[ADDRESS_LIMIT + 32];
    address_for_others(s, at, sizeof at);
    snprintf(path, sizeof path, "%s/state/coordinator.addr", s->run.path);
    snprintf(text, sizeof text, "%s%s%s\n", at, at[0] ? "\n" : "",
             listener_address(s->listen_unix));
    return fs_publish_file(&fs_real, path, text, strlen(text), err);
}

/* ERR_NOT_FOUND: the agent of that site has not opened its door yet. */
static int listen_at_door(struct shell *s, const char *site, struct err *err)
{
    char door[ADDRESS_LIMIT], passing[108], name[80];
    /* who reads coordinator.addr is on this side of any router */
    TRY(rundir_door_stands(&s->run, site, door, err));
    rundir_door_socket(&s->run, shell_site(s, site), passing);
    snprintf(name, sizeof name, "coordinator.%s", s->run.job);
    const struct door_place place = {.address = door, .passing = passing, .name = name};
    shell_kept_tokens_open(s, &place); /* first, because the next listener refuses those tokens */
    TRY(net_listen_at_door(s->loop, &place, s->identity, &s->hello, &shell_link_ops, s,
                           &s->listen_tls, err));
    listener_expect(s->listen_tls, shell_places(s) - MEMBERS_LEAST);
    return tell_addresses(s, err);
}

static void on_door_timer(void *arg)
{
    struct shell *s = arg;
    struct err err = ERR_INIT;
    int rc = s->ending ? 0 : listen_at_door(s, s->job.spec.coordinator_door, &err);
    if (rc == ERR_NOT_FOUND)
        return;
    timer_stop(s->door_timer);
    s->door_timer = NULL;
    if (rc == 0)
        return;
    shell_error(s, rc, err.text);
    log_error(&s->log, "%s", s->error);
    shell_end(s, err_exit_code(rc), 0);
}

/* From here on others find us: this machine's at once, agents, ranks and shards when the front door
 * is there, if it is to be one. */
static int be_found(struct shell *s, struct err *err)
{
    TRY(tell_addresses(s, err));
    if (s->job.spec.coordinator_door)
        s->door_timer = timer_start(s->loop, 0, DOOR_MS, on_door_timer, s);
    return 0;
}

/* ---- signals, parent ---- */
static void on_term(void *arg, int signo)
{
    shell_stop_asked(arg,
                     signo == SIGINT ? "SIGINT to the coordinator" : "SIGTERM to the coordinator");
}

static void on_orphaned(void *arg)
{
    struct shell *s = arg;
    if (s->ending)
        return;
    char text[160];
    snprintf(text, sizeof text,
             "`viaduct run` was killed, and the last step could not be saved within %d s; resume "
             "the run from the previous checkpoint",
             ORPHAN_MS / 1000);
    shell_error(s, ERR_TEMPORARY, text);
    log_error(&s->log, "%s", s->error);
    shell_end(s, err_exit_code(ERR_TEMPORARY), 0);
}

static void on_parent_line(void *arg, const char *line)
{
    struct shell *s = arg;
    if (line)
        return;
    log_warn(&s->log, "`viaduct run` has ended; saving a checkpoint, then stopping");
    shell_stop_asked(s, "the end of `viaduct run`, which was killed");
    timer_start(s->loop, ORPHAN_MS, 0, on_orphaned, s);
}

static int watch_parent(struct shell *s, struct err *err)
{
    struct launch_number parent = launch_variables_read().parent_fd;
    if (!parent.set)
        return 0;
    int fd = (int)parent.value;
    if (fd <= STDERR_FILENO || fcntl(fd, F_SETFD, FD_CLOEXEC) < 0)
        return err_set(err, ERR_USAGE, "VIADUCT_PARENT_FD=%d is no open descriptor", fd);
    return loop_read_lines(s->loop, fd, on_parent_line, s, err);
}

static void on_report_timer(void *arg)
{
    struct shell *s = arg;
    char who[200];
    if (!s->stop_asked && rundir_stop_asked(s->run.path, who)) /* `viaduct stop` on another host */
        shell_stop_asked(s, who);
    if (!s->ending)
        shell_report(s, "running");
}

/* ---- start ---- */
static int open_files(struct shell *s, struct err *err)
{
    char path[700];
    snprintf(path, sizeof path, "%s/events.jsonl", s->run.path);
    s->events = lines_append(path);
    if (!s->events)
        return err_errno(err, errno, "cannot write %s", path);
    s->restarts = restarts_open(s->run.path, true);
    shell_report_open(s);
    void *kernels;
    size_t size;
    struct err none = ERR_INIT;
    snprintf(path, sizeof path, "%s/state/kernels", s->run.path);
    if (fs_read_file(&fs_real, path, sizeof s->kernels - 1, &kernels, &size, &none) == 0) {
        snprintf(s->kernels, sizeof s->kernels, "%s", (const char *)kernels);
        free(kernels);
    }
    return 0;
}

/* When the one before us last wrote its log: it died after that. */
static uint64_t last_written_ms(const struct shell *s)
{
    char path[700];
    struct stat st;
    struct timespec now;
    snprintf(path, sizeof path, "%s/log/decisions.db-wal", s->run.path);
    clock_gettime(CLOCK_REALTIME, &now);
    if (stat(path, &st) < 0)
        return s->started_ms;
    int64_t ago =
        (now.tv_sec - st.st_mtim.tv_sec) * 1000 + (now.tv_nsec - st.st_mtim.tv_nsec) / 1000000;
    return s->started_ms - MIN((uint64_t)MAX(ago, (int64_t)0), s->started_ms);
}

static void tell_start(struct shell *s, uint64_t died_ms)
{
    if (!s->restarted) {
        shell_event(s, "started", "coordinator", s->history.count, "pid %d", (int)getpid());
        if (!s->ended.who)
            return;
        shell_event(s, "started again", s->ended.who, s->history.count, "after: %s",
                    s->ended.cause);
        /* the sites of an own loop say later whether they have kept the log's last step */
        restarts_died(s->restarts, s->ended.who,
                      s->history.own
                          ? core_step(s->core)
                          : history_steps(&s->history, s->history.count) + s->ended.lost_steps,
                      s->ended.cause, s->started_ms - MIN(s->ended.ago_ms, s->started_ms));
        if (s->ended.lost_steps)
            restarts_lost(s->restarts, s->ended.lost_steps);
        return;
    }
    shell_event(s, "restarted", "coordinator", s->history.count, "pid %d, the log has %llu steps",
                (int)getpid(), (unsigned long long)history_steps(&s->history, s->history.count));
    restarts_died(s->restarts, "coordinator", history_steps(&s->history, s->history.count),
                  "killed or crashed", died_ms);
}

static int open_metrics(struct shell *s, struct err *err)
{
    struct metric newest;
    double seconds = metrics_newest(s->run.path, &newest) ? newest.seconds : 0;
    s->seconds_before = fmax(seconds, restarts_wall_before(s->restarts));
    return shell_metrics_cut(s, err);
}

static int begin(struct shell *s, struct err *err)
{
    core_start(s->core, loop_now_ms(s->loop), s->out);
    s->first_incarnation = s->fresh ? core_view(s->core)->gang[0].incarnation : 0;
    shell_run(s);
    if (s->history.own)
        shell_own_checkpoint(s);
    TRY(has_begun(s, err));
    TRY(shell_access_open(s, err));
    shell_fold(s); /* the long log of an earlier release */
    char who[200];
    if (rundir_stop_asked(s->run.path, who)) /* the coordinator before this one died over it */
        shell_stop_asked(s, who);
    shell_report(s, "running");
    uint64_t tick_ms = patience_is_crowded() ? CROWDED_TICK_MS : TICK_MS;
    timer_start(s->loop, tick_ms, tick_ms, shell_tick, s);
    timer_start(s->loop, SYNC_MS, SYNC_MS, shell_sync, s);
    timer_start(s->loop, REPORT_MS, REPORT_MS, on_report_timer, s);
    return 0;
}

static int set_up(struct shell *s, struct err *err)
{
    char path[700];
    snprintf(path, sizeof path, "%s/spec.yaml", s->run.path);
    TRY(job_load(&s->job, path, NULL, 0, false, err));
    s->history.own = s->job.spec.mode != MODE_LANES;
    TRY(loop_new(&s->loop, err));
    s->started_ms = loop_now_ms(s->loop);
    uint64_t died_ms = last_written_ms(s);
    TRY(open_files(s, err));
    TRY(shell_versions_open(s, err));
    TRY(listen_all(s, err));
    room_keep(s);
    TRY(rundir_set_failing(s->run.path, false, err)); /* only the one before us knew why */
    TRY(begin_fresh(s, err));
    TRY(open_log(s, err));
    failpoint(FAIL_COORDINATOR_START);
    tell_start(s, died_ms);
    TRY(open_metrics(s, err));
    TRY(be_found(s, err));
    shell_scrape_open(s);
    TRY(loop_on_signal(s->loop, SIGTERM, on_term, s, err));
    TRY(loop_on_signal(s->loop, SIGINT, on_term, s, err));
    TRY(watch_parent(s, err));
    return begin(s, err);
}

static int parse(struct shell *s, int argc, char **argv, struct err *err)
{
    const char *run = NULL;
    s->restarted = true;
    for (int i = 1; i < argc; i++) {
        if (strcmp(argv[i], "--run") == 0 && i + 1 < argc)
            run = argv[++i];
        else if (strcmp(argv[i], "--fresh") == 0)
            s->restarted = false;
        else if (strcmp(argv[i], "--host") == 0 && i + 1 < argc)
            s->host = argv[++i];
        /* what the start before this one fell to */
        else if (strcmp(argv[i], "--ended") == 0 && i + 3 < argc) {
            s->ended.who = argv[++i];
            s->ended.cause = argv[++i];
            s->ended.ago_ms = strtoull(argv[++i], NULL, 10);
        } else
            return err_set(err, ERR_USAGE, "unknown argument '%s'", argv[i]);
    }
    if (!run)
        return err_set(err, ERR_USAGE,
                       "--run DIR is missing; `viaduct run` starts the coordinator automatically");
    return rundir_open(&s->run, run, err);
}

/* The last line of events.jsonl, then the report. */
static void tell_end(struct shell *s)
{
    const char *outcome = shell_outcome(s),
               *status = strcmp(outcome, "running") == 0 ? "stopped" : outcome;
    uint64_t steps = s->history.count, kept = s->saved.have ? s->saved.step : 0;
    bool failed = strcmp(status, "failed") == 0;
    if (!s->superseded && strcmp(status, "completed") == 0)
        shell_check_lines(s);
    if (!s->superseded)
        shell_event(s, status, "coordinator", steps, "%s",
                    failed             ? s->error
                    : !kept            ? "no checkpoint"
                    : s->saved.path[0] ? s->saved.path
                                       : "the checkpoint is at the sites that joined");
    uint64_t made = history_steps(&s->history, steps), saved = kept ? shell_saved_step(s) : 0;
    if (failed)
        restarts_unmended(s->restarts, made > saved ? made - saved : 0);
    shell_report(s, status);
    shell_scrape_end(s, status);
    shell_people_end(s, s->superseded ? NULL : status);
}

/* A coordinator that was started again and could not read the log knows less than the report of the
 * one before it. */
static void close_earlier_report(struct shell *s)
{
    struct err err = ERR_INIT;
    shell_event(s, "failed", "coordinator", 0, "%s", s->error);
    if (report_close(s->run.path, s->job.spec.name, "failed", s->error, &err) < 0)
        log_error(&s->log, "%s", err.text);
}

static void tear_down(struct shell *s)
{
    shell_hub_close(s);
    shell_output_close(s);
    work_thread_close(s->syncer); /* before the loop and the log that it uses */
    if (s->loop)
        loop_free(s->loop);
    if (s->db)
        decision_log_sqlite.close(s->db);
    shell_kept_tokens_free(s);
    shell_versions_free(s);
    shell_free(s);
}

static int start(struct shell *s, int argc, char **argv, struct err *err)
{
    TRY(parse(s, argc, argv, err));
    TRY(rundir_begin(&s->run, "coordinator", "coordinator", &s->log, err));
    if (!s->log.file)
        return err_set(err, ERR_IO, "cannot write %s/log/coordinator.jsonl", s->run.path);
    return set_up(s, err);
}

int coordinator_main(int argc, char **argv)
{
    struct err err = ERR_INIT;
    struct shell *s = shell_new();
    int rc = start(s, argc, argv, &err);
    if (rc == 0) {
        loop_run(s->loop);
        shell_output_linger(s);
    } else {
        s->exit_code = err_exit_code(rc);
        shell_error(s, rc, err.text);
    }
    room_give_up(s);
    shell_metrics_write(s, true);
    if (s->restarts && s->restarted && !s->core && !s->superseded)
        close_earlier_report(s);
    else if (s->restarts)
        tell_end(s);
    if (s->error[0])
        fprintf(stderr, "viaduct: coordinator: %s\n", s->error);
    int code = s->exit_code;
    tear_down(s);
    return code;
}
