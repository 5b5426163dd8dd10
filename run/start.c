/* `viaduct run` from its command line to the end: what is checked before the start, the run
 * directory, the plan. */
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/security/patterns.h"
#include "lib/base/security/crypt.h"
#include "lib/base/rundir/service.h"
#include "coordinator/coordinator.h"
#include "lib/device/device.h"
#include "export/export.h"
#include "jobs/launch/launch.h"
#include "run/audit_entries.h"
#include "run/join/join.h"
#include "run/managed.h"
#include "run/launchers/mpi_world.h"
#include "run/resume/origin.h"
#include "run/orphans.h"
#include "run/resume/own_spec.h"
#include "run/launchers/slurm_notes.h"
#include "run/supervisor.h"
#include "run/takeover/takeover.h"

/* The gang of a site that is `via: mpirun` is launched by its agent with mpirun, unless mpirun
 * started this run as that gang. */
static int check_sites(const struct job_spec *spec, const struct run_request *q, struct err *err)
{
    const char *external = q->external_gang;
    char path[512];
    for (unsigned i = 0; i < spec->site_count; i++) {
        const struct job_site *site = &spec->sites[i];
        if (site->via != VIA_MPIRUN || (external && strcmp(site->name, external) == 0))
            continue;
        struct err why = ERR_INIT;
        if (mpirun_find(path, sizeof path, &why) < 0)
            return err_set(err, ERR_USAGE, "site '%s' is `via: mpirun`: %s, or use `via: local`",
                           site->name, why.text);
    }
    return 0;
}

/* Agents check their own nodes. For this host, the error comes before the run directory exists. */
static int check_gpus(const struct job_spec *spec, struct err *err)
{
    struct node_gpus gpus;
    for (unsigned i = 0; i < spec->site_count; i++) {
        if (!job_site_is_local(&spec->sites[i]))
            continue;
        TRY(node_gpus_find(spec, i, &gpus, err));
        if (gpus.unusable.code)
            fprintf(stderr, "viaduct run: warning: site '%s' trains on CPUs: %s\n",
                    spec->sites[i].name, gpus.unusable.text);
    }
    return 0;
}

/* --site names the site that an MPI world is the gang of; without one it would do nothing, and
 * nobody would notice. */
static int check_site_option(const struct job_spec *spec, const char *site, struct err *err)
{
    const char *names[SITES_MAX];
    unsigned i = 0;
    if (!site)
        return 0;
    for (; i < spec->site_count && strcmp(spec->sites[i].name, site) != 0; i++)
        names[i] = spec->sites[i].name;
    if (i < spec->site_count)
        return err_set(err, ERR_USAGE,
                       "--site %s needs mpirun, which starts the ranks of the site: mpirun -n N "
                       "viaduct run SPEC --site %s. Without mpirun, leave --site out",
                       site, site);
    const char *nearest = nearest_name(site, names, spec->site_count);
    return err_set(err, ERR_USAGE, "--site %s: the spec has no site of that name%s%s%s", site,
                   nearest ? "; did you mean '" : "", nearest ? nearest : "", nearest ? "'?" : "");
}

/* JSON text with one member more. */
static int print_with_worker(const struct run_plan *p, const char *worker, FILE *out)
{
    char *text = NULL, quoted[2 * PATH_MAX];
    size_t size = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    int rc = run_plan_print_json(p, f);
    if (fclose(f) != 0 || size == 0 || text[0] != '{')
        rc = -1;
    json_quote(quoted, sizeof quoted, worker);
    if (rc == 0)
        fprintf(out, "{\"worker\":%s,%s", quoted, text + 1);
    free(text);
    return rc;
}

void run_print_plan(const struct run_plan *p, const char *worker, FILE *out)
{
    run_plan_print(p, out);
    if (worker)
        fprintf(out,
                "note: the ranks run %s; parameters, memory, times and bytes above are for the "
                "model in the spec, not for that program\n",
                worker);
}

