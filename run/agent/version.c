/* The agent of a joined site names the version that it has read. `viaduct join` does the rest, and
 * learns from the agent's notes what the coordinator wants. */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "run/agent/agent_private.h"
#include "lib/base/rundir/versions.h"

int version_tell(struct agent *a, struct link *link, const struct msg_hello *peer, struct err *err)
{
    const struct msg_notice m = {.kind = VERSION_HAS, .step = a->version_id};
    return a->version_id && peer->features & FEATURE_VERSIONS
               ? link_send(link, MSG_NOTICE, 0, &m, NULL, 0, err)
               : 0;
}

static void write_note(struct agent *a, const struct msg_notice *m)
{
    char path[PATH_MAX], text[32];
    struct err err = ERR_INIT;
    (void)snprintf(path, sizeof path, "%s/state/agent-%s.%s", a->run.path, a->name,
                   strchr(m->kind, '/') + 1);
    (void)snprintf(text, sizeof text, "%" PRIu64 "\n", m->step);
    if (fs_publish_file(&fs_real, path, text, strlen(text), &err) < 0)
        log_warn(&a->log, "%s", err.text);
}

bool version_heard(struct agent *a, const struct msg_notice *m)
{
    const bool is_removed = strcmp(m->kind, VERSION_REMOVED) == 0;
    const bool ends = is_removed || strcmp(m->kind, VERSION_NEEDED) == 0;
    if (!ends && strcmp(m->kind, VERSION_PROPOSED) != 0 && strcmp(m->kind, VERSION_SAME) != 0)
        return false;
    write_note(a, m);
    if (ends)
        agent_give_up(a, is_removed ? 0 : err_exit_code(ERR_TEMPORARY));
    return true;
}
