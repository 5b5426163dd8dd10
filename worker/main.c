/* `viaduct worker`: one rank. The loop at the bottom is the whole of training: next, lanes,
 * contribute. */
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/patience.h"
#include "client/viaduct.h"
#include "jobs/launch/launch.h"
#include "worker/pool.h"
#include "worker/worker.h"

struct rank {
    struct job job;
    struct trainee t;
    const char *run, *site, *device;
    uint32_t threads;
    bool needs_gpu;
    struct proof_clock proofs;
    int64_t index, incarnation;
    char model_json[4096], data_sha256[SHA256_HEX];
    struct viaduct_tensor *tensors;
    uint32_t tensor_count;
    struct viaduct *v;
    struct lane_slots slots;
    struct engine *engine;
    struct staging *staging;
    struct local *local; /* with local steps, in place of engine and staging */
    struct pool *pool;
    struct feeder *feeder;
    /* of the step under way */
    struct viaduct_step step;
    struct viaduct_totals totals[LANES_MAX];
    struct memory gradient[LANES_MAX];
    uint64_t waited_ns[LANES_MAX]; /* for data, by thread */
    int lane_rc[LANES_MAX];
    struct err lane_err[LANES_MAX];
};

static int from_client(const struct viaduct_error *from, struct err *err)
{
    return err_set(err, from->code, "%s", from->text);
}

/* ---- one step ---- */
static struct lane_request request_of(const struct rank *r, uint64_t step, unsigned lane)
{
    struct lane_request q;
    viaduct_lane_ahead(r->v, step, lane, &q.pass, &q.first, &q.count);
    return q;
}

static struct viaduct_memory memory_at(struct memory p)
{
    /* space 2: the stream is a struct stream */
    return (struct viaduct_memory){p.pointer, p.space == SPACE_DEVICE ? 2 : 0, p.stream};
}

static int put(struct rank *r, unsigned lane, struct memory at, struct err *err)
{
    struct viaduct_error why;
    return viaduct_put_gradient(r->v, lane, memory_at(at), &why) < 0 ? from_client(&why, err) : 0;
}

/* What the local steps of a lane have summed up so far. */
struct tally {
    struct viaduct_totals totals;
    float lr; /* of the newest step */
};

static int step_lane(struct rank *r, unsigned lane, unsigned slot, uint64_t step, struct tally *t,
                     struct err *err)
{
    struct lane_metrics m;
    struct lane_request q = request_of(r, step, lane);
    struct local_batch b = {.step = step, .steps = r->step.steps, .count = q.count};
    if (!q.count)
        return 0;
    uint64_t since_ns = clock_now_ns();
    feeder_take(r->feeder, q, slot, &b.pixels, &b.labels);
    r->waited_ns[slot] += clock_now_ns() - since_ns;
    TRY(local_step(r->local, slot, &b, &t->lr, &m, err));
    viaduct_local_step(r->v, t->lr);
    t->totals.loss_sum += m.loss_sum;
    t->totals.correct += m.correct;
    t->totals.samples += m.samples;
    t->totals.nonfinite += m.nonfinite;
    return 0;
}

static int local_steps(struct rank *r, unsigned lane, unsigned slot, struct viaduct_totals *totals,
                       struct err *err)
{
    struct tally t;
    struct viaduct_buffer state[1 + LOCAL_STATE_MAX] = {{&t, sizeof t}};
    unsigned parts = 1 + local_state(r->local, slot, state + 1);
    uint32_t done = viaduct_snapshot_find(r->v, lane, UINT32_MAX, NULL);
    if (!viaduct_snapshot_load(r->v, lane, done, state, parts)) {
        done = 0;
        memset(&t, 0, sizeof t);
        TRY(local_begin(r->local, slot, err));
    } else {
        TRY(local_upload(r->local, slot, err));
        if (t.totals.samples)
            viaduct_local_step(r->v, t.lr);
    }
    while (done < r->step.local_steps && !t.totals.nonfinite) {
        TRY(step_lane(r, lane, slot, r->step.step + done++, &t, err));
        if (viaduct_snapshot_due(r->v, lane, done)) {
            TRY(local_download(r->local, slot, err));
            viaduct_snapshot_save(r->v, lane, done, state, parts);
        }
    }
    *totals = t.totals;
    struct memory changes;
    TRY(local_end(r->local, slot, totals->samples, r->v, lane, &changes, err));
    return put(r, lane, changes, err);
}

