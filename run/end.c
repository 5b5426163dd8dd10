/* How a run ended: what its processes could not write into the report themselves, and what is
 * printed. */
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/text/console.h"
#include "lib/base/rundir/service.h"
#include "jobs/launch/launch.h"
#include "lib/report/report.h"
#include "run/full_disk.h"
#include "run/managed.h"
#include "run/script_ends.h"
#include "run/supervisor.h"

/* The last line: who reads stdout gets the report's path and nothing else. */
static void print_path(const char *dir)
{
    char path[PATH_MAX + 32], real[PATH_MAX];
    snprintf(path, sizeof path, "%s/report.json", realpath(dir, real) ? real : dir);
    if (access(path, R_OK) < 0)
        return;
    printf("report: ");
    console_path(path);
    fflush(stdout);
}

void supervisor_print_report(const char *dir)
{
    live_summary(dir, stderr);
    print_path(dir);
}

/* The last words of a process that gave up. */
static void reason_of(const struct supervisor *s, const struct minder *m, char *out, size_t size)
{
    char path[700], line[600];
    snprintf(path, sizeof path, "%s/log/%s.out", s->dir.run.path, m->name);
    last_line_of(path, line, sizeof line);
    if (m->killed[0])
        snprintf(out, size, "%s died %u times (last: %s)", m->name, m->restarts + 1, m->killed);
    else if (line[0])
        snprintf(out, size, "%s ended with code %d: %s", m->name, m->code, line);
    else
        snprintf(out, size, "%s ended with code %d; see %s/log", m->name, m->code, s->dir.run.path);
}

/* A coordinator that was killed, or could not be kept alive, has not told the end. One that we
 * stopped because another process gave up took that for a request. */
static void tell_end(struct supervisor *s, const char *reason)
{
    char path[700], status[32];
    struct err err = ERR_INIT;
    rundirs_status(s->dir.run.path, status, sizeof status);
    bool fell = s->cause && !s->signo && strcmp(status, "stopped") == 0;
    if (*status && strcmp(status, "running") != 0 && !fell)
        return;
    const char *end = s->wishes.first_ms ? "stopped" : "failed",
               *error = s->wishes.first_ms ? NULL
                        : *reason          ? reason
                                           : "its processes ended without an error message";
    if (report_close(s->dir.run.path, s->job.spec.name, end, error, &err) < 0)
        log_error(&s->log, "%s", err.text);
    snprintf(path, sizeof path, "%s/events.jsonl", s->dir.run.path);
    FILE *events = lines_append(path);
    report_event(events, end, "run", 0, error ? error : "ended immediately on request");
    if (events)
        fclose(events);
}

/* What a resume cannot help, it is not offered for: a spec that is wrong, a door that is closed,
 * copies that are lost. */
static bool can_go_on(int code)
{
    return code != err_exit_code(ERR_USAGE) && code != err_exit_code(ERR_NOT_FOUND) &&
           code != err_exit_code(ERR_DENIED);
}

/* The report may lack the code that tells a service's next start whether a person is needed. */
static void hold_if_final(const struct supervisor *s)
{
    const char *dir = s->dir.run.path;
    const int code = s->cause ? s->cause->code : err_exit_code(ERR_JOB);
    if (service_is_managed(dir) && !s->signo &&
        (code == err_exit_code(ERR_JOB) || !can_go_on(code)) &&
        !resume_was_refused(&s->dir.undo, dir, &s->job.spec, code))
        (void)service_set_held(dir, true, &(struct err)ERR_INIT);
}

static void print_resume(const struct supervisor *s, int code)
{
    bool failed = s->cause && !s->wishes.first_ms && code != err_exit_code(ERR_TEMPORARY);
    /* The run gets its earlier spec back, so that line would not repeat this command. */
    if (resume_was_refused(&s->dir.undo, s->dir.run.path, &s->job.spec, code))
        return;
    bool may_fetch = code == err_exit_code(ERR_NOT_FOUND) && s->job.spec.checkpoint_to_count &&
                     s->job.spec.mode == MODE_LANES;
    if (!may_fetch && !can_go_on(s->cause && !s->wishes.first_ms ? code : 0))
        return;
    if (s->job.spec.mode == MODE_TORCHRUN && !s->job.spec.checkpoint_folder) {
        fprintf(stderr, "start a new run; a resume needs checkpoint.folder in the spec\n");
        return;
    }
    if (service_is_managed(s->dir.run.path) && !rundirs_diverged(s->dir_name)) {
        managed_print_next(s->dir.run.path, stderr);
        return;
    }
    fprintf(stderr, "%s", failed && !rundirs_diverged(s->dir_name) ? "after you fix this, " : "");
    (failed ? rundirs_print_resume_after_fix : rundirs_print_resume)(s->dir_name, stderr);
}

/* The report of a refused resume says "failed", but the earlier report will replace it. */
static void print_summary(const struct supervisor *s, bool over, const char *reason)
{
    char error[2 * TEXT_LIMIT];
    const char *dir = s->dir.run.path;
    if (over || !s->cause || s->signo || s->job.spec.mode == MODE_LANES ||
        !resume_was_refused(&s->dir.undo, dir, &s->job.spec, s->cause->code)) {
        live_summary(dir, stderr);
        return;
    }
    report_text(dir, "error", error, sizeof error);
    if (!strstr(reason, error))
        fprintf(stderr, "viaduct run: %s\n", error);
}

