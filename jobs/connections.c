/* How many connections a node of a joined site holds to one gateway, with `parallel: torchrun`.
 *
 * A NAT needs a port for each. If a site would exceed its `connections`, the run first does without
 * those that carry no data (job_saves_connections). If that is not enough, each rank of the site
 * uses only some servers: python/viaduct/common/messages/relays.py chooses them.
 *
 * These servers follow from the rank's place, so two ranks that exchange a slice have a server in
 * common. One multiplexer per node would also save connections, but each byte would pass one more
 * process. */
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/jobs.h"

static uint32_t servers_at_gateway(const struct job_spec *spec)
{
    uint32_t most = 0;
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (s->via != VIA_JOIN && (s->door || s->door_address || s == job_gateway_site(spec)))
            most = MAX(most, s->ps_shards);
    return most;
}

/* Of the first node, which also has the site's servers. lines: as job_site_lines. */
static uint32_t count(const struct job_spec *spec, const struct job_site *site, bool saves,
                      uint32_t lines)
{
    const uint32_t servers = servers_at_gateway(spec), ranks = job_node_ranks(site);
    if (spec->mode != MODE_TORCHRUN || site->via != VIA_JOIN || !servers)
        return 0;
    const uint32_t agent = 1, per_process = saves ? 1 : 2, shards = saves ? 1 : servers;
    const uint32_t to_coordinator = agent + (per_process * (ranks + site->ps_shards));
    const uint32_t for_notes = shards * (ranks + (site->ps_shards > 0));
    const uint32_t urgent = 2 * ranks; /* of programs and of parents */
    const uint32_t for_files = 1, bulk = lines ? (lines * ranks) + for_files : 2 * servers * ranks;
    return to_coordinator + for_notes + urgent + bulk;
}

static bool fits(const struct job_spec *spec, const struct job_site *site, bool saves,
                 uint32_t lines)
{
    return count(spec, site, saves, lines) <=
           (site->connections ? site->connections : USUAL_CONNECTIONS);
}

const struct job_site *job_gateway_site(const struct job_spec *spec)
{
    for (uint32_t i = 0; spec->coordinator_door && i < spec->site_count; i++)
        if (strcmp(spec->sites[i].name, spec->coordinator_door) == 0)
            return &spec->sites[i];
    return NULL;
}

/* All sites must agree on this. One that has joined with release 0.4.0 keeps a spec in which it has
 * as many servers as the gateway, so each site is counted with that many. */
bool job_saves_connections(const struct job_spec *spec)
{
    for (uint32_t i = 0; i < spec->site_count; i++) {
        struct job_site site = spec->sites[i];
        site.ps_shards = MAX(site.ps_shards, servers_at_gateway(spec));
        if (!fits(spec, &site, false, 0))
            return true;
    }
    return false;
}

uint32_t job_site_lines(const struct job_spec *spec, const struct job_site *site)
{
    if (fits(spec, site, true, 0))
        return 0;
    uint32_t lines = servers_at_gateway(spec);
    while (lines > 1 && !fits(spec, site, true, lines))
        lines--;
    return lines;
}

uint32_t job_node_connections(const struct job_spec *spec, const struct job_site *site)
{
    return count(spec, site, job_saves_connections(spec), job_site_lines(spec, site));
}

void job_connections_text(const struct job_spec *spec, const struct job_site *site,
                          char out[CONNECTIONS_TEXT_BYTES])
{
    const uint32_t needed = job_node_connections(spec, site);
    const char *more = "";
    if (needed > USUAL_CONNECTIONS)
        more = ". A cloud's NAT may give a machine only 64 ports; if so, raise that limit "
               "(min_ports_per_vm of Google's Cloud NAT)";
    else if (job_site_lines(spec, site))
        more = ". Without a NAT, a link of many Gbit/s may be faster if you raise the site's "
               "`connections`";
    snprintf(out, CONNECTIONS_TEXT_BYTES,
             "a node of site %s holds up to %u connections to one address%s", site->name, needed,
             more);
}
