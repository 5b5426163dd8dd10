/* One run while this process supervises it. */
#ifndef VIADUCT_RUN_SUPERVISOR_H
#define VIADUCT_RUN_SUPERVISOR_H

#include "lib/base/base.h"
#include "lib/device/device.h"
#include "run/launchers/kubernetes.h"
#include "run/live/live.h"
#include "run/launchers/machines.h"
#include "run/resume/recovery.h"
#include "run/rundirs.h"
#include "run/launchers/slurm_run.h"
#include "run/full_disk.h"
#include "run/uploads.h"
#include "run/apply/version_start.h"

struct supervisor;
struct minder { /* one process that we keep alive */
    struct supervisor *s;
    const char *site; /* of an agent */
    char name[80];
    const char *argv[16];
    /* the coordinator's arguments from here on are for its first start */
    unsigned once;
    /* agents of a Slurm site: what srun is told; NULL: a process of this host */
    struct slurm_step *step;
    pid_t pid; /* 0: not running */
    struct process_watch *watch;
    uint64_t started_ms;
    unsigned restarts, quick;
    bool over; /* ended for good */
    int code;
    char killed[TEXT_LIMIT]; /* what killed it the last time; empty: it ended by itself */
    bool is_coordinator;
};

struct supervisor {
    struct loop *loop;
    struct log log;
    struct opened_run dir;
    bool opened;
    const char *dir_name; /* as it was given */
    char fallback_dir[80];
    struct job job;
    /* we hold the writing end: its end of file tells everyone that we are gone */
    int parent_pipe[2];
    struct minder minder[1 + SITES_MAX * SITE_NODES_MAX];
    unsigned minder_count;
    struct live *live;
    struct uploads uploads;
    struct machines machines;
    struct kubernetes *pods[SITES_MAX]; /* of each site; NULL: it has no Job */
    struct slurm_run *slurm;            /* NULL: no site is `via: slurm` */
    char mpi_address[128];      /* where other hosts of an MPI job reach this one, or empty */
    unsigned ticks, unanswered; /* unanswered: ticks since the coordinator last answered */
    uint64_t heard_ms;          /* when that was */
    uint64_t beat_quiet_until_ms;
    struct full_disk disk;
    struct oom_watch oom;
    /* why the run is not this start's any more: another has it, or its folder is gone; code 0: it
     * is */
    struct err lost;
    struct process_wishes wishes; /* to stop */
    int signo;
    bool farewell;
    struct job_worker script; /* that the ranks run; program NULL: the built-in worker */
    /* the first that ended for good with a code, if that ended the run */
    struct minder *cause;
    const struct recovery *recovery; /* if this run is the second one of the command; else NULL */
    bool follows_run;                /* that command is `viaduct run`, so it resumes both */
    struct version_start version;
    bool goes_on; /* at the end: the recovery run comes next */
};

/* Starts coordinator and agents, which the loop then watches. external_site: its agent launches no
 * workers; or NULL. */
int supervisor_start(struct supervisor *s, const char *external_site, struct err *err);
/* After the loop: prints how the run ended, and how it is resumed. Returns the exit code. */
int supervisor_end(struct supervisor *s);
/* After the loop: true if another start follows at once, with another version. */
bool supervisor_pauses(struct supervisor *s);
/* After everything is written and closed: Slurm may end this process from here on. */
int supervisor_end_slurm_job(struct supervisor *s, const char *run_dir, int code);
/* The summary of a run that is over already. */
void supervisor_print_report(const char *dir);

/* Notes the failures of scripts that have outlived their agents. */
void supervisor_keep_unseen_ends(struct supervisor *s);

#endif
