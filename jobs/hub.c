/* A hub: the first site has no ranks. It holds the coordinator and the primaries, and all sites
 * that train join it. */
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"

static void check_others(struct job *job, const struct tree *list)
{
    const struct job_spec *s = &job->spec;
    if (s->site_count == 1)
        problem_at(job, list, "sites", "add a site with `via: join`, or give this one ranks",
                   "the only site has no ranks, so nothing would train");
    for (uint32_t i = 1; i < s->site_count; i++) {
        const struct tree *via = tree_get(list->item[i], "via");
        if (s->sites[i].via != VIA_JOIN)
            problem_at(job, via ? via : list->item[i], job_text(job, "sites[%u].via", i),
                       "set it to join; a Slurm job joins with `viaduct slurm render --site`",
                       "site '%.60s' is a hub (%s), so all other sites must join it",
                       s->sites[0].name, line_of(job, tree_get(list->item[0], "ranks")));
    }
}

static void check_hub(struct job *job, const struct tree *root, const struct tree *list)
{
    struct job_spec *s = &job->spec;
    struct job_site *hub = &s->sites[0];
    const struct tree *replicas = tree_at(root, "checkpoint.replicas");
    if (hub->via != VIA_LOCAL)
        problem_at(job, tree_get(list->item[0], "via"), "sites[0].via", "set it to local",
                   "a hub (`ranks: 0`) is the machine on which `viaduct run` runs");
    if (job_required_gpus(hub))
        problem_at(job, tree_get(list->item[0], "gpus"), "sites[0].gpus", "remove it",
                   "a hub (`ranks: 0`) uses no GPU");
    hub->gpus = 0;
    check_others(job, list);
    if (!replicas)
        s->checkpoint_replicas = s->site_count > 2 ? 2 : 1;
    else if (s->checkpoint_replicas == s->site_count && s->site_count > 1 &&
             !s->checkpoint_to_count)
        problem_at(job, replicas, "checkpoint.replicas",
                   job_text(job, "set it to %u or less", s->site_count - 1),
                   "a hub stores only the last checkpoint, so it does not count as a copy");
}

void read_hub(struct job *job, const struct tree *root)
{
    const struct job_spec *s = &job->spec;
    const struct tree *list = tree_at(root, "sites");
    for (uint32_t i = 0; list && list->kind == TREE_LIST && i < s->site_count; i++) {
        const struct tree *ranks = tree_get(list->item[i], "ranks");
        const char *path = job_text(job, "sites[%u].ranks", i);
        if (s->sites[i].ranks > 0)
            continue;
        if (s->mode == MODE_LANES)
            problem_at(job, ranks, path, own_loop_or(job, root, "set it to 1 or more"),
                       "a site without ranks is a hub, which needs `parallel: script` or "
                       "`torchrun`; a run with "
                       "lanes needs ranks at a site that does not join");
        else if (i > 0)
            problem_at(job, ranks, path, "set it to 1 or more, or list this site first",
                       "a site without ranks is a hub, and only the first site can be one");
        else
            check_hub(job, root, list);
    }
}

/* Only the sites have the checkpoints, and those of an own loop know each other by number. */
int hub_check_resume(const struct job_spec *was, const struct job_spec *now, bool has_log,
                     struct err *err)
{
    if (job_has_hub(was) != job_has_hub(now))
        return err_set(err, ERR_USAGE,
                       "the run began %s a hub, and a resume cannot change that, because the "
                       "checkpoints would be on the wrong machines; resume it as it was",
                       job_has_hub(was) ? "with" : "without");
    if (job_has_hub(was) && was->mode == MODE_TORCHRUN && has_log)
        return strcmp(was->sites[0].name, now->sites[0].name) == 0
                   ? 0
                   : err_set(err, ERR_USAGE, "the hub must keep its name, '%s'",
                             was->sites[0].name);
    bool same = was->site_count == now->site_count;
    for (uint32_t i = 0; same && i < was->site_count; i++)
        same = strcmp(was->sites[i].name, now->sites[i].name) == 0;
    return same || !job_has_hub(was)
               ? 0
               : err_set(err, ERR_USAGE,
                         "a run with a hub must keep the names and the order of its sites; resume "
                         "it as it was. A site need not join");
}
