/* Membership: who this rank is in which run, its links, and the thread that serves them. Both kinds
 * of rank stand on it: that of viaduct.h (client.h) and that of an own-loop run (link.h).
 *
 * One lock, not recursive, guards a rank. The owner's callbacks come in the loop's thread, with the
 * lock held unless stated. */
#ifndef VIADUCT_CLIENT_MEMBERSHIP_H
#define VIADUCT_CLIENT_MEMBERSHIP_H

#include "lib/base/base.h"
#include "client/core.h"
#include "client/viaduct.h"
#include "lib/net/net.h"
#include "ps/ps.h"

struct membership;

/* What others may read. Only membership.c writes it. */
struct standing {
    /* from membership_open on, and constant */
    struct rundir run;
    char site[64];
    struct process_id who;
    uint16_t host_index; /* of this site's hosts */
    struct log *log;
    struct identity *identity;
    /* from membership_join on; the plan is constant once it is there, the rest needs the lock */
    struct loop *loop;
    bool have_plan, have_view;
    struct msg_plan plan;
    struct view view;
    bool stopping;
    uint8_t stop_why; /* enum stop_why */
    struct err end;   /* code < 0: this rank is over */
};

/* Those marked "or NULL" may be left out. */
struct membership_ops {
    /* not locked; layout, host and who are filled in */
    void (*fill_join)(void *arg, struct msg_join *join);
    void (*linked)(void *arg); /* to the coordinator, anew; not locked; or NULL */
    void (*planned)(void *arg);
    void (*viewed)(void *arg); /* a newer one; it may come before the plan */
    /* any message of the coordinator but PLAN and VIEW */
    void (*message)(void *arg, enum msg_type type, void *m, const uint8_t *payload, size_t size);
    /* Sets version, may add to progress. Returns the slots that the rank waits for, as bits. */
    uint32_t (*heartbeat)(void *arg, struct msg_heartbeat *m);
    /* The shards that the rank ever talks to, as bits; once it has the plan. NULL: all. */
    uint32_t (*shards)(void *arg);
    void (*tick)(void *arg);
    void (*ended)(void *arg); /* standing.end is set; in any thread; or NULL */
    void (*slot_linked)(void *arg, uint8_t slot);
    void (*slot_message)(void *arg, uint8_t slot, enum msg_type type, void *m,
                         const uint8_t *payload, size_t size);
    void (*slot_drained)(void *arg, uint8_t slot); /* see ps_peers_config.drained; or NULL */
};

/* NULL and -1 take what the agent put into the environment. */
struct membership_place {
    const char *run_dir, *site;
    int64_t rank, incarnation;
};
/* *out is for membership_close, also after an error, unless it is NULL. */
int membership_open(struct membership_place place, struct membership **out, struct err *err);
const struct standing *membership_standing(const struct membership *m);

struct membership_offer {
    const struct declaration *declaration; /* lives as long as the membership */
    bool own_loop;
    const struct membership_ops *ops;
    void *arg;
};
/* Starts the loop's thread, and waits until the rank is a member or the run stops. */
int membership_join(struct membership *m, struct membership_offer offer, struct err *err);
/* Sends the last words and ends the loop's thread. finished: this is no death. */
void membership_leave(struct membership *m, bool finished);
/* After that: closes the links, so that the others hear of the end before memory is freed. */
void membership_unlink(struct membership *m);
void membership_close(struct membership *m); /* last; it unlinks too */

/* ---- the lock ---- */
void membership_lock(struct membership *m);
void membership_unlock(struct membership *m);
void membership_wait(struct membership *m); /* for any news */
void membership_wake(struct membership *m);

/* ---- locked ---- */
bool membership_is_member(const struct membership *m);
bool membership_goes_on(const struct membership *m);              /* neither over nor stopping */
void membership_end(struct membership *m, const struct err *why); /* the first reason stays */
void membership_stop(struct membership *m);                       /* another rank heard of it */
/* membership_tell_failure; then waits for the coordinator's STOP, `patience_ms` at most. */
#define FAIL_FLUSH_MS 1500 /* enough for the last words */
/* For STOP after a failure. The coordinator first waits for checkpoints, for a bounded time. */
#define FAIL_PATIENCE_MS 900000
/* Locked. Returns at a stop, at another end of this rank's part, or after this time. */
void membership_await_end(struct membership *m, uint64_t patience_ms);
void membership_fail(struct membership *m, int code, uint64_t step, const char *text,
                     uint64_t patience_ms);
/* A value that the trainer measured. counted: the name is one of the trainer's own. */
int membership_value(struct membership *m, const char *name, uint64_t round, double value,
                     bool counted, struct err *err);

/* ---- any thread, locked or not ---- */
/* A message for the coordinator that is repeated on each new link. A notice is
 * kept beside earlier ones; any other replaces those of its type that were sent. */
int membership_letter(struct membership *m, enum msg_type type, const void *msg, struct err *err);
/* The job cannot go on. Does not wait. */
void membership_tell_failure(struct membership *m, int code, uint64_t step, const char *text);
int membership_notice(struct membership *m, const char *kind, uint64_t step, const char *text,
                      struct err *err);
void membership_progress(struct membership *m); /* a trainer that computes for hours gets on */
/* Tells the agent that the training loop is over; see rundir_say_finished. */
void membership_say_finished(struct membership *m, bool whole);

/* ---- the loop's thread ---- */
/* To the coordinator; dropped while there is no link. */
void membership_send(struct membership *m, enum msg_type type, const void *msg,
                     const struct bytes *payload, unsigned pieces);
void membership_tell_values(struct membership *m); /* locked; else at the next tick */
/* Without the lock, which the loop's thread holds while it sends a contribution. */
void membership_times(struct membership *m, const struct step_times *t);
bool membership_send_slot(struct membership *m, uint8_t slot, enum msg_type type, const void *msg,
                          const struct bytes *payload, unsigned pieces);
const struct ps_peers *membership_peers(const struct membership *m);
struct rank_traffic membership_traffic(const struct membership *m);
void membership_works(struct membership *m); /* see ps_member_works */

/* A core's settings for this rank and the plan; the caller adds `held` and `block`. */
struct rank_config membership_core_config(const struct membership *m);

/* As much of a text as a message holds, in sound UTF-8. */
void letter_text(const char *run_dir, char out[TEXT_LIMIT], const char *text);
/* Copies an error for a caller of the library; returns its code. */
int client_error(struct viaduct_error *out, const struct err *err);

#endif
