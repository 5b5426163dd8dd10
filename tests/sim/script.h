/* Own-loop runs in the simulator. The gang is a script, and a model of what python/viaduct/loop/
 * does for it: seals, the journal, meetings and checkpoints.
 *
 * A site's state is a hash chain over the sums, and a second chain that only it has, like its
 * random generators. Block i of the layout is the note of site i, and holds the note's number. */
#ifndef VIADUCT_TESTS_SIM_SCRIPT_H
#define VIADUCT_TESTS_SIM_SCRIPT_H

#include <stdint.h>

#include "lib/base/rule.h"
#include "lib/net/msg.h"
#include "tests/sim/excuses.h"

/* ---- the rules of the seal ---- */
#define RULE_SEALFIRST RULE(SEALFIRST) /* a seal is whole before its site contributes again */
/* the slot that the last committed contribution named is not overwritten */
#define RULE_SEALKEPT RULE(SEALKEPT)
/* nor after a restart from the other slot, which no commit has named yet */
#define RULE_SEALOLDER RULE(SEALOLDER)
#define RULE_SEALGEN RULE(SEALGEN)   /* a site goes on alone only from a seal of this generation */
#define RULE_JOURNAL RULE(JOURNAL)   /* a sum is in the journal before its site contributes again */
#define RULE_TOOKPART RULE(TOOKPART) /* a site goes on only with sums that have its note */
#define RULE_RUNNING RULE(RUNNING)   /* in a meeting, the state of the sites that train wins */
/* otherwise one that all its sites still hold, though some have a newer one */
#define RULE_COMMON RULE(COMMON)
#define RULE_LATECOMER RULE(LATECOMER) /* if the sites of the newest state hold it too */
#define RULE_DRAINSAVE RULE(DRAINSAVE) /* and if no drained site has a newer one */
/* or the first state of the script, in place of a seal of step 0 that only some hold */
#define RULE_FIRST RULE(FIRST)
/* a site that restarts right after a meeting goes on from its conclusion */
#define RULE_CONCLUDED RULE(CONCLUDED)
#define RULE_ANYROUND RULE(ANYROUND) /* also if the journal still has rounds from before it */
/* a site that cannot reach the last round says so, for no meeting will follow */
#define RULE_TOOLATE RULE(TOOLATE)
/* MSG_KEEP saves the seal that the last commit named, not the newest */
#define RULE_KEEPNAMED RULE(KEEPNAMED)
/* and leaves the last step to the script only if the last round is committed */
#define RULE_KEEPLEFT RULE(KEEPLEFT)
/* a last seal that a meeting hands on does not tell the coordinator that the site has ended */
#define RULE_ENDSHERE RULE(ENDSHERE)
/* in a meeting, the states of a site that the same round follows count as one */
#define RULE_ONEROUND RULE(ONEROUND)
/* and a seal names the one before it, which a kill may have torn */
#define RULE_SEALAFTER RULE(SEALAFTER)
/* what an earlier leader trained without a site does not replace later steps of that site */
#define RULE_TAKESTEPS RULE(TAKESTEPS)
#define RULE_TAKECOPY RULE(TAKECOPY)   /* also if that site has handed them on, and left */
#define RULE_STOREASKS RULE(STOREASKS) /* a site asks the store before it gets ready */
#define RULE_STOREANY RULE(STOREANY) /* it takes another site's copy of a state that nobody holds */
/* below the coordinator's newest checkpoint, it waits for a store that it cannot read */
#define RULE_STOREWAITS RULE(STOREWAITS)

#define SCRIPT_FAILS "the script raised an exception"
#define NOT_READY ((struct key){.generation = UINT32_MAX}) /* not even for the first state */
#define OFFERS_ALL (LEADER_OFFERS_OWN / 2 * 3)             /* no hub holds such a round */

enum {
    SCRIPT_SITES = 3,
    SCRIPT_SLOTS = 2,
    SCRIPT_CHECKPOINTS = 3,                               /* that a site keeps */
    SCRIPT_HOLDS = SCRIPT_SLOTS + SCRIPT_CHECKPOINTS + 1, /* and what a follower has made */
    SCRIPT_EXCHANGES = 3,                                 /* of one step at most */
    SCRIPT_JOURNAL = 64,
    SCRIPT_LETTERS = 8,
    SCRIPT_STEPS = 16,
};

struct world;
struct proc;
struct node;
struct payload;
struct msg_any;
struct core_action;
struct core_config;
struct event;

/* Which boundary of which history. generation 0: none. */
struct key {
    uint32_t generation;
    uint64_t round, step; /* round: the one that follows */
};

/* Samples have a bit each. */
struct deal {
    uint64_t done;
    uint64_t given; /* for the checks: what the merges' notes were computed from */
    uint8_t readers, samples, skipped;
};

