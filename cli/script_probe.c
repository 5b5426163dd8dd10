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

#include "lib/base/base.h"
#include "jobs/jobs.h"
#include "jobs/launch/launch.h"

/* torch takes up to a minute to import on a busy machine */
#define START_S 600       /* as the coordinator's default for a script */
#define STEPS_S 300       /* for the steps of an own loop */
#define GUEST_RANKS_MAX 4 /* of a site on another machine, that are started here */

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
    json_array_foreach(dims, i, dim) t->dims[i] = (uint64_t)json_integer_value(dim);
    t->dim_count = (uint32_t)i;
    if (!t->dim_count) /* a scalar */
        t->dims[t->dim_count++] = 1;
    return 0;
}

static int read_tensors(const json_t *o, struct script_probe *p, struct err *err)
{
    const json_t *tensors = json_object_get(o, "tensors");
    size_t count = json_array_size(tensors), i;
    json_t *tensor;
    if (!count)
        return err_set(err, ERR_CORRUPT, "it reported no tensors or samples");
    p->tensors = calloc(count, sizeof *p->tensors);
    CHECK(p->tensors != NULL);
    json_array_foreach(tensors, i, tensor) TRY(read_tensor(tensor, &p->tensors[i], err));
    p->told.tensors = p->tensors;
    p->told.tensor_count = (uint32_t)count;
    return 0;
}

static void add_time(struct plan_loop_time *t, const json_t *rank, const char *ms,
                     const char *cpu_ms)
{
    t->ms = MAX(t->ms, number_at(rank, ms));
    t->cpu_ms += number_at(rank, cpu_ms);
}

/* What is the same at all sites is taken from the first. */
static int read_loop(const json_t *o, unsigned site, struct script_probe *p, struct err *err)
{
    const json_t *ranks = json_object_get(o, "ranks");
    struct plan_loop *loop = p->loop;
    struct plan_loop_site *s = &loop->site[site];
    s->ranks = (uint32_t)MIN(json_array_size(ranks), RANKS_MAX);
    s->data_ranks = (uint32_t)number_at(o, "data_ranks");
    if (!s->ranks || !s->data_ranks)
        return err_set(err, ERR_CORRUPT, "it reported no ranks");
    for (uint32_t r = 0; r < s->ranks; r++) {
        const json_t *rank = json_array_get(ranks, r);
        s->rank[r] =
            (struct plan_loop_memory){.start_bytes = (uint64_t)number_at(rank, "start_bytes"),
                                      .plain_bytes = (uint64_t)number_at(rank, "plain_bytes"),
                                      .seal_bytes = (uint64_t)number_at(rank, "seal_bytes"),
                                      .box_bytes = (uint64_t)number_at(rank, "box_bytes"),
                                      .journal_bytes = (uint64_t)number_at(rank, "journal_bytes"),
                                      .gpu_bytes = (uint64_t)number_at(rank, "gpu_bytes")};
        add_time(&s->step, rank, "step_ms", "step_cpu_ms");
        s->sums_share += json_number_value(json_object_get(rank, "sums_share")) / s->ranks;
        add_time(&s->seal, rank, "seal_ms", "seal_cpu_ms");
        add_time(&s->exchange, rank, "exchange_ms", "exchange_cpu_ms");
    }
    if (p->tensors)
        return 0;
    p->told = (struct plan_script){.samples = (uint64_t)number_at(o, "samples"), .loop = loop};
    loop->steps = (uint64_t)number_at(o, "steps");
    loop->epochs = (uint64_t)number_at(o, "epochs");
    loop->reader_samples = (uint32_t)number_at(o, "reader_samples");
    loop->measured_steps = (uint32_t)number_at(o, "measured_steps");
    loop->exchanges = (uint32_t)number_at(o, "exchanges");
    loop->parameters = (uint64_t)number_at(o, "parameters");
    loop->exchanged_elements = (uint64_t)number_at(o, "exchanged_elements");
    loop->buffer_bytes = (uint64_t)number_at(o, "buffer_bytes");
    return read_tensors(o, p, err);
}

/* ---- one start of the script ---- */
struct trial {
    const struct job_spec *spec;
    unsigned site, ranks;
    char folder[PATH_MAX];
    uint16_t port; /* of torch.distributed's store */
    pid_t pid[RANKS_MAX];
    unsigned started;
    unsigned last; /* the rank whose end ended the trial */
    struct process_end end;
    bool late;
};

static uint32_t limit_s(const struct job_spec *spec)
{
    return (spec->start_s ? spec->start_s : START_S) + STEPS_S;
}

