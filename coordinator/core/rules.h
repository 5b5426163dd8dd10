/* Rules of the round protocol that the coordinator enforces; see lib/base/rule.h. */
#ifndef VIADUCT_COORDINATOR_RULES_H
#define VIADUCT_COORDINATOR_RULES_H

#include "lib/base/rule.h"

#define RULE_RECOV RULE(RECOV)   /* the log is completed from what the shards report */
#define RULE_REPORT RULE(REPORT) /* a round is committed on reports of this view only */
/* checkpoint parts are of one generation; a rollback drops open ones */
#define RULE_CKGEN RULE(CKGEN)
/* a checkpoint is decided only when the log holds every commit below it, and both are synced
 * together */
#define RULE_CKLOG RULE(CKLOG)
#define RULE_SUM RULE(SUM) /* all shards sum one cover before a round is committed */
/* a copying copy joins the in-sync set only when its primary calls it complete */
#define RULE_COMPLETE RULE(COMPLETE)
/* a record of an older generation completes no log: a rollback has annulled it */
#define RULE_GENREC RULE(GENREC)
/* a RAM segment counts only when no rollback has annulled it and the log holds its records */
#define RULE_ROLLRAM RULE(ROLLRAM)
/* a phase begins only when the checkpoint of what the one before ended with is durable */
#define RULE_PHASE RULE(PHASE)
/* a shard's newest histogram takes the place of the one before, however often it is sent */
#define RULE_HIST RULE(HIST)
/* no generation starts in RAM with what a phase ends with: its checkpoint is cut when it is made */
#define RULE_RAMEND RULE(RAMEND)
#define RULE_CHAIN RULE(CHAIN)   /* records go to primaries only */
#define RULE_DIFFER RULE(DIFFER) /* a record that differs from the log's stops the job */
/* commits run ahead of the synced log by no more than one report can carry */
#define RULE_AHEAD RULE(AHEAD)
#define RULE_FINITE RULE(FINITE) /* a sum that is not finite is not committed */
/* all shards of a round have the same settings of a trainer's own optimizer */
#define RULE_SETTINGS RULE(SETTINGS)
/* a sum that is not finite on one shard skips the round on all of them */
#define RULE_SKIPALL RULE(SKIPALL)
#define RULE_NEWVIEW RULE(NEWVIEW)     /* every start makes a new view */
#define RULE_VIEWSYNC RULE(VIEWSYNC)   /* a view is synced before anyone sees it */
#define RULE_NEWINST RULE(NEWINST)     /* a process that left a view gets a new instance */
#define RULE_PROMOTE RULE(PROMOTE)     /* only an in-sync copy becomes primary */
#define RULE_PLANFIRST RULE(PLANFIRST) /* a fresh start logs its plan before its first view */
/* a report behind the log is answered with records, whatever SUM waits for */
#define RULE_BEHIND RULE(BEHIND)
/* a job that failed is announced again by the next coordinator */
#define RULE_SAYFAIL RULE(SAYFAIL)
/* a process that is gone when its agent joins is no relaunch */
#define RULE_JOINFREE RULE(JOINFREE)
/* a coordinator that stood still moves every lease by that time */
#define RULE_ASLEEP RULE(ASLEEP)
/* of a site's agents only the first says which of its shards live */
#define RULE_HEAD RULE(HEAD)
/* a round that is committed again is no progress between deaths */
#define RULE_PROGRESS RULE(PROGRESS)
#define RULE_SNAPSHOT RULE(SNAPSHOT) /* a new snapshot of a lane is progress between deaths */
/* a job whose checkpoints are all interrupted by deaths ends */
#define RULE_CKDEATH RULE(CKDEATH)
/* an agent that beats again over the same link is joined again */
#define RULE_REBEAT RULE(REBEAT)
#define RULE_ASIDE RULE(ASIDE) /* the others go on without a site that no data reaches */

/* ---- copies of checkpoints ---- */
#define RULE_CKLATE RULE(CKLATE)   /* a site whose parts come after the decision publishes too */
#define RULE_CKSAME RULE(CKSAME)   /* such parts must equal the decided ones */
#define RULE_CKHOLD RULE(CKHOLD)   /* and the log says that the site has them */
#define RULE_CKOLDER RULE(CKOLDER) /* a manifest counts also when a newer checkpoint is decided */
#define RULE_CKROOM RULE(CKROOM)   /* a whole checkpoint is decided before it makes room */
#define RULE_CKLAST RULE(CKLAST)   /* the run ends only when no copy of its last one is under way */
#define RULE_CKFEW RULE(CKFEW)     /* people are told of a checkpoint with too few copies */
#define RULE_CKSTAYS RULE(CKSTAYS) /* a visitor's copy is no reason to roll back to an older one */
/* nor is the checkpoint that a start began with: any site may have pruned it */
#define RULE_CKSTART RULE(CKSTART)
/* a site that had a checkpoint above a rollback's base no longer counts for the older ones */
#define RULE_CKPRUNED RULE(CKPRUNED)