/* Many steps of a lane, and then what they changed. */
static void run_local_lane(void *arg, unsigned item, unsigned slot)
{
    struct rank *r = arg;
    unsigned lane = r->step.lane_lo + item;
    r->totals[item] = (struct viaduct_totals){0};
    failpoint(FAIL_WORKER_LANES);
    r->lane_rc[item] = local_steps(r, lane, slot, &r->totals[item], &r->lane_err[item]);
    viaduct_lane_done(r->v, lane);
}

static void begin_lane(void *arg, unsigned item, unsigned slot)
{
    struct rank *r = arg;
    unsigned lane = r->step.lane_lo + item;
    struct lane_request q = request_of(r, r->step.step, lane);
    const uint8_t *pixels, *labels;
    struct err *err = &r->lane_err[item];
    r->gradient[item] = staging_gradient(r->staging, slot, r->v, lane);
    float *gradient = r->gradient[item].pointer;
    if (q.count == 0) {
        /* an empty lane contributes nothing, under its name */
        r->lane_rc[item] = stream_zero(engine_stream(r->engine, slot), gradient,
                                       r->t.layout.elems * sizeof(float), NULL, err);
        return;
    }
    failpoint(FAIL_WORKER_LANES);
    uint64_t since_ns = clock_now_ns();
    feeder_take(r->feeder, q, slot, &pixels, &labels);
    r->waited_ns[slot / r->slots.overlap] += clock_now_ns() - since_ns;
    r->lane_rc[item] = engine_lane_begin(r->engine, slot, pixels, labels, q.count, gradient, err);
}

static void end_lane(void *arg, unsigned item, unsigned slot)
{
    struct rank *r = arg;
    unsigned lane = r->step.lane_lo + item;
    struct lane_metrics m = {0};
    if (r->lane_rc[item] == 0 && request_of(r, r->step.step, lane).count > 0)
        r->lane_rc[item] = engine_lane_end(r->engine, slot, &m, &r->lane_err[item]);
    if (r->lane_rc[item] == 0)
        r->lane_rc[item] = put(r, lane, r->gradient[item], &r->lane_err[item]);
    viaduct_lane_done(r->v, lane);
    r->totals[item] = (struct viaduct_totals){.loss_sum = m.loss_sum,
                                              .correct = m.correct,
                                              .samples = m.samples,
                                              .nonfinite = m.nonfinite};
}

static void ask_ahead(struct rank *r)
{
    struct lane_request ahead[LANES_MAX];
    unsigned n = 0;
    if (r->step.step + 1 >= r->step.steps)
        return;
    for (uint32_t l = r->step.lane_lo; l < r->step.lane_hi; l++)
        ahead[n++] = request_of(r, r->step.step + 1, l);
    feeder_ask(r->feeder, ahead, n);
}

static int check_lanes(const struct rank *r, struct err *err)
{
    for (uint32_t i = 0; i < r->step.lane_hi - r->step.lane_lo; i++) {
        unsigned lane = r->step.lane_lo + i;
        if (r->lane_rc[i] < 0)
            return *err = r->lane_err[i],
                   err_wrap(err, "step %llu, lane %u", (unsigned long long)r->step.step + 1, lane);
        if (r->totals[i].nonfinite)
            return err_set(
                err, ERR_DIVERGED,
                "the loss is NaN or infinite at step %llu in lane %u (%llu of %llu samples); start "
                "a new run with a lower train.optimizer.lr or with train.optimizer.clip",
                (unsigned long long)r->step.step + 1, lane,
                (unsigned long long)r->totals[i].nonfinite,
                (unsigned long long)r->totals[i].samples);
    }
    return 0;
}

static void tell_data_wait(struct rank *r)
{
    uint64_t longest_ns = 0;
    for (uint32_t i = 0; i < MIN(r->threads, (uint32_t)LANES_MAX); i++)
        longest_ns = MAX(longest_ns, r->waited_ns[i]);
    viaduct_data_wait(r->v, (double)longest_ns / 1e9);
}

static int train_local(struct rank *r, struct err *err)
{
    struct viaduct_error why;
    const struct job_spec *s = &r->job.spec;
    struct outer_step o = outer_of_round((struct outer_step){s->between.lr, s->between.momentum},
                                         r->step.local_steps);
    struct viaduct_settings outer = {.lr = (float)o.lr, .beta1 = (float)o.momentum};
    if (viaduct_fetch_weights(r->v, memory_at(local_round(r->local, r->step.weights)), &why) < 0)
        return from_client(&why, err);
    memset(r->waited_ns, 0, sizeof r->waited_ns);
    pool_run(r->pool, r->step.lane_hi - r->step.lane_lo, run_local_lane, r);
    tell_data_wait(r);
    TRY(check_lanes(r, err));
    if (viaduct_set_optimizer(r->v, &outer, 1, 0, &why) < 0)
        return from_client(&why, err);
    return viaduct_contribute(r->v, r->totals, &why) < 0 ? from_client(&why, err) : 0;
}

