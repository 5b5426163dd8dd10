#include "run/managed.h"

#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/service.h"
#include "lib/report/report.h"
#include "run/resume/origin.h"
#include "run/supervisor.h"

#define ATTEMPT_FILE "%s/state/attempt"
enum { ATTEMPT_BYTES = 16, PATH_BYTES = PATH_MAX + 32 };

int managed_check(const struct run_request *q, bool has_world, struct err *err)
{
    if (!q->managed)
        return q->attempt ? err_set(err, ERR_USAGE, "--attempt needs --managed; or use --resume")
                          : 0;
    if (q->resume)
        return err_set(err, ERR_USAGE,
                       "--managed continues a run by itself, so leave --resume out. To resume a "
                       "run that has failed or was stopped, raise --attempt");
    if (has_world || q->coordinator)
        return err_set(err, ERR_USAGE,
                       "--managed does not work under mpirun or with --coordinator; for a site "
                       "that joins, use `viaduct join --managed`");
    return 0;
}

bool managed_has_run(const char *dir)
{
    char spec[PATH_BYTES];
    (void)snprintf(spec, sizeof spec, "%s/spec.yaml", dir);
    return access(spec, F_OK) == 0 || rundirs_has_checkpoint(dir);
}

static unsigned long last_attempt(const char *dir)
{
    char path[PATH_BYTES];
    void *text = NULL;
    size_t size = 0;
    (void)snprintf(path, sizeof path, ATTEMPT_FILE, dir);
    if (fs_read_file(&fs_real, path, ATTEMPT_BYTES, &text, &size, &(struct err)ERR_INIT) < 0)
        return 1;
    const unsigned long attempt = strtoul(text, NULL, 10);
    free(text);
    return MAX(attempt, 1UL);
}

static bool has_status(const char *dir, const char *wanted)
{
    char status[32];
    rundirs_status(dir, status, sizeof status);
    return strcmp(status, wanted) == 0 && !origin_outdates_report(dir);
}

/* Whether the report has a failure that another start would not mend. A report that the coordinator
 * could not write has no code, and then the supervisor has decided whether the run is held. */
static bool has_failed(const char *dir)
{
    static const int passing[] = {ERR_TEMPORARY, ERR_ABORTED, ERR_FAILED};
    char code[40];
    report_text(dir, "error_code", code, sizeof code);
    for (unsigned i = 0; i < ARRAY_LEN(passing); i++)
        if (strcmp(code, err_code_name(passing[i])) == 0)
            return false;
    return *code && has_status(dir, "failed");
}

/* Whether the run is over. The stored spec counts, so that an edited spec and a reboot do not
 * reopen a finished run. */
static bool is_finished(const char *dir)
{
    char path[PATH_BYTES];
    struct job job = {0};
    if (!has_status(dir, "completed"))
        return false;
    (void)snprintf(path, sizeof path, "%s/spec.yaml", dir);
    const bool goes_on = job_load(&job, path, NULL, 0, false, &(struct err)ERR_INIT) == 0 &&
                         recovery_is_due(dir, &job.spec);
    job_fini(&job);
    return !goes_on;
}

bool managed_is_paused(const char *dir)
{
    return service_returns(dir) && !has_failed(dir) && !has_status(dir, "completed");
}

void managed_print_next(const char *dir, FILE *out)
{
    if (managed_is_paused(dir))
        (void)fprintf(out,
                      "repeat its `viaduct run --managed` to continue; joined sites wait for it\n");
    else
        (void)fprintf(out, "this run stays ended until you resume it with --attempt %lu\n",
                      last_attempt(dir) + 1);
}

int managed_stays_ended(const char *dir, const struct run_request *q)
{
    char second[PATH_MAX];
    if (!q->managed)
        return -1;
    dir = recovery_follow(dir, second);
    if (q->attempt > last_attempt(dir) ||
        !(service_is_held(dir) || has_failed(dir) || is_finished(dir)))
        return -1;
    supervisor_print_report(dir);
    managed_print_next(dir, stderr);
    return has_status(dir, "failed") ? err_exit_code(ERR_JOB) : 0;
}

int managed_begin(const char *dir, const struct run_request *q, struct err *err)
{
    char path[PATH_BYTES], text[ATTEMPT_BYTES];
    const bool is_raised = q->attempt > last_attempt(dir);
    TRY(service_set_managed(dir, q->managed, err));
    if (is_raised || !q->managed)
        TRY(service_set_held(dir, false, err));
    if (!is_raised)
        return 0;
    TRY(rundir_forget_stop(dir, err));
    (void)snprintf(path, sizeof path, ATTEMPT_FILE, dir);
    (void)snprintf(text, sizeof text, "%u\n", q->attempt);
    return fs_publish_file(&fs_real, path, text, strlen(text), err);
}

int managed_exit_code(const char *dir, int code)
{
    if (managed_is_paused(dir))
        return code ? code : err_exit_code(ERR_TEMPORARY);
    if (has_failed(dir))
        return err_exit_code(ERR_JOB);
    return service_is_held(dir) && code > 128 ? 0 : code;
}

static void end_by_signal(int signo)
{
    _exit(128 + signo);
}

void managed_end_at_sigterm(void)
{
    sigaction(SIGTERM, &(struct sigaction){.sa_handler = end_by_signal}, NULL);
}
