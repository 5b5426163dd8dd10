/* A joined site changes over to a hub that has taken the run over. */
#ifndef VIADUCT_RUN_JOIN_LEADER_H
#define VIADUCT_RUN_JOIN_LEADER_H

#include "lib/base/rundir/leader.h"
#include "run/run.h"

/* If q->token is of a higher leader than the site in `dir` follows, the site enrols there. Its
 * processes may run meanwhile. Also completes a change that was killed.
 * *changed: either happened. */
int join_leader_change(const struct join_request *q, const char *dir, bool *changed,
                       struct err *err);
/* Whether a `viaduct join` works in that folder, on any host. */
bool join_leader_site_runs(const char *dir);
/* Adapts a command from before the takeover. *q then points into *followed. */
int join_leader_adapt(struct join_request *q, const char *dir, struct promise *followed,
                      struct err *err);
/* Says how to free the seals that this machine has kept, if any. */
void join_leader_tell_seals(const char *job, const char *site);
/* Copies the site's certificate under each leader so far, with its key, into the EARLIER_TLS_DIR of
 * `to`. A hub proves with them that a member of the run has made it. */
int join_leader_keep_identities(const char *dir, const char *site, const char *to, struct err *err);

#endif
