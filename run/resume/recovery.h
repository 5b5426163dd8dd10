/* The folder of a recovery run. RUN/recovery/lineage.json says which weights it learns from, and
 * what it does to them. So all that decides between a start and a resume is on disk. */
#ifndef VIADUCT_RUN_RECOVERY_H
#define VIADUCT_RUN_RECOVERY_H

#include "run/run.h"

struct recovery {
    char first[PATH_MAX], dir[PATH_MAX]; /* of both runs */
    bool resume;
    char *lineage; /* malloc */
};
/* Turns `job` into that of the second run. One that does something else is moved out of the way. */
int recovery_prepare(struct recovery *r, const char *first, struct job *job, struct err *err);
/* Writes the second run's lineage, once its folder is open and locked. */
int recovery_record(const struct recovery *r, struct err *err);

#endif
