/* A round, seen from a rank: pull the own blocks of one version, gather them over the gang,
 * compute, contribute the sums, and again. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/client.h"

/* Locked on entry and return. Where the ranks of this gang are is told when all have joined. A host
 * may be long in coming back: when a gang is not whole in time, the coordinator names another
 * launch, and that is no death. */
static int wait_for_gang(struct viaduct *v, struct err *err)
{
    while (!v->have_gang && v->end.code == 0 && !v->stopping)
        pthread_cond_wait(&v->wake, &v->lock);
    if (v->end.code < 0)
        return *err = v->end, err->code;
    return v->stopping ? err_set(err, ERR_ABORTED,
                                 "the run ended before all workers of this site had joined")
                       : 0;
}

/* Shared memory on one host; links between hosts. A trainer may ask for MPI instead, which knows
 * its ranks itself. */
static int choose_transport(struct viaduct *v, const char **out, struct err *err)
{
    const char *wish = v->transport[0] ? v->transport : NULL;
    bool one_host = true;
    if (!wish || strcmp(wish, "tcp") == 0)
        TRY(wait_for_gang(v, err));
    for (unsigned r = 0; !wish && r < v->gang.rank_count; r++)
        one_host = one_host && v->gang.host[r] == v->gang.host[0];
    *out = wish ? wish : one_host ? "shm" : "tcp";
    if (strcmp(*out, "tcp") == 0 && !v->port)
        return err_set(err, ERR_USAGE,
                       "site %s has ranks on several hosts, but VIADUCT_HOST_INDEX and "
                       "VIADUCT_HOST_ADDRESS, which the agent sets, are missing",
                       v->site);
    return 0;
}

static unsigned ranks_of(const struct viaduct *v)
{
    return v->view.view.gang[v->hello.who.site].ranks;
}

static bool some_own_nothing(const struct viaduct *v, unsigned ranks)
{
    for (unsigned r = 0; r < ranks; r++) {
        uint32_t first, count;
        ps_shard_blocks(&v->layout, ranks, r, &first, &count);
        if (count == 0)
            return true;
    }
    return false;
}

/* MPI places the ranks itself, so they may be on one host or on several. */
static void log_missing_tls(struct viaduct *v, const char *host_transport)
{
    if (v->core.turn > 0 || v->hello.who.index > 0 || ranks_of(v) == 1)
        return;
    if (strcmp(host_transport, "mpi") == 0)
        log_info(&v->log, "sums between the hosts of an MPI job are not encrypted");
    else if (v->over_nccl && strcmp(host_transport, "tcp") == 0)
        log_warn(&v->log, "NCCL's links between the hosts of this site are not encrypted or "
                          "authenticated; set VIADUCT_NCCL=off to sum over TLS");
}

static void log_fallback(struct viaduct *v, const struct err *why)
{
    log_warn(&v->log, "sums in host memory, which is slower than NCCL: %s", why->text);
}

/* The last rank to come may first have to reserve memory for several copies of the weights. */
static uint64_t open_timeout_ms(const struct viaduct *v)
{
    enum { LEAST_MS = 30000, MS_PER_GB = 30000 };
    return LEAST_MS + v->layout.elems * sizeof(float) * MS_PER_GB / 1000000000;
}

/* Locked on entry and return. Sets v->coll. */
static int open_transport(struct viaduct *v, struct lane_range lanes, struct err *err)
{
    const struct view_gang *gang = &v->view.view.gang[v->hello.who.site];
    const char *transport;
    TRY(choose_transport(v, &transport, err));
    coll_segment_name(v->segment, v->run.job, v->site, v->hello.who.instance, v->openings++,
                      v->host_index);
    struct coll_config c = {.transport = v->over_nccl ? "nccl" : transport,
                            .control = transport,
                            .gpu = v->gpu,
                            .encoding = v->plan.encoding,
                            .any_order = !v->plan.deterministic,
                            .drafts = v->drafts,
                            .reserve_bytes = v->works ? 0 : v->device_reserve_bytes,
                            .segment = v->segment,
                            .port = v->port,
                            .where = &v->gang,
                            .rank = v->hello.who.index,
                            .ranks = gang->ranks,
                            .lanes = v->plan.lanes,
                            .model_ranks = v->model_ranks,
                            .parts = v->parts,
                            .at_once = v->lanes_at_once,
                            .gang = lanes,
                            .layout = &v->layout,
                            /* No deadline in rounds: one rank may evaluate for an hour while the
                             * others wait. A dead one ends waits at once, and the coordinator
                             * judges one that hangs. */
                            .open_timeout_ms = open_timeout_ms(v)};
    pthread_mutex_unlock(&v->lock);
    struct coll *coll = NULL;
    int rc = coll_open(&c, &coll, err);
    pthread_mutex_lock(&v->lock);
    if (rc < 0 && v->over_nccl && coll_gpu_refused(v->gpu) && !v->shard_on_gpu) {
        log_fallback(v, err);
        v->over_nccl = false;
        return open_transport(v, lanes, err);
    }
    if (rc < 0) {
        v->segment[0] = '\0';
        return rc;
    }
    v->coll = coll;
    v->touched = false;
    log_missing_tls(v, transport);
    if (lanes.lo == lanes.hi) /* the sums of its lanes may take another transport */
        return 0;
    log_info(&v->log, "%u rank%s sum%s over %s, lanes [%u, %u)", c.ranks, c.ranks == 1 ? "" : "s",
             c.ranks == 1 ? "s" : "", c.transport, lanes.lo, lanes.hi);
    return 0;
}

