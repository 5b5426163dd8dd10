/* Rules of the round protocol that a shard enforces; see lib/base/rule.h. */
#ifndef VIADUCT_PS_RULES_H
#define VIADUCT_PS_RULES_H

#include "lib/base/rule.h"

/* a version is published only when every in-sync copy holds its record */
#define RULE_STAB RULE(STAB)
#define RULE_EPMSG RULE(EPMSG) /* messages of another view change nothing */
#define RULE_KEEP RULE(KEEP)   /* open contributions survive a view change */
#define RULE_NEST RULE(NEST)   /* nested names are held side by side */
/* the attempt is part of the name */
#define RULE_ATT RULE(ATT)
#define RULE_GENHELD RULE(GENHELD) /* a rollback voids the contributions of older generations */
/* a restarted process has no role until a view names its instance */
#define RULE_INST RULE(INST)
#define RULE_OUTRUN RULE(OUTRUN) /* rounds that outrun a copy in the making wait for it */
#define RULE_WIPE RULE(WIPE)     /* a copy that left the in-sync set is copied afresh */
/* only the envelope is fenced: a record keeps the view in which it was made */
#define RULE_ENV RULE(ENV)
/* a copy is complete only with every block at the primary's version */
#define RULE_COPYVER RULE(COPYVER)
/* a complete copy counts as a holder at once, before a view promotes it */
#define RULE_COPYSYNC RULE(COPYSYNC)
/* a copy that knows more records than a new primary tells it, before that one's round is committed
 * anew */
#define RULE_LAG RULE(LAG)
/* a name is reported only when every in-sync copy holds it */
#define RULE_HELD RULE(HELD)
/* a copy holds what it says it holds, not what the ranks of its site are to give it */
#define RULE_SAID RULE(SAID)
#define RULE_WHOLE RULE(WHOLE)   /* a name is held when all its blocks have come */
#define RULE_CHAIN RULE(CHAIN)   /* a copy takes records from its primary only */
#define RULE_DIFFER RULE(DIFFER) /* a record that differs from the one held stops the job */
/* a copy infers that all hold a record only when there are two copies in all */
#define RULE_INFER2 RULE(INFER2)
/* and only up to the version that its present primary stated */
#define RULE_INFERV RULE(INFERV)
/* a copy that skips ahead takes the last record too, with which it can cut the last checkpoint */
#define RULE_LASTREC RULE(LASTREC)
/* a copy far behind is sent the newest records, with which it can skip ahead */
#define RULE_WINDOW RULE(WINDOW)
/* an in-sync copy that missed its seeds takes blocks from its primary */
#define RULE_SEEDCOPY RULE(SEEDCOPY)
/* a primary that waits for seeds says so to who contributes */
#define RULE_NEEDSEED RULE(NEEDSEED)

/* ---- own-loop runs ---- */
/* a cover has no name of a lane that the view has taken from its site */
#define RULE_WORKING RULE(WORKING)
/* a site contributes to its own lane only, so it cannot count twice */
#define RULE_SITELANE RULE(SITELANE)
/* a copy that applies a record has the whole version: nothing of the one before is in it */
#define RULE_SUMWHOLE RULE(SUMWHOLE)

#endif
