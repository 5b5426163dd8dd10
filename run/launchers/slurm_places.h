/* Asks Slurm on which node each step of this job belongs. */
#ifndef VIADUCT_RUN_SLURM_PLACES_H
#define VIADUCT_RUN_SLURM_PLACES_H

#include "slurm/slurm.h"

/* of_site[site][node]; NULL: this job starts no step for the site. */
struct slurm_places {
    struct slurm_place *of_site[SITES_MAX];
};
/* Finds each node's place in the job. site: the first Slurm site, or the one that joins. ERR_USAGE:
 * the job has too few nodes. Call slurm_places_free also after an error. */
int slurm_places_ask(const struct job_spec *spec, unsigned site, const struct slurm_job *job,
                     uint64_t until_ms, struct slurm_places *out, struct err *err);
void slurm_places_free(struct slurm_places *places);

#endif
