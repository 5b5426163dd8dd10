/* The model of takeovers; see takeover.c. */
#ifndef VIADUCT_TESTS_SIM_MODEL_TAKEOVER_H
#define VIADUCT_TESTS_SIM_MODEL_TAKEOVER_H

#include <stdint.h>

/* The first four are those of core/rules.h. TAKESITE: a leader's number contains its site.
 * TAKEPROMISE: a site never follows a lower leader again. TAKESTEPS: see ../script.h. */
#define TAKEOVER_RULES(X) \
    X(TAKEABOVE) X(TAKEWAITS) X(TAKEMIRROR) X(TAKEFORK) X(TAKESITE) X(TAKEPROMISE) X(TAKESTEPS)
#define TAKEOVER_RULE(name) name,
enum takeover_rule { TAKEOVER_RULES(TAKEOVER_RULE) TAKEOVER_RULE_COUNT };

/* steps (at most 4) and faults of all leaders together; seals of each */
struct takeover_bound {
    uint8_t steps, seals, faults;
};
/* rules: a bit for each that holds. Returns the violation, or NULL. */
const char *takeover_explore(struct takeover_bound bound, unsigned rules, uint64_t *states);

#endif
