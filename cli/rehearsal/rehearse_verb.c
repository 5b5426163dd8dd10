/* `viaduct rehearse`: checks the arguments, makes the temporary folder, and prints the result. */
#include <errno.h>
#include <limits.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/text/console.h"
#include "lib/base/files/trees.h"
#include "cli/cli.h"
#include "cli/rehearsal/rehearse.h"
#include "jobs/launch/launch.h"

#define STEPS_DEFAULT 16
#define STEPS_MIN 3 /* a kill, a stop, and a step that shows what came of them */
#define STEPS_MAX 100000

static volatile sig_atomic_t interrupted;
static void on_signal(int signo)
{
    interrupted = signo;
}

static int make_folder(struct rehearsal *r, struct err *err)
{
    char path[PATH_MAX + 40];
    const char *above = getenv("TMPDIR");
    above = above && *above ? above : "/tmp";
    snprintf(path, sizeof path, "%s/viaduct-rehearse-XXXXXX", above);
    if (!mkdtemp(path) || !realpath(path, r->folder))
        return err_errno(err, errno, "cannot create a folder in %s; set TMPDIR", above);
    return job_store(r->job, r->folder, "spec.yaml", err);
}

/* Runs an own loop in one scratch. The sites of an unchanged program get theirs in each leg. */
static int rehearse(struct rehearsal *r, bool in_place, json_t **answer, struct err *err)
{
    struct scratch scratch = {0};
    if (in_place && r->job->spec.mode == MODE_TORCHRUN)
        return err_set(err, ERR_USAGE,
                       "--in-place is not possible with `parallel: torchrun`, because each site "
                       "needs folders of its own. Remove it");
    int rc =
        in_place || r->job->spec.mode == MODE_TORCHRUN ? 0 : scratch_open(&scratch, r->job, err);
    if (rc == 0)
        rc = make_folder(r, err);
    if (rc == 0)
        rc = rehearsal_run(r, answer, err);
    scratch_close(&scratch);
    return rc;
}

/* Prints the result or the error, removes a folder that nobody needs, and returns the exit code. */
static int conclude(const struct rehearsal *r, int rc, const json_t *answer, bool json,
                    struct err *err)
{
    const bool passes = json_is_true(json_object_get(answer, "passes"));
    const bool keeps = rc == 0 ? !passes : rc != ERR_USAGE && !interrupted;
    if (!keeps && *r->folder)
        tree_remove(r->folder);
    if (rc < 0) {
        secrets_mask_text(&r->job->secrets, err->text);
        int code = err_print("rehearse", err);
        if (keeps && *r->folder)
            fprintf(stderr, "The runs and their logs are in %s\n", r->folder);
        return interrupted ? 128 + interrupted : code;
    }
    char *text = json ? json_dumps(json_object_get(answer, "result"), JSON_COMPACT | JSON_SORT_KEYS)
                      : strdup(text_at(answer, "text"));
    CHECK(text != NULL);
    console_list(stdout, "", secrets_mask_text(&r->job->secrets, text));
    free(text);
    return !passes;
}

static int rehearse_job(struct job *job, const struct args *a, unsigned steps)
{
    struct err err = ERR_INIT;
    if (job->spec.mode == MODE_LANES) {
        err_set(&err, ERR_USAGE, "%s",
                job->spec.worker.program
                    ? "this command is for a script with its own loop, and the spec lacks "
                      "`parallel: script`. Add that line, and call viaduct.join(model, state=...) "
                      "in the script; see docs/manual/pytorch.md"
                    : "this command is for your own script, with `parallel: script`. A built-in "
                      "model has no state to name; try it with `viaduct run SPEC train.steps=20`");
        return err_print("rehearse", &err);
    }
    struct rehearsal r = {.job = job, .steps = steps, .interrupted = &interrupted};
    for (unsigned i = 0; i < a->override_count; i++)
        r.sites_given = r.sites_given || strncmp(a->override[i], "sites", 5) == 0;
    const int signals[] = {SIGINT, SIGTERM, SIGHUP};
    for (unsigned i = 0; i < ARRAY_LEN(signals); i++)
        sigaction(signals[i], &(struct sigaction){.sa_handler = on_signal, .sa_flags = SA_RESTART},
                  NULL);
    json_t *answer = NULL;
    int rc = rehearse(&r, args_value(a, "--in-place") != NULL, &answer, &err);
    int code = conclude(&r, rc, answer, args_value(a, "--json") != NULL, &err);
    json_decref(answer);
    /* Such a spec cannot be rehearsed, whatever the search for the program's save has found. */
    const bool lacks_key = job->spec.mode == MODE_TORCHRUN && !job->spec.worker.resume_args;
    return lacks_key && !interrupted ? err_exit_code(ERR_USAGE) : code;
}

int verb_rehearse(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    uint64_t steps = STEPS_DEFAULT;
    if (args_parse(&a, argc, argv, &err) < 0 ||
        args_one_spec(&a, "rehearse SPEC [--steps N] [--in-place] [--json] [key.path=value ...]",
                      &err) < 0 ||
        args_number(&a, "--steps", STEPS_MAX, &steps, &err) < 0 ||
        (steps < STEPS_MIN && err_set(&err, ERR_USAGE, "--steps must be at least %u", STEPS_MIN)))
        return err_print("rehearse", &err);
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    int rc = cli_load_spec("rehearse", job, a.positional[0], &a, true);
    int code = rc < 0 ? err_exit_code(rc) : rehearse_job(job, &a, (unsigned)steps);
    job_fini(job);
    free(job);
    return code;
}
