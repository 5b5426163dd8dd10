/* A Slurm job of several nodes that joins a run. Its batch script is `viaduct join` on the first
 * node, which starts the same command on each other node with srun. */
#ifndef VIADUCT_RUN_JOIN_STEPS_H
#define VIADUCT_RUN_JOIN_STEPS_H

#include <stdint.h>
#include <sys/types.h>

struct err;
struct joining;
struct steps;

/* Sets j->steps, unless the site has one node or the user starts each node. */
int steps_open(struct joining *j, unsigned site, struct err *err);
/* The functions below accept NULL. */
/* Starts the steps that do not run; call it several times a second. needed: the site is not ending,
 * so a step that has ended starts again. ERR_FAILED: one keeps ending. */
int steps_follow(struct steps *s, bool needed, struct err *err);
bool steps_is_child(const struct steps *s, pid_t pid);
/* Waits up to wait_ms for the steps, and ends them. Slurm kills all when the batch script ends. */
void steps_close(struct steps *s, uint64_t wait_ms);

#endif