int run_print_plan_json(const struct run_plan *p, const char *worker, FILE *out)
{
    return worker ? print_with_worker(p, worker, out) : run_plan_print_json(p, out);
}

/* A plan that cannot be made stops nobody: it predicts, the coordinator places. */
static void show_plan(const struct supervisor *s, bool prints)
{
    struct err err = ERR_INIT;
    struct run_plan *plan;
    char path[700], *text = NULL;
    size_t size = 0;
    const struct job_spec *spec = &s->job.spec;
    const char *worker = spec->worker.program ? NULL : s->script.program;
    /* a script is not measured here: the run starts it anyway */
    if ((spec->worker.program ? run_plan_make_script(spec, NULL, NULL, &plan, &err)
                              : run_plan_make(spec, &plan, &err)) < 0) {
        fprintf(stderr, "viaduct run: cannot predict the step time: %s\n", err.text);
        return;
    }
    if (prints)
        run_print_plan(plan, worker, stderr);
    snprintf(path, sizeof path, "%s/plan.json", s->dir.run.path);
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    int rc = run_print_plan_json(plan, worker, f);
    if (fclose(f) != 0 || rc != 0 || fs_publish_file(&fs_real, path, text, size, &err) < 0)
        fprintf(stderr, "viaduct run: cannot write plan.json%s%s\n", err.code ? ": " : "",
                err.text);
    free(text);
    run_plan_free(plan);
}

/* Containers give /dev/shm 64 MB. What a trainer of one's own takes is not known. */
static int find_shared_memory(const struct supervisor *s, struct err *err)
{
    struct job_worker worker;
    uint64_t need = 0, bytes;
    char note[400];
    bool own = job_worker_of(&s->job.spec, &worker);
    if (s->job.spec.mode !=
        MODE_LANES) /* the user's VIADUCT_SHM_DIR is the way out of a small /dev/shm */
        return 0;
    for (unsigned i = 0; i < s->job.spec.site_count && !own; i++)
        if (s->job.spec.sites[i].via == VIA_LOCAL) { /* MPI has memory of its own */
            TRY(placement_shared_memory(&s->job.spec, i, 0, &bytes, err));
            need += bytes;
        }
    TRY(shm_choose(s->dir.run.job, need, s->dir.run.sockets, note, err));
    if (*note)
        fprintf(stderr, "viaduct run: %s\n", note);
    return 0;
}

/* The agents start this program as the ranks. */
int run_use_worker(const struct job_spec *spec, const char *program, struct err *err)
{
    char real[PATH_MAX];
    if (!program)
        return unsetenv("VIADUCT_WORKER") == 0 ? 0 : err_errno(err, errno, "--worker");
    if (spec->worker.program)
        return err_set(err, ERR_USAGE,
                       "--worker %s: the spec already has worker.program %s; leave --worker out, "
                       "or write worker.program=%s",
                       program, spec->worker.program, program);
    size_t n = strlen(program);
    bool python = n > 3 && strcmp(program + n - 3, ".py") == 0;
    if (!realpath(program, real) || access(real, python ? R_OK : X_OK) < 0) {
        int why = errno;
        return err_set(err, ERR_USAGE, "--worker: cannot start %s: %s", program, strerror(why));
    }
    return setenv("VIADUCT_WORKER", real, 1) == 0 ? 0 : err_errno(err, errno, "--worker");
}

/* For the line that resumes: an MPI world is started again by mpirun, a trainer of one's own named
 * again, a Slurm job submitted again. */