/* GPUs are used by default, and a worker that crashes or hangs in a library cannot give advice. */
static void print_gpu_advice(const struct job_spec *spec)
{
    const char *advice = NULL;
    for (unsigned i = 0; i < spec->site_count && !advice; i++)
        advice = gpu_failure_advice(spec, i, job_site_is_local(&spec->sites[i]));
    if (advice)
        fprintf(stderr, "%s\n", advice);
}

/* A wish to stop may have come too late for the training. It then holds for the second run. */
static void decide_on_recovery(struct supervisor *s, bool script_failed)
{
    char who[200], command[RESUME_COMMAND_BYTES];
    s->goes_on =
        !s->signo && !s->cause && !script_failed && !rundir_stop_asked(s->dir.run.path, who);
    rundirs_resume_command(s->dir_name, command, sizeof command);
    if (!s->goes_on && !script_failed && service_returns(s->dir.run.path))
        fprintf(stderr, "the recovery run has not started; the same command starts it\n");
    else if (!s->goes_on)
        fprintf(stderr, "the recovery run has not started; start it with: %s\n", command);
}

/* Slurm must start a job again that still has its recovery run before it. */
static void status_of_both(const struct supervisor *s, const char *dir, char *status, size_t size)
{
    rundirs_status(dir, status, size);
    if (strcmp(status, "completed") == 0 && job_starts_recovery(&s->job.spec) && !s->goes_on)
        snprintf(status, size, "stopped");
}

static void end_uploads(struct supervisor *s)
{
    bool hurry = slurm_run_signalled(s->slurm);
    int signo = s->wishes.again ? 0 : uploads_finish(&s->uploads, &s->dir, hurry, s->signo != 0);
    if (signo && !s->signo) { /* so no recovery run follows now */
        s->signo = signo;
        if (s->slurm)
            slurm_run_signal(s->slurm, signo);
    }
    uploads_close(&s->uploads);
    report_refresh(s->dir.run.path);
    if (s->uploads.lag && !job_has_hub(&s->job.spec)) /* a hub's sites answer for themselves */
        report_upload_failed(s->dir.run.path);
}

bool supervisor_pauses(struct supervisor *s)
{
    char status[32], error[2 * TEXT_LIMIT] = "";
    rundirs_status(s->dir.run.path, status, sizeof status);
    if (s->job.spec.mode != MODE_TORCHRUN || s->signo || strcmp(status, "completed") == 0)
        return false;
    if (s->cause)
        reason_of(s, s->cause, error, sizeof error);
    else if (strcmp(status, "stopped") != 0)
        snprintf(error, sizeof error, "the run has ended with the status '%s'", status);
    if (!version_pauses(s->dir.run.path, error))
        return false;
    tell_end(s, error);
    for (unsigned i = 0; i < s->uploads.count; i++) /* the next start's uploaders catch up */
        s->uploads.to[i].done = true;
    return true;
}

int supervisor_end(struct supervisor *s)
{
    char status[32], reason[800] = "";
    if (s->cause && !s->wishes.again)
        reason_of(s, s->cause, reason, sizeof reason);
    tell_end(s, reason);
    end_uploads(s);
    rundirs_status(s->dir.run.path, status, sizeof status);
    bool over = strcmp(status, "completed") == 0 || strcmp(status, "stopped") == 0;
    if (over && s->script.program)
        supervisor_keep_unseen_ends(s);
    bool script_failed = s->script.program && script_ends_tell(s->dir.run.path, over, stderr);
    if (!over)
        hold_if_final(s);
    if (*reason)
        fprintf(stderr, "viaduct run: %s\n", reason);
    if (!over && !rundirs_diverged(s->dir_name))
        print_gpu_advice(&s->job.spec);
    print_summary(s, over, reason);
    if (!over)
        full_disk_tell("run", s->dir.run.path);
    if (s->recovery && !over)
        fprintf(stderr, "the model as trained is in %s/export/float\n", s->recovery->first);
    if (strcmp(status, "completed") != 0)
        print_resume(s, s->cause ? s->cause->code : 0);
    else if (job_starts_recovery(&s->job.spec))
        decide_on_recovery(s, script_failed);
    if (s->goes_on)
        return 0;
    if (!s->recovery || s->follows_run) /* else `viaduct export` prints its files */
        print_path(s->dir.run.path);
    status_of_both(s, s->dir.run.path, status, sizeof status);
    if (slurm_run_signalled(s->slurm) && s->signo == SIGUSR1 && strcmp(status, "stopped") == 0)
        return 0; /* as planned */
    if (s->wishes.again || (s->signo && strcmp(status, "completed") != 0))
        return 128 + s->signo;
    if (s->cause)
        return s->cause->code;
    if (!over || script_failed || (s->machines.has_failed && strcmp(status, "completed") != 0))
        return err_exit_code(ERR_JOB);
    /* Another process got the signal. A service must not succeed before its recovery run. */
    const bool returns = strcmp(status, "stopped") == 0 && service_returns(s->dir.run.path);
    return returns ? err_exit_code(ERR_TEMPORARY) : 0;
}

/* Everything is written and closed: Slurm may end this process from here on. */
int supervisor_end_slurm_job(struct supervisor *s, const char *run_dir, int code)
{
    char status[32];
    status_of_both(s, run_dir, status, sizeof status);
    if (!s->lost.code)
        code = slurm_run_end(s->slurm, status, code);
    slurm_run_free(s->slurm);
    return code;
}
