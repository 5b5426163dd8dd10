/* Verbs that watch and steer a run: status, stop. */
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/security/audit.h"
#include "lib/base/rundir/service.h"
#include "cli/clean/clean.h"
#include "cli/cli.h"
#include "lib/net/net.h"
#include "lib/report/report.h"
#include "run/run.h"

#define ANSWER_MS 5000
#define AGAIN_MS 100000000l /* between two tries, in nanoseconds */
#define STOP_WAIT_MS 30000
#define BEAT_MS 3000

/* After the training, a->positional[0] becomes `second`, the folder of the recovery run. */
static int open_run(const char *verb, struct args *a, struct rundir *run, char second[PATH_MAX])
{
    struct err err = ERR_INIT;
    if (a->positional_count == 1)
        a->positional[0] = recovery_follow(a->positional[0], second);
    int rc = a->positional_count == 1
                 ? rundir_look(run, a->positional[0], &err)
                 : err_set(&err, ERR_USAGE, "give one run directory: viaduct %s RUN", verb);
    shm_sweep(); /* of runs that were killed and that nobody resumes */
    if (rc < 0)
        err_print(verb, &err);
    return rc;
}

int cli_reach(const struct rundir *run, uint64_t wait_ms, char **json, struct err *err)
{
    int rc;
    struct holder owner;
    bool here = !unanswered_elsewhere(run->path, &owner);
    uint64_t until = clock_now_ms() + wait_ms;
    while ((rc = json ? live_ask(run, wait_ms, json, err) : live_stop(run, wait_ms, err)) < 0 &&
           here && rundirs_lives(run->path) && clock_now_ms() < until)
        nanosleep(&(struct timespec){0, AGAIN_MS}, NULL);
    return rc;
}

/* A run on another host, whose coordinator is out of reach: who runs it; false: nobody, as far as
 * can be seen from here. While a run starts, its report is still that of the start before. */
static bool runs_elsewhere(const char *dir, struct holder *owner)
{
    char status[32];
    struct holder me = holder_self();
    rundirs_status(dir, status, sizeof status);
    return strcmp(status, "completed") != 0 && unanswered_elsewhere(dir, owner) &&
           lease_owner_lives(dir, &me, BEAT_MS);
}

/* Of a run that ended between the training and its recovery run. */
static bool lacks_recovery(const char *dir)
{
    char path[PATH_MAX];
    struct err none = ERR_INIT;
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    bool lacks = job_load(job, path, NULL, 0, false, &none) == 0 &&
                 job_starts_recovery(&job->spec) && !recovery_find(dir, path);
    job_fini(job);
    free(job);
    return lacks;
}

static void print_queued(const char *dir, unsigned long long job, const char *resume)
{
    printf("queued: Slurm job %llu has not started yet; `squeue -j %llu` shows why it waits\n", job,
           job);
    live_print_checkpoint(dir, stdout);
    printf("if that job is gone, see %s/slurm/%llu.out, and resume with: %s\n", dir, job, resume);
}

/* The coordinator leaves its status in a file, once it has started. */
static int status_elsewhere(const char *dir, const struct holder *owner, bool json, struct err *err)
{
    char who[200], *left = NULL;
    int rc = 0;
    holder_text(owner, who, sizeof who);
    const bool is_left = joined_status(dir, &left);
    if (json) {
        rc = is_left ? live_heard_json(dir, left, stdout, err)
                     : live_summary_json(dir, "running", NULL, stdout, err);
    } else if (is_left) {
        printf("running: %s\n", who);
        cli_print_status(left, false);
    } else {
        printf("running: %s", who);
        live_from_files(dir, stdout);
        printf("\n");
    }
    free(left);
    return rc;
}

int cli_status_of_ended(const char *dir, bool json, struct err *err)
{
    char status[32], resume[RESUME_COMMAND_BYTES];
    struct holder owner;
    if (runs_elsewhere(dir, &owner))
        return status_elsewhere(dir, &owner, json, err);
    rundirs_end_status(dir, status, sizeof status);
    bool completed = strcmp(status, "completed") == 0;
    rundirs_advise_resume(dir, resume, sizeof resume);
    bool waits = completed && lacks_recovery(dir);
    const uint64_t queued = slurm_notes_queued_job(dir);
    if (queued && json)
        return live_queued_json(dir, status, resume, queued, stdout, err);
    if (queued) {
        print_queued(dir, queued, resume);
        return 0;
    }
    if (json && waits)
        return live_summary_json(dir, "interrupted", resume, stdout, err);
    if (json)
        return live_summary_json(dir, status, completed || rundirs_diverged(dir) ? NULL : resume,
                                 stdout, err);
    live_summary(dir, stdout);
    if (!completed)
        rundirs_print_resume(dir, stdout);
    if (waits)
        printf("the recovery run has not started; start it with: %s\n", resume);
    return 0;
}

