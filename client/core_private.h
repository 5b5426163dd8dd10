/* The inside of core.h: core.c (phases, contributions, events), core_pulls.c and core_early.c. */
#ifndef VIADUCT_CLIENT_CORE_PRIVATE_H
#define VIADUCT_CLIENT_CORE_PRIVATE_H

#include "client/core.h"

struct rank_action *rank_act(struct rank_out *out, enum rank_action_kind kind, uint8_t slot,
                             unsigned shard);

void pulls_forget(struct rank_core *c);                          /* all blocks that are held */
uint8_t pulls_source(const struct rank_core *c, unsigned shard); /* its slot; 255: none */
bool pulls_wanted(const struct rank_core *c, unsigned shard);
void pulls_ask(struct rank_core *c, uint64_t now_ms, unsigned shard, struct rank_out *out);
void pulls_ask_all(struct rank_core *c, uint64_t now_ms, struct rank_out *out); /* if wanted */

bool early_is_open(const struct rank_core *c, unsigned shard);
bool early_continues(const struct rank_core *c, const struct msg_pullreply *m);
void early_stored(struct rank_core *c, const struct msg_pullreply *m);
/* m is published. Returns how many leading blocks of the piece are of its version. */
uint32_t early_close(struct rank_core *c, const struct msg_pullreply *m);

#endif
