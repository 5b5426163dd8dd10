/* An MPI job over several hosts. Before anything listens, the supervisor calls the roll in the run
 * directory: each rank describes its host, and gets the host's number and address back. */
#ifndef VIADUCT_RUN_MPI_HOSTS_H
#define VIADUCT_RUN_MPI_HOSTS_H

#include "lib/base/err.h"
#include "jobs/jobs.h"
#include "run/launchers/mpi_addresses.h"

struct mpi_roll {
    const char *dir, *site;
    const char *world; /* name of the MPI job */
};

/* Refuses a spec with an address that other hosts cannot reach, with ERR_USAGE. */
int mpi_hosts_check(const struct job_spec *spec, struct err *err);
/* Asks the ranks for their hosts, and assigns their places. For the supervisor. address: of this
 * host; empty unless it is the supervisor of an MPI job over several hosts. start_s:
 * coordinator.start_seconds, or 0. */
int mpi_hosts_call(const char *dir, const char *site, unsigned ranks, uint32_t start_s,
                   char address[MPI_HOST_BYTES], struct err *err);
/* Describes a rank's host once the supervisor has called. Repeat it until *answered. */
int mpi_hosts_answer(const struct mpi_roll *roll, unsigned rank, bool *answered, struct err *err);
/* Reads the place of a rank whose gang may begin. */
int mpi_hosts_place(const struct mpi_roll *roll, unsigned rank, struct mpi_place *out,
                    struct err *err);

/* These two write and read the newest start of a rank's script that has ended; 0: none. */
int mpi_hosts_say_ended(const struct mpi_roll *roll, unsigned rank, unsigned incarnation,
                        struct err *err);
unsigned mpi_hosts_ended(const struct mpi_roll *roll, unsigned rank);

#endif
