/* With --local: own-loop runs with local steps and a quorum. One step stands for a whole round.
 * Sites follow, drop rounds, vote and roll back, and the run's record is replayed. */
#ifndef VIADUCT_TESTS_SIM_LOCAL_H
#define VIADUCT_TESTS_SIM_LOCAL_H

#include "tests/sim/script.h"

/* ---- rules: following ---- */
#define RULE_FOLLOWHASH RULE(FOLLOWHASH)   /* the rest has the tensors whose hashes differ */
#define RULE_FOLLOWASIDE RULE(FOLLOWASIDE) /* nobody meets for a site that has not caught up */
#define RULE_FOLLOWLACKS RULE(FOLLOWLACKS) /* a follower's totals say that it lacks the state */
#define RULE_FOLLOWSINCE RULE(FOLLOWSINCE) /* its base is not older than its first round */
#define RULE_FOLLOWSKIP RULE(FOLLOWSKIP)   /* it skips the kept rounds that the base contains */
#define RULE_FOLLOWALONE RULE(FOLLOWALONE) /* it goes to a meeting when nobody trains */
#define RULE_FOLLOWASKS RULE(FOLLOWASKS)   /* the others save a base when it asks */
#define RULE_FOLLOWHEARD RULE(FOLLOWHEARD) /* it asks again if a sum has its older note */
#define RULE_FOLLOWAGAIN RULE(FOLLOWAGAIN) /* a broken transfer begins again */
#define RULE_FOLLOWBACK RULE(FOLLOWBACK)   /* after a rollback it needs a new base */
#define RULE_FOLLOWVOID RULE(FOLLOWVOID)   /* and after a round that may be void */
#define RULE_FOLLOWAFTER RULE(FOLLOWAFTER) /* its first seal names the state of its entry */
#define RULE_SEALFROM RULE(SEALFROM)       /* also if that is a checkpoint, which it may replace */
#define RULE_FOLLOWMET RULE(FOLLOWMET)     /* it goes on if its older note has ended a meeting */
/* ---- samples ---- */
#define RULE_DEALAGAIN RULE(DEALAGAIN)   /* the samples of a site that a merge lacks stay open */
#define RULE_DEALANEW RULE(DEALANEW)     /* after a meeting, all its sites get samples */
#define RULE_DROPCOUNTS RULE(DROPCOUNTS) /* those of a dropped round count as skipped */
#define RULE_BACKCOUNTS RULE(BACKCOUNTS) /* and those since the copy of a rollback */
/* ---- faulty sites ---- */
#define RULE_DROPZERO RULE(DROPZERO)   /* a faulty site gives a change of zero */
#define RULE_DROPVOID RULE(DROPVOID)   /* nobody applies a sum in which one site has exploded */
#define RULE_DROPTHIRD RULE(DROPTHIRD) /* a site leaves in its third faulty round in a row */
#define RULE_DROPALL RULE(DROPALL)     /* a round in which all fail counts against none */
#define RULE_DROPOWN RULE(DROPOWN)     /* a site does not take another's strikes with its state */
#define RULE_VOTEMOST RULE(VOTEMOST)   /* the weights of the majority win */
#define RULE_VOTESTOPS RULE(VOTESTOPS) /* very different weights without a majority end the run */
#define RULE_VOTEGONE RULE(VOTEGONE)   /* nobody takes a copy that lacks its source */
/* ---- rollbacks ---- */
#define RULE_BACKOLDER RULE(BACKOLDER)   /* a spike puts the older of two copies back */
#define RULE_BACKSEALED RULE(BACKSEALED) /* the copies are part of each seal */
#define RULE_BACKENDS RULE(BACKENDS)     /* too many rollbacks to one copy end the run */
/* ---- the record ---- */
#define RULE_PLAYLACKS RULE(PLAYLACKS) /* in a replay, a site misses what the record says */
#define RULE_PLAYBASE RULE(PLAYBASE)   /* it follows from the recorded base */
#define RULE_PLAYLATER RULE(PLAYLATER) /* a base is never from before its site was missed */
#define RULE_PLAYTAKEN RULE(PLAYTAKEN) /* the record names who takes another's state */
#define RULE_PLAYNAMED RULE(PLAYNAMED) /* a restart goes on only from the state so named */
#define RULE_PLAYDONOR RULE(PLAYDONOR) /* in a replay, that site gives it */
#define RULE_PLAYWHOSE RULE(PLAYWHOSE) /* and the base is of the recorded site too */
#define RULE_PLAYSAVED RULE(PLAYSAVED) /* which has saved it before it is lost */
#define RULE_PLAYFRESH RULE(PLAYFRESH) /* a site that must take a state forgets its own */
#define RULE_PLAYDROPS RULE(PLAYDROPS) /* a replay drops the recorded rounds */