/* What the weights really contain. */
struct learned {
    uint64_t samples;
    uint8_t bad_steps; /* since the first bad data */
    uint8_t drift;     /* enum drift */
};

/* To which a rollback can return. */
struct point {
    uint64_t chain;
    struct learned learned;
    uint8_t samples, tries;
};

struct health {
    struct point point[2]; /* the older first */
    bool has_points, needs_rollback;
    uint8_t strikes, rollbacks, high_windows, copied_step;
    uint8_t failures[SCRIPT_SITES]; /* for the checks: in a row, while another site passed */
};

enum { LINE_START = 100, BASE_ALL };
struct roster_line {
    uint8_t step, kind, sites;  /* kind: also that of a note */
    uint8_t base[SCRIPT_SITES]; /* of each site that enters */
    /* whose base, and whose state or rest */
    uint8_t base_donor[SCRIPT_SITES], donor[SCRIPT_SITES];
    bool resumes; /* no site was training; a replay makes a meeting of it */
};

struct roster {
    uint32_t dropped[SCRIPT_SITES], voided[SCRIPT_SITES]; /* steps, a bit for each */
    uint8_t count;
    struct roster_line line[2 * SCRIPT_STEPS];
};

/* A seal or a checkpoint, and what a script has in memory. */
struct state {
    struct key key;
    struct key after; /* of a seal: the committed one when it was written */
    uint8_t members;  /* sites that took part, a bit for each */
    uint8_t site;     /* whose `private_chain` it has */
    uint8_t ranks;
    bool welcomes;    /* sites wait to come in */
    bool final;       /* the script has left its loop */
    bool other_batch; /* for W2: a step in its history lacked a site, or a site's own chain */
    uint8_t pace;     /* the agreed steps between two seals; 0 counts as 1 */
    uint64_t saved_step, compared_step;
    uint64_t chain, private_chain;
    /* with --local */
    bool save_asked;
    bool was_called; /* for F2: since the last meeting, a site was ready for one */
    struct deal ledger;
    struct learned learned;
    struct health health;
    struct roster roster;
};

/* What a site knows of the store. */
struct restorer {
    bool on, pending, asks_twice; /* pending: no meeting may end */
    bool failed, is_empty;        /* the last answer */
    uint64_t answered_us;         /* 0: it has not asked */
    uint64_t saved_step;          /* of the coordinator's newest checkpoint */
    struct key asked_from, asked_held;
    struct key last_held; /* for the checks: the newest state in the round before */
};

/* What a follower lacks of the state of the note. */
struct rest {
    uint8_t site_bit;
    bool has_weights, is_refused;
};

enum note_kind { NOTE_STEP, NOTE_COMPARE, NOTE_MEET, NOTE_LEAVE, NOTE_FOLLOW, NOTE_COPY };
struct note {
    enum note_kind kind;
    /* who gave it, and to which round */
    uint32_t generation, attempt;
    unsigned losses; /* of its site's memory until then */
    uint64_t round;
    struct totals totals;
    struct key named;   /* the newest seal of its site */
    struct state state; /* of a step: what its gradients are made of */
    uint8_t exchange;   /* within its step */
    uint8_t pace;       /* that its site wants */
    /* of a meeting */
    struct key running, ready;
    bool restores, drained;
    uint8_t hold_count;
    struct state holds[SCRIPT_HOLDS]; /* only keys and members are read */
    struct state piece;               /* a checkpoint for those who lack it */
    /* with --local */
    int pid;
    bool drops, grown, enters, asks, opens_meeting;
    uint8_t owner;   /* of the state that it is ready for */
    uint8_t admits;  /* in a replay: the sites of this meeting */
    uint8_t base;    /* its step, once a follower has the rest */
    uint8_t donor;   /* whose moments the base has */
    uint64_t hashes; /* until it has the rest */
    uint64_t sample;
    struct rest rest;
    /* only for the checks */
    unsigned faults;     /* of the run until then */
    struct key received; /* from a donor, by this process */
    struct restorer restorer;
};

static inline bool note_trains(const struct note *note)
{
    return note && note->kind != NOTE_MEET && note->kind != NOTE_FOLLOW;
}

/* What follows from one round of a meeting. */
struct agenda {
    bool all_meet, over;
    struct key chosen; /* generation 0: the script's first state */
    uint8_t sites;     /* a bit for each */
    int donor;         /* -1: none */
};

/* What survives a site's processes. */
struct script_site {
    struct {
        struct state slot[SCRIPT_SLOTS];
        uint32_t generation; /* of the journal */
        const struct node *journal[SCRIPT_JOURNAL];
    } memory;
    struct state checkpoint[SCRIPT_CHECKPOINTS]; /* newest first */
    unsigned losses;                             /* of `memory` */
    uint64_t heard_us;                           /* from its agent, by the coordinator */
    struct key gave; /* the newest round that it has told of while it had the state */
    uint64_t gave_us;
    bool drained; /* a file on its disk, until its next checkpoint */
    bool needed;  /* the hub has told its user so, and the site has not joined since */
};

