/* run: the supervisor of a run. `viaduct run` creates the run directory, starts coordinator and
 * agents, restarts those that crash, and prints how the run ended. `viaduct join` does the same for
 * one site of a run that another machine supervises. */
#ifndef VIADUCT_RUN_RUN_H
#define VIADUCT_RUN_RUN_H

#include <limits.h>
#include <stdio.h>
#include <sys/types.h>
#include "lib/base/host.h"
#include "lib/base/rundir/rundir.h"
#include "lib/base/text/shell.h"
#include "jobs/jobs.h"

/* ---- what commands print when they fail ---- */
/* Prints "viaduct VERB: text" to stderr and returns the exit code. */
int err_print(const char *verb, const struct err *err);
/* job_load for the command `verb`, with problems or the error printed to stderr. */
int job_load_or_print(struct job *job, const char *verb, const char *file,
                      const char *const *overrides, unsigned override_count, bool check_files);
/* ERR_USAGE: with so few open files, the processes of this spec would never connect.
 * joined: the site of this machine, or NULL where the run starts.
 * Warns of `ulimit -f`, because a process that writes beyond it may die without a word. */
int run_check_file_limits(const char *verb, const struct job_spec *spec, const char *joined,
                          struct err *err);
/* Prints what the failed scripts of a run printed.
 * run_over: the run itself completed or was stopped in good order; then only the code behind the
 * training loops can have failed, and true says that it did. Else the script that ended the run is
 * shown, once. */
bool script_ends_tell(const char *run_dir, bool run_over, FILE *out);

/* Whether the checkpoint.folder of that spec may belong to a run that `dir` was copied from. */
bool copy_shares_saves(const char *dir, const struct job_spec *spec);

/* ---- start ---- */
/* The command line of `viaduct run`; NULL: an option that was not given. */
struct run_request {
    const char *spec; /* file */
    const char *const *overrides;
    unsigned override_count;
    const char *dir, *site, *worker;
    bool resume;
    bool managed;     /* a service manager repeats this command */
    unsigned attempt; /* 0: not given */
    const char *from; /* a checkpoint */
    const char *once; /* of a batch script, which uses `from` at its first start only */
    /* the run has another supervisor, and this machine joins it as `site` */
    const char *coordinator, *token, *logs;
    /* between our own processes: the site whose workers mpirun started, and how many these are */
    const char *external_gang, *ranks;
    int argc; /* of the verb */
    char **argv;
};
/* Returns the exit code. */
int run_start(const struct run_request *q);

/* ---- `viaduct apply` ---- */
struct apply_request {
    const char *dir, *spec; /* spec NULL: that of the run's version */
    const char *const *overrides;
    unsigned override_count;
    bool is_forced;
    const char *by; /* a person on another machine, who waits for the outcome there; or NULL */
};
int run_apply(const struct apply_request *q); /* returns the exit code */

/* ---- the recovery run: a second run in RUN/recovery, which learns from the first ---- */
/* Whether DIR has one, begun or over, of the weights that DIR has now; *out: its folder. */
bool recovery_find(const char *dir, char out[PATH_MAX]);
/* The run that a command about DIR means: that folder once the training is over, else DIR. */
const char *recovery_follow(const char *dir, char out[PATH_MAX]);
/* Whether it exists and does what `spec` asks for. */
bool recovery_matches(const char *dir, const struct job_spec *spec);
/* Whether `spec` asks for one that has not completed. */
bool recovery_is_due(const char *dir, const struct job_spec *spec);
/* ERR_CONFLICT while it runs: it reads the checkpoints of DIR. */
int recovery_check_idle(const char *dir, struct err *err);
/* If DIR is a recovery run, the report of its first run gets its status. */
void recovery_link(const char *dir);
/* Starts or resumes it for the exported run in DIR, and takes over `job`. Returns the exit code. */
int run_recovery(const char *dir, struct job *job);

/* ---- `viaduct ckpt merge` ---- */
struct ckpt_source;
struct ckpt_merged;
/* Makes a completed run directory whose only checkpoint is the average; *checkpoint: its folder. */
int merged_run_make(const char *dir, const struct ckpt_source *source, unsigned count,
                    struct ckpt_merged *done, char checkpoint[PATH_MAX], struct err *err);