static int start_rank(struct trial *t, unsigned rank, struct err *err)
{
    const struct job_spec *spec = t->spec;
    char told[PATH_MAX + 20], said[PATH_MAX + 20];
    struct job_worker script;
    struct worker_command c;
    job_worker_of(spec, &script);
    script.threads = spec->sites[t->site].threads;
    TRY(worker_command(&script, &c, err));
    if (t->ranks > 1)
        worker_command_place(&c, &script,
                             &(struct torchrun_place){.run_id = spec->name,
                                                      .rank = rank,
                                                      .ranks = t->ranks,
                                                      .local_rank = rank,
                                                      .local_ranks = t->ranks,
                                                      .nodes = 1,
                                                      .store = {STORE_LOOPBACK, t->port}});
    snprintf(told, sizeof told, "%s/told", t->folder);
    snprintf(said, sizeof said, "%s/said-%u", t->folder, rank);
    c.tell.phase = "probe";
    c.tell.probe = told;
    struct launch what = {.tell = c.tell,
                          .program = c.program,
                          .argv = c.argv,
                          .env = c.env,
                          .folder = c.folder,
                          .output_path = said,
                          .keep_fd = -1,
                          .own_session = true,
                          .dies_with_us = true};
    int rc = launch_local(&what, &t->pid[rank], err);
    worker_command_free(&c);
    t->started += rc == 0;
    return rc;
}

/* Until any rank ends, or our patience. A rank's session holds the workers of its loader, too. */
static void wait_for_end(struct trial *t, uint64_t patience_ms)
{
    bool runs = true;
    for (uint64_t until = clock_now_ms() + patience_ms; runs && clock_now_ms() < until;) {
        nanosleep(&(struct timespec){0, 10000000}, NULL);
        for (unsigned r = 0; runs && r < t->started; r++) {
            runs = process_look(t->pid[r], &t->end) == PROCESS_RUNS;
            t->last = runs ? 0 : r;
        }
    }
    t->late = runs;
    for (unsigned r = 0; r < t->started; r++) {
        struct process_end killed;
        kill(-t->pid[r], SIGKILL);
        if (runs || r != t->last)
            process_wait(t->pid[r], r == t->last ? &t->end : &killed);
    }
}

static int read_answer(const struct trial *t, struct script_probe *out, struct err *err)
{
    char path[PATH_MAX + 20], last[300];
    snprintf(path, sizeof path, "%s/told", t->folder);
    json_t *told = json_load_file(path, 0, NULL);
    if (told) {
        int rc = read_loop(told, t->site, out, err);
        json_decref(told);
        return rc;
    }
    const char *goal = "had made its first steps";
    if (t->late)
        return err_set(err, ERR_TEMPORARY,
                       "%u s passed before it %s; if it needs longer, raise "
                       "coordinator.start_seconds",
                       limit_s(t->spec), goal);
    snprintf(path, sizeof path, "%s/said-%u", t->folder, t->last);
    last_line_of(path, last, sizeof last);
    if (last[0])
        return err_set(err, ERR_FAILED, "%s", last);
    return err_set(
        err, ERR_FAILED,
        t->end.signo ? "signal %d ended it before it %s" : "it ended with code %d before it %s",
        t->end.signo ? t->end.signo : t->end.code, goal);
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

static int try_ranks(const struct job_spec *spec, unsigned site, unsigned ranks,
                     struct script_probe *out, struct err *err)
{
    const char *above = getenv("TMPDIR");
    struct trial t = {.spec = spec, .site = site, .ranks = ranks};
    int reserved = -1;
    snprintf(t.folder, sizeof t.folder, "%s/viaduct-probe-XXXXXX",
             above && *above ? above : "/tmp");
    if (!mkdtemp(t.folder))
        return err_errno(err, errno, "cannot create a folder in %s", above ? above : "/tmp");
    int rc = ranks > 1 ? store_reserve(&t.port, &reserved, err) : 0;
    for (unsigned r = 0; r < ranks && rc == 0; r++)
        rc = start_rank(&t, r, err);
    wait_for_end(&t, rc == 0 ? limit_s(spec) * 1000ULL : 0);
    if (rc == 0)
        rc = read_answer(&t, out, err);
    if (reserved >= 0)
        close(reserved);
    remove_folder(t.folder);
    return rc;
}

/* Another machine's ranks may not fit here, so a large or failing site is measured by one rank. */
static int measure_site(const struct job_spec *spec, unsigned site, struct script_probe *out,
                        struct err *err)
{
    const struct job_site *s = &spec->sites[site];
    bool here = job_site_is_local(s);
    unsigned ranks = here || s->ranks <= GUEST_RANKS_MAX ? s->ranks : 1;
    for (unsigned i = 0; i < site; i++)
        if (spec->sites[i].threads == s->threads && out->loop->site[i].ranks == ranks) {
            out->loop->site[site] = out->loop->site[i];
            return 0;
        }
    int rc = try_ranks(spec, site, ranks, out, err);
    return rc == ERR_FAILED && !here && ranks > 1 ? try_ranks(spec, site, 1, out, err) : rc;
}

int script_probe(const struct job_spec *spec, struct script_probe *out, struct err *err)
{
    *out = (struct script_probe){0};
    out->loop = calloc(1, sizeof *out->loop);
    CHECK(out->loop != NULL);
    for (unsigned i = 0; i < spec->site_count; i++)
        if (spec->sites[i].ranks)
            TRY(measure_site(spec, i, out, err));
    return 0;
}

void script_probe_free(struct script_probe *p)
{
    free(p->tensors);
    free(p->loop);
}
