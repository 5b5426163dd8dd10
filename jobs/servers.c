/* The default of sites[].ps_shards where the sites of an own loop exchange sums.
 *
 * A server has one thread, and one connection to each partner. Their number is fixed before a
 * script has built its model, and before a Slurm job or a joined site has a machine. So it follows
 * the largest node in the spec. Each site adds up the whole model, so all get the same number.
 * The model later decides how many of them work (placement_shards).
 *
 * Threads inside one server would not help, because one connection would still limit a long
 * link. */
#include <limits.h>
#include <stdlib.h>

#include "lib/base/base.h"
#include "jobs/check.h"

#define DEFAULT_SERVERS_MAX 8U
#define CORES_PER_SERVER 8 /* of a node that trains on CPUs */
#define FEW_RANKS 4        /* with `gpus: auto`, so many may be a trial on CPUs */
#define SSH_SERVERS 4U     /* SSH lets a connection have only 2 MiB on their way */

static uint32_t servers_wanted(const struct job_site *site)
{
    uint32_t ranks = job_node_ranks(site), gpus = job_required_gpus(site);
    if (site->gpus == GPUS_AUTO && ranks > FEW_RANKS)
        gpus = ranks;
    if (site->ssh.on)
        return MAX(MAX(MIN(gpus, ranks), ranks * site->threads / CORES_PER_SERVER), SSH_SERVERS);
    return MAX(MIN(gpus, ranks), ranks * site->threads / CORES_PER_SERVER);
}

/* Joined sites relay nothing for an unchanged program. If a single site does, it carries both
 * directions, so on large nodes it gets the servers of two. */
static void double_only_relay(struct job_spec *s, uint32_t open_sites)
{
    uint32_t total = 0, relays = 0, relay = 0;
    for (uint32_t i = 0; i < s->site_count; i++) {
        total += s->sites[i].ps_shards;
        if (s->sites[i].via != VIA_JOIN && s->sites[i].ranks) {
            relay = i;
            relays++;
        }
    }
    if (relays == 1 && open_sites >> relay & 1 && total + DEFAULT_SERVERS_MAX <= SERVERS_MAX &&
        s->sites[relay].ps_shards == DEFAULT_SERVERS_MAX)
        s->sites[relay].ps_shards *= 2;
}

void choose_servers(struct job_spec *s, uint32_t open_sites)
{
    uint32_t each = 1, room = SERVERS_MAX, primaries = 0;
    if (!open_sites || job_training_sites(s) < 2)
        return;
    for (uint32_t i = 0; i < s->site_count; i++) {
        each = MAX(each, servers_wanted(&s->sites[i]));
        room -= open_sites >> i & 1 ? 0 : MIN(room, s->sites[i].ps_shards);
    }
    uint32_t share = MAX(room / (uint32_t)__builtin_popcount(open_sites), 1U);
    each = MIN(MIN(each, share), DEFAULT_SERVERS_MAX);
    for (uint32_t i = 0; i < s->site_count; i++) {
        if (open_sites >> i & 1)
            s->sites[i].ps_shards = each;
        primaries += s->sites[i].via == VIA_JOIN ? 0 : s->sites[i].ps_shards;
    }
    /* Further servers of a joined site would hold nothing. */
    for (uint32_t i = 0; primaries && i < s->site_count; i++)
        if (open_sites >> i & 1)
            s->sites[i].ps_shards = MIN(each, primaries);
    if (s->mode != MODE_TORCHRUN)
        return;
    /* Those of a joined site relay only inside that site, and each costs a connection. */
    for (uint32_t i = 0; i < s->site_count; i++)
        if (open_sites >> i & 1 && s->sites[i].via == VIA_JOIN)
            s->sites[i].ps_shards = 1;
    double_only_relay(s, open_sites);
}

/* A stored spec has all numbers, so it does not show which of them its author gave. */
bool job_servers_follow_model(const struct job_spec *spec)
{
    if (spec->mode != MODE_SCRIPT || job_training_sites(spec) < 2)
        return false;
    struct job_spec usual = *spec;
    choose_servers(&usual, (1U << spec->site_count) - 1);
    for (uint32_t i = 0; i < spec->site_count; i++)
        if (spec->sites[i].ps_shards != usual.sites[i].ps_shards || spec->sites[i].ps_nodes > 1)
            return false;
    return spec->sites[0].ps_shards > 1;
}

static bool has_same_sizes(const struct job *job, const struct job_spec *was)
{
    bool same = was->mode != MODE_LANES && was->site_count == job->spec.site_count;
    for (uint32_t i = 0; same && i < was->site_count; i++) {
        const struct job_site *a = &was->sites[i], *b = &job->spec.sites[i];
        same = a->via == b->via && a->ps_nodes == b->ps_nodes &&
               servers_wanted(a) == servers_wanted(b) &&
               (a->ps_shards == b->ps_shards || job->default_servers >> i & 1);
    }
    return same;
}

void job_keep_servers(struct job *job, const char *dir)
{
    char path[PATH_MAX];
    struct err ignored = ERR_INIT; /* the resume itself reports a damaged spec */
    bool differs = false;
    if (!job->default_servers)
        return;
    struct job *was = calloc(1, sizeof *was);
    CHECK(was != NULL);
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    if (job_load(was, path, NULL, 0, false, &ignored) == 0 && has_same_sizes(job, &was->spec))
        for (uint32_t i = 0; i < job->spec.site_count; i++) {
            differs = differs || job->spec.sites[i].ps_shards != was->spec.sites[i].ps_shards;
            job->spec.sites[i].ps_shards = was->spec.sites[i].ps_shards;
        }
    job_fini(was);
    free(was);
    if (differs)
        job_resolve_again(job);
}