struct join_request {
    const char *verb;
    const char *address, *site, *token, *dir; /* dir NULL: runs/join-SITE */
    const char *logs;                         /* the value of --logs, or NULL */
    const char *leave_when;                   /* the value of --leave-when, or NULL */
    /* without a spec: where this machine has the data */
    const char *const *overrides;
    unsigned override_count;
    /* the spec that this machine was given: it must be the run's; NULL: the run's is taken as it
     * is */
    const struct job *job;
    /* > 0: of the MPI world that is this site's gang; 0: the agent launches what the run's spec
     * says */
    unsigned ranks;
    uint64_t patience_ms; /* how long it dials a run that is away; 0: ten minutes */
    unsigned node;        /* of the site */
    bool has_node;        /* it was given; else a Slurm job starts its other nodes itself */
    bool managed;         /* a scheduler starts this command again if it fails */
    bool has_old_token;   /* the token is from before a takeover that the site follows */
    /* command line, kept for the line that comes again */
    int argc;
    char **argv;
    struct successor *successor; /* of a reusable token, or NULL */
    const struct job *keys_of;   /* not NULL: without `job`, its section `encryption` counts */
};
#define JOINED_SITE_BYTES 80
struct join_known {
    char dir[PATH_MAX], site[JOINED_SITE_BYTES], address[ADDRESS_BYTES];
};
/* Fills in the address, site and token that are NULL; q then points into *known. The token is ""
 * for a folder that has joined before. */
int join_complete(struct join_request *q, struct join_known *known, struct err *err);
/* Prints the command for that site to stderr. */
void invitation_print(const struct rundir *run, const struct job_spec *spec, unsigned site,
                      const char *token_file);
/* Stays until the site has left. Returns the exit code. */
int join_site(const struct join_request *q);
/* ERR_USAGE: "key.path=value" of a key that is the run's alone. */
int join_check_override(const char *override, struct err *err);
/* ERR_NOT_FOUND, with the nearest name. */
int join_find_site(const struct job_spec *spec, const char *name, unsigned *index, struct err *err);

/* ---- the machines of the sites with `via: ssh` (machines.h) ---- */
/* ERR_USAGE: nothing names the machine of a site. reaches_hosts: it also looks at those machines
 * that exist, prints what they lack, and returns ERR_JOB then. */
int machines_check(const char *dir, const struct job_spec *spec, bool reaches_hosts,
                   struct err *err);
/* Records the hosts and commands that the spec has. Only a command of the user on this machine may
 * call it. only_new: sites that `was` has keep their records; NULL: none does. */
int machines_record(const char *dir, const struct job_spec *spec, const struct job_spec *only_new,
                    struct err *err);
/* verb: "check" or "plan". site: NULL for all. *answer: JSON; malloc. */
int machines_ask(const struct job_spec *spec, const char *verb, const char *site, char **answer,
                 struct err *err);
/* Writes what a Slurm job and its relay need, before the job can start. */
int machines_expect_job(const char *dir, const struct job_spec *spec, struct err *err);
/* Takes that back from a new run directory whose job was not submitted. */
void machines_forget_job(const char *dir, const struct job_spec *spec);
/* Starts a relay that also tries the sites again which an earlier one has given up. */
int machines_resume_relay(const char *dir, struct err *err);
/* Lets the relay release all machines. waits: prints its lines from the offset `shown` on, or its
 * new ones for -1, until it is done; ERR_TEMPORARY if a machine is left. */
int machines_end(const char *dir, bool waits, long shown, struct err *err);
/* Counts the machines that may cost money, and names them unless `out` is NULL. */
unsigned machines_unreleased(const char *dir, FILE *out);
void machines_print_status(const char *dir, FILE *out);

/* ---- `viaduct takeover` ---- */
struct takeover_request {
    const char *site_dir;            /* of `viaduct join` */
    const char *dir;                 /* of the new hub; NULL: SITE_DIR/hub */
    const char *door, *door_address; /* as in the spec; NULL: not given */
    const char *tokens;              /* files, with commas between them; or NULL */
    bool alone;
    const char *const *overrides;
    unsigned override_count;
};
/* Stays until the hub has ended. Returns the exit code. */
int run_takeover(const struct takeover_request *q);

/* For verbs that begin something once. ERR_USAGE: a launcher has started several processes that
 * would each begin it; the first of them has said so. */
int mpi_world_check(const char *verb, struct err *err);

