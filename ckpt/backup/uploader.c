/* The process that follows a run for one store, and the same work as a command. Both report into
 * the run directory. */
#include <inttypes.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "ckpt/backup/private.h"
#include "lib/base/base.h"
#include "lib/base/rundir/home.h"
#include "lib/base/security/crypt.h"
#include "lib/report/report.h"

enum { LOOK_MS = 250, RETRY_MS = 1000, RETRY_MAX_MS = 30000 };
/* A hub learns only from a listing what its sites have uploaded. */
enum { LIST_MS = 60000, HUB_LIST_MS = 10000, HUB_LAST_WAIT_MS = 20000 };

struct uploader {
    struct sync sync;
    struct store_status status;
    int index; /* in checkpoint.to; -1: another address */
    bool prints;
    bool had_copy; /* at some time */
    char site[64];
};

static void tell(struct sync *s, const char *kind, uint64_t steps, const char *text)
{
    struct uploader *u = s->arg;
    char path[PATH_MAX + 32];
    u->status.has_copy = s->newest.have;
    u->status.step = s->newest.steps;
    u->status.written_ns = s->newest.written_ns;
    if (u->index >= 0)
        store_status_write(s->run_dir, (unsigned)u->index, &u->status);
    if (!kind)
        return;
    if (u->prints && strcmp(kind, "store failed") != 0)
        (void)fprintf(stderr, "viaduct ckpt: step %" PRIu64 ": %s: %s\n", steps, kind, text);
    (void)snprintf(path, sizeof path, "%s/events.jsonl", s->run_dir);
    FILE *events = lines_append(path);
    report_event(events, kind, s->root, steps, text);
    if (events)
        (void)fclose(events);
}

/* Finds the site whose checkpoints it uploads. The folder of a joined machine has the checkpoints
 * of one site. That of a hub has all folders. */
static void find_site(struct uploader *u, const char *run_dir, const struct job_spec *spec)
{
    char path[PATH_MAX + 80];
    (void)snprintf(path, sizeof path, "%s/state/tls/ca.key", run_dir);
    bool coordinates = access(path, F_OK) == 0;
    for (uint32_t i = !coordinates; i < spec->site_count && !*u->site; i++) {
        (void)snprintf(path, sizeof path, "%s/ckpt/%s", run_dir, spec->sites[i].name);
        if (access(path, F_OK) == 0)
            (void)snprintf(u->site, sizeof u->site, "%s", spec->sites[i].name);
    }
    u->sync.site = coordinates && !job_has_hub(spec) ? NULL : u->site;
    u->sync.is_hub = coordinates && job_has_hub(spec);
}

int backup_root(const struct job_spec *spec, const char *address, char out[STORE_ADDRESS_BYTES],
                struct err *err)
{
    return store_join(address, spec->recovery.teacher ? REPORT_RECOVERY_DIR : "", out, err);
}

static int prepare(struct uploader *u, const char *run_dir, const struct job_spec *spec,
                   const char *address, struct err *err)
{
    char root[STORE_ADDRESS_BYTES];
    struct rundir run;
    struct sync *s = &u->sync;
    *s = (struct sync){.run_dir = run_dir, .keep = spec->checkpoint_keep, .tell = tell, .arg = u};
    TRY(backup_root(spec, address, s->root, err));
    TRY(rundir_look(&run, run_dir, err));
    memcpy(s->run.job, run.job, sizeof run.job);
    s->run.branch = job_has_hub(spec) ? 0 : backup_branch(run_dir);
    find_site(u, run_dir, spec);
    u->index = -1;
    for (uint32_t i = 0; i < spec->checkpoint_to_count; i++)
        if (backup_root(spec, spec->checkpoint_to[i], root, err) == 0 && !strcmp(root, s->root))
            u->index = (int)i;
    (void)snprintf(u->status.address, sizeof u->status.address, "%s", s->root);
    return 0;
}

/* Syncs the store once, and reports the result. An outage gets only one event. */
static int attempt(struct uploader *u, struct err *err)
{
    bool failed_before = *u->status.error;
    int rc = sync_store(&u->sync, err);
    if (rc == 0 && u->sync.stage == SYNC_ENDING && u->sync.awaits_sites)
        return 0; /* neither failed nor caught up yet */
    /* A missing folder lists as an empty one, and a hub has no upload that would fail. */
    if (rc == 0 && u->sync.is_hub && u->had_copy && !u->sync.newest.have)
        rc = err_set(err, ERR_TEMPORARY,
                     "the copies that the store had are missing or incomplete; check the store, "
                     "then run `viaduct ckpt upload DIR` at each site");
    u->had_copy |= u->sync.newest.have;
    (void)snprintf(u->status.error, sizeof u->status.error, "%s", rc < 0 ? err->text : "");
    const char *kind = rc < 0 ? "store failed" : "caught up";
    tell(&u->sync, failed_before == (rc < 0) ? NULL : kind, u->status.step,
         rc < 0 ? err->text : "it has the run's checkpoints again");
    return rc;
}

/* Warns of an encrypted run's plain copies. Kept copies and those of earlier branches outlast the
 * start of encryption. */
