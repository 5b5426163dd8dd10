/* What a rank still owes the copies of one shard: its sums of the open round. They go to the
 * primary and to the in-sync copies at the rank's own site, so no other site sends them there.
 * Data leave once without a question. Whenever they may be lost, or held already (another view, a
 * new link, a long silence), the rank asks first and sends only what the copy says it lacks.
 *
 * A pure function of (state, now, event) -> steps: client/rounds.c and the simulator execute them
 * in order. */
#ifndef VIADUCT_CLIENT_OFFERS_H
#define VIADUCT_CLIENT_OFFERS_H

#include <stdint.h>
#include "lib/net/msg.h"

/* Do the ranks of this site make the first weights of a shard? One site does, if possible that of
 * the primary: `init` may give other bits on another CPU. The other copies get them from the
 * primary. */
bool offers_seed(const struct view *view, unsigned shard, uint8_t site);

struct offer_copy { /* one copy that gets the sums */
    uint8_t slot;
    bool ask;
    uint32_t lacks; /* bit per node: its data go out next */
    /* turn: of the newest question; sent: of the newest one before data last went out */
    uint32_t turn, sent;
    uint64_t since_ms, patience_ms;
};
struct offers {
    uint64_t ask_ms; /* the first silence after which a copy is asked; doubled each time */
    uint32_t nodes;  /* how many; 0: nothing is owed */
    bool begun;      /* some data have left */
    uint8_t count;
    struct offer_copy copy[COPIES_LIMIT];
};

/* SEND: the data of `nodes` (bits); ASK: does it hold them? */
struct offer_step {
    enum { OFFER_SEND, OFFER_ASK } kind;
    uint8_t slot;
    uint32_t nodes, turn;
};

/* New sums: `nodes` names, at most LANE_NODES_MAX. */
void offers_begin(struct offers *o, const struct view *view, unsigned shard, uint8_t site,
                  unsigned nodes);
/* Another view: its copies may hold the sums or not. */
void offers_view(struct offers *o, const struct view *view, unsigned shard, uint8_t site);
/* The link to that slot was opened anew. */
void offers_linked(struct offers *o, uint8_t slot);
/* Something is still on its way to or from that slot: silence begins after it. */
void offers_busy(struct offers *o, uint64_t now_ms, uint8_t slot);
/* An answer of that slot to question `turn`: the nodes that it lacks. */
void offers_answered(struct offers *o, uint8_t slot, uint32_t turn, uint32_t lacks);
/* A copy takes none for now, because it waits for seeds: all are asked again at `at_ms`. */
void offers_refused(struct offers *o, uint64_t at_ms);
/* The next step, until false. */
bool offers_next(struct offers *o, uint64_t now_ms, struct offer_step *out);

#endif