static int train_step(struct rank *r, struct err *err)
{
    struct viaduct_error why;
    if (r->local)
        return train_local(r, err);
    struct memory weights = staging_weights(r->staging, r->step.weights);
    if (viaduct_fetch_weights(r->v, memory_at(weights), &why) < 0)
        return from_client(&why, err);
    TRY(engine_set_weights(r->engine, weights.pointer, err));
    memset(r->waited_ns, 0, sizeof r->waited_ns);
    pool_run_halves(r->pool, r->step.lane_hi - r->step.lane_lo,
                    (struct pool_halves){begin_lane, end_lane, r, r->slots.overlap});
    tell_data_wait(r);
    ask_ahead(r);
    TRY(check_lanes(r, err));
    return viaduct_contribute(r->v, r->totals, &why) < 0 ? from_client(&why, err) : 0;
}

static int prove_again(struct rank *r, bool is_last, struct err *err)
{
    if (!device_gpu(r->t.device) || !proof_due(&r->proofs, r->step.step, is_last))
        return 0;
    return proof_repeated(&r->proofs, r->step.step, prove_model_again(&r->t, &r->job.spec, err),
                          err);
}

/* Whether a new process may continue the job. A fault of a GPU ruins only this one. Memory that the
 * sums hold on the GPU may be just what a library lacks. */
static bool restart_helps(const struct rank *r, const struct err *why)
{
    struct err unused = ERR_INIT;
    if (!device_gpu(r->t.device))
        return false;
    bool sums_in_the_way = why->code == ERR_NO_MEMORY &&
                           gpu_trust_begin(r->run, r->site, r->index, &unused) == TRUST_ALL;
    if (why->code != ERR_IO && why->code != ERR_ABORTED && !sums_in_the_way)
        return false;
    gpu_trust_blame(sums_in_the_way ? TRUST_COPIES : TRUST_ALL, why->text);
    return true;
}

static int train(struct rank *r, struct err *err)
{
    struct viaduct_error why;
    for (;;) {
        if (viaduct_next(r->v, &r->step, &why) < 0)
            return from_client(&why, err);
        if (r->step.finished)
            return 0;
        struct err bad_gpu = ERR_INIT;
        int rc = prove_again(r, r->step.step + r->step.local_steps >= r->step.steps, err);
        if (rc == 0)
            rc = train_step(r, err);
        if (rc == ERR_DIVERGED && prove_again(r, true, &bad_gpu) == ERR_CORRUPT)
            rc = (*err = bad_gpu).code; /* a lower learning rate would not help */
        if (rc < 0 && restart_helps(r, err))
            rc = ERR_TEMPORARY;
        if (rc < 0) {
            if (rc != ERR_ABORTED && rc != ERR_TEMPORARY)
                viaduct_fail(r->v, rc == ERR_IO ? ERR_TEMPORARY : rc, err->text);
            return rc;
        }
    }
}

/* ---- setting up ---- */
static void initial_weights(void *arg, uint64_t seed, float *arena)
{
    const struct rank *r = arg;
    graph_init_weights(r->t.graph, &r->t.layout, seed, arena);
}

static int place_script(const struct rank *r, const struct job_worker *script,
                        struct worker_command *c, struct err *err)
{
    struct torchrun_place place = {.run_id = r->job.spec.name, .restarts = r->incarnation - 1};
    TRY(mpi_meet((struct store_board){r->run, r->site, r->incarnation, NULL}, &place, err));
    worker_command_place(c, script, &place);
    return 0;
}

/* mpirun starts `viaduct worker` as each rank; other agents start a script themselves. From here on
 * this process is the script. */
static int become_script(const struct rank *r, const struct job_worker *script, struct err *err)
{
    struct worker_command c;
    const char *path = launch_variables_read().path;
    if (path) /* else /usr/bin/python3 would hide that of a virtual environment */
        CHECK(setenv("PATH", path, 1) == 0);
    TRY(worker_command(script, &c, err));
    c.tell.run = r->run;
    c.tell.site = r->site;
    c.tell.rank = LAUNCH_NUMBER(r->index);
    c.tell.incarnation = LAUNCH_NUMBER(r->incarnation);
    c.tell.ranks = LAUNCH_NUMBER(mpi_environment_read().ranks);
    struct launch what = {
        .tell = c.tell, .program = c.program, .argv = c.argv, .env = c.env, .folder = c.folder};
    int rc = script->spec ? place_script(r, script, &c, err) : 0;
    if (rc == 0) /* mpirun may print to the user's terminal */
        secrets_mask_output(&r->job.secrets);
    if (rc == 0)
        rc = launch_here(&what, err);
    worker_command_free(&c);
    return rc;
}

