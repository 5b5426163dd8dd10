/* The steps and learning rates of a spec, and whether they fit a checkpoint. */
#include <math.h>

#include "lib/base/base.h"
#include "jobs/check.h"

#define PRUNE_LR 0.1 /* of optimizer.lr */

/* ---- steps and rates ---- */
uint64_t job_steps(const struct job_spec *s, uint64_t samples)
{
    return ledger_run_steps(job_ledger(s, samples), s->steps, s->epochs);
}

uint64_t job_prune_steps(const struct job_spec *s, uint64_t samples)
{
    return s->prune.sparsity > 0 ? ledger_steps(job_ledger(s, samples), s->prune.epochs) : 0;
}

struct phases job_phases(const struct job_spec *s, uint64_t samples, struct pace pace)
{
    struct phases p = {.sparsity = s->prune.sparsity};
    phases_plan(&p, pace, job_ledger(s, samples), job_steps(s, samples),
                job_prune_steps(s, samples));
    return p;
}

double job_lr(const struct job_optim *o, uint64_t step, uint64_t total_steps)
{
    double lr = o->lr, at = total_steps > 1 ? (double)step / (double)(total_steps - 1) : 0;
    const uint64_t drops = o->schedule == SCHEDULE_STEP ? step / o->step_every : 0;
    if (o->schedule == SCHEDULE_LINEAR)
        lr = o->lr * (1 + (o->final - 1) * at);
    else if (o->schedule == SCHEDULE_COSINE)
        lr = o->lr * (o->final + (1 - o->final) * 0.5 * (1 + cos(3.14159265358979323846 * at)));
    else if (o->schedule == SCHEDULE_STEP)
        lr = o->lr * pow(o->step_factor, (double)drops);
    if (step < o->warmup) {
        double warm = o->lr * (double)(step + 1) / (double)o->warmup;
        lr = warm < lr ? warm : lr;
    }
    return lr;
}

/* The weights are near a minimum of theirs: the full rate would leave it, and the last one of a
 * long decay is too low to make up for what was cut. */
double job_prune_lr(const struct job_optim *o, uint64_t step, uint64_t total_steps)
{
    double at = total_steps > 1 ? (double)step / (double)(total_steps - 1) : 0,
           last = o->final < PRUNE_LR ? o->final : PRUNE_LR;
    return o->lr * (last + (PRUNE_LR - last) * 0.5 * (1 + cos(3.14159265358979323846 * at)));
}

/* ---- resume ---- */
int job_resume_trained(const struct job_spec *spec, const struct job_trained *t, struct err *err)
{
    if (spec->mode != MODE_LANES)
        return spec->steps && spec->steps < t->round
                   ? err_set(err, ERR_USAGE,
                             "the run has trained %llu steps already, the spec asks for %llu: "
                             "resume it with train.steps=%llu or more",
                             (unsigned long long)t->round, (unsigned long long)spec->steps,
                             (unsigned long long)t->round)
                   : 0;
    struct ledger ledger = job_ledger(spec, t->samples);
    if (!pace_is_local(t->pace))
        ledger.uneven_epochs = ledger_uneven_epochs(ledger, t->round, t->position);
    struct pace pace = phases_pace(t->pace, ledger, t->round, job_steps(spec, t->samples),
                                   job_prune_steps(spec, t->samples));
    struct phases p = job_phases(spec, t->samples, pace);
    struct round_steps next = pace_round(pace, ledger, t->round);
    uint64_t train = p.at[0].end, all = p.at[p.count - 1].end;
    unsigned long long step = next.first, steps = pace_round(pace, ledger, train).first;
    if (t->pruned && (t->round <= train || t->round > all))
        return err_set(err, ERR_USAGE,
                       "the newest checkpoint, of step %llu, is of phase prune, and by the spec "
                       "pruning takes steps %llu to %llu: resume it with the "
                       "train.steps or train.epochs and the export.prune that it had",
                       step, steps + 1, (unsigned long long)pace_round(pace, ledger, all).first);
    if (!t->pruned && t->round > train)
        return err_set(err, ERR_USAGE,
                       "the run has trained %llu steps already, the spec asks for %llu: resume it "
                       "with train.steps=%llu or more",
                       step, steps, step);
    if (next.samples.pass != t->pass || next.samples.first != t->position)
        return err_set(err, ERR_USAGE,
                       "the checkpoint of step %llu ends at sample %llu of epoch %u, but by the "
                       "spec that step ends at sample %llu: resume it with the train.batch that it "
                       "had, or start it again in another --dir",
                       step, (unsigned long long)t->position, t->pass + 1,
                       (unsigned long long)next.samples.first);
    return 0;
}
