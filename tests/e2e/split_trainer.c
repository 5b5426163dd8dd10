/* An example: several ranks hold one model together. Each has some columns of a matrix, and all
 * have the same bias. The model learns the mean of its samples, so the ranks need not talk to each
 * other. The spec's `parallel` gives their number. Variables:
 *   TRAINER_RANKS    ranks per model, as in the spec; default 1
 *   TRAINER_DEVICE   viaduct_config.device
 *   TRAINER_MISTAKE  for tests: `gives`, `first` or `part` leaves that field at zero */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/viaduct.h"

#define ROWS 300
#define COLUMNS 500

enum { MATRIX, BIAS, SCALE, TENSORS };
static const struct viaduct_tensor tensors[] = {
    {.name = "matrix", .dim_count = 2, .dims = {ROWS, COLUMNS}},
    {.name = "bias", .dim_count = 1, .dims = {COLUMNS}},
    {.name = "scale", .dim_count = 1, .dims = {1}}};
static struct viaduct_part parts[TENSORS];
static struct viaduct *v;

static int number(const char *variable)
{
    const char *text = getenv(variable);
    return text ? (int)strtol(text, NULL, 10) : 1;
}

static bool mistake(const char *field)
{
    const char *text = getenv("TRAINER_MISTAKE");
    return text && strcmp(text, field) == 0;
}

static void split(int position, int ranks)
{
    uint64_t first = COLUMNS * position / ranks, end = COLUMNS * (position + 1) / ranks;
    parts[MATRIX] = (struct viaduct_part){.first = {0, mistake("first") ? 0 : first},
                                          .count = {ROWS, end - first},
                                          .gives = !mistake("gives")};
    parts[BIAS] = (struct viaduct_part){.count = {COLUMNS}, .gives = position == 0};
    parts[SCALE] = (struct viaduct_part){.count = {position == 0}, .gives = true};
}

/* init fills whole tensors in the flat arena. */
static void init(void *arg, uint64_t seed, float *arena)
{
    (void)arg;
    arena[viaduct_offset(v, SCALE)] = (float)seed;
}

/* Weights and gradient are part arenas. */
static void compute(uint32_t lane, const float *weights, float *gradient,
                    struct viaduct_totals *totals)
{
    uint64_t first;
    uint32_t count;
    viaduct_lane(v, lane, &first, &count);
    *totals = (struct viaduct_totals){.samples = count};
    for (uint32_t t = 0; t < TENSORS; t++) {
        const struct viaduct_part *p = &parts[t];
        uint64_t at = viaduct_part_offset(v, t), last = tensors[t].dim_count - 1;
        for (uint64_t row = 0; row < (last ? p->count[0] : 1); row++)
            for (uint64_t column = p->first[last]; column < p->first[last] + p->count[last];
                 column++, at++)
                gradient[at] = (float)count * weights[at] -
                               (float)((viaduct_sample(v, first) + 7 * row + column) % 23) / 3;
    }
}

static int train(float *weights, float *gradient, struct viaduct_error *error)
{
    struct viaduct_step step;
    struct viaduct_totals totals[64];
    int rc;
    while ((rc = viaduct_next(v, &step, error)) == 0 && !step.finished) {
        rc = viaduct_fetch_weights(v, (struct viaduct_memory){.pointer = weights}, error);
        for (uint32_t lane = step.lane_lo; lane < step.lane_hi && rc == 0; lane++) {
            compute(lane, weights, gradient, &totals[lane - step.lane_lo]);
            rc = viaduct_put_tensors(v, lane, MATRIX, 2,
                                     (struct viaduct_memory){.pointer = gradient}, error);
            /* An empty part needs no memory. */
            float *scale = parts[SCALE].count[0] ? gradient + viaduct_part_offset(v, SCALE) : NULL;
            if (rc == 0)
                rc = viaduct_put_tensors(v, lane, SCALE, 1,
                                         (struct viaduct_memory){.pointer = scale}, error);
            viaduct_lane_done(v, lane);
        }
        if (rc < 0 || (rc = viaduct_contribute(v, totals, error)) < 0)
            break;
    }
    return rc;
}

int main(void)
{
    static float weights[2 * ROWS * COLUMNS], gradient[2 * ROWS * COLUMNS];
    struct viaduct_error error;
    int ranks = number("TRAINER_RANKS");
    split(number("VIADUCT_RANK") % ranks, ranks);
    struct viaduct_config config = {.size = sizeof config,
                                    .rank = -1,
                                    .incarnation = -1,
                                    .tensor = tensors,
                                    .tensor_count = TENSORS,
                                    .samples_per_pass = 4096,
                                    .init = init,
                                    .lanes_at_once = 1,
                                    .model_ranks = (uint32_t)ranks,
                                    .part = ranks > 1 && !mistake("part") ? parts : NULL,
                                    .device = getenv("TRAINER_DEVICE")};
    int rc = viaduct_join(&config, &v, &error);
    if (rc == 0)
        rc = train(weights, gradient, &error);
    if (rc < 0)
        fprintf(stderr, "split_trainer: %s\n", error.text);
    if (rc == -2)
        viaduct_fail(v, -3, error.text);
    viaduct_leave(v);
    return rc == 0 ? 0 : rc == -11 ? 75 : 1;
}
