/* Pace: how many steps of a run each round has. A round is the steps from one exchange between the
 * sites to the next. In synchronous training it is one step. With local steps every lane makes the
 * steps of a round by itself, and then the sites exchange what changed. Pure.
 *
 * A round ends with its epoch, unless `span_epochs` is set, because a program may evaluate
 * there. */
#ifndef VIADUCT_BASE_PACE_H
#define VIADUCT_BASE_PACE_H

#include "lib/base/training/ledger.h"

#define PACE_EVERY_MAX 1000 /* so that the samples of a round fit into 32 bits */
#define PACE_GROWTH_MAX 1000
#define PACE_CUTS_MAX 32

/* every: the most steps of a round; 0 and 1: synchronous. growth: a round that begins with step s,
 * counted from 0, has s / growth steps at most, and 1 at least; 0: no such limit. The end of an
 * epoch ends a round, too, unless span_epochs is set. */
struct pace {
    uint32_t every, growth;
    bool span_epochs;
    /* Steps that begin a round, ascending, so that phases have the steps that were asked for. A run
     * that was resumed with more steps keeps its earlier ends here. */
    uint8_t cut_count;
    uint64_t cut[PACE_CUTS_MAX];
};
struct round_steps {
    uint64_t first; /* step, from 0 */
    uint32_t count;
    struct ledger_span samples; /* of all its steps; they may continue into later epochs */
};

/* How the servers apply the mean change of a round: SGD with Nesterov momentum. */
struct outer_step {
    double lr, momentum;
};
/* Short rounds are those of a new model, whose changes are large: a long memory of them made
 * training diverge. So rounds of fewer than 10 steps have half the momentum, 0.7 and 0.6 becoming
 * 0.9 and 0.3. common/local_steps/outer.py has the same rule. */
#define SHORT_ROUND_STEPS 10
static inline struct outer_step outer_of_round(struct outer_step o, uint64_t steps)
{
    bool whole = steps >= SHORT_ROUND_STEPS;
    return whole ? o : (struct outer_step){o.lr + o.momentum / 3, o.momentum / 2};
}
/* A site needs the last quarter of a round to react to a merge (docs/design/own-loop.md). */
static inline uint32_t pace_overlap_max(uint32_t steps)
{
    return 3 * steps / 4;
}
static inline uint32_t pace_every_min(uint32_t overlap)
{
    return (4 * overlap + 2) / 3;
}
static inline bool pace_is_local(struct pace p)
{
    return p.every > 1;
}
/* The steps of a round, which counts from 0; so .first is also how many steps `round` rounds
 * have. While the ledger is not known, a round is one step without samples. */
struct round_steps pace_round(struct pace p, struct ledger l, uint64_t round);
/* How many rounds hold so many steps. The last one may have steps more. */
uint64_t pace_rounds(struct pace p, struct ledger l, uint64_t steps);
/* Lets a round begin with `step`, which follows all cuts. A full list stays as it is. */
void pace_cut(struct pace *p, struct ledger l, uint64_t step);
/* Whether a decoded pace of local steps keeps the limits and the order of its cuts. */
bool pace_is_sound(const struct pace *p);

#endif
