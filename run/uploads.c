#include "run/uploads.h"

#include <dirent.h>
#include <fnmatch.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/shell.h"
#include "lib/base/files/trees.h"
#include "ckpt/ckpt.h"
#include "jobs/launch/launch.h"
#include "run/join/join_warning.h"
#include "lib/report/report.h"

static_assert(CHECKPOINT_STORES_MAX == REPORT_STORES_MAX, "the report has each store");
enum { RESTART_MS = 5000, HURRY_MS = 10000, TELL_MS = 3000, LOOK_MS = 20, BEAT_MS = 1000 };
enum { SAME_WISH_MS = 1000 }; /* the signal that stopped the run may come more than once */

static void note_failure(const struct uploads *u, unsigned i, const char *text)
{
    struct store_status status;
    if (!store_status_read(u->dir, i, &status) || *status.error)
        return;
    (void)snprintf(status.error, sizeof status.error, "%s", text);
    store_status_write(u->dir, i, &status);
}

static void start(struct uploads *u, unsigned i)
{
    char log[PATH_MAX + 32];
    struct err err = ERR_INIT;
    const char *argv[] = {"uploader", "--run", u->dir, "--store", u->to[i].address, NULL};
    (void)snprintf(log, sizeof log, "%s/log/uploader-%u.out", u->dir, i);
    const struct launch what = {.argv = argv,
                                .output_path = log,
                                .keep_fd = -1,
                                .own_session = true,
                                .dies_with_us = true,
                                .unbound = true};
    u->to[i].restart_ms = clock_now_ms() + RESTART_MS;
    if (launch_local(&what, &u->to[i].pid, &err) < 0)
        note_failure(u, i, err.text);
}

void uploads_start(struct uploads *u, const char *dir, const struct job_spec *spec)
{
    char path[PATH_MAX + 32];
    struct err none = ERR_INIT;
    *u = (struct uploads){.dir = dir, .count = spec->checkpoint_to_count};
    (void)snprintf(path, sizeof path, "%s/" BACKUP_END_FILE, dir);
    unlink(path);
    (void)snprintf(path, sizeof path, "%s/" BACKUP_REQUESTS_DIR, dir);
    tree_remove(path);
    if (u->count && spec->mode != MODE_LANES && fs_mkdirs(&fs_real, path, &none) < 0)
        (void)fprintf(stderr, "warning: sites cannot restore from a store: %s\n", none.text);
    for (unsigned i = u->count; i < CHECKPOINT_STORES_MAX; i++)
        store_status_write(dir, i, NULL);
    for (unsigned i = 0; i < u->count; i++) {
        struct store_status status = {0};
        (void)backup_root(spec, spec->checkpoint_to[i], status.address, &none);
        store_status_write(dir, i, &status);
        (void)snprintf(u->to[i].address, sizeof u->to[i].address, "%s", spec->checkpoint_to[i]);
        start(u, i);
    }
}

void uploads_start_joined(struct uploads *u, const char *dir)
{
    char path[PATH_MAX + 32];
    struct job job = {0};
    struct err none = ERR_INIT;
    (void)snprintf(path, sizeof path, "%s/spec.yaml", dir);
    if (!u->count && job_load(&job, path, NULL, 0, false, &none) == 0 && job_has_hub(&job.spec))
        uploads_start(u, dir, &job.spec);
    job_fini(&job);
}

/* Notes the uploaders that have ended, and returns how many still run. */
static unsigned reap(struct uploads *u)
{
    struct process_end end;
    unsigned running = 0;
    for (unsigned i = 0; i < u->count; i++) {
        struct upload *to = &u->to[i];
        if (to->pid && process_look(to->pid, &end) != PROCESS_RUNS) {
            to->pid = 0;
            to->done = end.code == 0;
            to->exit_code = end.code;
            if (!to->done)
                note_failure(u, i, "the uploader has died");
        }
        running += to->pid != 0;
    }
    return running;
}

static void restart(struct uploads *u, uint64_t now_ms)
{
    reap(u);
    for (unsigned i = 0; i < u->count; i++)
        if (!u->to[i].pid && now_ms >= u->to[i].restart_ms)
            start(u, i);
}

static bool find_request(struct uploads *u)
{
    bool found = false;
    (void)snprintf(u->request, sizeof u->request, "%s/" BACKUP_REQUESTS_DIR, u->dir);
    DIR *d = opendir(u->request);
    for (const struct dirent *e; d && !found && (e = readdir(d));) {
        found = fnmatch("*.request", e->d_name, 0) == 0;
        (void)snprintf(u->request, sizeof u->request, "%s/" BACKUP_REQUESTS_DIR "/%s", u->dir,
                       e->d_name);
    }
    if (d)
        closedir(d);
    return found;
}

/* Starts the download that a rank asks for, because this machine has the credentials. The rank
 * waits until its request is gone. */
static void serve_requests(struct uploads *u)
{
    struct process_end end;
    struct err none = ERR_INIT;
    const char *argv[] = {"uploader", "--run", u->dir, "--request", u->request, NULL};
    const struct launch what = {
        .argv = argv, .keep_fd = -1, .own_session = true, .dies_with_us = true, .unbound = true};
    if (u->restorer && process_look(u->restorer, &end) == PROCESS_RUNS)
        return;
    if (u->restorer)
        unlink(u->request);
    u->restorer = 0;
    if (find_request(u) && launch_local(&what, &u->restorer, &none) < 0)
        unlink(u->request);
}

void uploads_tend(struct uploads *u)
{
    if (u->count)
        serve_requests(u);
    restart(u, clock_now_ms());
}

