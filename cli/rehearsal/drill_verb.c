/* `viaduct ckpt drill`: its command line, and the order of its work. */
#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/files/trees.h"
#include "cli/rehearsal/drill.h"
#include "jobs/launch/launch.h"

#define STEPS_DEFAULT 8
#define STEPS_MAX 100000

static volatile sig_atomic_t interrupted;
static void on_signal(int signo)
{
    interrupted = signo;
}

static int read_options(struct drill *d, struct err *err)
{
    const char *tolerance = args_value(d->a, "--tolerance");
    char *end = NULL;
    if (d->a->positional_count != 2)
        return err_set(err, ERR_USAGE,
                       "use: viaduct ckpt drill COPY [--run RUN] [--steps N] [key.path=value ...]");
    d->copy = d->a->positional[1];
    d->tolerance = tolerance ? strtod(tolerance, &end) : -1;
    if (tolerance && (end == tolerance || *end || !(d->tolerance >= 0 && d->tolerance <= 1)))
        return err_set(err, ERR_USAGE, "--tolerance takes a number from 0 to 1, not '%.40s'",
                       tolerance);
    return args_number(d->a, "--steps", STEPS_MAX, &d->steps, err);
}

/* Finds the run of --run, or the one in which the checkpoint lies. */
static int find_run(struct drill *d, const struct trial *t, const char *job_id, struct err *err)
{
    const char *given = args_value(d->a, "--run");
    char above[DRILL_PATH_BYTES];
    struct rundir run;
    snprintf(above, sizeof above, "%s/../../..", t->source);
    int rc = rundir_look(&run, given ? given : above, err);
    if (rc == 0 && strcmp(run.job, job_id) != 0)
        rc = err_set(err, ERR_CONFLICT, "%s is no backup of %s: it is of job %s, not of job %s",
                     t->source, run.path, job_id, run.job);
    if (rc < 0 || !realpath(run.path, d->run))
        *d->run = '\0';
    d->is_in_run = *d->run && realpath(t->source, above) && path_is_within(above, d->run);
    return given || rc == ERR_CONFLICT ? rc : 0;
}

static int try_one(struct drill *d, struct trial *t, struct err *err)
{
    struct ckpt_manifest m;
    fprintf(stderr, "restoring %s\n", t->source);
    TRY(fs_mkdirs(&fs_real, t->folder, err));
    if (drill_restore(t, &m, err) < 0)
        return err_wrap(err, "%s cannot be restored", t->source);
    int rc = find_run(d, t, m.meta.job_id, err);
    if (rc == 0)
        rc = drill_train(d, t, &m, err);
    ckpt_manifest_fini(&m);
    return rc;
}

/* Runs trials until one proves something. An ended run has no steps behind its newest
 * checkpoint. */
static int try_all(struct drill *d, struct err *err)
{
    char path[PATH_MAX], top[PATH_MAX];
    const char *above = getenv("TMPDIR");
    above = above && *above ? above : "/tmp";
    snprintf(path, sizeof path, "%s/viaduct-drill-XXXXXX", above);
    if (!mkdtemp(path) || !realpath(path, top))
        return err_errno(err, errno, "cannot create a folder in %s; set TMPDIR", above);
    int rc = 0;
    for (bool enough = false; rc == 0 && !enough && d->done < d->found;) {
        struct trial *t = &d->trial[d->done++];
        snprintf(t->folder, sizeof t->folder, "%s/%u", top, d->done);
        rc = try_one(d, t, err);
        enough = *d->run ? trial_is_compared(t) : t->last_step > t->step;
        tree_remove(t->folder);
    }
    tree_remove(top);
    return rc;
}

int cli_ckpt_drill(const struct args *a)
{
    struct err err = ERR_INIT;
    struct drill d = {.a = a, .steps = STEPS_DEFAULT, .interrupted = &interrupted};
    const int signals[] = {SIGINT, SIGTERM, SIGHUP};
    if (read_options(&d, &err) < 0 || drill_find(&d, &err) < 0)
        return err_print("ckpt drill", &err);
    for (unsigned i = 0; i < ARRAY_LEN(signals); i++)
        sigaction(signals[i], &(struct sigaction){.sa_handler = on_signal, .sa_flags = SA_RESTART},
                  NULL);
    if (try_all(&d, &err) < 0) {
        int code = err_print("ckpt drill", &err);
        return interrupted ? 128 + interrupted : code;
    }
    int rc = drill_print(&d, args_value(a, "--json") != NULL);
    if (rc < 0)
        return err_exit_code(rc);
    if (!args_value(a, "--run") || (d.done && trial_is_compared(&d.trial[d.done - 1])))
        return 0;
    err_set(&err, ERR_NOT_FOUND,
            "--run asks for a comparison, but %s has no records of these steps; name an earlier "
            "checkpoint, or leave out --run",
            d.run);
    return err_print("ckpt drill", &err);
}