/* Its coordinator is busy, paused, or listens where this process cannot look. */
static int status_from_files(const char *dir, bool json, struct err *err)
{
    if (json)
        return live_summary_json(dir, "running", NULL, stdout, err);
    printf("running");
    live_from_files(dir, stdout);
    printf("   (read from files, because the coordinator does not answer; see %s/log)\n", dir);
    return 0;
}

/* The run trains on while its `viaduct run` is suspended, but cannot end. */
static void tell_suspended(const char *dir, FILE *out)
{
    char text[200];
    pid_t suspended = lease_suspended_owner(dir);
    if (!suspended)
        return;
    lease_suspended_text(suspended, text, sizeof text);
    fprintf(out, "%s\n", text);
}

static bool ended_while_suspended(const char *dir)
{
    char status[32];
    rundirs_status(dir, status, sizeof status);
    return *status && strcmp(status, "running") != 0 && lease_suspended_owner(dir) > 0;
}

void cli_print_status(const char *status, bool json)
{
    char line[512];
    live_line(status, 0, line, sizeof line);
    printf("%s\n", json ? status : line);
    if (!json)
        live_causes(status, stdout);
    if (!json && live_metrics(status, line, sizeof line))
        printf("metrics at %s\n", line);
}

int cli_status_of_joined(const char *first, bool json, struct err *err)
{
    char second[PATH_MAX], site[JOINED_SITE_BYTES], *status = NULL;
    const char *dir = joined_follow(first, second);
    if (!json && joined_site(first, site))
        printf("%s is a joined site%s\n", site, dir == second ? ", now of the recovery run" : "");
    int rc = 0;
    if (strcmp(joined_state(dir), "running") != 0 || !joined_status(dir, &status))
        rc = joined_print_state(first, json, stdout, err);
    else if (json)
        rc = live_heard_json(dir, status, stdout, err);
    else
        cli_print_status(status, false);
    free(status);
    TRY(rc);
    if (!json)
        stores_print(dir, stdout);
    tell_suspended(dir, json ? stderr : stdout);
    return 0;
}

int verb_status(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    struct rundir run;
    if (args_parse(&a, argc, argv, &err) < 0)
        return err_print("status", &err);
    if (cli_is_remote(&a))
        return cli_remote(&a, &(struct msg_command){.action = ACTION_STATUS,
                                                    .json = args_value(&a, "--json") != NULL});
    if (a.positional_count == 1 && cli_list_runs(a.positional[0], args_value(&a, "--json") != NULL))
        return 0;
    if (a.positional_count == 1 && cli_refuse_empty(a.positional[0], &err) < 0)
        return err_print("status", &err);
    char second[PATH_MAX];
    int rc = open_run("status", &a, &run, second);
    if (rc < 0 && a.positional_count == 1) /* a Slurm job that has not started may have some */
        machines_print_status(a.positional[0], stderr);
    if (rc < 0)
        return err_exit_code(rc);
    const char *dir = a.positional[0];
    if (rundirs_has_joined(dir))
        return cli_status_of_joined(dir, args_value(&a, "--json") != NULL, &err) < 0
                   ? err_print("status", &err)
                   : 0;
    if (dir == second)
        fprintf(args_value(&a, "--json") ? stderr : stdout,
                "the training is over; this is its recovery run, in %s\n", dir);
    char *json = NULL;
    struct holder owner;
    rc = cli_reach(&run, ANSWER_MS, &json, &err);
    if (rc == 0) {
        cli_print_status(json, args_value(&a, "--json") != NULL);
        if (!args_value(&a, "--json"))
            stores_print(dir, stdout);
        free(json);
    } else if (!unanswered_elsewhere(dir, &owner) && rundirs_lives(dir) &&
               !ended_while_suspended(dir)) {
        rc = status_from_files(dir, args_value(&a, "--json") != NULL, &err);
    } else {
        rc = cli_status_of_ended(dir, args_value(&a, "--json") != NULL, &err);
    }
    machines_print_status(dir, args_value(&a, "--json") ? stderr : stdout);
    tell_suspended(dir, args_value(&a, "--json") ? stderr : stdout);
    return rc < 0 ? err_print("status", &err) : 0;
}

