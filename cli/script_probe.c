#include "cli/script_probe.h"

#include <dirent.h>
#include <errno.h>
#include <jansson.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "base/base.h"
#include "jobs/jobs.h"
#include "launch/launch.h"

/* torch takes up to a minute to import on a busy machine */
#define PROBE_MS 300000

/* ---- what the script told ---- */
static double number_at(const json_t *o, const char *key)
{
    return json_number_value(json_object_get(o, key));
}

static int read_tensor(const json_t *o, struct tensor_desc *t, struct err *err)
{
    const char *name = json_string_value(json_object_get(o, "name"));
    const json_t *dims = json_object_get(o, "dims");
    size_t i;
    json_t *dim;
    if (!name || json_array_size(dims) > TENSOR_DIMS_MAX)
        return err_set(err, ERR_CORRUPT, "a tensor has no name or more than %u dimensions",
                       TENSOR_DIMS_MAX);
    snprintf(t->name, sizeof t->name, "%s", name);
    t->kind = json_is_true(json_object_get(o, "state")) ? TENSOR_STATE : TENSOR_PARAMETER;
    if (json_is_true(json_object_get(o, "frozen")))
        t->rules = TENSOR_FROZEN;
    if (json_is_true(json_object_get(o, "rounded")))
        t->rules = TENSOR_DELTA | TENSOR_ROUNDED;
    json_array_foreach(dims, i, dim) t->dims[i] = (uint64_t)json_integer_value(dim);
    t->dim_count = (uint32_t)i;
    if (!t->dim_count) /* a scalar */
        t->dims[t->dim_count++] = 1;
    return 0;
}

static int read_told(const json_t *o, struct script_probe *p, struct err *err)
{
    const json_t *tensors = json_object_get(o, "tensors");
    size_t count = json_array_size(tensors), i;
    json_t *tensor;
    p->told = (struct plan_script){
        .samples = (uint64_t)number_at(o, "samples"),
        .lane_samples = (uint32_t)number_at(o, "lane_samples"),
        .lane_ms = number_at(o, "lane_ms"),
        .lane_cpu_ms = number_at(o, "lane_cpu_ms"),
        .memory_bytes = (uint64_t)number_at(o, "memory_bytes"),
        .loop_bytes = (uint64_t)number_at(o, "loop_bytes"),
        .gpu_bytes = (uint64_t)number_at(o, "gpu_bytes"),
        .optimizer_slots = (unsigned)number_at(o, "optimizer_slots"),
        .every = (uint32_t)number_at(o, "every"),
    };
    if (p->told.lane_cpu_ms <= 0) /* not said */
        p->told.lane_cpu_ms = p->told.lane_ms;
    if (!count || !p->told.samples || !p->told.lane_samples)
        return err_set(err, ERR_CORRUPT, "it reported no tensors or samples");
    p->tensors = calloc(count, sizeof *p->tensors);
    CHECK(p->tensors != NULL);
    json_array_foreach(tensors, i, tensor) TRY(read_tensor(tensor, &p->tensors[i], err));
    p->told.tensors = p->tensors;
    p->told.tensor_count = (uint32_t)count;
    return 0;
}

/* ---- the script's one start ---- */
static int start(const struct job_spec *spec, const char *folder, pid_t *pid, struct err *err)
{
    char told[PATH_MAX + 20], said[PATH_MAX + 20];
    struct job_worker script;
    struct worker_command c;
    job_worker_of(spec, &script);
    script.threads = spec->sites[0].threads;
    TRY(worker_command(&script, &c, err));
    snprintf(told, sizeof told, "%s/told", folder);
    snprintf(said, sizeof said, "%s/said", folder);
    c.tell.phase = "probe";
    c.tell.probe = told;
    c.tell.probe_samples = LAUNCH_NUMBER((spec->batch + spec->lanes - 1) / spec->lanes);
    struct launch what = {.tell = c.tell,
                          .program = c.program,
                          .argv = c.argv,
                          .env = c.env,
                          .folder = c.folder,
                          .output_path = said,
                          .keep_fd = -1,
                          .own_session = true,
                          .dies_with_us = true};
    int rc = launch_local(&what, pid, err);
    worker_command_free(&c);
    return rc;
}

/* Or of our patience. Its session holds the workers of its loader, too. */
static struct process_end wait_for_end(pid_t pid)
{
    struct process_end end = {0};
    bool runs = true;
    for (uint64_t until = clock_now_ms() + PROBE_MS; runs && clock_now_ms() < until;) {
        nanosleep(&(struct timespec){0, 10000000}, NULL);
        runs = process_look(pid, &end) == PROCESS_RUNS;
    }
    kill(-pid, SIGKILL);
    if (runs)
        process_wait(pid, &end);
    return end;
}

static int read_answer(const char *folder, struct process_end end, struct script_probe *out,
                       struct err *err)
{
    char path[PATH_MAX + 20], last[300];
    snprintf(path, sizeof path, "%s/told", folder);
    json_t *told = json_load_file(path, 0, NULL);
    int rc = told ? read_told(told, out, err) : 0;
    json_decref(told);
    if (told)
        return rc;
    snprintf(path, sizeof path, "%s/said", folder);
    last_line_of(path, last, sizeof last);
    if (last[0])
        return err_set(err, ERR_FAILED, "%s", last);
    return err_set(err, ERR_FAILED,
                   end.signo ? "signal %d ended it before it called viaduct.join()"
                             : "it ended with code %d before it called viaduct.join()",
                   end.signo ? end.signo : end.code);
}

static void remove_folder(const char *folder)
{
    char path[PATH_MAX + NAME_MAX + 2];
    DIR *d = opendir(folder);
    for (struct dirent *e; d && (e = readdir(d));) {
        snprintf(path, sizeof path, "%s/%s", folder, e->d_name);
        if (strcmp(e->d_name, ".") != 0 && strcmp(e->d_name, "..") != 0)
            unlink(path);
    }
    if (d)
        closedir(d);
    rmdir(folder);
}

int script_probe(const struct job_spec *spec, struct script_probe *out, struct err *err)
{
    const char *above = getenv("TMPDIR");
    char folder[PATH_MAX];
    pid_t pid;
    *out = (struct script_probe){0};
    snprintf(folder, sizeof folder, "%s/viaduct-probe-XXXXXX", above && *above ? above : "/tmp");
    if (!mkdtemp(folder))
        return err_errno(err, errno, "cannot create a folder in %s", above ? above : "/tmp");
    int rc = start(spec, folder, &pid, err);
    if (rc == 0)
        rc = read_answer(folder, wait_for_end(pid), out, err);
    remove_folder(folder);
    return rc;
}

void script_probe_free(struct script_probe *p)
{
    free(p->tensors);
}
