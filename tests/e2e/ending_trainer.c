/* A trainer of four weights. Its first argument says how rank 0 misbehaves in step 10. */
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "client/viaduct.h"

enum { WEIGHTS = 4, DUE_STEP = 10, GANG_OVER = -11, MAY_PASS = -7 };

/* True for the first process that creates this file in the working directory. */
static int is_first(const char *name)
{
    int fd = open(name, O_WRONLY | O_CREAT | O_EXCL, 0600);
    return fd >= 0 && close(fd) == 0;
}

static void zeros(void *arg, uint64_t seed, float *arena)
{
    (void)arg, (void)seed;
    memset(arena, 0, WEIGHTS * sizeof *arena);
}

/* Returns an exit code, or 0 to go on. */
static int misbehave(struct viaduct *v, const char *how)
{
    if (strcmp(how, "quits") == 0)
        _exit(0);
    if (strcmp(how, "sleeps") == 0)
        printf("words in a buffer\n");
    if (!is_first("due"))
        return 0;
    if (strcmp(how, "reports") == 0)
        viaduct_fail(v, MAY_PASS, "cannot read shard 7");
    if (strcmp(how, "reports") == 0 || strcmp(how, "returns") == 0)
        return 1;
    while (strcmp(how, "sleeps") == 0)
        pause();
    for (volatile int spins = strcmp(how, "spins") == 0; spins;) {
    }
    return 0;
}

static int contribute(struct viaduct *v, const struct viaduct_step *step, struct viaduct_error *e)
{
    struct viaduct_totals totals[64] = {0};
    for (unsigned lane = step->lane_lo; lane < step->lane_hi; lane++) {
        float *gradient = viaduct_gradient(v, lane);
        uint64_t first;
        uint32_t count;
        viaduct_lane(v, lane, &first, &count);
        for (unsigned i = 0; i < WEIGHTS; i++)
            gradient[i] = step->weights[i] - (float)viaduct_sample(v, first);
        totals[lane - step->lane_lo] = (struct viaduct_totals){.samples = count, .loss_sum = 1};
    }
    return viaduct_contribute(v, totals, e);
}

int main(int argc, char **argv)
{
    static const struct viaduct_tensor tensor = {.name = "w", .dim_count = 1, .dims = {WEIGHTS}};
    struct viaduct_config config = {.size = sizeof config,
                                    .rank = -1,
                                    .incarnation = -1,
                                    .tensor = &tensor,
                                    .tensor_count = 1,
                                    .samples_per_pass = 64,
                                    .init = zeros};
    struct viaduct_error error = {0};
    struct viaduct_step step;
    struct viaduct *v = NULL;
    const char *how = argc > 1 ? argv[1] : "", *rank = getenv("VIADUCT_RANK");
    int culprit = rank && strcmp(rank, "0") == 0, code = 0;
    int rc = viaduct_join(&config, &v, &error);
    for (unsigned left = strcmp(how, "dawdles") == 0 ? 70 : 0; left > 0;)
        left = sleep(left);
    while (rc == 0 && (rc = viaduct_next(v, &step, &error)) == 0 && !step.finished) {
        code = culprit && step.step == DUE_STEP ? misbehave(v, how) : 0;
        if (code)
            break;
        rc = contribute(v, &step, &error);
    }
    viaduct_leave(v);
    if (rc < 0)
        (void)fprintf(stderr, "%s\n", error.text);
    return rc == 0 ? code : rc == GANG_OVER ? 75 : 1;
}
