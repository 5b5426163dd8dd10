/* The nodes of a joined site. Each runs `viaduct join` over one shared folder. The first node fills
 * that folder, and starts its agent only while all others are there. */
#ifndef VIADUCT_RUN_JOIN_NODES_H
#define VIADUCT_RUN_JOIN_NODES_H

#include "run/run.h"

struct nodes;
/* For a node other than the first: waits until the first node has filled DIR. ERR_TEMPORARY after
 * patience_ms. ERR_USAGE: the site has no such node, or the first node has other overrides. */
int nodes_await_first(const char *dir, const struct join_request *q, uint64_t patience_ms,
                      struct err *err);
/* Opens the roll of a site with `count` nodes. NULL for one node; all functions below accept it. */
struct nodes *nodes_open(const char *dir, const struct join_request *q, unsigned count,
                         uint64_t patience_ms);
void nodes_close(struct nodes *n);

/* Exchanges beats with the other nodes; call it several times a second. *ready: this node's agent
 * may run. agent_runs: it does. ERR_TEMPORARY: nodes were missing for longer than the patience. */
int nodes_look(struct nodes *n, bool agent_runs, bool *ready, struct err *err);
/* Removes the torch.distributed store's address, when no rank of the first node is left. A resumed
 * run may count its worker groups anew, and the other nodes would then dial an earlier one. */
void nodes_forget_store(const struct nodes *n);
/* Tells the other nodes that this one causes the drain that follows. */
void nodes_leave(struct nodes *n);
/* Whether a node has done so since the last call; "no" takes some seconds. The first node then
 * waits for all again. */
bool nodes_one_has_left(struct nodes *n);

#endif
