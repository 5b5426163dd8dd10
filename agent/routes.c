/* Which of several addresses a joined site uses. The agent tries them in turn. The other processes
 * follow only when the coordinator has answered there. */
#include <string.h>

#include "agent/agent_private.h"
#include "base/routes.h"

/* A coordinator that restarts refuses connections for a moment, at all addresses. */
#define TRY_MS 2000

void routes_read(struct agent *a)
{
    routes_stored(&a->run, a->routes.list, &a->routes.at);
    a->routes.since_ms = loop_now_ms(a->loop);
}

int routes_next(struct agent *a, char out[ADDRESS_LIMIT], struct err *err)
{
    struct routes *r = &a->routes;
    uint64_t now_ms = loop_now_ms(a->loop);
    if (!r->list[0])
        return rundir_coordinator(&a->run, "tls", out, err);
    if (now_ms - r->since_ms >= TRY_MS) {
        r->at++;
        r->since_ms = now_ms;
    }
    routes_pick(r->list, r->at, out);
    return 0;
}

void routes_opened(struct agent *a)
{
    const struct job_spec *spec = &a->job.spec;
    char address[ADDRESS_LIMIT];
    struct err err = ERR_INIT;
    if (!a->routes.list[0] || a->node > 0 || !spec->coordinator_door)
        return;
    routes_pick(a->routes.list, a->routes.at, address);
    log_info(&a->log, "this site reaches the run at %s", address);
    for (unsigned i = 0; i < spec->site_count; i++)
        if (strcmp(spec->sites[i].name, spec->coordinator_door) == 0 &&
            routes_choose(&a->run, address, i, &err) < 0)
            log_warn(&a->log, "%s", err.text);
}

void routes_closed(struct agent *a, const struct link *link)
{
    if (a->joined) /* a way that fell silent has had its time */
        a->routes.since_ms = loop_now_ms(a->loop) - (link_silence(link) ? TRY_MS : 0);
}
