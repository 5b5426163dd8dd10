/* What a run directory records so that a service manager can repeat `viaduct run --managed`, and
 * the names by which sites find a hub that has taken over. run/managed.h has the reasons. */
#ifndef VIADUCT_BASE_SERVICE_H
#define VIADUCT_BASE_SERVICE_H

#include "lib/base/base.h"

#define STOP_OF "viaduct stop of " /* begins a cause in RUN/state/stop that names a person */
#define STOP_BY_AGENT \
    "a signal to the agent of site " /* ... and one of coordinator/shell/shell_links.c */

/* Sets or clears RUN/state/managed: the newest start had --managed. */
int service_set_managed(const char *run_dir, bool managed, struct err *err);
bool service_is_managed(const char *run_dir);
/* Sets or clears RUN/state/held: only a person may resume. RUN/state/stop alone cannot show that,
 * because it keeps the first cause, and `viaduct stop` may follow a signal or send one. */
int service_set_held(const char *run_dir, bool held, struct err *err);
bool service_is_held(const char *run_dir);
/* Whether a run that stops now will start again without a person. */
bool service_returns(const char *run_dir);

/* With a run directory and a site: the token that the site's scheduler had before a takeover. */
#define KEPT_TOKEN_FILE "%s/state/kept-tokens/%.64s"
/* With a folder and an earlier leader: the key and the agent's certificate that this machine had
 * under that leader. The files have EARLIER_SITE in place of the site's name. */
#define EARLIER_TLS_DIR "%s/state/earlier-tls/%u"
#define EARLIER_SITE "member"
/* With that leader and the job: the name at which a new hub shows that certificate. */
#define KEPT_TOKEN_NAME "after%u.%s"
/* In the HELLO of both ends of a link to that name. No node has this index. */
#define KEPT_TOKEN_INDEX UINT16_MAX
/* Writes a proof that a key's owner knows a token's secret. It is of no use with another key. */
void service_token_proof(const char *secret, const char *key_id, char out[SHA256_HEX]);

#endif
