/* Runs in which the hub is lost with its disk, and a site takes over. */
#ifndef VIADUCT_TESTS_SIM_TAKEOVER_H
#define VIADUCT_TESTS_SIM_TAKEOVER_H

#include "lib/base/rundir/leader.h"
#include "tests/sim/script.h"

struct leaders {
    bool no_hub;         /* it is lost, and nobody has taken over yet */
    struct takeover hub; /* on the disk of the present one */
    uint32_t follows[SCRIPT_SITES];
    struct msg_mirror mirror[SCRIPT_SITES];
    /* What the checks know of the present leader. */
    bool alone, has_met, has_trained, has_told_loss;
    uint64_t heard_step; /* from earlier leaders, by any site that has joined */
    unsigned taker;
    uint8_t given_up;
    uint32_t generation_before; /* the highest of any earlier leader */
};

void takeover_knobs(struct world *w); /* after those of the hub */
void takeover_lose_hub(struct world *w);
void takeover_event(struct world *w, const struct event *e);
/* Whether the process has certificates of the present leader. */
bool takeover_follows(const struct world *w, const struct proc *p);
bool takeover_keeps_seals(const struct world *w, const struct proc *agent); /* at a stop */
void takeover_tick(struct world *w, struct proc *p);                        /* of a coordinator */
void takeover_agent_joins(struct world *w, struct proc *p, unsigned site);
void takeover_heard(struct world *w, unsigned site, struct msg_mirror m);
uint64_t takeover_offer(uint32_t generation, struct key held); /* for the hub */
void takeover_given_up(struct world *w, const struct proc *p, unsigned site);
void takeover_check_loss(struct world *w); /* the hub says that steps are lost */
void takeover_committed(struct world *w, const struct record *r);

#endif