/* How a script has come to a boundary, and what it does there. */
struct boundary {
    bool first, restored; /* of this process; from a seal that still counts */
    uint64_t compared_step, sealed_step;
    unsigned seal_every;
    bool compares, seals, saves, meets;
};

typedef void script_next(struct world *w, struct proc *p);

struct fetch {
    bool on;
    unsigned donor, rounds_left;
    int donor_pid, step; /* step -1: any */
    struct state copy;
};

struct follower {
    struct key since;
    struct fetch fetch;
    bool asks, is_ready, has_entry;
    unsigned step; /* of the others */
    int rollbacks; /* that their notes have shown; -1: no note so far */
    unsigned kept_count;
    const struct node *kept[SCRIPT_STEPS];
    struct state base; /* its chain goes on with the merges */
    struct state entered;
    script_next *then;
    /* for the checks */
    bool has_erred;
    int leader_pid;
    unsigned faults, calm_merges, idle_merges;
};

struct script {
    /* the link */
    uint32_t generation;
    uint32_t waiting; /* ranks, a bit for each */
    uint64_t version, round;
    const struct node *newest, *sum; /* of `version`, and of the last exchange */
    uint64_t note;                   /* number of the note that is being given */
    script_next *after_wait, *after_exchange, *after_pause, *after_seal;
    unsigned letter_count;
    struct msg_saved letter[SCRIPT_LETTERS];
    /* seals */
    uint64_t needed_from; /* the newest seal does not contain this round */
    int newest_slot, kept_slot, writing_slot;
    struct state writing, saving[SCRIPT_LETTERS];
    bool saving_final[SCRIPT_LETTERS], saving_committed[SCRIPT_LETTERS];
    unsigned saving_count;
    bool obeyed; /* MSG_KEEP */
    /* the loop */
    struct state state;
    uint64_t sealed_step;
    uint64_t last_round; /* in which it leaves */
    uint8_t exchange;
    bool begun;     /* it has passed a boundary */
    bool leaves;    /* it has begun its last exchange */
    bool uncounted; /* no commit has the samples of the sealed step */
    struct boundary boundary;
    struct note said;
    script_next *after_heard;
    /* a meeting */
    struct key running, ready, chosen, received;
    struct key forgotten; /* a checkpoint that it does not offer */
    struct state piece;
    uint8_t met; /* the sites of the last one, a bit for each */
    script_next *after_meeting;
    struct restorer restorer;
    const struct node *conclusion; /* its last round */
    /* with --local */
    struct follower follower;
    struct key entered_key;
    struct rest rest;
    int source;  /* of the weights that all take; -1: none */
    int failure; /* the code of its exception */
};

/* What the checks know. */
struct script_truth {
    struct note *note;
    size_t note_count, note_room;
    /* of the newest version that was visible and had a step */
    uint32_t generation;
    uint64_t committed_step, step_before; /* step_before: that was committed before it */
    uint8_t committed_at, lost_memory; /* sites that gave to it; that have lost their seals since */
    struct key named[SCRIPT_SITES];    /* by the newest visible contribution of each site */
    uint8_t absent;    /* sites that have missed a round, and have not trained from a seal since */
    uint8_t left_out;  /* of `committed_at`: silent for too long, or given up by the user */
    uint8_t sent_away; /* without a hub: drained or faulty, and in no meeting since */
    uint8_t spared;    /* likewise: without a lane, for a site that seemed to have the state */
    bool stale_met;    /* since that version, a site has met after it lost its lane or its seals */
    struct key abandoned[SCRIPT_STEPS + 1]; /* states of each step up to this key */
    unsigned faults_healed;                 /* other than `ends`, when the run was last whole */
    bool complete;
    unsigned ends;                 /* stops and failures that were asked for */
    uint64_t logged[SCRIPT_SITES]; /* with a hub: the newest checkpoint that its log names */
    uint64_t logged_step;          /* ... and the step of its newest record */
};

enum script_event { SCRIPT_PAUSE, SCRIPT_GIVE, SCRIPT_SEALED, SCRIPT_SAVED, SCRIPT_KILL };

/* script_link.c: exchanges over the ranks' cores */
void script_start(struct world *w, struct proc *p);
void script_settle(struct world *w, struct proc *p); /* after each event of a core */
void script_event(struct world *w, struct proc *p, const struct event *e);
void script_message(struct world *w, struct proc *p, enum msg_type type, const struct msg_any *m);
void script_linked(struct world *w, struct proc *p); /* to the coordinator */
void script_fill(struct world *w, const struct proc *p, struct msg_contribute *m,
                 struct payload *payload);
