/* The losses that `bench/slow_links.py proposals` has measured. docs/benchmarks.md has the method,
 * and a test compares both tables. */
#include <math.h>

#include "base/base.h"
#include "plan/plan_private.h"

static const struct measured {
    uint32_t every, overlap;
    bool top_k;
    double above_sync_percent;
} measured[] = {{50, 25, false, 4.0}, {200, 100, false, 4.8}, {50, 25, true, 4.3}};

static double distance(const struct measured *m, const struct plan_way *w)
{
    return m->top_k == w->top_k ? fabs(log((double)m->every / w->every)) : (double)INFINITY;
}

void plan_print_loss(const struct plan_way *w, FILE *out)
{
    const struct measured *m = measured;
    for (unsigned i = 1; i < ARRAY_LEN(measured); i++)
        if (distance(&measured[i], w) < distance(m, w))
            m = &measured[i];
    bool same = m->every == w->every && m->overlap == w->overlap;
    fprintf(out,
            "    loss against synchronous training: %+.1f %% with %s (every %u, overlap %u, %s)\n"
            "    that is for a small GPT in 3,000 steps, so compare a short run of your own; "
            "docs/manual/overlap.md shows how to lower it\n",
            m->above_sync_percent, same ? "this setting" : "the nearest measured setting", m->every,
            m->overlap, m->top_k ? "top-k" : "int4");
    if (w->every > 2 * m->every)
        fprintf(out, "    expect more loss than that: these rounds are much longer\n");
}
