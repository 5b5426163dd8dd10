/* Making and reopening run directories: the files that every process of a run finds there. */
#ifndef VIADUCT_RUN_RUNDIRS_H
#define VIADUCT_RUN_RUNDIRS_H

#include "lib/base/rundir/shm.h"
#include "run/join/guests.h"
#include "run/lease.h"

/* What a resume needs to leave the run as it was. */
struct resume_undo {
    bool is_kept, goes_back, ended_well, outdates_sites;
    uint32_t generation; /* before it went back */
    uint64_t step;       /* of the checkpoint that it begins at */
    long events_bytes;   /* of earlier starts */
    char aside[32];      /* the folders of what it sets aside */
};

struct opened_run {
    struct resume_undo undo;
    struct rundir run;
    bool resumed;
    int supervisor_fd; /* locked by the one `viaduct run`; no child inherits it */
    struct holder me;
    struct shm_hold shm;
    struct guests guests;
    uint64_t beaten_ms; /* of rundirs_beat */
    unsigned missed;    /* beats in a row for which the folder was not there */
    /* the file system's locks keep nobody out: state/owner and /proc decide */
    bool lockless;
    /* locked and inherited by every process of the run: free only when all are gone */
    int lock_fd;
};
/* Locks DIR and fills it for `job`. New: DIR must be empty or missing (ERR_CONFLICT). resume: keeps
 * the job id, refuses changes that would make another run of it (job_resume_check), waits for
 * processes of an earlier start or ends them; a run that trains is ERR_CONFLICT at once.
 * from: the value of `--from`, or NULL (origin.h). */
int rundirs_open_from(struct opened_run *o, const char *dir, const struct job *job, bool resume,
                      const char *from, struct err *err);
/* Whether another start has the run: then nothing of it is this one's, but its own children. */
bool rundirs_is_lost(const struct opened_run *o);
/* Ends every other process of the run, removes its sockets and shared memory, gives the locks
 * back. */
void rundirs_close(struct opened_run *o);
void rundirs_end_all(const struct opened_run *o);
/* What `run` leaves for the line that resumes it: words before and after `viaduct run ...`, "" for
 * none. */
int rundirs_keep_words(const struct rundir *run, const char *before, const char *after,
                       struct err *err);
/* The same for a site of a run that lives elsewhere: its line is the one that it was started
 * with. */
int rundirs_keep_command(const char *dir, const char *before, int argc, char **argv,
                         struct err *err);
/* The line of the run in `first` goes on with this one too. */
int rundirs_keep_command_of(const char *dir, const char *first, struct err *err);
/* Whether the ranks of the last start were an MPI world, which `viaduct run` may outlive for a
 * while. */
bool rundirs_had_world(const char *dir);
/* Locks the folder of such a site for one process at a time (ERR_CONFLICT), once the processes of
 * an earlier one are gone; nothing in it changes. */
int rundirs_lock_visit(struct opened_run *o, const char *dir, struct err *err);
/* Shows once a second that this start lives. ERR_CONFLICT: another one has taken DIR over. ERR_JOB:
 * DIR was deleted or moved. Nothing of the run can go on after either. */
int rundirs_beat(struct opened_run *o, const char *dir, struct err *err);
/* ERR_JOB when DIR was deleted or moved since it was opened. */
int rundirs_check_there(const char *dir, struct err *err);
/* Removes what processes of an earlier start have noted in DIR/state. */
void rundirs_forget_earlier_start(const char *dir);
/* Certificates for coordinator and the processes of each permanent site. */
int rundirs_identities(const struct rundir *run, const struct job_spec *spec, struct err *err);

/* ---- between the files that make an opened run ---- */
/* Refuses a run that trains now; a resume waits for one that is about to end. */
int rundirs_check_idle(const char *dir, bool resume, const struct holder *me, struct err *err);
/* Locks DIR, once no other start has it and the processes of an earlier one have ended. */
int rundirs_take(struct opened_run *o, const char *dir, bool resume, struct err *err);
/* Two starts of one moment, and no lock between them: the one whose record stays has the run. */
int rundirs_settle(const struct opened_run *o, const char *dir, struct err *err);
void rundirs_give_back(struct opened_run *o);
/* Whether the run in DIR can go on with this spec, from a checkpoint that is still there.
 * from: the one that it goes back to; NULL: the newest. */
struct ckpt_meta;
int rundirs_check_resume(const char *dir, const struct job *job, const struct ckpt_meta *from,
                         struct resume_undo *undo, struct err *err);

/* ---- resume_data.c ---- */
/* ERR_USAGE: the data of a built-in model has other content than the run had. */
int resume_check_data(const char *dir, const struct job_spec *old, const struct job_spec *now,
                      struct err *err);
/* What the ranks of earlier starts told of their data and settings (coordinator/facts.h). */
void resume_forget_facts(const char *dir);

/* ---- resume_undo.c ---- */
/* Before a resume changes the run. from: as for rundirs_check_resume. */
void resume_keep(struct resume_undo *u, const char *dir, const struct ckpt_meta *from);
/* After the run's processes have ended with that exit code. */
bool resume_was_refused(const struct resume_undo *u, const char *dir, const struct job_spec *spec,
                        int code);
/* Returns whether it has put the run back as it was. */
bool resume_settle(struct resume_undo *u, const char *dir, const struct job_spec *spec,
                   bool refused);

/* ---- adopt.c: a run of which only checkpoints are left ---- */
struct ckpt_manifest;
bool rundirs_has_checkpoint(const char *dir);
bool rundirs_has_hub(const char *dir);      /* by its stored spec */
bool rundirs_lost_records(const char *dir); /* its identity, its spec or its log */
int rundirs_check_not_joined(const char *dir, struct err *err);
/* The newest that can be read. ERR_CONFLICT: there are checkpoints of several runs. */
int rundirs_newest_manifest(const char *dir, struct ckpt_manifest *out, struct err *err);

#endif
