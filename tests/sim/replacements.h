/* In an eighth of the runs with a hub, machines with empty disks keep asking for the sites. */
#ifndef VIADUCT_TESTS_SIM_REPLACEMENTS_H
#define VIADUCT_TESTS_SIM_REPLACEMENTS_H

#include <stdint.h>

struct world;
struct proc;

struct replaced {
    uint64_t at_us;
    int by_pid; /* of the coordinator */
};

/* run: executes the core's actions. */
void replacements_ask(struct world *w, struct proc *coordinator,
                      void (*run)(struct world *w, struct proc *coordinator));

#endif
