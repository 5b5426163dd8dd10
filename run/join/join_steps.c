#include "run/join/join_steps.h"

#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "jobs/launch/launch.h"
#include "run/join/joining.h"

#define AGAIN_MS 2000 /* the first node then knows whether the whole site ends */
#define QUICK_MS 30000
#define QUICK_MAX 5
#define JOIN_WORDS 12 /* without the overrides */

struct step {
    pid_t srun; /* or 0 */
    unsigned quick;
    uint64_t started_ms, due_ms;
};

struct steps {
    const struct joining *j;
    unsigned site, nodes;
    struct step of_node[];
};

static unsigned long number_in(const char *variable)
{
    const char *text = getenv(variable);
    return text ? strtoul(text, NULL, 10) : 0;
}

int steps_open(struct joining *j, unsigned site, struct err *err)
{
    unsigned nodes = j->job->spec.sites[site].nodes;
    unsigned long allocated = number_in("SLURM_JOB_NUM_NODES");
    if (nodes <= 1 || j->q->has_node)
        return 0;
    if (allocated < nodes)
        return err_set(err, ERR_USAGE,
                       "site '%s' has `nodes: %u`, but this Slurm job has %lu; `viaduct slurm "
                       "render SPEC --site %s` writes a job that fits",
                       j->site, nodes, allocated, j->site);
    if (number_in("SLURM_STEP_NUM_TASKS") > 1)
        return err_set(err, ERR_USAGE,
                       "`viaduct join` starts the other nodes of site '%s' itself; start it "
                       "without srun, or give each task its own --node",
                       j->site);
    j->steps = calloc(1, sizeof *j->steps + nodes * sizeof j->steps->of_node[0]);
    CHECK(j->steps != NULL);
    j->steps->j = j;
    j->steps->site = site;
    j->steps->nodes = nodes;
    return 0;
}

static void output_of(const struct steps *s, unsigned node, char out[PATH_MAX + 64])
{
    snprintf(out, PATH_MAX + 64, "%s/log/node-%u.out", s->j->dir, node);
}

static int start_step(struct steps *s, unsigned node, struct err *err)
{
    const struct joining *j = s->j;
    const struct join_request *q = j->q;
    char number[16], hours[24], output[PATH_MAX + 64];
    struct slurm_step step;
    unsigned n = 0;
    slurm_run_step(j->slurm, s->site, node, &step);
    const char **argv =
        (const char **)calloc(ARRAY_LEN(step.argv) + JOIN_WORDS + q->override_count, sizeof *argv);
    CHECK(argv != NULL);
    for (; step.argv[n]; n++)
        argv[n] = step.argv[n];
    snprintf(number, sizeof number, "%u", node);
    snprintf(hours, sizeof hours, "%llu", (unsigned long long)(q->patience_ms / 3600000));
    const char *const words[] = {"join",  j->address, "--site", j->site,
                                 "--dir", j->dir,     "--node", number};
    for (unsigned i = 0; i < ARRAY_LEN(words); i++)
        argv[n++] = words[i];
    if (q->patience_ms) {
        argv[n++] = "--patience";
        argv[n++] = hours;
    }
    if (*q->token) {
        argv[n++] = "--token";
        argv[n++] = q->token;
    }
    for (unsigned i = 0; i < q->override_count && !q->job; i++)
        argv[n++] = q->overrides[i];
    output_of(s, node, output);
    struct launch what = {.tell = {.host_address = ""}, /* that of this node */
                          .program = slurm_run_srun(j->slurm),
                          .argv = argv,
                          .output_path = output,
                          .keep_fd = -1,
                          .own_session = true,
                          .kind = PROGRAM_SRUN};
    s->of_node[node].started_ms = clock_now_ms();
    int rc = launch_local(&what, &s->of_node[node].srun, err);
    free((void *)argv);
    return rc;
}

static bool step_runs(struct step *step)
{
    struct process_end end;
    uint64_t now_ms = clock_now_ms();
    if (step->srun && process_look(step->srun, &end) != PROCESS_RUNS) {
        step->srun = 0;
        step->quick = now_ms - step->started_ms < QUICK_MS ? step->quick + 1 : 0;
        step->due_ms = now_ms + AGAIN_MS;
    }
    return step->srun != 0;
}

int steps_follow(struct steps *s, bool needed, struct err *err)
{
    char output[PATH_MAX + 64], line[400];
    for (unsigned node = 1; s && node < s->nodes; node++) {
        struct step *step = &s->of_node[node];
        if (step_runs(step) || !needed || clock_now_ms() < step->due_ms)
            continue;
        output_of(s, node, output);
        if (step->quick >= QUICK_MAX) {
            last_line_of(output, line, sizeof line);
            return err_set(err, ERR_FAILED, "node %u has ended %d times in a row (%s); see %s",
                           node, QUICK_MAX, line, output);
        }
        if (step->started_ms)
            fprintf(stderr, "node %u has ended, and starts again; see %s\n", node, output);
        TRY(start_step(s, node, err));
    }
    return 0;
}

bool steps_is_child(const struct steps *s, pid_t pid)
{
    for (unsigned node = 1; s && node < s->nodes; node++)
        if (s->of_node[node].srun == pid)
            return true;
    return false;
}

void steps_close(struct steps *s, uint64_t wait_ms)
{
    uint64_t until_ms = clock_now_ms() + wait_ms;
    for (unsigned node = 1; s && node < s->nodes; node++) {
        while (step_runs(&s->of_node[node]) && clock_now_ms() < until_ms)
            nanosleep(&(struct timespec){0, 50000000}, NULL);
        if (s->of_node[node].srun)
            kill(s->of_node[node].srun, SIGTERM);
    }
    free(s);
}