static int keep_words(struct supervisor *s, const struct run_request *q, struct err *err)
{
    char before[200] = "", after[PATH_MAX + 200] = "";
    const char *site = q->external_gang;
    if (s->follows_run)
        return rundirs_keep_command_of(s->dir.run.path, s->recovery->first, err);
    for (unsigned i = 0; site && i < s->job.spec.site_count; i++)
        if (strcmp(s->job.spec.sites[i].name, site) == 0)
            mpirun_words(s->job.spec.sites[i].ranks, before, sizeof before);
    if (slurm_first_site(&s->job.spec) >= 0) {
        char verb[] = "submit", option[] = "--dir", spec[PATH_MAX];
        snprintf(spec, sizeof spec, "%s/spec.yaml", s->dir.run.path);
        return rundirs_keep_command(s->dir.run.path, "", 4,
                                    (char *[]){verb, spec, option, s->dir.run.path}, err);
    }
    if (site)
        snprintf(after, sizeof after, "--site %s", site);
    else if (q->worker)
        snprintf(after, sizeof after, "--worker '%s'", s->script.program);
    return rundirs_keep_words(&s->dir.run, before, after, err);
}

/* A result that cannot be registered is a result all the same: said before the training, not after
 * it. */
static void check_registry(const struct job_spec *spec)
{
    struct err why = ERR_INIT;
    if (spec->registry && registry_probe(spec->registry, &why) < 0)
        fprintf(stderr,
                "viaduct run: warning: export.registry: %s. The run continues; register its result "
                "later with `viaduct models register`\n",
                why.text);
}

static int tell_completed(struct supervisor *s, int *code)
{
    *code = 0;
    s->goes_on = job_starts_recovery(&s->job.spec);
    if (s->goes_on)
        return 0;
    if (s->job.spec.mode == MODE_TORCHRUN)
        fprintf(stderr, "viaduct run: this run is complete. To train longer, resume with other "
                        "worker.args. If you have only edited the program, add --from and the last "
                        "step. To go back to an earlier save, add --from and its step\n");
    else if (s->job.spec.mode != MODE_LANES && !s->job.spec.recovery.teacher)
        fprintf(stderr, "viaduct run: this run is complete. If the script's loop is longer now, "
                        "resume with its new length: train.steps=N or train.epochs=N\n");
    if (s->job.spec.checkpoint_to_count)
        fprintf(stderr, "viaduct run: to bring a store up to date: viaduct ckpt upload %s\n",
                SHELL_WORD(s->dir_name));
    supervisor_print_report(s->dir_name);
    return 0;
}

static int stays_ended(const struct supervisor *s, const struct run_request *q)
{
    return s->version.follows_pause ? -1 : managed_stays_ended(s->dir_name, q);
}

