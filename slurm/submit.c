/* Submits the job of a run exactly once. If the answer of sbatch is lost, the controller may still
 * have the job. So the queue is asked before each further attempt.
 *
 * A command of Slurm that times out has not necessarily failed. Slurm may still do what was asked.
 * The path of its script identifies a run's job in the queue, because names and comments belong to
 * the user. */
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "slurm/slurm.h"

#define ATTEMPTS 5 /* whose answers are lost */
/* a request that waits in the controller's socket may be handled after a later question */
#define SETTLE_S 3

/* Paths are compared as files: a run directory may have several names. */
static bool is_script_of(const char *script, const char *run_dir)
{
    static const char *const ends[] = {"/slurm/job.sh", "/state/slurm-script"};
    char dir[PATH_MAX];
    struct stat a, b;
    for (unsigned i = 0; i < ARRAY_LEN(ends); i++) {
        size_t n = strlen(script), end = strlen(ends[i]);
        if (n <= end || strcmp(script + n - end, ends[i]) != 0)
            continue;
        snprintf(dir, sizeof dir, "%.*s", (int)(n - end), script);
        return stat(dir, &a) == 0 && stat(run_dir, &b) == 0 && a.st_dev == b.st_dev &&
               a.st_ino == b.st_ino;
    }
    return false;
}

int slurm_jobs_of(const struct slurm_search *s, uint64_t until_ms, struct slurm_found *out,
                  struct err *err)
{
    const char *const argv[] = {"squeue", "--me", "--all",    "--states=all",
                                "-h",     "-o",   "%i|%T|%o", NULL};
    struct slurm_queued q;
    char *text;
    *out = (struct slurm_found){0};
    TRY(slurm_ask(argv, until_ms, NULL, &text, err));
    for (const char *at = text; slurm_queue_next(&at, &q);) {
        if (q.job <= s->after ||
            (q.job != s->known[0] && q.job != s->known[1] && !is_script_of(q.script, s->run_dir)))
            continue;
        out->newest = MAX(out->newest, q.job);
        if (!slurm_state_is_end(q.state) && (!out->active || q.job < out->active)) {
            out->active = q.job;
            out->state = q.state;
        }
    }
    free(text);
    return 0;
}

/* Sets s->id if Slurm has the job. */
static int look_for_job(struct slurm_submission *s, bool lost, struct err *err)
{
    const struct slurm_search search = {.run_dir = s->run_dir, .after = s->after};
    struct slurm_found found;
    TRY(slurm_jobs_of(&search, lost ? s->until_ms : 0, &found, err));
    if (lost && !found.newest) {
        sleep(SETTLE_S);
        TRY(slurm_jobs_of(&search, s->until_ms, &found, err));
    }
    if (found.newest)
        snprintf(s->id, sizeof s->id, "%llu",
                 (unsigned long long)(found.active ? found.active : found.newest));
    return 0;
}

/* An attempt that seemed lost may have arrived after all. The earlier job stays. */
static void cancel_doubles(struct slurm_submission *s)
{
    struct slurm_search search = {.run_dir = s->run_dir, .after = s->after};
    struct slurm_found found;
    struct err err = ERR_INIT;
    char id[24], *text;
    const char *const argv[] = {"scancel", id, NULL};
    for (unsigned n = 0;
         n < ATTEMPTS && slurm_jobs_of(&search, s->until_ms, &found, &err) == 0 && found.active;
         n++) {
        search.after = found.active;
        snprintf(n ? id : s->id, sizeof id, "%llu", (unsigned long long)found.active);
        if (n && slurm_ask(argv, s->until_ms, NULL, &text, &err) == 0)
            free(text);
    }
    if (err.code)
        (void)fprintf(stderr, "viaduct: %s; check with `squeue --me` that the run has one job\n",
                      err.text);
}

static enum slurm_outcome run_sbatch(struct slurm_submission *s, const char *output,
                                     struct err *err)
{
    char answer[8192] = "";
    const char *argv[6] = {"sbatch", "--parsable", output};
    unsigned n = 3;
    if (s->dependency)
        argv[n++] = s->dependency;
    argv[n] = s->script;
    int rc = slurm_command(argv, SLURM_COMMAND_MS, answer, sizeof answer, err);
    if (rc == 0 && !slurm_submitted(answer, s->id, sizeof s->id, s->cluster, sizeof s->cluster))
        err_set(err, ERR_FAILED, "sbatch accepted the job, but printed no job number ('%.100s')",
                answer);
    return slurm_outcome_of(rc, answer);
}

static int submit_once(struct slurm_submission *s, const char *output, struct err *err)
{
    for (unsigned lost = 0;;) {
        struct err unknown = ERR_INIT;
        enum slurm_outcome outcome = run_sbatch(s, output, err);
        s->taken = s->taken || outcome == SLURM_DONE || outcome == SLURM_LOST;
        /* a site's wrapper may fail after the real sbatch, so a refusal is checked too */
        if (!s->id[0] && outcome != SLURM_NOT_SENT)
            look_for_job(s, outcome == SLURM_LOST, &unknown);
        if (s->id[0] && lost)
            cancel_doubles(s);
        if (s->id[0])
            return 0;
        lost += outcome == SLURM_LOST;
        bool again = outcome == SLURM_LOST ? !unknown.code && lost < ATTEMPTS
                                           : outcome == SLURM_NOT_SENT && (lost || s->waits);
        if (!again || clock_now_ms() >= s->until_ms)
            return outcome == SLURM_LOST || outcome == SLURM_NOT_SENT ? (err->code = ERR_TEMPORARY)
                                                                      : err->code;
        (void)fprintf(stderr, "viaduct: %s; submitting again\n", err->text);
        if (outcome == SLURM_NOT_SENT)
            sleep(SLURM_PAUSE_S);
    }
}

int slurm_submit(struct slurm_submission *s, struct err *err)
{
    char output[PATH_MAX + 64], path[PATH_MAX + 32];
    struct err unwritten = ERR_INIT;
    TRY(slurm_output_option(s->run_dir, output, sizeof output, err));
    TRY(submit_once(s, output, err));
    s->taken = true;
    snprintf(path, sizeof path, "%s/slurm/id", s->run_dir);
    /* no failure, or the job would be submitted a second time */
    if (fs_publish_file(&fs_real, path, s->id, strlen(s->id), &unwritten) < 0)
        (void)fprintf(stderr, "viaduct: warning: %s\n", unwritten.text);
    return 0;
}
