/* What a run directory tells about its Slurm job to a host that does not ask Slurm. */
#ifndef VIADUCT_RUN_SLURM_NOTES_H
#define VIADUCT_RUN_SLURM_NOTES_H

#include "slurm/slurm.h"

#define BOOK_BYTES_MAX (1 << 20)
/* SIGTERM does not tell scancel from a preemption, and the save must not wait for Slurm's
 * answer. */
#define SLURM_SIGNALLED "Slurm ends the job"

/* Adds the cause to the report's `stopped_by`, if a signal of Slurm has stopped the run.
 * terminated: the supervisor got SIGTERM. */
void slurm_notes_name_stop(const char *run_dir, enum slurm_cause cause, bool terminated);
/* Writes or removes RUN/state/slurm-requeued, which is there from a requeue to the next start. */
void slurm_notes_set_queued(const char *run_dir, bool queued);
/* Forgets the submitted job at a start without Slurm, so that it no longer counts as queued. */
void slurm_notes_forget_job(const char *run_dir);

#endif
