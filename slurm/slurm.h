/* slurm: the Slurm job that a run lives in: its script, the steps that start agents on the nodes,
 * Slurm's commands, why a start ended, how often the job may start again. */
#ifndef VIADUCT_SLURM_SLURM_H
#define VIADUCT_SLURM_SLURM_H

#include <limits.h>
#include <stdint.h>
#include <stdio.h>
#include "lib/base/err.h"
#include "jobs/jobs.h"

/* Whether the path of a program probably exists in this container only, and not on the nodes
 * (container.c). shared: a path that the nodes see too. */
bool program_is_only_here(const char *program, const char *shared);

/* ---- Slurm: script and steps (render.c) ---- */
struct slurm_script {
    /* absolute paths, the program also a name on PATH; any bytes but line ends */
    const char *program, *spec, *run_dir;
    /* "key.path=value" for the command line of the run */
    const char *const *overrides;
    unsigned override_count;
    const char *token;       /* of a site that joins */
    const char *logs;        /* likewise: send or keep; NULL: the default */
    uint64_t patience_hours; /* likewise; 0: the default of `viaduct join` */
    /* a person named the program: steps start it under that name too */
    bool wrapped;
    /* --from of the first start, or NULL; `once` tells later starts that it is done */
    const char *from, *once;
    bool resume;
};
/* The batch script of all Slurm sites of a spec: one job, a heterogeneous one when there are
 * several. ERR_USAGE: a path that no script can hold. */
int slurm_render(const struct job_spec *spec, const struct slurm_script *what, FILE *out,
                 struct err *err);
/* The batch script by which a job of another cluster becomes the site `site`, which is `via: join`.
 * what->run_dir: that site's own folder. */
int slurm_render_join(const struct job_spec *spec, unsigned site, const struct slurm_script *what,
                      FILE *out, struct err *err);
/* "--output=RUN/slurm/%j.out" for sbatch, to which a percent sign in the path itself is a
 * pattern. */
int slurm_output_option(const char *run_dir, char *out, size_t size, struct err *err);
unsigned slurm_site_count(const struct job_spec *spec);
unsigned slurm_node_count(const struct job_spec *spec); /* of all Slurm sites */
/* The options that Slurm passes on to this site from earlier ones: "mem=700M, time=1800s". False:
 * there are none. */
bool slurm_inherited(const struct job_spec *spec, unsigned site, char *out, size_t size);
/* Index of the first Slurm site, whose node runs the batch script; -1: none. */
int slurm_first_site(const struct job_spec *spec);

/* Where the step of one of a site's nodes runs. */
#define SLURM_NODE_BYTES 64
struct slurm_place {
    char node[SLURM_NODE_BYTES]; /* Slurm's name */
    unsigned index;              /* among the site's nodes */
    int component;               /* of a heterogeneous job; else -1 */
    uint32_t gpus;               /* that the step must get */
    bool overlaps;               /* other steps hold the job's cores */
};
/* The step that starts the agent of one of a site's nodes: srun's arguments. argv points into the
 * step and to the caller's texts. A step for each: what ends on one node is started again there,
 * and the other agents do not notice. For a site that joins, argv ends with the program. */
struct slurm_step {
    const char *argv[32 + SRUN_OPTIONS_MAX];
    char text[10][160];
};
void slurm_step_of(const struct job_site *site, const struct slurm_place *place,
                   const char *program, const char *run_dir, struct slurm_step *out);

/* ---- Slurm: the places of steps (places.c) ---- */
/* Fills in the nodes of at most `most` places, and gives their number. names: what `scontrol show
 * hostnames LIST` prints. own: the node of the batch script, which comes first. */
unsigned slurm_places_name(const char *names, const char *list, const char *own,
                           struct slurm_place *out, unsigned most);
/* Whether `scontrol -o show step` lists a step that is no agent of `own`; NULL: any step. */
bool slurm_has_other_steps(const char *text, const struct job_spec *own);
/* Lets each srun of the user's programs run beside the agents' steps, instead of waiting for their
 * end. Viaduct's own srun does not get that variable (jobs/launch/environment.c). */
void slurm_let_tools_overlap(void);
/* Of a request such as "gres/gpu:h100:4,gres/shard:2". */
unsigned slurm_gpus_in(const char *tres);
/* How many GPUs each step of a site must get. of_job: what the job has requested per node. */
uint32_t slurm_step_gpus(const struct job_site *site, uint32_t of_job);
/* These variables tell a step its place. */
#define SLURM_WANTED_NODE "VIADUCT_STEP_NODE"
#define SLURM_WANTED_GPUS "VIADUCT_STEP_GPUS"
/* ERR_JOB: this step lacks its node or some of its GPUs. Removes the variables, and lets
 * tools overlap. */
