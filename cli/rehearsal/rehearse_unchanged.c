/* `viaduct rehearse` with `parallel: torchrun`. python/viaduct/world/rehearsal runs one leg in each
 * call, and answers with the next leg or with the verdict. Each leg gets fresh views from here. */
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "base/base.h"
#include "cli/rehearsal/rehearse.h"
#include "jobs/jobs.h"
#include "launch/launch.h"

#define PATH_BYTES (PATH_MAX + 100)

static int check_options(const struct unchanged_trial *t, struct err *err)
{
    if (t->in_place)
        return err_set(err, ERR_USAGE,
                       "--in-place is not possible with `parallel: torchrun`, because each site "
                       "needs folders of its own. Remove it");
    return 0;
}

static json_t *texts_json(const char *const *texts, unsigned count)
{
    json_t *list = json_array();
    for (unsigned i = 0; i < count; i++)
        json_array_append_new(list, json_string(texts[i]));
    return list;
}

/* In a file of the private folder, because arguments and variables may be secrets. */
static int write_orders(const struct unchanged_trial *t, const struct worker_command *c,
                        json_t *orders, const char *path, struct err *err)
{
    const struct job_worker *w = &t->job->spec.worker;
    json_t *more =
        json_pack("{sssisssssososs}", "folder", t->folder, "steps", t->steps, "working", w->folder,
                  "program", w->program, "args", texts_json(w->args, w->arg_count), "env",
                  texts_json(w->env, w->env_count), "settings", c->tell.loop);
    if (json_object_update_new(orders, more) < 0 || json_dump_file(orders, path, 0) < 0)
        return err_set(err, ERR_USAGE, "cannot write %s", path);
    return 0;
}

static void wait_for_leg(const struct unchanged_trial *t, pid_t pid)
{
    struct process_end end;
    while (process_look(pid, &end) == PROCESS_RUNS) {
        if (*t->interrupted)
            kill(pid, SIGTERM);
        nanosleep(&(struct timespec){0, 20000000}, NULL);
    }
}

static int call_python(const struct unchanged_trial *t, const struct rehearsal_sites *sites,
                       json_t *orders, json_t **answer, struct err *err)
{
    char path[PATH_BYTES];
    struct job_worker program;
    struct worker_command c;
    pid_t pid;
    job_worker_of(&t->job->spec, &program);
    program.threads = sites_threads(sites, 0);
    TRY(worker_command(&program, &c, err));
    c.torchrun[0] = NULL; /* it is no rank */
    snprintf(path, sizeof path, "%s/orders.json", t->folder);
    const char *const argv[] = {"-m", "viaduct.world.rehearsal", path, NULL};
    int rc = write_orders(t, &c, orders, path, err);
    if (rc == 0)
        rc = launch_local(&(struct launch){.tell = {.library = c.tell.library},
                                           .program = c.program,
                                           .argv = argv,
                                           .env = c.env,
                                           .folder = t->folder,
                                           .keep_fd = -1,
                                           .own_session = true,
                                           .dies_with_us = true,
                                           .kind = PROGRAM_MPIRUN},
                          &pid, err);
    worker_command_free(&c);
    if (rc != 0)
        return rc;
    wait_for_leg(t, pid);
    unlink(path);
    if (*t->interrupted)
        return err_set(err, ERR_ABORTED, "interrupted");
    snprintf(path, sizeof path, "%s/answer.json", t->folder);
    *answer = json_load_file(path, 0, NULL);
    unlink(path);
    return *answer ? 0 : err_set(err, ERR_IO, "the rehearsal has ended without a result");
}

/* leg: {leg, views}, its name and how many views it needs. */
static int run_leg(const struct unchanged_trial *t, const struct rehearsal_sites *sites,
                   const json_t *leg, json_t **answer, struct err *err)
{
    struct folder_view views[REHEARSE_SITES_MAX];
    json_t *orders =
        json_pack("{sssos[]}", "leg", text_at(leg, "leg"), "sites", sites_json(sites), "views");
    unsigned count = 0;
    int rc = 0;
    while (rc == 0 && count < ARRAY_LEN(views) && count < number_at(leg, "views"))
        rc = folder_view_open(&views[count++], t->job, json_object_get(orders, "views"), err);
    if (rc == 0)
        rc = call_python(t, sites, orders, answer, err);
    while (count)
        folder_view_close(&views[--count]);
    json_decref(orders);
    return rc;
}

static int run_legs(const struct unchanged_trial *t, const struct rehearsal_sites *sites,
                    json_t *result, struct err *err)
{
    /* Without both keys a kill would end the run, so one leg only looks for the program's save. */
    const struct job_spec *spec = &t->job->spec;
    json_t *answer = spec->checkpoint_folder && spec->worker.resume_args
                         ? json_pack("{sssi}", "leg", "sites", "views", sites->count)
                         : json_pack("{sssi}", "leg", "first-save", "views", 1);
    int rc = 0;
    while (json_object_get(answer, "leg")) {
        json_t *leg = answer;
        answer = NULL;
        rc = run_leg(t, sites, leg, &answer, err);
        json_decref(leg);
    }
    if (json_object_get(answer, "refusal"))
        rc = err_set(err, ERR_USAGE, "%s", text_at(answer, "refusal"));
    else if (json_object_get(answer, "failure"))
        rc = err_set(err, ERR_JOB, "%s", text_at(answer, "failure"));
    else
        json_object_update(result, answer);
    json_decref(answer);
    return rc;
}

int unchanged_rehearse(const struct unchanged_trial *t, json_t *result, struct err *err)
{
    const struct job_spec *spec = &t->job->spec;
    struct rehearsal_sites sites;
    TRY(check_options(t, err));
    bool whole = sites_choose(spec, t->sites_given ? RANKS_MAX : 0, &sites);
    int rc = run_legs(t, &sites, result, err);
    if (rc == ERR_JOB && !whole && sites_choose(spec, MESH_RANKS_MAX, &sites)) {
        fprintf(stderr, "that failed; the program may need all its ranks\n");
        whole = true;
        rc = run_legs(t, &sites, result, err);
    }
    secrets_mask_text(&t->job->secrets, err->text); /* it may quote the program */
    if (rc == ERR_JOB)
        return err_wrap(err, "the program fails even undisturbed, also under plain torchrun%s",
                        whole ? "" : " (if it needs more ranks, override `sites`)");
    json_object_set_new(result, "sites", sites_json(&sites));
    return rc;
}
