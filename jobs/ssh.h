/* A site with `via: ssh`: a joined site whose machine the run prepares. */
#ifndef VIADUCT_JOBS_SSH_H
#define VIADUCT_JOBS_SSH_H

#include <stdint.h>

#define SSH_HOSTS_MAX 64
/* In the token of a run without an address. The machine is told where its tunnel begins. */
#define ADDRESS_OF_TUNNEL "localhost:1"

/* A resolved spec travels to sites, checkpoints and stores, and comes back from them. So it has
 * none of these values, and says `host: []`. The command that the user gives records them in
 * RUN/state/machines. NULL: not given. */
struct job_ssh {
    bool on;
    bool is_given; /* false in a resolved spec */
    uint32_t host_count;
    const char *const *hosts;
    const char *folder, *setup, *leave_when, *start, *release;
    uint32_t idle_s, patience_s, replacements;
};

struct job_spec;
bool job_has_ssh_site(const struct job_spec *spec);

#endif