int slurm_step_check(struct err *err);

/* ---- Slurm: commands (command.c) ---- */
/* Full path of a command in PATH. */
int slurm_find(const char *name, char *out, size_t size, struct err *err);
/* Runs a command to its end, its output in `out`, or its errors when it fails; killed after
 * timeout_ms. ERR_FAILED with its last words when it ends with another code than 0, ERR_NOT_FOUND
 * when there is no such command. */
int slurm_command(const char *const *argv, uint64_t timeout_ms, char *out, size_t size,
                  struct err *err);
/* A command ends by itself after MessageTimeout, for which Slurm advises at most 100 s. */
#define SLURM_COMMAND_MS 150000
#define SLURM_PAUSE_S 2 /* between two attempts */
/* For a command that may be repeated. It is, while the answer is lost or not `whole` (may be NULL),
 * until clock_now_ms() passes until_ms: then ERR_TEMPORARY. The caller frees *out. */
int slurm_ask(const char *const *argv, uint64_t until_ms, bool (*whole)(const char *text),
              char **out, struct err *err);

/* ---- Slurm: the job that this process lives in (allocation.c, pure but for getenv) ---- */
/* inside: of a batch job */
struct slurm_environment {
    uint64_t job;
    uint32_t restart;
    bool inside, heterogeneous;
    char node[64];
};
struct slurm_environment slurm_environment_read(void);

enum slurm_state { /* every state that Slurm knows, as it spells them */
                   SLURM_UNKNOWN,
                   SLURM_PENDING,
                   SLURM_RUNNING,
                   SLURM_SUSPENDED,
                   SLURM_COMPLETED,
                   SLURM_CANCELLED,
                   SLURM_FAILED,
                   SLURM_TIMEOUT,
                   SLURM_NODE_FAIL,
                   SLURM_PREEMPTED,
                   SLURM_BOOT_FAIL,
                   SLURM_DEADLINE,
                   SLURM_OUT_OF_MEMORY,
                   SLURM_COMPLETING,
                   SLURM_CONFIGURING,
                   SLURM_RESIZING,
                   SLURM_REQUEUED,
                   SLURM_REQUEUE_HOLD,
                   SLURM_SPECIAL_EXIT,
                   SLURM_STAGE_OUT,
                   SLURM_STOPPED,
                   SLURM_REVOKED,
                   SLURM_SIGNALING,
                   SLURM_STATES
};
enum slurm_state slurm_state_of(const char *text); /* also "CANCELLED by 0", "CANCELLED+" */
const char *slurm_state_name(enum slurm_state state);
bool slurm_state_is_end(enum slurm_state state);

/* Answers of commands are read by their form: a site's wrappers and welcome texts add lines before
 * and after. */
/* The number of the job that sbatch submitted, and the cluster, if it names one. */
bool slurm_submitted(const char *text, char *id, size_t id_size, char *cluster,
                     size_t cluster_size);

/* `scontrol -o show job`, with all components of a heterogeneous job: the earliest end, and what
 * ended any of them. Times in seconds since 1970 as Slurm's clock shows them, 0: unknown */
struct slurm_job {
    enum slurm_state state;
    uint32_t restarts;
    int64_t start_s, end_s, preempt_s;
    bool time_limit_reason, known, heterogeneous;
    uint32_t node_gpus[SITES_MAX]; /* that each component has requested per node */
};
void slurm_job_parse(const char *text, struct slurm_job *out);
/* False: the text has no job, or breaks off in a record. */
bool slurm_job_is_whole(const char *text);
/* When to save: drain_s before the end, but a job that is too short for that trains for half of its
 * time. */
int64_t slurm_drain_at_s(int64_t start_s, int64_t end_s, uint32_t drain_s);
/* NodeAddr in a line of `scontrol -o show node`; empty: there is none. */
void slurm_node_address(const char *text, char *out, size_t size);

/* ---- Slurm: lost answers and lists (answers.c, pure) ---- */
enum slurm_outcome {
    SLURM_DONE,
    SLURM_REFUSED,
    SLURM_NOT_SENT, /* the controller is down */
    SLURM_LOST      /* it may have done what was asked */
};
/* rc, said: of slurm_command */
enum slurm_outcome slurm_outcome_of(int rc, const char *said);
struct slurm_queued {
    uint64_t job;
    enum slurm_state state;
    char script[PATH_MAX];
};
/* Takes the next line "JOB|STATE" or "JOB|STATE|SCRIPT" from *text. False: there is none. */
bool slurm_queue_next(const char **text, struct slurm_queued *out);
/* How the start number `restart` of a job ended, by the lines of `sacct -D`. */
enum slurm_state slurm_accounted(const char *text, uint64_t job, uint32_t restart);
/* Of any line of `sinfo -o state=%T`. */
bool slurm_node_is_down(const char *text);