/* Locked on entry and return. Heartbeats need the lock, and large memory takes long to free. */
static void close_transport(struct viaduct *v)
{
    struct coll *old = v->coll;
    v->coll = NULL;
    pthread_mutex_unlock(&v->lock);
    coll_close(old);
    pthread_mutex_lock(&v->lock);
}

/* Ranks without a GPU take part too: all ranks use NCCL, or none. */
static int try_nccl(struct viaduct *v, struct lane_range lanes, struct err *err)
{
    struct err why = ERR_INIT;
    if (v->nccl_off)
        err_set(&why, ERR_USAGE, "VIADUCT_NCCL is off");
    if (v->gpu)
        coll_gpu_count_failures(v->gpu, v->run.path, v->site);
    pthread_mutex_unlock(&v->lock);
    int rc = coll_gpu_connect(v->coll, v->gpu, &why, err);
    pthread_mutex_lock(&v->lock);
    if (rc == 0 && why.code < 0 && v->gpu)
        log_fallback(v, &why);
    if (rc < 0 || why.code < 0)
        return rc;
    v->over_nccl = true;
    close_transport(v);
    return open_transport(v, lanes, err);
}

/* Locked on entry and return. No other launch would have better parts. */
static int check_parts(struct viaduct *v, struct err *err)
{
    pthread_mutex_unlock(&v->lock);
    int rc = coll_check_parts(v->coll, err);
    if (rc == ERR_JOB)
        viaduct_fail(v, rc, err->text);
    pthread_mutex_lock(&v->lock);
    return rc;
}

/* Opened with no lanes at first: which lanes a gang has is agreed on by its ranks, who may have
 * heard of another view (agree_on_lanes). */
static int open_gang(struct viaduct *v, struct lane_range lanes, struct err *err)
{
    TRY(open_transport(v, lanes, err));
    if (v->core.turn == 0 && (check_parts(v, err) < 0 || try_nccl(v, lanes, err) < 0)) {
        close_transport(v);
        return err->code;
    }
    v->lanes = coll_rank_lanes(v->coll);
    v->tells_past = settings_own(v) && some_own_nothing(v, ranks_of(v));
    uint32_t first, count;
    coll_owned_blocks(v->coll, &first, &count);
    v->own = coll_blocks(&v->layout, first, first + count);
    rank_open(&v->core, lanes, first, count);
    return lanes.lo < lanes.hi ? embedded_gang_opened(v, err) : 0;
}

static void seed_aside(struct viaduct *v)
{
    struct err err = ERR_INIT;
    pthread_mutex_unlock(&v->lock);
    float *seed = client_make_seed(v, &err);
    pthread_mutex_lock(&v->lock);
    v->seed_wanted = false;
    v->seed = seed;
    v->core.has_seed = seed;
    if (!seed)
        client_end(v, &err);
}

/* A defect ends in an error, not in an abort: the program around this is somebody's own. */
static int check_moves(const struct viaduct *v, struct err *err)
{
    return v->core.wrong_move ? err_set(err, ERR_FAILED,
                                        "this rank processed the parts of a step in the wrong "
                                        "order; this is a bug in Viaduct, please report it")
                              : 0;
}

