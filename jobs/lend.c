/* sync.between.lend: a slow site of an unchanged program lends micro-batches. */
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"

#define LEND "sync.between.lend"
#define SHARES LEND ".shares"
#define TRUST LEND ".trust"
#define NAME_BYTES_MAX 100 /* all of them must fit into one variable */
static_assert(LEND_SHARES_MAX == SITES_MAX, "each site has a share");

void read_lend(struct job *job, const struct tree *root)
{
    const struct job_lend *lend = &job->spec.between.lend;
    if (!lend->is_on)
        return;
    if (job->spec.mode != MODE_TORCHRUN) {
        problem_at(job, tree_at(root, LEND), LEND,
                   "remove it; a script with its own loop can give a slower site a smaller batch",
                   "this key is for `parallel: torchrun`");
        return;
    }
    const unsigned sites = job_training_sites(&job->spec);
    if (lend->share_count && lend->share_count != sites)
        problem_at(job, tree_at(root, SHARES), SHARES,
                   "give one number for each site that has ranks, or let `lend: auto` measure them",
                   "the list has the length %u, and the number of sites with ranks is %u",
                   lend->share_count, sites);
    for (uint32_t i = 0; i < lend->trust_count; i++)
        if (!*lend->trust[i] || strlen(lend->trust[i]) > NAME_BYTES_MAX)
            problem_at(job, tree_at(root, TRUST), TRUST, NULL, "a name has 1 to %d bytes",
                       NAME_BYTES_MAX);
}
