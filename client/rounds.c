/* A round, seen from a rank: pull the own blocks of one version, gather them over the gang,
 * compute, contribute the sums, and again. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/client.h"

#define VERDICT_MS 3000     /* for the coordinator's word on a step that another rank aborted */
#define NCCL_VERDICT_MS 300 /* there the cause is mostly a fault that only the ranks know */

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

/* Opened with no lanes at first: which lanes a gang has is agreed on by its ranks, who may have
 * heard of another view (agree_on_lanes). */
static int open_gang(struct viaduct *v, struct lane_range lanes, struct err *err)
{
    struct group_opening how = {lanes, v->works, embedded_on_gpu(v->embedded)};
    TRY(group_open(v->group, how, err));
    v->lanes = coll_rank_lanes(group_coll(v->group));
    v->tells_past = settings_own(v) && some_own_nothing(v, group_ranks(v->group));
    uint32_t first, count;
    coll_owned_blocks(group_coll(v->group), &first, &count);
    v->own = coll_blocks(&v->layout, first, first + count);
    rank_open(&v->core, lanes, first, count);
    return lanes.lo < lanes.hi ? embedded_gang_opened(v->embedded, err) : 0;
}

static void seed_aside(struct viaduct *v)
{
    struct err err = ERR_INIT;
    membership_unlock(v->member);
    float *seed = client_make_seed(v, &err);
    membership_lock(v->member);
    v->seed_wanted = false;
    v->seed = seed;
    v->core.has_seed = seed;
    if (!seed)
        membership_end(v->member, &err);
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
    loop_post(v->is->loop, rounds_go_on, v);
    group_touch(v->group); /* while the weights are on their way */
    while (membership_goes_on(v->member) && !rank_level(&v->core) && !rank_other_lanes(&v->core)) {
        if (v->seed_wanted && !v->seed)
            seed_aside(v);
        else
            membership_wait(v->member);
    }
    if (v->is->end.code < 0)
        return *err = v->is->end, err->code;
    return 0;
}

static int agree(struct viaduct *v, enum rank_accord *out, struct err *err)
{
    uint64_t all[LANES_MAX];
    TRY(group_exchange(v->group, rank_vote(&v->core, v->is->stopping), all, err));
    *out = rank_agreed(&v->core, all, group_ranks(v->group));
    if (*out == RANK_STOP)
        membership_stop(v->member);
    return 0;
}