/* A campaign fails if one of these has become too rare. */
enum situation {
    SEEN_GRACE,
    SEEN_ENTRY,
    SEEN_TWO_FOLLOWERS,
    SEEN_MISTAKE,
    SEEN_REFUSAL,
    SEEN_DONOR_LOST,
    SEEN_LEFT_ALONE,
    SEEN_FOLLOWED_BACK,
    SEEN_REPLACED,
    SEEN_DEALT_AGAIN,
    SEEN_DROP,
    SEEN_VOID,
    SEEN_SENT_AWAY,
    SEEN_ALL_FAIL,
    SEEN_OUTVOTED,
    SEEN_NO_MAJORITY,
    SEEN_ROLLBACK,
    SEEN_LAST_ROLLBACK,
    SEEN_REPLAY,
    SEEN_REPLAYED_ENTRY,
    SEEN_REPLAYED_RESUME,
    SITUATIONS
};

enum drift { DRIFT_NONE, DRIFT_NEAR, DRIFT_FAR }; /* far: a different model */

struct local {
    bool on, rolls_back;
    uint32_t faulty[SCRIPT_SITES]; /* steps in which its machine computes NaN, a bit for each */
    uint32_t explodes;             /* of those: the weights stay finite */
    uint32_t bad_data;             /* steps too */
    unsigned unseen_steps;         /* until the loss shows them */
    struct {
        enum drift size;
        unsigned site, step;
    } drift;
    bool must_stop;               /* the sites have rightly ended the run for good */
    const struct state *recorded; /* in a replay: the last state of the recorded run */
    struct state last;
    uint32_t seen; /* situations, a bit for each */
};

/* local.c */
void local_knobs(struct world *w);
void local_saw(struct world *w, enum situation situation);
bool local_report(const uint64_t seen[SITUATIONS], uint64_t seeds, const char *prefix);
bool local_preempts(struct world *w, struct proc *p); /* true: the script is dead */
void local_published(struct world *w, const struct node *sum);

/* local_following.c */
bool following_stays_out(const struct world *w, const struct node *sum, unsigned site);
uint8_t following_leaders(const struct world *w, const struct node *sum); /* sites that train */
bool following_hear(const struct world *w, const struct node *sum); /* true: a base is wanted */
void following_begin(struct world *w, struct proc *p, script_next *then);
void following_drop_useless(struct world *w, struct proc *p, const struct agenda *a);
void following_trade_rest(struct world *w, struct proc *p);

/* local_health.c. With a process, false means that its script has raised an exception. */
bool health_give(struct world *w, struct proc *p, struct note *note);
bool health_merged(struct world *w, struct proc *p);
bool health_is_void(const struct world *w, const struct node *sum);
void health_met(struct state *state);
void health_restored(struct world *w, struct proc *p); /* before the state becomes the site's own */
bool health_vote(struct world *w, struct proc *p);     /* sets script.source */
void health_copied(struct world *w, struct proc *p);
bool health_window(struct world *w, struct proc *p);
void health_tell_failure(struct world *w, struct proc *p);

/* local_record.c. All but the first three answer only in a replay. */
unsigned record_step(const struct note *note);
void record_hear(struct world *w, struct proc *p);
void record_met(struct world *w, struct proc *p);
void record_follow(const struct world *w, struct state *state);
bool record_lacks(const struct world *w, const struct note *note);
uint8_t record_admits(const struct world *w, const struct script *s);
int record_next_base(const struct world *w, unsigned site, unsigned step); /* -1: none */
int record_base_donor(const struct world *w, unsigned site, unsigned step);
int record_donor(const struct world *w, const struct node *meeting, unsigned site); /* or -1 */
bool record_can_be_replayed(const struct state *last);
void record_end(struct world *w);

#endif
