/* Own-loop runs (plan.own) in the core: core_own.c (rounds and steps), core_own_sites.c (sites that
 * are away), core_own_end.c (checkpoints that sites report, and the end). All state of such a run
 * lives at its sites, so the core decides no checkpoint, and a rollback takes no step back. */
#ifndef VIADUCT_COORDINATOR_CORE_OWN_H
#define VIADUCT_COORDINATOR_CORE_OWN_H

#include "coordinator/core/core.h"

enum { OWN_CHECKPOINTS = 8 }; /* whose copies are counted: the newest */

/* Sets of sites have a bit for each. */
struct own_copies {
    uint64_t step, since_ms; /* since a permanent site has it */
    uint8_t saved, refused;
    bool durable;
};
enum { GRACE_DELAYS = 3 }; /* so many merges show a site's usual delay */
struct grace_site {
    struct msg_progress told; /* of its newest contribution; by this incarnation, at this time */
    uint32_t incarnation;
    uint64_t given_ms;
    uint64_t delay_ms[GRACE_DELAYS], merges; /* behind the quorum, since it trains */
    uint64_t check_ms[GRACE_DELAYS], checks; /* likewise, at the checks inside rounds */
    uint32_t late_incarnation;               /* has lost its lane, and must start again; 0: none */
    uint64_t late_ms;
    uint64_t evaluated_ms; /* when its script was last seen to evaluate; 0: never */
};
struct grace {
    struct grace_site site[SITES_LIMIT];
    uint64_t merged_ms, length_ms; /* when the last merge had its quorum, and its grace */
};
/* MSG_KEEP carries it as its step, for python/viaduct/torchrun/parent/leader.py. */
enum end_wish { END_NEVER, END_AT_SAVE, END_NOW };
struct program_end {
    enum end_wish wish;
    uint64_t asked_ms;
    uint8_t leaving, ended; /* sites */
    uint8_t told_leaving;   /* `leaving`, as all ranks have last heard it */
    bool was_asked, is_abandoned;
    bool is_planned; /* the restart that is just being decided has no death */
};
struct pauses {
    uint64_t until_ms[SITES_LIMIT]; /* no deadline runs for the site's processes before that */
    uint8_t silent;                 /* sites that have paused for so long that they count as away */
};
/* Joined sites that have entered a run which was training, and have no step in a checkpoint yet. */
struct entering {
    uint8_t sites, added; /* added: by `viaduct apply`, so the run has never needed them */
    uint64_t after_step[SITES_LIMIT];
};
struct own {
    uint64_t step;    /* committed */
    uint64_t reached; /* the most of this start */
    uint64_t unsaved; /* until a hub's resume trains: the step that only seals have; 0: none */
    /* steps in a row with a sum that is not finite, before the open one; such sums since */
    uint32_t bad_steps;
    uint8_t bad_sums; /* saturates; stored digests have one byte for it */
    bool trained;     /* in this start, a record has said where the sites are */

    /* sites */
    uint64_t away_ms[SITES_LIMIT]; /* for which the others have waited */
    uint64_t counted_ms;           /* when away_ms last rose */
    uint8_t starting;              /* their gangs have not been whole in this generation */
    uint8_t with_state;            /* they have the committed steps; 0: not known */
    uint8_t behind;                /* of those, with `unsaved`: they have only the checkpoint */
    uint8_t named;                 /* an event has said that they are away */
    struct grace grace;
    struct entering entering;

    /* core_torchrun.c: deaths without progress; the step at the last tick, if a world ran then */
    uint64_t saved_at_death, timed_step, stepped_ms;
    uint32_t deaths;
    bool timed;
    uint8_t returned; /* an event has said that they wait for a restart */
    struct program_end ending;
    bool wants_change; /* see core_on_change */
    struct pauses pauses;

    struct own_copies copies[OWN_CHECKPOINTS]; /* by rising step */
    uint8_t copies_count;
    bool short_of_copies; /* the newest durable one was, when it became durable */

    /* the end. last: RECORD_LAST is committed; keeps: MSG_KEEP is decided */
    bool last, last_meets, keeps;
    struct own_entry keep;
    uint8_t asked;                  /* sites whose SAVED is awaited */
    uint8_t answered, final, saved; /* at all; with a final one; with a final one that is there */
    uint64_t final_step[SITES_LIMIT];
    uint8_t export_site;
    char refusal[TEXT_LIMIT]; /* the newest of a permanent site */
};

struct core;
struct line;