/* Locked on entry and return. The own pieces at `target`, or other lanes, or why not. */
static int wait_for_pieces(struct viaduct *v, struct err *err)
{
    rank_wait(&v->core);
    TRY(check_moves(v, err));
    loop_post(v->loop, rounds_go_on, v);
    if (!v->touched) { /* while the weights are on their way */
        v->touched = true;
        pthread_mutex_unlock(&v->lock);
        coll_touch(v->coll);
        pthread_mutex_lock(&v->lock);
    }
    while (v->end.code == 0 && !v->stopping && !rank_level(&v->core) &&
           !rank_other_lanes(&v->core)) {
        if (v->seed_wanted && !v->seed)
            seed_aside(v);
        else
            pthread_cond_wait(&v->wake, &v->lock);
    }
    if (v->end.code < 0)
        return *err = v->end, err->code;
    return 0;
}

static int exchange(struct viaduct *v, uint64_t mine, uint64_t *all, struct err *err)
{
    pthread_mutex_unlock(&v->lock);
    int rc = coll_exchange(v->coll, mine, all, err);
    pthread_mutex_lock(&v->lock);
    return rc;
}

static int agree(struct viaduct *v, enum rank_accord *out, struct err *err)
{
    uint64_t all[LANES_MAX];
    TRY(exchange(v, rank_vote(&v->core, v->stopping), all, err));
    *out = rank_agreed(&v->core, all, ranks_of(v));
    v->stopping = v->stopping || *out == RANK_STOP;
    return 0;
}

/* Every rank sees the same answers, so all leave with the same lanes. */
static int agree_on_lanes(struct viaduct *v, struct lane_range *lanes, struct err *err)
{
    uint64_t all[LANES_MAX];
    uint32_t newest;
    for (;;) {
        TRY(exchange(v, rank_lanes_vote(&v->core), all, err));
        if (rank_lanes_agreed(all, ranks_of(v), lanes, &newest))
            return 0;
        while (v->end.code == 0 && !v->stopping && v->view.view.number < newest)
            pthread_cond_wait(&v->wake, &v->lock);
        if (v->end.code < 0)
            return *err = v->end, err->code;
        /* that view will not come; the others wait for this rank */
        if (v->stopping) {
            coll_abort(v->coll);
            return err_set(err, ERR_ABORTED, "the run ends");
        }
    }
}

/* Who owns no blocks has pulled nothing: the others say what became of the step before. */
static int agree_on_past(struct viaduct *v, struct err *err)
{
    /* a norm and, in its sign, whether the step was skipped; -1 is not known: NAN */
    union {
        double norm;
        uint64_t bits;
    } mine = {.norm = v->past.norm < 0 ? NAN : v->past.norm};
    uint64_t all[LANES_MAX];
    const uint64_t sign = 1ull << 63;
    mine.bits = v->past.version != v->core.target
                    ? UINT64_MAX
                    : (mine.bits & ~sign) | (v->past.skipped ? sign : 0);
    TRY(exchange(v, mine.bits, all, err));
    for (unsigned r = 0; r < ranks_of(v); r++) {
        if (all[r] == UINT64_MAX)
            continue;
        mine.bits = all[r] & ~sign;
        v->past.version = v->core.target;
        v->past.norm = isnan(mine.norm) ? -1 : mine.norm;
        v->past.skipped = all[r] & sign;
        break;
    }
    return 0;
}

static int change_lanes(struct viaduct *v, struct err *err)
{
    struct lane_range lanes;
    TRY(agree_on_lanes(v, &lanes, err));
    if (lane_range_eq(lanes, v->core.lanes))
        return 0;
    rank_close(&v->core);
    close_transport(v);
    return open_gang(v, lanes, err);
}

/* A stop may come while a newer version is on its way: the last whole one here is that of the step
 * before. */
static void fill_step(struct viaduct *v, bool stop, struct viaduct_step *out)
{
    const struct msg_plan *p = &v->plan;
    uint64_t version = stop ? v->version : v->core.target;
    struct round_steps round = plan_round(p, version);
    v->version = version;
    *out = (struct viaduct_step){.finished = stop || version >= p->rounds,
                                 .step = round.first,
                                 .steps = plan_steps(p, p->rounds),
                                 .local_steps = round.count,
                                 .pass = round.samples.pass,
                                 .first = round.samples.first,
                                 .count = round.samples.count,
                                 .lane_lo = v->lanes.lo,
                                 .lane_hi = v->lanes.hi,
                                 .weights = v->coll && !v->device[0] ? coll_weights(v->coll) : NULL,
                                 .norm = -1};
    if (v->past.version == version) {
        out->norm = v->past.norm;
        out->skipped = v->past.skipped;
    }
}