/* *code: of a run that needs no supervision, or -1. */
static int prepare(struct supervisor *s, const struct run_request *q, int *code, struct err *err)
{
    const char *dir = s->dir_name;
    const bool again =
        q->managed ? !s->recovery && managed_has_run(dir) : q->once && origin_is_used(dir, q->once);
    bool completed = false, resume = q->resume || again;
    const char *from = again ? NULL : q->from;
    *code = stays_ended(s, q);
    if (*code >= 0)
        return 0;
    if (q->managed && slurm_first_site(&s->job.spec) >= 0)
        return err_set(err, ERR_USAGE, "--managed is not for `via: slurm`; use `viaduct submit`");
    if (resume)
        job_keep_servers(&s->job, dir);
    /* else the supervisor of an MPI world, which has used --site */
    if (!q->external_gang)
        TRY(check_site_option(&s->job.spec, q->site, err));
    TRY(check_sites(&s->job.spec, q, err));
    TRY(slurm_run_check(&s->job.spec, err));
    TRY(run_use_worker(&s->job.spec, q->worker, err));
    if (resume)
        TRY(version_ask_back(&s->version, dir, &s->job.spec, from, err));
    if (resume && !from)
        TRY(rundirs_completed(dir, &s->job, &completed, err));
    if (completed)
        return tell_completed(s, code);
    if (s->job.spec.encryption.key && s->job.spec.mode != MODE_LANES)
        TRY(crypt_check_memory(err));
    if (s->job.spec.checkpoint_to_count && store_check_tool(err) < 0)
        return err_wrap(err, "checkpoint.to");
    TRY(check_gpus(&s->job.spec, err));
    TRY(kubernetes_check(&s->job.spec, err));
    TRY(machines_check(dir, &s->job.spec, false, err));
    TRY(export_trial(&s->job, dir, resume, err));
    TRY(recovery_check_idle(dir, err));
    if (resume)
        TRY(takeover_fence(dir, &s->job.spec, err));
    if (resume)
        TRY(takeover_fence_successor(dir, &s->job.spec, q->managed, err));
    s->job.goes_back = resume && from;
    TRY(run_check_file_limits("run", &s->job.spec, NULL, err));
    TRY(rundirs_open_from(&s->dir, dir, &s->job, resume, s->version.back_to ? NULL : from, err));
    s->opened = true;
    TRY(takeover_fence_host(s->dir.run.job, &s->job.spec, err));
    if (from && q->once)
        TRY(origin_mark_used(dir, q->once, err));
    if (s->recovery)
        TRY(recovery_record(s->recovery, err));
    /* the lock may have been waited for while another `run` ended it */
    *code = stays_ended(s, q);
    if (*code >= 0)
        return 0;
    if (resume && !from)
        TRY(rundirs_completed(dir, &s->job, &completed, err));
    if (completed)
        return tell_completed(s, code);
    TRY(version_begin(&s->version, s->dir.run.path, &s->job, err));
    TRY(machines_record(s->dir.run.path, &s->job.spec, NULL, err));
    TRY(origin_ask_sites(s->dir.run.path, err));
    TRY(record_start(s, from, err));
    job_worker_of(&s->job.spec, &s->script);
    check_registry(&s->job.spec);
    TRY(keep_words(s, q, err));
    TRY(own_spec_keep(s->dir.run.path, s->version.follows_pause ? NULL : q, err));
    TRY(slurm_run_open(&s->job.spec, slurm_first_site(&s->job.spec), &s->dir.run, &s->slurm, err));
    if (s->slurm && s->follows_run)
        slurm_run_submitted_for(s->slurm, s->recovery->first);
    return rundirs_identities(&s->dir.run, &s->job.spec, err);
}

static int supervise(struct supervisor *s, const struct run_request *q, int *code, struct err *err)
{
    char path[700];
    if (!q->dir)
        snprintf(s->fallback_dir, sizeof s->fallback_dir, "runs/%s", s->job.spec.name);
    s->dir_name = q->dir ? q->dir : s->fallback_dir;
    TRY(s->version.follows_pause ? version_follow(&s->version, s->dir_name, &s->job, err)
                                 : version_choose(&s->version, q, s->dir_name, &s->job, err));
    TRY(prepare(s, q, code, err));
    if (*code >= 0)
        return 0;
    snprintf(path, sizeof path, "%s/log/run.jsonl", s->dir.run.path);
    log_open(&s->log, path, "run", s->dir.run.job);
    s->log.mask = patterns_open(&s->job.secrets);
    TRY(find_shared_memory(s, err));
    if (s->job.spec.encryption.key)
        TRY(crypt_check_memory(err));
    show_plan(s, !s->version.follows_pause);
    if (s->job.spec.mode == MODE_TORCHRUN && !s->version.follows_pause)
        fprintf(stderr, "to watch the run in a browser, open %s/report.html\n", s->dir_name);
    recovery_link(s->dir.run.path);
    const bool was_held = service_is_held(s->dir.run.path);
    TRY(managed_begin(s->dir.run.path, q, err));
    if (!s->slurm)
        slurm_notes_forget_job(s->dir.run.path);
    TRY(supervisor_start(s, q->external_gang, err));
    loop_run(s->loop);
    live_close(s->live);
    s->live = NULL;
    /* a process may have failed for it before a tick has seen it */
    if (!s->lost.code)
        (void)rundirs_check_there(s->dir.run.path, &s->lost);
    if (s->lost.code) {
        *err = s->lost;
        *code = err_exit_code(err->code);
        return err->code;
    }
    mpi_world_take_terminal();
    s->version.pauses = supervisor_pauses(s);
    if (s->version.pauses) {
        (void)resume_settle(&s->dir.undo, s->dir.run.path, &s->job.spec, false);
        record_end(s, *code = 0, false);
        return 0;
    }
    if (s->version.follows_pause) /* the version has its own way back */
        (void)resume_settle(&s->dir.undo, s->dir.run.path, &s->job.spec, false);
    *code = supervisor_end(s);
    bool refused = resume_was_refused(&s->dir.undo, s->dir.run.path, &s->job.spec, *code);
    refused = resume_settle(&s->dir.undo, s->dir.run.path, &s->job.spec, refused);
    record_end(s, *code, refused);
    if (refused)
        fprintf(stderr, "viaduct run: the resume was refused; the run is as it was before, with "
                        "its earlier spec. Repeat your command when you have corrected it\n");
    /* The report does not show a refused resume, or an error after the script's loop. */
    if (refused ? was_held : q->managed && *code == err_exit_code(ERR_JOB))
        (void)service_set_held(s->dir.run.path, true, &(struct err)ERR_INIT);
    if (q->managed)
        *code = managed_exit_code(s->dir.run.path, *code);
    return 0;
}