/* core_own.c */
/* Whether no round will be committed any more. */
bool own_closed(const struct core *c);
void own_first(struct core *c, struct core_out *out); /* a fresh start, after its plan is logged */
void own_replay(struct core *c, const struct own_entry *e);
void own_log(struct core *c, struct core_out *out, const struct own_entry *e); /* and applies it */
void own_generation(struct core *c);                                           /* one begins */
bool own_cover_is_whole(const struct core *c, const struct name *cover, uint16_t count);
void own_record(const struct core *c, const struct line *l, struct record *r);
/* Ends the job after too many steps in a row that were not finite, and then returns false. */
bool own_record_is_sound(struct core *c, const struct line *l, struct core_out *out,
                         const struct record *r);
void own_committed(struct core *c, const struct record *r); /* also in a replay */

/* core_own_sites.c */
bool own_has_lane(const struct core *c, unsigned site);
bool own_is_there(const struct core *c, unsigned site); /* all its ranks have a link that works */
bool own_can_spare(const struct core *c, unsigned site);
/* Whether neither a finite wait nor a quorum lets the others train without the site. */
bool own_cannot_do_without(const struct core *c, unsigned site);
/* Whether the site has joined, and the permanent sites are still catching up with it. */
bool own_needs_guest(const struct core *c, unsigned site);
/* Whether it is the last site with a lane that may read a source for which the run waits. */
bool own_holds_source(const struct core *c, unsigned site);
/* Whether the site was in the last step of an earlier start, is not back, and may have taken the
 * run over. */
bool own_must_return(const struct core *c, unsigned site);
void own_note_sites(struct core *c, const struct record *r);
uint64_t own_wait_ms(const struct core *c, unsigned site);
void own_first_view(struct core *c);
/* Handles the end of a visiting site's processes. True: it keeps its lane for the wait. */
bool own_site_gone(struct core *c, struct core_out *out, unsigned site);
void own_lane_lost(struct core *c, struct core_out *out, unsigned site, const char *why);
/* Whether all permanent sites with servers are away: a further rollback would find nobody. */
bool own_awaits_servers(const struct core *c);
void own_wait(struct core *c, struct core_out *out); /* every tick */

/* core_harm.c */
void harm_tick(struct core *c);

/* core_grace.c */
void grace_heard(struct core *c, struct core_out *out, struct process_id who,
                 const struct msg_progress *m);
void grace_committed(struct core *c, uint64_t round);
void grace_tick(struct core *c, struct core_out *out);
/* Whether the others lose no step without its lane and its replicas (core_silence.c). */
bool silence_can_spare(const struct core *c, unsigned site);

/* core_own_end.c */
void own_copy(struct core *c, const struct own_entry *e); /* OWN_BEGAN, OWN_SAVED */
void own_forget_copies_above(struct core *c, uint64_t step);
void own_restarted(struct core *c); /* this coordinator continues a start */
void own_saved(struct core *c, struct core_out *out, unsigned site, const struct msg_saved *m);
void own_rank_joined(struct core *c, struct core_out *out, struct process_id who);
bool own_awaits(const struct core *c, unsigned site); /* closed, and its SAVED is missing */
/* Whether no permanent site can save the last step. In a new generation, they make it again. */
bool own_lost_last(const struct core *c);
bool own_needs_servers(const struct core *c);
/* Asks the sites to save the committed step. True: they do, and own_end_progress ends the run. */
bool own_keep(struct core *c, struct core_out *out, enum stop_why why, int code, const char *text);
void own_end_progress(struct core *c, struct core_out *out);
uint64_t own_export_step(const struct core *c);

/* core_torchrun.c */
bool torchrun_is_running(const struct core *c);             /* no site can enter now */
void torchrun_settle(struct core *c, struct core_out *out); /* before a new view */
void torchrun_death(struct core *c, struct core_out *out, unsigned site, const char *why);
/* Sends added sites away instead of ending the run for an error. True: there were such sites. */
bool torchrun_blames_added(struct core *c, struct core_out *out, const char *why);
void torchrun_tick(struct core *c, struct core_out *out);
bool torchrun_can_enter(const struct core *c, unsigned site);
uint8_t torchrun_whole_world(const struct core *c); /* its sites; 0: none runs, or one has died */

/* core_torchrun_pauses.c */
void pauses_tick(struct core *c); /* before any deadline is judged */
/* Whether a pause excuses the site: nothing is heard of it, or it has only just returned. */
bool pauses_excuse(const struct core *c, unsigned site);
bool pauses_excuse_any(const struct core *c); /* then no site can make a step */

/* core_torchrun_end.c */
void torchrun_rank_joined(struct core *c, struct core_out *out, struct process_id who);
bool torchrun_drains(struct core *c, unsigned site); /* true: it leaves after the program's save */
/* Stops waiting for the program's save. False: nobody waits for a save. */
bool torchrun_abandon_save(struct core *c, struct core_out *out, const char *why);
/* Follows the program's ending, after every event. True: it runs, so a stop must wait. */
bool torchrun_saves(struct core *c, struct core_out *out);

#endif
