/* Runs with a hub and with checkpoint.to, in which sites often lose their disks. */
#ifndef VIADUCT_TESTS_SIM_STORE_H
#define VIADUCT_TESTS_SIM_STORE_H

#include "tests/sim/script.h"

enum { STORE_COPIES = 128 };

struct stored {
    struct state state;
    uint8_t site; /* that has uploaded it */
    uint64_t verified_us;
};

struct sim_store {
    bool on;
    unsigned keep;
    uint64_t pass_us;       /* between two passes of uploaders, at most */
    uint64_t down_until_us; /* nobody can reach it */
    uint64_t needed_us;     /* since when a site waits for it, though it is empty; 0: none does */
    unsigned count;
    struct stored copy[STORE_COPIES];
};

/* store.c */
void store_knobs(struct world *w); /* after those of the hub */
void store_event(struct world *w);
void store_restart(struct world *w); /* faults before a resume */
bool store_is_down(const struct world *w);
const struct stored *store_find(const struct world *w, unsigned site, struct key key);
/* Of the history that the product selects, up to that generation. NULL: none. */
const struct stored *store_newest(const struct world *w, uint32_t generation);

/* script_restore.c */
void restore_begin(const struct world *w, struct proc *p);
/* After a round in which all meet. False: the next round may choose another state. */
bool restore_update(struct world *w, struct proc *p, struct key chosen, bool has_chosen);
bool restore_is_pending(const struct world *w, const struct node *sum); /* at any of its sites */

#endif