/* Embedded shards live in the ranks, so these stay until the coordinator says stop. */
static void stay_if_embedded(struct viaduct *v)
{
    rank_wait(&v->core);
    while (v->plan.embedded && !v->stopping && v->end.code == 0)
        pthread_cond_wait(&v->wake, &v->lock);
}

/* The weights of the version that all hold, whole. */
static int begin_step(struct viaduct *v, struct err *err)
{
    if (v->tells_past)
        TRY(agree_on_past(v, err));
    TRY(client_begin_puts(v, err));
    bool own = rank_compute(&v->core);
    TRY(check_moves(v, err));
    /* made again if a rollback to the start ever needs it */
    float *old_seed = v->core.target > 0 ? v->seed : NULL;
    if (v->core.target > 0) {
        v->seed = NULL;
        v->core.has_seed = v->seed_wanted = false;
    }
    pthread_mutex_unlock(&v->lock);
    free(old_seed);
    failpoint(FAIL_WORKER_GATHER);
    int rc = coll_gather(v->coll, err);
    pthread_mutex_lock(&v->lock);
    if (rc < 0)
        return rc;
    TRY(embedded_vote_on_ram(v, err));
    times_add(v, TIME_INSIDE);
    if (own)
        times_keep(v, v->core.target - 1);
    return 0;
}

static int next(struct viaduct *v, struct viaduct_step *out, struct err *err)
{
    enum rank_accord accord;
    if (!v->coll) {
        rounds_configure(v);
        TRY(open_gang(v, (struct lane_range){0, 0}, err));
    }
    do {
        TRY(wait_for_pieces(v, err));
        times_add(v, TIME_BETWEEN);
        TRY(agree(v, &accord, err));
        if (accord == RANK_LANES)
            TRY(change_lanes(v, err));
        times_add(v, TIME_INSIDE);
    } while (accord == RANK_WAIT || accord == RANK_LANES);
    if (accord == RANK_STEP)
        TRY(begin_step(v, err));
    times_start(v);
    fill_step(v, accord == RANK_STOP, &v->step);
    snapshots_begin_round(v);
    if (v->step.finished)
        stay_if_embedded(v);
    *out = v->step;
    return 0;
}

/* The agent ends a rank that is late at the end of a run, but not one whose training loop is
 * over: that one does work of its own. */
static void say_finished(struct viaduct *v, bool whole)
{
    struct err err = ERR_INIT;
    if (rundir_say_finished(&v->run, v->site, v->hello.who.index, v->hello.who.instance, whole,
                            &err) < 0)
        log_warn(&v->log, "%s", err.text);
}

/* The agent may end this rank before the program prints the error, and only the ranks know what
 * NCCL reported. */
static int step_error(struct viaduct *v, const struct err *why, struct viaduct_error *error)
{
    if (v->over_nccl && why->code != ERR_USAGE)
        log_warn(&v->log, "%s", why->text);
    return client_error(error, why);
}

int viaduct_next(struct viaduct *v, struct viaduct_step *out, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    /* the other ranks wait for this one's gradients, and would take them for given */
    if (!v || v->in_step)
        return client_misused(
            v, error,
            "viaduct_next: the current step is not finished; call viaduct_contribute first");
    struct viaduct_step step = {0};
    pthread_mutex_lock(&v->lock);
    int rc = next(v, &step, &err);
    if (rc < 0 && v->stopping) { /* an abort that came with the end is the end */
        fill_step(v, true, &step);
        rc = 0;
    } else if (rc < 0 && v->end.code < 0) {
        err = v->end; /* why the gang was aborted */
    }
    pthread_mutex_unlock(&v->lock);
    if (rc == 0)
        caller_give_step(v->caller, &step, out);
    v->in_step = rc == 0 && !step.finished;
    if (rc == 0 && step.finished)
        say_finished(v, step.steps && step.step >= step.steps);
    return rc < 0 ? step_error(v, &err, error) : 0;
}

/* No other launch would do better: the job ends, with these words. */
static int give_up(struct viaduct *v, const struct err *why, struct viaduct_error *error)
{
    if (why->code != ERR_USAGE)
        viaduct_fail(v, why->code, why->text);
    return client_error(error, why);
}

static int take_totals(const struct viaduct *v, const struct viaduct_totals *given,
                       struct viaduct_totals out[LANES_MAX], struct err *err)
{
    for (unsigned i = 0; i < (unsigned)(v->lanes.hi - v->lanes.lo); i++)
        TRY(caller_totals(v->caller, given, i, &out[i], err));
    return 0;
}

