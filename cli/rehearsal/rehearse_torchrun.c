/* Starts python/viaduct/loop/checks/torchrun_main.py, which runs the script under plain torchrun
 * and compares its updates with those of the sites. */
#include <limits.h>
#include <stdlib.h>
#include <time.h>

#include "base/base.h"
#include "cli/rehearsal/rehearse.h"
#include "jobs/jobs.h"
#include "launch/launch.h"

#define PATH_BYTES (PATH_MAX + 300)
#define END_MS 60000 /* torchrun gives its ranks 30 s after SIGTERM */

json_t *torchrun_without_result(const char *verdict, const char *why)
{
    return json_pack("{ssso?}", "verdict", verdict, "why", json_string(why));
}

/* The caller frees the text. */
static char *orders_of(const struct torchrun_trial *t)
{
    json_t *ranks = json_array();
    for (unsigned s = 0; s < t->sites->count; s++)
        for (unsigned rank = 0; rank < t->sites->ranks[s]; rank++)
            json_array_append_new(ranks, json_sprintf("%s/%u", t->sites->name[s], rank));
    json_t *orders = json_pack("{sssssbsbso}", "compare", t->folder, "output", t->output,
                               "torchrun", true, "timed", t->timed, "ranks", ranks);
    char *text = json_dumps(orders, 0);
    CHECK(text != NULL);
    json_decref(orders);
    return text;
}

/* The script gets the variables of its spec, and of Viaduct's only the seed and the library. */
static int start(const struct torchrun_trial *t, const char *said, pid_t *pid, struct err *err)
{
    struct job_worker script;
    struct worker_command c;
    job_worker_of(t->spec, &script);
    script.threads = sites_threads(t->sites, 0);
    TRY(worker_command(&script, &c, err));
    unsigned n = 0, count = 0;
    while (c.argv[count])
        count++;
    char *orders = orders_of(t);
    const char *const head[] = {"python3", "-m", "viaduct.loop.checks.torchrun_main", orders,
                                c.program};
    const char **argv = calloc(ARRAY_LEN(head) + count + 2, sizeof *argv);
    CHECK(argv != NULL);
    if (!t->sites->of_spec[0]->gpus || !t->sites->of_spec[t->sites->count - 1]->gpus)
        argv[n++] = "CUDA_VISIBLE_DEVICES=";
    for (unsigned i = 0; i < ARRAY_LEN(head); i++)
        argv[n++] = head[i];
    for (unsigned i = 0; i < count; i++)
        argv[n++] = c.argv[i];
    int rc = launch_local(&(struct launch){.tell = {.seed = c.tell.seed, .library = c.tell.library},
                                           .program = "/usr/bin/env",
                                           .argv = argv,
                                           .env = c.env,
                                           .folder = c.folder,
                                           .output_path = said,
                                           .keep_fd = -1,
                                           .own_session = true,
                                           .dies_with_us = true,
                                           .kind = PROGRAM_MPIRUN},
                          pid, err);
    free((void *)argv);
    free(orders);
    worker_command_free(&c);
    return rc;
}

static bool ends_within(pid_t pid, uint64_t patience_ms, const volatile sig_atomic_t *interrupted)
{
    struct process_end end;
    uint64_t until_ms = clock_now_ms() + patience_ms;
    while (process_look(pid, &end) == PROCESS_RUNS) {
        if (clock_now_ms() > until_ms || (interrupted && *interrupted))
            return false;
        nanosleep(&(struct timespec){0, 20000000}, NULL);
    }
    return true;
}

int torchrun_compare(const struct torchrun_trial *t, json_t **result, struct err *err)
{
    char said[PATH_BYTES], path[PATH_BYTES], why[600];
    struct process_end end;
    pid_t pid;
    snprintf(said, sizeof said, "%s/terminal.txt", t->folder);
    snprintf(path, sizeof path, "%s/result.json", t->folder);
    TRY(start(t, said, &pid, err));
    if (!ends_within(pid, t->patience_ms, t->interrupted)) {
        kill(pid, SIGTERM);
        if (!ends_within(pid, END_MS, NULL)) {
            kill(pid, SIGKILL);
            process_wait(pid, &end);
        }
    }
    if (*t->interrupted)
        return err_set(err, ERR_ABORTED, "interrupted");
    *result = json_load_file(path, 0, NULL);
    if (!*result) {
        last_line_of(said, why, sizeof why);
        *result = torchrun_without_result("unknown", why);
    }
    return 0;
}
