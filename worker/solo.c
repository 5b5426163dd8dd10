/* One training step, whole: lanes -> sum in tree order -> optimizer. The steps of a gang are the
 * same ones with other processes in between. */
#include <stdlib.h>

#include "lib/base/base.h"
#include "worker/learner.h"
#include "worker/pool.h"
#include "worker/worker.h"

struct solo {
    const struct trainee *t;
    const struct job_spec *spec;
    struct engine *engine;
    struct pool *pool;
    struct feeder *feeder;
    struct lane_slots slots;
    uint64_t step, steps;
    struct learner learner;
    float *lane; /* on the device: one flat gradient per lane */
    /* of the step under way */
    uint32_t pass, count;
    uint64_t first;
    struct lane_metrics metrics[LANES_MAX];
    struct err lane_err[LANES_MAX];
    int lane_rc[LANES_MAX];
};

static size_t flat_bytes(const struct solo *s)
{
    return s->t->layout.elems * sizeof(float);
}

static int set_up(struct solo *s, struct err *err)
{
    const struct trainee *t = s->t;
    TRY(device_alloc(t->device, flat_bytes(s) * s->spec->lanes, (void **)&s->lane, err));
    TRY(engine_open(t->graph, &t->layout, t->device, s->slots.count, s->slots.samples_max,
                    &s->engine, err));
    TRY(learner_open(&s->learner, t, s->spec->optimizer.clip, engine_stream(s->engine, 0), err));
    TRY(pool_open(s->slots.threads, &s->pool, err));
    TRY(feeder_open(&t->train, s->spec->seed, s->slots.samples_max,
                    2 * s->slots.count + s->spec->lanes, &s->feeder, err));
    graph_init_weights(t->graph, &t->layout, s->spec->seed, s->learner.host.weights);
    return learner_upload(&s->learner, err);
}

int solo_open(const struct trainee *t, const struct job_spec *spec, unsigned threads,
              struct solo **out, struct err *err)
{
    struct solo *s = calloc(1, sizeof *s);
    if (!s)
        return err_set(err, ERR_NO_MEMORY, "no memory to train");
    *s = (struct solo){.t = t,
                       .spec = spec,
                       .slots = trainee_slots(t, spec, threads),
                       .steps = job_steps(spec, t->train.count)};
    int rc = set_up(s, err);
    if (rc < 0) {
        solo_close(s);
        return rc;
    }
    *out = s;
    return 0;
}

void solo_close(struct solo *s)
{
    if (!s)
        return;
    feeder_close(s->feeder);
    pool_close(s->pool);
    engine_close(s->engine);
    learner_close(&s->learner);
    device_free(s->t->device, s->lane, flat_bytes(s) * s->spec->lanes);
    free(s);
}

static struct lane_request request_of(const struct solo *s, uint64_t step, unsigned lane)
{
    struct ledger_span samples =
        ledger_lane(job_ledger(s->spec, s->t->train.count), step, s->spec->lanes, lane);
    return (struct lane_request){samples.pass, samples.first, samples.count};
}

static void begin_lane(void *arg, unsigned lane, unsigned slot)
{
    struct solo *s = arg;
    float *gradient = s->lane + (size_t)lane * s->t->layout.elems;
    struct lane_request r = request_of(s, s->step, lane);
    const uint8_t *pixels, *labels;
    s->metrics[lane] = (struct lane_metrics){0};
    if (r.count == 0) {
        /* an empty lane contributes nothing, under its name */
        s->lane_rc[lane] = stream_zero(engine_stream(s->engine, 0), gradient, flat_bytes(s), NULL,
                                       &s->lane_err[lane]);
        return;
    }
    feeder_take(s->feeder, r, slot, &pixels, &labels);
    s->lane_rc[lane] =
        engine_lane_begin(s->engine, slot, pixels, labels, r.count, gradient, &s->lane_err[lane]);
}

