#include "lib/base/training/phases.h"

#include <stddef.h>

/* The servers prune between two rounds, and the model needs further ones to recover. */
#define PRUNE_ROUNDS_MIN 4

const char *phase_name(uint8_t kind)
{
    static const char *const names[PHASE_KINDS] = {"train", "prune"};
    return kind < PHASE_KINDS ? names[kind] : "unknown";
}

struct pace phases_pace(struct pace pace, struct ledger ledger, uint64_t trained, uint64_t steps,
                        uint64_t prune_steps)
{
    uint64_t done = pace_round(pace, ledger, trained).first;
    while (pace.cut_count && pace.cut[pace.cut_count - 1] > done)
        pace.cut[--pace.cut_count] = 0;
    if (steps > done)
        pace_cut(&pace, ledger, steps);
    steps = pace_round(pace, ledger, pace_rounds(pace, ledger, steps)).first;
    uint64_t parts = prune_steps < PRUNE_ROUNDS_MIN * pace.every ? PRUNE_ROUNDS_MIN : 1;
    for (uint64_t i = 1; i <= parts; i++)
        if (steps + prune_steps * i / parts > done)
            pace_cut(&pace, ledger, steps + prune_steps * i / parts);
    return pace;
}

void phases_plan(struct phases *p, struct pace pace, struct ledger ledger, uint64_t steps,
                 uint64_t prune_steps)
{
    p->count = 1;
    p->at[0] = (struct phase){PHASE_TRAIN, pace_rounds(pace, ledger, steps)};
    if (!prune_steps)
        return;
    /* without a cut, the last round of phase train may have more steps than were asked for */
    steps = pace_round(pace, ledger, p->at[0].end).first + prune_steps;
    p->at[p->count++] = (struct phase){PHASE_PRUNE, pace_rounds(pace, ledger, steps)};
}

const struct phase *phases_find(const struct phases *p, uint64_t round, uint64_t *first)
{
    *first = 0;
    for (unsigned i = 0; i < p->count; i++) {
        if (round < p->at[i].end || i + 1 == p->count)
            return &p->at[i];
        *first = p->at[i].end;
    }
    return NULL;
}

bool phases_end(const struct phases *p, uint64_t version)
{
    for (unsigned i = 0; i < p->count; i++)
        if (p->at[i].end == version)
            return true;
    return false;
}

bool phases_masked(const struct phases *p, uint64_t round)
{
    uint64_t first;
    const struct phase *phase = phases_find(p, round, &first);
    return phase && phase->kind == PHASE_PRUNE;
}

double phases_ramp(const struct phases *p, uint64_t round)
{
    uint64_t first;
    const struct phase *phase = phases_find(p, round, &first);
    if (!phase || phase->kind != PHASE_PRUNE || round >= phase->end)
        return 0;
    uint64_t rounds = phase->end - first, ramp = rounds > 1 ? rounds / 2 : 1,
             points = ramp < PRUNE_RAMP_POINTS ? ramp : PRUNE_RAMP_POINTS;
    /* Point i of 1 to `points` is the last of the ramp's first i / points. */
    uint64_t done = round - first + 1, i = done * points / ramp;
    if (done > ramp || i == (done - 1) * points / ramp)
        return 0;
    double left = 1 - (double)i / (double)points;
    return p->sparsity * (1 - left * left * left);
}
