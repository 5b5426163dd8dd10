/* Chooses the sites of a rehearsal, and their ranks on this machine. */
#include <stdlib.h>

#include "lib/base/base.h"
#include "cli/rehearsal/rehearse.h"
#include "jobs/jobs.h"
#include "jobs/launch/launch.h"

#define FEW_RANKS 2

/* Returns a site's ranks on this machine. The sites divide the GPUs, since a sharded model may need
 * all their memory. With one GPU, a second rank would ask for one that is not there. */
static unsigned ranks_here(const struct job_spec *spec, unsigned site, unsigned sites)
{
    struct node_gpus gpus;
    struct err ignored = ERR_INIT;
    struct job_spec *here = malloc(sizeof *here);
    CHECK(here != NULL);
    *here = *spec;
    here->sites[site].gpus = spec->sites[site].gpus ? GPUS_AUTO : 0;
    unsigned count = node_gpus_find(here, site, &gpus, &ignored) == 0 ? gpus.list.count : 0;
    free(here);
    return count == 1 ? 1 : MAX(count / sites, (unsigned)FEW_RANKS);
}

bool sites_choose(const struct job_spec *spec, unsigned most, struct rehearsal_sites *out)
{
    bool whole = true;
    unsigned first = job_has_hub(spec);
    out->count = MIN(spec->site_count - first, (uint32_t)REHEARSE_SITES_MAX);
    for (unsigned i = 0; i < out->count; i++) {
        const struct job_site *site = out->of_spec[i] = &spec->sites[first + i];
        out->name[i] = site->name;
        out->ranks[i] = MIN(site->ranks, most ? most : ranks_here(spec, first + i, out->count));
        whole = whole && out->ranks[i] == site->ranks;
    }
    return whole;
}

void sites_keep_one(const struct job_spec *spec, struct rehearsal_sites *s)
{
    unsigned kept = s->count > 1 && !s->of_spec[0]->gpus && s->of_spec[1]->gpus;
    const struct job_site *site = s->of_spec[kept];
    unsigned ranks = MAX(s->ranks[kept], ranks_here(spec, (unsigned)(site - spec->sites), 1));
    *s = (struct rehearsal_sites){1, {site->name}, {MIN(site->ranks, ranks)}, {site}};
}

static unsigned sites_ranks(const struct rehearsal_sites *s)
{
    unsigned ranks = 0;
    for (unsigned i = 0; i < s->count; i++)
        ranks += s->ranks[i];
    return ranks;
}

unsigned sites_threads(const struct rehearsal_sites *s, unsigned site)
{
    unsigned cores = MAX(mpi_cores_here() / MAX(sites_ranks(s), 1U), 1U);
    return MIN(s->of_spec[site]->threads, cores);
}

json_t *sites_json(const struct rehearsal_sites *s)
{
    json_t *sites = json_array();
    for (unsigned i = 0; i < s->count; i++) {
        json_t *site = json_pack("{sssisi}", "name", s->name[i], "ranks", s->ranks[i], "threads",
                                 sites_threads(s, i));
        if (!s->of_spec[i]->gpus)
            json_object_set_new(site, "gpus", json_integer(0));
        json_array_append_new(sites, site);
    }
    return sites;
}
