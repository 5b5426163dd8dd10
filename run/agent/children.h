/* The processes of one site: launched, adopted, killed; and what is remembered of them on disk, so
 * that an agent which takes over knows who lives, which instances were ever launched, and which
 * deaths the coordinator may not have heard of. */
#ifndef VIADUCT_AGENT_CHILDREN_H
#define VIADUCT_AGENT_CHILDREN_H

#include "run/agent/filter.h"
#include "run/agent/spare.h"
#include "lib/base/base.h"
#include "lib/device/device.h"
#include "jobs/jobs.h"
#include "jobs/launch/launch.h"
#include "lib/net/net.h"

#define CHILDREN_MAX (LANES_MAX + SLOTS_LIMIT + 2)

struct child {
    bool used, killed; /* killed: we sent SIGKILL, its end is no news */
    bool late;         /* ... because its script ran on for too long */
    /* where its output begins in the file; how much of the file has a time */
    uint64_t output_from, output_timed;
    uint64_t output_seen, cpu_ms; /* at the agent's last heartbeat */
    struct process_id who;
    pid_t pid;
    uint64_t start_ticks;
    struct process_watch *watch;
    struct timer *patience; /* an MPI world was asked to end, and gets a moment */
    struct filter filter;
    struct children *owner;
};

struct children {
    struct node_key *node_key; /* NULL: this machine has the folder to itself */
    struct loop *loop;
    struct log *log;
    const char *run_dir, *site;
    /* how a rank's script is started; NULL: ranks are `viaduct worker` */
    const struct worker_command *worker;
    bool withholds_output; /* of that script from other sites: it may quote restricted samples */
    struct secrets masks;  /* for what scripts print */
    bool private_output;   /* only the owner may read it, because it is masked a moment late */
    struct spare *spare;   /* forks the ranks of a script; NULL: none */
    const char *script;    /* its file; a rank that is started again runs what it has by then */
    int64_t script_ns;     /* when it was changed last */
    /* the run has failed: only scripts that have trained all steps are behind their loops for good
     * reason */
    bool run_failed;
    uint32_t grace_s;                                    /* worker.grace */
    void (*cut_short)(void *arg, struct process_id who); /* its clean-up took too long */
    unsigned ranks;                                      /* of the whole site */
    unsigned first_rank;                                 /* of this host */
    struct node_gpus gpus;
    /* where mpirun lies, when it starts the ranks: a gang is one process here, index 0; NULL: ranks
     * are processes */
    const char *mpirun;
    /* record_path empty: another start owns it, nothing is written */
    char record_path[640], socket_path[108];
    unsigned host, hosts; /* this one's number, and how many the site has */
    /* where others reach this host; empty: as the environment has it */
    char host_address[64];
    struct child child[CHILDREN_MAX];
    /* newest instance that was ever launched */
    uint32_t gang_launched, slot_launched[SLOTS_LIMIT];
    struct oom_watch oom;
    struct msg_exited death[CHILDREN_MAX]; /* until children_forget */
    unsigned death_count;
    /* Ranks of a joined site that an earlier agent has launched, and whose exit codes are lost. */
    struct lost_rank {
        struct process_id who;
        uint64_t output_from;
    } lost[CHILDREN_MAX];
    unsigned lost_count;
    /* A process is gone. Not killed by us: its death is remembered already. */
    void (*ended)(void *arg, const struct msg_exited *exited, bool killed);
    void *arg;
};

/* Reads the record of the agent before us, adopts who lives; who does not becomes a death. */
int children_init(struct children *c, struct err *err);
/* Before the launch of an instance (of a whole gang: once): whatever happens next, nobody launches
 * it again. */
int children_mark(struct children *c, enum role role, uint16_t index, uint32_t instance,
                  struct err *err);
int children_launch(struct children *c, struct process_id who, const char *const *extra_argv,
                    struct err *err);
/* The gang of a site that is `via: mpirun`. */
int children_launch_world(struct children *c, struct process_id who, unsigned ranks,
                          struct err *err);
/* By SIGKILL; mpirun gets SIGTERM first, to remove what it made. */
void children_kill(struct child *child);
/* Likewise, but a script that cleans up gets some seconds. */
void children_dismiss(struct child *child);
/* For `viaduct logs`: notes when the scripts printed what they have printed since the last call. */
void children_time_output(struct children *c);
/* Whether this is a rank whose script is behind its training loop. */
bool children_has_finished(const struct child *child);
/* Whether this is a rank whose script ends early, and only cleans up (python/viaduct/ending.py). */
bool children_cleans_up(const struct child *child);
unsigned children_count(const struct children *c);
struct child *children_find(struct children *c, enum role role, uint16_t index, uint32_t instance);

/* NULL: none remembered */
const struct msg_exited *children_death(const struct children *c, struct process_id who);
void children_remember_death(struct children *c, const struct msg_exited *m);
/* Drops the deaths that `over` says are told and settled. */
void children_forget(struct children *c, bool (*over)(void *arg, const struct process_id *who),
                     void *arg);

#define AGENT_RECORD_FILE "%s/state/agent-%s.children"
/* Reads a line of that record. False: it is not the line of a living process. */
bool children_parse_alive(const char *line, struct child *out);
/* Notes the failure of a script that has ended after its loop, while no agent watched it. */
void children_keep_unseen_end(const char *run_dir, const char *site, const struct child *k,
                              bool was_stopped, struct log *log);
/* Does so for a rank that this agent cannot adopt. At a joined site the rank may be one of an
 * earlier start of the run, so a lost code counts only at children_keep_lost_ends. */
void children_note_unseen_end(struct children *c, const struct child *k);
/* The run has finished: notes the lost codes of ranks that were not launched again. */
void children_keep_lost_ends(struct children *c);

#endif
