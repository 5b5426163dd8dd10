/* The spec after a takeover: a new hub comes first, and all sites that train join it. */
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/jobs.h"

static bool has_site(const struct job_spec *s, const char *name)
{
    for (uint32_t i = 0; i < s->site_count; i++)
        if (strcmp(s->sites[i].name, name) == 0)
            return true;
    return false;
}

static const char *kept(struct job *job, const char *text)
{
    const char *copy = text ? arena_strdup(&job->arena, text) : NULL;
    CHECK(copy || !text);
    return copy;
}

/* The hub gets the primaries of the sites that were lost. They may return as sites that join. */
static void add_hub(struct job *job)
{
    struct job_spec *s = &job->spec;
    struct job_site hub = {.via = VIA_LOCAL, .threads = 1, .nodes = 1};
    char name[16] = "hub";
    for (unsigned n = 2; has_site(s, name); n++)
        snprintf(name, sizeof name, "hub-%u", n);
    hub.name = kept(job, name);
    for (struct job_site *site = s->sites; site < s->sites + s->site_count; site++) {
        if (site->via == VIA_JOIN)
            continue;
        hub.ps_shards += site->ps_shards;
        site->via = VIA_JOIN;
        site->ps_shards = site->ps_nodes = 0;
        site->door = site->door_address = NULL;
    }
    memmove(s->sites + 1, s->sites, s->site_count++ * sizeof s->sites[0]);
    s->sites[0] = hub;
}

int job_for_takeover(struct job *job, const char *door, const char *door_address, struct err *err)
{
    struct job_spec *s = &job->spec;
    if (!job_has_hub(s) && s->site_count == SITES_MAX)
        return err_set(err, ERR_USAGE,
                       "a takeover adds a hub, but the run already has %d sites; resume it from "
                       "this site's checkpoints instead",
                       SITES_MAX);
    if (!job_has_hub(s))
        add_hub(job);
    for (uint32_t i = 0; i < s->site_count; i++) { /* its pods may run, and have the seals */
        s->sites[i].kubernetes = (struct job_kubernetes){0};
        s->sites[i].ssh = (struct job_ssh){0};
    }
    s->has_gateway_for_ssh = false;
    s->sites[0].door = kept(job, door);
    s->sites[0].door_address = kept(job, door_address);
    s->coordinator_door = s->sites[0].name;
    s->address = NULL;
    s->other_address_count = 0;
    job_resolve_again(job);
    return 0;
}

void job_follow_takeover(struct job *job, const struct job_spec *hub)
{
    struct job_spec *s = &job->spec;
    memcpy(s->sites, hub->sites, sizeof s->sites);
    memcpy(s->other_addresses, hub->other_addresses, sizeof s->other_addresses);
    s->site_count = hub->site_count;
    s->other_address_count = hub->other_address_count;
    s->coordinator_door = hub->coordinator_door;
    s->has_gateway_for_ssh = false;
    s->listen = hub->listen;
    s->address = hub->address;
    s->silence_s = hub->silence_s;
    s->between.wait_s = hub->between.wait_s;
    s->checkpoint_replicas = hub->checkpoint_replicas;
    for (uint32_t i = 0; i < MIN(s->source_count, hub->source_count); i++)
        s->sources[i].away = hub->sources[i].away;
    s->has_export = hub->has_export;
    s->export_to = hub->export_to;
    s->quantize = hub->quantize;
    s->recovery = hub->recovery;
    job_resolve_again(job);
}
