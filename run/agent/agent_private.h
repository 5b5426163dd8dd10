/* The inside of the agent: main.c sets it up, agent.c is what it does. */
#ifndef VIADUCT_AGENT_PRIVATE_H
#define VIADUCT_AGENT_PRIVATE_H

#include "run/agent/children.h"
#include "run/agent/door.h"
#include "run/agent/front.h"
#include "run/agent/publish.h"
#include "run/agent/rendezvous.h"
#include "run/agent/segments.h"
#include "run/agent/sender.h"
#include "run/agent/world.h"
#include "lib/base/base.h"
#include "lib/base/cadence.h"
#include "lib/base/rundir/heard.h"
#include "coordinator/coordinator.h"
#include "jobs/jobs.h"
#include "jobs/launch/launch.h"
#include "lib/net/net.h"

struct endings {
    struct timer *sweep; /* processes that the gang `swept` started have been told to end */
    uint32_t swept;
    uint64_t sweep_until_ms;
    uint32_t failed, failures; /* the newest gang that failed; how many did in a row */
    uint64_t launch_ms;        /* of the newest gang, or the earliest time for the next */
};

/* The ways of a joined site to the run; see lib/base/rundir/routes.h. */
struct routes {
    char list[ADDRESS_LIMIT]; /* empty: the run directory has the address */
    unsigned at;
    uint64_t since_ms; /* that one has been tried */
    bool has_worked, proxy_failed, told_refusal;
};

/* Of a joined site; see lib/base/rundir/leader.h. */
struct leader {
    uint32_t number; /* whose certificates this agent has */
    struct mirror mirror, writing;
    bool has_news, busy; /* `mirror` is not stored yet; the thread stores `writing` */
    bool finished;       /* the run is complete */
    bool has_view;       /* one came over the newest link */
    bool is_reading;     /* the thread reads the promise into `promised` */
    uint32_t promised;
    uint64_t written_ms;
    struct work_thread *thread;
};

/* Of a joined site; see lib/base/rundir/heard.h. */
struct run_status {
    struct heard newest, writing;
    bool has_news, busy; /* `newest` is not stored yet; a thread stores `writing` */
    bool is_asking;
    uint64_t next_ms;
};

struct agent {
    struct loop *loop;
    struct log log;
    struct rundir run;
    struct shm_hold shm;
    struct job job;
    uint64_t version_id; /* of a joined site, as it was before `job` was read; or 0 */
    const char *site;
    /* in file names: the site's, ".NODE" behind it when this is not its first host */
    char name[80];
    uint8_t site_index;
    /* this host of the site, and the ranks that lie on it; host 0 has checkpoints and export as
     * well */
    uint16_t node, nodes, first_rank, end_rank;
    bool has_door;       /* the site, on its first node */
    bool external_gang;  /* mpirun started the ranks */
    struct world *world; /* ... this one; else NULL */
    char mpirun[512];    /* which launches this site's gang */
    bool embedded;       /* shards live in the ranks: slots are no processes */
    struct identity *identity;
    struct msg_hello hello;
    struct link *link;
    struct routes routes;
    struct leader leader;
    struct run_status status;
    struct sender *sender; /* NULL: the coordinator gets no output from here */
    bool joined, stopping, leaving, orphan, sent_away, goes_without_world;
    /* the run stops, and its MPI world is gone: this agent launches the ranks that save */
    bool saves_without_world;
    bool put_out;  /* by the coordinator; lost_why has the cause */
    bool accepted; /* by the coordinator, once */
    /* which sends its signals to everyone, more than once, and ends by force what takes too long */
    bool in_slurm_job;
    /* told to end: the coordinator is asked for it, and decides when */
    bool drain;
    struct process_wishes wishes;
    char start_token[40]; /* of the start of the run that we belong to */
    struct cadence cadence;
    bool scripts_worked; /* since the last heartbeat */
    uint64_t renew_ms;   /* when to ask for new certificates */
    bool has_node_key;   /* in `identity` */
    uint64_t warned_ms;  /* of a failure to renew that key's certificates */
    uint64_t lost_since_ms;
    bool run_returns;        /* see VISIT_PAUSED */
    uint64_t taken_since_ms; /* the first VISIT_TAKEN, or 0 */
    char lost_why[400];
    struct children children;
    struct job_worker script;     /* program NULL: the built-in worker */
    struct worker_command worker; /* how it is started here */
    struct rendezvous rendezvous; /* of an own-loop run */
    struct timer *looks_again;    /* for the first node's address */
    bool told_to_stop;            /* by the coordinator: no rank of this site comes back */
    bool grace;           /* the run has ended, and scripts may do what stands behind their loop */
    uint64_t patience_ms; /* ... and the others may take so long to notice the end */
    uint64_t step_patience_ms; /* ... or a signal, in the middle of an operation */
    struct endings endings;
    struct door *door;
    /* HOST:PORT of the front door, over what the spec says; NULL: as the spec says */
    const char *door_wanted;
    struct front *front;
    struct publisher *publisher;
    bool have_view;
    struct view view;
    uint32_t export_attempt; /* newest that was asked for */
    int exit_code;
};