/* ---- own-loop runs ---- */
#define RULE_OWNCOVER RULE(OWNCOVER)   /* a cover has the lanes of the view, and no others */
#define RULE_OWNLAST RULE(OWNLAST)     /* no round follows RECORD_LAST */
#define RULE_OWNKEEP RULE(OWNKEEP)     /* no round follows MSG_KEEP */
#define RULE_OWNLOG RULE(OWNLOG)       /* MSG_KEEP and MSG_SAVED are synced before they are sent */
#define RULE_OWNAGAIN RULE(OWNAGAIN)   /* a rank that joins later gets them, too */
#define RULE_OWNMEETS RULE(OWNMEETS)   /* a meeting takes no step back */
#define RULE_OWNSTEPS RULE(OWNSTEPS)   /* only a new step is progress between deaths */
#define RULE_OWNBASE RULE(OWNBASE)     /* a rollback takes no round back */
#define RULE_OWNWAIT RULE(OWNWAIT)     /* a site that is away keeps its lane for the wait */
#define RULE_OWNSTAYS RULE(OWNSTAYS)   /* the last permanent site keeps its lane */
#define RULE_OWNSTATE RULE(OWNSTATE)   /* and so does the last one that has the state */
#define RULE_OWNCOPY RULE(OWNCOPY)     /* a durable checkpoint is at a permanent site */
#define RULE_OWNREDO RULE(OWNREDO)     /* a last step that all have lost is made again */
#define RULE_OWNBEHIND RULE(OWNBEHIND) /* and one that only joined sites have made */
#define RULE_OWNREPEAT RULE(OWNREPEAT) /* and one whose sites do not come back */
#define RULE_OWNGUEST RULE(OWNGUEST)   /* a joined site that alone has the state may restart */
#define RULE_OWNDETOUR RULE(OWNDETOUR) /* and primaries that it cannot reach move to a third site */
#define RULE_OWNFINDS RULE(OWNFINDS)   /* the wait for the last step allows for a new coordinator */
#define RULE_OWNSAVE RULE(OWNSAVE)     /* the sites save before a stop or a failure */
/* a script may take any time between two exchanges */
#define RULE_OWNSLOW RULE(OWNSLOW)
/* a job whose steps are never finite ends */
#define RULE_OWNFINITE RULE(OWNFINITE)
/* a site that finds itself faulty goes at once, if the others can spare it */
#define RULE_OWNFAULTY RULE(OWNFAULTY)

/* ---- own-loop runs with a quorum ---- */
#define RULE_GRACEQUORUM RULE(GRACEQUORUM) /* the grace begins when enough sites have given */
#define RULE_GRACETRAINS RULE(GRACETRAINS) /* a site that waits for the state is none of them */
#define RULE_GRACEWAITS RULE(GRACEWAITS)   /* no lane is lost before its end */
#define RULE_GRACEUSUAL RULE(GRACEUSUAL)   /* a site that is always slower is not late */
#define RULE_GRACEENDS RULE(GRACEENDS)     /* no round waits longer for a site that it can spare */

/* ---- own-loop runs with a hub ---- */
/* no meeting goes on while a site that is away has a later checkpoint than all who meet */
#define RULE_HUBWAITS RULE(HUBWAITS)
/* the newest checkpoint of each site is remembered, also over a resume */
#define RULE_HUBKNOWS RULE(HUBKNOWS)
#define RULE_HUBSAVES RULE(HUBSAVES) /* the last site with the state saves it before it leaves */
#define RULE_HUBFETCH RULE(HUBFETCH) /* the run ends only when the hub has its last checkpoint */
/* after a kill, a resume expects the sites whose seals may be ahead of the checkpoints */
#define RULE_HUBSEALS RULE(HUBSEALS)
/* or equal to the newest, whose only copy may be lost */
#define RULE_HUBEQUAL RULE(HUBEQUAL)
/* a rollback does not let the last site leave without its save */
#define RULE_HUBAGAIN RULE(HUBAGAIN)
#define RULE_HUBMEETS RULE(HUBMEETS) /* nor does a resume whose sites have not met yet */
/* the end does not wait for ever for a site that came too late to get the state */
#define RULE_HUBLATE RULE(HUBLATE)

/* ---- a hub that has taken over ---- */
#define RULE_TAKEABOVE RULE(TAKEABOVE) /* it counts above all earlier leaders */
/* the first meeting needs all sites that may have the newest state */
#define RULE_TAKEWAITS RULE(TAKEWAITS)
/* also with --alone, unless those who meet have the step of the mirror */
#define RULE_TAKEMIRROR RULE(TAKEMIRROR)
/* a state of an earlier leader does not stand in for a checkpoint of this one */
#define RULE_TAKEFORK RULE(TAKEFORK)
#define RULE_TAKEHEARD RULE(TAKEHEARD) /* the mirror of each site that joins counts */
#define RULE_TAKESURE RULE(TAKESURE)   /* a log that has lost its end shows no lost steps */

#endif
