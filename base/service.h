/* What a run directory records so that a service manager can repeat `viaduct run --managed`, and
 * the names by which sites find a hub that has taken over. See docs/design/hub.md. */
#ifndef VIADUCT_BASE_SERVICE_H
#define VIADUCT_BASE_SERVICE_H

#include <stdbool.h>

#include "base/err.h"

#define STOP_OF "viaduct stop of " /* begins a cause in RUN/state/stop that names a person */

/* RUN/state/managed: the newest start had --managed. */
int service_set_managed(const char *run_dir, bool managed, struct err *err);
bool service_is_managed(const char *run_dir);
/* RUN/state/held: only a person may resume. RUN/state/stop alone cannot show that, because it keeps
 * the first cause, and `viaduct stop` may follow a signal or send one. */
int service_set_held(const char *run_dir, bool held, struct err *err);
bool service_is_held(const char *run_dir);
/* Whether a run that stops now will start again without a person. */
bool service_returns(const char *run_dir);

/* With a run directory and a site: the token that the site's scheduler had before a takeover. */
#define KEPT_TOKEN_DIR "%s/state/kept-tokens/%.64s"
/* With the ID of that token's key: its name at the new hub's gateway. */
#define KEPT_TOKEN_NAME "token.%s"
/* In the HELLO of both ends of a link to that name. */
#define KEPT_TOKEN_INDEX 2

#endif
