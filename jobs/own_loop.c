/* `parallel: script`: the script owns batch, length, optimizers and precision. A key that would
 * have no effect is an error, so that nobody believes that it has one. */
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"

static const struct {
    const char *path, *why, *way_out;
} unused[] = {
    {"train.lanes", "each rank computes its own batches",
     "remove it; for micro-batches, accumulate gradients before run.average()"},
    {"train.optimizer", "the script's own optimizers make the steps",
     "remove it, and set these values in the script"},
    {"train.loss", "the script computes its own loss", "remove it"},
    {"train.precision", "the script chooses the precision",
     "remove it; use torch.autocast in the script"},
    {"train.deterministic", "PyTorch's kernels and collectives decide the order of sums",
     "remove it; see torch.use_deterministic_algorithms"},
    {"sync.inside", "PyTorch adds up the gradients inside a site", "remove it"},
    {"sync.between.span_epochs", "rounds of local steps do not end with an epoch", "remove it"},
};

/* jobs/launch/torchrun.c sets these. */
static const char *const torchrun_variables[] = {"RANK",
                                                 "LOCAL_RANK",
                                                 "ROLE_RANK",
                                                 "WORLD_SIZE",
                                                 "LOCAL_WORLD_SIZE",
                                                 "ROLE_WORLD_SIZE",
                                                 "GROUP_RANK",
                                                 "GROUP_WORLD_SIZE",
                                                 "ROLE_NAME",
                                                 "MASTER_ADDR",
                                                 "MASTER_PORT",
                                                 "TORCHELASTIC_RUN_ID",
                                                 "TORCHELASTIC_RESTART_COUNT",
                                                 "TORCHELASTIC_MAX_RESTARTS",
                                                 "TORCHELASTIC_USE_AGENT_STORE"};

static void check_variables(struct job *job, const struct tree *env, const char *where)
{
    for (unsigned i = 0; i < ARRAY_LEN(torchrun_variables); i++) {
        const char *name = torchrun_variables[i];
        if (tree_at(env, name))
            problem_at(job, tree_at(env, name), job_text(job, "worker.env.%s", name), "remove it",
                       "with `parallel: %s` (%s) Viaduct sets %s for each rank, as torchrun "
                       "does",
                       job_parallel_word(&job->spec), where, name);
    }
}

static void read_wait(struct job *job, const struct tree *wait)
{
    double seconds = 0;
    bool ends = wait && scalar_duration(wait, &seconds);
    job->spec.between.wait_s = ends ? (uint32_t)seconds : WAIT_FOREVER;
}

/* Each exchange passes through a parameter server, also at a single site. */
static void read_servers(struct job *job, const struct tree *root, const char *where)
{
    struct job_spec *s = &job->spec;
    const struct tree *list = tree_at(root, "sites");
    if (s->site_count != 1 || s->sites[0].ps_shards)
        return;
    const struct tree *shards =
        list && list->kind == TREE_LIST && list->count ? tree_at(list->item[0], "ps_shards") : NULL;
    if (shards)
        problem_at(job, shards, "sites[0].ps_shards", "remove it, or set it to 1 or more",
                   "with `parallel: %s` (%s) a single site needs a parameter server too",
                   job_parallel_word(s), where);
    s->sites[0].ps_shards = 1;
}

const char *own_loop_or(struct job *job, const struct tree *root, const char *other_hint)
{
    if (!tree_at(root, "worker"))
        return other_hint;
    return job_text(job, "if the script calls viaduct.join, set `parallel: script`; else %s",
                    other_hint);
}

void read_own_loop(struct job *job, const struct tree *root)
{
    struct job_spec *s = &job->spec;
    const struct tree *parallel = tree_at(root, "parallel"),
                      *wait = tree_at(root, "sync.between.wait");
    if (!scalar_is(parallel, "script") && !scalar_is(parallel, "torchrun")) {
        if (s->on_spike)
            problem_at(job, tree_at(root, "train.on_spike"), "train.on_spike",
                       own_loop_or(job, root, "remove it"), "this key is for `parallel: script`");
        if (wait)
            problem_at(job, wait, "sync.between.wait", own_loop_or(job, root, "remove it"),
                       "this key is for `parallel: script` or `torchrun`; in other runs the "
                       "remaining sites "
                       "take over the lanes of a site that is away");
        return;
    }
    const char *where = line_of(job, parallel);
    if (!tree_at(root, "worker")) {
        problem_at(job, parallel, "parallel", "remove it, or set worker.program to your own script",
                   "`parallel: %s` needs a training script, and the spec has no `worker`",
                   parallel->text);
        return;
    }
    s->mode = scalar_is(parallel, "torchrun") ? MODE_TORCHRUN : MODE_SCRIPT;
    for (unsigned i = 0; i < ARRAY_LEN(unused); i++)
        if (tree_at(root, unused[i].path) &&
            !(s->mode == MODE_TORCHRUN && strncmp(unused[i].path, "train.", 6) == 0))
            problem_at(job, tree_at(root, unused[i].path), unused[i].path, unused[i].way_out,
                       "not possible with `parallel: %s` (%s): %s", job_parallel_word(s), where,
                       unused[i].why);
    if (!tree_at(root, "train.batch"))
        s->batch = 0;
    if (!tree_at(root, "train.epochs"))
        s->epochs = 0;
    s->lanes = s->site_count;
    job->lanes_follow_ranks = false;
    check_variables(job, tree_at(root, "worker.env"), where);
    read_wait(job, wait);
    read_servers(job, root, where);
}