void script_pause(struct world *w, struct proc *p, uint64_t most_us, script_next *then);
void script_exchange(struct world *w, struct proc *p, struct note note, script_next *then);
void script_tell(struct world *w, struct proc *p, struct msg_saved m);
const struct node *script_stored(struct world *w, const struct proc *p, uint64_t round);
const struct node *script_journal(struct world *w, const struct proc *p, uint64_t round);
void script_drop_journal(struct world *w, const struct proc *p, uint64_t below);

/* script_seals.c */
int key_order(struct key a, struct key b);
bool seals_is_whole(const struct proc *p, const struct state *seal);
int seals_to_resume(struct world *w, const struct proc *p, bool took_part); /* a slot, or -1 */
bool seals_reach(struct world *w, const struct proc *p, uint64_t round, bool took_part);
int seals_slot_of(struct world *w, const struct proc *p, struct key key);
void seals_go_on_from(struct world *w, struct proc *p, int slot);
void seals_write(struct world *w, struct proc *p, script_next *then);
void seals_written(struct world *w, struct proc *p);
void seals_save(struct world *w, struct proc *p, const struct state *state, bool final);
void seals_saved(struct world *w, struct proc *p, uint64_t index);
void seals_publish(struct world *w, struct proc *p, const struct state *state);
void seals_forget(struct world *w, struct proc *p, struct key key);
void seals_obey(struct world *w, struct proc *p);
unsigned seals_held(struct world *w, const struct proc *p, struct state out[SCRIPT_HOLDS]);

/* script_meeting.c */
struct agenda meeting_agenda(const struct world *w, const struct node *sum);
void meeting_after_start(struct world *w, struct proc *p);
/* running: the seal of a site that trains */
void meeting_begin(struct world *w, struct proc *p, struct key running, script_next *then);

/* script_loop.c */
void loop_restore(struct world *w, struct proc *p, const struct state *from); /* NULL: the first */

/* script_hub.c */
void hub_sites(struct world *w); /* before the other knobs */
void hub_knobs(struct world *w); /* after them */
void hub_site_lost(struct world *w, unsigned site);
void hub_lose_disk(struct world *w, unsigned site);
unsigned hub_drained_site(struct world *w); /* also without a hub */
void hub_agent_stopped(struct world *w, const struct proc *agent, uint8_t why);
bool hub_fetches(struct world *w, struct proc *p); /* true: the core has actions */
struct key hub_newest_held(const struct note *note);
bool hub_act(struct world *w, const struct core_action *a); /* true: done */
void hub_check_repeat(struct world *w);

/* script_floor.c */
void floor_check(struct world *w, const struct node *sum, struct key from); /* its sites go on */
void floor_abandon(struct world *w, struct key now);       /* earlier states with more steps */
void floor_check_deleted(struct world *w, struct key key); /* a copy has left the store */

/* script_truth.c */
uint8_t script_stale(const struct world *w); /* sites that have not trained since a loss */
bool script_counts(const struct world *w, unsigned site); /* its checkpoints do */
bool script_is_stranded(const struct world *w);
void script_knobs(struct world *w);
void script_configure(struct world *w, struct core_config *c);
void script_lose_memory(struct world *w, unsigned site);
void script_restart(struct world *w);                                          /* before a resume */
bool script_act(struct world *w, struct proc *p, const struct core_action *a); /* true: done */
void script_to_ranks(struct world *w, struct proc *p, const struct core_action *a);
unsigned script_exchanges(const struct world *w, uint64_t step);
uint64_t script_gradient(const struct note *note, unsigned block);
/* The state after an exchange with that sum; NULL: with zeros. */
void script_apply(const struct world *w, struct state *state, const uint64_t *sum);
void script_choose_kind(struct world *w, enum sim_kind kind, uint64_t seed);
void script_end_step(struct state *state);
bool script_same_place(const struct note *a, const struct note *b);
void script_took_others(struct world *w, const struct proc *p);
bool script_raises(struct world *w, struct proc *p); /* in place of a stop; p: the coordinator */
struct state script_first_state(const struct world *w, unsigned site);
const struct note *script_note(const struct world *w, const struct node *sum, unsigned site);
uint64_t script_add_note(struct world *w, const struct note *note);
struct node *script_base(struct world *w, uint64_t version);
struct node *script_sum(struct world *w, const struct record *record);
void script_published(struct world *w, struct node *n, uint32_t generation);
void script_end(struct world *w);

/* script_grace.c */
uint64_t grace_lateness_us(struct world *w); /* at most, of one step */
void grace_tell(struct world *w, struct proc *p, unsigned rank);
void grace_check(struct world *w, const struct proc *p, const struct core_action *a);

#endif