static void end_lane(void *arg, unsigned lane, unsigned slot)
{
    struct solo *s = arg;
    if (s->lane_rc[lane] == 0 && request_of(s, s->step, lane).count > 0)
        s->lane_rc[lane] = engine_lane_end(s->engine, slot, &s->metrics[lane], &s->lane_err[lane]);
}

static void ask_ahead(struct solo *s)
{
    struct lane_request ahead[LANES_MAX];
    if (s->step + 1 >= s->steps)
        return;
    for (unsigned l = 0; l < s->spec->lanes; l++)
        ahead[l] = request_of(s, s->step + 1, l);
    feeder_ask(s->feeder, ahead, s->spec->lanes);
}

static int gather_metrics(struct solo *s, struct lane_metrics *out, struct err *err)
{
    struct lane_metrics total = {0};
    struct lane_range leaf[LANES_MAX];
    double loss[LANES_MAX];
    for (unsigned l = 0; l < s->spec->lanes; l++) {
        if (s->lane_rc[l] < 0)
            return *err = s->lane_err[l],
                   err_wrap(err, "step %llu, lane %u", (unsigned long long)s->step + 1, l);
        if (s->metrics[l].nonfinite)
            return err_set(
                err, ERR_DIVERGED,
                "the loss is NaN or infinite at step %llu in lane %u (%u of %llu samples); start a "
                "new run with a lower train.optimizer.lr or with train.optimizer.clip",
                (unsigned long long)s->step + 1, l, s->metrics[l].nonfinite,
                (unsigned long long)s->metrics[l].samples);
        leaf[l] = (struct lane_range){(uint16_t)l, (uint16_t)(l + 1)};
        loss[l] = s->metrics[l].loss_sum;
        total.correct += s->metrics[l].correct;
        total.samples += s->metrics[l].samples;
    }
    total.loss_sum = lane_sum_f64(s->spec->lanes, (struct lane_range){0, (uint16_t)s->spec->lanes},
                                  leaf, loss, s->spec->lanes);
    *out = total;
    return 0;
}

int solo_step(struct solo *s, struct lane_metrics *out, struct err *err)
{
    const struct layout *l = &s->t->layout;
    struct lane_range leaf[LANES_MAX];
    const float *part[LANES_MAX];
    TRY(engine_set_weights(s->engine, s->learner.device.weights, err));
    pool_run_halves(s->pool, s->spec->lanes,
                    (struct pool_halves){begin_lane, end_lane, s, s->slots.overlap});
    ask_ahead(s);
    TRY(gather_metrics(s, out, err));
    for (unsigned k = 0; k < s->spec->lanes; k++) {
        leaf[k] = (struct lane_range){(uint16_t)k, (uint16_t)(k + 1)};
        part[k] = s->lane + (size_t)k * l->elems;
    }
    TRY(stream_lane_sum(engine_stream(s->engine, 0), s->spec->lanes,
                        (struct lane_range){0, (uint16_t)s->spec->lanes}, leaf, part,
                        s->spec->lanes, s->learner.gradient, l->elems, NULL, err));
    float lr = (float)job_lr(&s->spec->optimizer, s->step, s->steps);
    TRY(learner_step(&s->learner, s->step, out->samples, lr, false, err));
    s->step++;
    return 0;
}

int solo_eval(struct solo *s, struct lane_metrics *out, struct err *err)
{
    if (!s->t->eval.count)
        return err_set(err, ERR_USAGE, "the spec has no data.eval");
    TRY(engine_set_weights(s->engine, s->learner.device.weights, err));
    return engine_eval(s->engine, s->t->eval.pixels, s->t->eval.labels, s->t->eval.count, out, err);
}

uint64_t solo_steps(const struct solo *s)
{
    return s->steps;
}
int solo_weights(const struct solo *s, const float **out, struct err *err)
{
    *out = s->learner.host.weights;
    return learner_download(&s->learner, err);
}
const char *solo_kernels(const struct solo *s)
{
    return engine_name(s->engine);
}
double solo_flops_per_sample(const struct solo *s)
{
    return engine_flops_per_sample(s->engine);
}
