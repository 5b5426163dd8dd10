/* A trainer that appends "step lane pass sample..." for each lane to the file `samples` beside the
 * run directory. It also compiles with the first release's viaduct.h, and shows the upgrade. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/viaduct.h"

enum { SAMPLES = 330, BINS = 16, LANES = 4, ARENA_FLOATS = 128 };

static void first_weights(void *arg, uint64_t seed, float *arena)
{
    arena[0] = *(const float *)arg + (float)seed;
}

static struct viaduct_config make_config(void)
{
    static float first = 0.5f;
    static struct viaduct_tensor t[] = {{.name = "weight", .dim_count = 1, .dims = {BINS}},
                                        {.name = "mean", .dim_count = 1, .dims = {BINS}}};
    struct viaduct_config c = {.run_dir = getenv("VIADUCT_RUN"),
                               .rank = -1,
                               .incarnation = -1,
                               .tensor = t,
                               .tensor_count = 2,
                               .samples_per_pass = SAMPLES,
                               .init = first_weights,
                               .arg = &first};
#if VIADUCT_API_VERSION >= 1
    c.size = sizeof c;
    t[1].flags = VIADUCT_STATE;
#else
    t[1].state = true;
#endif
    return c;
}

static int train_lane(struct viaduct *v, const struct viaduct_step *step, uint32_t lane,
                      struct viaduct_totals *totals, FILE *log, struct viaduct_error *error)
{
    static float gradients[LANES][ARENA_FLOATS];
    float weights[ARENA_FLOATS], *gradient = gradients[lane];
    uint64_t first, first_ahead;
    uint32_t count, count_ahead, pass;
    viaduct_lane(v, lane, &first, &count);
    viaduct_lane_ahead(v, step->step, lane, &pass, &first_ahead, &count_ahead);
    int rc = viaduct_fetch_weights(v, (struct viaduct_memory){weights, 0, NULL}, error);
    if (rc < 0)
        return rc;
    if (pass != step->pass || first_ahead != first || count_ahead != count || first < step->first ||
        first + count > step->first + step->count || step->count > viaduct_batch(v) ||
        step->step >= step->steps || weights[0] != step->weights[0] || !viaduct_gradient(v, lane)) {
        viaduct_fail(v, -3, "the library contradicts itself");
        return -3;
    }
    memset(gradient, 0, sizeof gradients[lane]);
    *totals = (struct viaduct_totals){.samples = count};
    fprintf(log, "%llu %u %u", (unsigned long long)step->step, lane, pass);
    for (uint32_t i = 0; i < count; i++) {
        uint64_t sample = viaduct_sample(v, first + i);
        float miss = weights[sample % BINS] - (float)sample;
        gradient[viaduct_offset(v, 0) + sample % BINS] += miss;
        gradient[viaduct_offset(v, 1) + sample % BINS] += (float)sample;
        totals->loss_sum += (double)(miss * miss);
        fprintf(log, " %llu", (unsigned long long)sample);
    }
    fprintf(log, "\n");
    fflush(log);
    return viaduct_put_gradient(v, lane, (struct viaduct_memory){gradient, 0, NULL}, error);
}

int main(void)
{
    const struct viaduct_config config = make_config();
    struct viaduct_error error;
    struct viaduct_step step;
    struct viaduct_totals totals[LANES];
    struct viaduct *v = NULL;
    char path[4096];
    (void)snprintf(path, sizeof path, "%s/../samples", config.run_dir ? config.run_dir : ".");
    FILE *log = fopen(path, "a");
    if (!log)
        return 1;
    int rc = viaduct_join(&config, &v, &error);
    if (rc == 0 && (viaduct_elements(v) > ARENA_FLOATS || viaduct_lanes(v) != LANES))
        abort();
    while (rc == 0 && (rc = viaduct_next(v, &step, &error)) == 0 && !step.finished) {
        for (uint32_t lane = step.lane_lo; rc == 0 && lane < step.lane_hi; lane++)
            rc = train_lane(v, &step, lane, &totals[lane - step.lane_lo], log, &error);
        viaduct_data_wait(v, 0);
        rc = rc < 0 ? rc : viaduct_contribute(v, totals, &error);
    }
    viaduct_leave(v);
    fclose(log);
    if (rc < 0)
        fprintf(stderr, "samples_trainer: %.700s\n", error.text);
    return rc == 0 ? 0 : rc == -11 ? 75 : 1;
}
