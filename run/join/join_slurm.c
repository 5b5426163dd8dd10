/* What `viaduct join` does besides, inside a Slurm job. */
#include <stdlib.h>
#include <string.h>

#include "run/agent/agent.h"
#include "run/join/joined.h"
#include "run/join/joining.h"

#define START_FILE "%s/state/start"
#define LEAVE_MS 10000 /* of another node, after its scripts have ended */

int joining_open_slurm(struct joining *j, struct err *err)
{
    char path[PATH_MAX + 64], start[64];
    struct slurm_environment env = slurm_environment_read();
    unsigned site;
    if (!env.inside)
        return 0;
    j->job = calloc(1, sizeof *j->job);
    CHECK(j->job != NULL);
    snprintf(path, sizeof path, "%s/spec.yaml", j->dir);
    TRY(job_load(j->job, path, NULL, 0, false, err));
    TRY(join_find_site(&j->job->spec, j->site, &site, err));
    TRY(steps_open(j, site, err));
    snprintf(path, sizeof path, START_FILE, j->dir);
    snprintf(start, sizeof start, "%llu.%u\n", (unsigned long long)env.job, env.restart);
    TRY(fs_publish_file(&fs_real, path, start, strlen(start), err));
    /* That file settles which start has the folder. A record without an id claims nothing, but
     * shows other commands that the site lives. */
    j->run.me = holder_self();
    j->run.me.id[0] = '\0';
    return slurm_run_open(&j->job->spec, (int)site, &j->run.run, &j->slurm, err);
}

/* Refuses this start if another has taken over the folder. Each node may be a Slurm job of its own,
 * so only the first one minds the job's number. */
int joining_check_start(const struct joining *j, struct err *err)
{
    char path[PATH_MAX + 64], line[64] = "", *rest;
    struct slurm_environment env = slurm_environment_read();
    snprintf(path, sizeof path, START_FILE, j->dir);
    FILE *f = env.inside ? fopen(path, "re") : NULL;
    if (!f)
        return 0;
    bool has_line = fgets(line, sizeof line, f) != NULL;
    (void)fclose(f);
    unsigned long long job = strtoull(line, &rest, 10);
    if (!has_line || *rest != '.')
        return 0;
    unsigned long restart = strtoul(rest + 1, NULL, 10);
    if (job == env.job ? restart <= env.restart : j->q->node > 0)
        return 0;
    return err_set(err, ERR_CONFLICT,
                   "Slurm job %llu (start %lu) has taken over %s, so this start ends", job, restart,
                   j->dir);
}

/* Records the script ends that no agent has seen: a step that died took their exit codes along. */
static void keep_lost_ends(const struct joining *j)
{
    char agent[sizeof j->agent_name];
    unsigned site = 0;
    if (!j->has_script || !joined_has_note(j->dir, j->agent_name, "finished") ||
        join_find_site(&j->job->spec, j->site, &site, &(struct err)ERR_INIT) < 0)
        return;
    for (unsigned node = 1; node < j->job->spec.sites[site].nodes; node++) {
        (void)snprintf(agent, sizeof agent, "%.64s.%u", j->site, node);
        agent_keep_unseen_ends(j->dir, agent, j->site, false, NULL);
    }
}

void joining_end_steps(struct joining *j, bool all_end)
{
    if (j->steps)
        steps_close(j->steps, all_end ? 1000ULL * j->job->spec.worker.grace_s + LEAVE_MS : 0);
    if (j->steps && all_end)
        keep_lost_ends(j);
    j->steps = NULL;
}

int joining_end_slurm(struct joining *j, int code)
{
    if (j->slurm)
        code = slurm_run_end(j->slurm,
                             code == 0 && !slurm_run_signalled(j->slurm) ? "completed" : "", code);
    slurm_run_free(j->slurm);
    if (j->job)
        job_fini(j->job);
    free(j->job);
    return code;
}