/* With local steps, statistics of batch norm are averaged as they are, and moments follow. */
static void declare(struct rank *r)
{
    const struct layout *l = &r->t.layout;
    bool local = job_every(&r->job.spec);
    uint32_t state = VIADUCT_STATE | (local ? VIADUCT_DELTA : 0);
    r->tensors = calloc(l->tensor_count + LOCAL_MOMENTS_MAX, sizeof *r->tensors);
    CHECK(r->tensors != NULL);
    for (uint32_t i = 0; i < l->tensor_count; i++) {
        const struct tensor_desc *d = &l->tensors[i];
        r->tensors[i] = (struct viaduct_tensor){.name = d->name,
                                                .flags = d->kind == TENSOR_STATE ? state : 0,
                                                .dim_count = d->dim_count};
        memcpy(r->tensors[i].dims, d->dims, sizeof d->dims);
    }
    r->tensor_count =
        l->tensor_count + (local ? local_moments(&r->t, r->tensors + l->tensor_count) : 0);
}

static int load(struct rank *r, struct err *err)
{
    char path[700];
    struct job_worker script;
    snprintf(path, sizeof path, "%s/spec.yaml", r->run);
    TRY(job_load(&r->job, path, NULL, 0, false, err));
    if (mpi_environment_read().ranks) { /* all other ranks have it from their agent */
        patience_set(r->job.spec.silence_s);
        patience_set_unchanged_program(r->job.spec.mode == MODE_TORCHRUN);
    }
    for (uint32_t i = 0; i < r->job.spec.site_count; i++) {
        if (strcmp(r->job.spec.sites[i].name, r->site) != 0)
            continue;
        r->threads = r->job.spec.sites[i].threads;
        r->needs_gpu = job_required_gpus(&r->job.spec.sites[i]) > 0;
        if (mpi_environment_read().ranks) /* an agent has placed all other ranks */
            TRY(mpi_take_place(&r->job.spec, i, err));
    }
    if (!r->threads)
        return err_set(err, ERR_USAGE, "%s has no site named '%s'", path, r->site);
    bool own = job_worker_of(&r->job.spec, &script);
    script.threads = r->threads;
    /* A rank's program may start the built-in worker in its place: that is no start of the script
     * again. */
    if (own && !launch_variables_read().incarnation.set)
        return become_script(r, &script, err);
    r->device = getenv("VIADUCT_DEVICE");
    TRY(trainee_open(&r->t, &r->job.spec, NULL, err));
    TRY(choose_device(&r->t, &r->job.spec,
                      &(struct choice){r->run, r->site, r->index, r->device, r->needs_gpu}, err));
    hex_of(r->t.train.sha256, SHA256_BYTES, r->data_sha256);
    if (r->job.spec.has_eval) {
        char eval[SHA256_HEX];
        hex_of(r->t.eval.sha256, SHA256_BYTES, eval);
        TRY(rundir_eval_data(r->run, eval, r->job.spec.eval.images, true, err));
    }
    model_config_print(&r->t.model, r->model_json, sizeof r->model_json);
    declare(r);
    return 0;
}

static int open_engine(struct rank *r, struct lane_slots s, struct err *err)
{
    const struct job_spec *spec = &r->job.spec;
    if (job_every(spec)) { /* a thread makes all local steps of a lane */
        s = (struct lane_slots){r->threads, r->threads, 1, s.samples_max};
        TRY(local_open(&r->t, spec, s.count, &r->local, err));
    } else {
        TRY(engine_open(r->t.graph, &r->t.layout, r->t.device, s.count, s.samples_max, &r->engine,
                        err));
        TRY(staging_open(r->t.device, r->engine, r->t.layout.elems, s.count, &r->staging, err));
    }
    r->slots = s;
    TRY(pool_open(s.threads, &r->pool, err));
    return feeder_open(&r->t.train, spec->seed, s.samples_max, 2 * s.count + spec->lanes,
                       &r->feeder, err);
}

