/* Sites with `token: reusable` in the core: when may the machine that asks become the site? A
 * machine is a folder with a key. The shell knows the keys, and retires that of the predecessor. */
#ifndef VIADUCT_COORDINATOR_CORE_REPLACE_H
#define VIADUCT_COORDINATOR_CORE_REPLACE_H

#include "lib/base/rule.h"
#include "coordinator/core/core.h"

#define RULE_NEXTLIVES RULE(NEXTLIVES)   /* a machine that answers keeps its site */
#define RULE_NEXTSTARTS RULE(NEXTSTARTS) /* so does one that was just admitted */
/* the last machine with the newest steps keeps its site for the wait */
#define RULE_NEXTSTATE RULE(NEXTSTATE)
#define RULE_NEXTONLY RULE(NEXTONLY) /* the one with the only checkpoints keeps it for good */
/* so does the one with unsaved steps, unless a store or another site can go on without them */
#define RULE_NEXTLAST RULE(NEXTLAST)
#define RULE_NEXTCOPY RULE(NEXTCOPY) /* an older copy of its folder is another machine */
#define RULE_NEXTENDS RULE(NEXTENDS) /* a run ends, instead of waiting for ever for these */
#define RULE_NEXTDISK RULE(NEXTDISK) /* the checkpoints of a replaced machine no longer count */

struct applicant {
    uint8_t site;
    bool is_holder;       /* it has the site's only valid key */
    bool has_predecessor; /* another key of the site is valid */
    bool is_requeued;     /* Slurm may have lost an earlier start that still runs in its folder */
    bool changes_over;    /* it was this site under the leader before */
    uint64_t brought_step, stored_step; /* newest checkpoint on its disk, and in a store; or 0 */
};

enum admission {
    ADMIT_NOW,
    ADMIT_TAKEN,  /* another machine is the site */
    ADMIT_LATER,  /* that one is silent, and a deadline runs */
    ADMIT_NEEDED, /* that one has the state, and the spec waits for ever */
    ADMIT_OVER,   /* the run has ended */
};

/* Decides whether a machine may become a site. It asks every second or so, until it is admitted. */
enum admission core_on_applicant(struct core *c, uint64_t now_ms, const struct applicant *a,
                                 struct core_out *out);
/* Whether the deadline after ADMIT_LATER ends the run, and does not admit the machine. */
bool core_holder_stays(const struct core *c, const struct applicant *a);
/* Gives the site to the machine. Call it after ADMIT_NOW, once no other key of the site works. */
void core_on_admitted(struct core *c, uint64_t now_ms, const struct applicant *a,
                      struct core_out *out);

bool core_site_answers(const struct core *c, unsigned site);
bool core_site_has_left(const struct core *c, unsigned site);
/* Whether its agent has not yet found this new coordinator, and would miss a STOP. */
bool core_site_reconnects(const struct core *c, unsigned site);
/* Whether only this site can save a hub's newest steps, and no other site waits for it. */
bool core_site_is_alone(const struct core *c, unsigned site);
bool core_site_is_awaited(const struct core *c, unsigned site);      /* for its checkpoint */
bool core_site_hands_over(const struct core *c, unsigned site);      /* somebody still lacks it */
void core_doubt_seals(struct core *c, const struct process_id *who); /* it has come or gone */
bool core_is_new(const struct core *c); /* agents are still on their way to this coordinator */

/* Of one site, inside the core. Not logged: the next coordinator waits anew. */
struct succession {
    uint64_t admitted_ms, reserved_ms; /* reserved: how long that machine may take to join */
    uint64_t first_asked_ms, asked_ms; /* of machines that wait because of the state */
    uint32_t saved_by;                 /* the launch of its ranks that last reported a checkpoint */
    bool has_restarted;                /* so it may have lost its seals */
    bool has_trained; /* with its present agents; seals outlive a restart of its ranks */
};

#endif
