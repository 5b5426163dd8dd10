/* Rules of publishing, loading and pruning; see lib/base/rule.h. */
#ifndef VIADUCT_CKPT_RULES_H
#define VIADUCT_CKPT_RULES_H

#include "lib/base/rule.h"

#define RULE_PUBOK RULE(PUBOK)         /* a site says yes only when its manifest is in place */
#define RULE_PUBROOM RULE(PUBROOM)     /* a void or damaged manifest makes room */
#define RULE_PUBEND RULE(PUBEND)       /* the wait for another site's manifest ends */
#define RULE_PUBOWN RULE(PUBOWN)       /* at once, if the site has parts of its own to publish */
#define RULE_PUBGEN RULE(PUBGEN)       /* only a folder of the right generation is copied */
#define RULE_PUBKNOWN RULE(PUBKNOWN)   /* a site prunes only for a copy that the log knows of */
#define RULE_LOADGEN RULE(LOADGEN)     /* only a folder of the right generation is loaded */
#define RULE_LOADWAIT RULE(LOADWAIT)   /* a reader waits for a manifest that may come */
#define RULE_LOADEND RULE(LOADEND)     /* but not for ever */
#define RULE_LOADNEXT RULE(LOADNEXT)   /* another copy stands in for one that cannot be read */
#define RULE_KEEPTRAIN RULE(KEEPTRAIN) /* the checkpoint at the end of phase train stays */
#define RULE_KEEPASKED RULE(KEEPASKED) /* checkpoints above the one just published do not count */
#define RULE_KEEPPARTS RULE(KEEPPARTS) /* a folder with parts of a newer generation stays */

#endif
