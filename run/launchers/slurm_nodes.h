/* The nodes of a Slurm job's last start, in a file beside its book. */
#ifndef VIADUCT_RUN_SLURM_NODES_H
#define VIADUCT_RUN_SLURM_NODES_H

#include <stdint.h>
#include "lib/base/base.h"

/* Records the job's nodes beside the book. components: of a heterogeneous job, else 0. */
int slurm_nodes_note(const char *book, unsigned components, struct err *err);
/* Whether a node of the noted start is down. first_node counts if that start has noted none. */
bool slurm_nodes_any_down(const char *book, const char *first_node);
/* Asks for a node's NodeAddr. Without an answer, its name must do, which is Slurm's default. */
void slurm_nodes_address(const char *verb, const char *node, uint64_t until_ms, char *out,
                         size_t size);

#endif