/* A plan for people, and as JSON; worker: the trainer of one's own that runs instead of the spec's
 * model, or NULL. */
struct run_plan;
void run_print_plan(const struct run_plan *p, const char *worker, FILE *out);
int run_print_plan_json(const struct run_plan *p, const char *worker, FILE *out);

/* ---- the run directory ---- */
/* report.json's status ("completed", ...), or "" when there is none. */
void rundirs_status(const char *dir, char *status, size_t size);
/* The same of a run that is over: "interrupted" when its report could not say how. */
void rundirs_end_status(const char *dir, char *status, size_t size);
/* Whether a resume of DIR with `job` has nothing left to do; refuses what a resume refuses. */
int rundirs_completed(const char *dir, const struct job *job, bool *completed, struct err *err);
/* Whether a start in DIR could use this --from. It changes nothing. */
int rundirs_check_from(const char *dir, const struct job *job, bool resume, const char *from,
                       struct err *err);
/* Whether a process of the run in DIR lives. */
bool rundirs_lives(const char *dir);
/* Keeps a run that is over from being resumed meanwhile; ERR_CONFLICT while a process of it
 * lives. */
int rundirs_hold(const char *dir, int *lock, struct err *err);
void rundirs_let_go(int lock);
/* Whether the run ended because its numbers were not finite: a resume keeps what made them so. */
bool rundirs_diverged(const char *dir);
/* The command that goes on with DIR, and below it where that begins: one line each. How to start
 * anew when it diverged. */
void rundirs_print_resume(const char *dir, FILE *out);
/* The same for the terminal of a run that has just failed. The fix may be in the user's spec, so
 * the command names that file if it can. */
void rundirs_print_resume_after_fix(const char *dir, FILE *out);
/* Whether `viaduct export` can complete this failed run. */
bool rundirs_lacks_only_export(const char *dir);
/* The steps that a site had trained beyond the checkpoint of a stop, if that is of `step`.
 * UINT64_MAX: of any step. */
void rundirs_print_repeated(const char *dir, const char *site, uint64_t step, FILE *out);
/* The command alone. It names this program as a shell finds it, and the run's own spec.yaml:
 * overrides of the first start are in it. */
#define RESUME_COMMAND_BYTES 8192
void rundirs_resume_command(const char *dir, char *out, size_t size);
/* The same, but with --from if the newest weights have NaN. Returns whether they have. */
bool rundirs_advise_resume(const char *dir, char *out, size_t size);

/* The Slurm job that was submitted or requeued for DIR, and has not started since; 0: none. Slurm
 * is not asked, so the job may have been cancelled. */
uint64_t slurm_notes_queued_job(const char *run_dir);

/* ---- the `viaduct run` that holds it ---- */
struct holder {
    char host[64];
    long pid;
    uint64_t job; /* of Slurm; 0: none */
    uint32_t restart;
    uint64_t beat; /* counts up while it lives */
    /* Two containers may have one host name, and two starts one process number. */
    char id[20]; /* random, of this start */
    /* boot and PID namespace: there `pid` means the same process */
    char place[64];
    uint64_t born; /* when the process began, in ticks since boot */
};
struct holder holder_self(void);
bool lease_owner(const char *run_dir, struct holder *out);
/* "Slurm job 12 (start 0) on node a1, process 4711". */
void holder_text(const struct holder *h, char *out, size_t size);
/* Whether another start owns the run and lives, whatever the locks say: some file systems keep them
 * from other hosts, or grant each one. In this place its process tells; elsewhere its beat does,
 * which is watched for up to watch_ms. */
bool lease_owner_lives(const char *run_dir, const struct holder *me, uint64_t watch_ms);
/* The process that owns the run, when it lives in this place and is suspended (Ctrl-Z); else 0. */
pid_t lease_suspended_owner(const char *run_dir);
/* Says so of it, and how it continues. */
void lease_suspended_text(pid_t owner, char *out, size_t size);

/* For a run whose coordinator does not answer: its socket was removed, or this process sees another
 * /tmp. */
/* Whether another host holds the run: its sockets are not on this one. */
bool unanswered_elsewhere(const char *dir, struct holder *owner);
/* Whether the run goes on, here or elsewhere. The owner on another host is watched for up to 3 s;
 * *quiet remembers one that was not seen to live, so that it is not watched again. Begins with
 * 0. */
