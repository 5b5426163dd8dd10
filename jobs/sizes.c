/* How large a site may be. The table of keys has the limits of own loops; these are narrower. */
#include "lib/base/base.h"
#include "jobs/check.h"

static const struct tree *site_key(const struct tree *root, uint32_t site, const char *key)
{
    const struct tree *list = tree_at(root, "sites");
    bool listed = list && list->kind == TREE_LIST && site < list->count;
    return listed ? tree_at(list->item[site], key) : NULL;
}

static void check_with_lanes(struct job *job, const struct tree *root, uint32_t i)
{
    struct job_site *site = &job->spec.sites[i];
    const struct {
        const char *key;
        uint32_t value, most;
    } limits[] = {{"ranks", site->ranks, RANKS_MAX},
                  {"nodes", site->nodes, RANKS_MAX},
                  {"ps_shards", site->ps_shards, LANES_SERVERS_MAX},
                  {"ps_nodes", site->ps_nodes, 1}};
    for (unsigned k = 0; k < ARRAY_LEN(limits); k++)
        if (limits[k].value > limits[k].most)
            problem_at(
                job, site_key(root, i, limits[k].key),
                job_text(job, "sites[%u].%s", i, limits[k].key),
                "a script with its own loop can have more: set `parallel: script` or `torchrun`",
                "%u is too large; the maximum is %u in a run with lanes", limits[k].value,
                limits[k].most);
    if (site->ranks > RANKS_MAX) /* so that the rules of lanes add no error of their own */
        site->ranks = site->nodes = 1;
}

static void check_ranks(struct job *job, const struct tree *root, uint32_t i)
{
    const struct job_site *site = &job->spec.sites[i];
    const struct tree *ranks = site_key(root, i, "ranks");
    const char *path = job_text(job, "sites[%u].ranks", i);
    if (job_node_ranks(site) <= RANKS_MAX)
        return;
    if (site->via == VIA_MPIRUN)
        problem_at(job, ranks, path, "use `via: slurm` with several nodes",
                   "%u ranks are too many for `via: mpirun`; the maximum is %u", site->ranks,
                   RANKS_MAX);
    else
        problem_at(job, ranks, path,
                   job_text(job, "use %u nodes or more", (site->ranks + RANKS_MAX - 1) / RANKS_MAX),
                   "%u ranks on %u node%s (%s) are too many; the maximum is %u per node",
                   site->ranks, site->nodes, site->nodes == 1 ? "" : "s",
                   line_of(job, site_key(root, i, "nodes")), RANKS_MAX);
}

static void check_server_nodes(struct job *job, const struct tree *root, uint32_t i)
{
    const struct job_site *site = &job->spec.sites[i];
    const struct tree *given = site_key(root, i, "ps_nodes");
    const char *path = job_text(job, "sites[%u].ps_nodes", i);
    if (site->ps_nodes > site->nodes)
        problem_at(job, given, path, "lower it, or raise nodes",
                   "parameter servers on %u nodes, but the site has only %u (%s)", site->ps_nodes,
                   site->nodes, line_of(job, site_key(root, i, "nodes")));
    else if (site->ps_nodes > site->ps_shards)
        problem_at(job, given, path, "lower it, or remove ps_shards to get one server per node",
                   "parameter servers on %u nodes, but ps_shards is only %u (%s)", site->ps_nodes,
                   site->ps_shards, line_of(job, site_key(root, i, "ps_shards")));
}

void read_sizes(struct job *job, const struct tree *root)
{
    job->default_servers = 0;
    for (uint32_t i = 0; i < job->spec.site_count; i++) {
        struct job_site *site = &job->spec.sites[i];
        if (site->connections && (job->spec.mode != MODE_TORCHRUN || site->via != VIA_JOIN))
            problem_at(job, site_key(root, i, "connections"),
                       job_text(job, "sites[%u].connections", i), "remove it",
                       "this limits only a site that joins a run with `parallel: torchrun`");
        if (job->spec.mode == MODE_LANES) {
            check_with_lanes(job, root, i);
            continue;
        }
        check_ranks(job, root, i);
        if (site->ps_nodes && !site_key(root, i, "ps_shards"))
            site->ps_shards = site->ps_nodes;
        if (site->ps_nodes)
            check_server_nodes(job, root, i);
        else if (!site_key(root, i, "ps_shards"))
            job->default_servers |= 1U << i;
    }
    choose_servers(&job->spec, job->default_servers);
}

uint32_t job_ranks(const struct job_spec *spec)
{
    uint32_t ranks = 0;
    for (uint32_t i = 0; i < spec->site_count; i++)
        ranks += spec->sites[i].ranks;
    return ranks;
}

bool job_has_large_site(const struct job_spec *spec)
{
    bool large = false;
    for (uint32_t i = 0; i < spec->site_count; i++)
        large = large || spec->sites[i].ranks > RANKS_MAX;
    return large;
}