static int not_running(const char *dir, struct err *err)
{
    char status[32], resume[RESUME_COMMAND_BYTES];
    const unsigned long long queued = slurm_notes_queued_job(dir);
    if (rundirs_lives(dir))
        return err_set(
            err, ERR_TEMPORARY,
            "%s is running, but its coordinator does not answer, and its `viaduct run` is not "
            "visible from here. Stop it on the host or in the container where you started it",
            dir);
    if (queued)
        return err_set(err, ERR_CONFLICT,
                       "%s is not running, but Slurm job %llu was queued for it; to cancel that "
                       "job: scancel %llu",
                       dir, queued, queued);
    rundirs_end_status(dir, status, sizeof status);
    rundirs_advise_resume(dir, resume, sizeof resume);
    bool over = strcmp(status, "completed") == 0 || rundirs_diverged(dir);
    return err_set(err, ERR_CONFLICT, "%s is not running (%s)%s%s", dir, status,
                   over ? "" : "; resume with: ", over ? "" : resume);
}

/* The way to a run whose coordinator cannot be asked. */
static bool stop_by_signal(const char *dir)
{
    pid_t run = rundirs_lives(dir) ? unanswered_supervisor(dir) : 0;
    if (run <= 0 || kill(run, SIGTERM) < 0)
        return false;
    fprintf(stderr,
            "viaduct stop: the coordinator does not answer; sent SIGTERM to `viaduct run` (process "
            "%d), which saves a checkpoint and stops\n",
            (int)run);
    return true;
}

/* A `viaduct run` that stays suspended would hold the run after its end. */
static void wake(const char *dir)
{
    pid_t suspended = lease_suspended_owner(dir);
    if (suspended && kill(suspended, SIGCONT) == 0)
        fprintf(stderr,
                "viaduct stop: `viaduct run` (process %d) was suspended; sent SIGCONT so that it "
                "can stop\n",
                (int)suspended);
    else
        tell_suspended(dir, stderr);
}

/* A joined machine may not stop the run. */
static int leave(const char *first, struct err *err)
{
    char second[PATH_MAX], hub[PATH_MAX];
    snprintf(hub, sizeof hub, "%s/hub", first); /* of a takeover */
    bool has_hub = rundirs_lives(hub);
    snprintf(second, sizeof second, "%s/recovery", first);
    const char *dir = rundirs_lives(second) ? second : first;
    if (!joined_lives(dir))
        return err_set(err, ERR_CONFLICT, "%s belongs to a joined site that is not running (%s)",
                       dir, joined_state(dir));
    pid_t join = rundirs_lives(dir) ? unanswered_supervisor(dir) : 0;
    if (join <= 0 || kill(join, SIGTERM) < 0)
        return err_set(err, ERR_CONFLICT,
                       "%s belongs to a joined site, and its `viaduct join` is not running here; "
                       "in a Slurm job, use scancel",
                       dir);
    fprintf(stderr, "%s belongs to a joined site, so only that site leaves. To stop the run%s%s\n",
            dir, has_hub ? ": viaduct stop " : " from here, use `viaduct login`",
            has_hub ? SHELL_WORD(hub) : "");
    for (uint64_t until = clock_now_ms() + STOP_WAIT_MS; rundirs_lives(dir);
         nanosleep(&(struct timespec){0, AGAIN_MS}, NULL))
        if (clock_now_ms() > until)
            return err_set(err, ERR_TEMPORARY, "the site is still leaving");
    return 0;
}

static void tell_repeated(const char *dir)
{
    char path[PATH_MAX];
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    if (job_load(job, path, NULL, 0, false, &(struct err)ERR_INIT) == 0)
        rundirs_print_repeated(dir, job->spec.sites[0].name, UINT64_MAX, stderr);
    job_fini(job);
    free(job);
}

/* Keeps `viaduct run --managed` and a Slurm job from continuing the run. Returns whether a service
 * is held. A full disk must not prevent the stop. */
static bool hold_service(const char *dir)
{
    struct err err = ERR_INIT;
    struct holder owner;
    const bool is_managed = service_is_managed(dir);
    if (!is_managed && !(lease_owner(dir, &owner) && owner.job))
        return false;
    if (service_set_held(dir, true, &err) < 0)
        fprintf(stderr, "viaduct stop: warning: the run's %s may continue it: %s\n",
                is_managed ? "service" : "Slurm job", err.text);
    return is_managed && err.code == 0;
}

