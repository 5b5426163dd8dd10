/* Own-loop runs with a hub (placement.hub) in the core. Without one, each function does nothing. */
#ifndef VIADUCT_COORDINATOR_CORE_HUB_H
#define VIADUCT_COORDINATOR_CORE_HUB_H

#include "coordinator/core/core_own.h"
#include "coordinator/core/core_replace.h"

enum { HUB_SITE = 0 };

/* Nothing here is logged. Sets of sites have a bit for each. */
struct hub {
    uint64_t started_ms; /* of this coordinator */
    uint64_t drained_ms; /* of the first site in `leaving` */
    uint8_t leaving;     /* they were drained, and save first */
    uint8_t named;       /* an event has said that the run waits for their checkpoints */
    uint8_t bad_copies;  /* of the last checkpoint, that could not be fetched */
    bool has_begun;      /* after a takeover, the step was compared with the mirror */
    bool saw_step;       /* own.step is of a commit that this coordinator has made */
    char site_name[SITES_LIMIT][64];           /* of the newest plan in the log */
    struct succession succession[SITES_LIMIT]; /* also without a hub */
};

/* Returns the step of the site's newest checkpoint; 0: none. */
uint64_t hub_newest_at(const struct core *c, unsigned site);
bool hub_remembers(const struct core *c, const struct own_copies *k); /* it is some site's newest */
struct own_entry hub_beginning(const struct core *c);                 /* of a fresh start */
void hub_forget(struct core *c, const struct own_entry *e);           /* OWN_GONE */

/* Moves the sites' copies to their numbers in a plan that begins or is replayed (core_sites.c). */
void hub_follow_sites(struct core *c, const struct msg_plan *plan);

/* Returns the committed step. Until a resume has made one, that of the start before it. */
uint64_t hub_sealed_step(const struct core *c);
uint8_t hub_holders(const struct core *c); /* sites that have that step */

/* Returns the sites without a lane for whose checkpoints the open round must wait. */
uint8_t hub_awaited(const struct core *c);
/* Returns the sites with the last checkpoint, while the hub lacks it. */
uint8_t hub_needs(const struct core *c);
void hub_fetched(struct core *c, struct core_out *out, const struct msg_saved *m, bool site_failed);

void hub_lost_state(struct core *c, unsigned site); /* it has at most its checkpoints */
/* Whether no other site that could go on has the committed step. */
bool hub_depends_on(const struct core *c, unsigned site);
void hub_give_up(struct core *c, struct core_out *out, unsigned site);
/* Keeps a drained site while the hub needs it. False: the site may be sent away at once. */
bool hub_drains(struct core *c, struct core_out *out, unsigned site);
bool hub_pauses(const struct core *c); /* commits have ended only until a site has saved */
void hub_go_on(struct core *c, struct core_out *out);
void hub_progress(struct core *c, struct core_out *out); /* after each event */

/* Raises the view's numbers above those of earlier leaders. This and the next, in core_takeover.c,
 * change nothing without a takeover. `offered` is totals.offered. */
void takeover_raise(const struct core *c, struct view *old); /* the view before the first */
/* Whether a start with `wait: forever` waits for it. The site that was lost may never come. */
bool takeover_expects(const struct core *c, unsigned site);
/* Returns the step to compare with the checkpoints that this hub knows. */
uint64_t takeover_offered(const struct core *c, uint64_t offered);
uint8_t takeover_needs(const struct core *c, uint64_t offered); /* sites, for a meeting */
void takeover_give_up(struct core *c, unsigned site);
void takeover_name(struct core *c, struct core_out *out, unsigned site); /* that it is needed */
void takeover_progress(struct core *c, struct core_out *out);

#endif
