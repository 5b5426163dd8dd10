#include "run/launchers/slurm_places.h"

#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

/* The batch script and the shell of salloc have ids from here on, and hold nothing. */
#define SPECIAL_STEPS 0xfffffff0ULL

/* Whether steps need --overlap, without which they wait until the others end. They do if `viaduct
 * run` itself is a step, as in a shell of `srun --pty`, or if the job has another step. */
static bool ask_overlap(const struct job_spec *spec, uint64_t job, uint64_t until_ms)
{
    /* Until this process has started agents, a step with their name is another run's. */
    static bool has_started;
    const struct job_spec *own = has_started ? spec : NULL;
    const char *step = getenv("SLURM_STEP_ID");
    char id[24], *text;
    has_started = true;
    if (step && strtoull(step, NULL, 10) < SPECIAL_STEPS)
        return true;
    snprintf(id, sizeof id, "%llu", (unsigned long long)job);
    const char *argv[] = {"scontrol", "-o", "show", "step", id, NULL};
    if (slurm_ask(argv, until_ms, NULL, &text, &(struct err)ERR_INIT) < 0)
        return false;
    bool others = slurm_has_other_steps(text, own);
    free(text);
    return others;
}

static const char *list_of(const struct slurm_environment *env, unsigned component)
{
    char name[48];
    snprintf(name, sizeof name, "SLURM_JOB_NODELIST_HET_GROUP_%u", component);
    const char *list = getenv(env->heterogeneous ? name : "SLURM_JOB_NODELIST");
    return list && *list ? list : component ? "" : env->node;
}

static int ask_names(const struct job_site *site, const char *list, const char *own,
                     uint64_t until_ms, struct slurm_place *out, struct err *err)
{
    char *names = NULL;
    const char *argv[] = {"scontrol", "show", "hostnames", list, NULL};
    if (strpbrk(list, "[,"))
        TRY(slurm_ask(argv, until_ms, NULL, &names, err));
    unsigned count = slurm_places_name(names ? names : list, list, own, out, site->nodes);
    free(names);
    if (count < site->nodes)
        return err_set(err, ERR_USAGE,
                       "site '%s' has `nodes: %u`, but this Slurm job has %u for it; `viaduct "
                       "slurm render SPEC` writes a job that fits",
                       site->name, site->nodes, count);
    return 0;
}

/* Whether the site's nodes start as steps. The first node of a joined site is no step, and each
 * other node may be a job of its own. */
static bool has_steps(const struct job_spec *spec, unsigned site, unsigned first)
{
    const struct job_site *s = &spec->sites[site];
    const char *allocated = getenv("SLURM_JOB_NUM_NODES");
    if (spec->sites[first].via == VIA_SLURM)
        return s->via == VIA_SLURM;
    return site == first && s->nodes > 1 && allocated && strtoul(allocated, NULL, 10) >= s->nodes;
}

int slurm_places_ask(const struct job_spec *spec, unsigned site, const struct slurm_job *job,
                     uint64_t until_ms, struct slurm_places *out, struct err *err)
{
    const struct slurm_environment env = slurm_environment_read();
    unsigned component = 0;
    bool overlaps = false;
    *out = (struct slurm_places){0};
    for (unsigned i = 0; i < spec->site_count; i++) {
        const struct job_site *s = &spec->sites[i];
        if (!has_steps(spec, i, site))
            continue;
        if (component == 0)
            overlaps = ask_overlap(spec, env.job, until_ms);
        slurm_let_tools_overlap(); /* for the first node of a joined site, which is no step */
        struct slurm_place *places = out->of_site[i] = calloc(s->nodes, sizeof *places);
        CHECK(places != NULL);
        for (unsigned node = 0; node < s->nodes; node++)
            places[node] =
                (struct slurm_place){.index = node,
                                     .component = env.heterogeneous ? (int)component : -1,
                                     .gpus = slurm_step_gpus(s, job->node_gpus[component]),
                                     .overlaps = overlaps};
        TRY(ask_names(s, list_of(&env, component++), env.node, until_ms, places, err));
    }
    return 0;
}

void slurm_places_free(struct slurm_places *places)
{
    for (unsigned i = 0; i < SITES_MAX; i++)
        free(places->of_site[i]);
}