bool unanswered_lives(const char *dir, uint64_t *quiet);
/* The `viaduct run` that holds DIR, as this process sees it; 0: none is visible here. SIGTERM makes
 * it save and stop. */
pid_t unanswered_supervisor(const char *dir);

/* ---- questions to the coordinator, and what people see of a run ---- */
/* One STATUS question to the coordinator of a run; *json: malloc. Blocks up to timeout_ms.
 * ERR_TEMPORARY: none answers. */
int live_ask(const struct rundir *run, uint64_t timeout_ms, char **json, struct err *err);
/* --worker PROGRAM: a plan counts with it, and the processes of a run start it as the ranks. */
int run_use_worker(const struct job_spec *spec, const char *program, struct err *err);
/* Asks the coordinator to save and stop. */
int live_stop(const struct rundir *run, uint64_t timeout_ms, struct err *err);
/* Asks it to let a site that joined go. */
int live_drain(const struct rundir *run, uint8_t site, bool gives_up, uint64_t timeout_ms,
               struct err *err);
/* A line for what the run waits for, and one for the last process that died, if there is any. */
void live_causes(const char *json, FILE *out);
/* Where its metrics are; false: nowhere. */
bool live_metrics(const char *json, char *out, size_t size);
/* One line from the status JSON, for people, of at most `width` columns (0: unlimited): the least
 * important parts go first. */
void live_line(const char *json, unsigned width, char *out, size_t size);
/* Where a run that goes on stands, from its files: a part of a line. */
void live_from_files(const char *run_dir, FILE *out);
/* The newest checkpoint in its report, with the sites and stores that have it. */
void live_print_checkpoint(const char *run_dir, FILE *out);
/* The figures of its exported files, and which one to serve. */
void live_print_export(const char *run_dir, FILE *out);
/* How a run ended, from its report: for people, or one JSON object with `status` in the place of
 * the report's. */
void live_summary(const char *run_dir, FILE *out);
int live_summary_json(const char *run_dir, const char *status, const char *resume, FILE *out,
                      struct err *err);
/* The same of a joined site that runs, with the fields of the JSON object `heard` on top. */
int live_heard_json(const char *dir, const char *heard, FILE *out, struct err *err);
/* The same of a run whose Slurm job waits for its next start. */
int live_queued_json(const char *run_dir, const char *status, const char *resume, uint64_t job,
                     FILE *out, struct err *err);

/* The folder of a joined site or of a login, not a run directory. */
bool rundirs_has_joined(const char *dir);

/* ---- the folder of a joined site (joined.c) ---- */
bool joined_site(const char *dir, char site[JOINED_SITE_BYTES]); /* false: it is none */
const char *joined_follow(const char *dir, char out[PATH_MAX]);  /* as recovery_follow */
bool joined_lives(const char *dir);                              /* here or on another host */
/* starting, running, unreachable; or how it ended, in the words of a run. */
const char *joined_state(const char *dir);
/* The status of the run, if the site has just heard it; *json: malloc. */
bool joined_status(const char *dir, char **json);
/* Of a site that is not running: its state, and what a person can do. */
int joined_print_state(const char *first, bool json, FILE *out, struct err *err);

/* ---- a run on another machine (remote.c) ---- */
struct msg_command;
/* Gets each piece of the answer. False: it wants no more. */
typedef bool (*remote_output)(void *arg, const char *text, size_t size, bool last);
/* address NULL: that of the token */
int remote_login(const char *token, const char *dir, const char *address, remote_output output,
                 void *arg, struct err *err);
bool remote_is_login(const char *dir);
int remote_command_with(const char *dir, const struct msg_command *m, const void *payload,
                        size_t payload_bytes, remote_output output, void *arg, struct err *err);
int remote_command(const char *dir, const struct msg_command *m, remote_output output, void *arg,
                   struct err *err);

/* ---- encryption.c, rekey.c ---- */
/* ERR_DENIED unless the spec's keys work here, and for a resume open all checkpoints of dir. */
int encryption_check(const char *dir, const struct job_spec *spec, bool resume, struct err *err);
/* Encrypts a run that is not running, or a checkpoint, with that key alone. *count: files.
 * *used: the new key, then the earlier ones. */
int run_rekey(const char *dir, const char *key, struct crypt_keys *used, unsigned *count,
              struct err *err);

#endif
