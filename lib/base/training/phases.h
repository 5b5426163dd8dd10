/* Phases of a run: stretches of training with a rule of their own, over one count of rounds.
 * Pure. */
#ifndef VIADUCT_BASE_PHASES_H
#define VIADUCT_BASE_PHASES_H

#include <stdint.h>
#include "lib/base/training/pace.h"

/* prune: magnitude pruning with fine-tuning */
enum phase_kind { PHASE_TRAIN, PHASE_PRUNE, PHASE_KINDS };
#define PHASES_MAX 4
#define PRUNE_RAMP_POINTS 16 /* at most: rounds at which more weights become zero */

/* enum phase_kind; its rounds reach from the end of the one before (or 0) to `end`, which is not
 * its own */
struct phase {
    uint8_t kind;
    uint64_t end;
};
struct phases {
    uint8_t count;
    struct phase at[PHASES_MAX];
    /* of phase prune: share of the prunable weights that are zero after its ramp */
    double sparsity;
    /* by the rules of training/prune.h; false only for a phase that an earlier version began */
    bool limited;
};

const char *phase_name(uint8_t kind);
/* The pace whose rounds end with the phases of such a run. Its first `trained` rounds stay. */
struct pace phases_pace(struct pace pace, struct ledger ledger, uint64_t trained, uint64_t steps,
                        uint64_t prune_steps);
/* Of a run that makes so many steps, and then prunes in so many more; prune_steps 0: it does not.
 * sparsity stays. */
void phases_plan(struct phases *p, struct pace pace, struct ledger ledger, uint64_t steps,
                 uint64_t prune_steps);
/* The phase of a round; *first: its first round. A round past the end is of the last phase. NULL:
 * there are none. */
const struct phase *phases_find(const struct phases *p, uint64_t round, uint64_t *first);
/* Whether `version` is what a phase ends with: its checkpoint is always cut, and the next phase
 * waits until that is durable. */
bool phases_end(const struct phases *p, uint64_t version);
/* The phase is prune: weights that are exactly zero stay zero. */
bool phases_masked(const struct phases *p, uint64_t round);
/* Share of zero weights that this round's record has to make, 0 at rounds that make none. The ramp
 * is cubic and takes the first half of the phase: s(t) = sparsity * (1 - (1 - t)^3), Zhu and Gupta,
 * "To prune, or not to prune" (2017); the other half trains what is left. */
double phases_ramp(const struct phases *p, uint64_t round);

#endif
