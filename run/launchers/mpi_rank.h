/* A process that mpirun started, once its gang may begin: it launches the rank's worker and stays
 * beside it until the run has ended. A worker that is killed is an exit code of this process then,
 * so that mpirun's is one that means something.
 *
 * - After Ctrl-C or SIGTERM, `mpirun` allows one second, which ends early when any process exits.
 *   So the others wait until rank 0 has written `state/gang-told`. SIGUSR1 has no such limit.
 * - `mpirun` also sends SIGTERM when it loses a node. Rank 0 cannot distinguish that from a stop,
 *   so a joined site then leaves without the event `dead`. */
#ifndef VIADUCT_RUN_MPI_RANK_H
#define VIADUCT_RUN_MPI_RANK_H

#include <stdint.h>
#include <sys/types.h>

#include "lib/base/err.h"
#include "run/launchers/mpi_addresses.h"

struct mpi_rank {
    const char *dir, *site;
    const char *world; /* name of this MPI job */
    unsigned rank, incarnation;
    unsigned threads; /* that compute, of each rank */
    pid_t supervisor; /* child of rank 0; others: 0 */
    unsigned ranks;
    bool script, restarts; /* restarts: its script does not use MPI, and can start again */
    uint32_t grace_s;      /* of a script, for the code behind its training loop */
    /* the run lives elsewhere: this world leaves it in good order when mpirun is told to end */
    bool visiting;
    bool spread; /* over several hosts */
    struct mpi_place place;
    bool saves; /* the last step outlives the ranks */
    /* of a job on several hosts that joins: the key of this host (mpi_key.c) */
    struct loop *loop;
    struct node_key *key;
    uint64_t keyless_since_ms;
    uint32_t silence_s; /* of the spec */
    struct err key_failure;
};

/* From here on this process takes signals when it likes, and is told to end when mpirun is gone,
 * however that went. */
void mpi_rank_prepare(void);
/* The signal that came within `ms`, or -1. */
int mpi_rank_wait(long ms);
/* A new world: nothing that an earlier one left counts. */
void mpi_rank_clear(const struct mpi_rank *r);
/* Whether rank 0 of this world has said that the run is over here, and with which code. */
bool mpi_rank_is_over(const struct mpi_rank *r, int *code);
void mpi_rank_say_over(const struct mpi_rank *r, int code);
/* Returns the exit code of this process. */
int mpi_rank_run(struct mpi_rank *r);
/* Whether the agent wants workers of this MPI job, and which start. */
bool mpi_rank_is_invited(const struct mpi_rank *r, unsigned *incarnation);

/* Call it often, once r->place is known. A worker may start if node_key_is_ready(r->key). */
int mpi_key_tend(struct mpi_rank *r, struct err *err);
void mpi_key_close(struct mpi_rank *r);

#endif