static void warn_of_plain_copies(const struct sync *s)
{
    char address[PATH_MAX];
    struct backup_catalog c;
    struct err why = ERR_INIT;
    bool encrypted = false;
    (void)snprintf(address, sizeof address, "%s/" CRYPT_RECORD, s->run_dir);
    if (access(address, F_OK) < 0)
        return;
    if (backup_list(s->root, &c, &why) < 0)
        (void)fprintf(stderr, "viaduct ckpt: warning: plain copies may remain: %s\n", why.text);
    for (uint32_t i = 0; i < c.count; i++)
        encrypted |= !strcmp(c.copy[i].job, s->run.job) && backup_is_encrypted(&c.copy[i]);
    for (uint32_t i = 0; encrypted && i < c.count; i++)
        if (!strcmp(c.copy[i].job, s->run.job) && !backup_is_encrypted(&c.copy[i]))
            (void)fprintf(stderr, "viaduct ckpt: warning: %s is not encrypted\n",
                          backup_address(c.root, &c.copy[i], "", address));
    backup_catalog_fini(&c);
}

int backup_upload(const char *run_dir, const struct job_spec *spec, const char *address,
                  uint64_t *steps, struct err *err)
{
    struct uploader u = {.prints = true};
    TRY(home_refuse_copy(run_dir, "and the backups are the original's", err));
    TRY(prepare(&u, run_dir, spec, address, err));
    u.sync.deletes_nothing = home_look(run_dir, NULL) == HOME_MOVED;
    u.sync.reread = REREAD_ALL;
    u.sync.stage = SYNC_LAST;
    u.sync.due_steps = report_checkpoint_step(run_dir);
    TRY(attempt(&u, err));
    warn_of_plain_copies(&u.sync);
    *steps = u.status.step;
    return u.status.has_copy ? 0 : err_set(err, ERR_NOT_FOUND, "%s has no checkpoint", run_dir);
}

/* Makes the last sync, and waits for the sites of a hub, which upload their last ones too. */
static int last_attempt(struct uploader *u, struct err *err)
{
    struct sync *s = &u->sync;
    s->due_steps = report_checkpoint_step(s->run_dir);
    s->stage = SYNC_ENDING;
    int rc = attempt(u, err);
    uint64_t end_ms = clock_now_ms() + HUB_LAST_WAIT_MS;
    for (unsigned pause_s = 1; rc == 0 && s->awaits_sites; pause_s++) {
        sleep(pause_s);
        s->stage = clock_now_ms() < end_ms ? SYNC_ENDING : SYNC_LAST;
        rc = attempt(u, err);
    }
    return rc;
}

static int follow(struct uploader *u, struct err *err)
{
    char end_file[PATH_MAX];
    (void)snprintf(end_file, sizeof end_file, "%s/" BACKUP_END_FILE, u->sync.run_dir);
    store_yield_until(end_file);
    uint64_t seen = 0, due_ms = 0, retry_ms = 0;
    for (int rc = 0;;) {
        if (access(end_file, F_OK) == 0)
            return last_attempt(u, err);
        uint64_t now = shelf_fingerprint(u->sync.run_dir);
        if (clock_now_ms() < due_ms && (now == seen || rc < 0)) {
            nanosleep(&(struct timespec){0, LOOK_MS * 1000000L}, NULL);
            continue;
        }
        seen = now;
        rc = attempt(u, err);
        retry_ms = rc < 0 ? MIN(MAX(2 * retry_ms, RETRY_MS), RETRY_MAX_MS) : 0;
        due_ms = clock_now_ms() + (rc < 0 ? retry_ms : u->sync.is_hub ? HUB_LIST_MS : LIST_MS);
    }
}

static int serve(struct job *job, const char *run_dir, const char *option, const char *value,
                 struct err *err)
{
    char path[PATH_MAX + 32];
    struct uploader u = {0};
    (void)snprintf(path, sizeof path, "%s/spec.yaml", run_dir);
    TRY(job_load(job, path, NULL, 0, false, err));
    if (strcmp(option, "--request") == 0)
        return request_answer(run_dir, &job->spec, value, err);
    TRY(prepare(&u, run_dir, &job->spec, value, err));
    u.sync.reread = REREAD_NEWEST;
    if (job->spec.mode != MODE_LANES && job_training_sites(&job->spec) > 1 && !u.sync.is_hub)
        u.sync.lockstep = &job->spec;
    return follow(&u, err);
}

int backup_uploader_main(int argc, char **argv)
{
    struct err err = ERR_INIT;
    struct job job = {0};
    /* Without the run's lock, so that it outlives the processes that train. */
    janitor_close_inherited(STDERR_FILENO + 1);
    (void)signal(SIGUSR1, SIG_IGN); /* Slurm's */
    int rc = argc == 5 ? serve(&job, argv[2], argv[3], argv[4], &err)
                       : err_set(&err, ERR_USAGE, "use: viaduct ckpt upload RUN");
    job_fini(&job);
    if (rc < 0)
        (void)fprintf(stderr, "viaduct: uploader: %s\n", err.text);
    return rc < 0 ? err_exit_code(rc) : 0;
}
