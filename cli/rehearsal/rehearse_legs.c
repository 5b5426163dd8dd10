/* Calls the Python package that rehearses this mode, until it answers with a result. Only what
 * needs the spec or a namespace happens here. python/viaduct/common/rehearsal/orders.py describes
 * the answers. */
#include <fnmatch.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "cli/rehearsal/rehearse.h"
#include "jobs/jobs.h"
#include "jobs/launch/launch.h"
#include "run/run.h"

#define PATH_BYTES (PATH_MAX + 100)

static json_t *texts_json(const char *const *texts, unsigned count)
{
    json_t *list = json_array();
    for (unsigned i = 0; i < count; i++)
        json_array_append_new(list, json_string(texts[i]));
    return list;
}

/* Gives our own values of these variables, or null, by their names. */
static json_t *outer_values(const char *const *pairs)
{
    json_t *values = json_object();
    for (; *pairs; pairs++) {
        char *name = strndup(*pairs, strcspn(*pairs, "="));
        CHECK(name != NULL);
        json_object_set_new(values, name, json_pack("s?", getenv(name)));
        free(name);
    }
    return values;
}

/* Finds the program's Python. The path is absolute, and keeps the link of a virtual environment. */
static int find_python(const struct job_spec *spec, const char *here, char out[PATH_BYTES],
                       struct err *err)
{
    struct job_worker script = spec->worker;
    char *found = NULL;
    if (spec->mode == MODE_TORCHRUN ||
        fnmatch("/*/python*([0-9.])", script.program, FNM_EXTMATCH) != 0) {
        script.program = "viaduct.py";
        TRY(job_worker_python(&script, &found, err));
    }
    const char *path = found ? found : script.program;
    snprintf(out, PATH_BYTES, "%s%s%s", *path == '/' ? "" : here, *path == '/' ? "" : "/", path);
    free(found);
    return 0;
}

/* Adds what each call must know, and writes the orders. They go into a file of the private folder,
 * because arguments and variables may be secrets. */
static int write_orders(const struct rehearsal *r, const struct rehearsal_sites *sites,
                        const struct worker_command *c, json_t *orders, const char *path,
                        struct err *err)
{
    const struct job_spec *spec = &r->job->spec;
    const struct job_worker *w = &spec->worker;
    char own[PATH_MAX], cwd[PATH_MAX], python[PATH_BYTES];
    const char *here = getcwd(cwd, sizeof cwd) && access(cwd, X_OK) == 0 ? cwd : r->folder;
    TRY(find_python(spec, here, python, err));
    char *sources = job_sources_override(spec, sites->name, sites->count);
    json_t *more = json_pack(
        "{ss si ss ss ss ss ss so so so ss sI so ss?}", "folder", r->folder, "steps", r->steps,
        "viaduct", realpath("/proc/self/exe", own), "python", python, "here", here, "working",
        w->folder, "program", w->program, "args", texts_json(w->args, w->arg_count), "env",
        texts_json(w->env, w->env_count), "outer", outer_values(c->env), "settings", c->tell.loop,
        "seed", (json_int_t)c->tell.seed.value, "sites", sites_json(sites), "sources", sources);
    free(sources);
    if (json_object_update_new(orders, more) < 0 || json_dump_file(orders, path, 0) < 0)
        return err_set(err, ERR_USAGE, "cannot write %s", path);
    return 0;
}

static void wait_for_leg(const struct rehearsal *r, pid_t pid)
{
    struct process_end end;
    while (process_look(pid, &end) == PROCESS_RUNS) {
        if (*r->interrupted)
            kill(pid, SIGTERM);
        nanosleep(&(struct timespec){0, 20000000}, NULL);
    }
}

static int call_python(const struct rehearsal *r, const struct rehearsal_sites *sites,
                       json_t *orders, json_t **answer, struct err *err)
{
    char path[PATH_BYTES];
    struct job_worker program;
    struct worker_command c;
    pid_t pid;
    job_worker_of(&r->job->spec, &program);
    program.threads = sites_threads(sites, 0);
    TRY(worker_command(&program, &c, err));
    c.torchrun[0] = NULL; /* it is no rank */
    snprintf(path, sizeof path, "%s/orders.json", r->folder);
    const char *const argv[] = {"-m",
                                r->job->spec.mode == MODE_TORCHRUN ? "viaduct.torchrun.rehearsal"
                                                                   : "viaduct.loop.rehearsal",
                                path, NULL};
    int rc = write_orders(r, sites, &c, orders, path, err);
    if (rc == 0)
        rc = launch_local(&(struct launch){.tell = {.library = c.tell.library},
                                           .program = text_at(orders, "python"),
                                           .argv = argv,
                                           .env = c.env,
                                           .folder = r->folder,
                                           .keep_fd = -1,
                                           .own_session = true,
                                           .dies_with_us = true,
                                           .kind = PROGRAM_MPIRUN},
                          &pid, err);
    worker_command_free(&c);
    if (rc == 0)
        wait_for_leg(r, pid);
    unlink(path);
    TRY(rc);
    if (*r->interrupted)
        return err_set(err, ERR_ABORTED, "interrupted");
    snprintf(path, sizeof path, "%s/answer.json", r->folder);
    *answer = json_load_file(path, JSON_ALLOW_NUL, NULL);
    unlink(path);
    return *answer ? 0 : err_set(err, ERR_IO, "the rehearsal has ended without a result");
}

