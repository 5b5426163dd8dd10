/* Joined sites of an own loop may share the coordinator's host. Their seals may be all that a
 * takeover has, so the coordinator leaves them as it would on another host. */
#ifndef VIADUCT_RUN_GUESTS_H
#define VIADUCT_RUN_GUESTS_H

#include "jobs/jobs.h"

struct guests {
    unsigned site_count;
    struct {
        char name[65];
        bool is_guest;
    } site[SITES_MAX];
};
struct guests guests_of(const struct job_spec *spec);
/* Removes the shared memory of the run's other sites. Returns whether a guest has seals here. */
bool guests_clear_others(const struct guests *g, const char *job);

#endif