static struct supervisor *supervisor_new(void)
{
    struct supervisor *s = calloc(1, sizeof *s);
    CHECK(s != NULL);
    s->parent_pipe[0] = s->parent_pipe[1] = -1;
    return s;
}

/* Releases the machines of `via: ssh`, unless another start follows. Returns the exit code. */
static int end_machines(const struct supervisor *s, int code)
{
    struct err err = ERR_INIT;
    const bool was_ours = s->opened || s->version.follows_pause || code == 0;
    if (!was_ours || s->version.pauses || s->lost.code || slurm_notes_queued_job(s->dir_name) ||
        (service_is_managed(s->dir_name) && managed_is_paused(s->dir_name)))
        return code;
    const struct holder me = s->opened ? s->dir.me : holder_self();
    if (lease_owner_lives(s->dir_name, &me, 0)) /* a resume was quicker */
        return code;
    const long shown = s->machines.is_used ? s->machines.shown : -1;
    if (machines_end(s->dir_name, slurm_first_site(&s->job.spec) < 0, shown, &err) == 0)
        return code;
    const int own = err_print("run", &err);
    return code ? code : own;
}

/* Of s->job, which stays. Returns the exit code. */
static int run_one(struct supervisor *s, const struct run_request *q)
{
    struct err err = ERR_INIT;
    int code = 0;
    if (q->managed)
        managed_end_at_sigterm();
    if (supervise(s, q, &code, &err) < 0)
        code = err_print("run", &err);
    uploads_close(&s->uploads);
    if (s->dir.undo.is_kept && !s->loop) /* no process has started */
        (void)resume_settle(&s->dir.undo, s->dir.run.path, &s->job.spec, code != 0);
    if (err.code && s->version.follows_pause && !s->lost.code) {
        (void)versions_write(s->dir_name, s->version.chosen, &(struct err)ERR_INIT);
        s->version.pauses = version_pauses(s->dir_name, err.text);
    }
    const bool pods_wait = q->managed && s->loop && managed_is_paused(s->dir.run.path);
    for (unsigned i = 0; i < SITES_MAX; i++) /* a start that took over has a Job of that name */
        kubernetes_close(s->pods[i], s->lost.code != ERR_CONFLICT && !pods_wait);
    if (s->opened && !s->lost.code)
        recovery_link(s->dir.run.path);
    if (s->opened)
        rundirs_close(&s->dir);
    if (s->script.program && s->loop)
        orphans_end(s->version.pauses);
    live_close(s->live);
    if (s->loop)
        loop_free(s->loop);
    log_close(&s->log);
    if (s->version.pauses)
        slurm_run_free(s->slurm);
    else if (s->slurm)
        code = supervisor_end_slurm_job(s, s->dir.run.path, code);
    for (unsigned i = 0; i < s->minder_count; i++)
        free(s->minder[i].step);
    for (unsigned i = 0; i < ARRAY_LEN(s->parent_pipe); i++)
        if (s->parent_pipe[i] >= 0)
            close(s->parent_pipe[i]);
    return end_machines(s, code);
}