static void close_engine(struct rank *r)
{
    feeder_close(r->feeder);
    pool_close(r->pool);
    engine_close(r->engine);
    staging_close(r->staging);
    local_close(r->local);
    r->feeder = NULL;
    r->pool = NULL;
    r->engine = NULL;
    r->staging = NULL;
    r->local = NULL;
}

/* Only the plan tells whether the run has uneven epochs (ledger.h). Their lanes can be larger
 * than the spec's, and step 0 has the largest. */
static int fit_engine(struct rank *r, struct err *err)
{
    struct lane_slots s = r->slots;
    for (uint32_t lane = 0; lane < viaduct_lanes(r->v); lane++) {
        uint32_t pass, count;
        uint64_t first;
        viaduct_lane_ahead(r->v, 0, lane, &pass, &first, &count);
        s.samples_max = MAX(s.samples_max, count);
    }
    if (s.samples_max == r->slots.samples_max)
        return 0;
    close_engine(r);
    return open_engine(r, s, err);
}

static int set_up(struct rank *r, struct err *err)
{
    struct viaduct_error why;
    TRY(load(r, err));
    TRY(open_engine(r, trainee_slots(&r->t, &r->job.spec, r->threads), err));
    const char *kernels = r->local ? local_kernels(r->local) : engine_name(r->engine);
    struct viaduct_config c = {.size = sizeof c,
                               .run_dir = r->run,
                               .site = r->site,
                               .rank = r->index,
                               .incarnation = r->incarnation,
                               .transport = launch_variables_read().transport,
                               .tensor = r->tensors,
                               .tensor_count = r->tensor_count,
                               .samples_per_pass = r->t.train.count,
                               .data_sha256 = r->data_sha256,
                               .model_json = r->model_json,
                               .init = initial_weights,
                               .arg = r,
                               .kernels = kernels,
                               .lanes_at_once = r->slots.threads,
                               .device = device_gpu(r->t.device) ? r->device : NULL};
    if (job_every(&r->job.spec)) {
        c.every = job_every(&r->job.spec);
        c.optimizer = VIADUCT_SGD;
        c.group_count = 1;
        c.momentum = c.nesterov = r->job.spec.between.momentum > 0;
    }
    if (viaduct_join(&c, &r->v, &why) < 0)
        return from_client(&why, err);
    /* local.c finds the moments there */
    for (uint32_t i = r->t.layout.tensor_count; i < r->tensor_count; i++)
        CHECK(viaduct_offset(r->v, i) == r->t.layout.elems * (1 + i - r->t.layout.tensor_count));
    return fit_engine(r, err);
}

static void tear_down(struct rank *r)
{
    viaduct_leave(r->v);
    close_engine(r);
    trainee_close(&r->t);
    job_fini(&r->job);
    free(r->tensors);
}

static int parse(struct rank *r, int argc, char **argv, struct err *err)
{
    r->index = r->incarnation = -1;
    for (int i = 1; i + 1 < argc; i += 2) {
        if (strcmp(argv[i], "--run") == 0)
            r->run = argv[i + 1];
        else if (strcmp(argv[i], "--site") == 0)
            r->site = argv[i + 1];
        else if (strcmp(argv[i], "--rank") == 0)
            r->index = strtol(argv[i + 1], NULL, 10);
        else if (strcmp(argv[i], "--incarnation") == 0)
            r->incarnation = strtol(argv[i + 1], NULL, 10);
    }
    struct mpi_environment mpi = mpi_environment_read();
    if (r->index < 0 && mpi.ranks) { /* mpirun started this process, and no rank outlives it */
        r->index = mpi.rank;
        prctl(PR_SET_PDEATHSIG, SIGKILL);
    }
    if (!r->run || !r->site || r->index < 0 || r->incarnation < 0)
        return err_set(err, ERR_USAGE,
                       "--run, --site, --rank and --incarnation are missing; agents start this "
                       "process automatically");
    return 0;
}

int worker_main(int argc, char **argv)
{
    struct err err = ERR_INIT;
    struct rank *r = calloc(1, sizeof *r);
    CHECK(r != NULL);
    int rc = parse(r, argc, argv, &err);
    if (rc == 0)
        rc = set_up(r, &err);
    if (rc == 0)
        rc = train(r, &err);
    if (rc < 0)
        fprintf(stderr, "viaduct: worker: %s\n", err.text);
    if (rc < 0 && r->t.device && device_gpu(r->t.device)) {
        viaduct_leave(r->v);
        _exit(err_exit_code(rc)); /* NVIDIA's libraries may wait for a GPU that hangs */
    }
    tear_down(r);
    free(r);
    return err_exit_code(rc);
}
