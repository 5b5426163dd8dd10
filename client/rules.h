/* Rules of the round protocol that a rank enforces; see lib/base/rule.h. */
#ifndef VIADUCT_CLIENT_RULES_H
#define VIADUCT_CLIENT_RULES_H

#include "lib/base/rule.h"

#define RULE_EPPULL RULE(EPPULL)   /* answers of another view are dropped */
#define RULE_GENPULL RULE(GENPULL) /* answers of another generation are dropped */
#define RULE_VOID RULE(VOID)       /* a new view makes what was pulled under an older one void */
/* weights stay as they are while other ranks vote, and while the trainer computes */
#define RULE_STILL RULE(STILL)
#define RULE_LEVEL RULE(LEVEL) /* a step begins when all ranks of the gang hold one version */
/* a stop keeps no rank from the version that the run ends with */
#define RULE_LASTW RULE(LASTW)
#define RULE_NEWEST RULE(NEWEST) /* of two views that ranks heard of, the newer one's lanes count */
/* sums are those of one round: a newer version than theirs ends them */
#define RULE_OVER RULE(OVER)
#define RULE_AGAIN RULE(AGAIN) /* under a new view sums are offered again */
#define RULE_TURN RULE(TURN)   /* a gang that opens anew gives its sums new names */
/* with other lanes it computes the open round again */
#define RULE_BACK RULE(BACK)
#define RULE_SNAPVER RULE(SNAPVER) /* a snapshot belongs to one version of the weights */
#define RULE_SNAPGEN RULE(SNAPGEN) /* a rollback voids the snapshots of later versions */
#define RULE_SNAPTWO RULE(SNAPTWO) /* a snapshot never overwrites the newest one */

#endif
