/* The arithmetic at the start and the end of a round of local steps. */
#include <math.h>
#include <string.h>

#include "lib/optim/optim.h"

static float log_of(float v)
{
    uint32_t bits, least;
    float small = MOMENT_SMALLEST;
    memcpy(&bits, &v, sizeof bits);
    memcpy(&least, &small, sizeof least);
    return v > MOMENT_SMALLEST ? (float)(bits - least) / MOMENT_OCTAVE : 0;
}

/* l is above 0. */
static float exp_of(float l)
{
    uint32_t bits;
    float v = MOMENT_SMALLEST;
    memcpy(&bits, &v, sizeof bits);
    bits += (uint32_t)(fminf(l, MOMENT_LOG_MAX) * MOMENT_OCTAVE);
    memcpy(&v, &bits, sizeof v);
    return v;
}

void optim_convert(enum local_rule rule, float factor, const float *a, const float *b, float *to,
                   uint64_t n)
{
    for (uint64_t i = 0; rule == LOCAL_CHANGE && i < n; i++)
        to[i] = factor * (a[i] - b[i]);
    for (uint64_t i = 0; rule == LOCAL_LOG_CHANGE && i < n; i++)
        to[i] = factor * (log_of(a[i]) - b[i]);
    for (uint64_t i = 0; rule == LOCAL_SECOND_MOMENT && i < n; i++) {
        float least = factor * b[i] * b[i];
        to[i] = a[i] > 0 ? fmaxf(exp_of(a[i]), least) : least;
    }
}
