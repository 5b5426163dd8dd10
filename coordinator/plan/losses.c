/* The local steps that a plan may propose for an own loop: those whose loss `bench/quality.py
 * proposals` has measured. A test compares this table with that of docs/benchmarks.md. */
#include <inttypes.h>
#include <stdio.h>

#include "lib/base/base.h"
#include "coordinator/plan/plan_private.h"

const struct plan_way plan_measured[PLAN_MEASURED] = {
    {.every = 30, .overlap = 15, .encoding = ENCODING_INT4, .above_sync_percent = 0.4},
    {.every = 100, .overlap = 50, .encoding = ENCODING_INT4, .above_sync_percent = 0.7},
    {.every = 200, .overlap = 100, .encoding = ENCODING_INT4, .above_sync_percent = 1.1},
    {.every = 100, .overlap = 50, .top_k = true, .above_sync_percent = 7.2}};

#define MEASURED_STEPS 4500U /* of those runs */
#define LONG_EPOCH_ROUNDS 4U /* as for `outer: auto` */

static void print_unlike_runs(const struct run_plan *p, FILE *out)
{
    const uint64_t epoch = ledger_epoch_steps(p->ledger);
    if (epoch < p->steps && epoch / LONG_EPOCH_ROUNDS < p->link.best.every)
        fprintf(out,
                "    that figure does not hold for this run: its epochs of %" PRIu64
                " steps cut the rounds short\n",
                epoch);
    if (p->steps && p->steps < MEASURED_STEPS / 2)
        fprintf(out,
                "    that figure does not hold for a run of %" PRIu64
                " steps: few rounds can cost several percent\n",
                p->steps);
}

void plan_print_loss(const struct run_plan *p, FILE *out)
{
    const struct plan_way *w = &p->link.best;
    fprintf(out,
            "    loss against synchronous training: %+.1f %% with this setting\n"
            "    that is for a tiny GPT at two sites, in one epoch of %u steps; other models and "
            "shorter runs can lose more (docs/benchmarks.md), so compare a run of your own\n"
            "    the figure is an estimate; single runs differ by up to a percentage point\n",
            w->above_sync_percent, MEASURED_STEPS);
    print_unlike_runs(p, out);
    if (w->hiding_steps > w->overlap)
        fprintf(out,
                "    an exchange takes %u steps, and so long an overlap has no measured loss; "
                "more gradient accumulation also hides it\n",
                w->hiding_steps);
}
