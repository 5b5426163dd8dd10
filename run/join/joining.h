/* A site while it joins a run that lives elsewhere, and after that. */
#ifndef VIADUCT_RUN_JOINING_H
#define VIADUCT_RUN_JOINING_H

#include "lib/base/base.h"
#include "coordinator/coordinator.h"
#include "jobs/jobs.h"
#include "lib/net/net.h"
#include "run/join/join.h"
#include "run/join/join_nodes.h"
#include "run/join/join_steps.h"
#include "run/rundirs.h"
#include "run/launchers/slurm_run.h"
#include "run/uploads.h"

struct joining {
    const struct join_request *q;
    const char *address, *site;
    char dir[PATH_MAX], tls_address[ADDRESS_LIMIT];
    /* Locks and the command of this node; for the first node, `dir` itself. */
    char node_dir[PATH_MAX + 32];
    char agent_name[80]; /* in the names of its files */
    struct nodes *nodes; /* NULL: the site has one */
    struct enrol_token token;
    /* the question */
    struct loop *loop;
    const struct identity *identity; /* of the token */
    struct pem request;              /* for this machine's own key */
    unsigned dials, route;           /* route: which of several ways */
    struct err direct;               /* why the last way without the proxy has failed */
    bool proxy_failed;
    uint64_t asked_ms;
    bool opened, answered;
    bool second; /* it follows into a recovery run, which may not have started yet */
    bool made;   /* the folder: it was not there before */
    /* It changes over to a new hub, with the `worker` that it has. */
    bool keeps_spec;
    /* with a reusable token */
    bool returns;           /* see ENROL_RETURNS */
    bool put_off;           /* the coordinator has told it to wait */
    bool told_silence;      /* it has printed that no coordinator answers */
    bool is_dismissed;      /* the run has ended meanwhile */
    struct link *idle_link; /* it is open, and no question is under way */
    char waits_for[TEXT_LIMIT];
    char job_name[128];
    struct needs needs; /* as they come before the answer */
    enum run_mode mode; /* of the run's spec */
    bool has_script;
    struct err err;
    /* the agent */
    struct opened_run run;
    pid_t agent;
    struct uploads uploads;
    bool quits; /* it was told to end, until all nodes are there again */
    int parent_pipe[2];
    unsigned signals;             /* that were looked at */
    struct process_wishes wishes; /* to leave */
    uint64_t started_ms;
    struct join_patience patience;
    enum { UNTOLD, TOLD_SILENCE, TOLD_WORK } told; /* of the coordinator: what was printed last */
    int code;
    /* the Slurm job that it lives in, if it does */
    struct job *job;
    struct slurm_run *slurm;
    struct steps *steps; /* NULL: it starts no other node */
    /* when to look whether the time limit is near; UINT64_MAX: never */
    uint64_t drain_ms;
};

/* One run, until the site has left. Returns the exit code. *interrupted: a signal made it leave. */
int joining_visit(const struct join_request *q, bool second, bool *interrupted);
/* "key='path'", as YAML has it. */
void joining_path_override(char out[PATH_MAX + 40], const char *key, const char *path);
/* The site's own folder. */
int joining_make_folders(struct joining *j, struct err *err);
/* Fills it with what the coordinator answers to the token, unless an earlier start did. */
int joining_enrol(struct joining *j, struct err *err);
/* ERR_CONFLICT: the filled folder is that of another site. */
int joining_check_folder(const struct joining *j, struct err *err);
/* Writes what differs on this machine into the run's spec; refuses a spec that is not the run's. */
int joining_take_spec(struct joining *j, struct err *err);

/* ---- join_needs.c ---- */
/* ERR_NOT_FOUND: it has printed what this machine lacks, with the problems of `own`. */
int joining_check_needs(const struct joining *j, const struct job *own, struct err *err);

/* ---- join_failure.c ---- */
int joining_tell_failure(const struct joining *j); /* returns the exit code */

/* ---- join_output.c ---- */
bool joining_is_first(const struct joining *j); /* the folder has never joined */
/* A folder that has joined before keeps its choice, or its lack of one, unless --logs is given. */
int joining_choose_output(const struct joining *j, bool is_first_join, struct err *err);
void joining_tell_output(const struct joining *j, const struct job_spec *spec);

/* ---- enrol_ask.c ---- */
/* Runs j->loop until the folder has the coordinator's answer to j->token. */
int joining_ask(struct joining *j, const struct identity *identity, struct err *err);
/* An eviction waits from the use of a single-use token until the folder has the answer. */
void joining_hold_sigterm(const struct joining *j, int how);
/* Before any wait. The first process of a container would ignore that signal. */
void join_end_at_sigterm(const struct join_request *q);

/* For a reusable token that finds no coordinator of its own. */
#define JOIN_TAKEOVER_HINT                                                                    \
    "after a takeover, or for a recovery run that was added later, give the scheduler a new " \
    "token: viaduct token RUN --site NAME"
#define JOIN_SILENCE_TEXT                                                 \
    "no coordinator of this token answers at %s yet; this machine waits " \
    "(" JOIN_TAKEOVER_HINT ")\n"

/* ---- join_late.c, join_teacher.c: a new machine with a reusable token, in a recovery run ---- */
/* *is_late: that run has begun, and `dir` now has its token. */
int join_is_late(const struct join_request *q, const char *dir, bool *is_late, struct err *err);
/* Does nothing for any other machine. */
int joining_fetch_teacher(const struct joining *j, const struct job_spec *spec, struct err *err);

/* ---- takeover_probe.c. list: see lib/base/rundir/routes.h ---- */
bool probe_coordinator(const char *list, const struct identity *identity,
                       const struct msg_hello *hello, uint64_t longest_ms);

/* ---- join_slurm.c; outside a Slurm job these do nothing ---- */
/* On the first node. Writes DIR/state/start. */
int joining_open_slurm(struct joining *j, struct err *err);
/* ERR_CONFLICT: Slurm has lost this node, and has started the site again elsewhere. */
int joining_check_start(const struct joining *j, struct err *err);
/* all_end: the other nodes end by themselves, and get the time for it. */
void joining_end_steps(struct joining *j, bool all_end);
/* Requeues the job if it should. Returns the exit code. */
int joining_end_slurm(struct joining *j, int code);

/* Whether the token can be read, and is not of the run that `dir` has joined. */
bool join_is_of_another_job(const char *dir, const char *token_file);

#endif