/* Every rank sees the same answers, so all leave with the same lanes. */
static int agree_on_lanes(struct viaduct *v, struct lane_range *lanes, struct err *err)
{
    uint64_t all[LANES_MAX];
    uint32_t newest;
    for (;;) {
        TRY(group_exchange(v->group, rank_lanes_vote(&v->core), all, err));
        if (rank_lanes_agreed(all, group_ranks(v->group), lanes, &newest))
            return 0;
        while (membership_goes_on(v->member) && v->is->view.number < newest)
            membership_wait(v->member);
        if (v->is->end.code < 0)
            return *err = v->is->end, err->code;
        /* that view will not come; the others wait for this rank */
        if (v->is->stopping) {
            coll_abort(group_coll(v->group));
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
    TRY(group_exchange(v->group, mine.bits, all, err));
    for (unsigned r = 0; r < group_ranks(v->group); r++) {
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
    group_close(v->group);
    return open_gang(v, lanes, err);
}

/* A stop may come while a newer version is on its way: the last whole one here is that of the step
 * before. */
static void fill_step(struct viaduct *v, bool stop, struct viaduct_step *out)
{
    const struct msg_plan *p = &v->is->plan;
    uint64_t version = stop ? v->version : v->core.target;
    struct round_steps round = plan_round(p, version);
    v->version = version;
    *out = (struct viaduct_step){
        .finished = stop || version >= p->rounds,
        .step = round.first,
        .steps = plan_steps(p, p->rounds),
        .local_steps = round.count,
        .pass = round.samples.pass,
        .first = round.samples.first,
        .count = round.samples.count,
        .lane_lo = v->lanes.lo,
        .lane_hi = v->lanes.hi,
        .weights = group_coll(v->group) && !v->on_gpu ? coll_weights(group_coll(v->group)) : NULL,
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
    while (v->is->plan.embedded && !v->is->stopping && v->is->end.code == 0)
        membership_wait(v->member);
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
    membership_unlock(v->member);
    free(old_seed);
    failpoint(FAIL_WORKER_GATHER);
    int rc = coll_gather(group_coll(v->group), err);
    membership_lock(v->member);
    if (rc < 0)
        return rc;
    TRY(embedded_vote_on_ram(v->embedded, v->core.target, err));
    times_add(v, TIME_INSIDE);
    if (own)
        times_keep(v, v->core.target - 1);
    return 0;
}

/* These ranks were started only to save their shards. The program would crash in its first step
 * again, before they have. */
static int stay_if_failing(struct viaduct *v, struct err *err)
{
    while (v->is->plan.embedded && rundir_is_failing(v->is->run.path)) {
        if (!membership_goes_on(v->member))
            return err_set(err, ERR_ABORTED, "the run fails");
        membership_wait(v->member);
    }
    return 0;
}

static int next(struct viaduct *v, struct viaduct_step *out, struct err *err)
{
    enum rank_accord accord;
    bool first = !group_coll(v->group);
    if (first) {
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
    snapshots_begin_round(v->snapshots,
                          &(struct snapshot_round){.origin = v->core.origin,
                                                   .gang_lanes = v->core.lanes,
                                                   .lanes = v->lanes,
                                                   .first_step = v->step.step,
                                                   .local_steps = v->step.local_steps,
                                                   .ranks_on_host = group_ranks_on_host(v->group),
                                                   .finished = v->step.finished});
    if (v->step.finished)
        stay_if_embedded(v);
    else if (first)
        TRY(stay_if_failing(v, err));
    *out = v->step;
    return 0;
}

/* A rank that hears of a stop first aborts the step. For the others that is the end too, not a
 * restart, which would skip the program's clean-up. */
static void await_verdict(struct viaduct *v, int rc)
{
    if (rc == ERR_ABORTED)
        membership_await_end(v->member, group_over_nccl(v->group) ? NCCL_VERDICT_MS : VERDICT_MS);
}

/* The agent may end this rank before the program prints the error, and only the ranks know what
 * NCCL reported. */
static int step_error(struct viaduct *v, const struct err *why, struct viaduct_error *error)
{
    if (group_over_nccl(v->group) && why->code != ERR_USAGE)
        log_warn(v->is->log, "%s", why->text);
    if (why->code != ERR_USAGE)
        gpu_trust_blame(TRUST_ALL, why->text);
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
    membership_lock(v->member);
    int rc = next(v, &step, &err);
    await_verdict(v, rc);
    if (rc < 0 && v->is->stopping) { /* an abort that came with the end is the end */
        fill_step(v, true, &step);
        rc = 0;
    } else if (rc < 0 && v->is->end.code < 0) {
        err = v->is->end; /* why the gang was aborted */
    }
    membership_unlock(v->member);
    if (rc == 0)
        *out = step;
    v->in_step = rc == 0 && !step.finished;
    if (v->in_step)
        gpu_trust_step(step.step);
    else if (rc == 0)
        gpu_trust_end();
    /* The agent ends a rank that is late at the end of a run, but not one whose training loop is
     * over: that one does work of its own. */
    if (rc == 0 && step.finished)
        membership_say_finished(v->member, step.steps && step.step >= step.steps);
    return rc < 0 ? step_error(v, &err, error) : 0;
}

/* No other launch would do better: the job ends, with these words. */
static int give_up(struct viaduct *v, const struct err *why, struct viaduct_error *error)
{
    if (why->code != ERR_USAGE)
        viaduct_fail(v, why->code, why->text);
    return client_error(error, why);
}

int viaduct_contribute(struct viaduct *v, const struct viaduct_totals *totals,
                       struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct lane_totals t[LANES_MAX];
    struct coll_sums sums;
    if (!v || !v->in_step || (!totals && v->lanes.lo < v->lanes.hi))
        return client_misused(v, error,
                              "viaduct_contribute: call it once after each viaduct_next that "
                              "returns a step, with the totals of the lanes");
    if (settings_check(v, totals, &err) < 0 || client_check_puts(v, &err) < 0)
        return give_up(v, &err, error);
    for (unsigned i = 0; i < (unsigned)(v->lanes.hi - v->lanes.lo); i++)
        t[i] = (struct lane_totals){.loss_sum = totals[i].loss_sum,
                                    .correct = totals[i].correct,
                                    .samples = totals[i].samples,
                                    .nonfinite = totals[i].nonfinite,
                                    .weight = totals[i].weight,
                                    .settings = v->settings.hash};
    failpoint(FAIL_WORKER_REDUCE);
    int rc = coll_wait_lanes(group_coll(v->group), &err);
    times_add(v, TIME_COMPUTE);
    if (rc == 0)
        rc = coll_reduce(group_coll(v->group), t, &sums, &err);
    times_add(v, TIME_INSIDE);
    if (rc == 0 && settings_check_gang(v, &sums, &err) < 0)
        return give_up(v, &err, error);
    if (rc == 0 &&
        (rc = group_prove_gpu(v->group, v->step.step, v->version + 1 >= v->is->plan.rounds,
                              &err)) == ERR_CORRUPT)
        return give_up(v, &err, error);
    membership_lock(v->member);
    await_verdict(v, rc);
    if (rc == 0) {
        v->sums = sums;
        rank_reduced(&v->core, sums.node, sums.count);
        values_take_loss(v, &sums);
        /* if not now, then at the next tick */
        loop_post(v->is->loop, rounds_go_on, v);
        if (!v->works && v->lanes.lo < v->lanes.hi)
            log_info(v->is->log, "contributes its first lanes, [%u, %u), to step %llu", v->lanes.lo,
                     v->lanes.hi, (unsigned long long)plan_steps(&v->is->plan, v->core.target));
        v->works = v->works || v->lanes.lo < v->lanes.hi;
    } else if (v->is->stopping) {
        rc = 0; /* viaduct_next will say so */
    } else if (v->is->end.code < 0) {
        err = v->is->end;
    }
    membership_unlock(v->member);
    v->in_step = rc == ERR_USAGE; /* a lane without gradient, for example, may be mended */
    return rc < 0 ? step_error(v, &err, error) : 0;
}

void viaduct_lane_ahead(const struct viaduct *v, uint64_t step, uint32_t lane, uint32_t *pass,
                        uint64_t *first, uint32_t *count)
{
    if (!v || lane >= v->is->plan.lanes) {
        *pass = *count = 0;
        *first = 0;
        return;
    }
    struct ledger_span samples =
        ledger_lane(plan_ledger(&v->is->plan), step, v->is->plan.lanes, lane);
    *pass = samples.pass;
    *first = samples.first;
    *count = samples.count;
}

uint64_t viaduct_steps_ahead(const struct viaduct *v, uint64_t step)
{
    const struct msg_plan *p = v ? &v->is->plan : NULL;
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
    if (!v || !v->in_step || v->on_gpu || lane < v->lanes.lo || lane >= v->lanes.hi)
        return NULL;
    membership_progress(v->member);
    return coll_lane_buffer(group_coll(v->group), lane);
}

void viaduct_local_step(struct viaduct *v, float lr)
{
    if (!v || !v->in_step)
        return;
    membership_progress(v->member);
    atomic_store(&v->local_lr, lr);
}

void viaduct_lane_done(struct viaduct *v, uint32_t lane)
{
    if (!v || !v->in_step || lane < v->lanes.lo || lane >= v->lanes.hi)
        return;
    membership_progress(v->member);
    coll_lane_done(group_coll(v->group), lane);
}

/* ---- snapshots ---- */
bool viaduct_snapshot_due(struct viaduct *v, uint32_t lane, uint32_t steps)
{
    return v && v->in_step && snapshots_due(v->snapshots, lane, steps);
}

void viaduct_snapshot_save(struct viaduct *v, uint32_t lane, uint32_t steps,
                           const struct viaduct_buffer *part, uint32_t count)
{
    if (v && v->in_step)
        snapshots_save(v->snapshots, lane, steps, part, count);
}

uint32_t viaduct_snapshot_find(struct viaduct *v, uint32_t lane, uint32_t max_steps,
                               uint64_t *size_bytes)
{
    uint64_t size = 0;
    uint32_t steps = v && v->in_step ? snapshots_find(v->snapshots, lane, max_steps, &size) : 0;
    if (size_bytes)
        *size_bytes = size;
    return steps;
}

bool viaduct_snapshot_load(struct viaduct *v, uint32_t lane, uint32_t steps,
                           const struct viaduct_buffer *part, uint32_t count)
{
    return v && v->in_step && snapshots_load(v->snapshots, lane, steps, part, count);
}