int viaduct_contribute(struct viaduct *v, const struct viaduct_totals *given,
                       struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct lane_totals t[LANES_MAX];
    struct coll_sums sums;
    struct viaduct_totals totals[LANES_MAX];
    if (!v || !v->in_step || (!given && v->lanes.lo < v->lanes.hi))
        return client_misused(v, error,
                              "viaduct_contribute: call it once after each viaduct_next that "
                              "returns a step, with the totals of the lanes");
    if (take_totals(v, given, totals, &err) < 0 || settings_check(v, totals, &err) < 0 ||
        client_check_puts(v, &err) < 0)
        return give_up(v, &err, error);
    for (unsigned i = 0; i < (unsigned)(v->lanes.hi - v->lanes.lo); i++)
        t[i] = (struct lane_totals){.loss_sum = totals[i].loss_sum,
                                    .correct = totals[i].correct,
                                    .samples = totals[i].samples,
                                    .nonfinite = totals[i].nonfinite,
                                    .weight = totals[i].weight,
                                    .settings = v->settings.hash};
    failpoint(FAIL_WORKER_REDUCE);
    int rc = coll_wait_lanes(v->coll, &err);
    times_add(v, TIME_COMPUTE);
    if (rc == 0)
        rc = client_reduce(v, t, &sums, &err);
    times_add(v, TIME_INSIDE);
    if (rc == 0 && settings_check_gang(v, &sums, &err) < 0)
        return give_up(v, &err, error);
    pthread_mutex_lock(&v->lock);
    if (rc == 0) {
        v->sums = sums;
        rank_reduced(&v->core, sums.node, sums.count);
        values_take_loss(v, &sums);
        /* if not now, then at the next tick */
        loop_post(v->loop, rounds_go_on, v);
        if (!v->works && v->lanes.lo < v->lanes.hi)
            log_info(&v->log, "contributes its first lanes, [%u, %u), to step %llu", v->lanes.lo,
                     v->lanes.hi, (unsigned long long)plan_steps(&v->plan, v->core.target));
        v->works = v->works || v->lanes.lo < v->lanes.hi;
    } else if (v->stopping) {
        rc = 0; /* viaduct_next will say so */
    } else if (v->end.code < 0) {
        err = v->end;
    }
    pthread_mutex_unlock(&v->lock);
    v->in_step = rc == ERR_USAGE; /* a lane without gradient, for example, may be mended */
    return rc < 0 ? step_error(v, &err, error) : 0;
}

void viaduct_lane_ahead(const struct viaduct *v, uint64_t step, uint32_t lane, uint32_t *pass,
                        uint64_t *first, uint32_t *count)
{
    if (!v || lane >= v->plan.lanes) {
        *pass = *count = 0;
        *first = 0;
        return;
    }
    struct ledger_span samples = ledger_lane(plan_ledger(&v->plan), step, v->plan.lanes, lane);
    *pass = samples.pass;
    *first = samples.first;
    *count = samples.count;
}

uint64_t viaduct_steps_ahead(const struct viaduct *v, uint64_t step)
{
    const struct msg_plan *p = v ? &v->plan : NULL;
    return p && pace_is_local(p->pace)
               ? plan_round(p, pace_rounds(p->pace, plan_ledger(p), step)).count
               : 1;
}

void viaduct_lane(const struct viaduct *v, uint32_t lane, uint64_t *first, uint32_t *count)
{
    uint32_t pass;
    viaduct_lane_ahead(v, v ? v->step.step : 0, lane, &pass, first, count);
}

float *viaduct_gradient(struct viaduct *v, uint32_t lane)
{
    if (!v || !v->in_step || v->device[0] || lane < v->lanes.lo || lane >= v->lanes.hi)
        return NULL;
    atomic_fetch_add(&v->progress, 1);
    return coll_lane_buffer(v->coll, lane);
}

void viaduct_local_step(struct viaduct *v, float lr)
{
    if (!v || !v->in_step)
        return;
    atomic_fetch_add(&v->progress, 1);
    atomic_store(&v->local_lr, lr);
}

void viaduct_lane_done(struct viaduct *v, uint32_t lane)
{
    if (!v || !v->in_step || lane < v->lanes.lo || lane >= v->lanes.hi)
        return;
    atomic_fetch_add(&v->progress, 1);
    coll_lane_done(v->coll, lane);
}