bool uploads_is_child(const struct uploads *u, pid_t child)
{
    for (unsigned i = 0; i < u->count; i++)
        if (u->to[i].pid == child)
            return true;
    return u->restorer == child;
}

static volatile sig_atomic_t interrupted;
static void on_signal(int signo, siginfo_t *info, void *)
{
    if (!warning_repeats_wish(signo, info->si_pid, true))
        interrupted = signo;
}

static void await(struct uploads *u, struct opened_run *run, bool hurry, bool was_signalled)
{
    struct err none = ERR_INIT;
    for (uint64_t waited_ms = 0; reap(u) && !(hurry && waited_ms > HURRY_MS);
         waited_ms += LOOK_MS) {
        if (was_signalled && waited_ms < SAME_WISH_MS)
            interrupted = 0;
        int beaten = waited_ms % BEAT_MS ? 0 : rundirs_beat(run, u->dir, &none);
        if (interrupted || beaten == ERR_CONFLICT || beaten == ERR_JOB)
            return;
        if (waited_ms == TELL_MS)
            (void)fputs("uploading the last checkpoints; press Ctrl-C to end without them\n",
                        stderr);
        nanosleep(&(struct timespec){0, LOOK_MS * 1000000L}, NULL);
    }
}

int uploads_finish(struct uploads *u, struct opened_run *run, bool hurry, bool was_signalled)
{
    static const int signals[] = {SIGINT, SIGTERM, SIGHUP, SIGUSR1};
    struct sigaction before[ARRAY_LEN(signals)];
    const struct sigaction act = {.sa_sigaction = on_signal, .sa_flags = SA_SIGINFO};
    char path[PATH_MAX + 32];
    struct err none = ERR_INIT;
    if (!u->count)
        return 0;
    restart(u, UINT64_MAX);
    (void)snprintf(path, sizeof path, "%s/" BACKUP_END_FILE, u->dir);
    bool told = fs_write_file(&fs_real, path, "!", hurry, &none) == 0;
    interrupted = 0;
    for (unsigned i = 0; i < ARRAY_LEN(signals); i++)
        sigaction(signals[i], process_ignores(signals[i]) ? NULL : &act, &before[i]);
    await(u, run, hurry || !told, was_signalled);
    for (unsigned i = 0; i < ARRAY_LEN(signals); i++)
        sigaction(signals[i], &before[i], NULL);
    return interrupted;
}

static void tell_lag(const char *address, const char *dir)
{
    (void)fprintf(stderr,
                  "warning: %s may lack the last checkpoint; catch up with: viaduct ckpt upload "
                  "%s\n",
                  address, SHELL_WORD(dir));
}

/* Adds a failed upload to a result of uploads_lag. One that may pass justifies another start. */
static int with_failure(int lag, int exit_code)
{
    const bool lasts =
        exit_code >= err_exit_code(ERR_USAGE) && exit_code <= err_exit_code(ERR_CONFLICT);
    return lasts && lag != ERR_TEMPORARY ? ERR_JOB : ERR_TEMPORARY;
}

void uploads_close(struct uploads *u)
{
    struct process_end end;
    if (u->restorer && kill(u->restorer, SIGKILL) == 0)
        process_wait(u->restorer, &end);
    u->restorer = 0;
    for (unsigned i = 0; i < u->count; i++) {
        if (u->to[i].pid && kill(u->to[i].pid, SIGKILL) == 0)
            process_wait(u->to[i].pid, &end);
        if (u->to[i].done)
            continue;
        u->lag = with_failure(u->lag, u->to[i].pid ? 0 : u->to[i].exit_code);
        note_failure(u, i, "the last upload was interrupted");
        tell_lag(u->to[i].address, u->dir);
    }
    u->count = 0;
}

void uploads_close_if_empty(struct uploads *u)
{
    char root[PATH_MAX + 8];
    struct ckpt_found found;
    struct err none = ERR_INIT;
    uint32_t count = 0;
    if (!u->count)
        return;
    (void)snprintf(root, sizeof root, "%s/ckpt", u->dir);
    if (ckpt_list(root, &found, 1, &count, &none) < 0 || count)
        return;
    for (unsigned i = 0; i < u->count; i++)
        u->to[i].done = true;
    uploads_close(u);
}

static int upload_again(const char *dir, unsigned store, struct err *err)
{
    char path[PATH_MAX + 32];
    struct job job = {0};
    uint64_t steps = 0;
    int lock = -1;
    if (rundirs_hold(dir, &lock, err) < 0) /* a run's copies have one writer */
        return ERR_TEMPORARY;
    (void)snprintf(path, sizeof path, "%s/spec.yaml", dir);
    int rc = job_load(&job, path, NULL, 0, false, err);
    if (rc == 0 && store < job.spec.checkpoint_to_count)
        rc = backup_upload(dir, &job.spec, job.spec.checkpoint_to[store], &steps, err);
    job_fini(&job);
    report_refresh(dir);
    rundirs_let_go(lock);
    return rc;
}

int uploads_lag(const char *dir, bool may_retry)
{
    int lag = 0;
    for (unsigned i = 0; i < CHECKPOINT_STORES_MAX; i++) {
        struct store_status status;
        struct err why = ERR_INIT;
        if (!store_status_read(dir, i, &status) || !*status.error)
            continue;
        const int rc = may_retry ? upload_again(dir, i, &why) : ERR_TEMPORARY;
        if (rc == 0)
            continue;
        lag = with_failure(lag, err_exit_code(rc));
        if (may_retry) {
            (void)fprintf(stderr, "viaduct run: %s\n", why.text);
            tell_lag(status.address, dir);
        }
    }
    return lag;
}
