/* The processes that scripts start: whether they work, and that none stays behind. */
#ifndef VIADUCT_AGENT_OFFSPRING_H
#define VIADUCT_AGENT_OFFSPRING_H

#include <stdint.h>
#include <sys/types.h>

/* One launch of the ranks [first_rank, end_rank). */
struct lineage {
    const char *run_dir, *site;
    uint32_t incarnation;
    unsigned first_rank, end_rank;
};

/* Signals each process that has inherited the variables of these ranks, also in another session.
 * Returns their number; signo 0 only counts. */
unsigned offspring_signal(const struct lineage *of, int signo);

bool offspring_exists(pid_t pid); /* whether that process has a child */

/* Returns the CPU time of a process and of all below it. */
uint64_t offspring_cpu_ms(pid_t pid);

#endif
