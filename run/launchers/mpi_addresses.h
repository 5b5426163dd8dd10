/* At which addresses the hosts of an MPI job reach each other. Pure. */
#ifndef VIADUCT_RUN_MPI_ADDRESSES_H
#define VIADUCT_RUN_MPI_ADDRESSES_H

#include <stdint.h>

#define MPI_INTERFACES_MAX 16
#define MPI_HOST_BYTES 128

struct mpi_interface {
    char address[48]; /* IPv4 or IPv6, numeric */
    unsigned prefix_bits;
};
/* What a rank says of its host. */
struct mpi_host {
    char id[MPI_HOST_BYTES];     /* differs between two machines with one name */
    char name[MPI_HOST_BYTES];   /* its host name */
    char wanted[MPI_HOST_BYTES]; /* VIADUCT_HOST_ADDRESS, or "-" */
    unsigned interface_count;    /* in the order of preference */
    struct mpi_interface interface[MPI_INTERFACES_MAX];
};
/* Parses "ID NAME WANTED ADDRESS/BITS ...\n". False: it is anything else. */
bool mpi_host_parse(const char *line, struct mpi_host *out);

struct mpi_place {
    unsigned host_index; /* hosts count in the order of their first ranks */
    char address[MPI_HOST_BYTES];
};
/* Gives each of the `ranks` its host's index and address. Returns the number of hosts. */
unsigned mpi_places(const struct mpi_host *of_rank, unsigned ranks, struct mpi_place *out);

#endif