void agent_child_ended(void *arg, const struct msg_exited *m, bool killed);
bool agent_gang_lives(void *arg, uint32_t incarnation);
void agent_published(void *arg, const struct msg_published *m);
void agent_world_gone(void *arg);
void agent_tick(void *arg);
void agent_beat(void *arg);
void agent_drain(void *arg, int signo);
void agent_term(void *arg, int signo);
void agent_quit(void *arg, int signo);
void agent_parent_line(void *arg, const char *line);
bool agent_is_visiting(void);
void agent_place_rank(struct agent *a, unsigned rank);
int agent_own_host(const struct agent *a);

/* ---- renewal.c ---- */
int renewal_open_node(struct agent *a, struct err *err);
bool renewal_tend_node(struct agent *a); /* whether this agent has a certificate to dial with */
void agent_link_closed(void *arg, struct link *link, const struct err *why); /* in agent.c */
bool renewal_is_ours(const struct agent *a);
void renewal_ask(struct agent *a); /* over an open link */
void renewal_heard(struct agent *a, const struct msg_renewed *m, struct bytes pems);
void renewal_keep_list(struct agent *a, struct bytes text);

/* ---- endings.c ---- */
/* The run is over: ends who has not noticed it. A script behind its loop has its own work to do. */
void endings_interrupt(void *arg);
void endings_cut_short(void *arg, struct process_id who);    /* tells the user */
void endings_keep_reason(struct agent *a, const char *text); /* for run/join/join_failure.c */
void endings_rank_ended(struct agent *a, const struct msg_exited *m, bool killed);
uint64_t endings_pause_ms(struct agent *a); /* until the next gang may be launched; 0: it is now */
bool endings_scripts_work(struct agent *a); /* computed or printed since the last call */

/* ---- routes.c: the way to the coordinator ---- */
void routes_read(struct agent *a);
int routes_next(struct agent *a, char out[ADDRESS_LIMIT], struct err *err); /* the one to dial */
void routes_opened(struct agent *a);
void routes_closed(struct agent *a, const struct link *link); /* while a->joined still holds */

/* ---- leader.c: for a takeover ---- */
int leader_begin(struct agent *a, struct err *err); /* before it reads spec and certificates */
bool leader_has_changed(const struct agent *a);
void leader_look(struct agent *a); /* ends this agent if so */
void leader_joined(struct agent *a);
void leader_heard(struct agent *a, const struct msg_mirror *m);
void leader_store(struct agent *a);                           /* the mirror, if that is due */
void leader_protect(const struct agent *a, uint32_t seconds); /* as shm_keep */
/* Unless another joined site has seals on this host. */
void leader_end_protection(const struct agent *a);
bool leader_needs_seals(const struct agent *a);
void leader_keep_seals(const struct agent *a);
void leader_end(struct agent *a); /* before the loop is freed */
bool leader_ask_thread(struct agent *a, void (*work)(void *arg), void (*done)(void *arg));

/* ---- status.c ---- */
void status_ask(struct agent *a); /* if that is due */
void status_heard(struct agent *a, struct bytes json);
void status_lost(struct agent *a);
void status_end(struct agent *a); /* after leader_end */

/* ---- pieces.c: a hub fetches a checkpoint ---- */
void agent_send_piece(struct agent *a, const struct msg_fetch *m);

/* ---- between agent.c and follow.c ---- */
void agent_follow_view(struct agent *a);
unsigned agent_node_of_slot(const struct agent *a, unsigned slot); /* of this site, in the view */
void agent_tell(struct agent *a, enum msg_type type, const void *m);
void agent_end_if_done(struct agent *a);
void agent_ask_to_end(struct agent *a);
void agent_give_up(struct agent *a, int code); /* ends all processes of this node at once */
void agent_begin_stop(struct agent *a, int code);

/* ---- keys.c ---- */
/* Whether this node can encrypt. Puts the key's ID into a->hello. */
int keys_check_node(struct agent *a, struct err *err);
bool keys_differ(struct agent *a, const struct msg_hello *coordinator); /* then the agent ends */

/* ---- version.c ---- */
int version_tell(struct agent *a, struct link *link, const struct msg_hello *peer, struct err *err);
bool version_heard(struct agent *a, const struct msg_notice *m); /* false: it is for people */

#endif