static int tell_stopped(const char *dir)
{
    char status[32];
    const unsigned long long queued = slurm_notes_queued_job(dir);
    rundirs_end_status(dir, status, sizeof status);
    fprintf(stderr, "%s: %s\n", dir, status);
    if (strcmp(status, "stopped") == 0)
        tell_repeated(dir);
    if (queued)
        fprintf(stderr,
                "viaduct stop: warning: Slurm job %llu is still queued for this run; to cancel "
                "that job: scancel %llu\n",
                queued, queued);
    /* The supervisor may be dead, or in a Slurm job whose relay is. */
    struct err err = ERR_INIT;
    return machines_unreleased(dir, NULL) > 0 && machines_end(dir, true, -1, &err) < 0
               ? err_print("stop", &err)
               : 0;
}

/* The coordinator finds the request in the run directory. One that is just starting removes the
 * request as an old one, so it is repeated until the owner has ended. */
static int stop_elsewhere(const char *dir, const struct holder *owner, struct err *err)
{
    char person[AUDIT_WHO_BYTES], who[200], otherwise[100];
    struct holder now;
    audit_user(geteuid(), person);
    snprintf(who, sizeof who, STOP_OF "%.160s", person);
    if (owner->job)
        snprintf(otherwise, sizeof otherwise, "scancel %llu", (unsigned long long)owner->job);
    else
        snprintf(otherwise, sizeof otherwise, "run `viaduct stop` on that host");
    for (uint64_t until = clock_now_ms() + STOP_WAIT_MS;
         lease_owner(dir, &now) && strcmp(now.id, owner->id) == 0;
         nanosleep(&(struct timespec){0, AGAIN_MS}, NULL)) {
        if (rundir_ask_stop(dir, who, err) < 0)
            return err_wrap(err, "%s runs on host %s; to stop it: %s", dir, owner->host, otherwise);
        if (clock_now_ms() >= until)
            return err_set(err, ERR_TEMPORARY,
                           "%s is asked to stop on host %s, but has not ended yet; check with: "
                           "viaduct status %s. If it continues to train: %s",
                           dir, owner->host, SHELL_WORD(dir), otherwise);
    }
    return 0;
}

int verb_stop(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    struct rundir run;
    if (args_parse(&a, argc, argv, &err) < 0)
        return err_print("stop", &err);
    if (cli_is_remote(&a))
        return cli_remote(&a, &(struct msg_command){.action = ACTION_STOP});
    char second[PATH_MAX];
    if (a.positional_count == 1 && machines_unreleased(a.positional[0], NULL) > 0 &&
        !unanswered_lives(a.positional[0], &(uint64_t){0})) {
        hold_service(a.positional[0]);
        return tell_stopped(a.positional[0]);
    }
    int rc = open_run("stop", &a, &run, second);
    if (rc < 0)
        return err_exit_code(rc);
    wake(a.positional[0]);
    if (rundirs_has_joined(a.positional[0]))
        return leave(a.positional[0], &err) < 0 ? err_print("stop", &err) : 0;
    struct holder owner;
    const bool had_owner = lease_owner(a.positional[0], &owner);
    const bool is_held = hold_service(a.positional[0]);
    const bool is_asked = cli_reach(&run, ANSWER_MS, NULL, &err) == 0;
    if (!is_asked && runs_elsewhere(a.positional[0], &owner))
        return stop_elsewhere(a.positional[0], &owner, &err) < 0 ? err_print("stop", &err)
                                                                 : tell_stopped(a.positional[0]);
    if (!is_asked && !stop_by_signal(a.positional[0])) {
        if (machines_unreleased(a.positional[0], NULL) > 0 && !rundirs_lives(a.positional[0]))
            return tell_stopped(a.positional[0]);
        if (is_held && !unanswered_lives(a.positional[0], &(uint64_t){0})) {
            fprintf(stderr, "%s is not running, and its service will not continue it\n",
                    a.positional[0]);
            return 0;
        }
        /* It has ended while this command looked for it. */
        if (had_owner && !lease_owner(a.positional[0], &owner))
            return tell_stopped(a.positional[0]);
        not_running(a.positional[0], &err);
        return err_print("stop", &err);
    }
    char status[32] = "running";
    for (uint64_t until = clock_now_ms() + STOP_WAIT_MS;
         clock_now_ms() < until && strcmp(status, "running") == 0;
         nanosleep(&(struct timespec){0, 50000000}, NULL))
        rundirs_status(a.positional[0], status, sizeof status);
    if (strcmp(status, "running") == 0) {
        err_set(&err, ERR_TEMPORARY,
                "%s is still saving a checkpoint before it stops; check with: viaduct status %s",
                a.positional[0], SHELL_WORD(a.positional[0]));
        return err_print("stop", &err);
    }
    return tell_stopped(a.positional[0]);
}
