/* The last words of `viaduct join` after a failure. */
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "jobs/launch/launch.h"
#include "run/full_disk.h"
#include "run/join/joining.h"
#include "run/script_ends.h"

static void print_gpu_advice(const struct joining *j)
{
    char path[PATH_MAX + 16];
    struct job job = {0};
    struct err ignored = ERR_INIT;
    const char *advice = NULL;
    unsigned site;
    snprintf(path, sizeof path, "%s/spec.yaml", j->dir);
    if (job_load(&job, path, NULL, 0, false, &ignored) == 0 &&
        join_find_site(&job.spec, j->site, &site, &ignored) == 0)
        advice = gpu_failure_advice(&job.spec, site, true);
    if (advice)
        fprintf(stderr, "%s\n", advice);
    job_fini(&job);
}

/* Whether the text names the site, as in "site b" or "worker b/0". */
static bool names_site(const char *text, const char *site)
{
    const size_t size = strlen(site);
    for (const char *at = text; (at = strstr(at, site)); at++)
        if (at > text && at[-1] == ' ' && strchr("/:,.; ", at[size]) &&
            (at[size] == '/' || (at - text >= 5 && strncmp(at - 5, "site ", 5) == 0)))
            return true;
    return false;
}

/* Prints why the run has failed. False: the coordinator has not said why. */
static bool tell_reason(const struct joining *j)
{
    char path[PATH_MAX + 160];
    void *reason = NULL;
    size_t size = 0;
    snprintf(path, sizeof path, "%s/state/agent-%s.reason", j->dir, j->agent_name);
    if (fs_read_file(&fs_real, path, TEXT_LIMIT, &reason, &size, &(struct err)ERR_INIT) < 0)
        return false;
    if (names_site(reason, j->site)) /* else a rank here has only died of it, or long before */
        script_ends_tell(j->dir, false, stderr);
    fprintf(stderr, "viaduct %s: site %s has ended, because the run has failed: %s\n", j->q->verb,
            j->site, (const char *)reason);
    free(reason);
    return true;
}

int joining_tell_failure(const struct joining *j)
{
    char path[PATH_MAX + 160], line[600], command[RESUME_COMMAND_BYTES];
    bool world_ended = j->q->ranks && j->code == 75;
    if (tell_reason(j))
        return j->code;
    script_ends_tell(j->dir, false, stderr);
    snprintf(path, sizeof path, "%s/state/gang-told", j->dir);
    if (world_ended && access(path, F_OK) == 0) { /* a rank has said the rest */
        fprintf(stderr, "viaduct %s: site %s has left the run, because its MPI job ended\n",
                j->q->verb, j->site);
        return j->code;
    }
    snprintf(path, sizeof path, "%s/log/agent-%s.out", j->dir, j->agent_name);
    last_line_of(path, line, sizeof line);
    fprintf(stderr, "viaduct %s: the agent ended with code %d%s%s; see %s/log\n", j->q->verb,
            j->code, line[0] ? ": " : "", line, j->dir);
    full_disk_tell(j->q->verb, j->dir);
    print_gpu_advice(j);
    rundirs_resume_command(j->node_dir, command, sizeof command);
    if (j->code == 75 && (world_ended || (!j->slurm && !j->q->managed)))
        fprintf(stderr, "rejoin with: %s\n", command);
    return j->code;
}
