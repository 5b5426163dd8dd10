/* Which way to the run a joined site uses. The agent tries the ways in turn. The other processes
 * follow only when the coordinator has answered there. */
#include <ifaddrs.h>
#include <net/if.h>
#include <netdb.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "run/agent/agent_private.h"
#include "lib/base/rundir/routes.h"
#include "jobs/launch/launch.h"
#include "lib/report/report.h"

/* A coordinator that restarts refuses connections for a moment, at all addresses. */
#define TRY_MS 2000

/* Reads the stored routes anew: the first node may join with other addresses while we live. */
void routes_read(struct agent *a)
{
    struct routes now = {.since_ms = loop_now_ms(a->loop)};
    if (agent_is_visiting())
        routes_stored(&a->run, now.list, &now.at);
    if (now.list[0] && strcmp(now.list, a->routes.list) != 0)
        a->routes = now;
}

static bool is_proxied(const struct routes *r)
{
    return r->at >= routes_count(r->list);
}

int routes_next(struct agent *a, char out[ADDRESS_LIMIT], struct err *err)
{
    struct routes *r = &a->routes;
    routes_read(a);
    uint64_t now_ms = loop_now_ms(a->loop);
    if (!r->list[0])
        return rundir_coordinator(&a->run, "tls", out, err);
    if (now_ms - r->since_ms >= TRY_MS) {
        bool was_proxied = is_proxied(r);
        r->proxy_failed |= was_proxied;
        do /* a restart of the coordinator must not move a site to the proxy, or away from it */
            r->at = (r->at + 1) % routes_ways(r->list);
        while (r->has_worked && is_proxied(r) != was_proxied);
        r->since_ms = now_ms;
    }
    routes_way(r->list, r->at, out);
    return 0;
}

/* ---- this node's address for the site's other nodes ---- */
static bool is_numeric(const struct sockaddr *address, char out[HOST_BYTES])
{
    return address && getnameinfo(address, sizeof(struct sockaddr_storage), out, HOST_BYTES, NULL,
                                  0, NI_NUMERICHOST) == 0;
}

static bool is_among(const char *host, const struct addrinfo *list)
{
    char other[HOST_BYTES];
    for (; list; list = list->ai_next)
        if (is_numeric(list->ai_addr, other) && strcmp(host, other) == 0)
            return true;
    return false;
}

/* Finds this node's address. Best is one of the node's name, and then the first of IPv4. */
static void find_own_host(char out[HOST_BYTES])
{
    char host[HOST_BYTES] = "";
    struct addrinfo *named = NULL;
    struct ifaddrs *all = NULL;
    if (gethostname(host, sizeof host - 1) < 0 || getaddrinfo(host, NULL, NULL, &named) != 0)
        named = NULL;
    int best = -1;
    for (const struct ifaddrs *i = getifaddrs(&all) == 0 ? all : NULL; i; i = i->ifa_next) {
        if (!(i->ifa_flags & IFF_RUNNING) || i->ifa_flags & IFF_LOOPBACK ||
            !is_numeric(i->ifa_addr, host) || strncmp(host, "fe80:", 5) == 0 ||
            strncmp(host, "169.254.", 8) == 0)
            continue;
        int score = (2 * is_among(host, named)) + (i->ifa_addr->sa_family == AF_INET);
        if (score > best)
            memcpy(out, host, HOST_BYTES);
        best = MAX(best, score);
    }
    freeifaddrs(all);
    if (named)
        freeaddrinfo(named);
}

/* Chooses this node's address if a tunnel on localhost hides it. Otherwise nodes meet at the
 * addresses from which they reach the run. */
static void look_past_tunnel(struct agent *a, const char *run_address)
{
    char host[HOST_BYTES];
    struct err err = ERR_INIT;
    link_own_host(a->link, host, sizeof host);
    const struct job_site *site = &a->job.spec.sites[a->site_index];
    if (site->nodes < 2 || launch_variables_read().host_address || !host_is_this_one(host) ||
        (!site->ssh.on && (!run_address || http_is_loopback(run_address))))
        return;
    find_own_host(host);
    log_info(&a->log, "other nodes reach this one at %s; VIADUCT_HOST_ADDRESS changes that", host);
    if (launch_variables_keep(&(struct launch_variables){.host_address = host}, &err) < 0)
        log_warn(&a->log, "%s", err.text);
}

/* ---- the coordinator's link ---- */
void routes_opened(struct agent *a)
{
    struct routes *r = &a->routes;
    const struct job_spec *spec = &a->job.spec;
    const struct job_site *gateway = job_gateway_site(spec);
    char address[ADDRESS_LIMIT];
    struct err err = ERR_INIT;
    if (!r->list[0])
        return;
    /* The run has only just started, perhaps after the direct ways had their turn. */
    if (is_proxied(r) && r->proxy_failed && !r->has_worked) {
        r->proxy_failed = false;
        r->at = 0;
        link_close(a->link);
        return;
    }
    r->has_worked = true;
    look_past_tunnel(a, spec->address);
    if (a->node > 0)
        return;
    routes_way(r->list, r->at, address);
    log_info(&a->log, "this site reaches the run at %s", address);
    const struct routes_sites sites = {a->site_index, gateway ? (int)(gateway - spec->sites) : -1};
    if (routes_choose(&a->run, address, sites, &err) < 0)
        log_warn(&a->log, "%s", err.text);
}

/* Logs a proxy's refusal, also in events.jsonl, from which `viaduct join` shows it. */
static void tell_refusal(struct agent *a, const struct link *link)
{
    char path[PATH_MAX];
    const struct notice refused = {"proxy_refused", NULL, link_cause(link), 0};
    log_warn(&a->log, "%s", link_cause(link));
    snprintf(path, sizeof path, "%s/events.jsonl", a->run.path);
    FILE *f = lines_append(path);
    report_notice(f, "agent", &refused);
    if (f)
        (void)fclose(f);
}

void routes_closed(struct agent *a, const struct link *link)
{
    struct routes *r = &a->routes;
    if (a->joined) /* a way that fell silent has had its time */
        r->since_ms = loop_now_ms(a->loop) - (link_silence(link) ? TRY_MS : 0);
    else
        r->proxy_failed |= is_proxied(r);
    if (link_proxy_refused(link) && !r->told_refusal)
        tell_refusal(a, link);
    r->told_refusal = !a->joined && (r->told_refusal || link_proxy_refused(link));
}
