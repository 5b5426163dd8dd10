/* A copy of a run is another run. Its first start gives it an ID of its own, and so its own shared
 * memory, sockets, certificates and folder in each store. rundir/home.h tells what a copy is. */
#ifndef VIADUCT_RUN_COPY_H
#define VIADUCT_RUN_COPY_H

#include "jobs/jobs.h"

struct origin;

/* Refuses a spec with which the run in `dir` would change the files of the run that it was copied
 * from, with ERR_CONFLICT. Call it before a start changes anything. */
int copy_check(const char *dir, const struct job_spec *spec, struct err *err);
/* Does the same for a new directory that begins at the checkpoint `from`, if that is open. */
int copy_check_origin(const struct origin *from, const struct job_spec *spec, struct err *err);
/* Makes `dir`, which has a state/job, the home of its run. A copy first becomes another run. */
int copy_settle(const char *dir, const struct job_spec *spec, const struct origin *from,
                struct err *err);

#endif
