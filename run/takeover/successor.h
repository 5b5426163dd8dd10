/* Finds the hub that has taken a run over and has kept a reusable token. The search goes only to
 * the addresses that the token already uses. All functions accept NULL, and then find nothing.
 *
 * With `viaduct takeover --token`, the person gives the new hub a site's reusable token. A machine
 * without a coordinator asks for its new token every few seconds. An old hub asks the same question
 * before each resume, and refuses to start if a later hub answers. Both ends give proofs:
 *
 * - The hub shows its site's certificate from the authority that the machine trusts so far. The
 *   machine's access list must allow that key. Schedulers and earlier machines have copies of the
 *   token.
 * - The hub's answer contains the token's secret. Otherwise each site could pose as a hub to the
 *   others.
 * - The machine shows its token's certificate, and sends a hash of that key's ID and the secret. A
 *   false hub must neither learn the secret nor pass the question on. */
#ifndef VIADUCT_RUN_SUCCESSOR_H
#define VIADUCT_RUN_SUCCESSOR_H

#include "run/run.h"

#define SUCCESSOR_TOKEN_FILE "%s/state/hub.token"

/* Prepares the search for a later hub. NULL unless that is a reusable token. address NULL: the
 * token's. dir: the folder of a site or of an earlier hub. Its access list judges the new hub's
 * key, and it gets the new token. */
struct successor *successor_open(const char *token_file, const char *address, const char *dir);
void successor_close(struct successor *s);
/* Asks for a later hub than the one in use, and blocks meanwhile. It skips the question for some
 * seconds after the last one, unless is_last says that the caller will not ask again. */
bool successor_find(struct successor *s, bool is_last);
/* Puts the token and the address of the hub that was found into q. False: there is no later one. */
bool successor_adopt(struct successor *s, struct join_request *q);
/* Whether successor_find has found a hub since then. */
bool successor_is_found(const struct successor *s);
/* Does the same for a site that runs, in a child process, which also changes the folder over. */
void successor_tend(struct successor *s, const struct join_request *q, bool has_coordinator);
bool successor_is_child(const struct successor *s, pid_t pid);

#endif