/* first: the command line of `viaduct run`, or NULL. */
static int run_second(const char *dir, struct job *job, const struct run_request *first)
{
    struct err err = ERR_INIT;
    struct recovery r = {0};
    struct supervisor *s = supervisor_new();
    s->job = *job;
    s->recovery = &r;
    s->follows_run = first != NULL;
    int code = recovery_prepare(&r, dir, &s->job, &err) < 0 ? err_print("run", &err) : 0;
    const struct run_request q = {.dir = r.dir,
                                  .resume = r.resume,
                                  .managed = first && first->managed,
                                  .attempt = first ? first->attempt : 0,
                                  .external_gang = first ? first->external_gang : NULL};
    if (code == 0) {
        fprintf(stderr, "viaduct run: the training is complete; its recovery run is in %s\n",
                r.dir);
        code = run_one(s, &q);
    }
    job_fini(&s->job);
    free(r.lineage);
    free(s);
    return code;
}

int run_recovery(const char *dir, struct job *job)
{
    return run_second(dir, job, NULL);
}

/* The start that follows a pause keeps this process, and so its terminal and its Slurm job. */
static int run_versions(struct supervisor *s, const struct run_request *first)
{
    char dir[PATH_MAX];
    struct run_request q = *first;
    int code = run_one(s, &q);
    snprintf(dir, sizeof dir, "%s", s->dir_name);
    q.dir = dir, q.resume = true, q.from = q.once = NULL;
    while (s->version.pauses) {
        job_fini(&s->job);
        memset(s, 0, sizeof *s);
        s->parent_pipe[0] = s->parent_pipe[1] = -1;
        s->version.follows_pause = true;
        code = run_one(s, &q);
    }
    s->dir_name = first->dir ? first->dir : s->fallback_dir;
    return code;
}

/* A scheduler deletes the machine after code 0, and with it perhaps the only copy. The next start
 * of a requeued job catches up by itself. */
static int lag_of_uploads(const struct supervisor *s)
{
    char second[PATH_MAX];
    const bool may_retry = !s->loop || s->goes_on;
    if (slurm_notes_queued_job(s->dir_name))
        return 0;
    if (!may_retry && s->uploads.lag)
        return s->uploads.lag;
    TRY(uploads_lag(s->dir_name, may_retry));
    return recovery_find(s->dir_name, second) ? uploads_lag(second, !s->loop) : 0;
}

int run_start(const struct run_request *q)
{
    struct err err = ERR_INIT;
    struct mpi_environment world = mpi_environment_read();
    if (managed_check(q, world.ranks > 0, &err) < 0 || join_check_run(q, &err) < 0)
        return world.rank == 0 ? err_print("run", &err) : err_exit_code(err.code);
    if (world.ranks)
        return mpi_world_run(world, q);
    if (mpi_world_check("run", &err) < 0)
        return err_exit_code(err.code);
    mpi_world_keep_terminal();
    if (q->coordinator)
        return join_run(q);
    struct supervisor *s = supervisor_new();
    int rc = job_load_or_print(&s->job, "run", q->spec, q->overrides, q->override_count, true);
    int code = rc < 0 ? err_exit_code(rc) : run_versions(s, q);
    /* The ranks of an MPI world start a supervisor for each run. */
    const bool is_last = !(s->goes_on && q->external_gang && s->opened);
    /* The sites of a hub upload for themselves, and may still be at it. */
    const bool uploads = s->job.spec.checkpoint_to_count && !job_has_hub(&s->job.spec);
    if (code == 0 && s->goes_on && is_last)
        code = run_second(s->dir_name, &s->job, q);
    else
        job_fini(&s->job);
    if (code == 0 && is_last && uploads)
        code = err_exit_code(lag_of_uploads(s));
    free(s);
    return code;
}