/* Makes one call. orders: {leg, views, one_site}, its name, how many fresh views it needs, and
 * whether one site gets the whole machine. */
static int run_leg(const struct rehearsal *r, struct rehearsal_sites sites, json_t *orders,
                   json_t **answer, struct err *err)
{
    struct folder_view views[REHEARSE_SITES_MAX];
    const json_int_t needed = number_at(orders, "views");
    unsigned count = 0;
    int rc = 0;
    if (json_is_true(json_object_get(orders, "one_site")))
        sites_keep_one(&r->job->spec, &sites);
    json_object_set_new(orders, "views", json_array());
    while (rc == 0 && count < ARRAY_LEN(views) && count < needed)
        rc = folder_view_open(&views[count++], r->job, json_object_get(orders, "views"), err);
    if (rc == 0)
        rc = call_python(r, &sites, orders, answer, err);
    while (count)
        folder_view_close(&views[--count]);
    return rc;
}

static json_t *first_leg(const struct job_spec *spec, const struct rehearsal_sites *sites)
{
    if (spec->mode != MODE_TORCHRUN)
        return json_pack("{ss}", "leg", "restarts");
    /* Without both keys a kill would end the run, so one leg only looks for the program's save. */
    return spec->checkpoint_folder && spec->worker.resume_args
               ? json_pack("{sssi}", "leg", "sites", "views", sites->count)
               : json_pack("{sssi}", "leg", "first-save", "views", 1);
}

/* Runs each leg that the answers ask for, and replaces *answer with that of the last call. */
static int run_legs(const struct rehearsal *r, const struct rehearsal_sites *sites, json_t **answer,
                    struct err *err)
{
    int rc = 0;
    json_decref(*answer);
    *answer = first_leg(&r->job->spec, sites);
    while (json_object_get(*answer, "leg")) {
        json_t *orders = *answer;
        *answer = NULL;
        rc = run_leg(r, *sites, orders, answer, err);
        json_decref(orders);
    }
    return rc;
}

static int fail_undisturbed(const struct rehearsal *r, const json_t *answer, bool has_all_ranks,
                            struct err *err)
{
    if (json_object_get(answer, "run"))
        script_ends_tell(text_at(answer, "run"), false, stderr);
    err_set(err, ERR_JOB, "%s", text_at(answer, "failure"));
    secrets_mask_text(&r->job->secrets, err->text); /* before the wrap cuts it further */
    return err_wrap(
        err, "%s%s",
        r->job->spec.mode == MODE_TORCHRUN
            ? "the program fails even undisturbed, also under plain torchrun"
            : "the script fails even undisturbed",
        has_all_ranks ? "" : " (if it needs more ranks, add 'sites=[{name: a, ranks: N}]')");
}

int rehearsal_run(const struct rehearsal *r, json_t **answer, struct err *err)
{
    const struct job_spec *spec = &r->job->spec;
    struct rehearsal_sites sites;
    bool whole = sites_choose(spec, r->sites_given ? RANKS_MAX : 0, &sites);
    TRY(run_legs(r, &sites, answer, err));
    if (json_object_get(*answer, "failure") && !whole &&
        (whole = sites_choose(spec, MESH_RANKS_MAX, &sites))) {
        fprintf(stderr, "that failed; the program may need all its ranks\n");
        TRY(run_legs(r, &sites, answer, err));
    }
    if (json_object_get(*answer, "failure"))
        return fail_undisturbed(r, *answer, whole, err);
    if (json_object_get(*answer, "refusal"))
        return err_set(err, ERR_USAGE, "%s", text_at(*answer, "refusal"));
    if (json_object_get(*answer, "error"))
        return err_set(err, ERR_JOB, "%s", text_at(*answer, "error"));
    return 0;
}