/* ---- Slurm: one job for a run (submit.c) ---- */
/* The user's jobs with a number above `after` that have a script in run_dir, or are `known`. */
struct slurm_search {
    const char *run_dir;
    uint64_t after, known[2];
};
struct slurm_found {
    uint64_t newest, active; /* active: the first that is not over; 0: none */
    enum slurm_state state;  /* of the active one */
};
int slurm_jobs_of(const struct slurm_search *search, uint64_t until_ms, struct slurm_found *out,
                  struct err *err);
struct slurm_submission {
    const char *run_dir, *script;
    const char *dependency; /* an option of sbatch, or NULL */
    uint64_t after;         /* the newest job that the run has had */
    uint64_t until_ms;      /* how long lost answers are followed up */
    bool waits;             /* also for a controller that is down */
    /* results. taken: Slurm has the job, or may have it */
    char id[24], cluster[64];
    bool taken;
};
/* Also writes RUN/slurm/id. */
int slurm_submit(struct slurm_submission *s, struct err *err);

/* ---- Slurm: why it ended, and whether it starts again ---- */
/* The first RETRIES are those of enum job_retry. */
enum slurm_cause {
    CAUSE_TIME_LIMIT,
    CAUSE_PREEMPTION,
    CAUSE_NODE_FAILURE,
    CAUSE_JOB_FAILURE,
    CAUSE_CANCELLED,
    CAUSE_NONE,
    CAUSE_REQUEUED, /* by Slurm itself, which does not say why */
    CAUSE_UNKNOWN,  /* Slurm did not answer */
    CAUSES
};
const char *slurm_cause_text(enum slurm_cause cause); /* "time limit", ... */
/* "time_limit", ...: in the spec and in the book */
const char *slurm_cause_word(enum slurm_cause cause);
/* What a SIGTERM means. warned: the signal before the time limit came first. planned_end_s: as it
 * was known when the job started; 0: not. */
enum slurm_cause slurm_why_term(const struct slurm_job *job, bool warned, int64_t planned_end_s,
                                int64_t now_s);
/* What a start knows of its own end. */
struct slurm_ending {
    bool completed, failed;
    bool final;              /* a failure that another start would meet too */
    bool warned, terminated; /* USR1 and SIGTERM came */
    uint32_t restart;
    int64_t planned_end_s, now_s;
};
bool slurm_needs_asking(const struct slurm_ending *end);
/* job: not known, if Slurm was not asked or gave no answer. */
enum slurm_cause slurm_why(const struct slurm_ending *end, const struct slurm_job *job);
/* Whether Slurm has queued the job again since its start number `restart`. */
bool slurm_was_requeued(const struct slurm_job *job, uint32_t restart);
/* What ended a start that left no word, by the state that sacct tells of it; else
 * CAUSE_REQUEUED. */
enum slurm_cause slurm_why_silent(enum slurm_state accounted);

/* The starts and ends of a run under Slurm, one line each in RUN/state/slurm: "start JOB RESTART
 * NODE TIME" and "end CAUSE TIME", the latter followed by "resubmitted" when the job could not be
 * requeued and another one was submitted. "requeued CAUSE TIME" leaves the end to the next
 * start: Slurm has requeued the job by itself. A last line without its end is none. */
#define SLURM_STARTS_MAX 4096
struct slurm_book {
    /* used: starts again in this series, by cause; a start by hand begins a new series */
    uint32_t starts, used[RETRIES];
    uint64_t job; /* of the last start */
    uint32_t restart;
    char node[64];
    enum slurm_cause requeued; /* what the last start knew of that; else CAUSE_REQUEUED */
    /* the last start has no end; ... or ended by submitting the next job */
    bool open, resubmitted;
    enum slurm_cause last; /* the last end */
    int64_t last_s;        /* time of the last line */
};
int slurm_book_parse(const char *text, struct slurm_book *out, struct err *err);
/* Whether an end by this cause may be followed by another start. */
bool slurm_may_retry(const struct slurm_book *book, enum slurm_cause cause,
                     const uint32_t retries[RETRIES]);

#endif
