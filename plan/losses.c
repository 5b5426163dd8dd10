/* The local steps that a plan may propose for an own loop: those whose loss `bench/quality.py
 * proposals` has measured. A test compares this table with that of docs/benchmarks.md. */
#include <stdio.h>

#include "base/base.h"
#include "plan/plan_private.h"

const struct plan_way plan_measured[PLAN_MEASURED] = {
    {.every = 30, .overlap = 15, .encoding = ENCODING_INT4, .above_sync_percent = -0.3},
    {.every = 100, .overlap = 50, .encoding = ENCODING_INT4, .above_sync_percent = 0.0},
    {.every = 200, .overlap = 100, .encoding = ENCODING_INT4, .above_sync_percent = 0.4},
    {.every = 100, .overlap = 50, .top_k = true, .above_sync_percent = 6.5}};

void plan_print_loss(const struct plan_way *w, FILE *out)
{
    fprintf(out,
            "    loss against synchronous training: %+.1f %% with this setting\n"
            "    that is for a tiny GPT at two sites, in one long epoch; other models can lose "
            "more (docs/benchmarks.md), so compare a run of your own\n",
            w->above_sync_percent);
    if (w->hiding_steps > w->overlap)
        fprintf(out,
                "    an exchange takes %u steps, and so long an overlap has no measured loss; "
                "more gradient accumulation also hides it\n",
                w->hiding_steps);
}
